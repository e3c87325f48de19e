//! The list of pending [proposals]: their numbers, their order, and when each has waited too long.
//!
//! This file takes no lock and reads no clock. Its callers pass the [raw time].
//!
//! [proposals]: super::Proposals
//! [raw time]: crate::Clocks::raw

use std::collections::{BTreeMap, VecDeque};

use tollkeeper_engine::group::Undecided;
use tollkeeper_engine::time::Now;

use crate::timing::Timing;
use crate::timing::pace::{CallerWait, Pace};
use crate::timing::tuning::Tuning;
use crate::types::LogId;

use super::applied::AppliedState;
use super::bundle::Bundle;
use super::overdue::Overdue;
use super::pending::{Forwarded, Pending, ProposalPayload, Responder};

/// While there is a leader, an operator's change waits this many times as long for its outcome as a
/// check does. A slow disk or a large change may delay it, and no gateway waits for it.
const CHANGE_TIMEOUT_FACTOR: u64 = 20;

/// The proposals of this node that one entry has answered.
#[derive(Default)]
pub(super) struct Answered {
    pub(super) count: usize,
    /// When the last of them was first forwarded.
    pub(super) forwarded_at: Option<u64>,
    /// When the first of them was submitted.
    pub(super) submitted_at: Option<u64>,
}

/// An entry that has arrived from the leader.
#[derive(Clone, Copy)]
pub(super) struct ReceivedEntry {
    pub(super) log_id: LogId,
    /// When it arrived.
    pub(super) at: u64,
}

