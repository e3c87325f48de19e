//! Native implementations of the Lua scripts of popular rate limiters.
//!
//! A *known script* is one whose SHA-1 is listed in `scripts.txt`. Running it calls a [`Program`],
//! which does the same work without Lua and can report quota usage. Programs use the same keys and
//! values as the scripts, so a slightly modified script continues with the same counters.
//!
//! Where a script uses its caller's time, the program uses the server's. A stored timestamp may
//! still come from another script, and thus from any clock.

mod keys;

mod results;

mod native;

mod counters;

mod windows;

mod buckets;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use tollkeeper_engine::store::{
    Call, Program, QuotaUsage, ReplyField, StoreEntry, StoreError, StoreReply,
};

use super::limiter_layout;
use super::limiters::RedisLimiter;
use super::lua::Inputs;
use super::number_text::{LUA_DIGITS, format_general};
use super::reply::{Reply, excerpt};
use super::request::ResponsePart;

pub(super) use native::run;

use ArgumentSource::{Equals, Fixed, Float, Integer, Micros, OptionalQuota, Quota};

/// How to compute one of a call's numbers. Indexes refer to `ARGV`, and start at 1.
#[derive(Clone, Copy)]
enum ArgumentSource {
    Integer(usize),
    /// A number that is only compared with counts, rounded down. The argument may be fractional or
    /// infinite.
    Quota(usize),
    /// A quota that the script itself does not read, or -1 if it is missing or not a number.
    OptionalQuota(usize),
    /// The bits of an `f64`.
    Float(usize),
    /// Seconds, converted to microseconds.
    Micros(usize),
    /// 1 if the argument equals the text, otherwise 0.
    Equals(usize, &'static str),
    Fixed(i64),
}

/// Maps a name in `scripts.txt` to its program and the sources of the program's numbers. The
/// client's time is never passed to a program that decides requests.
#[rustfmt::skip]
fn program(name: &str) -> Option<(Program, &'static [ArgumentSource])> {
    Some(match name {
        "express" => (Program::Express, &[Integer(1)]),
        "express-4.2.3" => (Program::Express, &[Integer(2), Equals(1, "1")]),
        "express-4.2.1" => (Program::ExpressEarly, &[Integer(2), Equals(1, "1")]),
        "express-3" => (Program::ExpressEarly, &[Integer(2), Equals(1, "1"), Fixed(1)]),
        "express-read" => (Program::ExpressRead, &[]),
        "flexible" => (Program::Flexible, &[Integer(1), Integer(2), OptionalQuota(3)]),
        "fastify" => (Program::Fastify, &[Integer(1), Quota(2), Equals(3, "true"), Equals(4, "true")]),
        "fastify-10.2" => (Program::FastifyEarly, &[Integer(1), Quota(2), Equals(3, "true"), Equals(4, "true")]),
        "fastify-10" => (Program::FastifyEarly, &[Integer(1), Quota(2), Equals(3, "true")]),
        "fastify-8" => (Program::FastifyBan, &[Integer(1), Quota(2), Equals(4, "true"), Fixed(0), Quota(3)]),
        "fastify-read" => (Program::FastifyRead, &[]),
        "fastify-refund" => (Program::FastifyRefund, &[Integer(1)]),
        "throttler" => (Program::Throttler, &[Integer(2), Quota(3), Integer(4)]),
        "throttler-0.3" => (Program::ExpressEarly, &[Integer(1), Fixed(0), Fixed(1)]),
        "fixed" => (Program::FixedWindow, &[Integer(1), Integer(2)]),
        "fixed-2.1" => (Program::FixedWindow, &[Integer(1), Fixed(1)]),
        "moving" => (Program::MovingWindow, &[Integer(2), Integer(3), Integer(4)]),
        "moving-2.1" => (Program::MovingWindow, &[Integer(2), Integer(3), Fixed(1)]),
        "moving-read" => (Program::MovingWindowRead, &[Micros(1), Integer(2)]),
        "moving-read-3.10" => (Program::MovingWindowRead, &[Micros(1), Integer(2), Fixed(1)]),
        "moving-read-2.1" => (Program::MovingWindowRead, &[Micros(1), Integer(2), Fixed(2)]),
        "sliding" => (Program::SlidingWindow, &[Quota(1), Integer(2), Integer(3)]),
        "sliding-read" => (Program::SlidingWindowRead, &[Integer(1)]),
        "clear" => (Program::Clear, &[]),
        "traefik" => (Program::Traefik, &[Float(1), Float(2), Float(5), Integer(3)]),
        "spring" => (Program::Spring, &[Float(1), Float(2), Float(4)]),
        _ => return None,
    })
}

/// A script that has a native implementation.
pub struct KnownScript {
    hash: &'static str,
    limiter: RedisLimiter,
    pub program: Program,
    sources: &'static [ArgumentSource],
}

pub(super) const READ_ONLY: &str = "ERR Write commands are not allowed from read-only scripts.";

/// The reason why a call of a known script was rejected. The message is the error reply.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("{READ_ONLY}")]
    ReadOnly,
    #[error("ERR the number of different keys must be {needed} for this script")]
    TooFewKeys { needed: usize },
    #[error("ERR pattern must be PREFIX*, but is '{0}'")]
    NotAPrefix(String),
    #[error("ERR ARGV[{index}] must be {allowed}, but is '{found}'")]
    InvalidArgument { index: usize, allowed: &'static str, found: String },
}

const TABLE: &str = include_str!("scripts.txt");

static KNOWN: LazyLock<BTreeMap<&[u8], KnownScript>> = LazyLock::new(|| {
    TABLE
        .lines()
        .filter_map(KnownScript::from_line)
        .map(|script| (script.hash.as_bytes(), script))
        .collect()
});

impl KnownScript {
    /// Parses a line of `scripts.txt`: hash, program name and package. Returns `None` for other
    /// lines.
    fn from_line(line: &'static str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let hash = words.next()?;
        let (program, sources) = program(words.next()?)?;
        Some(Self { hash, limiter: RedisLimiter::for_package(words.next()?)?, program, sources })
    }

