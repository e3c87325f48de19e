//! What the tasks of a node measure and tell each other. Metrics, status and alarms read it.
//!
//! `slow_commits`, `late_log` and `reach` are the pure rules by which `latency` judges its
//! measurements.

pub(crate) mod counts;

pub(crate) mod slow_commits;

pub(crate) mod late_log;

pub(crate) mod quorum_rtt;

pub(crate) mod latency;

pub(crate) mod due;

pub(crate) mod report;

pub(crate) mod files;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::clock::{MajorityClock, SystemClock};

use crate::timing::tuning::Tuning;
use crate::types::{MemberFault, NodeId};

use counts::NodeCounts;
use due::DueEntries;
use files::FileEvents;
use latency::Latency;
use report::SelfReport;

/// What all tasks of a node can see. One may see what another wrote a moment late, which is
/// harmless.
#[derive(Default)]
pub struct NodeStats {
    /// Counts since the start.
    pub counts: NodeCounts,
    pub(crate) latency: Latency,
    pub(crate) due: DueEntries,
    pub(crate) report: SelfReport,
    pub(crate) files: FileEvents,
    /// What the nodes reported about their wall clocks.
    majority_clock: Mutex<MajorityClock>,
    /// The peer that knows that this node must not go on, and why.
    pub(crate) fault: watch::Sender<Option<(NodeId, MemberFault)>>,
    /// Limits the log lines about proposals that cannot be performed.
    pub(crate) malformed_log_throttle: LogThrottle,
}

impl NodeStats {
    pub(crate) fn new(tuning: &Tuning) -> Self {
        Self { latency: Latency::new(tuning), ..Self::default() }
    }

    /// Counts an entry of this node that was applied this many nanoseconds after it was proposed.
    pub(crate) fn record_commit(&self, nanos: u64) {
        self.counts.commits.record(nanos);
        self.latency.batch_delay().record(nanos);
    }

    pub(crate) fn majority_clock(&self) -> MutexGuard<'_, MajorityClock> {
        self.majority_clock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Lets one log line through each second, so that whoever causes such lines cannot fill the disk.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(AtomicU64);

impl LogThrottle {
    /// Whether to write a line now.
    pub(crate) fn try_acquire(&self) -> bool {
        let now = SystemClock::raw();
        let last = self.0.load(Ordering::Relaxed);
        let is_due = last == 0 || now.saturating_sub(last) >= SECOND;
        // Only one thread wins the exchange, and writes.
        is_due && self.0.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}
