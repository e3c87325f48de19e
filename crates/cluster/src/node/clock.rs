//! The wall time of the cluster, as operators see it and repair it.
//!
//! A *correction* says which wall time the clocks of a majority show.
//!
//! For example, the machines' clocks were an hour fast and are set back. Windows cannot go back
//! with them, so they are now an hour ahead: that is the [lead]. An operator ends it with
//! [`ClusterNode::repair_clock`].
//!
//! [lead]: tollkeeper_engine::time::WindowOffset

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::sleep;
use tollkeeper_engine::time::{Now, SECOND};
use tollkeeper_platform::clock::ClockCorrection;

use crate::formats::versions::CLOCK_APPLY_VERSION;
use crate::types::NotLeader;
use crate::version_gate::OutdatedMember;

use super::ClusterNode;

/// How long a repair may take, besides the time in which this node copies its table.
const REPAIR_TIME_MAX: Duration = Duration::from_secs(15);

/// How often to look whether a repair is done.
const REPAIR_INTERVAL: Duration = Duration::from_millis(20);

/// Why the wall time of the cluster was not repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClockRepairError {
    /// Only the leader sets the clock.
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    /// The leader cannot tell which time is right.
    #[error("the nodes that answer do not agree on the time; set their clocks first")]
    NoAgreement,
    /// A member may not know the entry that sets the clock.
    #[error(transparent)]
    OutdatedMember(#[from] OutdatedMember),
    /// The clock was still wrong at the end of the wait.
    #[error("the clock was not set in time; run the command again")]
    TimedOut,
}

impl ClusterNode {
    /// The time by this node's log, and what the clocks of a majority say about it.
    pub(super) fn clock(&self) -> Option<(Now, ClockCorrection)> {
        let raw = self.clocks.raw();
        let now = self.proposals.applied().now_at(raw)?;
        Some((now, self.stats.majority_clock().correction(now, raw)?))
    }

    /// By how many seconds windows are ahead of the clocks of a majority, if one answers.
    pub fn window_offset_seconds(&self) -> Option<f64> {
        let (now, correction) = self.clock()?;
        Some((i128::from(now.aligned().as_nanos()) - i128::from(correction.target)) as f64 / 1e9)
    }

    /// Sets wall time to the clocks of a majority. Windows that then lie in the future become the
    /// current ones, and keep their usage.
    ///
    /// # Errors
    /// See [`ClockRepairError`].
    pub async fn repair_clock(&self) -> Result<(), ClockRepairError> {
        self.ensure_leader()?;
        let Some((now, _)) = self.clock().filter(|(_, correction)| correction.is_certain) else {
            return Err(ClockRepairError::NoAgreement);
        };
        if self.is_clock_in_sync() {
            return Ok(());
        }
        if now.window_offset.seconds == 0 {
            self.require_apply_version(CLOCK_APPLY_VERSION)?;
        }

        self.stats.due.clock_repair.store(true, Ordering::Relaxed);
        let mut waited = Duration::ZERO;
        let mut applied = None;
        while !self.is_clock_in_sync() && waited < REPAIR_TIME_MAX {
            sleep(REPAIR_INTERVAL).await;
            let before = core::mem::replace(&mut applied, self.proposals.applied().log_id);
            let last = self.raft.metrics().borrow_watched().last_log_index;
            let is_copying = before == applied && last > applied.map(|id| id.index);
            if !(is_copying && self.is_in_contact()) {
                waited += REPAIR_INTERVAL;
            }
        }

        self.stats.due.clock_repair.store(false, Ordering::Relaxed);
        if self.is_clock_in_sync() { Ok(()) } else { Err(ClockRepairError::TimedOut) }
    }

    /// Whether wall time is within a second of the clocks of a majority.
    fn is_clock_in_sync(&self) -> bool {
        self.clock().is_some_and(|(now, correction)| {
            now.aligned().as_nanos().abs_diff(correction.target) < SECOND
        })
    }
}
