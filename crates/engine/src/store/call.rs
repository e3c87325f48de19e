//! A call of a program, as a value and as bytes, and its reply. A *program* is a Redis command or a
//! well-known limiter's script, built in. Log entries contain these bytes, so the number and the
//! behaviour of a released program never change.

use alloc::vec::Vec;

use super::PROJECTS_MAX;
use super::framing::{put_name, read_array, read_name};

/// The most bytes of a name in a call.
pub const CALL_NAME_BYTES_MAX: usize = 1024;

/// What a call does. Each variant lists its numeric arguments after a colon. Times are in
/// milliseconds, unless it says otherwise. A *float* is the bits of an `f64`.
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
    /// Deletes all keys whose names begin with the given one.
    Clear = 8,
    /// rate-limit-redis: the window, whether each request renews it.
    Express = 9,
    /// Earlier rate-limit-redis: as `Express`, then the time to live below which it renews the
    /// window.
    ExpressEarly = 10,
    /// Reads the count and time to live for rate-limit-redis.
    ExpressRead = 11,
    /// rate-limiter-flexible: the cost, the window in seconds, the quota or -1.
    Flexible = 12,
    /// @fastify/rate-limit: the window, the quota, whether denials renew it, or double it.
    Fastify = 13,
    /// Earlier @fastify/rate-limit, where a key without an expiry is new: as `Fastify`.
    FastifyEarly = 14,
    /// The earliest @fastify/rate-limit: as `Fastify`, then after how many denials it bans.
    FastifyBan = 15,
    /// Reads the count and time to live for @fastify/rate-limit.
    FastifyRead = 16,
    /// Gives one request back for @fastify/rate-limit: the window.
    FastifyRefund = 17,
    /// @nestjs/throttler, with one key for the count and one for the block: the window, the quota,
    /// the duration of a block.
    Throttler = 18,
    /// The fixed window of Python's limits: the window in seconds, the cost.
    FixedWindow = 19,
    /// The moving window of Python's limits: the quota, the window in seconds, the cost.
    MovingWindow = 20,
    /// Reads a moving window: its start in microseconds by the caller's clock, the quota, and which
    /// request's time to return. 0 is the oldest as text, 1 the oldest in whole seconds, and 2 the
    /// newest in whole seconds.
    MovingWindowRead = 21,
    /// The sliding window of Python's limits, with keys for the previous and the current window:
    /// the quota, the window in seconds, the cost.
    SlidingWindow = 22,
    /// Reads a sliding window, and advances it if it is due: the window in seconds.
    SlidingWindowRead = 23,
    /// Traefik: floats for tokens a microsecond, burst and longest delay; the seconds to live.
    Traefik = 24,
    /// Spring Cloud Gateway: floats for tokens a second, burst and cost.
    Spring = 25,
}

use Program::*;

impl Program {
    /// All programs, by their numbers.
    #[rustfmt::skip]
    pub const ALL: [Self; 26] = [
        Add, Get, Set, Delete, Exists, Expire, TimeToLive, Time, Clear, Express, ExpressEarly,
        ExpressRead, Flexible, Fastify, FastifyEarly, FastifyBan, FastifyRead, FastifyRefund,
        Throttler, FixedWindow, MovingWindow, MovingWindowRead, SlidingWindow, SlidingWindowRead,
        Traefik, Spring,
    ];

    /// How many names of keys the program takes.
    pub const fn key_count(self) -> usize {
        match self {
            Time => 0,
            Throttler | SlidingWindow | SlidingWindowRead => 2,
            _ => 1,
        }
    }

    /// Whether it changes nothing.
    pub const fn is_read_only(self) -> bool {
        matches!(
            self,
            Get | Exists | TimeToLive | Time | ExpressRead | FastifyRead | MovingWindowRead
        )
    }

    /// Whether a call stands for a request that a limiter counts.
    pub const fn counts_request(self) -> bool {
        self.adds_keys() && !matches!(self, Set | SlidingWindowRead)
    }

    pub(super) const fn adds_keys(self) -> bool {
        !self.is_read_only() && !matches!(self, Delete | Expire | Clear | FastifyRefund)
    }
}

/// The options of `SET` and `PEXPIRE`, as bits.
pub mod option {
    /// Only if there is no key, or no expiry.
    pub const NX: i64 = 1;
    /// Only if there is a key, or an expiry.
    pub const XX: i64 = 2;
    /// Only if the new expiry is later.
    pub const GT: i64 = 4;
    /// Only if the new expiry is earlier.
    pub const LT: i64 = 8;
    /// Keep the expiry.
    pub const KEEPTTL: i64 = 16;
}

