//! Early replies: responding to Redis commands and scripts before their effects are committed.
//!
//! Redis replies first and replicates afterwards, so its clients expect no wait for a quorum.
//! Simply skipping that wait would let a partitioned leader acknowledge any number of writes that
//! are later lost. This module bounds the loss, in time and in bytes.
//!
//! A *worker* is a frontend thread. The *backlog* is the [`EffectsRecord`]s that the leader has
//! evaluated but not yet applied.
//!
//! 1. In each iteration, the leader's batcher issues an [`EarlyReplyPermit`]. The permit holds the
//!    evaluator, the current time, and when the last quorum acknowledgement expires.
//! 2. A worker evaluates a request, buffers its effects in the backlog, and replies.
//! 3. After `LINGER_TIME`, the batcher proposes the buffered effects, merged into shared records.
//! 4. The state machine reports which records are applied. If an entry of a later term comes first,
//!    the rest of the backlog is lost.
//!
//! Without a permit, or if the backlog is too old or too large, a request takes the normal path
//! through the log.
//!
//! While there is a backlog, the batcher maintains three invariants so that every record in it is
//! applied:
//!
//! - No record is dropped.
//! - At most one entry is in flight, so that no entry overtakes one that Raft rejects.
//! - No entry gets a timestamp after a record's `valid_until`.
//!
//! The Raft thread must never wait long for a worker, so it only calls `try_lock` on the evaluator.
//! The lock on `EarlyReplyState` is held no longer than it takes to copy one request's effects.

mod backlog;
mod forwarded_ratio;
mod quorum_ack;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;
use tollkeeper_engine::store::Serials;
use tollkeeper_engine::store::effects::EffectsRecord;
use tollkeeper_engine::store::millis;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_platform::logging;
use tollkeeper_redis::early::{
    CommitStatus, CommitTicket, ConfirmFuture, EarlyReplyStore, ReplyTiming,
};
use tollkeeper_redis::evaluator::{EvaluationMode, Evaluator};

use crate::host::{Clocks, Host};
use crate::proposals::Proposals;

use backlog::Backlog;
use forwarded_ratio::ForwardedRatio;

pub(crate) use backlog::BufferedRecord;
pub(crate) use quorum_ack::{ClockPair, QuorumAckClock};

/// How long effects are buffered so that they can share a record, unless a client is waiting for
/// their commit.
const LINGER_TIME: Duration = Duration::from_millis(10);

/// How far timestamps must stay from a record's expiry. Each timestamp is at least a nanosecond
/// after the previous one, even while backdating.
const TIMESTAMP_MARGIN: Nanos = Nanos::new(10_000);

/// How many terms with losses are remembered. Every ticket from an earlier term is in doubt.
const LOSSES_MAX: usize = 1024;

/// The term up to which a stopping node drains, which disables early replies permanently.
const ALL_TERMS: u64 = u64::MAX;

/// The evaluator of one term, shared between the batcher and the workers.
pub(crate) struct SharedEvaluator {
    /// `None` while a slow request has the evaluator on another thread.
    pub(crate) evaluator: Mutex<Option<Box<Evaluator>>>,
    /// Set when the batcher has failed to lock the evaluator. Workers then stop taking the lock,
    /// and the current holder wakes the batcher.
    pub(crate) is_batcher_waiting: AtomicBool,
}

/// The batcher's permission for workers to reply early.
#[derive(Clone)]
pub(crate) struct EarlyReplyPermit {
    pub(crate) shared: Arc<SharedEvaluator>,
    /// The leader's time at the raw clock reading `raw`.
    pub(crate) now: Now,
    pub(crate) raw: u64,
    /// One minimum election timeout after the last quorum acknowledgement, in nanoseconds since
    /// boot. This is within the leader lease, so no other node can lead before then.
    pub(crate) valid_until: u64,
}

/// A term in which this node leads. It lasts until the node applies an entry of a later term.
struct LeaderTerm {
    number: u64,
    backlog: Backlog,
    permit: Option<EarlyReplyPermit>,
    /// Set by [`EarlyReplies::drain`]. The term then gets no more permits.
    is_draining: bool,
    /// Whether a task is waiting for the buffered records to commit.
    has_waiter: bool,
}

