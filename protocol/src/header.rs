//! The header of a frame (length, op, flags, call id) and of a batch item (without the call id).

use core::fmt;
use core::ops::Range;

use crate::limits::HEADER_BYTES;

// The bytes of each field in a header. That of a batch item ends before the call id.
pub(crate) const LENGTH_FIELD: Range<usize> = 0..4;
pub(crate) const OP_FIELD: Range<usize> = 4..6;
pub(crate) const FLAGS_FIELD: Range<usize> = 6..8;
pub(crate) const CALL_FIELD: Range<usize> = 8..16;

/// The bit that is set in the op of an answer.
const ANSWER_BIT: u16 = 0x8000;

/// What kind of message a frame is. An answer has the op of its request with the top bit set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Op(pub u16);

impl Op {
    /// Opens a connection: the first frame in each direction.
    pub const HELLO: Self = Self(0x0001);
    /// Asks for an immediate answer.
    pub const PING: Self = Self(0x0002);
    /// From the server: send no new requests on this connection. It has no answer.
    pub const GOAWAY: Self = Self(0x0003);
    /// Asks for the handle of an API or a class.
    pub const PREPARE: Self = Self(0x0004);
    /// Checks by handle and charges.
    pub const CHECK: Self = Self(0x0010);
    /// Checks inline limits and charges.
    pub const CHECK_INLINE: Self = Self(0x0011);
    /// Checks by handle and charges nothing.
    pub const PEEK: Self = Self(0x0012);
    /// Checks inline limits and charges nothing.
    pub const PEEK_INLINE: Self = Self(0x0013);
    /// Sets how many units of a handle's limits are used.
    pub const SET: Self = Self(0x0014);
    /// Sets how many units of an inline limit are used.
    pub const SET_INLINE: Self = Self(0x0015);
    /// Adds to the used units of a handle's limits, or subtracts from them.
    pub const ADJUST: Self = Self(0x0016);
    /// The same for an inline limit.
    pub const ADJUST_INLINE: Self = Self(0x0017);
    /// Several requests in one frame. Each is decided by itself.
    pub const BATCH: Self = Self(0x0018);
    /// Reserved: which limits apply, and why.
    pub const EXPLAIN: Self = Self(0x0019);
    /// Charges the limits that count a request only once it was answered.
    pub const REPORT: Self = Self(0x001A);
    /// Asks for the limits of a caller, and charges nothing.
    pub const USAGE: Self = Self(0x001B);
    /// Gives a permit back.
    pub const RELEASE: Self = Self(0x0020);
    /// Extends a permit.
    pub const RENEW: Self = Self(0x0021);
    /// Ends a reservation, and charges the real cost.
    pub const SETTLE: Self = Self(0x0022);
    /// Reserved: leases units to spend locally.
    pub const ALLOT: Self = Self(0x0023);
    /// Reserved: gives back the rest of leased units.
    pub const RETURN: Self = Self(0x0024);
    /// Checks by handle, and sets estimated costs aside.
    pub const RESERVE: Self = Self(0x0025);
    /// Extends a reservation, and asks for more units.
    pub const PROLONG: Self = Self(0x0026);
    /// Ends a reservation, and gives its units back.
    pub const CANCEL: Self = Self(0x0027);
    /// Opens a session for request ids.
    pub const SESSION: Self = Self(0x0028);
    /// First op for private use. This protocol will never assign them.
    pub const PRIVATE_FIRST: Self = Self(0x7000);
    /// Last op for private use.
    pub const PRIVATE_LAST: Self = Self(0x7FFF);
    /// From the server: a request failed.
    pub const ERROR: Self = Self(0xFFFF);

    /// The op of the answer to this request.
    #[inline]
    pub const fn answer(self) -> Self {
        Self(self.0 | ANSWER_BIT)
    }

    /// The op of the request that this one answers.
    #[inline]
    pub(crate) const fn request(self) -> Self {
        Self(self.0 & !ANSWER_BIT)
    }

    /// Whether the top bit is set. Only frames from the server have it.
    #[inline]
    pub const fn is_answer(self) -> bool {
        self.0 & ANSWER_BIT != 0
    }

    /// The must-understand flags that a frame of this op may have. A batch item may have the same,
    /// except NO_REPLY.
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

    /// The name in `SPEC.md`; for an answer, that of its request. Empty if there is none.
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
            _ => "",
        }
    }
}

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Op({:#06x} {})", self.0, self.name())
    }
}

/// The flags of a frame or a batch item. Some bits mean different things in requests and answers.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Flags(pub u16);

