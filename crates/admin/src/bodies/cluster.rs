//! Bodies of the `/v1/cluster/*` endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::history::GapRow;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitRequest {
    /// Peer addresses by node id.
    pub members: BTreeMap<u64, String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddNodeRequest {
    pub node: u64,
    /// The node's peer address.
    pub peer: String,
}

/// A request to promote a node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeRequest {
    pub node: u64,
}

/// A request to remove a node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveNodeRequest {
    pub node: u64,
    /// When the node's process died.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub died_at: Option<String>,
    /// Whether to only validate the request and report the gap.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
pub struct RemoveNodeResponse {
    pub removed: u64,
    /// The gap that the removal leaves in the usage totals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<GapRow>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// The new leader. `None` means the best node that has caught up.
    #[serde(default)]
    pub node: Option<u64>,
    /// How long to suspend leader priorities.
    #[serde(default, rename = "for", skip_serializing_if = "Option::is_none")]
    pub suspension: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct TransferResponse {
    pub leader: u64,
    /// How long leader priorities are suspended.
    pub priorities_suspended_seconds: u64,
}

/// The size of the Raft log before and after a snapshot.
#[derive(Serialize, Deserialize)]
pub struct CompactResponse {
    pub log_bytes_before: Option<u64>,
    pub log_bytes: Option<u64>,
}

/// A request to restore the quota shares that a limit forfeited to lost nodes.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForgiveRequest {
    /// The limit's name with its API, such as `shop.search`.
    pub limit: String,
}

#[derive(Serialize, Deserialize)]
pub struct ForgiveResponse {
    pub limit: String,
    /// The number of write-offs that were forgiven.
    pub write_offs: usize,
}
