//! Bodies of the `/v1/policy` endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tollkeeper_service::observe::activity::{PolicyOutcomes, PolicyTraffic};
use tollkeeper_service::operator::WatchStatus;

/// The maximum size of a body that contains a policy. A log entry holds less, and the difference
/// allows for JSON escapes.
pub const POLICY_BODY_BYTES_MAX: usize = 1 << 20;

/// The source text of a policy.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFiles {
    /// Where the policy came from, for display.
    pub origin: String,
    pub files: Vec<PolicyFile>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyFile {
    pub name: String,
    pub text: String,
}

/// The body of `POST /v1/policy`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyPolicyRequest {
    /// Where the policy came from, for display.
    pub origin: String,
    pub files: Vec<PolicyFile>,
    /// The person who makes the change, for the history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub who: Option<String>,
    /// The sequence number that the active policy must have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
    /// What the history records about a watch. `passed` and `inconclusive` come with the files of
    /// the active policy, and change nothing else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<WatchStatus>,
    /// Whether each shorter `keep` deletes totals at once, instead of after its grace period.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete_now: bool,
}

#[derive(Serialize, Deserialize)]
pub struct PolicyApplied {
    /// 16 hex digits.
    pub version: String,
    /// The policy's number in the history. `None` if there is no history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// Set if a restart would lose the policy's totals and credits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// Mismatches between this node's forward-auth settings and the policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response of `GET /v1/policy/history`.
#[derive(Serialize, Deserialize)]
pub struct PolicyHistoryReport {
    /// Newest first, so the first entry is the active policy.
    pub policies: Vec<PolicyHistoryEntry>,
    /// Always `None`.
    pub disabled: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct PolicyHistoryEntry {
    pub sequence: u64,
    /// 16 hex digits.
    pub version: String,
    /// `None` if the author is unknown, or the node loaded the policy from its own files.
    pub author: Option<String>,
    /// RFC 3339. `None` if the policy was activated before the history was enabled.
    pub applied_at: Option<String>,
    pub origin: String,
    /// `None` if the policy was applied without a watch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<WatchStatus>,
}

/// The response of `GET /v1/policy/outcomes`, which sums all nodes.
#[derive(Serialize, Deserialize)]
pub struct PolicyOutcomesReport {
    /// The sequence number of the responding node's active policy.
    pub sequence: u64,
    /// That policy's version, as 16 hex digits.
    pub version: String,
    /// The last one to two minutes of the previous policy. `None` if no node remembers them.
    pub before: Option<PolicyOutcomes>,
    /// The time since the active policy's activation.
    pub after: PolicyOutcomes,
    /// The members that did not respond, or have another policy.
    pub unresponsive: Vec<u64>,
}

/// The response of `GET /v1/policy/traffic`.
#[derive(Serialize, Deserialize)]
pub struct PolicyTrafficReport {
    /// The sequence number of the responding node's active policy.
    pub sequence: u64,
    /// By Raft node id, which is 0 for a standalone node.
    pub nodes: BTreeMap<u64, PolicyTraffic>,
    /// The members that are missing from `nodes`.
    pub unresponsive: Vec<u64>,
}
