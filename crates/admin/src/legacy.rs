//! The routes and JSON fields of the release of format 2 that have other names today, or none.
//! Programs may still use them, but no error message offers them. Pure.

use serde_json::{Value, json};
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_policy::{ChangeResult, IdentityIndex};
use tollkeeper_service::LoadedPolicy;

use super::bodies::{IdentityList, IdentityReport};

const CLEAR_OVERRIDE: &str = "/v1/overrides/clear";

/// The path of the route that answers this path.
pub(super) fn canonical_path(path: &str) -> &str {
    if path == CLEAR_OVERRIDE { "/v1/overrides/remove" } else { path }
}

/// The answer to a change, if it was asked for at an old path.
pub(super) fn legacy_response(path: &str, change: &ChangeResult) -> Option<Value> {
    match (path, change) {
        (CLEAR_OVERRIDE, ChangeResult::OverrideRemoved(was)) => Some(json!({ "cleared": was })),
        _ => None,
    }
}

/// Drops the `peer` of a node that is promoted or removed. It has no effect.
pub(super) fn remove_peer_field(fields: &mut Fields) {
    fields.take("peer");
}

/// Adds `snapshot` to the answer of `/v1/cluster/snapshot`.
pub(super) fn with_snapshot(mut answer: Value) -> Value {
    answer["snapshot"] = json!("asked for");
    answer
}

/// The `?value=` of a request to list identities. It asks for those with this value only.
pub(super) const VALUE_PARAMETER: &str = "value";

/// The answer to a request with [`VALUE_PARAMETER`].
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
