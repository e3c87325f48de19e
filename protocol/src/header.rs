//! The frame header, with its opcodes and flags.
//!
//! ```text
//! offset  0         4     6        8         16
//!         | length  | op  | flags  | call    | body ...
//! ```
//!
//! All fields are little-endian. A batch item has the same header without `call`.

use core::fmt;
use core::ops::Range;

use crate::limits::HEADER_BYTES;

pub(crate) const OP_FIELD: Range<usize> = 4..6;
pub(crate) const FLAGS_FIELD: Range<usize> = 6..8;
pub(crate) const CALL_FIELD: Range<usize> = 8..16;

const ANSWER_BIT: u16 = 0x8000;

/// An opcode. A response has the opcode of its request with the top bit set, or [`Op::ERROR`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Op(pub u16);

impl Op {
    /// Negotiates the version and authenticates. Must be the first frame on a connection.
    pub const HELLO: Self = Self(0x0001);
    /// Tests the connection, and returns the server's clocks.
    pub const PING: Self = Self(0x0002);
    /// Tells the client to send no new requests on this connection. Only servers send it, and it
    /// has no response.
    pub const GOAWAY: Self = Self(0x0003);
    /// Returns a handle for an API or one of its classes.
    pub const PREPARE: Self = Self(0x0004);
    /// Decides a request against a handle's limits, and charges the limits if it is allowed.
    pub const CHECK: Self = Self(0x0010);
    /// Like `CHECK`, for limits that are defined in the request.
    pub const CHECK_INLINE: Self = Self(0x0011);
    /// Like `CHECK`, but charges nothing.
    pub const PEEK: Self = Self(0x0012);
    /// Like `CHECK_INLINE`, but charges nothing.
    pub const PEEK_INLINE: Self = Self(0x0013);
    /// Sets the used units of a handle's counters. Setting 0 resets the counters.
    pub const SET: Self = Self(0x0014);
    /// Like `SET`, for an inline limit.
    pub const SET_INLINE: Self = Self(0x0015);
    /// Charges or refunds units after the fact.
    pub const ADJUST: Self = Self(0x0016);
    /// Like `ADJUST`, for an inline limit.
    pub const ADJUST_INLINE: Self = Self(0x0017);
    /// Carries several independent requests in one frame.
    pub const BATCH: Self = Self(0x0018);
    /// Reserved for explaining which limits apply, and why.
    pub const EXPLAIN: Self = Self(0x0019);
    /// Charges the limits that count a request only after it has been served.
    pub const REPORT: Self = Self(0x001A);
    /// Returns a customer's limits and usage without charging. See [`crate::usage`].
    pub const USAGE: Self = Self(0x001B);
    /// Releases a permit.
    pub const RELEASE: Self = Self(0x0020);
    /// Extends the lease of a permit.
    pub const RENEW: Self = Self(0x0021);
    /// Finalizes a reservation at its actual cost.
    pub const SETTLE: Self = Self(0x0022);
    /// Reserved for leasing units that a client spends locally.
    pub const ALLOT: Self = Self(0x0023);
    /// Reserved for returning unused leased units.
    pub const RETURN: Self = Self(0x0024);
    /// Like `CHECK`, but reserves an estimated cost that is settled later.
    pub const RESERVE: Self = Self(0x0025);
    /// Extends the lease of a reservation, and optionally increases its amounts.
    pub const PROLONG: Self = Self(0x0026);
    /// Ends a reservation and returns its units.
    pub const CANCEL: Self = Self(0x0027);
    /// Opens a session for idempotency keys. See [`crate::RequestId`].
    pub const SESSION: Self = Self(0x0028);
    /// Keeps a check in the queue for permits. See [`crate::wait`].
    pub const WAIT: Self = Self(0x0029);
    /// The first opcode of the range for private use, which the protocol will never assign.
    pub const PRIVATE_FIRST: Self = Self(0x7000);
    /// The last opcode of the range for private use.
    pub const PRIVATE_LAST: Self = Self(0x7FFF);
    /// The response to any request that failed.
    pub const ERROR: Self = Self(0xFFFF);

    /// Returns the opcode of a successful response to this request.
    #[inline]
    pub const fn answer(self) -> Self {
        Self(self.0 | ANSWER_BIT)
    }

    #[inline]
    pub(crate) const fn request(self) -> Self {
        Self(self.0 & !ANSWER_BIT)
    }

    /// Returns `true` for the opcode of a response, including [`Op::ERROR`].
    #[inline]
    pub const fn is_answer(self) -> bool {
        self.0 & ANSWER_BIT != 0
    }

