//! Tracks this node's proposals from submission until they are applied or fail.
//!
//! A *proposal* is a command batch or an operator's change on its way into the log. Its caller
//! needs to know whether it was charged, even if the leader fails. A reply from the leader could be
//! lost, and a blind retry could charge twice. So the leader sends no reply: the submitting node
//! keeps each proposal until it applies the entry that contains it, and then responds to the caller
//! itself. Every wait ends in one of these results:
//!
//! | result | when | charged |
//! | --- | --- | --- |
//! | the outcome | this node applied the entry | as the outcome says |
//! | `StalePolicy` | the policy version or the calendar window had changed | no |
//! | `DeadlineExceeded` | the caller's deadline passed before it was forwarded | no |
//! | `NoQuorum` | it waited [`Timing::leader_wait`], at least partly without a leader | no |
//! | `Overloaded` | too much is queued here or at the leader | no |
//! | `Stopping` | the node is shutting down, and it was not forwarded | no |
//! | `UnknownOutcome` | it was forwarded, and this node cannot learn the outcome | possibly |
//!
//! # Leader failure
//!
//! A forwarded proposal is *in doubt* until this node knows whether it is in the log. All entries
//! of a term precede those of the next. Once this node applies an entry of a newer term, any
//! proposal that it forwarded in an older term and has not applied is therefore lost, and is
//! forwarded to the new leader. Until then nothing new is forwarded, because a leader accepts a
//! node's proposals only in sequence order.
//!
//! # Snapshots
//!
//! A snapshot has no outcomes, so installing one fails the proposals that its entries may contain.
//! Entries that were committed before a proposal was forwarded cannot contain the proposal. A
//! follower that has missed entries is likely to get a snapshot, so the follower *holds* its
//! proposals until it has caught up. A held proposal may wait for [`Timing::proposal_timeout`].
//!
//! # Probes
//!
//! After startup or a timeout, the node submits an empty batch, a *probe*, whenever nothing else is
//! pending. Until the node applies one of its own proposals again, its [`LogHealth`] is measured
//! from the start of the wait that timed out. No caller has to wait to find out whether the log has
//! recovered.
//!
//! # Late outcomes
//!
//! A batch with `wants_late_outcomes` needs its outcome even after the client has had a response.
//! When such a batch times out in doubt, it moves to `overdue` instead of failing with
//! `UnknownOutcome`.
//!
//! All `u64` timestamps in this module are nanoseconds on the node's monotonic clock,
//! [`Clocks::raw`].

mod progress;

mod applied;
mod callers;
mod coalescing;
mod overdue;
mod pending;
mod state;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tollkeeper_engine::batch::{
    ANY_POLICY, AppliedBatch, COMMANDS_MAX, Command, CommandBatch, LogHealth, SubmitError,
};
use tollkeeper_engine::charge::CHARGES_MAX;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_platform::metrics::stage_histogram::StageHistogram;
use tollkeeper_policy::ChangeResult;

use crate::formats::command_batch::CHARGE_BYTES;
use crate::formats::entry::{BATCH_BYTES_MAX, CHANGE_BYTES_MAX, ProposalId};
use crate::host::{ChangeRefusal, Clocks};
use crate::stats::late_log::Average;
use crate::timing::Timing;
use crate::timing::batch_delay::{CallerWait, LINGER_NANOS_MAX, were_all_in_entry};
use crate::timing::tuning::Tuning;
use crate::types::LogId;

use callers::{Callers, WaitingCaller};
use coalescing::CoalesceKey;
use pending::{Forwarded, PendingProposal, Responder};
use progress::Progress;
use state::{CompletedProposals, ProposalsState, ReceivedEntry};

pub use applied::AppliedState;
pub(crate) use coalescing::COALESCED_PARTS_MAX;
pub(crate) use pending::ProposalPayload;

/// The maximum number of waiting callers per node. Further submissions fail immediately.
pub(crate) const PENDING_MAX: usize = 16_384;

/// The maximum total size of a node's pending proposals.
pub(crate) const PENDING_BYTES_MAX: usize = 64 << 20;

/// Changes may exceed `PENDING_MAX` by this many, and the maximum size by that of one change. A flood
/// of checks therefore cannot lock out the override that would block it.
const CHANGE_RESERVE: usize = 1024;

