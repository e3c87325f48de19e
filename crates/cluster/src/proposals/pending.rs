//! A pending proposal: its payload, who waits for it, and whether a leader may have it.

use bytes::Bytes;
use tokio::sync::oneshot;
use tollkeeper_engine::batch::{ANY_POLICY, CommandBatch, SubmitError};
use tollkeeper_policy::ChangeResult;

use crate::formats::entry::{decode_batch, encode_batch};
use crate::host::ChangeRefusal;
use crate::types::LogId;

use super::callers::Callers;

/// The prefix of an empty encoded batch. The encoding starts with the number of records.
const NO_COMMANDS: [u8; 4] = 0_u32.to_le_bytes();

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProposalPayload {
    Batch {
        /// The policy version that the batch was resolved under.
        policy: u64,
        /// The encoded batch.
        body: Bytes,
    },
    /// A change to the policy, overrides or identities.
    Change(Bytes),
}

impl ProposalPayload {
    pub(super) fn from_batch(batch: &CommandBatch, policy: u64) -> Self {
        Self::Batch { policy, body: encode_batch(batch) }
    }

    /// Returns whether the leader queues the proposal as it would a check. Changes and Redis
    /// requests have queues of their own.
    pub(super) fn is_queued_with_checks(&self) -> bool {
        match self {
            // Redis requests are valid under any policy version. So is a probe, but a probe has no
            // commands.
            Self::Batch { policy, body } => *policy != ANY_POLICY || body.starts_with(&NO_COMMANDS),
            Self::Change(_) => false,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Batch { body, .. } => body.len(),
            Self::Change(change) => change.len(),
        }
    }
}

/// The recipient of a proposal's outcome.
pub(super) enum Responder {
    Batch(Callers),
    /// Callers that keep waiting after the proposal times out in doubt. See
    /// [`CommandBatch::wants_late_outcomes`].
    LateOutcome(Callers),
    Change(oneshot::Sender<Result<Result<ChangeResult, ChangeRefusal>, SubmitError>>),
    /// No caller waits for the outcome.
    None,
}

impl Responder {
    pub(super) fn for_batch(callers: Callers, is_followed: bool) -> Self {
        if is_followed { Self::LateOutcome(callers) } else { Self::Batch(callers) }
    }

    /// Returns how many submissions the proposal represents.
    pub(super) fn caller_count(&self) -> usize {
        match self {
            Self::Batch(callers) | Self::LateOutcome(callers) => callers.0.len(),
            Self::Change(_) | Self::None => 1,
        }
    }

    pub(super) fn fail(self, reason: SubmitError) {
        match self {
            Self::Batch(callers) | Self::LateOutcome(callers) => callers.complete(Err(reason)),
            Self::Change(reply) => _ = reply.send(Err(reason)),
            Self::None => {}
        }
    }
}

/// A proposal that awaits its outcome. Times are nanoseconds on the monotonic clock.
pub(super) struct PendingProposal {
    pub(super) payload: ProposalPayload,
    pub(super) reply: Responder,
    pub(super) submitted_at: u64,
    /// The earliest deadline among the callers, or `u64::MAX` if none has one.
    pub(super) deadline_at: u64,
    pub(super) forwarded: Option<Forwarded>,
}

/// A record that a leader may have received the proposal.
#[derive(Clone, Copy)]
pub(super) struct Forwarded {
    /// The term in which the proposal was last forwarded.
    pub(super) term: u64,
    /// When the proposal was first forwarded.
    pub(super) first_at: u64,
    /// A log index that was committed before the proposal was first forwarded in `term`.
    pub(super) committed: u64,
}

impl Forwarded {
    /// Returns whether the committed entry `last`, or an earlier entry, may contain the proposal.
    pub(super) fn may_be_at_or_before(self, last: LogId) -> bool {
        self.term <= last.leader_id.term && self.committed < last.index
    }
}

impl PendingProposal {
    pub(super) fn new(payload: ProposalPayload, reply: Responder, submitted_at: u64) -> Self {
        let deadline_at = match &reply {
            Responder::Batch(callers) | Responder::LateOutcome(callers) => callers.deadline_at(),
            Responder::Change(_) | Responder::None => u64::MAX,
        };
        Self { payload, reply, submitted_at, deadline_at, forwarded: None }
    }

    /// Fails the callers whose deadline has passed, and returns a proposal for the remaining
    /// callers, if any. The proposal must not have been forwarded.
    #[cold]
    pub(super) fn expire(mut self, now: u64) -> Option<Self> {
        debug_assert!(self.forwarded.is_none(), "a leader may have the late commands");
        let mut batch = CommandBatch::default();
        if let Responder::Batch(callers) | Responder::LateOutcome(callers) = &mut self.reply
            && callers.0.iter().any(|caller| now < caller.deadline_at)
            && let ProposalPayload::Batch { policy, body } = self.payload
            && decode_batch(body, &mut batch).is_ok()
        {
            let payload = ProposalPayload::from_batch(&callers.expire(&batch, now), policy);
            return Some(Self::new(payload, self.reply, self.submitted_at));
        }

        self.reply.fail(SubmitError::DeadlineExceeded);
        None
    }
}
