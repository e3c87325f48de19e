//! [Early replies](tollkeeper_redis::early) to the commands and scripts of Redis clients.
//!
//! 1. In each pass, the batcher of a leader makes an [`EarlyReplyPermit`]: the evaluator, the time, and until
//!    when a majority's confirmation is valid.
//! 2. A worker evaluates a request, adds its effects to the `backlog`, and replies.
//! 3. After [`LINGER_TIME`], the batcher takes what has gathered, as one record.
//! 4. The state machine says which records are applied. If an entry of a later term comes first,
//!    the rest is lost.
//!
//! Without an offer, or with a [`backlog`] that is too old or too long, a request goes through the
//! log as usual. While there is a backlog, the batcher takes care that each [`EffectsRecord`] in it is
//! applied. It drops none. It has only one entry on its way, so that no entry overtakes one that
//! Raft rejects. And it stamps no entry with a time at which a record is no longer valid.
//!
//! A worker is a thread of a frontend, and Raft's thread must not wait long for one. So Raft's
//! thread only tries the lock of the evaluator. The lock of [`EarlyReplyState`] is taken at most for as
//! long as it takes to copy the effects of a request.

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
use tollkeeper_redis::early::{CommitStatus, CommitTicket, ConfirmFuture, EarlyStore, ReplyTiming};
use tollkeeper_redis::evaluator::{EvaluationMode, Evaluator};

use crate::host::{Clocks, Host};
use crate::proposals::Proposals;

use backlog::Backlog;
use forwarded_ratio::ForwardedRatio;

pub(crate) use backlog::BufferedRecord;
pub(crate) use quorum_ack::{ClockPair, QuorumAckClock};

/// How long effects wait for others to share their record, unless somebody waits for them.
const LINGER_TIME: Duration = Duration::from_millis(10);

/// Each stamp is a nanosecond after the one before, so none may come this close to the end of a
/// record.
const TIMESTAMP_MARGIN: Nanos = Nanos::new(10_000);

/// The most terms whose losses a node remembers. All tickets of earlier terms may be lost.
const LOSSES_MAX: usize = 1024;

/// A node that stops ends early replies up to this term, and so for good.
const ALL_TERMS: u64 = u64::MAX;

/// The evaluator of one term, which workers and the batcher use in turns.
pub(crate) struct SharedEvaluator {
    /// `None` while a long request has it on another thread.
    pub(crate) evaluator: Mutex<Option<Box<Evaluator>>>,
    /// Whether the batcher has found it locked. Workers then leave it alone, and wake the batcher.
    pub(crate) is_batcher_waiting: AtomicBool,
}

/// Lets workers reply early.
#[derive(Clone)]
pub(crate) struct EarlyReplyPermit {
    pub(crate) shared: Arc<SharedEvaluator>,
    /// The leader's time at the raw time `raw`.
    pub(crate) now: Now,
    pub(crate) raw: u64,
    /// The time since boot until which no other node can lead.
    pub(crate) valid_until: u64,
}

/// A term in which this node leads, until it applies an entry of a later one.
struct LeaderTerm {
    number: u64,
    backlog: Backlog,
    permit: Option<EarlyReplyPermit>,
    /// Whether [`EarlyReplies::drain`] has ended its offers.
    is_draining: bool,
    /// Whether somebody waits for what has gathered.
    has_waiter: bool,
}

/// How many requests have had early replies. Commands that arrive together are one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct EarlyReplyCounts {
    /// All of them.
    pub replies: u64,
    /// Those whose effects are lost, or may be.
    pub lost: u64,
}

#[derive(Default)]
struct EarlyReplyState {
    term: Option<LeaderTerm>,
    /// For each term that has lost effects, the last ticket that is committed.
    losses: VecDeque<CommitTicket>,
    /// The last term that has left `losses`.
    last_evicted_term: u64,
    /// The present term, if apply has refused a sound record in it.
    broken_term: Option<u64>,
    /// Terms up to this one get no offers, even if they have not begun yet.
    drained_term: u64,
    counts: EarlyReplyCounts,
    forwarded_ratio: ForwardedRatio,
}

/// A node's part in early replies.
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

impl EarlyStore for EarlyReplies {
    fn evaluate(
        &self,
        units: &[u8],
        bytes_max: &dyn Fn() -> u64,
        answer: &mut Vec<u8>,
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
                answer,
            )
        });
        // The evaluator stays locked, so that records gather in the order of their serial numbers.
        let reply_timing = evaluated.and_then(|(_, record)| self.buffer(term, &record));
        drop(evaluator);

        // If this misses the flag, the batcher's own timer wakes it.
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

