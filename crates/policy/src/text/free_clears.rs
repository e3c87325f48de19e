//! Warns about a `clear` that names requests whose `cost` is 0.
//!
//! A free request passes even during a lockout, so its report never resets the counter. Otherwise
//! a locked-out client could end its own lockout.

use super::code::ErrorCode;
use super::comparison::Comparison;
use super::document::{LimitText, MatchText};
use super::error::Errors;
use super::route::Route;
use super::tree::Text;
use super::value_tree::{DEFAULT_KEY, Selector, ValueTable, ValueTree};

pub(super) fn check_limit(limit: &LimitText, errors: &mut Errors) {
    let has_zero_cost = || limit.costs.leaves().contains(&&0);
    let Some(clears) = limit.clears.as_ref().filter(|_| has_zero_cost()) else { return };

    if clears.iter().any(|entry| is_free(limit, &limit.costs, entry)) {
        let message = format!(
            "`clear` of `{}` matches requests whose check costs 0; they always pass, so their \
             reports never reset the counter",
            limit.name.value
        );
        let help = "to reset the counter from these requests, give them a cost of at least 1, \
                    which also denies them during a lockout; to end a lockout, keep the cost of \
                    0, and have your application reset the counter, as `tollkeeper reset` does";
        errors.warn(ErrorCode::Cost, limit.name.span, message, help);
    }
}

/// Returns whether the check costs 0 for a request that `entry` names.
fn is_free(limit: &LimitText, costs: &ValueTree<u64>, entry: &MatchText) -> bool {
    let table = match costs {
        ValueTree::Leaf(cost) => return *cost == 0,
        ValueTree::Table(table) => table,
    };

    // A check has no status. If the charge comes later, every status must cost 0.
    if table.selector_key.value == "status" {
        if limit.charges_after_response() {
            return table.entries.iter().all(|(_, costs)| is_free(limit, costs, entry));
        }
        return select(table, "").is_some_and(|costs| is_free(limit, costs, entry));
    }
    match &*named_values(entry, &table.selector_key.value) {
        [] => {
            select(table, "").is_some()
                && table.entries.iter().all(|(_, all)| is_free(limit, all, entry))
        }
        values => values
            .iter()
            .filter_map(|value| select(table, value))
            .any(|costs| is_free(limit, costs, entry)),
    }
}

/// Returns the values that `entry` requires of `key`, which is an attribute, `tier`, `class` or
/// `route`.
fn named_values<'a>(entry: &'a MatchText, key: &str) -> Vec<&'a str> {
    match entry {
        MatchText::Class(name) if key == "class" => vec![&name.value],
        MatchText::Route(route) if key == "route" => vec![&route.text.value],
        MatchText::Class(_) | MatchText::Route(_) => Vec::new(),
        MatchText::All(all) => {
            let values = all.iter().filter(|(name, _)| name.value == key).flat_map(|(_, all)| all);
            values.filter_map(Comparison::as_text).map(|text| text.value.as_str()).collect()
        }
    }
}

/// Returns the subtree for `value`. The exact key wins, and then the longest key that covers it.
fn select<'a>(table: &'a ValueTable<u64>, value: &str) -> Option<&'a ValueTree<u64>> {
    let route = Route::parse(value).ok().filter(|_| table.by == Selector::Route);
    let covers = |key: &Text| match &route {
        Some(route) => Route::parse(&key.value).is_ok_and(|wider| wider.covers(route)),
        None if key.value == DEFAULT_KEY || key.value == value => true,
        None => key.value.strip_suffix('*').is_some_and(|prefix| value.starts_with(prefix)),
    };

    let covering = table.entries.iter().filter(|(key, _)| covers(key));
    covering.max_by_key(|(key, _)| (key.value == value, key.value.len())).map(|(_, costs)| costs)
}
