//! Which decision paths recent checks took, and how long they took.
//!
//! Both are computed from periodic samples of the metric counters, which adds no work to a check.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use tollkeeper_platform::metrics::cells::{DURATION_BOUNDS, OutcomeLabel, Protocol};

use crate::{OutcomeCounts, RedisLimiter, Service};

use super::traffic::{RATE_WINDOW_SECONDS, check_counts};

/// How a check was decided. Nodes exchange the variant's index, so do not reorder the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DecisionPathLabel {
    /// On a standalone node's table.
    Alone,
    /// Through the Raft log.
    Log,
    /// From a quota share.
    Memory,
    /// Denied from this node's table, without a log entry.
    TableDenial,
    /// Without a counter: a rule applied, an attribute was missing, or no limit matched.
    Policy,
    /// By a Redis client's limiter.
    Redis,
    /// By a Redis client's limiter, on a node that replies early.
    RedisEarly,
    /// By local fallback.
    Local,
    /// Not decided: the check got an error, or the fixed response of `when_unavailable`.
    Undecided,
}

/// The decision paths and latencies of the last few seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RecentDecisions {
    /// Checks per second for each path that was taken.
    pub ways: BTreeMap<DecisionPathLabel, f32>,
    /// A histogram of requests, keyed by each bucket's upper bound in nanoseconds.
    durations: BTreeMap<u64, u64>,
}

/// The bounds of a latency histogram bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurationRange {
    /// The exclusive lower bound.
    pub over_ns: u64,
    /// The inclusive upper bound, or `None` for the last bucket.
    pub at_most_ns: Option<u64>,
}

/// The upper bound of the last bucket.
const UNBOUNDED: u64 = u64::MAX;

impl RecentDecisions {
    /// Adds another node's decisions.
    pub fn merge(&mut self, other: &Self) {
        for (path, rate) in &other.ways {
            *self.ways.entry(*path).or_default() += rate;
        }
        for (bound, requests) in &other.durations {
            let sum = self.durations.entry(*bound).or_default();
            *sum = sum.saturating_add(*requests);
        }
    }

    /// Returns the bucket that contains a latency percentile, or `None` if there were no requests.
    pub fn percentile(&self, percent: u8) -> Option<DurationRange> {
        let all: u128 = self.durations.values().copied().map(u128::from).sum();
        let rank = (all * u128::from(percent)).div_ceil(100).max(1);

        let mut counted = 0;
        let mut over_ns = 0;
        for (&bound, &requests) in &self.durations {
            counted += u128::from(requests);
            if counted >= rank {
                let at_most_ns = (bound != UNBOUNDED).then_some(bound);
                return Some(DurationRange { over_ns, at_most_ns });
            }
            over_ns = bound;
        }
        None
    }
}

/// The cumulative counters at one point in time.
pub(super) struct DecisionSample {
    uptime_nanos: u64,
    checks: u64,
    /// The path of all checks that no other counter accounts for.
    default_path: DecisionPathLabel,
    other_paths: BTreeMap<DecisionPathLabel, u64>,
    /// The result of `rule_counts`. A new policy may use different ids.
    rules: BTreeMap<u16, u64>,
    durations: [u64; DURATION_BOUNDS.len() + 1],
}

impl DecisionSample {
    pub(super) fn capture(service: &Service) -> Self {
        let cells = service.cells();
        let mut redis = OutcomeCounts::default();
        for limiter in RedisLimiter::all() {
            redis += service.redis.requests(limiter);
        }
        let redis_path = if service.replies_early() {
            DecisionPathLabel::RedisEarly
        } else {
            DecisionPathLabel::Redis
        };

        let local = service.local_fallback().stats();
        let table_denials = service.peers().shortcut_denials();
        let mut all = check_counts(cells);
        all += redis;
        let other_paths = BTreeMap::from([
            (DecisionPathLabel::Memory, cells.total_share_decisions()),
            (DecisionPathLabel::TableDenial, table_denials),
            (DecisionPathLabel::Policy, cells.total_checks(OutcomeLabel::Unmatched)),
            (redis_path, redis.allowed + redis.denied),
            (DecisionPathLabel::Local, local.allowed + local.denied),
            // The metrics count an allow by local fallback as undecided.
            (DecisionPathLabel::Undecided, all.undecided.saturating_sub(local.allowed)),
        ]);

        let mut durations = [0; DURATION_BOUNDS.len() + 1];
        for protocol in Protocol::ALL.into_iter().filter(|protocol| *protocol != Protocol::Admin) {
            for (sum, requests) in durations.iter_mut().zip(cells.durations(protocol)) {
                *sum += requests;
            }
        }

        Self {
            uptime_nanos: service.uptime().get(),
            checks: all.allowed + all.denied + all.undecided,
            default_path: if service.is_in_cluster() {
                DecisionPathLabel::Log
            } else {
                DecisionPathLabel::Alone
            },
            other_paths,
            rules: rule_counts(service),
            durations,
        }
    }

