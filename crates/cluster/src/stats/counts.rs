//! What a node counts about its cluster, for metrics and status.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use hdrhistogram::Histogram;

use crate::formats::entry::{Action, EntryData};

/// Shorter durations count as this one, a microsecond.
const DURATION_MIN_NANOS: u64 = 1000;

/// Longer durations count as this one, a minute.
const DURATION_MAX_NANOS: u64 = 60_000_000_000;

/// Counts since the start.
#[derive(Default)]
pub struct NodeCounts {
    /// Proposals that this node forwarded to a leader.
    pub forwarded: AtomicU64,
    /// Entries that Raft did not append, so that the leader proposed them again.
    pub resubmitted: AtomicU64,
    /// Denials that this node's own table decided, without a log entry.
    pub shortcut_denials: AtomicU64,
    /// Entries that this node proposed.
    pub entries: AtomicU64,
    /// Groups in these entries.
    pub batches: AtomicU64,
    /// Bytes of these entries.
    pub bytes: AtomicU64,
    /// Commands that this node applied.
    pub commands: AtomicU64,
    /// The time from proposing an entry to applying it, in nanoseconds.
    pub(super) commits: DurationHistogram,
    /// Whether this node ever found that another node's table differs from its own.
    pub diverged: AtomicBool,
    /// How often this node transferred the leadership because a majority found that its clock runs
    /// fast.
    pub clock_handovers: AtomicU64,
}

/// A histogram of durations, exact to 1 %.
pub struct DurationHistogram(Mutex<Histogram<u64>>);

impl Default for DurationHistogram {
    fn default() -> Self {
        // The library accepts two digits over this range.
        Self(Mutex::new(
            Histogram::new_with_bounds(DURATION_MIN_NANOS, DURATION_MAX_NANOS, 2)
                .unwrap_or_else(|_| unreachable!("the bounds are in order")),
        ))
    }
}

impl DurationHistogram {
    /// Adds a duration, clamped to between a microsecond and a minute.
    pub fn record(&self, nanos: u64) {
        let nanos = nanos.clamp(DURATION_MIN_NANOS, DURATION_MAX_NANOS);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).saturating_record(nanos);
    }

    /// The quantiles of all durations so far.
    pub fn summary(&self) -> DurationSummary {
        let histogram = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        DurationSummary {
            p50_nanos: histogram.value_at_quantile(0.5),
            p99_nanos: histogram.value_at_quantile(0.99),
            p999_nanos: histogram.value_at_quantile(0.999),
            count: histogram.len(),
        }
    }
}

/// What operators see of some [`DurationHistogram`].
#[derive(Clone, Copy, Debug)]
pub struct DurationSummary {
    /// The median.
    pub p50_nanos: u64,
    /// The 99th percentile.
    pub p99_nanos: u64,
    /// The 99.9th percentile.
    pub p999_nanos: u64,
    /// How many durations there are.
    pub count: u64,
}

impl NodeCounts {
    /// Counts an entry that this node proposes.
    pub(crate) fn record_proposed(&self, data: &EntryData, bytes: usize) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Action::Batches(batches) = &data.action {
            self.batches.fetch_add(batches.len() as u64, Ordering::Relaxed);
        }
    }

    /// The times from proposing an entry to applying it.
    pub fn commit_times(&self) -> DurationSummary {
        self.commits.summary()
    }

    pub(crate) fn record_applied_commands(&self, commands: u64) {
        self.commands.fetch_add(commands, Ordering::Relaxed);
    }
}
