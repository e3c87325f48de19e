//! [Followed groups](super) that a leader has taken, and whose outcome has not come in time.
//!
//! Their callers have had an answer, and a bill depends on what the log makes of them. They are not
//! forwarded again. Each ends when this node applies it, or knows that it never will.
//!
//! Waits are measured in [raw time], the nanoseconds of this node's monotonic clock.
//!
//! [raw time]: crate::Clocks::raw

use std::collections::BTreeMap;

use tollkeeper_engine::batch::{AppliedBatch, SubmitError};

use super::callers::Callers;

/// Once so many callers are overdue, any further group is answered with `UnknownOutcome`.
const OVERDUE_MAX: usize = 16_384;

struct OverdueBatch {
    callers: Callers,
    /// The term of the last leader to which it was forwarded.
    term: u64,
    /// The raw time at which this node found that it has applied a later proposal of its own.
    overtaken_at: Option<u64>,
}

/// The overdue groups, by sequence number.
#[derive(Default)]
pub(super) struct OverdueBatches {
    batches: BTreeMap<u64, OverdueBatch>,
    callers: usize,
}

impl OverdueBatches {
    pub(super) fn push(&mut self, sequence: u64, term: u64, callers: Callers) {
        if self.callers < OVERDUE_MAX && !callers.all_closed() {
            self.callers += callers.0.len();
            self.batches.insert(sequence, OverdueBatch { callers, term, overtaken_at: None });
        } else {
            callers.complete(Err(SubmitError::UnknownOutcome));
        }
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.batches.contains_key(&sequence)
    }

    pub(super) fn complete(&mut self, sequence: u64, outcome: Result<AppliedBatch, SubmitError>) {
        if let Some(overdue_batch) = self.batches.remove(&sequence) {
            self.callers -= overdue_batch.callers.0.len();
            overdue_batch.callers.complete(outcome);
        }
    }

    /// Ends the groups that were forwarded before the term of an applied entry. They are lost.
    pub(super) fn fail_before_term(&mut self, term: u64) {
        self.fail_if(SubmitError::NoQuorum, |overdue_batch| overdue_batch.term < term);
    }

    /// Ends the groups that a later proposal overtook at least `wait` nanoseconds ago. `applied` is
    /// the sequence number of the last applied proposal. A leader takes a node's proposals in
    /// order, so these groups are lost. The wait allows for an entry that the leader has to propose
    /// twice.
    pub(super) fn fail_overtaken(&mut self, applied: u64, now: u64, wait: u64) {
        for (_, overdue_batch) in self.batches.range_mut(..applied) {
            overdue_batch.overtaken_at.get_or_insert(now);
        }
        self.fail_if(SubmitError::Overloaded, |overdue_batch| {
            overdue_batch.overtaken_at.is_some_and(|at| now.saturating_sub(at) >= wait)
        });
    }

    /// Ends all groups, because this node will not see the entries that may have them.
    pub(super) fn fail_all(&mut self) {
        self.fail_if(SubmitError::UnknownOutcome, |_| true);
    }

    fn fail_if(&mut self, reason: SubmitError, is_over: impl Fn(&OverdueBatch) -> bool) {
        for (_, overdue_batch) in
            self.batches.extract_if(.., |_, overdue_batch| is_over(overdue_batch))
        {
            self.callers -= overdue_batch.callers.0.len();
            overdue_batch.callers.complete(Err(reason));
        }
    }
}