    /// Looks up a script by its SHA-1 in lower-case hexadecimal.
    pub fn from_hash(hash: &[u8]) -> Option<&'static Self> {
        KNOWN.get(hash)
    }

    pub(super) fn limiter(&self) -> u8 {
        self.limiter.number()
    }

    /// Converts the script's `KEYS` and `ARGV` to a call of its program.
    pub(super) fn call<'a>(
        &self,
        Inputs { keys, arguments }: Inputs<'_, 'a>,
    ) -> Result<Call<'a>, CallError> {
        let Self { limiter, program, sources, .. } = *self;
        let mut call =
            Call { program, project: limiter.number(), names: [b""; 2], numbers: [0; 5] };
        let needed = program.key_count();
        if keys.len() < needed || (needed == 2 && keys[0] == keys[1]) {
            return Err(CallError::TooFewKeys { needed });
        }

        for (name, given) in call.names.iter_mut().zip(keys).take(needed) {
            *name = if program == Program::Clear { prefix(given)? } else { given };
        }
        if program == Program::Spring {
            // The frozen program has one key, so the call's encoding omits this second name.
            call.names[1] = keys.get(1).filter(|key| **key != keys[0]).copied().unwrap_or_default();
        }

        for (number, source) in call.numbers.iter_mut().zip(sources) {
            *number = source.read(|index| arguments.get(index - 1).copied().unwrap_or_default())?;
        }
        Ok(call)
    }
}

/// Returns the literal prefix of a pattern of the form `PREFIX*`.
fn prefix(pattern: &[u8]) -> Result<&[u8], CallError> {
    let prefix = pattern
        .strip_suffix(b"*")
        .filter(|prefix| !prefix.iter().any(|byte| b"*?[\\".contains(byte)));
    prefix.ok_or_else(|| CallError::NotAPrefix(excerpt(pattern)))
}

