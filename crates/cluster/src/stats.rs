//! Measurements and flags that a node's tasks share, and that feed its metrics, status and alarms.
//!
//! `latency` collects latency measurements. `slow_commits`, `late_log` and `quorum_rtt` decide from
//! them when to raise an alarm, and do no I/O.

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

use crate::placement::Placement;
use crate::timing::tuning::Tuning;
use crate::types::{MemberFault, NodeId};

use counts::NodeCounts;
use due::DueEntries;
use files::FileEvents;
use latency::Latency;
use report::SelfReport;

/// The statistics of one node. A task may see another task's update slightly late, which is
/// harmless.
#[derive(Default)]
pub struct NodeStats {
    /// Counters since the process started.
    pub counts: NodeCounts,
    pub(crate) latency: Latency,
    pub(crate) due: DueEntries,
    pub(crate) report: SelfReport,
    pub(crate) files: FileEvents,
    /// The nodes' reports of their system clocks.
    majority_clock: Mutex<MajorityClock>,
    placement: Mutex<Placement>,
    /// Set when a peer knows that this node must stop: that peer's id, and the reason.
    pub(crate) fault: watch::Sender<Option<(NodeId, MemberFault)>>,
    pub(crate) malformed_log_throttle: LogThrottle,
}

impl NodeStats {
    pub(crate) fn new(tuning: &Tuning) -> Self {
        Self { latency: Latency::new(tuning), ..Self::default() }
    }

    /// Records that an entry from this node was applied `nanos` after it was proposed.
    pub(crate) fn record_commit(&self, nanos: u64) {
        self.counts.commits.record(nanos);
        self.latency.batch_delay().record(nanos);
    }

    pub(crate) fn placement(&self) -> MutexGuard<'_, Placement> {
        self.placement.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn majority_clock(&self) -> MutexGuard<'_, MajorityClock> {
        self.majority_clock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A throttle that allows one log message per second, so that a flood of errors cannot fill the
/// disk.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(AtomicU64);

impl LogThrottle {
    /// Returns whether the caller may log now. Of several concurrent callers, at most one succeeds.
    pub(crate) fn try_acquire(&self) -> bool {
        let now = SystemClock::raw();
        let last = self.0.load(Ordering::Relaxed);
        let is_due = last == 0 || now.saturating_sub(last) >= SECOND;
        is_due && self.0.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}
