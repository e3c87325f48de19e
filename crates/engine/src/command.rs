//! Commands, which are the only way to change the state, and their outcomes.

use super::charge::Amend;
use super::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use super::permit::{Permit, PermitId};
use super::quota::QuotaError;
use super::session::{IdempotencyKey, RequestId, SessionError};
use super::shares::{FlushWait, ShareHolderId, ShareHolderStep};
use super::store::ClearId;
use super::time::{Nanos, Now};

/// An input to the state machine.
///
/// Variable-length operands are stored in the command batch, in command order. A `charges` or
/// `bytes` field says how many belong to this command. An `id` is the request's idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Command {
    /// Applies all of its charges or none.
    Check {
        charges: u16,
        id: Option<RequestId>,
    },
    /// Applies `amend` to the counter of each charge.
    Amend {
        charges: u16,
        amend: Amend,
        id: Option<RequestId>,
    },
    /// Applies the batch's next reservation step.
    Reservation {
        charges: u16,
        id: Option<RequestId>,
    },
    /// Retracts one allow of the request `id`, because its caller was told otherwise. If no other
    /// allow remains, refunds the charges, ends the request's permit or reservation, and forgets
    /// `id`.
    Revoke {
        charges: u16,
        id: IdempotencyKey,
        /// Whether the log allowed that attempt as an idempotent replay.
        is_replay: bool,
    },
    Release(PermitId),
    /// Releases a permit whose connection has closed. The permit stays if a retry of the check `id`
    /// also received it.
    ReleaseOnClose {
        permit: PermitId,
        id: RequestId,
    },
    /// Renews a permit for the given time, or with `None` for its original lease.
    Renew(PermitId, Option<Nanos>),
    /// Runs encoded calls atomically on the Redis key store. Ignored once the store has applied
    /// effects.
    Call {
        bytes: u32,
        /// The maximum size of the store.
        bytes_max: u64,
    },
    /// Asks the leader to evaluate a Redis request, and to log [`Command::Effects`] in its place.
    /// Ignored if the leader does not replace it.
    Evaluate {
        bytes: u32,
        /// The maximum size of the store.
        bytes_max: u64,
    },
    /// Applies an encoded [`EffectsRecord`](crate::store::effects::EffectsRecord).
    Effects {
        bytes: u32,
    },
    /// Changes a node's quota shares, or flushes the charges that the node admitted from them.
    ShareHolder {
        charges: u16,
        /// The share holder that sends the command, or that the command is about.
        holder: ShareHolderId,
        /// The command's position among that holder's commands.
        sequence: u64,
        step: ShareHolderStep,
    },
    /// Applies encoded [`TotalsEvent`](crate::billing::totals::TotalsEvent)s.
    TotalsEvents {
        bytes: u32,
    },
    OpenSession {
        /// The requester. See [`Sessions::open`](crate::session::Sessions::open).
        owner: u64,
    },
}

impl Command {
    /// Returns the number of charges that accompany the command.
    pub fn charges(&self) -> usize {
        match *self {
            Self::Check { charges, .. }
            | Self::Amend { charges, .. }
            | Self::ShareHolder { charges, .. }
            | Self::Revoke { charges, .. }
            | Self::Reservation { charges, .. } => usize::from(charges),
            _ => 0,
        }
    }

    pub fn id(&self) -> Option<RequestId> {
        match *self {
            Self::Check { id, .. } | Self::Amend { id, .. } | Self::Reservation { id, .. } => id,
            _ => None,
        }
    }

    /// Returns the name that `log inspect` shows.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Check { .. } => "check",
            Self::Amend { .. } | Self::Revoke { .. } => "amend",
            Self::Release(_) | Self::ReleaseOnClose { .. } => "release",
            Self::Reservation { .. } => "reservation",
            Self::Renew(..) => "renew",
            Self::OpenSession { .. } => "session",
            Self::TotalsEvents { .. } => "totals",
            Self::Call { .. } | Self::Evaluate { .. } | Self::Effects { .. } => "redis",
            Self::ShareHolder { step, .. } => step.name(),
        }
    }

    /// Returns the command that releases a permit whose connection has closed. `id` identifies the
    /// check that acquired the permit.
    pub fn release_on_close(permit: PermitId, id: Option<RequestId>) -> Self {
        id.map_or(Self::Release(permit), |id| Self::ReleaseOnClose { permit, id })
    }
}

/// The result of applying a [`Command`]. The readings of its counters are stored separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Outcome {
    Decided(Decision),
    /// An idempotent replay, so nothing was charged again. A replayed check is allowed, with
    /// current readings, and with a permit if it still needs one.
    Replayed(Decision),
    Refused(Refusal),
    /// The number of counters that were amended.
    Amended(usize),
    /// A reservation was extended, settled or cancelled. Its receipt has the result.
    ReservationUpdated,
    /// The units of the released permit, or 0 if another connection also holds the permit.
    Released(u64),
    /// The permit's new lease, or `None` if the permit no longer holds any units.
    Renewed(Option<Nanos>),
    /// The requested lease is out of range.
    BadLease(QuotaError),
    /// The store ran calls or applied effects. Holds the id of the store's last clear. The replies
    /// are in the batch's `Outcomes`.
    StoreApplied(ClearId),
    /// The id of the new session.
    SessionOpened(u64),
    /// The idempotency key cannot be used. Nothing was charged.
    BadId(SessionError),
    /// Nothing was done, because share holders must flush first. Resubmit the command afterwards.
    AwaitingFlush(FlushWait),
    /// A share holder's command or a list of totals events was applied.
    Accepted,
    /// The command was a duplicate or out of order, its share holder is gone, or the store rejected
    /// it.
    Ignored,
}

pub(super) fn replayed_decision(
    now: Now,
    permit: Option<Permit>,
    readings: &[Reading],
) -> Decision {
    let verdict = Verdict::Allow;
    let delay = readings.iter().map(Reading::replay_delay).max().unwrap_or_default();
    Decision { verdict, binding: binding_index(verdict, readings), now, permit, delay }
}
