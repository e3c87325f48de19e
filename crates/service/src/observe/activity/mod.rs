//! What is going on: the stats behind the console and `tollkeeper top`. No decision depends on
//! them.
//!
//! | file | question |
//! | --- | --- |
//! | `traffic` | How many checks are there, and for which limits? |
//! | `answers` | How fast are they answered, and by which ways? |
//! | `offenders`, `summary` | Who is denied most, and who is nearest to a quota? |
//! | `forecast` | When will a subject run out? |
//! | `forward_auth` | Do the settings for proxies fit the policy? |
//! | `liveness` | Which limits and rules never apply, and why? |
//! | `api_alarms` | Which APIs have limits that deny nothing? |
//! | `dropped_costs` | Which limits drop the tokens that a gateway sends afterwards? |
//! | `local_answers` | Does this node answer by itself? |
//! | `trouble` | What is wrong? |
//! | `monitor` | What does this node answer to all that? |
//! | `surveys` | What do all nodes answer together? |
//!
//! Each node counts the requests that it has answered, in memory only. When an operator looks, the
//! node sends the others a [`PeerRequest`], and adds up their answers.

mod traffic;

mod decisions;

mod offenders;

mod summary;

mod forecast;

mod forward_auth;

mod policy_coverage;

mod api_alarms;

mod dropped_costs;

mod local_fallback;

mod problems;

mod monitor;

mod cluster_query;

#[cfg(test)]
mod tests;

use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::time::{Nanos, SECOND, Timestamp};

use crate::observe::denial_spans::{HistoryResponse, StoreQuery};
use crate::{RedisNode, lock};

pub use api_alarms::ApiAlarm;
pub use cluster_query::{ClusterQuery, ClusterResult, HISTORY_TIMEOUT};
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
pub use summary::{Offender, Ranking, TopList};
pub use traffic::{HISTORY_SECONDS, Rates, ShareUsage};

/// What a node has seen.
#[derive(Default)]
pub struct Activity {
    offenders: offenders::Offenders,
    traffic: Mutex<traffic::Traffic>,
    decisions: Mutex<decisions::DecisionSamples>,
    forecasts: Mutex<forecast::Forecasts>,
    pub(super) coverage: policy_coverage::CoverageTracker,
    api_alarms: Mutex<api_alarms::ApiAlarms>,
    dropped_costs: dropped_costs::DroppedCosts,
    local_fallback: Mutex<local_fallback::FallbackMonitor>,
}

/// What one node asks another. Its layout is the wire format, so a change needs a new variant.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    /// How is it doing?
    Report,
    /// Who are the offenders of the limit with this number, or of all?
    Offenders(Lookback, Ranking, Option<u16>),
    /// Which limits list the subject with this hash?
    Subject(u64),
    /// How often was the subject with this hash denied?
    Denials(Lookback, u64),
    /// Where do Redis clients reach it?
    RedisNode,
    /// How many checks does it answer from memory?
    MemoryUse,
    /// How much memory does it have for the state?
    Budget,
    /// What does its store of denials say? The answer takes a while.
    History(Box<StoreQuery>),
    /// Which limits and rules have not applied there?
    PolicyCoverage,
    /// Which version does it run, how full is it, and how does it answer?
    Details,
}

/// The answer to a [`PeerRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerResponse {
    /// How the node is doing.
    Report(NodeReport),
    /// The offenders that were asked for.
    Offenders(TopList),
    /// Where Redis clients reach it, if they do.
    RedisNode(Option<RedisNode>),
    /// How many checks it answers from memory.
    MemoryUse(ShareUsage),
    /// How much memory it has for the state.
    Budget(MemberBudget),
    /// What its store of denials says.
    History(HistoryResponse),
    /// Which limits and rules have not applied there.
    PolicyCoverage(Vec<ApiCoverage>),
    /// Its version, how full it is, and how it answers.
    Details(NodeDetails),
}

/// What a node tells beside its [`NodeReport`], from release 0.5.0 on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeDetails {
    /// Its version, and how full it is.
    pub profile: NodeProfile,
    /// Its answers of the last seconds.
    pub answers: RecentDecisions,
    /// The median time from proposing a log entry to applying it. `None` if it has never led.
    pub commit_p50_nanos: Option<u64>,
}

