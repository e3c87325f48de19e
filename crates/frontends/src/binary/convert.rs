//! Conversions between the wire types of the binary protocol and those of the engine and the
//! policy. Service errors are mapped to protocol codes only here.

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::charge::{Amend, Charge, Effect, LimitId};
use tollkeeper_engine::decision::{Reading, Refusal, Retry, Verdict};
use tollkeeper_engine::kinds::{NextUnit, Numbers};
use tollkeeper_engine::permit::Permit;
use tollkeeper_engine::quota::{Align, Kind, Quota, QuotaError};
use tollkeeper_engine::reservation::{
    Amount, LIFETIME_MAX, Meter, ReservationId, ReservationState, Step,
};
use tollkeeper_engine::session::{RequestId, SessionError};
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_policy::{
    AttributeSlot, Handle, Limit, Mode, Permissions, Requirement, ResolveError, SlotUse,
    WhenUnavailable,
};
use tollkeeper_protocol::request::{InlineLimit, InlineQuota};
use tollkeeper_protocol::reservation::{self as wire, FollowUp};
use tollkeeper_protocol::response::{
    LimitInfo, LimitNumbers, NO_TIME, PrepareAnswer, Provenance, Slot, StaticHeader,
};
use tollkeeper_protocol::status::{self, Code};
use tollkeeper_protocol::{Capabilities, EncodeError, Envelope, Op};
use tollkeeper_service::{CheckError, InlineSpaces, LogPosition};

// Whatever a policy can contain must fit on the wire.
const _: () = {
    use tollkeeper_engine::{charge, quota};
    use tollkeeper_policy::maxima;
    use tollkeeper_protocol::limits;
    assert!(maxima::SLOTS_MAX <= limits::SLOTS_MAX);
    assert!(maxima::METERS_MAX <= limits::METERS_MAX);
    assert!(maxima::HANDLE_LIMITS_MAX <= limits::HANDLE_LIMITS_MAX);
    assert!(maxima::HEADERS_MAX <= limits::HEADERS_MAX);
    assert!(maxima::HEADER_VALUE_BYTES_MAX <= limits::HEADER_VALUE_BYTES_MAX);
    assert!(maxima::BODY_BYTES_MAX <= limits::BODY_BYTES_MAX);
    assert!(maxima::NAME_BYTES_MAX <= limits::NAME_BYTES_MAX);
    assert!(maxima::VALUE_BYTES_MAX == limits::VALUE_BYTES_MAX);
    assert!(charge::CHARGES_MAX <= limits::CHECK_LIMITS_MAX);
    assert!(quota::UNITS_MAX == limits::UNITS_MAX && quota::UNITS_MAX == limits::COST_MAX);
    assert!(quota::WINDOW_MIN.get() == limits::WINDOW_NANOS_MIN);
    assert!(quota::WINDOW_MAX.get() == limits::WINDOW_NANOS_MAX);
    assert!(LIFETIME_MAX.get() == limits::RESERVATION_NANOS_MAX);
};

// `capabilities` relies on both types using the same bits.
const _: () = {
    assert!(Permissions::CHECK.bits() as u32 == Capabilities::CHECK.0);
    assert!(Permissions::PEEK.bits() as u32 == Capabilities::PEEK.0);
    assert!(Permissions::INLINE.bits() as u32 == Capabilities::INLINE.0);
    assert!(Permissions::PERMITS.bits() as u32 == Capabilities::PERMITS.0);
    assert!(Permissions::ADJUST.bits() as u32 == Capabilities::ADJUST.0);
    assert!(Permissions::ADMIN.bits() as u32 == Capabilities::ADMIN.0);
};

/// Converts permissions, omitting scripts and credits, which the protocol does not offer.
pub(super) fn capabilities(permissions: Permissions) -> Capabilities {
    Capabilities(
        permissions.difference(Permissions::SCRIPTS).difference(Permissions::CREDITS).bits().into(),
    )
}

#[inline]
pub(super) fn verdict(verdict: Verdict) -> status::Decision {
    match verdict {
        Verdict::Allow => status::Decision::Allow,
        Verdict::Deny => status::Decision::Deny,
    }
}