// For workers.
impl EarlyReplies {
    fn buffer(&self, number: u64, record: &EffectsRecord<'_>) -> Option<ReplyTiming> {
        let mut state = self.lock();
        let EarlyReplyState { term, counts, .. } = &mut *state;
        let term = term.as_mut().filter(|term| term.number == number)?;
        // The thread may have stood still since it took the offer.
        let now = self.clocks.since_boot();
        let is_first = term.backlog.buffered_since().is_none();
        let ticket = CommitTicket { term: number, serial: record.serial };

        let reply_timing = if term.is_draining {
            // The effects are dropped, and the caller submits the request to the log instead. That
            // way it reaches the next leader.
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

    /// Sends what has gathered to the log, and waits until `look` finds something.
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

// For the node.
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

    /// What this run of the node has counted.
    pub fn counts(&self) -> EarlyReplyCounts {
        self.lock().counts
    }

    /// Why most commands get no early reply, and what to do, for operators.
    pub(crate) fn alarm(&self) -> Option<String> {
        let mut state = self.lock();
        let is_draining = state.term.as_ref().is_some_and(|term| term.is_draining);
        let is_stopping = state.drained_term == ALL_TERMS;
        if state.broken_term.is_some() || (is_draining && !is_stopping) {
            let text = "early replies have ended for this term: if this node still \
                        leads, run `tollkeeper cluster transfer`";
            return Some(text.to_owned());
        }
        let percent = state.forwarded_ratio.majority_percent(self.clocks.raw())?;
        Some(format!(
            "{percent} % of Redis' commands come through followers, and so get no early reply: \
             let clients find the leader in Sentinel or cluster mode, or balancers by /leaderz"
        ))
    }

    /// Ends early replies up to `term`, and gives the log a bounded time to commit their effects.
    pub(crate) async fn drain(&self, term: u64) {
        let drained_term = self.lock().drained_term.max(term);
        self.lock().drained_term = drained_term;
        self.with_term(|term| {
            term.is_draining = true;
            term.permit = None;
        });
        let drained = self.wait_for(|| (!self.has_backlog()).then_some(()));
        if timeout(self.proposals.timing().transfer(), drained).await.is_err() {
            logging::warn!("the log has not committed early replies in time: they may be lost");
        }
    }

    /// Ends early replies for good, and gives the log a bounded time to commit their effects.
    pub async fn stop(&self) {
        self.drain(ALL_TERMS).await;
    }

    /// Whether this node must give up its term.
    pub(crate) fn must_step_down(&self) -> bool {
        self.lock().broken_term.is_some()
    }

    /// Notes an applied entry of the term `number`, with so many requests that followers have
    /// forwarded.
    pub(crate) fn record_applied(&self, number: u64, forwarded: u64) {
        let Serials { applied, refused } = self.host.state().store().serials();
        let mut state = self.lock();
        state.forwarded_ratio.record(applied, forwarded, self.clocks.raw());

        state.broken_term.take_if(|broken| *broken < number);
        let Some(term) = &mut state.term else { return };
        // A later leader uses the serial numbers of lost records again, so its entries prove
        // nothing.
        if term.number != number {
            state.end_term();
        } else if !term.backlog.record_applied(applied, refused) {
            state.broken_term = Some(number);
            state.end_term();
        }
        drop(state);
        self.progress.notify_waiters();
    }

    /// Notes that a snapshot has replaced the state. It does not say which records it has.
    pub(crate) fn record_snapshot(&self) {
        self.lock().end_term();
        self.progress.notify_waiters();
    }
}

// For the batcher.
impl EarlyReplies {
    /// Begins a term, once this node has applied its first entry.
    pub(crate) fn begin_term(&self, number: u64) {
        let backlog = Backlog::new(self.host.state().store().serials().applied);
        let mut state = self.lock();
        state.end_term();
        let is_draining = number <= state.drained_term;
        state.term =
            Some(LeaderTerm { number, backlog, permit: None, is_draining, has_waiter: false });
    }

    /// Replaces the last offer.
    pub(crate) fn set_permit(&self, permit: Option<EarlyReplyPermit>) {
        // The first record of a cluster has no answer.
        self.with_term(|term| {
            term.permit = permit.filter(|_| !term.is_draining && term.backlog.last_applied() > 0)
        });
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.with_term(|term| !term.backlog.is_empty()) == Some(true)
    }

    /// In how many nanoseconds the batcher must take what has gathered. `None`: nothing has.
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

    /// Notes a record that the batcher has evaluated, while no worker can.
    pub(crate) fn track(&self, record: &EffectsRecord<'_>) {
        self.with_term(|term| {
            if !term.is_draining {
                term.backlog.track(record, self.clocks.since_boot());
            }
        });
    }

    /// Notes that the leader wants to stamp an entry with `now`. If a record of the backlog is no
    /// longer valid then, returns the latest time that the stamp may have instead.
    pub(crate) fn clamp_timestamp(&self, now: Timestamp) -> Option<Timestamp> {
        let now = now.after(TIMESTAMP_MARGIN);
        let latest = self.with_term(|term| term.backlog.next_timestamp(millis(now)))?;
        (latest < millis(now))
            .then(|| Timestamp::default().after(Nanos::from_millis(latest as u64)))
    }
}

impl EarlyReplyState {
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
