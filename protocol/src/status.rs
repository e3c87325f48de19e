//! Enumerations that appear on the wire: decisions, limit kinds, error codes, retry advice and
//! permissions. `SPEC.md` lists the same values.

use core::fmt;

/// Defines an enum with conversions to and from its wire values.
macro_rules! wire_numbers {
    (
        $(#[$meta:meta])*
        $name:ident: $repr:ident { $($(#[$row:meta])* $variant:ident = $number:literal,)+ }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr($repr)]
        pub enum $name { $($(#[$row])* $variant = $number,)+ }

        impl $name {
            /// All variants, in wire order.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// Returns the variant with this wire value, or `None` if the value is unknown.
            #[inline]
            pub const fn from_wire(number: $repr) -> Option<Self> {
                match number { $($number => Some(Self::$variant),)+ _ => None }
            }

            /// Returns the wire value.
            #[inline]
            pub const fn to_wire(self) -> $repr {
                self as $repr
            }
        }
    };
}

wire_numbers! {
    /// The result of a check.
    Decision: u8 {
        /// The request may proceed. A `CHECK` has charged all applicable limits, and a `PEEK` none.
        Allow = 1,
        /// The request must be rejected. Nothing was charged, except on limits that also charge
        /// denials.
        Deny = 2,
    }
}

wire_numbers! {
    /// The algorithm of a limit.
    Kind: u8 {
        /// A token bucket (GCRA).
        Bucket = 1,
        /// A sliding window. The quota holds for every interval of the window's length.
        Sliding = 2,
        /// Consecutive fixed windows, each with its own quota.
        Fixed = 3,
        /// A quota per day, week or month in a time zone.
        Calendar = 4,
        /// A concurrency limit, whose units are held by permits.
        Concurrent = 5,
        /// A gauge-style quota, such as storage. Checks raise the level and `ADJUST` lowers it. It
        /// does not refill over time.
        Level = 6,
        /// A maximum on the cost of a single request.
        Cap = 7,
    }
}

wire_numbers! {
    /// Whether a limit is enforced.
    Mode: u8 {
        /// The limit counts and denies requests.
        Enforce = 1,
        /// The limit counts requests and reports its verdict, but never denies.
        Shadow = 2,
        /// The limit neither counts nor denies. `tollkeeper explain` still lists it.
        Off = 3,
    }
}

wire_numbers! {
    /// When a fixed window starts.
    Align: u8 {
        /// At multiples of the window length since the Unix epoch.
        Clock = 0,
        /// At each counter's first charge.
        First = 1,
    }
}

wire_numbers! {
    /// What a policy uses the value of a slot for.
    SlotUse: u8 {
        /// The method or path, which selects the class.
        Route = 1,
        /// Part of a counter's key.
        Key = 2,
        /// Selects a limit, or a quota from a table.
        Select = 3,
        /// Only appears in a rendered body or header.
        Text = 4,
    }
}

wire_numbers! {
    /// What a client should do when it gets no decision.
    WhenUnavailable: u8 {
        /// Fail open, and alert an operator.
        Allow = 1,
        /// Fail closed, using the handle's denial status and static headers.
        Deny = 2,
    }
}

wire_numbers! {
    /// The state of a reservation after a `PROLONG`, `SETTLE` or `CANCEL`.
    ReservationState: u8 {
        /// The requested units are reserved, in whole or in part.
        Open = 1,
        /// The additional units were denied. The reservation keeps its previous totals, and its
        /// lease restarts.
        Denied = 2,
        /// This request settled or cancelled the reservation.
        Closed = 3,
        /// The lease had expired. A `PROLONG` has no effect, but a `SETTLE` or `CANCEL` was still
        /// applied.
        Expired = 4,
        /// Nothing changed. The reservation was already closed, has been forgotten, or never
        /// existed.
        Unknown = 5,
    }
}

wire_numbers! {
    /// An error code. The high byte says who must act: 1 for the client, 2 for the operator, and 3
    /// for the server's maintainers. See [`Code::actor`].
    Code: u16 {
        /// The frame is malformed. The error's detail names the field.
        BadFrame = 0x0101,
        /// The client and server have no protocol version in common. The error's detail has the
        /// server's versions.
        UnsupportedVersion = 0x0102,
        /// The op is unknown, reserved, or not valid in this context.
        UnsupportedOp = 0x0103,
        /// A must-understand flag is unknown, reserved, or not allowed with this op.
        UnsupportedFlag = 0x0104,
        /// A frame or field exceeds its maximum length.
        TooLarge = 0x0105,
        /// A batch or list has too many items.
        TooManyItems = 0x0106,
        /// The handshake or a frame took too long, or the connection was idle for too long.
        TimedOut = 0x0107,
        /// The policy has no such API.
        UnknownApi = 0x0108,
        /// The API has no such class.
        UnknownClass = 0x0109,
        /// The handle does not exist.
        UnknownHandle = 0x010A,
        /// The handle's layout has changed. The error's detail has the new description.
        StaleHandle = 0x010B,
        /// An attribute that a limit needs is missing or invalid.
        BadAttribute = 0x010C,
        /// A limit index, inline parameter or lease is out of range, or the limit's kind is not
        /// supported.
        BadLimit = 0x010D,
        /// A cost or amount is out of range, or there are more costs than meters.
        BadCost = 0x010E,
        /// The request's deadline passed before the server decided it.
        DeadlineExceeded = 0x010F,
        /// The leader did not respond in time, so the request may or may not have been charged.
        /// Cluster only.
        UnknownOutcome = 0x0110,
        /// The session is unknown or has expired. This attempt had no effect, but an earlier
        /// attempt may have been applied.
        UnknownSession = 0x0111,
        /// The sequence number is older than the session's window. This attempt had no effect, but
        /// an earlier attempt may have been applied.
        StaleSequence = 0x0112,
        /// A `RESERVE` with this idempotency key was already applied, and its reservation has since
        /// ended.
        ReservationEnded = 0x0113,
        /// The first frame was not `HELLO`, or the server rejected the credential.
        Unauthenticated = 0x0201,
        /// The principal lacks a permission, which the error's detail names.
        Forbidden = 0x0202,
        /// The server has no capacity for a new counter.
        TableFull = 0x0203,
        /// The server has too much work, or too many connections or tied permits.
        Overloaded = 0x0204,
        /// The server is shutting down, and accepts no new requests.
        ShuttingDown = 0x0205,
        /// The node is not connected to a leader with a quorum. Cluster only.
        NoQuorum = 0x0206,
        /// The request has `NO_FORWARD`, and another node is the leader. The error's detail has the
        /// leader's node id. Cluster only.
        NotLeader = 0x0207,
        /// The server could not write a change to disk.
        DiskFull = 0x0208,
        /// The server hit a bug, and logged it. A response with an unknown code also decodes as
        /// this variant.
        Internal = 0x0301,
    }
}

/// The party that must act to resolve an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Actor {
    /// The client, whose code or input is wrong.
    Caller,
    /// The operator of the server.
    Operator,
    /// Tollkeeper's maintainers: the error is a bug.
    Authors,
}

impl Code {
    /// Returns who must act to resolve the error.
    pub const fn actor(self) -> Actor {
        match self.to_wire() >> 8 {
            1 => Actor::Caller,
            2 => Actor::Operator,
            _ => Actor::Authors,
        }
    }

    /// Returns `true` if the client violated the protocol. Such errors count towards
    /// [`PROTOCOL_ERRORS_MAX`](crate::limits::PROTOCOL_ERRORS_MAX).
    pub const fn is_protocol_error(self) -> bool {
        matches!(
            self,
            Self::BadFrame
                | Self::UnsupportedOp
                | Self::UnsupportedFlag
                | Self::TooLarge
                | Self::TooManyItems
        )
    }

    /// Returns `true` if this attempt is guaranteed not to have been charged.
    ///
    /// After `UNKNOWN_SESSION`, `STALE_SEQUENCE` or `RESERVATION_ENDED`, an earlier attempt with
    /// the same idempotency key may have been charged.
    pub const fn charged_nothing(self) -> bool {
        !matches!(self, Self::UnknownOutcome | Self::Internal)
    }

    /// Returns `true` if the error means that no decision is available.
    ///
    /// The client should then apply the handle's [`WhenUnavailable`], except that it must always
    /// reject the request after `BAD_ATTRIBUTE`. See section 9 of `SPEC.md`.
    pub const fn is_unavailable(self) -> bool {
        matches!(
            self,
            Self::BadAttribute
                | Self::DeadlineExceeded
                | Self::UnknownOutcome
                | Self::TableFull
                | Self::Overloaded
                | Self::ShuttingDown
                | Self::NoQuorum
                | Self::NotLeader
                | Self::DiskFull
                | Self::Internal
        )
    }

    /// Returns the name in `SPEC.md`, such as `BAD_FRAME`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::BadFrame => "BAD_FRAME",
            Self::UnsupportedVersion => "UNSUPPORTED_VERSION",
            Self::UnsupportedOp => "UNSUPPORTED_OP",
            Self::UnsupportedFlag => "UNSUPPORTED_FLAG",
            Self::TooLarge => "TOO_LARGE",
            Self::TooManyItems => "TOO_MANY_ITEMS",
            Self::TimedOut => "TIMED_OUT",
            Self::UnknownApi => "UNKNOWN_API",
            Self::UnknownClass => "UNKNOWN_CLASS",
            Self::UnknownHandle => "UNKNOWN_HANDLE",
            Self::StaleHandle => "STALE_HANDLE",
            Self::BadAttribute => "BAD_ATTRIBUTE",
            Self::BadLimit => "BAD_LIMIT",
            Self::BadCost => "BAD_COST",
            Self::DeadlineExceeded => "DEADLINE_EXCEEDED",
            Self::UnknownOutcome => "UNKNOWN_OUTCOME",
            Self::UnknownSession => "UNKNOWN_SESSION",
            Self::StaleSequence => "STALE_SEQUENCE",
            Self::ReservationEnded => "RESERVATION_ENDED",
            Self::Unauthenticated => "UNAUTHENTICATED",
            Self::Forbidden => "FORBIDDEN",
            Self::TableFull => "TABLE_FULL",
            Self::Overloaded => "OVERLOADED",
            Self::ShuttingDown => "SHUTTING_DOWN",
            Self::NoQuorum => "NO_QUORUM",
            Self::NotLeader => "NOT_LEADER",
            Self::DiskFull => "DISK_FULL",
            Self::Internal => "INTERNAL",
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Kind {
    /// Returns the name used in policy files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bucket => "bucket",
            Self::Sliding => "sliding",
            Self::Fixed => "fixed",
            Self::Calendar => "calendar",
            Self::Concurrent => "concurrent",
            Self::Level => "level",
            Self::Cap => "cap",
        }
    }
}

impl Mode {
    /// Returns the name used in policy files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Enforce => "enforce",
            Self::Shadow => "shadow",
            Self::Off => "off",
        }
    }
}

impl ReservationState {
    /// Returns `true` if the reservation still holds its units.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Open | Self::Denied)
    }

    /// Returns the name in `SPEC.md`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Denied => "denied",
            Self::Closed => "closed",
            Self::Expired => "expired",
            Self::Unknown => "unknown",
        }
    }
}