#[inline]
pub(super) fn retry(retry: Retry) -> status::Retry {
    match retry {
        Retry::Now => status::Retry::None,
        Retry::After(span) => status::Retry::After(span.get()),
        Retry::Never => status::Retry::Never,
        Retry::OnOthers(span) => status::Retry::OnOthers(span.map(Nanos::get)),
    }
}

pub(super) fn permit(permit: Permit) -> tollkeeper_protocol::Permit {
    let id = tollkeeper_protocol::PermitId(permit.id.0);
    tollkeeper_protocol::Permit { id, expires_nanos: permit.expires_after.get() }
}

/// Converts an adjustment. Positive units are charged, and negative units are refunded.
pub(super) fn amend(signed: i64, charged_at: Option<u64>) -> Amend {
    let units = signed.unsigned_abs();
    match charged_at.map(Timestamp::from_nanos) {
        _ if signed >= 0 => Amend::Add(units),
        Some(charged_at) => Amend::refund(units, charged_at),
        None => Amend::Subtract(units),
    }
}

pub(super) fn reservation_step(follow_up: &FollowUp<'_>) -> Step {
    let id = ReservationId(follow_up.reservation.0);
    let exactly = |meter: &str, amount| Amount::exactly(Meter::from_name(meter.as_bytes()), amount);
    match follow_up.step {
        wire::Step::Prolong { lease_nanos, totals } => {
            let totals = totals.iter().map(|total| Amount {
                at_least: total.at_least.min(total.amount),
                ..exactly(total.meter, total.amount)
            });
            Step::Prolong { id, totals: totals.collect(), lease: lease_nanos.map(Nanos::new) }
        }
        wire::Step::Settle(used) => {
            let amounts = used.iter().map(|used| exactly(used.meter, used.amount)).collect();
            Step::Settle { id, amounts }
        }
        wire::Step::Cancel => Step::Cancel(id),
    }
}

pub(super) fn reservation_state(state: ReservationState) -> status::ReservationState {
    match state {
        ReservationState::Open => status::ReservationState::Open,
        ReservationState::Denied => status::ReservationState::Denied,
        ReservationState::Closed => status::ReservationState::Closed,
        ReservationState::Expired => status::ReservationState::Expired,
        ReservationState::Unknown => status::ReservationState::Unknown,
    }
}

/// Builds the decision metadata. The log index and position are 0 on a standalone node.
#[inline]
pub(super) fn provenance(policy_version: u64, at: LogPosition) -> Provenance {
    let LogPosition { index, position, now } = at;
    Provenance { policy_version, log_index: index, position, cluster_nanos: now.time.as_nanos() }
}

/// Maps a service error to its code. This must agree with `CheckError::code`, which returns the
/// name of the same code.
pub(super) fn error_code(error: &CheckError) -> Code {
    match error {
        CheckError::Resolve(ResolveError::BadAttribute { .. }) => Code::BadAttribute,
        CheckError::Resolve(ResolveError::CostTooLarge { .. }) => Code::BadCost,
        CheckError::Resolve(ResolveError::TooManyLimits { .. }) => Code::TooManyItems,
        CheckError::Resolve(ResolveError::UnknownPayer { .. } | ResolveError::LimitOff) => {
            Code::BadLimit
        }
        CheckError::OtherApi => Code::Forbidden,
        CheckError::Refused(Refusal::TableFull { .. } | Refusal::TooManyReservations) => {
            Code::TableFull
        }
        CheckError::Refused(Refusal::TooManyCharges { .. }) => Code::TooManyItems,
        CheckError::Refused(Refusal::ConflictingQuotas | Refusal::BadLease { .. }) => {
            Code::BadLimit
        }
        CheckError::Refused(
            Refusal::PermitsCannotBeSet { .. }
            | Refusal::BalanceCannotBeSet
            | Refusal::NoGrant
            | Refusal::UnknownMeter,
        ) => Code::BadCost,
        CheckError::Refused(Refusal::ReservationEnded) => Code::ReservationEnded,
        CheckError::Undecided(SubmitError::UnsupportedByMember) => Code::UnsupportedOp,
        CheckError::Refused(Refusal::HorizonPassed | Refusal::WindowPassed) => Code::Internal,
        CheckError::Undecided(SubmitError::NoQuorum) | CheckError::DeniedByOutageOverride => {
            Code::NoQuorum
        }
        CheckError::Undecided(SubmitError::UnknownOutcome) => Code::UnknownOutcome,
        // `StalePolicy` is not STALE_HANDLE, because the handle's layout may be unchanged.
        CheckError::Undecided(
            SubmitError::StalePolicy | SubmitError::Overloaded | SubmitError::SlowLog,
        ) => Code::Overloaded,
        CheckError::Undecided(SubmitError::DeadlineExceeded) => Code::DeadlineExceeded,
        CheckError::Undecided(SubmitError::Stopping) | CheckError::StoppedWhileParked => {
            Code::ShuttingDown
        }
        CheckError::StaleHandle(_) => Code::StaleHandle,
        CheckError::BadId(SessionError::Unknown) => Code::UnknownSession,
        CheckError::BadId(
            SessionError::Stale { .. } | SessionError::Reused | SessionError::Forgotten,
        ) => Code::StaleSequence,
        CheckError::BadId(SessionError::NoCapacity) => Code::TableFull,
        CheckError::TooManyChanges(_) => Code::Overloaded,
        CheckError::NotSaved(_) => Code::DiskFull,
    }
}

