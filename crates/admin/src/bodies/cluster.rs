//! The members of a cluster, its log, and its write-offs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Starts a cluster.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitRequest {
    /// Addresses for peers, by node.
    pub members: BTreeMap<u64, String>,
}

/// Adds a learner.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddNodeRequest {
    /// Its number.
    pub node: u64,
    /// Its address for peers.
    pub peer: String,
}

/// Promotes or removes a node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeRequest {
    /// Its number.
    pub node: u64,
}

/// Makes another node the leader.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// `None`: any node that has caught up.
    #[serde(default)]
    pub node: Option<u64>,
}

/// Another node leads.
#[derive(Serialize, Deserialize)]
pub struct TransferResponse {
    /// Its number.
    pub leader: u64,
}

/// A node of a cluster has taken a snapshot.
#[derive(Serialize, Deserialize)]
pub struct CompactResponse {
    /// Size of its log before.
    pub log_bytes_before: Option<u64>,
    /// Size of its log after.
    pub log_bytes: Option<u64>,
}

/// Forgives the write-offs of a limit.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForgiveRequest {
    /// The limit, with its API: `shop.search`.
    pub limit: String,
}

/// The write-offs of a limit are forgiven.
#[derive(Serialize, Deserialize)]
pub struct ForgiveResponse {
    /// The limit.
    pub limit: String,
    /// How many it had.
    pub write_offs: usize,
}