/// Counts of requests since this process started. Commands that arrive together are one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct EarlyReplyCounts {
    /// Requests that got an early reply.
    pub replies: u64,
    /// Requests that got an early reply, and whose effects may have been lost.
    pub lost: u64,
}

#[derive(Default)]
struct EarlyReplyState {
    term: Option<LeaderTerm>,
    /// The last committed ticket of each term that ended with a backlog.
    losses: VecDeque<CommitTicket>,
    /// The last term evicted from `losses`.
    last_evicted_term: u64,
    /// The current term, if apply has refused one of its valid records.
    broken_term: Option<u64>,
    /// Terms up to and including this one get no permits, even if they have not begun yet.
    drained_term: u64,
    counts: EarlyReplyCounts,
    forwarded_ratio: ForwardedRatio,
}

/// A node's early reply state, shared by the workers, the batcher and the state machine.
pub struct EarlyReplies {
    host: Arc<dyn Host>,
    clocks: Arc<dyn Clocks>,
    proposals: Arc<Proposals>,
    /// The longest span of replies that a failover may lose.
    loss_nanos_max: u64,
    state: Mutex<EarlyReplyState>,
    /// Notified when records are applied or lost.
    progress: Notify,
}

impl EarlyReplyStore for EarlyReplies {
    fn evaluate(
        &self,
        units: &[u8],
        bytes_max: &dyn Fn() -> u64,
        reply: &mut Vec<u8>,
    ) -> Option<ReplyTiming> {
        let (term, permit) = {
            let state = self.lock();
            let term = state
                .term
                .as_ref()
                .filter(|term| self.may_reply(term, self.clocks.since_boot()))?;
            (term.number, term.permit.clone()?)
        };
        let SharedEvaluator { evaluator, is_batcher_waiting } = &*permit.shared;
        if is_batcher_waiting.load(Ordering::Relaxed) {
            return None;
        }

        let clock = || permit.now.after(Nanos::new(self.clocks.raw().saturating_sub(permit.raw)));
        let mut evaluator = evaluator.lock().unwrap_or_else(PoisonError::into_inner);
        let evaluated = evaluator.as_mut().and_then(|evaluator| {
            evaluator.next_record(
                self.host.state(),
                units,
                bytes_max,
                &clock,
                EvaluationMode::Early,
                reply,
            )
        });
        // Keep the evaluator locked, so that records are buffered in serial number order.
        let reply_timing = evaluated.and_then(|(_, record)| self.buffer(term, &record));
        drop(evaluator);

        // Pairs with the store in `EvaluationQueue::advance`. If this load misses the flag, the
        // batcher's timer wakes it instead.
        if is_batcher_waiting.load(Ordering::SeqCst) {
            self.proposals.wake.notify_one();
        }
        reply_timing
    }

    fn commit_status(&self, ticket: CommitTicket) -> Option<CommitStatus> {
        let state = self.lock();
        if let Some(term) = state.term.as_ref().filter(|term| term.number == ticket.term) {
            return (ticket.serial <= term.backlog.last_applied())
                .then_some(CommitStatus::Committed);
        }
        let is_behind =
            |last: &CommitTicket| last.term == ticket.term && last.serial < ticket.serial;
        let may_be_lost =
            ticket.term <= state.last_evicted_term || state.losses.iter().any(is_behind);
        Some(if may_be_lost { CommitStatus::InDoubt } else { CommitStatus::Committed })
    }

    fn confirm(&self, ticket: CommitTicket) -> ConfirmFuture<'_> {
        Box::pin(self.wait_for(move || self.commit_status(ticket)))
    }
}