#[inline(always)]
pub(super) fn numbers(index: u16, reading: &Reading) -> LimitNumbers {
    let [limit, remaining, next_nanos, full_nanos] = reading.with_numbers(
        #[inline(always)]
        |Numbers { limit, remaining, next_unit, refilled_after }| {
            let next = match next_unit {
                NextUnit::All => 0,
                NextUnit::After(span) => span.get().min(NO_TIME - 1),
                NextUnit::Unknown => NO_TIME,
            };
            [
                limit,
                remaining,
                next,
                refilled_after.map_or(NO_TIME, |span| span.get().min(NO_TIME - 1)),
            ]
        },
    );
    LimitNumbers {
        index,
        verdict: if reading.fits { status::Decision::Allow } else { status::Decision::Deny },
        shadow: reading.effect == Effect::Shadow,
        retry: retry(reading.retry()),
        limit,
        remaining,
        next_nanos,
        full_nanos,
    }
}

/// Converts an inline limit to a charge. A decoded limit never fails, because the codec enforces
/// the engine's ranges.
pub(super) fn charge(
    spaces: &InlineSpaces,
    inline: &InlineLimit<'_>,
) -> Result<Charge, QuotaError> {
    let InlineLimit { cost, quota, key } = *inline;
    let (quota, key) = match quota {
        InlineQuota::Bucket { units, window_nanos, burst } => {
            let quota = Quota::bucket(units, Nanos::new(window_nanos), burst)?;
            (quota, spaces.bucket.key_of_one(key))
        }
        InlineQuota::Fixed { units, window_nanos, align } => {
            let align = match align {
                status::Align::Clock => Align::Clock,
                status::Align::First => Align::First,
            };
            let quota = Quota::fixed(units, Nanos::new(window_nanos), align)?;
            let parts = [&window_nanos.to_le_bytes()[..], &[align as u8], key];
            (quota, spaces.fixed.key(parts))
        }
        InlineQuota::Sliding { units, window_nanos } => {
            let quota = Quota::sliding(units, Nanos::new(window_nanos))?;
            (quota, spaces.sliding.key([&window_nanos.to_le_bytes()[..], key]))
        }
        InlineQuota::Concurrent { units, lease_nanos } => {
            let quota = Quota::concurrent(units, Nanos::new(lease_nanos))?;
            (quota, spaces.concurrent.key_of_one(key))
        }
        InlineQuota::Level { units } => (Quota::level(units)?, spaces.level.key_of_one(key)),
        // A cap has no counter, so any key space works.
        InlineQuota::Cap { units } => (Quota::cap(units)?, spaces.level.key_of_one(key)),
    };
    Ok(Charge::new(key, quota, cost, LimitId::INLINE))
}

