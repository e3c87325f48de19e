//! The proposals of this node that have no outcome yet.
//!
//! A caller at this node submits a [proposal](Proposals) to the log. The node keeps it here until
//! it applies the entry that contains it, and then answers the caller. So an answer never has to
//! travel back from the leader. Each wait ends:
//!
//! | answer | when | charged |
//! | --- | --- | --- |
//! | the outcome | this node applied the entry | as the outcome says |
//! | `StalePolicy` | it applied the entry, but another policy was in force | no |
//! | `Late` | the caller's deadline passed before a leader took the proposal | no |
//! | `NoQuorum` | it waited for [`Timing::leader_wait`], at least partly without a leader | no |
//! | `Overloaded` | too much waits here, or at the leader | no |
//! | `Stopping` | the node stops, and no leader took the proposal | no |
//! | `UnknownOutcome` | a leader took it, and this node cannot know what happened | perhaps |
//!
//! **After a start, or once a proposal has timed out**, the node submits an empty group, a *probe*,
//! whenever nothing else waits. Until it has applied a proposal of its own again, its [`LogHealth`]
//! counts from the wait that timed out. So no caller has to wait to find out whether the log is
//! back.
//!
//! **If the leader dies**, a forwarded proposal may be in the log or lost. All entries of a term
//! come before those of the next one. So when this node applies an entry of a newer term, every
//! proposal that it forwarded in an older term and has not seen in the log is lost, and was not
//! charged. The node then forwards it to the new leader. Until then, it forwards nothing new: a
//! leader takes the proposals of a node only in the order of their sequence numbers.
//!
//! **A followed group** is one whose outcome still matters after its client has had an answer. It
//! gets no `UnknownOutcome` for being late, but waits on in `overdue`.
//!
//! A group is *resolved* by a version of the policy: that version has turned its requests into
//! charges on counters. A forwarded proposal is *in doubt* until this node knows whether it is in
//! the log. All points in time of type `u64` here are [raw time].
//!
//! [raw time]: crate::Clocks::raw

mod progress;

mod applied;
mod callers;
mod coalescing;
mod overdue;
mod pending;
mod state;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tollkeeper_engine::batch::{
    ANY_POLICY, AppliedBatch, COMMANDS_MAX, Command, CommandBatch, LogHealth, SubmitError,
};
use tollkeeper_engine::charge::CHARGES_MAX;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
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

/// The most callers that wait at one node. More are refused at once.
pub(crate) const PENDING_MAX: usize = 16_384;

/// The most bytes of proposals that wait at one node.
pub(crate) const PENDING_BYTES_MAX: usize = 64 << 20;

/// The pending proposals of this node, and how far it has applied the log.
///
/// A *proposal* is a group of commands, or an operator's change, on its way into the log.
///
/// Three parties share it: callers submit from any thread, the batcher forwards, and the state
/// machine answers. The state machine answers the proposals of an entry before it notes the entry
/// as applied. So a proposal that is still pending when a newer term is noted is in no entry of the
/// older ones.
pub struct Proposals {
    node: u64,
    incarnation: u64,
    /// [`PENDING_BYTES_MAX`], or less if a member has little memory.
    pub(crate) pending_bytes_max: AtomicUsize,
    clocks: Arc<dyn Clocks>,
    timing: Timing,
    tuning: Tuning,
    state: Mutex<ProposalsState>,
    progress: Progress,
    /// How long the oldest proposal of each applied entry has waited.
    pub(crate) applied_waits: Average,
    /// Wakes the batcher, when there may be something to forward or to propose.
    pub wake: Notify,
}

impl Proposals {
    /// The number that distinguishes this run of the node from others.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Starts without proposals. `incarnation` distinguishes this run of the node from earlier
    /// ones.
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
            applied_waits: Average::default(),
            wake: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ProposalsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of this node, which is part of the id of each of its proposals.
    pub fn node(&self) -> u64 {
        self.node
    }

    /// An id for a group that the leader makes itself, and for which nobody waits here.
    pub(crate) fn new_id(&self) -> ProposalId {
        let mut state = self.lock();
        let sequence = state.next_sequence;
        state.next_sequence += 1;
        ProposalId { node: self.node, incarnation: self.incarnation, sequence }
    }

    /// How long this node waits for others.
    pub(crate) fn timing(&self) -> Timing {
        self.timing
    }

    /// The thresholds of this node.
    pub(crate) fn tuning(&self) -> &Tuning {
        &self.tuning
    }

    /// How far this node has applied the log.
    pub fn applied(&self) -> AppliedState {
        self.lock().applied
    }

    /// Whether a proposal that is submitted now is likely to be applied, and `within` this time.
    #[inline]
    pub fn log_health(&self, within: Option<Nanos>) -> LogHealth {
        self.progress.log_health(|| self.clocks.raw(), within, self.timing)
    }

