//! Commands, which are all that changes the state, and the outcome of each.
//!
//! See also [shares], [the store] and [flushes].
//!
//! [shares]: crate::shares::Share
//! [the store]: crate::store
//! [flushes]: crate::shares

use super::charge::Amend;
use super::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use super::permit::{Permit, PermitId};
use super::quota::QuotaError;
use super::session::{IdempotencyKey, RequestId, SessionError};
use super::shares::{FlushWait, ShareHolderId, ShareHolderStep};
use super::store::ClearId;
use super::time::{Nanos, Now};

/// What the engine performs for one request.
///
/// The operands of a command are in the lists of its [group](super::group). Each command takes "the
/// next" ones: those after the operands of the commands before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Makes the next charges of the group, all or none.
    Check {
        /// How many of the group's charges it takes.
        charges: u16,
        /// Identifies the request if the client sends it again.
        id: Option<RequestId>,
    },
    /// Amends the counters of the next charges.
    Amend {
        /// How many of the group's charges it takes.
        charges: u16,
        /// The change to make to each counter.
        amend: Amend,
        /// Identifies the request if the client sends it again.
        id: Option<RequestId>,
    },
    /// Takes the next step of the group, with the next charges.
    Reservation {
        /// How many of the group's charges it takes.
        charges: u16,
        /// Identifies the request if the client sends it again.
        id: Option<RequestId>,
    },
    /// Takes back one allow for the request with this id, because its caller was told otherwise. If
    /// there was no other, it refunds the next charges, ends the request's permit or reservation,
    /// and forgets the id.
    Revoke {
        /// How many of the group's charges it takes.
        charges: u16,
        /// The id of the request that was allowed.
        id: IdempotencyKey,
        /// Whether the log has allowed that try as a repeat.
        is_replay: bool,
    },
    /// Releases a permit.
    Release(PermitId),
    /// Releases a permit that was tied to a connection, which has closed. If the client has sent
    /// the check again, and another answer names the permit too, the permit stays.
    ReleaseOnClose {
        /// The permit that the connection had.
        permit: PermitId,
        /// The id of the check.
        id: RequestId,
    },
    /// Renews a permit, for this long or for as long as it was first given.
    Renew(PermitId, Option<Nanos>),
    /// Performs the next calls of the group on the store, with nothing between them. They are
    /// ignored once the store has applied effects.
    Call {
        /// The length of the encoded calls.
        bytes: u32,
        /// The most bytes that the store may hold.
        bytes_max: u64,
    },
    /// Asks the leader to evaluate the next bytes of the group as a request of Redis clients. It
    /// puts [`Command::Effects`] into the log in its place. If it does not, this is ignored.
    Evaluate {
        /// The length of the request.
        bytes: u32,
        /// The most bytes that the store may hold.
        bytes_max: u64,
    },
    /// Applies the next bytes of the group as a [record](super::store::effects::EffectsRecord).
    Effects {
        /// The length of the record.
        bytes: u32,
    },
    /// Changes what a node may answer from memory, or flushes the next charges, which it has
    /// admitted.
    ShareHolder {
        /// How many of the group's charges it takes.
        charges: u16,
        /// The [shareholder](super::shares) that sends the command, or that the command is about.
        holder: ShareHolderId,
        /// Its number among the commands of that shareholder.
        sequence: u64,
        /// The change to the registry.
        step: ShareHolderStep,
    },
    /// Acts on the next bytes of the group, which are [notes](super::billing::totals::TotalsEvent) about
    /// totals.
    TotalsEvents {
        /// The length of the encoded notes.
        bytes: u32,
    },
    /// Opens a session.
    OpenSession {
        /// Who asked for it, see [`Sessions::open`](super::session::Sessions::open).
        owner: u64,
    },
}

impl Command {
    /// How many of the group's charges belong to this command.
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

    /// Identifies the request if the client sends it again.
    pub fn id(&self) -> Option<RequestId> {
        match *self {
            Self::Check { id, .. } | Self::Amend { id, .. } | Self::Reservation { id, .. } => id,
            _ => None,
        }
    }

    /// The name under which `log inspect` shows the command.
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

    /// The command that gives up a permit whose connection has closed. `id` is the id of the check
    /// that got the permit.
    pub fn release_on_close(permit: PermitId, id: Option<RequestId>) -> Self {
        id.map_or(Self::Release(permit), |id| Self::ReleaseOnClose { permit, id })
    }
}

/// The outcome of a command. The readings of its counters are stored beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A check was decided.
    Decided(Decision),
    /// The request with this id was done before, and nothing was charged twice. If it was a check,
    /// it was allowed then; its readings are as of now. It has a permit if it still needs one.
    Replayed(Decision),
    /// The engine did not decide. Nothing was charged.
    Refused(Refusal),
    /// How many counters were amended.
    Amended(usize),
    /// A reservation was prolonged, settled or cancelled. Its receipt says what came of that.
    ReservationUpdated,
    /// A permit was released. This is how many units it had. 0 if another connection has it too.
    Released(u64),
    /// A permit was renewed for this time. `None`: it has nothing any more.
    Renewed(Option<Nanos>),
    /// The lease that the caller asked for is out of range.
    BadLease(QuotaError),
    /// The store has performed calls or applied effects, and this is its last clear. The replies
    /// are in [`Outcomes`](super::group::Outcomes).
    StoreApplied(ClearId),
    /// A session with this name was opened.
    SessionOpened(u64),
    /// The request id cannot be used. Nothing was charged.
    BadId(SessionError),
    /// Nothing was done, because shareholders must flush first. Submit the command again then.
    AwaitingFlush(FlushWait),
    /// A command of a shareholder took effect, or notes were taken.
    Accepted,
    /// The command came twice or out of order, its shareholder is gone, or the store did not take
    /// it.
    Ignored,
}

/// An earlier decision to allow, as it is reported now.
pub(super) fn replayed_decision(
    now: Now,
    permit: Option<Permit>,
    readings: &[Reading],
) -> Decision {
    let verdict = Verdict::Allow;
    let delay = readings.iter().map(Reading::replay_delay).max().unwrap_or_default();
    Decision { verdict, binding: binding_index(verdict, readings), now, permit, delay }
}