/// This node's pending proposals, and how far it has applied the log.
///
/// Callers submit from any thread, the batcher forwards, and the state machine completes. The state
/// machine completes an entry's proposals before it records the entry as applied. A proposal that
/// is still pending when a newer term is recorded is therefore in no entry of an older term.
pub struct Proposals {
    node: u64,
    incarnation: u64,
    /// `PENDING_BYTES_MAX`, or less if a member has little memory.
    pub(crate) pending_bytes_max: AtomicUsize,
    clocks: Arc<dyn Clocks>,
    timing: Timing,
    tuning: Tuning,
    state: Mutex<ProposalsState>,
    progress: Progress,
    /// A log index that is known to be committed. Only the batcher uses it.
    committed: AtomicU64,
    /// The average wait of the oldest local proposal in each applied entry.
    pub(crate) applied_waits: Average,
    /// How long proposals waited until they were first forwarded.
    pub(crate) queue_waits: StageHistogram,
    /// Wakes the batcher when there may be something to forward or propose.
    pub wake: Notify,
}

impl Proposals {
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Creates an empty set. `incarnation` distinguishes this process from the node's earlier ones.
    pub fn new(
        node: u64,
        incarnation: u64,
        clocks: Arc<dyn Clocks>,
        timing: Timing,
        tuning: Tuning,
    ) -> Self {
        let state = ProposalsState::new(&tuning);
        Self {
            node,
            incarnation,
            pending_bytes_max: AtomicUsize::new(PENDING_BYTES_MAX),
            clocks,
            timing,
            tuning,
            state: Mutex::new(state),
            progress: Progress::default(),
            committed: AtomicU64::new(0),
            applied_waits: Average::default(),
            queue_waits: StageHistogram::default(),
            wake: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ProposalsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns this node's Raft node id, which is part of every proposal id.
    pub fn node(&self) -> u64 {
        self.node
    }

    /// Allocates an id for a batch that the leader creates itself and that no caller waits for.
    pub(crate) fn new_id(&self) -> ProposalId {
        let mut state = self.lock();
        let sequence = state.next_sequence;
        state.next_sequence += 1;
        ProposalId { node: self.node, incarnation: self.incarnation, sequence }
    }

    pub(crate) fn timing(&self) -> Timing {
        self.timing
    }

    pub(crate) fn tuning(&self) -> &Tuning {
        &self.tuning
    }

    pub fn applied(&self) -> AppliedState {
        self.lock().applied
    }

    /// Estimates whether a proposal submitted now would be applied, and in less than `within`.
    #[inline]
    pub fn log_health(&self, within: Option<Nanos>) -> LogHealth {
        self.progress.log_health(|| self.clocks.raw(), within, self.timing)
    }

    /// Returns whether this node has applied one of its own proposals since it started.
    pub fn has_caught_up(&self) -> bool {
        self.progress.has_caught_up()
    }

    /// Publishes the start of the longest current wait to the frontend threads.
    ///
    /// Redis requests and changes count only once they have failed. They may be queued behind a long
    /// script or a burst of changes, which says nothing about how long a check would wait.
    fn publish_wait(&self, state: &mut ProposalsState) {
        let mut unseen = state.pending.range(state.no_checks_below..);
        let oldest = unseen.find(|(_, pending)| pending.payload.is_queued_with_checks());
        state.no_checks_below = oldest.map_or(state.next_sequence, |(sequence, _)| *sequence);

        let oldest = oldest.map(|(_, pending)| pending.submitted_at).or(state.coalesced.opened_at);
        let waits = [oldest, state.failing_since, state.leaderless_since];
        let since = waits.into_iter().flatten().min();
        // If there was no leader at any point during the wait, callers see `NoQuorum` instead of
        // `SlowLog` until the wait ends.
        let had_leader_throughout = state.leaderless_at < since;
        self.progress.record_wait(since, had_leader_throughout);
    }

    /// Sets the network's round trip to the leader and a quorum, in nanoseconds.
    pub(crate) fn set_round_trip(&self, nanos: u64) {
        self.lock().batch_delay.set_round_trip(nanos);
    }

    /// Returns the number of callers that are waiting for an outcome.
    pub fn waiting(&self) -> usize {
        self.lock().waiting()
    }

    /// Returns the longest wait in nanoseconds, among the proposals that are pending or were
    /// applied since the previous call.
    pub(crate) fn take_longest_wait(&self) -> Option<u64> {
        let raw = self.clocks.raw();
        let mut state = self.lock();
        let oldest = state.pending.values().next().map(|pending| pending.submitted_at);
        oldest.map(|at| raw.saturating_sub(at)).max(state.batch_delay.take_longest())
    }

    /// Submits a batch that was resolved into charges under policy version `policy`.
    ///
    /// The batch fails with `DeadlineExceeded` if it is not forwarded within `deadline_nanos`.
    pub fn submit(
        &self,
        batch: &CommandBatch,
        policy: u64,
        deadline_nanos: Option<u64>,
    ) -> oneshot::Receiver<Result<AppliedBatch, SubmitError>> {
        let (reply, answer) = oneshot::channel();
        self.submit_with_reply(reply, batch, policy, deadline_nanos);
        answer
    }

    /// Submits a batch like [`Proposals::submit`], for a caller that already has a reply channel.
    pub(crate) fn submit_with_reply(
        &self,
        reply: oneshot::Sender<Result<AppliedBatch, SubmitError>>,
        batch: &CommandBatch,
        policy: u64,
        deadline_nanos: Option<u64>,
    ) {
        let now = self.clocks.raw();
        let deadline_at = deadline_nanos.map_or(u64::MAX, |nanos| now.saturating_add(nanos));
        let caller = WaitingCaller { reply, commands: batch.commands.len(), deadline_at };
        let Some(kind) = CoalesceKey::for_batch(batch, policy) else {
            let reply = Responder::for_batch(Callers(vec![caller]), batch.wants_late_outcomes);
            return self.enqueue_batch(batch, policy, reply);
        };

        let bytes = batch.charges.len() * CHARGE_BYTES;
        let mut state = self.lock();
        if let Some(reason) = self.rejection_reason(&state, bytes, false) {
            return Callers(vec![caller]).complete(Err(reason));
        }
        if !state.coalesced.accepts(batch, kind, now) {
            state.flush_coalesced();
        }
        state.coalesced.push(batch, kind, caller, now);
        self.wake_batcher(state, bytes, now);
    }

    /// Submits a batch whose outcome no caller waits for. The batch must have no charges, so that
    /// it means the same under every policy version.
    pub fn submit_without_reply(&self, batch: &CommandBatch, policy: u64) {
        self.enqueue_batch(batch, policy, Responder::None);
    }

    fn enqueue_batch(&self, batch: &CommandBatch, policy: u64, reply: Responder) {
        // Every node would skip a batch that exceeds these limits.
        let is_too_long = |command: &Command| command.charges() > CHARGES_MAX;
        if batch.commands.len() > COMMANDS_MAX || batch.commands.iter().any(is_too_long) {
            return reply.fail(SubmitError::Overloaded);
        }

        self.enqueue(ProposalPayload::from_batch(batch, policy), reply, BATCH_BYTES_MAX);
    }

    /// Submits a change to the policy, overrides or identities.
    pub fn submit_change(
        &self,
        change: Bytes,
    ) -> oneshot::Receiver<Result<Result<ChangeResult, ChangeRefusal>, SubmitError>> {
        let (reply, answer) = oneshot::channel();
        self.enqueue(ProposalPayload::Change(change), Responder::Change(reply), CHANGE_BYTES_MAX);
        answer
    }

    fn enqueue(&self, payload: ProposalPayload, reply: Responder, bytes_max: usize) {
        let now = self.clocks.raw();
        let bytes = payload.bytes();
        let mut state = self.lock();
        let is_change = matches!(payload, ProposalPayload::Change(_));
        if let Some(reason) = self.rejection_reason(&state, bytes, is_change) {
            return reply.fail(reason);
        }
        if bytes > bytes_max {
            return reply.fail(SubmitError::Overloaded);
        }

        state.flush_coalesced();
        state.push(PendingProposal::new(payload, reply, now));
        self.wake_batcher(state, bytes, now);
    }

    /// Returns why a submission of `bytes` must be rejected, or `None` if it can be queued.
    fn rejection_reason(
        &self,
        state: &ProposalsState,
        bytes: usize,
        is_change: bool,
    ) -> Option<SubmitError> {
        if state.is_stopping {
            return Some(SubmitError::Stopping);
        }
        let (extra_callers, extra_bytes) =
            if is_change { (CHANGE_RESERVE, CHANGE_BYTES_MAX) } else { (0, 0) };
        let bytes_max = self.pending_bytes_max.load(Ordering::Relaxed) + extra_bytes;
        let is_full = state.waiting() >= PENDING_MAX + extra_callers
            || state.pending_bytes + bytes > bytes_max;
        is_full.then_some(SubmitError::Overloaded)
    }

    /// Wakes the batcher for a new submission, unless the submission should wait to be batched with
    /// later ones.
    fn wake_batcher(
        &self,
        mut state: MutexGuard<'_, ProposalsState>,
        bytes: usize,
        submitted_at: u64,
    ) {
        state.delayed_bytes += bytes;
        let pending = state.waiting();
        if pending == 1 {
            self.publish_wait(&mut state);
        }

        state.caller_wait.take_if(|wait| pending >= wait.wanted || submitted_at >= wait.until);
        // An entry that is about to be applied will wake the batcher soon enough.
        let has_unapplied_entry = state.received.map(|entry| entry.log_id) > state.applied.log_id;
        let awaits_entry = has_unapplied_entry && state.pending.len() > state.unsent.len();
        let is_delayed = (awaits_entry || state.caller_wait.is_some())
            && state.batch_delay.should_delay(state.delayed_bytes);
        drop(state);
        if !is_delayed {
            self.wake.notify_one();
        }
    }

    /// Returns when the batcher must check for proposals that did not wake it. Ends the delay if it
    /// has expired by `raw`.
    pub(crate) fn batch_delay_until(&self, raw: u64) -> Option<u64> {
        let mut state = self.lock();
        if state.caller_wait.take_if(|wait| wait.until <= raw).is_some() && state.has_unsent() {
            self.wake.notify_one();
        }
        state.caller_wait.map(|wait| wait.until)
    }

    /// Wakes the batcher after this node has written entries. The leader seals its next entry as
    /// soon as it learns of the write, so this is the time to forward unsent proposals.
    pub(crate) fn record_written(&self) {
        if self.lock().has_unsent() {
            self.wake.notify_one();
        }
    }

    /// Records the leader's commit index. Proposals that are forwarded from now on can only be in
    /// later entries.
    pub(crate) fn record_committed(&self, index: u64) {
        self.committed.store(index, Ordering::Relaxed);
    }

    /// Returns whether this node has yet to apply the entry at `index`. If so, the caller must
    /// forward nothing, and the waiting proposals count as held.
    pub(crate) fn hold_until_applied(&self, index: u64) -> bool {
        let now = self.clocks.raw();
        let mut state = self.lock();
        let is_behind = state.applied.log_id.map_or(0, |log_id| log_id.index) < index;
        if is_behind {
            state.held_at = Some(now);
        }
        is_behind
    }

    /// Returns the next proposal for the leader of `term` if `fits` accepts its size, and marks it
    /// as forwarded. Callers whose deadline has passed are failed instead. The last element is the
    /// calendar time at which the proposal was submitted.
    ///
    /// Returns `None` while proposals from earlier terms are in doubt, because those may have to be
    /// resent first.
    pub(crate) fn next_to_forward(
        &self,
        term: u64,
        fits: impl Fn(usize) -> bool,
    ) -> Option<(ProposalId, ProposalPayload, Option<UtcTime>)> {
        let now = self.clocks.raw();
        let mut state = self.lock();
        let state = &mut *state;
        if state.has_in_doubt_before(term) {
            return None;
        }

        state.flush_coalesced();
        while let Some(&sequence) = state.unsent.front() {
            let Some(pending) = state.pending.get_mut(&sequence) else {
                state.unsent.pop_front();
                continue;
            };
            if now >= pending.deadline_at && pending.forwarded.is_none() {
                state.expire_callers(sequence, now);
                continue;
            }
            if !fits(pending.payload.bytes()) {
                return None;
            }

            state.unsent.pop_front();
            state.delayed_bytes = 0;
            debug_assert!(
                pending.forwarded.is_none_or(|forwarded| forwarded.term >= term)
                    || state.applied.leader().is_some_and(|leader| leader.term >= term),
                "an earlier leader may still commit this proposal"
            );
            if pending.forwarded.is_none() {
                self.queue_waits.record(now.saturating_sub(pending.submitted_at));
            }
            let first_at = pending.forwarded.map_or(now, |forwarded| forwarded.first_at);
            // A proposal that is resent to the same leader may already be in the log.
            let committed = match pending.forwarded {
                Some(earlier) if earlier.term == term => earlier.committed,
                _ => self.committed.load(Ordering::Relaxed),
            };
            pending.forwarded = Some(Forwarded { term, first_at, committed });
            let id = ProposalId { node: self.node, incarnation: self.incarnation, sequence };
            let submitted_at = state.applied.calendar_at(pending.submitted_at);
            return Some((id, pending.payload.clone(), submitted_at));
        }
        None
    }

    /// Takes back proposals that this node accepted as leader but put in no entry. They wait as if
    /// they had never been forwarded.
    pub(crate) fn return_unproposed(&self, sequences: impl Iterator<Item = u64>) {
        let mut state = self.lock();
        let state = &mut *state;
        let unsent = state.unsent.len();

        for sequence in sequences {
            if let Some(pending) = state.pending.get_mut(&sequence) {
                pending.forwarded = None;
                state.unsent.push_back(sequence);
            }
        }

        if state.unsent.len() > unsent {
            state.unsent.make_contiguous().sort_unstable();
        }
    }

    /// Queues the proposals forwarded in `term` to be resent, because the leader or the connection
    /// to it is new. The leader ignores duplicates.
    ///
    /// Proposals from earlier terms are resent only once they are known to be lost.
    pub(crate) fn requeue(&self, term: u64) {
        let mut state = self.lock();
        let applied = state.applied.term();
        state.requeue_if(|forwarded_in| forwarded_in == term || forwarded_in < applied);
    }

    /// Returns whether a proposal forwarded before `term` is still in doubt. If so, nothing is
    /// forwarded in `term`.
    pub(crate) fn has_in_doubt_before(&self, term: u64) -> bool {
        self.lock().has_in_doubt_before(term)
    }

    /// Reads this machine's system clock.
    pub fn wall_clock(&self) -> UtcTime {
        UtcTime::from_nanos(self.clocks.read().wall)
    }

    /// Fails the proposals that have timed out, and submits a probe if one is needed. `has_leader`
    /// is whether a leader currently accepts proposals.
    pub(crate) fn expire(&self, has_leader: bool) {
        let now = self.clocks.raw();
        let mut state = self.lock();
        state.expire(now, has_leader, self.timing);

        self.publish_wait(&mut state);
        let needs_probe = state.failing_since.is_some() || !self.has_caught_up();
        if has_leader && needs_probe && state.pending.is_empty() {
            drop(state);
            self.submit_without_reply(&CommandBatch::default(), ANY_POLICY);
        }
    }

    /// Fails all pending proposals and rejects new ones, for shutdown.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.is_stopping = true;
        state.flush_coalesced();
        state.overdue.fail_all();

        for (_, pending) in core::mem::take(&mut state.pending) {
            let is_forwarded = pending.forwarded.is_some();
            let reason =
                if is_forwarded { SubmitError::UnknownOutcome } else { SubmitError::Stopping };
            pending.reply.fail(reason);
        }
        state.pending_bytes = 0;
        state.pending_callers = 0;
    }

    /// Returns whether `id` belongs to this incarnation and is pending or overdue.
    pub(crate) fn is_awaited(&self, id: &ProposalId) -> bool {
        if !self.is_local(id) {
            return false;
        }
        let state = self.lock();
        state.pending.contains_key(&id.sequence) || state.overdue.contains(id.sequence)
    }

    fn is_local(&self, id: &ProposalId) -> bool {
        id.node == self.node && id.incarnation == self.incarnation
    }

    /// Sends an applied batch's outcome to its callers. Ignores the batches of other nodes.
    pub(crate) fn complete_batch(
        &self,
        id: &ProposalId,
        outcome: Result<AppliedBatch, SubmitError>,
    ) {
        match self.remove_applied(id).map(|pending| pending.reply) {
            Some(Responder::Batch(callers) | Responder::LateOutcome(callers)) => {
                callers.complete(outcome)
            }
            None if self.is_local(id) => self.lock().overdue.complete(id.sequence, outcome),
            _ => {}
        }
    }

    /// Completes a batch that was skipped because it was resolved for another calendar window, or
    /// not under `policy`, the version in force.
    ///
    /// A waiting caller gets `StalePolicy` and resolves the batch again. A batch without a caller
    /// is resubmitted unchanged under `policy`.
    pub(crate) fn complete_stale(&self, id: &ProposalId, policy: u64) {
        match self.remove_applied(id) {
            Some(PendingProposal {
                reply: Responder::None,
                payload: ProposalPayload::Batch { body, .. },
                ..
            }) => {
                self.enqueue(
                    ProposalPayload::Batch { policy, body },
                    Responder::None,
                    BATCH_BYTES_MAX,
                );
            }
            Some(pending) => pending.reply.fail(SubmitError::StalePolicy),
            None => self.complete_batch(id, Err(SubmitError::StalePolicy)),
        }
    }

    /// Sends an applied change's outcome to its caller. Ignores the changes of other nodes.
    pub(crate) fn complete_change(
        &self,
        id: &ProposalId,
        outcome: Result<ChangeResult, ChangeRefusal>,
    ) {
        if let Some(PendingProposal { reply: Responder::Change(reply), .. }) =
            self.remove_applied(id)
        {
            // The send fails only if the caller has stopped waiting.
            let _ = reply.send(Ok(outcome));
        }
    }

    /// Removes a local proposal that has appeared in the log, and records that the log is making
    /// progress.
    fn remove_applied(&self, id: &ProposalId) -> Option<PendingProposal> {
        if !self.is_local(id) {
            return None;
        }

        let mut state = self.lock();
        let pending = state.remove(id.sequence)?;
        state.failing_since = None;
        // A change may overtake batches, so it does not prove that they are lost.
        if matches!(pending.payload, ProposalPayload::Batch { .. }) {
            state.last_applied = id.sequence;
        }
        self.publish_wait(&mut state);

        state.completed.count += pending.reply.caller_count();
        state.completed.submitted_at.get_or_insert(pending.submitted_at);
        state.completed.forwarded_at = pending.forwarded.map(|forwarded| forwarded.first_at);
        Some(pending)
    }

    /// Records when a timestamped entry arrived. If the leader fails now, the entry is applied only
    /// after the election, and cluster time must still count the time in between.
    pub(crate) fn record_received(&self, log_id: LogId) {
        self.lock().received = Some(ReceivedEntry { log_id, at: self.clocks.raw() });
    }

    /// Records an applied entry and its timestamp, if it has one. All proposals in the entry must
    /// have been completed first.
    pub(crate) fn record_applied(&self, log_id: LogId, now: Option<Now>) {
        let raw = self.clocks.raw();
        let mut state = self.lock();
        let term = log_id.leader_id.term;
        let is_new_term = state.applied.leader().is_none_or(|leader| leader.term < term);
        state.applied.log_id = Some(log_id);

        let CompletedProposals { count: answered, forwarded_at, submitted_at } =
            core::mem::take(&mut state.completed);
        if let Some(submitted_at) = submitted_at {
            self.applied_waits.add(raw.saturating_sub(submitted_at));
        }
        if let Some(forwarded_at) = forwarded_at {
            self.progress.record_caught_up();
            state.batch_delay.record(raw.saturating_sub(forwarded_at));
        }

        let pending = state.waiting();
        let awaits_callers =
            answered >= self.tuning.linger_proposals_min && were_all_in_entry(pending, answered);
        let wait = CallerWait { wanted: pending + answered, until: raw + LINGER_NANOS_MAX / 2 };
        state.caller_wait = awaits_callers.then_some(wait);

        if let Some(now) = now {
            let received = state.received.filter(|entry| entry.log_id == log_id);
            state.applied.now = now;
            state.applied.raw = received.map_or(raw, |entry| entry.at);
        }

        if is_new_term {
            state.requeue_if(|forwarded_in| forwarded_in < term);
        }
        if is_new_term || state.has_unsent() || state.caller_wait.is_some() {
            self.wake.notify_one();
        }
    }

    /// Records that a snapshot has replaced the state. The proposals that its entries may contain
    /// fail with `UnknownOutcome`.
    pub(crate) fn record_snapshot(&self, log_id: Option<LogId>, now: Now) {
        let raw = self.clocks.raw();
        let mut state = self.lock();
        let term_before = state.applied.term();
        state.applied = AppliedState { log_id, now, raw };
        let Some(last) = log_id else { return };

        state.overdue.fail_skipped(last);
        let is_skipped = |forwarded: Forwarded| forwarded.may_be_at_or_before(last);
        let skipped: Vec<u64> = state
            .pending
            .iter()
            .filter(|(_, pending)| pending.forwarded.is_some_and(is_skipped))
            .map(|(&sequence, _)| sequence)
            .collect();
        for sequence in skipped {
            state.fail(sequence, SubmitError::UnknownOutcome);
        }

        if term_before < last.leader_id.term {
            state.requeue_if(|forwarded_in| forwarded_in < last.leader_id.term);
        }
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests;