/// Which version a node runs, and how full it is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeProfile {
    /// The version of its program.
    pub version: String,
    /// The memory that its counters and other state take.
    pub state_bytes: u64,
    /// From here on, only limits within their reserves get new keys.
    pub state_bytes_max: u64,
    /// The number of its counters.
    pub keys: u64,
    /// The most counters that its table takes.
    pub keys_max: u64,
}

impl NodeProfile {
    /// How full the node is, by its memory or by its counters, whichever is nearer to its maximum.
    pub fn percent_full(&self) -> u64 {
        let of_memory = self.state_bytes.saturating_mul(100).checked_div(self.state_bytes_max);
        let of_keys = self.keys.saturating_mul(100).checked_div(self.keys_max);
        of_memory.max(of_keys).unwrap_or_default()
    }
}

/// How much memory a node has for the state, in bytes that all nodes count alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberBudget {
    /// What its settings allow.
    pub planned: u64,
    /// What it can take now.
    pub max: u64,
    /// The bytes that each memory pool of the node's table has allocated. This is the table's
    /// `Footprint`, in the form that nodes send.
    pub held: [u64; 6],
}

/// How one node is doing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    /// Its checks in each second, the oldest first.
    pub history: Vec<Rates>,
    /// The load of its limits, by their numbers. Those that deny most come first, then the busiest.
    pub loads: Vec<(u16, LimitTraffic)>,
    /// What is wrong with it. Each sentence has the number of affected requests, or 0.
    pub trouble: Vec<(String, u64)>,
    /// Its disk, if it is in a cluster.
    pub disk: Option<DiskReport>,
}

/// The disk of a cluster's node.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskReport {
    /// Size of the log.
    pub log_bytes: u64,
    /// What is left on the disk.
    pub free_bytes: Option<u64>,
}

/// How busy a limit is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LimitTraffic {
    /// The checks a second that the limit has decided.
    pub rates: Rates,
    /// The most that a key has used of its quota in the last minute. 0: no key is known to be over
    /// half.
    pub peak_percent: u8,
}

/// Answers from memory in the whole cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ShareReport {
    /// Their percentage of the checks that were allowed in ten seconds. `None` if there were none.
    pub percent: Option<f32>,
    /// The shareholders, in ascending order. The field has its released name.
    pub holders: Vec<u64>,
    /// How many shareholders the cluster has ever written off.
    pub write_offs: u64,
}

impl ShareReport {
    /// The percentage in words. It is rounded down, so `100%` means all.
    pub fn percent_text(&self) -> String {
        self.percent.map_or("–".to_owned(), |percent| format!("{}%", percent.floor()))
    }
}

impl Activity {
    /// A recorder with which one more thread counts its offenders.
    pub(crate) fn recorder(&self) -> OffenderRecorder {
        self.offenders.recorder()
    }

    /// Removes the offenders of some limits from all lists.
    pub(crate) fn forget_offenders(&self, is_removed: &dyn Fn(LimitId) -> bool, uptime: Nanos) {
        self.offenders.collect(uptime.get() / SECOND);
        self.offenders.forget(is_removed);
    }

    /// Notes a check for [`ApiAlarm::DroppedCosts`]. `subject` returns a hash of who is limited. It
    /// is called only for limits that have lately denied a cost above 1.
    #[inline]
    pub fn record_gateway_check(&self, check: GatewayCheck, subject: impl FnOnce() -> u64) {
        self.dropped_costs.record(check, subject);
    }

    /// Whether the API with this number had an alarm at the last look.
    pub fn has_api_alarm(&self, alarm: ApiAlarm, api: usize) -> bool {
        lock(&self.api_alarms).is_raised(alarm, api)
    }

    /// When a counter will run out. Each call also records a sample, from which later calls get the
    /// rate.
    pub fn forecast(&self, key: Key, reading: &Reading, now: Timestamp) -> Forecast {
        lock(&self.forecasts).record_and_predict(key, reading, now)
    }
}

/// The place of a limit in a list. Each field is a negated power of ten, so that higher rates come
/// first: 2,500 checks a second give -3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortPriority {
    by_denied: i32,
    by_allowed: i32,
}

impl LimitTraffic {
    /// Sorts limits: first those that deny, then those that are busy. Only powers of ten count, so
    /// that the rows of a table rarely change places.
    pub fn sort_priority(&self) -> SortPriority {
        let [by_denied, by_allowed] =
            [self.rates.denied, self.rates.allowed].map(|rate| -rate.log10().floor() as i32);
        SortPriority { by_denied, by_allowed }
    }
}
