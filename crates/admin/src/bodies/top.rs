//! Bodies of `POST /v1/top`, which feeds `tollkeeper top` and the console.

use serde::{Deserialize, Serialize};
use tollkeeper_service::observe::activity::{
    DecisionPathLabel, DiskReport, DurationRange, LimitTraffic, Lookback, NodeProfile, Rates,
    ShareReport,
};

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TopQuery {
    /// The period over which offenders are ranked.
    pub span: Lookback,
    /// Selects `API.LIMIT` or `API.LIMIT.WINDOW`. Empty selects all limits.
    pub limit: String,
    /// A substring that the names of limits must contain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter: String,
}

/// The current activity of the whole cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopReport {
    /// Current problems, one sentence each.
    pub trouble: Vec<String>,
    /// Checks per second, averaged over ten seconds.
    pub rates: Rates,
    /// One sample per second, oldest first.
    pub history: Vec<Rates>,
    /// Limits that deny come first, then the busiest.
    pub limits: Vec<LimitLoad>,
    /// The number of matching limits, before `limits` was truncated.
    pub limits_total: usize,
    /// The keys with the most denials.
    pub denied: Vec<OffenderRow>,
    /// The keys nearest to their quota, other than those in `denied`.
    pub nearest: Vec<OffenderRow>,
    /// The keys with the most checks.
    pub busiest: Vec<OffenderRow>,
    /// `None` on a standalone node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stages: Option<StageReport>,
    /// Empty on a standalone node.
    pub nodes: Vec<NodeRow>,
    /// Decisions from quota shares. `None` unless this is a cluster whose policy uses them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ShareReport>,
    pub answers: DecisionReport,
    /// The profile of a standalone node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alone: Option<NodeProfile>,
}

/// The latency and decision paths of all nodes over the last ten seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DecisionReport {
    /// The median time from reading a request to deciding it. `None` if there were no requests.
    pub p50: Option<DurationRange>,
    pub p99: Option<DurationRange>,
    /// The leader's median commit latency since it started.
    pub commit_p50_ns: Option<u64>,
    pub ways: Vec<DecisionPathRow>,
    /// Nodes that are not included, because they do not respond.
    pub without: Vec<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DecisionPathRow {
    pub way: DecisionPathLabel,
    /// Checks per second.
    pub checks: f32,
}

/// The average durations of the stages of replication, on all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StageReport {
    /// Slowest first.
    pub rows: Vec<StageRow>,
    /// The stage that dominates the last ten seconds.
    pub dominant_recent: Option<StageRow>,
    /// The stage that dominates the last three minutes.
    pub dominant: Option<StageRow>,
    /// Nodes that are not included, because they do not respond.
    pub without: Vec<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageRow {
    pub stage: StageKind,
    pub node: u64,
    /// The other end of a round trip.
    pub peer: Option<u64>,
    /// The average over the last ten seconds. `None` if the stage was idle.
    pub recent_ns: Option<u64>,
    /// The average over the last three minutes.
    pub average_ns: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageKind {
    Queue,
    Fsync,
    RoundTrip,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LimitLoad {
    /// `API.LIMIT`, followed by the window if there is one.
    pub name: String,
    pub quota: String,
    /// The mode in the policy, regardless of overrides.
    pub mode: String,
    pub keys: u64,
    pub load: LimitTraffic,
}

/// A key that is often denied, is near its quota, or has many checks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OffenderRow {
    pub api: String,
    pub limit: String,
    /// The key's attributes. Empty if they are unknown or hidden from the caller.
    pub name: String,
    /// Stands for all attributes in `usage` and `override`, as `@hash=…`.
    pub hash: String,
    /// The number of denials, the percentage of the quota that is used, or the estimated number of
    /// checks.
    pub score: u64,
    /// The maximum by which `score` overestimates the denials. `score` never underestimates them.
    pub error: u64,
    /// Whether the limit is in shadow mode for this key, so that the requests passed.
    pub shadow: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeRow {
    pub node: u64,
    pub peer: String,
    /// `leader`, `follower`, `learner` or `unreachable`.
    pub state: String,
    /// Checks per second.
    pub checks: Option<f32>,
    /// How many log entries the node was behind the leader, up to a second ago.
    pub lag: Option<u64>,
    /// How far the node's clock is ahead of the reporting node's.
    pub clock_offset_ms: Option<f64>,
    pub disk: Option<DiskReport>,
    /// The number of counters.
    pub keys: Option<u64>,
    pub profile: Option<NodeProfile>,
    /// Always false.
    pub is_older: bool,
}
