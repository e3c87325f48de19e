//! How long the stages of replication have recently taken on this node. No I/O.
//!
//! A slow stage completes far fewer operations than a fast one, so an average over operations would
//! hide a disk that became slow a few seconds ago. Each second therefore has the same weight.
//!
//! A round trip is measured only once per second, and includes any stall of either node. Medians
//! keep one stall from looking like a slow link.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::SECOND;

use super::traffic::{HISTORY_SECONDS, RATE_WINDOW_SECONDS};

/// A stage of replication. Nodes exchange the variant's index, so do not reorder the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// The wait on the node that received a request.
    LocalQueue,
    /// The wait on the leader, until the request is in a log entry.
    LeaderQueue,
    Fsync,
    /// The round trip to the peer with this Raft node id.
    RoundTrip(u64),
}

/// A stage's operations since the process started.
#[derive(Clone, Copy, Debug, Default)]
pub struct StageTotals {
    pub count: u64,
    pub sum_nanos: u64,
    /// How long the current operation has taken so far, if that is known.
    pub unfinished_nanos: u64,
}

/// A stage's average duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageLatency {
    pub stage: Stage,
    /// Over the last ten seconds. `None` if the stage had no operation in that time.
    pub recent_nanos: Option<u64>,
    /// Over the last [`HISTORY_SECONDS`].
    pub average_nanos: u64,
}

#[derive(Default)]
pub(super) struct StageSamples(BTreeMap<Stage, StageHistory>);

#[derive(Default)]
struct StageHistory {
    totals: StageTotals,
    /// The average duration in each second, newest first. `None` for a second without operations.
    seconds: VecDeque<Option<u64>>,
}

impl StageSamples {
    /// Records one second, and forgets the stages that are not in `totals`.
    pub(super) fn push(&mut self, totals: BTreeMap<Stage, StageTotals>) {
        self.0.retain(|stage, _| totals.contains_key(stage));
        for (stage, now) in totals {
            let history = self.0.entry(stage).or_default();
            let then = core::mem::replace(&mut history.totals, now);
            let finished = now.sum_nanos.saturating_sub(then.sum_nanos);
            let finished = finished.checked_div(now.count.saturating_sub(then.count));
            let hung = Some(now.unfinished_nanos).filter(|nanos| *nanos >= SECOND);

            history.seconds.truncate(HISTORY_SECONDS - 1);
            history.seconds.push_front(finished.max(hung));
        }
    }

    /// Returns the stages that have had an operation in the last [`HISTORY_SECONDS`].
    pub(super) fn latencies(&self) -> Vec<StageLatency> {
        let latencies = self.0.iter().filter_map(|(stage, history)| {
            let seconds: Vec<_> = history.seconds.iter().copied().collect();
            let summarize = if matches!(stage, Stage::RoundTrip(_)) { median } else { mean };
            let windows: Vec<_> = seconds.chunks(RATE_WINDOW_SECONDS).map(summarize).collect();
            let recent_nanos = *windows.first()?;
            Some(StageLatency { stage: *stage, recent_nanos, average_nanos: mean(&windows)? })
        });
        latencies.collect()
    }
}

fn mean(durations: &[Option<u64>]) -> Option<u64> {
    let known = durations.iter().flatten();
    let sum = known.clone().copied().fold(0, u64::saturating_add);
    sum.checked_div(known.count() as u64)
}

fn median(durations: &[Option<u64>]) -> Option<u64> {
    let mut known: Vec<u64> = durations.iter().flatten().copied().collect();
    known.cold_sort();
    known.get(known.len().saturating_sub(1) / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[derive(Default)]
    struct Disk {
        totals: StageTotals,
        samples: StageSamples,
    }

    impl Disk {
        /// Syncs continuously, and returns the recent and the long average in milliseconds.
        fn run(&mut self, seconds: u64, sync_nanos: u64) -> Option<(Option<u64>, u64)> {
            for _ in 0..seconds {
                let syncs = SECOND.checked_div(sync_nanos).unwrap_or_default();
                self.totals.count += syncs;
                self.totals.sum_nanos += syncs * sync_nanos;
                self.samples.push([(Stage::Fsync, self.totals)].into());
            }
            let latency = self.samples.latencies().pop()?;
            Some((latency.recent_nanos.map(|nanos| nanos / MS), latency.average_nanos / MS))
        }
    }

    #[test]
    fn a_few_slow_syncs_show_among_many_fast_ones_until_they_expire() {
        let mut disk = Disk::default();
        assert_eq!(disk.run(300, MS), Some((Some(1), 1)));
        assert_eq!(disk.run(18, 100 * MS), Some((Some(100), 10)));
        assert_eq!(disk.run(10, 0), Some((None, 11)));
        assert_eq!(disk.run(170, 0), None);
    }

    #[test]
    fn one_stall_does_not_look_like_a_slow_link() {
        let mut samples = StageSamples::default();
        let mut totals = StageTotals::default();
        for millis in [1, 1, 190, 1, 1] {
            totals.count += 1;
            totals.sum_nanos += millis * MS;
            samples.push([(Stage::RoundTrip(2), totals)].into());
        }
        let latency =
            StageLatency { stage: Stage::RoundTrip(2), recent_nanos: Some(MS), average_nanos: MS };
        assert_eq!(samples.latencies(), [latency]);
    }

    #[test]
    fn a_sync_that_hangs_counts_before_it_finishes() {
        let mut disk = Disk::default();
        disk.totals.unfinished_nanos = 3 * SECOND;
        assert_eq!(disk.run(1, 0), Some((Some(3000), 3000)));
    }
}