/// The earliest time at which the same request could be allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Retry {
    /// There is no need to wait.
    None,
    /// After exactly this many nanoseconds (at least 1), unless other requests are charged in the
    /// meantime. For an allowed request, this is the delay to apply before serving it.
    After(u64),
    /// Never, because the cost can never fit or a policy rule denies the request. A cap always
    /// denies with this variant.
    Never,
    /// When other callers release permits or lower a level. For permits, contains the nanoseconds
    /// until the first one expires, if known. Always `None` for a level.
    OnOthers(Option<u64>),
}

impl Retry {
    pub(crate) const fn delay_nanos(self, decision: Decision) -> u64 {
        match (decision, self) {
            (Decision::Allow, Self::After(nanos)) => nanos,
            _ => 0,
        }
    }

    /// Returns the wire fields `retry kind` and `retry`.
    #[inline]
    pub const fn to_wire(self) -> (u8, u64) {
        if !matches!(self, Self::None) {
            core::hint::cold_path();
        }
        match self {
            Self::None => (0, 0),
            Self::After(nanos) => (1, nanos),
            Self::Never => (2, 0),
            Self::OnOthers(Some(nanos)) => (3, nanos),
            Self::OnOthers(None) => (3, 0),
        }
    }

    /// Decodes the wire fields `retry kind` and `retry`. Returns `None` if the kind is unknown.
    #[inline]
    pub const fn from_wire(kind: u8, nanos: u64) -> Option<Self> {
        match (kind, nanos) {
            (0, _) => Some(Self::None),
            (1, nanos) => Some(Self::After(nanos)),
            (2, _) => Some(Self::Never),
            (3, 0) => Some(Self::OnOthers(None)),
            (3, nanos) => Some(Self::OnOthers(Some(nanos))),
            _ => None,
        }
    }
}