/// A program with its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call<'a> {
    /// The command or script to run.
    pub program: Program,
    /// The project under which operators see its keys. It is less than [`PROJECTS_MAX`]. With 0, a
    /// key keeps its project.
    pub project: u8,
    /// The names of its keys, each of at most [`CALL_NAME_BYTES_MAX`] if the call is encoded.
    pub names: [&'a [u8]; 2],
    /// The numeric arguments, as each [`Program`] lists them.
    pub numbers: [i64; 5],
}

impl<'a> Call<'a> {
    /// Appends the call's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        // Zeros at the end of the numbers are left out.
        let count = self.numbers.iter().rposition(|number| *number != 0).map_or(0, |last| last + 1);
        out.extend([self.program as u8, self.project, count as u8]);
        for number in &self.numbers[..count] {
            out.extend(number.to_le_bytes());
        }
        for name in &self.names[..self.program.key_count()] {
            put_name(out, name);
        }
    }

    /// Takes a call from the front of `bytes`. `None`: they do not begin with a valid one.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let [program, project, count] = read_array(bytes)?;
        let program = *Program::ALL.get(usize::from(program))?;

        let mut call = Self { program, project, names: [&[]; 2], numbers: [0; 5] };
        for number in call.numbers.get_mut(..usize::from(count))? {
            *number = i64::from_le_bytes(read_array(bytes)?);
        }
        for name in &mut call.names[..program.key_count()] {
            *name = read_name(bytes).filter(|name| name.len() <= CALL_NAME_BYTES_MAX)?;
        }
        (usize::from(project) < PROJECTS_MAX).then_some(call)
    }

    /// The calls in `bytes`, up to the first that is not valid.
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        core::iter::from_fn(move || Self::decode(&mut bytes))
    }
}

/// The result of a call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CallOutcome {
    /// What the client is told.
    pub reply: Result<StoreReply, StoreError>,
    /// What operators are told. `None`: only the client knows the quota.
    pub usage: Option<QuotaUsage>,
}

/// A key's usage and quota after a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The units that it has used.
    pub used: i64,
    /// The units that it may use.
    pub quota: i64,
    /// Whether the limiter denies the request.
    pub is_denied: bool,
}

/// What operators are told about a key. No decision depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLabel {
    /// The project whose script changed it last, or 0. It is less than [`PROJECTS_MAX`].
    pub project: u8,
    /// The quota of its last request, if a known script has passed one.
    pub quota: Option<u64>,
    /// The units that were used after that request, unless the value is that number.
    pub used: Option<u64>,
}

/// A reply as Redis gives it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StoreReply {
    /// A single value.
    One(ReplyField),
    /// An array of the values that are not `None`.
    List([Option<ReplyField>; 4]),
    /// The number of keys that a clear has deleted. It is not known yet: see
    /// [`Store::deleted_by`](super::Store::deleted_by).
    Clearing(ClearId),
}

impl StoreReply {
    /// An array of up to four values.
    pub fn list(fields: &[ReplyField]) -> Self {
        Self::List(core::array::from_fn(|index| fields.get(index).copied()))
    }
}

impl From<i64> for StoreReply {
    fn from(number: i64) -> Self {
        Self::One(ReplyField::Integer(number))
    }
}

/// Names a clear on this node. The numbers wrap around.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClearId(pub(super) u32);

impl ClearId {
    /// The clear before this one.
    pub const fn previous(self) -> Self {
        Self(self.0.wrapping_sub(1))
    }

    /// Whether this clear began later. The wrap-around does no harm: each clear marks the keys that
    /// it leaves, so two ids are never far apart.
    pub(super) const fn is_after(self, other: Self) -> bool {
        self.0.wrapping_sub(other.0).cast_signed() > 0
    }
}

/// A value in a reply.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReplyField {
    /// Redis' nil.
    Null,
    /// The status `OK`.
    Ok,
    /// The text `true`.
    True,
    /// A number in Redis' integer type.
    Integer(i64),
    /// An integer as text.
    Digits(i64),
    /// A number as the text that Lua makes of it.
    Decimal(f64),
}

/// Why a call failed. As in Redis, what a script has done before the error stays.
///
/// Each variant begins with who can mend it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreError {
    /// Caller: another kind of limiter uses the key.
    WrongType,
    /// Caller: the counter would not fit 64 bits.
    Overflow,
    /// Caller: a script got a window, a rate or a cost that it cannot use.
    OutOfRange,
    /// Operator: the store has reached its maximum.
    Full {
        /// The most bytes that the store may hold.
        bytes_max: u64,
    },
}
