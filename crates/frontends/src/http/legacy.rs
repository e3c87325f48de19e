//! Accepts JSON field names that have changed since the release that used data format 2.
//!
//! Clients may still send the old names, but error messages never suggest them.

use serde_json::{Value, json};

use super::json::{Fields, excerpt};
use super::response::HttpError;

/// Renames a check's `costs` to `cost`.
pub(super) fn rename_costs(fields: &mut Fields) -> Result<(), HttpError> {
    // A plain number is the cost of the `requests` meter.
    let by_meter = |cost: &Value| match cost {
        Value::Object(_) => cost.clone(),
        units => json!({ "requests": units }),
    };
    rename(fields, "costs", "cost", |old, new| by_meter(old) == by_meter(new))
}

/// Renames an adjustment's `units` to `by`. Also renames `costs`, so that it is rejected like
/// `cost`.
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
