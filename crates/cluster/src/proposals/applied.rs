//! The position and time of the last applied log entry.

use tollkeeper_engine::time::{Nanos, Now, UtcTime};

use crate::types::{LeaderId, LogId};

/// This node's position in the log, and the cluster's time at that position.
#[derive(Clone, Copy, Debug)]
pub struct AppliedState {
    pub log_id: Option<LogId>,
    /// The timestamp of the last applied entry that has one.
    pub now: Now,
    /// The monotonic time at which this node received that entry or, if that is unknown, applied
    /// it.
    pub raw: u64,
}

impl AppliedState {
    /// Extrapolates `now` to the monotonic time `raw`. Returns `None` if no entry has had a
    /// timestamp yet.
    pub fn now_at(&self, raw: u64) -> Option<Now> {
        let passed = Nanos::new(raw.saturating_sub(self.raw));
        (self.now != Now::default()).then(|| self.now.after(passed))
    }

    /// Returns the calendar time at `raw`, which may be before the last entry was applied.
    pub(super) fn calendar_at(&self, raw: u64) -> Option<UtcTime> {
        let mut now = self.now_at(raw)?;
        let earlier_by = self.raw.saturating_sub(raw);
        now.utc = UtcTime::from_nanos(now.utc.as_nanos().saturating_sub(earlier_by));
        Some(now.calendar())
    }

    /// Returns the leader that proposed the last applied entry.
    pub fn leader(&self) -> Option<LeaderId> {
        self.log_id.map(|log_id| log_id.leader_id)
    }

    /// Returns the term of the last applied entry, or 0 if there is none.
    pub(super) fn term(&self) -> u64 {
        self.leader().map_or(0, |leader| leader.term)
    }
}
