//! The response of `GET /v1/status`.

use serde::{Deserialize, Serialize};
use tollkeeper_service::observe::activity::UnmatchedTarget;

/// The status of one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
    pub uptime_seconds: f64,
    /// Whether the client ports are still closed. A node of a new cluster waits for the cluster's
    /// policy, and reports the built-in one until then.
    pub starting: bool,
    /// Whether the node is shutting down and accepts no new requests.
    pub draining: bool,
    pub policy: PolicyStatus,
    pub apis: Vec<String>,
    /// One entry per window of each limit.
    pub limits: Vec<LimitStatus>,
    /// Counters of inline limits.
    pub inline_keys: Utilization,
    pub keys: Utilization,
    pub table_bytes: u64,
    pub memory: MemoryStatus,
    /// Includes checks of inline limits.
    pub checks: CountAndRate,
    pub denials: CountAndRate,
    /// Attributes whose absence has caused denials.
    pub missing: Vec<MissingAttribute>,
    /// Conditions that an operator must act on, such as a full limit.
    pub alarms: Vec<String>,
    /// Mismatches between the forward-auth settings and the policy.
    pub warnings: Vec<String>,
    /// Possible mistakes in this node's checks that do not warrant an alarm.
    pub notes: Vec<String>,
    /// Rules with the same code share an entry.
    pub rules: Vec<RuleStatus>,
    /// Limits and rules that have not applied on this node under the current policy, although their
    /// API has had checks.
    pub never_applied: Vec<UnmatchedTarget>,
    /// Failed authentications on all ports.
    pub wrong_tokens: u64,
    /// Connections of the binary protocol.
    pub connections: Utilization,
    pub certificates: Vec<CertificateStatus>,
    /// Identifies the secret from which hashes and row ids are derived. The value is the same on
    /// all nodes of a cluster, and after a restore.
    pub secret_fingerprint: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStatus {
    pub budget_bytes: u64,
    /// The setting or system limit that determines the budget.
    pub source: String,
    /// The memory of counters and other state, and the size at which new keys are refused.
    pub state_bytes: Utilization,
    /// Memory left by removed counters, which others of the same kind can reuse.
    pub idle_bytes: u64,
    /// Another member whose budget applies because it is smaller.
    pub smallest_node: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// A file name in the `--tls` directory.
    pub file: String,
    /// The time until the first certificate in the file expires. Negative if it has expired.
    pub expires_seconds: f64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PolicyStatus {
    /// A file, a directory or the built-in example.
    pub origin: String,
    pub version: String,
    /// The time since the policy was loaded.
    pub age_seconds: f64,
    pub reloads: u64,
    pub failed_reloads: u64,
    /// Set if the most recently read policy was rejected.
    pub last_error: Option<ReloadFailure>,
    /// Counts only unexpired overrides.
    pub overrides: u64,
    pub identities: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReloadFailure {
    /// The first error, as `file:line:column: message`.
    pub message: String,
    pub age_seconds: f64,
}

/// An attribute that was missing or invalid in denied requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MissingAttribute {
    pub api: String,
    pub attribute: String,
    pub denials: u64,
    /// The part of `denials` in which the attribute was present but invalid.
    pub invalid: u64,
    /// The time since the last such denial, accurate to about a second.
    pub age_seconds: f64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitStatus {
    pub api: String,
    pub name: String,
    /// Set if the limit has several windows.
    pub window: Option<String>,
    pub kind: String,
    pub mode: String,
    /// Counters in use, as of the last sweep.
    pub keys: u64,
    pub keys_max: u64,
    pub denials: u64,
    /// Checks that the limit decided.
    pub matched: u64,
    /// Checks that skipped the limit for a missing attribute.
    pub skipped: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleStatus {
    pub api: String,
    /// The rule's code, or else `#` and its position.
    pub name: String,
    /// `deny` or `bypass`.
    pub effect: String,
    pub matched: u64,
    /// Checks that skipped the rule for a missing attribute.
    pub skipped: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Utilization {
    pub now: u64,
    pub max: u64,
}

/// A count since startup, and its rate over the last ten seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CountAndRate {
    pub total: u64,
    pub per_second: f64,
}
