//! Compares the cluster's wall time with the clocks of a majority, and repairs it on request.
//!
//! Suppose that the system clocks were an hour fast, and are then corrected. Rate-limit windows
//! cannot move backwards, so they keep a [window offset](tollkeeper_engine::time::WindowOffset) of
//! an hour. An operator removes the offset with [`ClusterClock::repair`].

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;
use tollkeeper_engine::time::{Now, SECOND};
use tollkeeper_platform::clock::ClockCorrection;

use crate::types::NotLeader;

use super::ClusterNode;

/// The timeout for a repair. Time that this node spends copying its table does not count.
const REPAIR_TIME_MAX: Duration = Duration::from_secs(15);

/// How often to check whether a repair has finished.
const REPAIR_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClockRepairError {
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// The leader cannot determine the correct time.
    #[error("the reachable nodes do not agree on the time; set their clocks first")]
    NoAgreement,
    #[error("the clock was not set in time; run the command again")]
    TimedOut,
}

/// A view of a node that reads and repairs the cluster's wall time.
pub struct ClusterClock<'a> {
    pub(super) node: &'a ClusterNode,
}

impl ClusterClock<'_> {
    /// Returns the time according to this node's log, and the correction that a majority's clocks
    /// call for. `None` if either is unknown.
    pub(super) fn read(&self) -> Option<(Now, ClockCorrection)> {
        let raw = self.node.clocks.raw();
        let now = self.node.proposals.applied().now_at(raw)?;
        Some((now, self.node.stats.majority_clock().correction(now, raw)?))
    }

    /// Returns how far windows are ahead of a majority's clocks, or `None` unless a majority has
    /// reported.
    pub fn window_offset_seconds(&self) -> Option<f64> {
        let (now, correction) = self.read()?;
        Some((i128::from(now.aligned().as_nanos()) - i128::from(correction.target)) as f64 / 1e9)
    }

    /// Sets the cluster's wall time to that of a majority's clocks, and waits for the result.
    ///
    /// Windows that would then be in the future become the current windows, and keep their usage.
    pub async fn repair(&self) -> Result<(), ClockRepairError> {
        self.node.ensure_leader()?;
        if !self.read().is_some_and(|(_, correction)| correction.clocks_agree) {
            return Err(ClockRepairError::NoAgreement);
        }
        if self.is_in_sync() {
            return Ok(());
        }

        self.node.stats.due.clock_repair.store(true, Ordering::Relaxed);
        let mut waited = Duration::ZERO;
        let mut applied = None;
        while !self.is_in_sync() && waited < REPAIR_TIME_MAX {
            sleep(REPAIR_INTERVAL).await;
            let before = core::mem::replace(&mut applied, self.node.proposals.applied().log_id);
            let last = self.node.raft.metrics().borrow_watched().last_log_index;
            // An entry that stays unapplied is taken to mean that the table is being copied.
            let is_copying = before == applied && last > applied.map(|id| id.index);
            if !(is_copying && self.node.is_in_contact()) {
                waited += REPAIR_INTERVAL;
            }
        }

        self.node.stats.due.clock_repair.store(false, Ordering::Relaxed);
        if self.is_in_sync() { Ok(()) } else { Err(ClockRepairError::TimedOut) }
    }

    fn is_in_sync(&self) -> bool {
        self.read().is_some_and(|(now, correction)| {
            now.aligned().as_nanos().abs_diff(correction.target) < SECOND
        })
    }
}
