//! Recent activity, for the console and `tollkeeper top`. No decision depends on these statistics.
//!
//! Each node keeps statistics about the requests that it served, in memory only. [`Monitor`]
//! updates and reports them. When an operator asks, [`ClusterQuery`] sends a [`PeerRequest`] to the
//! other nodes and merges the responses.
//!
//! | module | reports |
//! | --- | --- |
//! | `traffic` | rates of checks, overall and per limit |
//! | `decisions` | latencies and decision paths |
//! | `stages` | how long queueing, disk syncs and round trips take |
//! | `offenders`, `summary` | the keys that are denied most or are closest to their quota |
//! | `key_samples` | the keys with the most checks |
//! | `forecast` | when a counter will run out |
//! | `forward_auth` | proxy settings that do not fit the policy |
//! | `policy_coverage` | limits and rules that never apply |
//! | `policy_traffic` | failed requests under the active policy |
//! | `policy_outcomes` | whom the active policy and its predecessor deny |
//! | `api_alarms` | APIs whose limits deny nothing |
//! | `dropped_costs` | limits that drop costs sent after the response |
//! | `local_fallback` | whether the node decides by local fallback |
//! | `problems` | the node's current problems |

mod traffic;

mod decisions;

mod stages;

mod offenders;

mod summary;

mod key_samples;

mod forecast;

mod forward_auth;

mod policy_coverage;

mod policy_traffic;

mod policy_outcomes;

mod api_alarms;

mod dropped_costs;

mod local_fallback;

mod problems;

mod monitor;

mod cluster_query;

#[cfg(test)]
mod tests;

use std::sync::{Mutex, MutexGuard, OnceLock};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::time::{Nanos, SECOND, Timestamp};

use crate::observe::denial_spans::{HistoryResponse, StoreQuery};
use crate::redis_discovery::DiscoveryRecord;
use crate::{LoadedPolicy, RedisNode, lock};

use policy_outcomes::OutcomeTracker;

pub use crate::loaded_policy::outcome_sample::{
    OutcomeSample, SampleSlot, SampledKey, SampledKeys,
};
pub use api_alarms::ApiAlarm;
pub use cluster_query::{ClusterQuery, ClusterResult, HISTORY_TIMEOUT, OutcomeComparison};
pub use decisions::{DecisionPathLabel, DurationRange, RecentDecisions};
pub use dropped_costs::GatewayCheck;
pub use forecast::Forecast;
pub use forward_auth::ForwardAuth;
pub use local_fallback::LOCAL_FALLBACK_MESSAGE;
pub use monitor::Monitor;
pub use offenders::Lookback;
pub(crate) use offenders::OffenderRecorder;
pub(crate) use policy_coverage::DueSample;
pub use policy_coverage::{ApiCoverage, Sampler, UnmatchedTarget};
pub use policy_outcomes::{ApiOutcomes, LimitOutcomes, OutcomesPage, PolicyOutcomes};
pub use policy_traffic::{PolicyTraffic, RequestCounts, TrafficCounts};
pub use stages::{Stage, StageLatency, StageTotals};
pub use summary::{Offender, Ranking, TopList};
pub use traffic::{HISTORY_SECONDS, Rates, ShareUsage};

/// One node's statistics about recent requests.
#[derive(Default)]
pub struct Activity {
    offenders: offenders::Offenders,
    traffic: Mutex<traffic::Traffic>,
    decisions: Mutex<decisions::DecisionSamples>,
    stages: Mutex<stages::StageSamples>,
    forecasts: Mutex<forecast::Forecasts>,
    pub(super) coverage: policy_coverage::CoverageTracker,
    pub(crate) policy_traffic: Mutex<policy_traffic::TrafficSamples>,
    policy_outcomes: OnceLock<Mutex<OutcomeTracker>>,
    api_alarms: Mutex<api_alarms::ApiAlarms>,
    dropped_costs: dropped_costs::DroppedCosts,
    local_fallback: Mutex<local_fallback::FallbackMonitor>,
}

/// A query from one node to another. The layout is the wire format, so any change needs a new
/// variant.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    Report,
    /// The top offenders, of one limit id or of all limits.
    Offenders(Lookback, Ranking, Option<u16>),
    /// The listed offenders whose subject has this hash.
    Subject(u64),
    /// The denial counts of the subject with this hash.
    Denials(Lookback, u64),
    /// How Redis clients reach the node.
    RedisNode,
    /// How many checks the node decided from quota shares.
    MemoryUse,
    /// The node's memory budget for the state.
    Budget,
    /// A query of the node's denial history.
    History(Box<StoreQuery>),
    PolicyCoverage,
    Details,
    /// The Redis clients that use discovery, unless the node's table has this digest.
    RedisClients(u64),
    /// The recent durations of the stages of replication.
    Stages,
    PolicyTraffic,
    /// The outcomes of the limits of `api` whose names follow `cursor`. Send it only once apply
    /// version 11 is active.
    PolicyOutcomes {
        api: String,
        cursor: String,
    },
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerResponse {
    Report(NodeReport),
    Offenders(TopList),
    /// `None` if the node does not serve Redis clients.
    RedisNode(Option<RedisNode>),
    MemoryUse(ShareUsage),
    Budget(MemberBudget),
    History(HistoryResponse),
    PolicyCoverage(Vec<ApiCoverage>),
    Details(NodeDetails),
    RedisClients(Vec<DiscoveryRecord>),
    Stages(Vec<StageLatency>),
    PolicyTraffic(PolicyTraffic),
    PolicyOutcomes(Box<OutcomesPage>),
}

