//! The routes and JSON fields of the release of format 2 that have other names today, or none.
//! Programs may still use them, but no error message offers them. Pure.

use serde_json::{Value, json};
use tollkeeper_policy::ChangeResult;

use super::json::{Fields, excerpt};
use super::response::HttpError;

const CLEAR_OVERRIDE: &str = "/v1/overrides/clear";

/// The path of the route that answers this path.
pub(super) fn path(path: &str) -> &str {
    if path == CLEAR_OVERRIDE { "/v1/overrides/remove" } else { path }
}

/// The answer to a change, if it was asked for at an old path.
pub(super) fn answer(path: &str, made: &ChangeResult) -> Option<Value> {
    match (path, made) {
        (CLEAR_OVERRIDE, ChangeResult::OverrideRemoved(was)) => Some(json!({ "cleared": was })),
        _ => None,
    }
}

/// Renames the `costs` of a check to `cost`.
pub(super) fn rename_costs(fields: &mut Fields) -> Result<(), HttpError> {
    // A plain number is the cost of the meter `requests`.
    let by_meter = |cost: &Value| match cost {
        Value::Object(_) => cost.clone(),
        units => json!({ "requests": units }),
    };
    rename(fields, "costs", "cost", |old, new| by_meter(old) == by_meter(new))
}

/// Renames the `units` of an adjustment to `by`, and its `costs`, which are then refused as `cost` is.
pub(super) fn rename_units(fields: &mut Fields) -> Result<(), HttpError> {
    rename_costs(fields)?;
    rename(fields, "units", "by", Value::eq)
}

fn rename(
    fields: &mut Fields,
    old: &str,
    new: &str,
    is_same: impl Fn(&Value, &Value) -> bool,
) -> Result<(), HttpError> {
    let Some(value) = fields.take(old) else { return Ok(()) };
    let given = fields.0.entry(new).or_insert_with(|| value.clone());
    if is_same(&value, given) {
        return Ok(());
    }
    let value = excerpt(&value.to_string());
    let given = excerpt(&given.to_string());
    let message = format!(
        "`{old}` is another name of `{new}`, but it is {value} and `{new}` is {given}: send only \
         `{new}`"
    );
    Err(HttpError::bad_request("BAD_REQUEST", message))
}

/// Drops the `peer` of a node that is promoted or removed. It has no effect.
pub(super) fn drop_peer(fields: &mut Fields) {
    fields.take("peer");
}

/// Adds `snapshot` to the answer of `/v1/cluster/snapshot`.
pub(super) fn with_snapshot(mut answer: Value) -> Value {
    answer["snapshot"] = json!("asked for");
    answer
}
