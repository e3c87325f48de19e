//! Calls of built-in programs, with their encoding and their replies.
//!
//! A *program* is a native implementation of a Redis command or of a well-known limiter's script.
//! Log entries contain encoded calls, so the number and behaviour of a released program must never
//! change.

use alloc::vec::Vec;

use crate::codec::{ByteReader, ByteWriter};

use super::PROJECTS_MAX;

/// The maximum length of a key name in an encoded call.
pub const CALL_NAME_BYTES_MAX: usize = 1024;

/// The operation that a call runs.
///
/// Each variant lists its numeric arguments after a colon. Times are in milliseconds unless stated
/// otherwise. A *float* is passed as the bits of an `f64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// `INCRBY`: the increment.
    Add = 0,
    /// `GET`.
    Get = 1,
    /// `SET`: the value, the time to live or 0, [`option`]s.
    Set = 2,
    /// `DEL`.
    Delete = 3,
    /// `EXISTS`.
    Exists = 4,
    /// `PEXPIRE`: the time to live, [`option`]s.
    Expire = 5,
    /// `TTL` and `PTTL`: the unit of the reply.
    TimeToLive = 6,
    /// `TIME`.
    Time = 7,
    /// Deletes all keys whose names start with the given name.
    Clear = 8,
    /// rate-limit-redis: the window, whether each request renews it.
    Express = 9,
    /// Older rate-limit-redis: as `Express`, then the time to live below which the window is
    /// renewed.
    ExpressEarly = 10,
    /// Reads the count and time to live for rate-limit-redis.
    ExpressRead = 11,
    /// rate-limiter-flexible: the cost, the window in seconds, the quota or -1.
    Flexible = 12,
    /// @fastify/rate-limit: the window, the quota, whether denials renew the window, whether they
    /// double it.
    Fastify = 13,
    /// Older @fastify/rate-limit, which treats a key without an expiry as new: as `Fastify`.
    FastifyEarly = 14,
    /// The oldest @fastify/rate-limit: as `Fastify`, then the number of denials before a ban.
    FastifyBan = 15,
    /// Reads the count and time to live for @fastify/rate-limit.
    FastifyRead = 16,
    /// Refunds one request for @fastify/rate-limit: the window.
    FastifyRefund = 17,
    /// @nestjs/throttler, with one key for the count and one for the block: the window, the quota,
    /// the duration of a block.
    Throttler = 18,
    /// The fixed window of Python's `limits`: the window in seconds, the cost.
    FixedWindow = 19,
    /// The moving window of Python's `limits`: the quota, the window in seconds, the cost.
    MovingWindow = 20,
    /// Reads a moving window: its start in microseconds on the caller's clock, the quota, and which
    /// request's time to return (0 for the oldest as text, 1 for the oldest in whole seconds, 2 for
    /// the newest in whole seconds).
    MovingWindowRead = 21,
    /// The sliding window of Python's `limits`, with keys for the previous and the current window:
    /// the quota, the window in seconds, the cost.
    SlidingWindow = 22,
    /// Reads a sliding window, and advances it if it is due: the window in seconds.
    SlidingWindowRead = 23,
    /// Traefik: floats for tokens per microsecond, burst and maximum delay, then the time to live
    /// in seconds.
    Traefik = 24,
    /// Spring Cloud Gateway: floats for tokens per second, burst and cost.
    Spring = 25,
}

use Program::*;

impl Program {
    /// All programs, indexed by their numbers.
    #[rustfmt::skip]
    pub const ALL: [Self; 26] = [
        Add, Get, Set, Delete, Exists, Expire, TimeToLive, Time, Clear, Express, ExpressEarly,
        ExpressRead, Flexible, Fastify, FastifyEarly, FastifyBan, FastifyRead, FastifyRefund,
        Throttler, FixedWindow, MovingWindow, MovingWindowRead, SlidingWindow, SlidingWindowRead,
        Traefik, Spring,
    ];

    /// Returns how many key names the program takes.
    pub const fn key_count(self) -> usize {
        match self {
            Time => 0,
            Throttler | SlidingWindow | SlidingWindowRead => 2,
            _ => 1,
        }
    }

    pub const fn is_read_only(self) -> bool {
        matches!(
            self,
            Get | Exists | TimeToLive | Time | ExpressRead | FastifyRead | MovingWindowRead
        )
    }

    /// Returns whether a call represents a request that a limiter counts.
    pub const fn counts_request(self) -> bool {
        self.adds_keys() && !matches!(self, Set | SlidingWindowRead)
    }

    pub(super) const fn adds_keys(self) -> bool {
        !self.is_read_only() && !matches!(self, Delete | Expire | Clear | FastifyRefund)
    }
}