/// A supplement to [`NodeReport`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeDetails {
    pub profile: NodeProfile,
    pub answers: RecentDecisions,
    /// The median time from proposing a log entry to applying it. `None` if the node has never been
    /// the leader.
    pub commit_p50_nanos: Option<u64>,
}

/// A node's version and capacity.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeProfile {
    pub version: String,
    pub state_bytes: u64,
    /// Beyond this size, only limits that are within their reserves get new keys.
    pub state_bytes_max: u64,
    pub keys: u64,
    pub keys_max: u64,
}

impl NodeProfile {
    /// Returns the utilization of memory or of the counter table, whichever is higher.
    pub fn percent_full(&self) -> u64 {
        let of_memory = self.state_bytes.saturating_mul(100).checked_div(self.state_bytes_max);
        let of_keys = self.keys.saturating_mul(100).checked_div(self.keys_max);
        of_memory.max(of_keys).unwrap_or_default()
    }
}

/// A member's memory budget for the state, in bytes that all nodes account for in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberBudget {
    /// The budget according to the node's settings.
    pub planned: u64,
    /// The current budget: `planned`, minus the untracked memory that the node has observed.
    pub max: u64,
    /// The bytes allocated by each memory pool of the node's table. This is the wire form of the
    /// table's `Footprint`.
    pub held: [u64; 6],
}

/// A node's recent traffic and current problems.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// One entry per second, oldest first.
    pub history: Vec<Rates>,
    /// Traffic by limit id, in the order of [`SortPriority`].
    pub loads: Vec<(u16, LimitTraffic)>,
    /// Current problems, each with a count of affected requests, or 0 if it has no count.
    pub trouble: Vec<(String, u64)>,
    /// `None` on a standalone node.
    pub disk: Option<DiskReport>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskReport {
    pub log_bytes: u64,
    pub free_bytes: Option<u64>,
}

/// The recent traffic of one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LimitTraffic {
    pub rates: Rates,
    /// The highest percentage of its quota that any key used in the last minute. 0 if no key is
    /// known to be above half.
    pub peak_percent: u8,
}

/// The cluster's use of quota shares.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ShareReport {
    /// The percentage of the checks allowed in the last ten seconds that were decided from shares.
    /// `None` if no check was allowed.
    pub percent: Option<f32>,
    /// The nodes that hold shares, in ascending order.
    pub holders: Vec<u64>,
    /// How many share holders the cluster has ever written off.
    pub write_offs: u64,
}

impl ShareReport {
    /// Formats the percentage. It is rounded down, so `100%` means every check.
    pub fn percent_text(&self) -> String {
        self.percent.map_or("–".to_owned(), |percent| format!("{}%", percent.floor()))
    }
}

impl Activity {
    /// Locks the outcome tracker. The first call starts it with `loaded`, the node's first policy.
    pub(crate) fn policy_outcomes(&self, loaded: &LoadedPolicy) -> MutexGuard<'_, OutcomeTracker> {
        lock(self.policy_outcomes.get_or_init(|| Mutex::new(OutcomeTracker::new(loaded))))
    }

    pub(crate) fn recorder(&self) -> OffenderRecorder {
        self.offenders.recorder()
    }

    /// Discards the offenders of removed limits, so that they do not appear under a reused limit
    /// id.
    pub(crate) fn forget_offenders(&self, is_removed: &dyn Fn(LimitId) -> bool, uptime: Nanos) {
        self.offenders.collect(uptime.get() / SECOND);
        self.offenders.forget(is_removed);
    }

    /// Records a check for [`ApiAlarm::DroppedCosts`]. `subject` returns the subject's hash, and is
    /// called only for limits that recently denied a cost above 1.
    #[inline]
    pub fn record_gateway_check(&self, check: GatewayCheck, subject: impl FnOnce() -> u64) {
        self.dropped_costs.record(check, subject);
    }

    /// Whether `alarm` was raised for the API with this number at the last update.
    pub fn has_api_alarm(&self, alarm: ApiAlarm, api: usize) -> bool {
        lock(&self.api_alarms).is_raised(alarm, api)
    }

    /// Predicts when a counter will run out. Also records `reading`, from which later calls
    /// estimate the rate.
    pub fn forecast(&self, key: Key, reading: &Reading, now: Timestamp) -> Forecast {
        lock(&self.forecasts).record_and_predict(key, reading, now)
    }
}

/// A sort key that puts the limits with the most denials first, then those with the most allowed
/// checks.
///
/// Each field is a rate's negated order of magnitude, such as -3 for 2,500 checks per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortPriority {
    by_denied: i32,
    by_allowed: i32,
}

impl LimitTraffic {
    /// Returns a key that compares only orders of magnitude, so that small fluctuations do not
    /// reorder a list.
    pub fn sort_priority(&self) -> SortPriority {
        let [by_denied, by_allowed] =
            [self.rates.denied, self.rates.allowed].map(|rate| -rate.log10().floor() as i32);
        SortPriority { by_denied, by_allowed }
    }
}
