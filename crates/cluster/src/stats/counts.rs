//! Counters and histograms for the cluster's metrics and status.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use hdrhistogram::Histogram;

use crate::formats::entry::{Action, EntryData};

const DURATION_MIN_NANOS: u64 = 1000;

const DURATION_MAX_NANOS: u64 = 60_000_000_000;

/// Counters since the process started.
#[derive(Default)]
pub struct NodeCounts {
    /// Proposals that this node forwarded to a leader.
    pub forwarded: AtomicU64,
    /// Entries that the leader proposed again because Raft did not append them.
    pub resubmitted: AtomicU64,
    /// Checks denied from this node's own table, without a log entry.
    pub shortcut_denials: AtomicU64,
    /// Entries that this node proposed.
    pub entries: AtomicU64,
    /// Command batches in the proposed entries.
    pub batches: AtomicU64,
    /// The total size of the proposed entries.
    pub bytes: AtomicU64,
    /// Commands that this node applied.
    pub commands: AtomicU64,
    pub(super) commits: DurationHistogram,
    /// Whether this node has ever found that another node's table differs from its own.
    pub diverged: AtomicBool,
    /// Leadership transfers that this node made because a majority found its clock to run fast.
    pub clock_handovers: AtomicU64,
    /// Leadership transfers that this node made to a node of higher priority.
    pub priority_transfers: AtomicU64,
}

/// A histogram of durations, with a precision of 1%.
pub struct DurationHistogram(Mutex<Histogram<u64>>);

impl Default for DurationHistogram {
    fn default() -> Self {
        Self(Mutex::new(
            Histogram::new_with_bounds(DURATION_MIN_NANOS, DURATION_MAX_NANOS, 2)
                .unwrap_or_else(|_| unreachable!("the bounds are in order")),
        ))
    }
}

impl DurationHistogram {
    /// Records a duration, clamped to between a microsecond and a minute.
    pub fn record(&self, nanos: u64) {
        let nanos = nanos.clamp(DURATION_MIN_NANOS, DURATION_MAX_NANOS);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).saturating_record(nanos);
    }

    pub fn summary(&self) -> DurationSummary {
        let histogram = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        DurationSummary {
            p50_nanos: histogram.value_at_quantile(0.5),
            p99_nanos: histogram.value_at_quantile(0.99),
            p999_nanos: histogram.value_at_quantile(0.999),
            count: histogram.len(),
            mean_nanos: histogram.mean(),
        }
    }
}

/// The quantiles and sample count of a [`DurationHistogram`].
#[derive(Clone, Copy, Debug)]
pub struct DurationSummary {
    pub p50_nanos: u64,
    pub p99_nanos: u64,
    pub p999_nanos: u64,
    pub count: u64,
    pub mean_nanos: f64,
}

impl NodeCounts {
    pub(crate) fn record_proposed(&self, data: &EntryData, bytes: usize) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Action::Batches(batches) = &data.action {
            self.batches.fetch_add(batches.len() as u64, Ordering::Relaxed);
        }
    }

    /// Summarizes the time from proposing an entry to applying it.
    pub fn commit_times(&self) -> DurationSummary {
        self.commits.summary()
    }

    pub(crate) fn record_applied_commands(&self, commands: u64) {
        self.commands.fetch_add(commands, Ordering::Relaxed);
    }
}