    /// Returns the must-understand flags that a request with this opcode may have. A batch item may
    /// have the same flags, except [`Flags::NO_REPLY`].
    ///
    /// [`Flags::TRAILER`] and [`Flags::RESUMED`] are not included, because they are removed before the
    /// request is decoded.
    #[inline]
    pub const fn flags_allowed(self) -> Flags {
        const CHECK_FLAGS: Flags = Flags::NUMBERS.union(Flags::DEADLINE);
        const CHARGE_FLAGS: Flags = Flags::REQUEST_ID.union(Flags::TIED).union(Flags::NO_FORWARD);
        const CHANGE_FLAGS: Flags = Flags::REQUEST_ID.union(Flags::NO_REPLY);
        match self {
            Self::CHECK => CHECK_FLAGS.union(CHARGE_FLAGS).union(Flags::RENDERED),
            Self::CHECK_INLINE => CHECK_FLAGS.union(CHARGE_FLAGS),
            Self::PEEK => CHECK_FLAGS.union(Flags::RENDERED),
            Self::PEEK_INLINE => CHECK_FLAGS,
            Self::RESERVE => {
                CHECK_FLAGS.union(CHARGE_FLAGS).union(Flags::RENDERED).without(Flags::TIED)
            }
            Self::SET | Self::SET_INLINE | Self::REPORT => CHANGE_FLAGS,
            Self::ADJUST => CHANGE_FLAGS.union(Flags::CHARGED_AT).union(Flags::ONLY),
            Self::ADJUST_INLINE => CHANGE_FLAGS.union(Flags::CHARGED_AT),
            Self::PROLONG | Self::SETTLE | Self::CANCEL => Flags::NO_REPLY,
            Self::BATCH | Self::RELEASE | Self::RENEW => Flags::NO_REPLY,
            _ => Flags(0),
        }
    }

    /// Returns the name in `SPEC.md`, or `""` for an unknown opcode. A response has the name of its
    /// request.
    pub const fn name(self) -> &'static str {
        if self.0 == Self::ERROR.0 {
            return "ERROR";
        }
        match self.request() {
            Self::HELLO => "HELLO",
            Self::PING => "PING",
            Self::GOAWAY => "GOAWAY",
            Self::PREPARE => "PREPARE",
            Self::CHECK => "CHECK",
            Self::CHECK_INLINE => "CHECK_INLINE",
            Self::PEEK => "PEEK",
            Self::PEEK_INLINE => "PEEK_INLINE",
            Self::SET => "SET",
            Self::SET_INLINE => "SET_INLINE",
            Self::ADJUST => "ADJUST",
            Self::ADJUST_INLINE => "ADJUST_INLINE",
            Self::BATCH => "BATCH",
            Self::EXPLAIN => "EXPLAIN",
            Self::REPORT => "REPORT",
            Self::USAGE => "USAGE",
            Self::RELEASE => "RELEASE",
            Self::RENEW => "RENEW",
            Self::SETTLE => "SETTLE",
            Self::ALLOT => "ALLOT",
            Self::RETURN => "RETURN",
            Self::RESERVE => "RESERVE",
            Self::PROLONG => "PROLONG",
            Self::CANCEL => "CANCEL",
            Self::SESSION => "SESSION",
            Self::WAIT => "WAIT",
            _ => "",
        }
    }
}

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Op({:#06x} {})", self.0, self.name())
    }
}

/// The flag bits of a frame or batch item.
///
/// A server rejects a request that has an unsupported flag among the low 12 bits
/// ([`Flags::MUST_UNDERSTAND`]). The high 4 bits are hints, which a server may ignore. Some bits
/// have different meanings in `HELLO`, in other requests and in responses.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Flags(pub u16);

