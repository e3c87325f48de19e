//! One [proposal](super::Proposals) that waits for its outcome.

use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use tollkeeper_engine::batch::{ANY_POLICY, CommandBatch, SubmitError};
use tollkeeper_policy::ChangeResult;

use crate::formats::entry::{decode_batch, encode_batch};
use crate::host::ChangeRefusal;

use super::callers::Callers;

/// An encoded group begins with the number of its commands. These bytes say that it has none.
const NO_COMMANDS: [u8; 4] = 0_u32.to_le_bytes();

/// What a caller submits to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProposalPayload {
    /// A group of commands.
    Batch {
        /// The version of the policy by which it was resolved.
        policy: u64,
        /// The encoded group.
        body: Bytes,
    },
    /// A change of the policy, of overrides or of identities.
    Change(Bytes),
}

impl ProposalPayload {
    pub(super) fn from_batch(batch: &CommandBatch, policy: u64) -> Self {
        let mut body = BytesMut::new();
        encode_batch(batch, &mut body);
        Self::Batch { policy, body: body.freeze() }
    }

    /// Whether it is a request of Redis clients. Such a group is valid under any policy. So is a
    /// [probe](super), but that has no command.
    pub(super) fn is_for_redis(&self) -> bool {
        matches!(self, Self::Batch { policy: ANY_POLICY, body } if !body.starts_with(&NO_COMMANDS))
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Batch { body, .. } => body.len(),
            Self::Change(change) => change.len(),
        }
    }
}

/// How to answer the caller.
pub(super) enum Responder {
    Batch(Callers),
    /// See [`Group::wants_late_outcomes`].
    LateOutcome(Callers),
    Change(oneshot::Sender<Result<Result<ChangeResult, ChangeRefusal>, SubmitError>>),
    /// The caller does not wait for an answer.
    None,
}

impl Responder {
    pub(super) fn for_batch(callers: Callers, is_followed: bool) -> Self {
        if is_followed { Self::LateOutcome(callers) } else { Self::Batch(callers) }
    }

    /// How many submissions it stands for.
    pub(super) fn callers(&self) -> usize {
        match self {
            Self::Batch(callers) | Self::LateOutcome(callers) => callers.0.len(),
            Self::Change(_) | Self::None => 1,
        }
    }

    pub(super) fn fail(self, reason: SubmitError) {
        // The caller may have gone.
        match self {
            Self::Batch(callers) | Self::LateOutcome(callers) => callers.complete(Err(reason)),
            Self::Change(reply) => _ = reply.send(Err(reason)),
            Self::None => {}
        }
    }
}

/// A proposal that waits for its outcome. Its times are those of the raw clock.
pub(super) struct PendingProposal {
    pub(super) payload: ProposalPayload,
    pub(super) reply: Responder,
    pub(super) submitted_at: u64,
    /// The earliest deadline of its callers.
    pub(super) deadline_at: u64,
    pub(super) forwarded: Option<Forwarded>,
}

/// A leader has taken the proposal, or may have.
#[derive(Clone, Copy)]
pub(super) struct Forwarded {
    /// The term of the last leader to which it was forwarded.
    pub(super) term: u64,
    /// When it was forwarded first.
    pub(super) first_at: u64,
}

impl PendingProposal {
    pub(super) fn new(payload: ProposalPayload, reply: Responder, submitted_at: u64) -> Self {
        let deadline_at = match &reply {
            Responder::Batch(callers) | Responder::LateOutcome(callers) => callers.deadline_at(),
            Responder::Change(_) | Responder::None => u64::MAX,
        };
        Self { payload, reply, submitted_at, deadline_at, forwarded: None }
    }

    /// Answers the callers whose deadline has passed. Returns the proposal of the others, if any.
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
