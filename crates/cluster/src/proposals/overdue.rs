//! [Followed groups](super) that a leader has taken, and whose outcome has not come in time.
//!
//! Their callers have had an answer, and a bill depends on what the log makes of them. They are not
//! forwarded again. Each ends when this node applies it, or knows that it never will.
//!
//! Waits are measured in [raw time], the nanoseconds of this node's monotonic clock.
//!
//! [raw time]: crate::Clocks::raw

use std::collections::BTreeMap;

use tollkeeper_engine::group::{AppliedGroup, Undecided};

use super::callers::Callers;

/// Once so many callers are overdue, any further group is answered with `Unknown`.
const OVERDUE_MAX: usize = 16_384;

struct Followed {
    callers: Callers,
    /// The term of the last leader to which it was forwarded.
    term: u64,
    /// The raw time at which this node found that it has applied a later proposal of its own.
    passed_at: Option<u64>,
}

/// The overdue groups, by sequence number.
#[derive(Default)]
pub(super) struct Overdue {
    groups: BTreeMap<u64, Followed>,
    callers: usize,
}

impl Overdue {
    pub(super) fn push(&mut self, sequence: u64, term: u64, callers: Callers) {
        if self.callers < OVERDUE_MAX && !callers.have_all_gone() {
            self.callers += callers.0.len();
            self.groups.insert(sequence, Followed { callers, term, passed_at: None });
        } else {
            callers.answer(Err(Undecided::Unknown));
        }
    }

    pub(super) fn has(&self, sequence: u64) -> bool {
        self.groups.contains_key(&sequence)
    }

    pub(super) fn answer(&mut self, sequence: u64, outcome: Result<AppliedGroup, Undecided>) {
        if let Some(followed) = self.groups.remove(&sequence) {
            self.callers -= followed.callers.0.len();
            followed.callers.answer(outcome);
        }
    }

    /// Ends the groups that were forwarded before the term of an applied entry. They are lost.
    pub(super) fn end_before_term(&mut self, term: u64) {
        self.end_if(Undecided::NoQuorum, |followed| followed.term < term);
    }

    /// Ends the groups that a later proposal overtook at least `wait` nanoseconds ago. `applied` is
    /// the sequence number of the last applied proposal. A leader takes a node's proposals in
    /// order, so these groups are lost. The wait allows for an entry that the leader has to propose
    /// twice.
    pub(super) fn end_passed(&mut self, applied: u64, now: u64, wait: u64) {
        for (_, followed) in self.groups.range_mut(..applied) {
            followed.passed_at.get_or_insert(now);
        }
        self.end_if(Undecided::Overloaded, |followed| {
            followed.passed_at.is_some_and(|at| now.saturating_sub(at) >= wait)
        });
    }

    /// Ends all groups, because this node will not see the entries that may have them.
    pub(super) fn give_up(&mut self) {
        self.end_if(Undecided::Unknown, |_| true);
    }

    fn end_if(&mut self, reason: Undecided, is_over: impl Fn(&Followed) -> bool) {
        for (_, followed) in self.groups.extract_if(.., |_, followed| is_over(followed)) {
            self.callers -= followed.callers.0.len();
            followed.callers.answer(Err(reason));
        }
    }
}