impl Flags {
    /// Requests per-limit numbers. In a response, indicates that they are present.
    pub const NUMBERS: Self = Self(1);
    /// Requests a rendered HTTP response. In a response, indicates that it is present.
    pub const RENDERED: Self = Self(1 << 1);
    /// Request: the body includes a deadline.
    pub const DEADLINE: Self = Self(1 << 2);
    /// Request: the body includes an idempotency key ([`crate::RequestId`]).
    pub const REQUEST_ID: Self = Self(1 << 3);
    /// Request: send no response. Not allowed on batch items.
    pub const NO_REPLY: Self = Self(1 << 4);
    /// Request: reserved for allowing a decision from leased units.
    pub const LEASED: Self = Self(1 << 5);
    /// Request: release the permit when this connection closes.
    pub const TIED: Self = Self(1 << 6);
    /// Request: a follower fails with `NOT_LEADER` instead of forwarding the request to the leader.
    pub const NO_FORWARD: Self = Self(1 << 7);
    /// Request: the body of an adjustment includes the cluster time of the original charge.
    pub const CHARGED_AT: Self = Self(1 << 8);
    /// Request: a [`Trailer`](crate::trailer::Trailer) follows the body. Not allowed on batch
    /// items.
    pub const TRAILER: Self = Self(1 << 9);
    /// Request: `ADJUST` applies only to the named limit, and not to the rest of its split fallback
    /// chain. Add this flag to the encoded request with [`Flags::set_in`].
    pub const ONLY: Self = Self(1 << 10);
    /// Request: this `CHECK` has waited for a permit, and ends with its
    /// [`Ticket`](crate::wait::Ticket). Not allowed on batch items.
    pub const RESUMED: Self = Self(1 << 11);
    /// Request hint: the server may decide this `CHECK` from a quota share, and then ignores its
    /// idempotency key. Set this only on a first attempt.
    pub const MAY_FORGET_ID: Self = Self(1 << 12);
    /// Request hint: the client can wait, so the server may allow a `CHECK` or `PEEK` with a
    /// [delay](crate::response::Terse::delay_nanos) instead of denying it.
    pub const CAN_WAIT: Self = Self(1 << 13);
    /// Request hint: slot values may be as long as
    /// [`LONG_VALUE_BYTES_MAX`](crate::limits::LONG_VALUE_BYTES_MAX). A server that does not know
    /// this flag rejects such values.
    pub const LONG_VALUES: Self = Self(1 << 14);
    /// Request hint: the client will not retry this `CHECK`, `PEEK`, `RESERVE` or `REPORT`. The
    /// node responds before the deadline, and applies `when_unavailable` (by default, local
    /// fallback) if replication is too slow.
    pub const LAST_TRY: Self = Self(1 << 15);
    /// `HELLO` hint: the client retries at other nodes after an error, and marks its final attempt
    /// with [`Flags::LAST_TRY`]. If an earlier attempt cannot be replicated in time, the node
    /// returns an error before the deadline.
    pub const RETRIES: Self = Self(1 << 15);
    /// `HELLO` hint: the client wants a [`Subject`](crate::response::Subject) in each response that
    /// has per-limit numbers.
    pub const SUBJECTS: Self = Self(1 << 14);
    /// `HELLO` hint: a later request may overtake an earlier one that has no response yet. A cluster
    /// then replicates each request without waiting for the previous one.
    pub const MAY_REORDER: Self = Self(1 << 13);
    /// `HELLO` hint: a `CHECK` with [`Flags::CAN_WAIT`] may also [wait for a permit](crate::wait).
    pub const PERMIT_WAITS: Self = Self(1 << 12);
    /// Response: the request was allowed because no limit applies to it.
    pub const UNMATCHED: Self = Self(1 << 8);
    /// Response: the server had no exact decision, and `when_unavailable` allowed the request.
    pub const FAILED_OPEN: Self = Self(1 << 9);
    /// Response: the rendered body was too large, and was omitted.
    pub const BODY_OMITTED: Self = Self(1 << 10);
    /// Response: the body includes a permit.
    pub const PERMIT: Self = Self(1 << 11);
    /// Response: the body includes a reservation receipt.
    pub const RESERVATION: Self = Self(1 << 12);
    /// Response: the denial is provisional, because the check waits for a permit. The response ends
    /// with a [`Ticket`](crate::wait::Ticket).
    pub const WAITING: Self = Self(1 << 13);
    /// Response: the body includes a [`Subject`](crate::response::Subject).
    pub const SUBJECT: Self = Self(1 << 14);
    /// Response: an [`AnswerTrailer`](crate::trailer::AnswerTrailer) follows all blocks.
    pub const ANSWER_TRAILER: Self = Self(1 << 15);

    /// The mask of request flags that a server must either support or reject.
    pub const MUST_UNDERSTAND: Self = Self(0x0FFF);

    /// Returns `true` if all bits of `flags` are set.
    #[inline]
    pub const fn contains(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns these flags with the bits of `flags` cleared.
    #[inline]
    pub const fn without(self, flags: Self) -> Self {
        Self(self.0 & !flags.0)
    }

    /// Returns the bits that are set in either operand.
    #[inline]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns these flags if `yes` is true, and no flags otherwise.
    #[inline]
    pub const fn only_if(self, yes: bool) -> Self {
        Self(self.0 * yes as u16)
    }

    /// Sets these flags in an encoded frame or batch item. `message` must start at the header.
    ///
    /// Use this for flags that do not change the body, such as [`Flags::CAN_WAIT`].
    #[inline]
    pub fn set_in(self, message: &mut [u8]) {
        if let Some(field) = message.get_mut(FLAGS_FIELD).and_then(<[u8]>::first_chunk_mut) {
            *field = (u16::from_le_bytes(*field) | self.0).to_le_bytes();
        }
    }
}

impl fmt::Debug for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Flags({:#06x})", self.0)
    }
}

/// A decoded frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The length of the frame in bytes, including the header.
    pub length: u32,
    /// The operation.
    pub op: Op,
    /// The flag bits.
    pub flags: Flags,
    /// The call id, which the client chooses and the response echoes. 0 in an unsolicited frame.
    pub call: u64,
}

/// The kind of header with which a message is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Envelope {
    /// A frame of its own, with this call id.
    Call(u64),
    /// An item in a batch.
    Item,
}

impl Envelope {
    /// Returns the size of the header in bytes.
    #[inline]
    pub const fn header_bytes(self) -> usize {
        match self {
            Self::Call(_) => HEADER_BYTES,
            Self::Item => crate::limits::ITEM_HEADER_BYTES,
        }
    }
}