/// Bit flags for the options of `SET` and `PEXPIRE`.
pub mod option {
    /// Only if the key (`SET`) or its expiry (`PEXPIRE`) does not exist.
    pub const NX: i64 = 1;
    /// Only if the key (`SET`) or its expiry (`PEXPIRE`) exists.
    pub const XX: i64 = 2;
    /// Only if the new expiry is later.
    pub const GT: i64 = 4;
    /// Only if the new expiry is earlier.
    pub const LT: i64 = 8;
    /// Keep the existing expiry.
    pub const KEEPTTL: i64 = 16;
}

/// A program with its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call<'a> {
    pub program: Program,
    /// The project to label the keys with, below [`PROJECTS_MAX`]. 0 keeps their current project.
    pub project: u8,
    /// The key names. If the call is encoded, each may have at most [`CALL_NAME_BYTES_MAX`] bytes.
    pub names: [&'a [u8]; 2],
    /// The numeric arguments, as listed for each [`Program`].
    pub numbers: [i64; 5],
}

impl<'a> Call<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        // Trailing zero arguments are omitted.
        let count = self.numbers.iter().rposition(|number| *number != 0).map_or(0, |last| last + 1);
        out.extend([self.program as u8, self.project, count as u8]);
        for number in &self.numbers[..count] {
            out.write_i64(*number);
        }
        for name in &self.names[..self.program.key_count()] {
            out.write_short_bytes(name);
        }
    }

    /// Consumes one call from the front of `bytes`. Returns `None` if it is malformed.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let [program, project, count] = bytes.read_array()?;
        let program = *Program::ALL.get(usize::from(program))?;

        let mut call = Self { program, project, names: [&[]; 2], numbers: [0; 5] };
        for number in call.numbers.get_mut(..usize::from(count))? {
            *number = bytes.read_i64()?;
        }
        for name in &mut call.names[..program.key_count()] {
            *name = bytes.read_short_bytes().filter(|name| name.len() <= CALL_NAME_BYTES_MAX)?;
        }
        (usize::from(project) < PROJECTS_MAX).then_some(call)
    }

    /// Decodes calls until the first malformed one.
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut bytes))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CallOutcome {
    /// The reply to the client.
    pub reply: Result<StoreReply, StoreError>,
    /// The usage to show to operators, or `None` if only the client knows the quota.
    pub usage: Option<QuotaUsage>,
}

/// A key's usage and quota after a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    pub used: i64,
    pub quota: i64,
    pub is_denied: bool,
}

/// Information about a key for operators. No decision depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLabel {
    /// The project whose script last changed the key, or 0. Always below [`PROJECTS_MAX`].
    pub project: u8,
    /// The quota of the last request, if a known script passed one.
    pub quota: Option<u64>,
    /// The units used after that request, or `None` if the key's value already gives that number.
    pub used: Option<u64>,
}

/// A reply in the form that Redis would give.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StoreReply {
    One(ReplyField),
    /// An array of the fields that are not `None`.
    List([Option<ReplyField>; 4]),
    /// The number of keys deleted by a clear that is still in progress. See
    /// [`Store::deleted_by`](super::Store::deleted_by).
    Clearing(ClearId),
}

impl StoreReply {
    /// Creates an array reply from at most four fields.
    pub fn list(fields: &[ReplyField]) -> Self {
        Self::List(core::array::from_fn(|index| fields.get(index).copied()))
    }
}

impl From<i64> for StoreReply {
    fn from(number: i64) -> Self {
        Self::One(ReplyField::Integer(number))
    }
}

/// The id of a clear. Ids are local to a node, and wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClearId(pub(super) u32);

impl ClearId {
    pub const fn previous(self) -> Self {
        Self(self.0.wrapping_sub(1))
    }

    /// Returns whether this clear started after `other`. Wraparound is harmless: each clear stamps
    /// the surviving keys with its id, so compared ids are never far apart.
    pub(super) const fn is_after(self, other: Self) -> bool {
        self.0.wrapping_sub(other.0).cast_signed() > 0
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReplyField {
    Null,
    /// The status `OK`.
    Ok,
    /// The string `true`.
    True,
    Integer(i64),
    /// An integer, sent as a string.
    Digits(i64),
    /// A number, sent as a string in Lua's formatting.
    Decimal(f64),
}

/// An error from a call. As in Redis, writes that a script made before the error remain.
///
/// Each variant starts with who can fix it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreError {
    /// Caller: another kind of limiter uses the key.
    WrongType,
    /// Caller: the counter would overflow 64 bits.
    Overflow,
    /// Caller: a script was passed an invalid window, rate or cost.
    OutOfRange,
    /// Operator: the store has reached its size limit.
    Full { bytes_max: u64 },
}
