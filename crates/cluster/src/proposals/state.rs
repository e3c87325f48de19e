//! The pending proposals in sequence order, and the rules for timing them out and resending them.
//!
//! This file takes no locks and reads no clock. Callers pass in the monotonic time.

use std::collections::{BTreeMap, VecDeque};

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::time::Now;

use crate::timing::Timing;
use crate::timing::batch_delay::{BatchDelay, CallerWait};
use crate::timing::tuning::Tuning;
use crate::types::LogId;

use super::applied::AppliedState;
use super::coalescing::CoalescedChecks;
use super::overdue::OverdueBatches;
use super::pending::{Forwarded, PendingProposal, ProposalPayload, Responder};

/// While there is a leader, an operator's change waits this many times as long for its outcome as a
/// check. A large change or a slow disk can delay it, and no gateway is waiting.
const CHANGE_TIMEOUT_FACTOR: u64 = 20;

/// A summary of the local proposals that one entry completed.
#[derive(Default)]
pub(super) struct CompletedProposals {
    /// The number of callers.
    pub(super) count: usize,
    /// When the last of the proposals was first forwarded.
    pub(super) forwarded_at: Option<u64>,
    /// When the first of the proposals was submitted.
    pub(super) submitted_at: Option<u64>,
}

/// A log entry and the time at which it arrived from the leader.
#[derive(Clone, Copy)]
pub(super) struct ReceivedEntry {
    pub(super) log_id: LogId,
    pub(super) at: u64,
}

/// The state behind the lock of `Proposals`.
pub(super) struct ProposalsState {
    pub(super) next_sequence: u64,
    /// Keyed by sequence number.
    pub(super) pending: BTreeMap<u64, PendingProposal>,
    pub(super) pending_bytes: usize,
    pub(super) pending_callers: usize,
    /// The checks that will form the next pending proposal.
    pub(super) coalesced: CoalescedChecks,
    pub(super) overdue: OverdueBatches,
    /// The sequence number of the last batch that was applied before it timed out.
    pub(super) last_applied: u64,
    /// All pending proposals below this sequence number are Redis requests or changes, so
    /// `publish_wait` can skip them.
    pub(super) no_checks_below: u64,
    /// The sequence numbers to forward, in order. Some may no longer be pending.
    pub(super) unsent: VecDeque<u64>,
    /// The bytes submitted since a proposal was last forwarded.
    pub(super) delayed_bytes: usize,
    /// Tracks the latency from forwarding a proposal to applying it.
    pub(super) batch_delay: BatchDelay,
    /// The proposals completed so far by the entry that is being applied.
    pub(super) completed: CompletedProposals,
    /// While this is set, small proposals do not wake the batcher.
    pub(super) caller_wait: Option<CallerWait>,
    pub(super) applied: AppliedState,
    /// The last timestamped entry that this node received.
    pub(super) received: Option<ReceivedEntry>,
    /// When this node last observed that no leader accepts proposals.
    pub(super) leaderless_at: Option<u64>,
    /// The start of the current period without a leader, as observed by `expire`.
    pub(super) leaderless_since: Option<u64>,
    /// When proposals were last held, because this node was catching up with the leader.
    pub(super) held_at: Option<u64>,
    /// The submission time of the first proposal that timed out. Cleared when a proposal is
    /// applied.
    pub(super) failing_since: Option<u64>,
    pub(super) is_stopping: bool,
}

impl ProposalsState {
    pub(super) fn new(tuning: &Tuning) -> Self {
        Self {
            next_sequence: 1,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            pending_callers: 0,
            coalesced: CoalescedChecks::default(),
            overdue: OverdueBatches::default(),
            last_applied: 0,
            no_checks_below: 0,
            unsent: VecDeque::new(),
            delayed_bytes: 0,
            batch_delay: BatchDelay::new(tuning),
            completed: CompletedProposals::default(),
            caller_wait: None,
            applied: AppliedState { log_id: None, now: Now::default(), raw: 0 },
            received: None,
            leaderless_at: None,
            leaderless_since: None,
            held_at: None,
            failing_since: None,
            is_stopping: false,
        }
    }

