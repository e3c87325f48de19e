//! Paths, fields and parameters from the release with format 2 that have since been renamed or
//! dropped.
//!
//! Clients may still use them, but error messages never suggest them.

use serde_json::{Value, json};
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_policy::{ChangeResult, IdentityIndex};
use tollkeeper_service::LoadedPolicy;

use super::bodies::{IdentityList, IdentityReport};

/// The old path of `/v1/overrides/remove`.
const CLEAR_OVERRIDE: &str = "/v1/overrides/clear";

pub(super) fn canonical_path(path: &str) -> &str {
    if path == CLEAR_OVERRIDE { "/v1/overrides/remove" } else { path }
}

/// Returns the response in its old format, if the request used an old path.
pub(super) fn legacy_response(path: &str, change: &ChangeResult) -> Option<Value> {
    match (path, change) {
        (CLEAR_OVERRIDE, ChangeResult::OverrideRemoved(was)) => Some(json!({ "cleared": was })),
        _ => None,
    }
}

/// Drops the `peer` field that old clients send with `promote` and `remove`. It has no effect.
pub(super) fn remove_peer_field(fields: &mut Fields) {
    fields.take("peer");
}

/// Adds the `snapshot` field that old clients expect.
pub(super) fn with_snapshot(mut answer: Value) -> Value {
    answer["snapshot"] = json!("asked for");
    answer
}

/// The query parameter that filters a list of identities by value. `POST /v1/identities/find`
/// replaces it.
pub(super) const VALUE_PARAMETER: &str = "value";

pub(super) fn identities_with_value(
    loaded: &LoadedPolicy,
    indexes: &[&IdentityIndex],
    value: &[u8],
) -> IdentityList {
    let mut found = Vec::new();
    for IdentityIndex { api, attribute, .. } in indexes {
        let hash = loaded.policy.identity_hash(api, attribute, value);
        found.extend(IdentityReport::find(loaded, api, attribute, &hash));
    }
    IdentityList::single_page(found)
}