/// A principal's permissions, as a bit set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Capabilities(pub u32);

impl Capabilities {
    /// Allows `CHECK`, `REPORT`, `USAGE`, `SESSION` and reservation requests.
    pub const CHECK: Self = Self(1);
    /// Allows `PEEK`.
    pub const PEEK: Self = Self(1 << 1);
    /// Allows inline limits. The permission for the op itself is also required.
    pub const INLINE: Self = Self(1 << 2);
    /// Allows `RELEASE` and `RENEW`.
    pub const PERMITS: Self = Self(1 << 3);
    /// Allows `SET` and `ADJUST`.
    pub const ADJUST: Self = Self(1 << 4);
    /// Reserved for changes to the server itself.
    pub const ADMIN: Self = Self(1 << 5);
    /// All permissions in protocol version 1.
    pub const ALL: Self = Self(0x3F);

    /// Returns `true` if every permission in `needed` is present.
    #[inline]
    pub const fn contains(self, needed: Self) -> bool {
        self.0 & needed.0 == needed.0
    }

    /// Returns the permissions that are in either set.
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_convert_back_to_their_variants() {
        for &code in Code::ALL {
            assert_eq!(Code::from_wire(code.to_wire()), Some(code));
        }
        for &kind in Kind::ALL {
            assert_eq!(Kind::from_wire(kind.to_wire()), Some(kind));
        }
    }

    #[test]
    fn codes_are_sorted_by_who_must_act() {
        assert!(Code::ALL.is_sorted());
        assert_eq!(Code::BadFrame.actor(), Actor::Caller);
        assert_eq!(Code::TableFull.actor(), Actor::Operator);
        assert_eq!(Code::Internal.actor(), Actor::Authors);
    }
}