// Called by workers.
impl EarlyReplies {
    /// Buffers a record, and decides when to reply. `None` means that the request must go through
    /// the log.
    fn buffer(&self, number: u64, record: &EffectsRecord<'_>) -> Option<ReplyTiming> {
        let mut state = self.lock();
        let EarlyReplyState { term, counts, .. } = &mut *state;
        let term = term.as_mut().filter(|term| term.number == number)?;
        // Read the clock again, because the thread may have been paused since it took the permit.
        let now = self.clocks.since_boot();
        let is_first = term.backlog.buffered_since().is_none();
        let ticket = CommitTicket { term: number, serial: record.serial };

        let reply_timing = if term.is_draining {
            // Drop the effects. The caller submits the request to the log instead, so that it
            // reaches the next leader.
            term.backlog.push_invalid(record, now);
            None
        } else if !term.backlog.buffer(record, now) {
            None
        } else if self.may_reply(term, now) {
            term.backlog.count_reply();
            counts.replies += 1;
            Some(ReplyTiming::Now(ticket))
        } else {
            Some(ReplyTiming::AfterCommit(ticket))
        };
        drop(state);

        if is_first {
            self.proposals.wake.notify_one();
        }
        reply_timing
    }

    fn may_reply(&self, term: &LeaderTerm, since_boot: u64) -> bool {
        term.permit.as_ref().is_some_and(|permit| since_boot < permit.valid_until)
            && term.backlog.is_within(self.loss_nanos_max, since_boot)
    }

    /// Has the batcher propose the buffered records at once, and waits until `probe` returns
    /// `Some`.
    async fn wait_for<T>(&self, probe: impl Fn() -> Option<T>) -> T {
        loop {
            let progress = self.progress.notified();
            if let Some(found) = probe() {
                return found;
            }
            let was_awaited = self.with_term(|term| core::mem::replace(&mut term.has_waiter, true));
            if was_awaited == Some(false) {
                self.proposals.wake.notify_one();
            }
            progress.await;
        }
    }
}

