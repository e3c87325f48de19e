//! Parses match lists, which select the requests that a limit or rule applies to in `on`, `except`,
//! `when` and `unless`.
//!
//! An entry is a class (`"write"`), a route (`"POST /orders"`) or a condition whose keys must all
//! match (`{ tier = "free", method = "POST" }`). A list matches if any entry does.

use std::collections::BTreeSet;

use crate::maxima::LIST_ENTRIES_MAX;

use super::code::ErrorCode;
use super::comparison::{Comparison, read_comparison};
use super::document::{MatchText, RouteText};
use super::error::Errors;
use super::keywords::DescriptorKeys;
use super::route::Route;
use super::table_reader::{
    check_name, list_help, read_text, report_expected_with_help, report_if_too_many, report_unknown,
};
use super::tree::{Text, TomlEntry, TomlNode, TomlTable, TomlValue};
use super::{attribute_value, lookalikes, plain_networks, warnings};

/// Plurals of the built-in condition keys. They are rejected as attribute names, because such a
/// condition would load but never match.
pub(crate) const NOT_ATTRIBUTES: [&str; 6] =
    ["classes", "routes", "tiers", "methods", "paths", "limits"];

/// Reads a match list, or a single entry.
pub(super) fn read_matches(
    node: &TomlNode,
    envoy_keys: DescriptorKeys,
    errors: &mut Errors,
) -> Vec<MatchText> {
    let nodes = node.as_list();
    if nodes.is_empty() {
        errors.push(ErrorCode::Empty, node.span, "an empty list matches nothing");
    }
    report_if_too_many("entries", nodes.len(), LIST_ENTRIES_MAX, node.span, errors);

    let mut found = Vec::new();
    for node in nodes.iter().take(LIST_ENTRIES_MAX) {
        if let TomlValue::Table(table) = &node.value {
            found.push(read_condition(node, table, envoy_keys, errors));
            continue;
        }
        let Some(text) = read_text(node, errors) else { continue };
        if Route::looks_like_route(&text.value) {
            found.extend(read_route(text, errors).map(MatchText::Route));
        } else {
            found.push(MatchText::Class(text.clone()));
        }
    }

    if envoy_keys == DescriptorKeys::Special {
        check_lookalikes(&found, errors);
    }
    found
}

fn check_lookalikes(matches: &[MatchText], errors: &mut Errors) {
    let mut values = Vec::new();
    for entry in matches {
        match entry {
            MatchText::Class(_) => {}
            MatchText::Route(route) => values.push(("route", &route.text)),
            MatchText::All(all) => {
                for (key, alternatives) in all {
                    let texts = alternatives.iter().filter_map(Comparison::as_text);
                    values.extend(texts.map(|text| (key.value.as_str(), text)));
                }
            }
        }
    }

    let without_methods = values.iter().filter_map(|(_, text)| text.value.rsplit(' ').next());
    let siblings: BTreeSet<&str> = without_methods.collect();
    for (key, value) in &values {
        let has_own_check = matches!(*key, "class" | "route" | "tier" | "limit")
            || (*key == "status" && warnings::is_range(&value.value));
        if !has_own_check {
            lookalikes::check_value(key, value, &siblings, errors);
        }
    }
}

pub(crate) fn read_route(text: &Text, errors: &mut Errors) -> Option<RouteText> {
    let is_route = |part: &str| Route::parse(part.trim()).is_ok();
    if text.value.contains(',') && text.value.split(',').all(is_route) {
        let help = list_help(&text.value);
        errors.push_with_help(ErrorCode::Route, text.span, "several routes in one string", help);
        return None;
    }

    warnings::check_route(text, errors);
    match Route::parse(&text.value) {
        Ok(route) => {
            errors.has_braced_routes |= text.value.contains('{');
            lookalikes::check_route(text, errors);
            Some(RouteText { text: text.clone(), route })
        }
        Err(problem) => {
            errors.push_problem(ErrorCode::Route, text.span, problem);
            None
        }
    }
}

fn read_condition(
    node: &TomlNode,
    table: &TomlTable,
    envoy_keys: DescriptorKeys,
    errors: &mut Errors,
) -> MatchText {
    if table.entries.is_empty() {
        errors.push(ErrorCode::Empty, node.span, "a condition needs at least one key");
    }
    report_if_too_many("conditions", table.entries.len(), LIST_ENTRIES_MAX, node.span, errors);

    let mut all = Vec::new();
    for entry in table.entries.iter().take(LIST_ENTRIES_MAX) {
        check_name("attribute", &entry.key, errors);
        if NOT_ATTRIBUTES.contains(&entry.key.value.as_str()) {
            let known = ["class", "route", "tier", "method", "path", "limit"];
            report_unknown("key", &entry.key, &known, errors);
        }

        if let TomlValue::Boolean(has) = entry.node.value {
            check_absence(entry, has, envoy_keys, errors);
            all.push((entry.key.clone(), Vec::new()));
            continue;
        }
        all.push((entry.key.clone(), read_alternatives(entry, envoy_keys, errors)));
    }

    if envoy_keys == DescriptorKeys::Plain {
        plain_networks::check_condition(&all, errors);
    }
    MatchText::All(all)
}

fn read_alternatives(
    entry: &TomlEntry,
    envoy_keys: DescriptorKeys,
    errors: &mut Errors,
) -> Vec<Comparison> {
    let name = entry.key.value.as_str();
    let nodes = entry.node.as_list();
    let values: Vec<_> =
        nodes.iter().filter_map(|node| read_comparison(name, node, errors)).collect();
    if nodes.is_empty() {
        let message = "a condition without a value matches nothing";
        errors.push(ErrorCode::Missing, entry.key.span, message);
    }
    report_if_too_many("values", values.len(), LIST_ENTRIES_MAX, entry.key.span, errors);

    // Plain descriptor keys may have any name and any value.
    if envoy_keys == DescriptorKeys::Special {
        if !matches!(name, "class" | "route" | "tier") {
            for value in values.iter().filter_map(Comparison::as_text) {
                attribute_value::report_if_invalid(name, value, errors);
            }
        }
        warnings::check_condition(&entry.key, &values, errors);
    } else {
        let texts = values.iter().filter_map(Comparison::as_text);
        for value in texts.filter(|value| lookalikes::means_any_value(&value.value)) {
            lookalikes::check_value(name, value, &BTreeSet::new(), errors);
        }
    }
    values
}

/// Checks a boolean in a condition. Only `false` is valid, and matches requests that lack the
/// attribute.
fn check_absence(entry: &TomlEntry, has: bool, envoy_keys: DescriptorKeys, errors: &mut Errors) {
    let name = entry.key.value.as_str();
    if matches!(name, "class" | "route" | "method" | "path" | "limit") {
        let message =
            format!("`{name}` is not an optional attribute, so it cannot be tested for presence");
        let help = "use `except` or `unless` to exclude requests";
        errors.push_with_help(ErrorCode::NoMatch, entry.node.span, message, help);
    } else if has {
        let help = "`\"*\"` matches any value, `\"true\"` matches that string, and `false` matches \
                    requests without the attribute";
        report_expected_with_help(&entry.node, "a string or `false`", help, errors);
    } else if envoy_keys == DescriptorKeys::Special {
        warnings::check_condition(&entry.key, &[], errors);
    }
}
