//! Parses meters that are weighted sums of other meters, such as
//! `meter.price = { input = 1, output = 6 }`.

use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::reservation::Weight;

use crate::maxima::{METERS_MAX, NESTED_TABLES_MAX};

use super::code::ErrorCode;
use super::document::{ApiText, REQUESTS, SummandText};
use super::error::Errors;
use super::table_reader::{
    check_name, read_entries_with_help, read_table_with_help, report_expected, report_if_too_many,
};
use super::tables::read_value_tree;
use super::tree::{TomlEntry, TomlNode, TomlValue};
use super::value_tree::{DEFAULT_KEY, Selector, ValueTable, ValueTree};

const HELP: &str = "a sum has a name and weights, as in `meter.price = { input = 1, output = 6 }`";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum WeightError {
    #[error("a weight must be from 0 to 1000000000")]
    Range,
    #[error("a weight must have at most 9 decimal places")]
    TooPrecise,
    #[error("a weight must be a plain decimal number such as 0.25")]
    NotDecimal,
}

/// Reads the API's `meter` table, and attaches each sum to the limits that charge it. The limits
/// must have been read already.
pub(super) fn read_sums(node: &TomlNode, api: &mut ApiText, errors: &mut Errors) {
    let sums = read_entries_with_help(node, HELP, errors);
    if report_if_too_many("meters", sums.len(), METERS_MAX, node.span, errors) {
        return;
    }

    for sum in sums {
        let name = &sum.key.value;
        check_name("meter", &sum.key, errors);
        if name == REQUESTS {
            errors.push(ErrorCode::ReservedName, sum.key.span, "`requests` cannot be a sum");
            continue;
        }
        let Some(parts) = read_summands(sum, sums, errors) else { continue };

        let mut is_charged = false;
        for limit in &mut api.limits {
            if limit.meter.as_ref().is_some_and(|meter| meter.value == *name) {
                limit.summands = Arc::clone(&parts);
                is_charged = true;
            }
        }
        if !is_charged && !api.incomplete {
            let message = format!("no limit charges the meter `{name}`");
            let help = format!("write `meter = \"{name}\"` in a limit");
            errors.push_with_help(ErrorCode::UnknownName, sum.key.span, message, help);
        }
    }
}

/// Reads the parts of `sum`, sorted by meter name.
fn read_summands(
    sum: &TomlEntry,
    sums: &[TomlEntry],
    errors: &mut Errors,
) -> Option<Arc<[SummandText]>> {
    let entries = &read_table_with_help(&sum.node, HELP, errors)?.entries;
    if entries.is_empty() {
        errors.push_with_help(ErrorCode::Empty, sum.key.span, "the sum is empty", HELP);
    }
    // The sum itself counts as one meter.
    if report_if_too_many("parts", entries.len(), METERS_MAX - 1, sum.key.span, errors) {
        return None;
    }

    let mut parts = Vec::new();
    for entry in entries {
        check_name("meter", &entry.key, errors);
        if sums.iter().any(|other| other.key.value == entry.key.value) {
            let message = format!("`{}` is a sum, so it cannot be part of a sum", entry.key.value);
            errors.push(ErrorCode::Nesting, entry.key.span, message);
        }
        let weights = read_value_tree(&entry.node, NESTED_TABLES_MAX, &mut read_weight, errors);
        let Some(weights) = weights else { continue };
        if weights.branches().into_iter().all(|table| check_table(table, errors)) {
            parts.push(SummandText { meter: entry.key.clone(), weights });
        }
    }
    parts.cold_sort_by(|a, b| a.meter.value.cmp(&b.meter.value));
    Some(parts.into())
}

/// Returns whether a table of weights prices every request, even one that lacks the attribute, and
/// reports an error if not.
fn check_table(table: &ValueTable<Weight>, errors: &mut Errors) -> bool {
    if matches!(table.by, Selector::Class | Selector::Route) {
        let message = "weights must be by `.tier`, `.attr.NAME` or `.range.NAME`";
        let help = "the limit's `cost` can multiply the sum by class or route";
        errors.push_with_help(ErrorCode::Tables, table.selector_key.span, message, help);
        return false;
    }

    let others = table.entries.iter().find(|(key, _)| key.value == DEFAULT_KEY);
    if matches!(others, None | Some((_, ValueTree::Leaf(Weight(0))))) {
        let message = format!("weights by `{}` need a `\"*\"` above 0", table.selector_key.value);
        let help = "`\"*\"` is the price for requests whose value is unknown or missing";
        errors.push_with_help(ErrorCode::Missing, table.selector_key.span, message, help);
        return false;
    }
    true
}

fn read_weight(node: &TomlNode, errors: &mut Errors) -> Option<Weight> {
    let (parsed, found) = match &node.value {
        TomlValue::Float(text) => (parse_weight(text), text.clone()),
        TomlValue::Integer(Some(number)) => (parse_weight(&number.to_string()), number.to_string()),
        TomlValue::Integer(None) => (Err(WeightError::Range), "too large".to_owned()),
        _ => {
            report_expected(node, "a number", errors);
            return None;
        }
    };
    if let Err(error) = &parsed {
        errors.push(ErrorCode::Range, node.span, format!("{error}, but is {found}"));
    }
    parsed.ok()
}

/// Parses a decimal exactly, as billionths: `0.25` becomes 250,000,000.
fn parse_weight(text: &str) -> Result<Weight, WeightError> {
    if text.starts_with('-') {
        return Err(WeightError::Range);
    }

    let text = text.trim_start_matches('+').replace('_', "");
    let (whole, fraction) = text.split_once('.').unwrap_or((text.as_str(), ""));
    if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return Err(WeightError::NotDecimal);
    }

    let fraction = fraction.trim_end_matches('0');
    if fraction.len() > Weight::DECIMALS {
        return Err(WeightError::TooPrecise);
    }

    let digits = format!("{whole}{fraction:0<width$}", width = Weight::DECIMALS);
    let weight = digits.parse::<u64>().ok().map(Weight);
    weight.filter(|weight| *weight <= Weight::MAX).ok_or(WeightError::Range)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Weight, WeightError, parse_weight};

    proptest! {
        #[test]
        fn a_weight_is_read_as_it_is_shown(digits in 0..=1_000_000_000_u64, zeros in 0..=9_u32) {
            let weight = Weight(digits * 10_u64.pow(zeros));
            prop_assert_eq!(parse_weight(&weight.to_string()), Ok(weight));
        }
    }

    #[test]
    fn other_numbers_are_refused() {
        assert_eq!(parse_weight("-0.1"), Err(WeightError::Range));
        assert_eq!(parse_weight("1000000000.1"), Err(WeightError::Range));
        assert_eq!(parse_weight("0.0000000001"), Err(WeightError::TooPrecise));
        assert_eq!(parse_weight("nan"), Err(WeightError::NotDecimal));
    }
}
