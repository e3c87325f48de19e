//! Parses quotas, costs and weights that vary by tier, class, route or attribute into a
//! `ValueTree`.

use crate::maxima::{LIST_ENTRIES_MAX, NESTED_TABLES_MAX};

use super::code::ErrorCode;
use super::error::{Errors, did_you_mean};
use super::limit_hints::LIMIT_HINTS;
use super::route::Route;
use super::table_reader::{check_name, read_entries, report_if_too_many};
use super::tree::{Text, TomlEntry, TomlNode, TomlTable, TomlValue};
use super::value_tree::{Selector, ValueTable, ValueTree};

/// Reads a single value, or tables of values nested at most `depth_left` deep. Returns `None` if
/// any entry is invalid.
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
        let message = format!("tables can be nested at most {NESTED_TABLES_MAX} deep");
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

    // Drop the whole table if an entry was invalid, or a second error would report the entry as
    // missing.
    (found.len() == list.len()).then_some(ValueTree::Table(ValueTable {
        by,
        selector_key,
        entries: found,
    }))
}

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

/// Returns a table's selector, the key that names the selector or its attribute, and the table's
/// entries.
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
                let message = format!("`{word}` must name exactly one attribute");
                errors.push_with_help(ErrorCode::Tables, entry.key.span, message, help);
                return None;
            };

            check_name("attribute", &attribute.key, errors);
            let list = read_entries(&attribute.node, errors);
            if word == "range" {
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

/// Returns the table's single entry, which is its selector, or reports an error.
fn only_entry<'t>(
    node: &TomlNode,
    table: &'t TomlTable,
    errors: &mut Errors,
) -> Option<&'t TomlEntry> {
    let help = "tables of values are by `.tier`, `.class`, `.route`, `.attr.NAME` or `.range.NAME`";
    match table.entries.as_slice() {
        [entry] => return Some(entry),
        [] => {
            errors.push_with_help(ErrorCode::Empty, node.span, "the table has no values", help);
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
                    let message =
                        format!("a table cannot be by both `{a}` and `{b}` at the same level");
                    let help = format!("nest one table in the other, as in `.{a}.NAME.{b}`");
                    errors.push_with_help(ErrorCode::Tables, second.key.span, message, help);
                }
            }
        }
    }
    None
}