    /// Fails the proposals that have timed out by `now`, or moves them to `overdue`.
    pub(super) fn expire(&mut self, now: u64, has_leader: bool, timing: Timing) {
        if has_leader {
            self.leaderless_since = None;
        } else {
            self.leaderless_at = Some(now);
            self.leaderless_since.get_or_insert(now);
        }

        self.flush_coalesced();
        let mut expired = Vec::new();
        let leaderless_max = timing.leader_wait().as_nanos() as u64;
        let forwarded_max = timing.proposal_timeout().as_nanos() as u64;
        for (&sequence, pending) in &self.pending {
            let age = now.saturating_sub(pending.submitted_at);
            // Do not report overload if the proposal spent part of its wait without a leader.
            let had_leader = self.leaderless_at.is_none_or(|at| at < pending.submitted_at);
            let may_wait = has_leader && matches!(pending.reply, Responder::Change(_));
            let forwarded_max = forwarded_max * if may_wait { CHANGE_TIMEOUT_FACTOR } else { 1 };
            let was_held = self.held_at >= Some(pending.submitted_at);
            let reason = match pending.forwarded {
                None if now >= pending.deadline_at => SubmitError::DeadlineExceeded,
                None if was_held && has_leader && age < forwarded_max => continue,
                None if was_held && age >= leaderless_max => SubmitError::NoQuorum,
                None if age >= leaderless_max && had_leader => SubmitError::Overloaded,
                None if age >= leaderless_max => SubmitError::NoQuorum,
                Some(Forwarded { first_at, .. })
                    if now.saturating_sub(first_at) >= forwarded_max =>
                {
                    SubmitError::UnknownOutcome
                }
                // Holding a proposal must not extend its caller's longest wait.
                Some(_) if was_held && age >= leaderless_max + forwarded_max => {
                    SubmitError::UnknownOutcome
                }
                _ => continue,
            };
            expired.push((sequence, reason, pending.submitted_at));
        }

        for (sequence, reason, submitted_at) in expired {
            if reason == SubmitError::DeadlineExceeded {
                self.expire_callers(sequence, now);
                continue;
            }
            self.failing_since.get_or_insert(submitted_at);
            match self.remove(sequence) {
                Some(PendingProposal {
                    reply: Responder::LateOutcome(reply),
                    forwarded: Some(forwarded),
                    ..
                }) => {
                    self.overdue.push(sequence, forwarded, reply);
                }
                Some(pending) => pending.reply.fail(reason),
                None => {}
            }
        }

        self.overdue.fail_before_term(self.applied.term());
        if has_leader {
            self.overdue.fail_overtaken(self.last_applied, now, leaderless_max);
        }
    }

    /// Returns the number of waiting callers, including those in the open coalesced batch.
    pub(super) fn waiting(&self) -> usize {
        self.pending_callers + self.coalesced.callers.0.len()
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || self.coalesced.opened_at.is_some()
    }

    /// Turns the open coalesced batch into a pending proposal, unless it is empty.
    pub(super) fn flush_coalesced(&mut self) {
        let Some(opened_at) = self.coalesced.opened_at.take() else { return };
        let CoalescedChecks { key, batch, callers, .. } = &mut self.coalesced;
        let payload = ProposalPayload::from_batch(batch, key.policy);
        let reply = Responder::for_batch(core::mem::take(callers), key.wants_late_outcomes);
        batch.clear();
        self.push(PendingProposal::new(payload, reply, opened_at));
    }

    /// Queues a new proposal, and consumes one sequence number for each of its callers.
    pub(super) fn push(&mut self, pending: PendingProposal) {
        self.next_sequence += pending.reply.caller_count() as u64;
        let sequence = self.next_sequence - 1;
        self.insert(sequence, pending);
        self.unsent.push_back(sequence);
    }

    fn insert(&mut self, sequence: u64, pending: PendingProposal) {
        self.pending_bytes += pending.payload.bytes();
        self.pending_callers += pending.reply.caller_count();
        self.pending.insert(sequence, pending);
    }

    /// Fails a proposal's callers whose deadline has passed, and keeps the rest pending.
    pub(super) fn expire_callers(&mut self, sequence: u64, now: u64) {
        if let Some(rest) = self.remove(sequence).and_then(|pending| pending.expire(now)) {
            self.insert(sequence, rest);
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) -> Option<PendingProposal> {
        let pending = self.pending.remove(&sequence)?;
        self.pending_bytes -= pending.payload.bytes();
        self.pending_callers -= pending.reply.caller_count();
        debug_assert!(
            !self.pending.is_empty() || self.pending_bytes == 0,
            "bytes are counted for no proposal"
        );
        Some(pending)
    }

    pub(super) fn fail(&mut self, sequence: u64, reason: SubmitError) {
        if let Some(pending) = self.remove(sequence) {
            pending.reply.fail(reason);
        }
    }

    pub(super) fn has_in_doubt_before(&self, term: u64) -> bool {
        let has_applied_term = self.applied.leader().is_some_and(|leader| leader.term >= term);
        let is_earlier = |forwarded: Forwarded| forwarded.term < term;
        !has_applied_term
            && self.pending.values().any(|pending| pending.forwarded.is_some_and(is_earlier))
    }

    /// Rebuilds `unsent` from the proposals that were never forwarded, or were forwarded in a term
    /// for which `is_lost` returns true.
    pub(super) fn requeue_if(&mut self, is_lost: impl Fn(u64) -> bool) {
        let is_unsent = |pending: &PendingProposal| {
            pending.forwarded.is_none_or(|forwarded| is_lost(forwarded.term))
        };
        let unsent = self.pending.iter().filter(|(_, pending)| is_unsent(pending));
        self.unsent = unsent.map(|(&sequence, _)| sequence).collect();
    }
}
