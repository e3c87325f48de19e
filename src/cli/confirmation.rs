//! Warns about the nodes on which a change to identities or overrides may not be in force yet.

use crate::admin::bodies::Confirmation;

use super::http::AdminResult;
use super::warn;

/// Warns about the nodes that `answer` lists as unconfirmed, and returns them.
pub(super) fn warn_if_unconfirmed<T>(answer: &AdminResult<T>) -> Vec<u64> {
    let Ok((_, json)) = answer else { return Vec::new() };
    let Confirmation { unconfirmed } = serde_json::from_str(json).unwrap_or_default();
    warn_unconfirmed(&unconfirmed);
    unconfirmed
}

pub(super) fn warn_unconfirmed(nodes: &[u64]) {
    for node in nodes {
        warn(&format!(
            "node {node} did not confirm the change, and may decide requests by the old records \
             until it has caught up: see `tollkeeper cluster status`"
        ));
    }
}