impl Flags {
    /// Request: the numbers block is wanted. Answer: it is there.
    pub const NUMBERS: Self = Self(1);
    /// Request: the rendered block is wanted. Answer: it is there.
    pub const RENDERED: Self = Self(1 << 1);
    /// Request: the body has a deadline.
    pub const DEADLINE: Self = Self(1 << 2);
    /// Request: the body has a request id (session and sequence).
    pub const REQUEST_ID: Self = Self(1 << 3);
    /// Request: no answer is wanted. Only for frames, not for batch items.
    pub const NO_REPLY: Self = Self(1 << 4);
    /// Request, reserved: the answer may come from leased units.
    pub const LEASED: Self = Self(1 << 5);
    /// Request: the server gives back the permit of this check when the connection closes.
    pub const TIED: Self = Self(1 << 6);
    /// Request: a cluster node that is not the leader says so, instead of forwarding the check.
    pub const NO_FORWARD: Self = Self(1 << 7);
    /// Request: the body of an ADJUST has the time of the charge that it gives back.
    pub const CHARGED_AT: Self = Self(1 << 8);
    /// Request: a [`Trailer`](crate::trailer::Trailer) follows the body. Only for frames.
    pub const TRAILER: Self = Self(1 << 9);
    /// Request: an ADJUST concerns only the link that it names, and not the rest of its split
    /// chain. Add it to the encoded request with [`set_in`](Self::set_in).
    pub const ONLY: Self = Self(1 << 10);
    /// Request: the server may answer a CHECK from memory, and then ignores its request id. Servers
    /// that do not know this flag ignore it.
    pub const MAY_FORGET_ID: Self = Self(1 << 12);
    /// Request: the client can wait, so an allowed CHECK or PEEK may have a
    /// [delay](crate::response::Terse::delay_nanos). Servers that do not know this flag ignore it.
    pub const CAN_WAIT: Self = Self(1 << 13);
    /// Request: a value may have [`LONG_VALUE_BYTES_MAX`](crate::limits::LONG_VALUE_BYTES_MAX)
    /// bytes. Servers that do not know this flag refuse such a value.
    pub const LONG_VALUES: Self = Self(1 << 14);
    /// Request: the client will not send this CHECK, PEEK, RESERVE or REPORT again. The node
    /// answers before the deadline, by itself if the cluster's log is late. Servers that do not
    /// know this flag ignore it.
    pub const LAST_TRY: Self = Self(1 << 15);
    /// HELLO: the client tries other nodes after an error, and marks its [last
    /// try](Self::LAST_TRY). If the cluster's log does not decide another try, the node sends an
    /// error before the deadline. Servers that do not know this flag ignore it.
    pub const RETRIES: Self = Self(1 << 15);
    /// HELLO: the client wants a [`Subject`](crate::response::Subject) in each answer that has
    /// numbers. Servers that do not know this flag ignore it.
    pub const SUBJECTS: Self = Self(1 << 14);
    /// Answer: no limit applied to the request.
    pub const UNMATCHED: Self = Self(1 << 8);
    /// Answer: the server had no exact decision, and `when_unavailable` allowed the request.
    pub const FAILED_OPEN: Self = Self(1 << 9);
    /// Answer: the rendered body is left out because it is too long.
    pub const BODY_OMITTED: Self = Self(1 << 10);
    /// Answer: the permit block is there.
    pub const PERMIT: Self = Self(1 << 11);
    /// Answer: the reservation block is there.
    pub const RESERVATION: Self = Self(1 << 12);
    /// Answer: the subject block is there.
    pub const SUBJECT: Self = Self(1 << 14);
    /// Answer: an [`AnswerTrailer`](crate::trailer::AnswerTrailer) follows all blocks.
    pub const ANSWER_TRAILER: Self = Self(1 << 15);

    /// A server refuses a request with one of these bits if it does not know the bit.
    pub const MUST_UNDERSTAND: Self = Self(0x0FFF);

    /// Whether all bits of `flags` are set.
    #[inline]
    pub const fn contains(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// The bits of `self` that are not in `flags`.
    #[inline]
    pub const fn without(self, flags: Self) -> Self {
        Self(self.0 & !flags.0)
    }

    /// The bits of `self` and `other`.
    #[inline]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// `self` if `yes`, else no bits.
    #[inline]
    pub const fn only_if(self, yes: bool) -> Self {
        Self(self.0 * yes as u16)
    }

    /// Sets these bits in the encoded frame or batch item with which `message` begins. This is for
    /// flags such as [`CAN_WAIT`](Self::CAN_WAIT), which do not change the body.
    pub fn set_in(self, message: &mut [u8]) {
        for (byte, bits) in message.iter_mut().skip(FLAGS_FIELD.start).zip(self.0.to_le_bytes()) {
            *byte |= bits;
        }
    }
}

impl fmt::Debug for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Flags({:#06x})", self.0)
    }
}

/// The first 16 bytes of every frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Bytes of the whole frame, including the header.
    pub length: u32,
    /// What the frame is.
    pub op: Op,
    /// Its flags.
    pub flags: Flags,
    /// Chosen by the client and repeated in the answer; 0 in frames that answer no request.
    pub call: u64,
}

/// Whether a message is a frame of its own or an item of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Envelope {
    /// A frame with this call id.
    Call(u64),
    /// An item of a batch.
    Item,
}

impl Envelope {
    /// Length of the header in bytes.
    #[inline]
    pub const fn header_bytes(self) -> usize {
        match self {
            Self::Call(_) => HEADER_BYTES,
            Self::Item => crate::limits::ITEM_HEADER_BYTES,
        }
    }
}
