//! The state of one node.

use serde::{Deserialize, Serialize};
use tollkeeper_service::observe::activity::UnmatchedTarget;

/// A node at a glance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Version of the program.
    pub version: String,
    /// Time since the start.
    pub uptime_seconds: f64,
    /// Whether its ports for clients are not open yet. A new cluster's node waits for the cluster's
    /// policy, and has the built-in one until then.
    #[serde(default)]
    pub starting: bool,
    /// Whether it is about to stop, and takes no new requests.
    pub draining: bool,
    /// The policy in force.
    pub policy: PolicyStatus,
    /// Names of the policy's APIs.
    pub apis: Vec<String>,
    /// The policy's limits. Each window of a limit has its own entry.
    pub limits: Vec<LimitStatus>,
    /// Counters of inline limits.
    pub inline_keys: Utilization,
    /// Counters of all limits.
    pub keys: Utilization,
    /// Bytes of the counters' table.
    pub table_bytes: u64,
    /// The budget of memory. An older server does not tell.
    #[serde(default)]
    pub memory: Option<MemoryStatus>,
    /// Checks, including those of inline limits.
    pub checks: CountAndRate,
    /// Denied checks.
    pub denials: CountAndRate,
    /// Attributes for lack of which checks were denied.
    pub missing: Vec<MissingAttribute>,
    /// What an operator must act on, such as a limit that is full.
    #[serde(default)]
    pub alarms: Vec<String>,
    /// Where the settings for forward-auth do not fit the policy.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// What may be a mistake in this node's checks, but is no reason for an alarm.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The policy's rules. Those with one code share an entry.
    #[serde(default)]
    pub rules: Vec<RuleStatus>,
    /// What has not applied at this node under this policy, although its API has had checks.
    #[serde(default)]
    pub never_applied: Vec<UnmatchedTarget>,
    /// Wrong tokens and passwords, at all ports.
    pub wrong_tokens: u64,
    /// Connections of the binary protocol.
    pub connections: Utilization,
    /// The server's certificates, if it speaks TLS.
    #[serde(default)]
    pub certificates: Vec<CertificateStatus>,
}

/// The budget of memory, in bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// This node's budget.
    pub budget_bytes: u64,
    /// The setting or the limit of the system from which it comes.
    pub source: String,
    /// What counters and other state count, and from where on there is no capacity for new keys.
    pub state_bytes: Utilization,
    /// What removed counters have left, for others of their kind.
    pub idle_bytes: u64,
    /// The other member of the cluster whose budget applies, because it is smaller.
    pub smallest_node: Option<u64>,
}

/// A file with certificates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// Its name in the directory of `--tls`.
    pub file: String,
    /// Time until the first certificate in it expires. Negative: since then.
    pub expires_seconds: f64,
}

/// The policy in force.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PolicyStatus {
    /// Where it comes from: a file, a directory, or the built-in example.
    pub origin: String,
    /// 16 hexadecimal digits.
    pub version: String,
    /// Time since it was loaded.
    pub age_seconds: f64,
    /// How many policies have replaced another since the start.
    pub reloads: u64,
    /// How many policies were refused because of errors.
    pub failed_reloads: u64,
    /// Why the last policy that was read was refused, if it was.
    pub last_error: Option<ReloadFailure>,
    /// Overrides that have not ended.
    pub overrides: u64,
    /// Identities, each of which says whose account a value such as an API key belongs to.
    pub identities: u64,
}

/// A policy that was refused.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReloadFailure {
    /// Its first error: `file:line:column: message`.
    pub message: String,
    /// Time since it was read.
    pub age_seconds: f64,
}

/// An attribute that a limit needs, and that was missing or could not be used.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MissingAttribute {
    /// Name of the API.
    pub api: String,
    /// Name of the attribute.
    pub attribute: String,
    /// Checks that were denied because of it.
    pub denials: u64,
    /// How many of these had a value that could not be used. The others had none.
    #[serde(default)]
    pub invalid: u64,
    /// Time since the last one, to the second.
    pub age_seconds: f64,
}

/// One limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitStatus {
    /// Name of its API.
    pub api: String,
    /// Its name.
    pub name: String,
    /// The window, if the limit has several.
    pub window: Option<String>,
    /// Its kind.
    pub kind: String,
    /// `enforce` or `off`.
    pub mode: String,
    /// Counters in use, as the last sweep found them.
    pub keys: u64,
    /// The most counters that it may have.
    pub keys_max: u64,
    /// Checks that it denied.
    pub denials: u64,
    /// Checks that it decided. An older server does not tell.
    #[serde(default)]
    pub matched: Option<u64>,
    /// Requests that it skipped for a missing attribute. An older server does not tell.
    #[serde(default)]
    pub skipped: Option<u64>,
}

/// One rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleStatus {
    /// Name of its API.
    pub api: String,
    /// Its code, or else `#` and its position.
    pub name: String,
    /// `deny` or `bypass`.
    pub effect: String,
    /// Checks that it answered.
    pub matched: u64,
    /// Checks that it skipped for a missing attribute.
    pub skipped: u64,
}

/// How much of a maximum is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Utilization {
    /// In use now.
    pub now: u64,
    /// The maximum.
    pub max: u64,
}

/// A count, and how fast it has grown over the last ten seconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CountAndRate {
    /// Since the start.
    pub total: u64,
    /// Growth in a second.
    pub per_second: f64,
}