fn kind(kind: Kind) -> status::Kind {
    match kind {
        Kind::Bucket => status::Kind::Bucket,
        Kind::Sliding => status::Kind::Sliding,
        Kind::Fixed => status::Kind::Fixed,
        Kind::Calendar => status::Kind::Calendar,
        Kind::Concurrent => status::Kind::Concurrent,
        Kind::Level | Kind::Prepaid => status::Kind::Level,
        Kind::Cap => status::Kind::Cap,
    }
}

fn when_unavailable(unavailable: WhenUnavailable) -> status::WhenUnavailable {
    match unavailable {
        WhenUnavailable::Allow | WhenUnavailable::Local => status::WhenUnavailable::Allow,
        WhenUnavailable::Deny => status::WhenUnavailable::Deny,
    }
}

fn slot(slot: &AttributeSlot) -> Slot<'_> {
    let usage = match slot.slot_use {
        SlotUse::Route => status::SlotUse::Route,
        SlotUse::Key => status::SlotUse::Key,
        SlotUse::Select => status::SlotUse::Select,
        SlotUse::Text => status::SlotUse::Text,
    };
    Slot { usage, required: slot.requirement == Requirement::Required, name: &slot.name }
}

fn limit_info(limit: &Limit) -> LimitInfo<'_> {
    let mode = match limit.mode {
        Mode::Enforce => status::Mode::Enforce,
        Mode::Shadow => status::Mode::Shadow,
        Mode::Off => status::Mode::Off,
    };
    LimitInfo {
        kind: kind(limit.kind()),
        mode,
        limit: limit.quota.limit(),
        name: &limit.name,
        window: &limit.window,
    }
}

/// Calls `encode` with the PREPARE response for `handle`, which borrows temporary lists.
pub(super) fn with_prepared<R>(
    handle: &Handle,
    policy_version: u64,
    encode: impl FnOnce(&PrepareAnswer<'_>) -> R,
) -> R {
    let slots: Vec<_> = handle.slots().iter().map(slot).collect();
    let meters: Vec<&str> = handle.meters().iter().map(|meter| &**meter).collect();
    let limits: Vec<_> = handle.limits().iter().map(limit_info).collect();
    let headers: Vec<&str> = handle.header_names().collect();
    let static_headers: Vec<_> = handle
        .unavailable_reply
        .denial_headers
        .iter()
        .map(|(name, value)| StaticHeader { name, value: value.as_bytes() })
        .collect();

    encode(&PrepareAnswer {
        handle: handle.number(),
        when_unavailable: when_unavailable(handle.unavailable_reply.when_unavailable),
        counts_reports: handle.counts_reports(),
        denied_status: handle.unavailable_reply.denial_status,
        layout: handle.layout(),
        policy_version,
        api: handle.api(),
        class: handle.class().unwrap_or_default(),
        slots: slots[..].into(),
        meters: meters[..].into(),
        limits: limits[..].into(),
        headers: headers[..].into(),
        static_headers: static_headers[..].into(),
    })
}

pub(super) fn encode_prepare_answer(
    handle: &Handle,
    policy_version: u64,
    envelope: Envelope,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    with_prepared(handle, policy_version, |prepared| prepared.encode(envelope, out))
}

#[inline]
pub(super) fn request_id(id: tollkeeper_protocol::RequestId) -> RequestId {
    let tollkeeper_protocol::RequestId { session, sequence } = id;
    RequestId::Numbered { session, sequence }
}

#[inline]
pub(super) fn required_permissions(op: Op) -> Permissions {
    match op {
        Op::CHECK | Op::REPORT | Op::SESSION | Op::USAGE => Permissions::CHECK,
        Op::RESERVE | Op::PROLONG | Op::SETTLE | Op::CANCEL => Permissions::CHECK,
        Op::PEEK => Permissions::PEEK,
        Op::CHECK_INLINE => Permissions::CHECK.union(Permissions::INLINE),
        Op::PEEK_INLINE => Permissions::PEEK.union(Permissions::INLINE),
        Op::SET | Op::ADJUST => Permissions::ADJUST,
        Op::SET_INLINE | Op::ADJUST_INLINE => Permissions::ADJUST.union(Permissions::INLINE),
        Op::RELEASE | Op::RENEW => Permissions::PERMITS,
        _ => Permissions::NONE,
    }
}
