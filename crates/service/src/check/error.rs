//! The errors that a request can end with, and their status codes.

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::session::SessionError;
use tollkeeper_policy::{Handle, ResolveError};

use crate::operator::change_queue::{NoCapacity, NotSaved};

/// The reason that a request got no decision.
///
/// Nothing was charged, unless the error is [`SubmitError::UnknownOutcome`]. A prefix in a
/// variant's description says who must act.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum CheckError {
    /// Caller: the request's attributes or costs do not fit the policy.
    #[error("the request does not fit the policy")]
    Resolve(ResolveError),
    /// The engine refused the request.
    #[error(transparent)]
    Refused(Refusal),
    /// The cluster did not decide the request.
    #[error("{}", .0.describe())]
    Undecided(SubmitError),
    /// There is no quorum, and an operator's outage override fails closed.
    #[error("the cluster has no majority, and an operator has closed the API")]
    DeniedByOutageOverride,
    /// Caller: the reservation or permit belongs to an API that the principal may not use.
    #[error("the reservation or permit belongs to an API that this principal may not use")]
    OtherApi,
    /// The node is shutting down while the response is parked. The request stays charged to its
    /// buckets.
    #[error("the node is stopping before the request's turn")]
    StoppedWhileParked,
    /// Developers: the policy changed while the request waited, and the handle with this number now
    /// expects different values.
    #[error("{}", SubmitError::StalePolicy.describe())]
    StaleHandle(u32),
    /// Caller: the idempotency key cannot be used, for example because it is too old or its session
    /// is unknown.
    #[error(transparent)]
    BadId(SessionError),
    /// Operator: counters are being set faster than they can be saved, or the disk is full.
    #[error(transparent)]
    TooManyChanges(NoCapacity),
    /// Operator: the counter was set, but could not be saved to disk.
    #[error(transparent)]
    NotSaved(NotSaved),
}

impl CheckError {
    /// Returns the name of the error code in `SPEC.md`.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Resolve(ResolveError::BadAttribute { .. }) => "BAD_ATTRIBUTE",
            Self::Resolve(ResolveError::CostTooLarge { .. }) => "BAD_COST",
            Self::Resolve(ResolveError::TooManyLimits { .. }) => "TOO_MANY_ITEMS",
            Self::Resolve(ResolveError::UnknownPayer { .. } | ResolveError::LimitOff) => {
                "BAD_LIMIT"
            }
            Self::Refused(Refusal::TableFull { .. } | Refusal::TooManyReservations) => "TABLE_FULL",
            Self::Refused(Refusal::TooManyCharges { .. }) => "TOO_MANY_ITEMS",
            Self::Refused(Refusal::ConflictingQuotas | Refusal::BadLease { .. }) => "BAD_LIMIT",
            Self::Refused(
                Refusal::PermitsCannotBeSet { .. }
                | Refusal::BalanceCannotBeSet
                | Refusal::NoGrant
                | Refusal::UnknownMeter,
            ) => "BAD_COST",
            Self::Refused(Refusal::ReservationEnded) => "RESERVATION_ENDED",
            Self::Undecided(SubmitError::UnsupportedByMember) => "UNSUPPORTED_OP",
            Self::Refused(Refusal::HorizonPassed | Refusal::WindowPassed) => "INTERNAL",
            Self::Undecided(SubmitError::NoQuorum) | Self::DeniedByOutageOverride => "NO_QUORUM",
            Self::Undecided(SubmitError::UnknownOutcome) => "UNKNOWN_OUTCOME",
            Self::Undecided(
                SubmitError::StalePolicy | SubmitError::Overloaded | SubmitError::SlowLog,
            ) => "OVERLOADED",
            Self::Undecided(SubmitError::DeadlineExceeded) => "DEADLINE_EXCEEDED",
            Self::Undecided(SubmitError::Stopping) | Self::StoppedWhileParked => "SHUTTING_DOWN",
            Self::OtherApi => "FORBIDDEN",
            Self::StaleHandle(_) => "STALE_HANDLE",
            Self::BadId(SessionError::Unknown) => "UNKNOWN_SESSION",
            Self::BadId(SessionError::Stale { .. } | SessionError::Forgotten) => "STALE_SEQUENCE",
            Self::BadId(SessionError::Reused) => "ID_REUSED",
            Self::BadId(SessionError::NoCapacity) => "TABLE_FULL",
            Self::TooManyChanges(_) => "OVERLOADED",
            Self::NotSaved(_) => "DISK_FULL",
        }
    }

    /// Returns a human-readable message. `handle` must be the handle that the request used.
    /// `how_to_send` explains how to send a missing attribute in the caller's protocol.
    pub fn describe(&self, handle: &Handle, how_to_send: impl FnOnce(&str) -> String) -> String {
        let Self::Resolve(error) = self else { return self.to_string() };
        let text = error.describe(handle).to_string();

        // If the policy says where an attribute comes from, the text already includes that.
        let has_origin =
            |name: &&str| handle.slot(name).and_then(|at| handle.slots().origin(at)).is_some();
        let Some(missing) = error.missing_attribute(handle).filter(|name| !has_origin(name)) else {
            return text;
        };

        // Never suggest sending the account. It comes from an identity, and a client that could
        // send it could choose its own.
        if missing == "account"
            && let Some(identity) = handle.identities().next()
        {
            let unsent = if has_origin(&identity) {
                String::new()
            } else {
                format!("; if the request has no `{identity}`, {}", how_to_send(identity))
            };
            return format!(
                "{text}: record it with `tollkeeper identity put`, or answer unknown keys with \
                 a rule (docs/guides/api-keys.md#unknown-keys){unsent}"
            );
        }
        format!("{text}: {}", how_to_send(missing))
    }

    /// Corrects an error message for a check that local fallback allowed and counted.
    pub fn to_fallback_message(text: &str) -> String {
        text.replace("nothing was charged", "this node decided alone")
    }

    /// Returns whether the request itself is invalid, for example because its cost is too large.
    /// The client then gets an error instead of a denial, and must change the request.
    pub fn is_caller_error(&self) -> bool {
        matches!(
            self,
            Self::Resolve(
                ResolveError::CostTooLarge { .. }
                    | ResolveError::TooManyLimits { .. }
                    | ResolveError::UnknownPayer { .. }
                    | ResolveError::LimitOff
            ) | Self::Refused(
                Refusal::BadLease { .. }
                    | Refusal::NoGrant
                    | Refusal::ReservationEnded
                    | Refusal::UnknownMeter
            ) | Self::BadId(SessionError::Reused)
                | Self::OtherApi
        )
    }
}
