//! The busiest limits and customers.

use serde::{Deserialize, Serialize};
use tollkeeper_service::observe::activity::{
    DecisionPathLabel, DiskReport, DurationRange, LimitTraffic, Lookback, NodeProfile, Rates,
    ShareReport,
};

/// What a report is about.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TopQuery {
    /// How far offenders are counted back.
    pub span: Lookback,
    /// Only this limit and its offenders: `API.LIMIT`. Empty: all.
    pub limit: String,
    /// Only limits with this in their names.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter: String,
}

/// All nodes at a glance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopReport {
    /// What is wrong right now, in sentences.
    pub trouble: Vec<String>,
    /// Checks a second, as the average of ten seconds.
    pub rates: Rates,
    /// Checks in each of the last seconds, the oldest first.
    pub history: Vec<Rates>,
    /// Limits: first those that deny, then those that are busy.
    pub limits: Vec<LimitLoad>,
    /// How many limits there are, listed or not.
    pub limits_total: usize,
    /// The keys that were denied most.
    pub denied: Vec<OffenderRow>,
    /// The keys that came nearest to their quotas, except for those that were denied most.
    pub nearest: Vec<OffenderRow>,
    /// The nodes of the cluster. Empty for a node that runs alone.
    pub nodes: Vec<NodeRow>,
    /// Answers from memory. `None` unless this is a cluster whose policy has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ShareReport>,
    /// How fast answers are, and which ways they take. An older release does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<DecisionReport>,
    /// The version of a node that runs alone, and how full it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alone: Option<NodeProfile>,
}

/// The answers of all nodes in the last ten seconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DecisionReport {
    /// The median time from reading a request to deciding it. `None` if there was no request.
    pub p50: Option<DurationRange>,
    /// The 99th percentile of that time.
    pub p99: Option<DurationRange>,
    /// The leader's median time for a log entry, since its start.
    pub commit_p50_ns: Option<u64>,
    /// The ways that checks have taken.
    pub ways: Vec<DecisionPathRow>,
    /// The nodes that these figures lack, because they are silent or run an older release.
    pub without: Vec<u64>,
}

/// One way to an answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DecisionPathRow {
    /// The way.
    pub way: DecisionPathLabel,
    /// The checks that take it in a second.
    pub checks: f32,
}

/// A limit, and how busy it is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LimitLoad {
    /// `API.LIMIT`, with the window if it has one.
    pub name: String,
    /// Its kind and quota, as the policy has them.
    pub quota: String,
    /// `enforce`, `shadow` or `off`, as the policy has it.
    pub mode: String,
    /// How many counters it has.
    pub keys: u64,
    /// Its checks a second, and how full its fullest key was.
    pub load: LimitTraffic,
}

/// One key of one limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OffenderRow {
    /// Name of the API.
    pub api: String,
    /// Name of the limit.
    pub limit: String,
    /// The key's attributes that the client may see: `team=red`. Often there are none.
    pub name: String,
    /// Stands for all attributes in `usage` and `override`, as `@hash=…`.
    pub hash: String,
    /// Denials, or the percentage of the quota.
    pub score: u64,
    /// The number of denials is an estimate. It is never too low, and at most this much too high.
    pub error: u64,
    /// Whether the limit is in shadow mode for this key, so that its requests have passed.
    #[serde(default)]
    pub shadow: bool,
}

/// A node of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeRow {
    /// Its number.
    pub node: u64,
    /// Its address for peers.
    pub peer: String,
    /// `leader`, `follower`, `learner` or `unreachable`.
    pub state: String,
    /// The checks that it answers in a second.
    pub checks: Option<f32>,
    /// How many log entries it was behind, up to a second ago.
    pub lag: Option<u64>,
    /// How far its clock is ahead of that of the node that reports.
    pub clock_offset_ms: Option<f64>,
    /// Its disk.
    pub disk: Option<DiskReport>,
    /// The number of its counters, which nodes of all releases tell.
    pub keys: Option<u64>,
    /// Its version, and how full it is.
    pub profile: Option<NodeProfile>,
    /// Whether it has no profile because it runs an older release.
    #[serde(default)]
    pub is_older: bool,
}
