//! The position and the time of the last entry that this node has applied.

use tollkeeper_engine::time::{Nanos, Now};

use crate::types::{LeaderId, LogId};

/// How far this node has applied the log.
#[derive(Clone, Copy, Debug)]
pub struct AppliedState {
    /// The last applied entry.
    pub log_id: Option<LogId>,
    /// The time of the last applied entry that has one.
    pub now: Now,
    /// The [raw time](crate::Clocks::raw) at which this node received the entry with that time, or
    /// else applied it.
    pub raw: u64,
}

impl AppliedState {
    /// The time at a reading of this node's raw clock. `None` if no entry had a time yet.
    pub fn now_at(&self, raw: u64) -> Option<Now> {
        let passed = Nanos::new(raw.saturating_sub(self.raw));
        (self.now != Now::default()).then(|| self.now.after(passed))
    }

    /// The leader that proposed the last applied entry.
    pub fn leader(&self) -> Option<LeaderId> {
        self.log_id.map(|log_id| log_id.leader_id)
    }

    /// The term of the last applied entry, or 0 if there is none.
    pub(super) fn term(&self) -> u64 {
        self.leader().map_or(0, |leader| leader.term)
    }
}
