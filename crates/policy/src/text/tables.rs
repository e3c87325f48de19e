//! Reads tables of values, such as `fixed.tier = { free = "5/min", pro = "60/min" }`.

use crate::maxima::{LIST_ENTRIES_MAX, NESTED_TABLES_MAX};

use super::code::ErrorCode;
use super::error::{Errors, did_you_mean};
use super::limit_hints::LIMIT_HINTS;
use super::route::Route;
use super::table_reader::{check_name, read_entries, report_if_too_many};
use super::tree::{Text, TomlEntry, TomlNode, TomlTable, TomlValue};
use super::value_tree::{Selector, ValueTable, ValueTree};

/// Reads one value, or tables of values nested in any order.
pub(super) fn read_value_tree<T>(
    node: &TomlNode,
    depth_left: usize,
    read_leaf: &mut impl FnMut(&TomlNode, &mut Errors) -> Option<T>,
    errors: &mut Errors,
) -> Option<ValueTree<T>> {
    let TomlValue::Table(table) = &node.value else {
        return read_leaf(node, errors).map(ValueTree::Leaf);
    };
    if depth_left == 0 {
        let message = format!("tables are nested at most {NESTED_TABLES_MAX} deep");
        errors.push(ErrorCode::Nesting, node.span, message);
        return None;
    }

    let (by, selector_key, list) = read_selector(node, table, errors)?;
    if list.is_empty() {
        errors.push(
            ErrorCode::Empty,
            selector_key.span,
            format!("the table by {} is empty", selector_key.value),
        );
        return None;
    }
    report_if_too_many("entries", list.len(), LIST_ENTRIES_MAX, selector_key.span, errors);

    let mut found = Vec::new();
    for entry in list.iter().take(LIST_ENTRIES_MAX) {
        if let Some(tree) = read_value_tree(&entry.node, depth_left - 1, read_leaf, errors) {
            found.push((entry.key.clone(), tree));
        }
    }

    // If an entry had errors, the whole table is dropped. Otherwise a second error would say that
    // the entry is missing.
    (found.len() == list.len()).then_some(ValueTree::Table(ValueTable {
        by,
        selector_key,
        entries: found,
    }))
}

/// What tables of values may be by.
const SELECTORS: [&str; 5] = ["tier", "class", "route", "attr", "range"];

fn report_unknown_selector(key: &Text, errors: &mut Errors) {
    let name = &key.value;
    let hint = || LIMIT_HINTS.help(name).map(str::to_owned);
    let help = did_you_mean(name, SELECTORS).or_else(hint).unwrap_or_else(|| {
        let example = if Route::looks_like_route(name) {
            format!("route.\"{name}\"")
        } else {
            format!("tier.{name}")
        };
        format!("tables are by tier, class, route or attr.NAME, as in `.{example} = …`")
    });
    errors.push_with_help(ErrorCode::UnknownKey, key.span, format!("unknown key `{name}`"), help);
}

/// By what a table of values chooses, the key that says so, and the table's entries.
fn read_selector<'t>(
    node: &TomlNode,
    table: &'t TomlTable,
    errors: &mut Errors,
) -> Option<(Selector, Text, &'t [TomlEntry])> {
    let entry = only_entry(node, table, errors)?;

    let by = match entry.key.value.as_str() {
        "tier" => Selector::Tier,
        "class" => Selector::Class,
        "route" => Selector::Route,
        word @ ("attr" | "range") => {
            let [attribute] = read_entries(&entry.node, errors) else {
                let help = "as in `.attr.region = { eu = …, \"*\" = … }`";
                let message = format!("`{word}` names one attribute");
                errors.push_with_help(ErrorCode::Tables, entry.key.span, message, help);
                return None;
            };

            check_name("attribute", &attribute.key, errors);
            let list = read_entries(&attribute.node, errors);
            if word == "range" {
                errors.require_language(8);
                return Some((Selector::Range, attribute.key.clone(), list));
            }
            return Some((Selector::Attribute, attribute.key.clone(), list));
        }
        _ => {
            report_unknown_selector(&entry.key, errors);
            return None;
        }
    };
    Some((by, entry.key.clone(), read_entries(&entry.node, errors)))
}

/// The entry of a table that must have exactly one: its selector.
fn only_entry<'t>(
    node: &TomlNode,
    table: &'t TomlTable,
    errors: &mut Errors,
) -> Option<&'t TomlEntry> {
    let help = "tables of values are by `.tier`, `.class`, `.route`, `.attr.NAME` or `.range.NAME`";
    match table.entries.as_slice() {
        [entry] => return Some(entry),
        [] => {
            errors.push_with_help(ErrorCode::Empty, node.span, "a table without values", help);
        }
        [first, second, ..] => {
            let unknown = [first, second]
                .into_iter()
                .find(|entry| !SELECTORS.contains(&entry.key.value.as_str()));
            match unknown {
                Some(entry) => report_unknown_selector(&entry.key, errors),
                None => {
                    let a = &first.key.value;
                    let b = &second.key.value;
                    let message = format!("values by `{a}` beside values by `{b}`");
                    let help = format!("put one into the other, as in `.{a}.NAME.{b}`");
                    errors.push_with_help(ErrorCode::Tables, second.key.span, message, help);
                }
            }
        }
    }
    None
}
