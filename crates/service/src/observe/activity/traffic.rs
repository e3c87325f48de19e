//! Recent rates of checks, computed from samples of the metric counters taken once per second.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::metrics::cells::{Cells, OutcomeLabel};
use tollkeeper_policy::Policy;

use crate::{OutcomeCounts, RedisLimiter, RedisState};

/// How much history of its overall rates a node keeps.
pub const HISTORY_SECONDS: usize = 180;

/// The period over which current rates are averaged.
pub(super) const RATE_WINDOW_SECONDS: usize = 10;

/// Checks per second, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rates {
    pub allowed: f32,
    pub denied: f32,
    /// Checks that got an error or the response of `when_unavailable`. A denial by local fallback
    /// counts as denied.
    pub undecided: f32,
}

impl Rates {
    /// Returns the average over the last ten seconds of `history`.
    pub fn recent(history: &[Self]) -> Self {
        let recent = &history[history.len().saturating_sub(RATE_WINDOW_SECONDS)..];
        recent
            .iter()
            .fold(Self::default(), |sum, rates| sum + *rates)
            .divided_by(recent.len().max(1) as f32)
    }

    pub fn total(self) -> f32 {
        self.allowed + self.denied + self.undecided
    }

    fn divided_by(self, seconds: f32) -> Self {
        let Self { allowed, denied, undecided } = self;
        Self {
            allowed: allowed / seconds,
            denied: denied / seconds,
            undecided: undecided / seconds,
        }
    }

    fn between(then: OutcomeCounts, now: OutcomeCounts, nanos: u64) -> Self {
        let grown = now.since(then);
        let checks = Self {
            allowed: grown.allowed as f32,
            denied: grown.denied as f32,
            undecided: grown.undecided as f32,
        };
        checks.divided_by(nanos.max(1) as f32 / 1e9)
    }
}

impl core::ops::Add for Rates {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            allowed: self.allowed + other.allowed,
            denied: self.denied + other.denied,
            undecided: self.undecided + other.undecided,
        }
    }
}

/// A node's recently allowed checks, and how many of them were decided from quota shares.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareUsage {
    pub allowed: u64,
    pub from_memory: u64,
}

impl ShareUsage {
    /// Returns the percentage decided from shares across `nodes`, or `None` if no check was
    /// allowed.
    pub fn percent(nodes: impl Iterator<Item = Self>) -> Option<f32> {
        let mut allowed = 0.0;
        let mut from_memory = 0.0;
        for node in nodes {
            allowed += node.allowed as f64;
            from_memory += node.from_memory as f64;
        }

        // The two counts are not read at the same instant, so the ratio can exceed 100%.
        (allowed > 0.0).then(|| (from_memory * 100.0 / allowed).min(100.0) as f32)
    }
}

/// The cumulative counters at one point in time.
#[derive(Default)]
struct TrafficSample {
    /// In nanoseconds.
    uptime: u64,
    all: OutcomeCounts,
    from_shares: u64,
    limits: BTreeMap<LimitId, OutcomeCounts>,
}

#[derive(Default)]
pub(super) struct Traffic {
    /// One entry per second, oldest first.
    pub(super) history: VecDeque<Rates>,
    samples: VecDeque<TrafficSample>,
}

impl Traffic {
    pub(super) fn observe(
        &mut self,
        cells: &Cells,
        redis: &RedisState,
        policy: &Policy,
        uptime: Nanos,
    ) {
        let from_shares = cells.total_share_decisions();
        let mut all = check_counts(cells);

        let mut limits = BTreeMap::new();
        for limit in policy.limits() {
            limits.insert(limit.id, limit_counts(cells, limit.id));
        }
        for limiter in RedisLimiter::all() {
            let requests = redis.requests(limiter);
            all += requests;
            limits.insert(limiter.limit(), requests);
        }

        let uptime = uptime.get();
        if let Some(last) = self.samples.back() {
            self.history.push_back(Rates::between(
                last.all,
                all,
                uptime.saturating_sub(last.uptime),
            ));
        }
        self.samples.push_back(TrafficSample { uptime, all, from_shares, limits });
        self.history.drain(..self.history.len().saturating_sub(HISTORY_SECONDS));
        self.samples.drain(..self.samples.len().saturating_sub(RATE_WINDOW_SECONDS + 1));
    }

    pub(super) fn share_usage(&self) -> ShareUsage {
        let ends = self.samples.front().zip(self.samples.back());
        ends.map_or_else(ShareUsage::default, |(then, now)| ShareUsage {
            allowed: now.all.allowed.saturating_sub(then.all.allowed),
            from_memory: now.from_shares.saturating_sub(then.from_shares),
        })
    }

    /// Returns the average rates of each limit that has had recent checks.
    ///
    /// As in [`Rates::recent`], the average covers the whole period, even for a limit that was
    /// added during it. A limit therefore never appears to have more checks than the node.
    pub(super) fn rates_by_limit(&self) -> Vec<(LimitId, Rates)> {
        let Some(last) = self.samples.back() else { return Vec::new() };
        let rates = last.limits.keys().map(|limit| (*limit, self.summed_rates(*limit)));
        let steps = (self.samples.len() - 1) as f32;
        rates
            .filter(|(_, sum)| sum.total() > 0.0)
            .map(|(limit, sum)| (limit, sum.divided_by(steps)))
            .collect()
    }

    /// Sums a limit's rates over all pairs of consecutive samples that contain the limit.
    fn summed_rates(&self, limit: LimitId) -> Rates {
        let mut sum = Rates::default();
        for (earlier, later) in self.samples.iter().zip(self.samples.iter().skip(1)) {
            if let Some(then) = earlier.limits.get(&limit)
                && let Some(now) = later.limits.get(&limit)
            {
                sum =
                    sum + Rates::between(*then, *now, later.uptime.saturating_sub(earlier.uptime));
            }
        }
        sum
    }
}

/// Returns the cumulative outcomes of all checks, except those of Redis clients' limiters.
pub(super) fn check_counts(cells: &Cells) -> OutcomeCounts {
    let inline = limit_counts(cells, LimitId::INLINE);
    let checks = |outcome| cells.total_checks(outcome);
    OutcomeCounts {
        allowed: checks(OutcomeLabel::Allow) + checks(OutcomeLabel::Unmatched) + inline.allowed,
        denied: checks(OutcomeLabel::Deny) + inline.denied,
        undecided: checks(OutcomeLabel::Unavailable) + checks(OutcomeLabel::Error),
    }
}

/// Returns a limit's cumulative outcomes. Shadow denials count as denials.
fn limit_counts(cells: &Cells, LimitId(id): LimitId) -> OutcomeCounts {
    let denied = cells.sum(|worker| &worker.limit(id).deny)
        + cells.sum(|worker| &worker.limit(id).shadow_deny);
    OutcomeCounts { allowed: cells.sum(|worker| &worker.limit(id).allow), denied, undecided: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_limit_is_averaged_over_as_many_seconds_as_the_node() {
        let sample = |second: u64| TrafficSample {
            uptime: Nanos::from_secs(second).get(),
            limits: second
                .checked_sub(8)
                .map(|age| (LimitId(1), OutcomeCounts { allowed: 27 * age, ..Default::default() }))
                .into_iter()
                .collect(),
            ..TrafficSample::default()
        };
        let traffic = Traffic { history: VecDeque::new(), samples: (0..=10).map(sample).collect() };
        assert_eq!(
            traffic.rates_by_limit(),
            [(LimitId(1), Rates { allowed: 5.4, ..Rates::default() })]
        );
    }
}