    /// Whether this node has applied a proposal of this run.
    pub fn has_caught_up(&self) -> bool {
        self.progress.has_caught_up()
    }

    /// Tells the threads of frontends how long this node has waited.
    ///
    /// Requests of Redis clients count only once they have failed. They may wait for a long script,
    /// which says nothing about the log.
    fn publish_wait(&self, state: &mut ProposalsState) {
        let mut unseen = state.pending.range(state.only_redis_below..);
        let oldest = unseen.find(|(_, pending)| !pending.payload.is_for_redis());
        state.only_redis_below = oldest.map_or(state.next_sequence, |(sequence, _)| *sequence);

        let oldest = oldest.map(|(_, pending)| pending.submitted_at).or(state.coalesced.opened_at);
        let waits = [oldest, state.failing_since, state.leaderless_since];
        let since = waits.into_iter().flatten().min();
        // If the leader was missing at any moment of this wait, callers are told that there is no
        // quorum, and not that the log is slow. That stays so until the wait ends.
        let had_leader_throughout = state.leaderless_at < since;
        self.progress.record_wait(since, had_leader_throughout);
    }

    /// How many callers wait for their outcome.
    pub fn waiting(&self) -> usize {
        self.lock().waiting()
    }

    /// The longest wait, in nanoseconds, of a proposal that was applied since the last call, or
    /// that still waits.
    pub(crate) fn take_longest_wait(&self) -> Option<u64> {
        let raw = self.clocks.raw();
        let mut state = self.lock();
        let oldest = state.pending.values().next().map(|pending| pending.submitted_at);
        oldest.map(|at| raw.saturating_sub(at)).max(state.batch_delay.take_longest())
    }

    /// Submits a group of commands that was resolved by this version of the policy. If no leader
    /// has taken it `deadline_nanos` from now, the answer is `Late`.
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