/// All that the lock of [`Proposals`](super::Proposals) protects.
pub(super) struct ProposalsState {
    pub(super) next_sequence: u64,
    /// By sequence number.
    pub(super) pending: BTreeMap<u64, Pending>,
    pub(super) pending_bytes: usize,
    pub(super) pending_callers: usize,
    /// The checks that will be the next pending proposal.
    pub(super) bundle: Bundle,
    pub(super) overdue: Overdue,
    /// The sequence number of the last proposal that was applied in time.
    pub(super) last_applied: u64,
    /// All pending proposals with a lower sequence number are requests of Redis clients.
    pub(super) only_redis_below: u64,
    /// Sequence numbers of the proposals to forward, in order. Some may have been answered since.
    pub(super) unsent: VecDeque<u64>,
    /// Bytes of the proposals that were submitted since one was last forwarded.
    pub(super) delayed_bytes: usize,
    /// How long proposals take from here to the leader and back.
    pub(super) pace: Pace,
    /// What the entry that is being applied has answered so far.
    pub(super) answered: Answered,
    /// While this wait lasts, small proposals do not wake the batcher.
    pub(super) caller_wait: Option<CallerWait>,
    pub(super) applied: AppliedState,
    /// The last entry with a time that this node has received.
    pub(super) received: Option<ReceivedEntry>,
    /// When this node last found that no leader takes proposals.
    pub(super) leaderless_at: Option<u64>,
    /// Since when every call of `Proposals::expire` has found that no leader takes proposals.
    pub(super) leaderless_since: Option<u64>,
    /// When the first proposal that timed out was submitted. An applied proposal clears it.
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
            bundle: Bundle::default(),
            overdue: Overdue::default(),
            last_applied: 0,
            only_redis_below: 0,
            unsent: VecDeque::new(),
            delayed_bytes: 0,
            pace: Pace::new(tuning),
            answered: Answered::default(),
            caller_wait: None,
            applied: AppliedState { log_id: None, now: Now::default(), raw: 0 },
            received: None,
            leaderless_at: None,
            leaderless_since: None,
            failing_since: None,
            is_stopping: false,
        }
    }

    /// Answers the proposals that have waited too long at `now`.
    pub(super) fn expire(&mut self, now: u64, has_leader: bool, timing: Timing) {
        if has_leader {
            self.leaderless_since = None;
        } else {
            self.leaderless_at = Some(now);
            self.leaderless_since.get_or_insert(now);
        }

        self.submit_bundle();
        let mut expired = Vec::new();
        let leaderless_max = timing.leaderless().as_nanos() as u64;
        let forwarded_max = timing.forwarded().as_nanos() as u64;
        for (&sequence, pending) in &self.pending {
            let age = now.saturating_sub(pending.submitted_at);
            // A leader that has only just come is not the reason why the proposal has waited.
            let had_leader = self.leaderless_at.is_none_or(|at| at < pending.submitted_at);
            let may_wait = has_leader && matches!(pending.reply, Responder::Change(_));
            let forwarded_max = forwarded_max * if may_wait { CHANGE_TIMEOUT_FACTOR } else { 1 };
            let reason = match pending.forwarded {
                None if now >= pending.deadline_at => Undecided::Late,
                None if age >= leaderless_max && had_leader => Undecided::Overloaded,
                None if age >= leaderless_max => Undecided::NoQuorum,
                Some(Forwarded { first_at, .. })
                    if now.saturating_sub(first_at) >= forwarded_max =>
                {
                    Undecided::Unknown
                }
                _ => continue,
            };
            expired.push((sequence, reason, pending.submitted_at));
        }

        for (sequence, reason, submitted_at) in expired {
            if reason == Undecided::Late {
                self.end_late(sequence, now);
                continue;
            }
            self.failing_since.get_or_insert(submitted_at);
            match self.remove(sequence) {
                Some(Pending {
                    reply: Responder::Followed(reply),
                    forwarded: Some(Forwarded { term, .. }),
                    ..
                }) => {
                    self.overdue.push(sequence, term, reply);
                }
                Some(pending) => pending.reply.refuse(reason),
                None => {}
            }
        }

        self.overdue.end_before_term(self.applied.term());
        if has_leader {
            self.overdue.end_passed(self.last_applied, now, leaderless_max);
        }
    }

    /// How many callers wait, also in the bundle.
    pub(super) fn waiting(&self) -> usize {
        self.pending_callers + self.bundle.callers.0.len()
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || self.bundle.opened_at.is_some()
    }

    /// Makes a pending proposal of the bundle, unless it is empty.
    pub(super) fn submit_bundle(&mut self) {
        let Some(opened_at) = self.bundle.opened_at.take() else { return };
        let Bundle { kind, group, callers, .. } = &mut self.bundle;
        let payload = ProposalPayload::of_group(group, kind.policy);
        let reply = Responder::of_group(core::mem::take(callers), kind.is_followed);
        group.clear();
        self.push(Pending::new(payload, reply, opened_at));
    }

    /// Gives a new proposal its sequence number.
    pub(super) fn push(&mut self, pending: Pending) {
        self.next_sequence += pending.reply.callers() as u64;
        let sequence = self.next_sequence - 1;
        self.insert(sequence, pending);
        self.unsent.push_back(sequence);
    }

    fn insert(&mut self, sequence: u64, pending: Pending) {
        self.pending_bytes += pending.payload.bytes();
        self.pending_callers += pending.reply.callers();
        self.pending.insert(sequence, pending);
    }

    /// See [`Pending::end_late`].
    pub(super) fn end_late(&mut self, sequence: u64, now: u64) {
        if let Some(rest) = self.remove(sequence).and_then(|pending| pending.end_late(now)) {
            self.insert(sequence, rest);
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) -> Option<Pending> {
        let pending = self.pending.remove(&sequence)?;
        self.pending_bytes -= pending.payload.bytes();
        self.pending_callers -= pending.reply.callers();
        debug_assert!(
            !self.pending.is_empty() || self.pending_bytes == 0,
            "bytes are counted for no proposal"
        );
        Some(pending)
    }

    pub(super) fn refuse(&mut self, sequence: u64, reason: Undecided) {
        if let Some(pending) = self.remove(sequence) {
            pending.reply.refuse(reason);
        }
    }

    /// See [`super::Proposals::has_doubts_before`].
    pub(super) fn has_doubts_before(&self, term: u64) -> bool {
        let has_applied_term = self.applied.leader().is_some_and(|leader| leader.term >= term);
        let is_earlier = |forwarded: Forwarded| forwarded.term < term;
        !has_applied_term
            && self.pending.values().any(|pending| pending.forwarded.is_some_and(is_earlier))
    }

    /// Rebuilds the list of unsent proposals: those that were never forwarded, and those that were
    /// forwarded in a term for which `is_lost` is true.
    pub(super) fn requeue_if(&mut self, is_lost: impl Fn(u64) -> bool) {
        let is_unsent =
            |pending: &Pending| pending.forwarded.is_none_or(|forwarded| is_lost(forwarded.term));
        let unsent = self.pending.iter().filter(|(_, pending)| is_unsent(pending));
        self.unsent = unsent.map(|(&sequence, _)| sequence).collect();
    }
}