// Called by the node.
impl EarlyReplies {
    pub(crate) fn new(
        host: Arc<dyn Host>,
        clocks: Arc<dyn Clocks>,
        proposals: Arc<Proposals>,
    ) -> Self {
        let loss_nanos_max = proposals.timing().early_reply_loss_max().as_nanos() as u64;
        Self {
            host,
            clocks,
            proposals,
            loss_nanos_max,
            state: Mutex::default(),
            progress: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, EarlyReplyState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_term<T>(&self, work: impl FnOnce(&mut LeaderTerm) -> T) -> Option<T> {
        self.lock().term.as_mut().map(work)
    }

    pub fn counts(&self) -> EarlyReplyCounts {
        self.lock().counts
    }

    /// Returns a message for operators if most commands get no early reply, with the cause and the
    /// remedy.
    pub(crate) fn alarm(&self) -> Option<String> {
        let mut state = self.lock();
        let is_draining = state.term.as_ref().is_some_and(|term| term.is_draining);
        let is_stopping = state.drained_term == ALL_TERMS;
        if state.broken_term.is_some() || (is_draining && !is_stopping) {
            let text = "early replies are disabled for this term: if this node is still the \
                leader, run `tollkeeper cluster transfer`";
            return Some(text.to_owned());
        }
        let percent = state.forwarded_ratio.majority_percent(self.clocks.raw())?;
        Some(format!(
            "{percent} % of Redis commands are forwarded by followers, and so get no early reply: \
             use Sentinel or cluster mode so that clients find the leader, or have load balancers \
             check /leaderz"
        ))
    }

    /// Disables early replies up to `term`, and waits a bounded time for the backlog to commit.
    pub(crate) async fn drain(&self, term: u64) {
        let drained_term = self.lock().drained_term.max(term);
        self.lock().drained_term = drained_term;
        self.with_term(|term| {
            term.is_draining = true;
            term.permit = None;
        });
        let drained = self.wait_for(|| (!self.has_backlog()).then_some(()));
        if timeout(self.proposals.timing().transfer_timeout(), drained).await.is_err() {
            logging::warn!("the log has not committed early replies in time: they may be lost");
        }
    }

    pub async fn stop(&self) {
        self.drain(ALL_TERMS).await;
    }

    /// Returns whether apply has refused a record of the backlog, so that this leader must give up
    /// its term.
    pub(crate) fn must_step_down(&self) -> bool {
        self.lock().broken_term.is_some()
    }

    /// Records that an entry of term `number` was applied. `forwarded` is how many of its Redis
    /// requests came through followers.
    pub(crate) fn record_applied(&self, number: u64, forwarded: u64) {
        let Serials { applied, refused } = self.host.state().store().serials();
        let mut state = self.lock();
        state.forwarded_ratio.record(applied, forwarded, self.clocks.raw());

        state.broken_term.take_if(|broken| *broken < number);
        let Some(term) = &mut state.term else { return };
        // A later leader reuses the serial numbers of lost records, so its entries say nothing
        // about this backlog.
        if term.number != number {
            state.end_term();
        } else if !term.backlog.record_applied(applied, refused) {
            state.broken_term = Some(number);
            state.end_term();
        }
        drop(state);
        self.progress.notify_waiters();
    }

    /// Records that a snapshot replaced the state. The backlog is then in doubt, because a snapshot
    /// does not say which records it includes.
    pub(crate) fn record_snapshot(&self) {
        self.lock().end_term();
        self.progress.notify_waiters();
    }
}

// Called by the batcher.
impl EarlyReplies {
    /// Begins a term. Call it only once this node has applied the term's first entry.
    pub(crate) fn begin_term(&self, number: u64) {
        let backlog = Backlog::new(self.host.state().store().serials().applied);
        let mut state = self.lock();
        state.end_term();
        let is_draining = number <= state.drained_term;
        state.term =
            Some(LeaderTerm { number, backlog, permit: None, is_draining, has_waiter: false });
    }

    pub(crate) fn set_permit(&self, permit: Option<EarlyReplyPermit>) {
        // A cluster's first record carries no reply, so issue no permit until one record is
        // applied.
        self.with_term(|term| {
            term.permit = permit.filter(|_| !term.is_draining && term.backlog.last_applied() > 0)
        });
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.with_term(|term| !term.backlog.is_empty()) == Some(true)
    }

    /// Returns the nanoseconds until the buffered records must be proposed, or `None` if there are
    /// none.
    pub(crate) fn due_in(&self) -> Option<u64> {
        self.with_term(|term| {
            let until = term.backlog.buffered_since()? + LINGER_TIME.as_nanos() as u64;
            Some(if term.has_waiter { 0 } else { until.saturating_sub(self.clocks.since_boot()) })
        })?
    }

    pub(crate) fn drain_buffered(&self) -> Vec<BufferedRecord> {
        let drained = self.with_term(|term| {
            term.has_waiter = false;
            term.backlog.drain_buffered()
        });
        drained.unwrap_or_default()
    }

    /// Adds a record that the batcher evaluated to the backlog. No worker may be able to evaluate
    /// between that evaluation and this call.
    pub(crate) fn track(&self, record: &EffectsRecord<'_>) {
        self.with_term(|term| {
            if !term.is_draining {
                term.backlog.track(record, self.clocks.since_boot());
            }
        });
    }

    /// Records that the leader is about to timestamp an entry with `now`. If that would invalidate
    /// a record in the backlog, returns the latest timestamp that it may use instead.
    pub(crate) fn clamp_timestamp(&self, now: Timestamp) -> Option<Timestamp> {
        let now = now.after(TIMESTAMP_MARGIN);
        let latest = self.with_term(|term| term.backlog.next_timestamp(millis(now)))?;
        (latest < millis(now))
            .then(|| Timestamp::default().after(Nanos::from_millis(latest as u64)))
    }
}

impl EarlyReplyState {
    /// Ends the term, and counts its backlog as possibly lost.
    fn end_term(&mut self) {
        let Some(LeaderTerm { number, backlog, .. }) = self.term.take() else { return };
        if backlog.is_empty() {
            return;
        }

        if self.losses.len() == LOSSES_MAX {
            self.last_evicted_term = self.losses.pop_front().map_or(0, |oldest| oldest.term);
        }
        self.losses.push_back(CommitTicket { term: number, serial: backlog.last_applied() });
        let requests = backlog.replies();
        self.counts.lost += requests;
        if requests > 0 {
            logging::warn!(
                term = number,
                requests,
                "the last early replies of this leader may be lost"
            );
        }
    }
}