    /// Like [`Proposals::submit`], for a caller that waits already.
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
        if let Some(reason) = self.rejection_reason(&state, bytes) {
            return Callers(vec![caller]).complete(Err(reason));
        }
        if !state.coalesced.accepts(batch, kind, now) {
            state.flush_coalesced();
        }
        state.coalesced.push(batch, kind, caller, now);
        self.wake_batcher(state, bytes, now);
    }

    /// Like [`Proposals::submit`], but nobody waits for the outcome. The group must have no
    /// charges, so that it means the same under every policy.
    pub fn submit_without_reply(&self, batch: &CommandBatch, policy: u64) {
        self.enqueue_batch(batch, policy, Responder::None);
    }

    fn enqueue_batch(&self, batch: &CommandBatch, policy: u64, reply: Responder) {
        // All nodes would skip a group that exceeds these limits.
        let is_too_long = |command: &Command| command.charges() > CHARGES_MAX;
        if batch.commands.len() > COMMANDS_MAX || batch.commands.iter().any(is_too_long) {
            return reply.fail(SubmitError::Overloaded);
        }

        self.enqueue(ProposalPayload::from_batch(batch, policy), reply, BATCH_BYTES_MAX);
    }

    /// Submits a change of the policy, of overrides or of identities.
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
        if let Some(reason) = self.rejection_reason(&state, bytes) {
            return reply.fail(reason);
        }
        if bytes > bytes_max {
            return reply.fail(SubmitError::Overloaded);
        }

        state.flush_coalesced();
        state.push(PendingProposal::new(payload, reply, now));
        self.wake_batcher(state, bytes, now);
    }

    /// Why no further caller may submit so many bytes.
    fn rejection_reason(&self, state: &ProposalsState, bytes: usize) -> Option<SubmitError> {
        if state.is_stopping {
            return Some(SubmitError::Stopping);
        }
        let is_full = state.waiting() >= PENDING_MAX
            || state.pending_bytes + bytes > self.pending_bytes_max.load(Ordering::Relaxed);
        is_full.then_some(SubmitError::Overloaded)
    }

    /// Wakes the batcher for what a caller has just submitted, unless that should wait for more.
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
        // An entry that is on its way wakes the batcher soon enough.
        let has_unapplied_entry = state.received.map(|entry| entry.log_id) > state.applied.log_id;
        let awaits_entry = has_unapplied_entry && state.pending.len() > state.unsent.len();
        let is_delayed = (awaits_entry || state.caller_wait.is_some())
            && state.batch_delay.should_delay(state.delayed_bytes);
        drop(state);
        if !is_delayed {
            self.wake.notify_one();
        }
    }

    /// The raw time at which the batcher must look for proposals that did not wake it. If that is
    /// `raw` or earlier, the wait ends here.
    pub(crate) fn batch_delay_until(&self, raw: u64) -> Option<u64> {
        let mut state = self.lock();
        if state.caller_wait.take_if(|wait| wait.until <= raw).is_some() && state.has_unsent() {
            self.wake.notify_one();
        }
        state.caller_wait.map(|wait| wait.until)
    }

    /// Notes that this node has written entries. The leader makes the next one as soon as it hears
    /// of that, so this is the moment to forward what waits.
    pub(crate) fn record_written(&self) {
        if self.lock().has_unsent() {
            self.wake.notify_one();
        }
    }

    /// Takes the next proposal for the leader of `term`, if `fits` accepts its size. Answers those
    /// whose deadline has passed.
    ///
    /// Returns `None` while proposals that were forwarded in earlier terms are in doubt,
    /// because they may have to go first.
    pub(crate) fn next_to_forward(
        &self,
        term: u64,
        fits: impl Fn(usize) -> bool,
    ) -> Option<(ProposalId, ProposalPayload)> {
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
            let first_at = pending.forwarded.map_or(now, |forwarded| forwarded.first_at);
            pending.forwarded = Some(Forwarded { term, first_at });
            let id = ProposalId { node: self.node, incarnation: self.incarnation, sequence };
            return Some((id, pending.payload.clone()));
        }
        None
    }

    /// Takes proposals back that this node took as the leader and put into no entry. They wait as
    /// if they had never been forwarded.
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

    /// Forwards again what was forwarded in `term`, because the leader or the connection to it is
    /// new. The leader ignores what it has. Proposals of earlier terms are forwarded again only
    /// once they are known to be lost.
    pub(crate) fn requeue(&self, term: u64) {
        let mut state = self.lock();
        let applied = state.applied.term();
        state.requeue_if(|forwarded_in| forwarded_in == term || forwarded_in < applied);
    }

    /// Whether proposals that this node forwarded before `term` are still in doubt. Nothing is
    /// forwarded in `term` until this node knows whether they are in the log.
    pub(crate) fn has_in_doubt_before(&self, term: u64) -> bool {
        self.lock().has_in_doubt_before(term)
    }

    /// What this machine's wall clock shows.
    pub fn wall_clock(&self) -> UtcTime {
        UtcTime::from_nanos(self.clocks.read().wall)
    }

    /// Answers all proposals that have waited too long. `has_leader` says whether there is a leader
    /// that takes proposals now.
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

    /// Answers all proposals, and refuses new ones, because the node stops.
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

    /// Whether a proposal is of this run of this node and still pending.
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

    /// Answers the caller of a group that this node has applied. Ignores the groups of other nodes.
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

    /// A group was not performed, because `policy` is in force and the group is of another one. The
    /// caller resolves it again. If nobody waits for the group, it is submitted again as it is.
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

    /// Answers the caller of a change that this node has applied. Ignores the changes of other
    /// nodes.
    pub(crate) fn complete_change(
        &self,
        id: &ProposalId,
        outcome: Result<ChangeResult, ChangeRefusal>,
    ) {
        if let Some(PendingProposal { reply: Responder::Change(reply), .. }) =
            self.remove_applied(id)
        {
            // The caller may have gone.
            let _ = reply.send(Ok(outcome));
        }
    }

    /// Removes a proposal that this node has found in the log, and notes that the log works.
    fn remove_applied(&self, id: &ProposalId) -> Option<PendingProposal> {
        if !self.is_local(id) {
            return None;
        }

        let mut state = self.lock();
        let pending = state.remove(id.sequence)?;
        state.failing_since = None;
        state.last_applied = id.sequence;
        self.publish_wait(&mut state);

        state.completed.count += pending.reply.callers();
        state.completed.submitted_at.get_or_insert(pending.submitted_at);
        state.completed.forwarded_at = pending.forwarded.map(|forwarded| forwarded.first_at);
        Some(pending)
    }

    /// Notes that an entry with a time has arrived. If the leader dies now, this node applies it
    /// only after the election, and the time until then must not be lost.
    pub(crate) fn record_received(&self, log_id: LogId) {
        self.lock().received = Some(ReceivedEntry { log_id, at: self.clocks.raw() });
    }

    /// Notes that this node has applied an entry, and its time if it has one. All proposals in the
    /// entry must be answered before.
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

    /// Notes that a snapshot replaced the state. The entries that it covers may have contained
    /// forwarded proposals, so their outcome is unknown.
    pub(crate) fn record_snapshot(&self, log_id: Option<LogId>, now: Now) {
        let raw = self.clocks.raw();
        let mut state = self.lock();
        state.applied = AppliedState { log_id, now, raw };
        state.overdue.fail_all();

        let forwarded: Vec<u64> = state
            .pending
            .iter()
            .filter(|(_, pending)| pending.forwarded.is_some())
            .map(|(&sequence, _)| sequence)
            .collect();
        for sequence in forwarded {
            state.fail(sequence, SubmitError::UnknownOutcome);
        }
    }
}

#[cfg(test)]
mod tests;
