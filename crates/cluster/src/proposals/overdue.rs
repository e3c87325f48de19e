//! Batches that timed out in doubt, but whose outcome is still needed.
//!
//! The clients have already had a response, but billing depends on whether the log applies these
//! batches. An overdue batch is never resent. It completes when this node applies it, or learns
//! that it never will. Times are nanoseconds on the monotonic clock.

use std::collections::BTreeMap;

use tollkeeper_engine::batch::{AppliedBatch, SubmitError};

use crate::types::LogId;

use super::callers::Callers;
use super::pending::Forwarded;

/// Once this many callers are overdue, further batches fail with `UnknownOutcome`.
const OVERDUE_MAX: usize = 16_384;

struct OverdueBatch {
    callers: Callers,
    forwarded: Forwarded,
    /// When this node first noticed that a later batch of its own had been applied.
    overtaken_at: Option<u64>,
}

#[derive(Default)]
pub(super) struct OverdueBatches {
    /// Keyed by sequence number.
    batches: BTreeMap<u64, OverdueBatch>,
    callers: usize,
}

impl OverdueBatches {
    pub(super) fn push(&mut self, sequence: u64, forwarded: Forwarded, callers: Callers) {
        if self.callers < OVERDUE_MAX && !callers.all_closed() {
            self.callers += callers.0.len();
            self.batches.insert(sequence, OverdueBatch { callers, forwarded, overtaken_at: None });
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

    /// Fails the batches forwarded before `term`. `term` must be that of an applied entry, which
    /// proves that those batches are lost.
    pub(super) fn fail_before_term(&mut self, term: u64) {
        self.fail_if(SubmitError::NoQuorum, |overdue_batch| overdue_batch.forwarded.term < term);
    }

    /// Fails the batches that a later batch overtook at least `wait` nanoseconds ago. `applied` is
    /// the sequence number of the last applied batch.
    ///
    /// A leader proposes a node's batches in order, so an overtaken batch is lost. The wait allows
    /// for an entry that the leader has to propose twice.
    pub(super) fn fail_overtaken(&mut self, applied: u64, now: u64, wait: u64) {
        for (_, overdue_batch) in self.batches.range_mut(..applied) {
            overdue_batch.overtaken_at.get_or_insert(now);
        }
        self.fail_if(SubmitError::Overloaded, |overdue_batch| {
            overdue_batch.overtaken_at.is_some_and(|at| now.saturating_sub(at) >= wait)
        });
    }

    /// Fails the batches that a snapshot up to the entry `last` may contain.
    pub(super) fn fail_skipped(&mut self, last: LogId) {
        self.fail_if(SubmitError::UnknownOutcome, |overdue_batch| {
            overdue_batch.forwarded.may_be_at_or_before(last)
        });
    }

    /// Fails all batches with `UnknownOutcome`, when this node will not see the entries that may
    /// contain them.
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