impl ArgumentSource {
    fn read<'a>(self, argument: impl Fn(usize) -> &'a [u8]) -> Result<i64, CallError> {
        let invalid_argument = |index, allowed| CallError::InvalidArgument {
            index,
            allowed,
            found: excerpt(argument(index)),
        };
        let parsed = |index| core::str::from_utf8(argument(index)).ok()?.parse::<f64>().ok();
        let float = |at| {
            parsed(at)
                .filter(|number| !number.is_nan())
                .ok_or_else(|| invalid_argument(at, "a number"))
        };

        Ok(match self {
            Integer(index) => match parsed(index) {
                Some(number) if number == number as i64 as f64 => number as i64,
                _ => return Err(invalid_argument(index, "an integer")),
            },
            Quota(index) => float(index)?.floor() as i64,
            OptionalQuota(index) => parsed(index).map_or(-1, |quota| quota as i64),
            Float(index) => float(index)?.to_bits() as i64,
            Micros(index) => (float(index)? * 1e6).round() as i64,
            Equals(index, text) => (argument(index) == text.as_bytes()).into(),
            Fixed(number) => number,
        })
    }
}

/// Appends the response part that reports a call to metrics. Usage is included only if the call was
/// denied or more than half of the quota is used.
pub(super) fn record_call(
    call: &Call<'_>,
    is_ok: bool,
    usage: Option<QuotaUsage>,
    out: &mut Vec<u8>,
) {
    // A sliding window's second key is the current window.
    let name = if call.program == Program::SlidingWindow { call.names[1] } else { call.names[0] };
    let is_notable = |usage: &QuotaUsage| usage.is_denied || usage.used > usage.quota / 2;
    match usage.filter(|usage| is_ok && is_notable(usage)) {
        Some(usage) => ResponsePart::Usage(call.project, usage, name).encode(out),
        None if call.program.counts_request() => {
            ResponsePart::Counted { limiter: call.project, is_ok }.encode(out)
        }
        None => {}
    }
}

/// Returns whether `entry` is the timestamp key of a Spring Cloud Gateway bucket. Reports show only
/// the bucket's tokens key.
pub fn is_timestamp_key(entry: &StoreEntry) -> bool {
    entry.label().used == Some(0) && limiter_layout::tokens_key(entry.name()).is_some()
}

pub fn reply_from_result(result: Result<StoreReply, StoreError>) -> Reply {
    match result {
        Ok(StoreReply::One(one)) => reply_from_field(one),
        Ok(StoreReply::List(all)) => {
            Reply::Array(all.into_iter().flatten().map(reply_from_field).collect())
        }
        Ok(StoreReply::Clearing(_)) => {
            Reply::Error("ERR the keys are deleted, but their number is not known any more".into())
        }
        Err(error) => Reply::Error(error_message(error).into()),
    }
}

fn reply_from_field(field: ReplyField) -> Reply {
    match field {
        ReplyField::Null => Reply::Null,
        ReplyField::Ok => Reply::OK,
        ReplyField::True => Reply::Bulk(b"true".to_vec()),
        ReplyField::Integer(number) => Reply::Integer(number),
        ReplyField::Digits(number) => Reply::Bulk(number.to_string().into_bytes()),
        ReplyField::Decimal(number) => Reply::Bulk(format_general(number, LUA_DIGITS).into_bytes()),
    }
}

pub(super) fn error_message(error: StoreError) -> String {
    match error {
        StoreError::WrongType => {
            "WRONGTYPE Operation against a key holding the wrong kind of value".into()
        }
        StoreError::Overflow => "ERR increment or decrement would overflow".into(),
        StoreError::OutOfRange => {
            "ERR the script needs times and rates above 0, and amounts from 0 to \
                                   1e19: check the limiter's settings"
                .into()
        }
        StoreError::Full { bytes_max } => format!(
            "OOM the keys of Redis clients may take {bytes_max} bytes, and there is no room for more: \
             raise --resp-max-bytes or --max-memory"
        ),
    }
}
