//! The routes and JSON fields of the release of format 2 that have other names today, or none.
//! Programs may still use them, but no error message offers them. Pure.

use serde_json::{Value, json};
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_policy::ChangeResult;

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

/// Drops the `peer` of a node that is promoted or removed. It has no effect.
pub(super) fn drop_peer(fields: &mut Fields) {
    fields.take("peer");
}

/// Adds `snapshot` to the answer of `/v1/cluster/snapshot`.
pub(super) fn with_snapshot(mut answer: Value) -> Value {
    answer["snapshot"] = json!("asked for");
    answer
}
