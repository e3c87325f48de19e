//! The reads of one connection that wait for the Raft log, and the order that they keep.
//!
//! A read that enters the log behind an earlier one is normally applied after it. But the earlier
//! read may have to be submitted again, for example after a policy change, and is then overtaken. So
//! by default a connection has one read in the log at a time, and a check can take two commits.
//!
//! | [`Reordering`] | Read | [`ReadOrdering`] |
//! | --- | --- | --- |
//! | any | the first under a new policy | `Blocking`, or `Deferred` behind another read |
//! | `Never` | any | `Blocking`, or `Deferred` behind another read |
//! | `SharesOnly` | only checks of limits with `answer = "memory"` | `Concurrent` |
//! | `SharesOnly` | any other | `Blocking`, or `Deferred` behind another read |
//! | `Requests` or `Responses` | changes a counter that has quota shares | `Blocking` |
//! | `Requests`, or `Responses` with a peek | any other | `Sequenced` |
//! | `Responses` | any other | `Concurrent` |

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Context;

use tollkeeper_engine::state::State;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;

use super::batch::Batch;
use super::batch_driver::BatchDriver;
use super::decide::Decider;
use super::denial_shortcut::{EarlierReads, RecentDenials};
use super::request::Requests;

/// What the protocol lets a read reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reordering {
    Never,
    /// Checks that quota shares may decide, and their responses.
    SharesOnly,
    /// All requests, but the read is finished only after the earlier reads.
    Requests,
    /// All requests and their responses.
    Responses,
}

/// How a pending read is ordered relative to the other reads of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadOrdering {
    /// Submitted. Later reads may be submitted, and may get their responses first.
    Concurrent,
    /// Like `Concurrent`, but finished only after all earlier reads.
    Sequenced,
    /// Submitted. The connection reads nothing more until this read is decided.
    Blocking,
    /// Not submitted until all earlier reads are decided. It then becomes `Blocking`.
    Deferred,
}

/// A read whose responses must wait. The caller passes the read on to [`PendingReads::push`].
#[must_use]
pub struct MustWait(ReadOrdering);

impl MustWait {
    /// Returns whether the connection must read nothing more until this read has its responses.
    pub fn is_blocking(&self) -> bool {
        matches!(self.0, ReadOrdering::Blocking | ReadOrdering::Deferred)
    }

    /// Returns whether the checks of `batch` that quota shares have decided get their responses now.
    pub fn has_early_responses(&self, batch: &Batch) -> bool {
        self.0 != ReadOrdering::Blocking && batch.is_in_log() && batch.has_share_decisions()
    }
}

/// The reads of one connection that have no responses yet. `R` is a batch together with what the
/// frontend needs to respond. The frontend bounds the number of reads.
pub struct PendingReads<R> {
    /// Oldest first.
    reads: VecDeque<(R, ReadOrdering)>,
    recent_denials: RecentDenials,
}

impl<R> Default for PendingReads<R> {
    fn default() -> Self {
        Self { reads: VecDeque::new(), recent_denials: RecentDenials::default() }
    }
}

impl<R: AsRef<BatchDriver> + AsMut<BatchDriver>> PendingReads<R> {
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Returns whether the connection must read nothing more until the last read has its responses.
    pub fn is_blocked(&self) -> bool {
        self.reads.back().is_some_and(|(_, ordering)| MustWait(*ordering).is_blocking())
    }

    /// Returns whether any read is waiting for the decision of a check.
    pub fn awaits_decision(&self) -> bool {
        self.batches().any(Batch::awaits_decision)
    }

    fn batches(&self) -> impl DoubleEndedIterator<Item = &Batch> {
        self.reads.iter().map(|(read, _)| &**read.as_ref())
    }

    /// Submits a new read, unless it must wait for the earlier ones. Returns `None` if the caller can
    /// [finish](Batch::finish) the batch now.
    #[inline]
    pub fn submit<F: FnMut() -> Now>(
        &self,
        batch: &mut BatchDriver,
        reordering: Reordering,
        decider: &mut Decider,
        clock: &mut DecisionClock<F>,
    ) -> Option<MustWait> {
        if !decider.service.is_in_cluster() {
            batch.submit(decider, EarlierReads::NONE, clock);
            return None;
        }

        batch.resolve(decider);
        let ordering = self.ordering(batch, reordering, &decider.service.state);
        if ordering != ReadOrdering::Deferred {
            let in_log = || self.batches().filter(|batch| batch.is_in_log());
            let for_each_read =
                |visit: &mut dyn FnMut(&Requests)| in_log().for_each(|batch| visit(batch));
            let earlier_reads = EarlierReads {
                pending: in_log().next().map(|_| &for_each_read as _),
                has_only_checks: !in_log().any(Batch::has_other_commands),
                had_denials: !self.recent_denials.is_empty(),
            };
            batch.submit(decider, earlier_reads, clock);
        }
        let is_behind = matches!(ordering, ReadOrdering::Sequenced | ReadOrdering::Deferred);
        (batch.is_in_log() || is_behind && !self.is_empty()).then_some(MustWait(ordering))
    }

    fn ordering(&self, batch: &Batch, reordering: Reordering, state: &State) -> ReadOrdering {
        let version = |batch: &Batch| batch.loaded().policy.log_version();
        // A read that was resolved under another policy will probably be submitted again.
        let is_new_policy =
            self.batches().next_back().is_some_and(|last| version(last) != version(batch));
        match if is_new_policy { Reordering::Never } else { reordering } {
            Reordering::Requests | Reordering::Responses if batch.may_wait_for_shares(state) => {
                ReadOrdering::Blocking
            }
            // A peek reads the table when its response is written, and must see the earlier charges.
            Reordering::Responses if !batch.has_peeks() => ReadOrdering::Concurrent,
            Reordering::Requests | Reordering::Responses => ReadOrdering::Sequenced,
            Reordering::SharesOnly if batch.may_reorder(state) => ReadOrdering::Concurrent,
            _ if self.is_empty() => ReadOrdering::Blocking,
            _ => ReadOrdering::Deferred,
        }
    }

    pub fn push(&mut self, read: R, MustWait(ordering): MustWait) {
        if self.reads.is_empty() {
            // Most connections never have a second read.
            self.reads.reserve_exact(1);
        }
        self.reads.push_back((read, ordering));
    }

    /// Removes and returns the oldest read that the caller can finish. The caller must do so before it
    /// polls again.
    pub fn poll_decided(&mut self, decider: &mut Decider, context: &mut Context<'_>) -> Option<R> {
        if let Some((read, ordering @ ReadOrdering::Deferred)) = self.reads.front_mut() {
            *ordering = ReadOrdering::Blocking;
            let earlier_reads = EarlierReads::after(self.recent_denials);
            let clock = Arc::clone(&decider.service.clock);
            read.as_mut().submit(decider, earlier_reads, &mut clock.decision_clock());
        }

        let decided = self.reads.iter_mut().enumerate().position(|(index, (read, ordering))| {
            // A read that must wait is not polled. It thus stays in the log, and its permits are
            // released if the connection closes.
            (index == 0 || *ordering == ReadOrdering::Concurrent)
                && read.as_mut().poll(context).is_ready()
        })?;
        let (read, _) = self.reads.remove(decided)?;
        if self.reads.is_empty() {
            // Keep idle connections small.
            self.reads = VecDeque::new();
        }
        Some(read)
    }

    /// Learns from a finished read whether looking for denials in this node's table pays.
    #[inline]
    pub fn record_finished(&mut self, batch: &Batch, decider: &Decider) {
        self.recent_denials.record(batch, &decider.service);
    }
}
