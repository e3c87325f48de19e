//! Parses what a condition compares an attribute with: a string, a numeric range or a regular
//! expression.

use tollkeeper_engine::quota::UNITS_MAX;

use crate::maxima::REGEX_BYTES_MAX;
use crate::range::NumberRange;

use super::code::ErrorCode;
use super::error::Errors;
use super::table_reader::{Hints, TableReader, read_integer, read_text, report_if_too_many};
use super::tree::{Text, TomlNode, TomlTable, TomlValue};

const HELP: &str =
    "write a string, `{ regex = 'a|b' }`, or a range such as `{ min = 1, max = 100 }`";

const HINTS: Hints = Hints {
    words: &[
        ("gt gte ge above over from greater_than", "write `min`, which is inclusive"),
        ("lt lte le below under to less_than", "write `max`, which is inclusive"),
        ("re regexp pattern match matches", "write `regex = 'a|b'`"),
        ("prefix suffix contains exact", "write a string, in which `*` is a wildcard"),
        ("not", "use `except` or `unless` to exclude requests"),
    ],
    fallback: Some(HELP),
};

/// One alternative for an attribute in a condition.
#[derive(Debug)]
pub(crate) struct Comparison {
    /// The string itself, or a canonical rendering of the range or regular expression.
    pub(crate) text: Text,
    pub(crate) form: ComparisonForm,
}

#[derive(Debug)]
pub(crate) enum ComparisonForm {
    /// A string, in which `*` matches any text.
    Text,
    Range(NumberRange),
    Regex(Text),
}

impl Comparison {
    /// Returns `None` for a range or a regular expression.
    pub(crate) fn as_text(&self) -> Option<&Text> {
        matches!(self.form, ComparisonForm::Text).then_some(&self.text)
    }
}

/// Reads one alternative for the attribute `key`, and rejects forms that the attribute does not
/// support.
pub(super) fn read_comparison(
    key: &str,
    node: &TomlNode,
    errors: &mut Errors,
) -> Option<Comparison> {
    let TomlValue::Table(table) = &node.value else {
        return Some(Comparison {
            text: read_text(node, errors)?.clone(),
            form: ComparisonForm::Text,
        });
    };

    let found = read_table_comparison(node, table, errors)?;
    let (description, help) = match (&found.form, key) {
        (ComparisonForm::Range(_), "method" | "path" | "ip" | "route") => {
            ("a range", "its value is not a number")
        }
        (_, "route") => ("a regular expression", "use `path` instead"),
        (_, "class" | "tier" | "limit") => {
            ("a range or a regular expression", "write a list of names")
        }
        _ => return Some(found),
    };
    let message = format!("`{key}` cannot be compared with {description}");
    errors.push_with_help(ErrorCode::NoMatch, node.span, message, help);
    None
}

fn read_table_comparison(
    node: &TomlNode,
    table: &TomlTable,
    errors: &mut Errors,
) -> Option<Comparison> {
    let errors_before = errors.len();
    let mut table_reader = TableReader::with_hints(table, HINTS);
    let regex = table_reader.lookup("regex").and_then(|entry| read_text(&entry.node, errors));
    let min = table_reader
        .lookup("min")
        .and_then(|entry| read_integer(&entry.node, 0, UNITS_MAX, errors));
    let min_value = min.unwrap_or(0);
    let max = table_reader
        .lookup("max")
        .and_then(|entry| read_integer(&entry.node, min_value, UNITS_MAX, errors));
    table_reader.finish(errors);

    if let Some(regex) = regex {
        report_if_too_many("bytes", regex.value.len(), REGEX_BYTES_MAX, regex.span, errors);
    }
    if errors.len() > errors_before {
        return None;
    }

    let any_bound = min.or(max);
    let (written, form) = match (regex, any_bound) {
        (Some(regex), None) => {
            (format!("{{ regex = '{}' }}", regex.value), ComparisonForm::Regex(regex.clone()))
        }
        (None, Some(_)) => {
            let range = NumberRange { min: min_value, max: max.unwrap_or(u64::MAX) };
            (range.to_string(), ComparisonForm::Range(range))
        }
        _ => {
            let message = "expected either a regular expression or a range";
            errors.push_with_help(ErrorCode::NoMatch, node.span, message, HELP);
            return None;
        }
    };
    Some(Comparison { text: Text::synthetic(written, node.span), form })
}