    fn since(&self, earlier: &Self) -> RecentDecisions {
        let mut checks: BTreeMap<_, _> = deltas(&earlier.other_paths, &self.other_paths).collect();
        for (_, count) in deltas(&earlier.rules, &self.rules) {
            *checks.entry(DecisionPathLabel::Policy).or_default() += count;
        }
        let all = self.checks.saturating_sub(earlier.checks);
        checks.insert(self.default_path, all.saturating_sub(checks.values().sum()));
        checks.retain(|_, count| *count > 0);

        let seconds = self.uptime_nanos.saturating_sub(earlier.uptime_nanos).max(1) as f32 / 1e9;
        let paths = checks.into_iter().map(|(path, count)| (path, count as f32 / seconds));

        let bounds = DURATION_BOUNDS.into_iter().chain([UNBOUNDED]);
        let requests = self
            .durations
            .iter()
            .zip(earlier.durations)
            .map(|(now, then)| now.saturating_sub(then));
        RecentDecisions { ways: paths.collect(), durations: bounds.zip(requests).collect() }
    }
}

/// Returns the increase of each counter that is in both maps.
fn deltas<K: Copy + Ord>(
    then: &BTreeMap<K, u64>,
    now: &BTreeMap<K, u64>,
) -> impl Iterator<Item = (K, u64)> {
    now.iter().filter_map(|(key, count)| Some((*key, count.saturating_sub(*then.get(key)?))))
}

/// Returns how many checks each rule or required attribute has decided, by metric id.
fn rule_counts(service: &Service) -> BTreeMap<u16, u64> {
    let loaded = service.loaded();
    let mut numbers = BTreeSet::new();
    for api in loaded.policy.handles().iter().filter(|handle| handle.class().is_none()) {
        numbers.extend(api.rules().iter().map(|rule| rule.metric_id));
        numbers.extend(api.slots().iter().map(|slot| slot.metric_id));
    }
    numbers
        .into_iter()
        .map(|number| (number, service.cells().sum(|worker| worker.rule(number))))
        .collect()
}

/// The samples that span the last `RATE_WINDOW_SECONDS`, oldest first.
#[derive(Default)]
pub(super) struct DecisionSamples(VecDeque<DecisionSample>);

impl DecisionSamples {
    pub(super) fn push(&mut self, sample: DecisionSample) {
        if self.0.len() > RATE_WINDOW_SECONDS {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    pub(super) fn recent(&self) -> RecentDecisions {
        let ends = self.0.front().zip(self.0.back());
        ends.map(|(then, now)| now.since(then)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that has served the given number of checks per second, all in one bucket, for 30
    /// seconds.
    fn steady(checks: u64, from_memory: u64, bucket: usize) -> RecentDecisions {
        let mut samples = DecisionSamples::default();
        for second in 0..30 {
            let mut durations = [0; DURATION_BOUNDS.len() + 1];
            durations[bucket] = checks * second;
            samples.push(DecisionSample {
                uptime_nanos: second * 1_000_000_000,
                checks: checks * second,
                default_path: DecisionPathLabel::Log,
                // The local answers are too old to be shown.
                other_paths: [
                    (DecisionPathLabel::Memory, from_memory * second),
                    (DecisionPathLabel::Local, second.min(19)),
                ]
                .into(),
                rules: BTreeMap::new(),
                durations,
            });
        }
        samples.recent()
    }

    #[test]
    fn nodes_weigh_by_their_requests_and_a_percentile_is_a_bucket() {
        let mut all = steady(98, 90, 1);
        all.merge(&steady(2, 0, DURATION_BOUNDS.len()));
        assert_eq!(
            all.ways,
            BTreeMap::from([(DecisionPathLabel::Log, 10.0), (DecisionPathLabel::Memory, 90.0)])
        );
        assert_eq!(
            all.percentile(98),
            Some(DurationRange { over_ns: 1000, at_most_ns: Some(2500) })
        );
        assert_eq!(
            all.percentile(99),
            Some(DurationRange { over_ns: 1_000_000_000, at_most_ns: None })
        );
    }

    #[test]
    fn an_idle_node_has_no_figures() {
        let idle = steady(0, 0, 0);
        assert!(idle.ways.is_empty());
        assert_eq!(idle.percentile(50), None);
    }
}
