//! Serves Redis commands while a cluster member supports only format 3, as during a rolling
//! upgrade.
//!
//! Such a member can apply only calls of [built-in
//! programs](tollkeeper_engine::store::legacy::format_3). This module translates the known scripts
//! and the basic counter commands into calls, and the outcomes back into replies. Any other command
//! gets an error that asks the operator to finish the upgrade.

use std::borrow::Cow;

use tollkeeper_engine::store::{CALL_NAME_BYTES_MAX, Call, CallOutcome, Program, option};

use crate::commands::{self, integer};
use crate::known::{self, KnownScript};
use crate::limiters::RedisLimiter;
use crate::reply::{Reply, excerpt};
use crate::request::{AtomicUnit, ProblemKind, ResponsePart, flag};
use crate::scripts::EvalRequest;
use crate::unit;

const SYNTAX: &str = "ERR syntax error";

const OUTDATED_NODE_ERROR: &str =
    "ERR a node runs a version that cannot do this; upgrade all nodes first";

/// The largest TTL. Redis rejects a TTL that overflows when added to the current Unix time.
const TTL_MILLIS_MAX: i64 = i64::MAX - (1 << 42);

enum TranslateError {
    /// Format 3 cannot express the command, so the whole unit fails.
    Unsupported,
    /// The arguments are invalid. Only this command fails, with the given error reply.
    Invalid(Cow<'static, str>),
}

impl<T: Into<Cow<'static, str>>> From<T> for TranslateError {
    fn from(text: T) -> Self {
        Self::Invalid(text.into())
    }
}

/// How to build a command's reply from the outcomes of its calls.
enum ReplyShape {
    /// The reply of the only call.
    One,
    /// `OK`, after a call that clears the database.
    Ok,
    /// The number of keys that a clearing script deleted.
    Count,
    /// How many of this many calls returned 1.
    Sum(usize),
    /// An array of the strings that this many calls returned, as for `MGET`.
    List(usize),
    /// A reply that needs no call.
    Fixed(Reply),
}

impl ReplyShape {
    /// Builds the reply. `next` yields the replies of the command's calls, in order.
    fn reply(self, mut next: impl FnMut() -> Reply) -> Reply {
        match self {
            Self::One | Self::Count => next(),
            Self::Ok => {
                next();
                Reply::OK
            }
            Self::Sum(keys) => {
                Reply::Integer((0..keys).filter(|_| next() == Reply::Integer(1)).count() as i64)
            }
            Self::List(keys) => {
                let text = |reply| if let Reply::Bulk(_) = reply { reply } else { Reply::Null };
                Reply::Array((0..keys).map(|_| text(next())).collect())
            }
            Self::Fixed(reply) => reply,
        }
    }
}

/// A request translated into format 3 calls.
pub struct Format3Calls<'a> {
    /// The encoded calls.
    pub bytes: Vec<u8>,
    units: Vec<TranslatedUnit<'a>>,
}

struct TranslatedUnit<'a> {
    unit: AtomicUnit<'a>,
    /// One shape per command, or `None` if format 3 cannot express the unit.
    shapes: Option<Vec<ReplyShape>>,
}

impl<'a> Format3Calls<'a> {
    /// Translates the units of `request`, up to and including the first one that clears keys.
    pub fn new(request: &'a [u8]) -> Self {
        let mut bytes = Vec::new();
        let mut units = Vec::new();
        for unit in AtomicUnit::decode_all(request) {
            let from = bytes.len();
            let shapes = translate_unit(&unit, &mut bytes);
            let shapes = shapes.filter(|_| unit.database == 0 && unit.watched.is_empty());
            if shapes.is_none() {
                bytes.truncate(from);
            }

            let clears_keys =
                matches!(shapes.as_deref(), Some([ReplyShape::Ok | ReplyShape::Count]));
            units.push(TranslatedUnit { unit, shapes });
            if clears_keys {
                break;
            }
        }
        Self { bytes, units }
    }

    /// Appends the response for the translated units. `outcomes` holds the outcome of each call, in
    /// order.
    pub fn write_response(self, outcomes: &[CallOutcome], response: &mut Vec<u8>) {
        let mut outcomes = Call::decode_all(&self.bytes).zip(outcomes);
        for TranslatedUnit { unit, shapes } in self.units {
            let Some(shapes) = shapes else {
                unit::fail(&unit, OUTDATED_NODE_ERROR, ProblemKind::FailedCommand, None, response);
                continue;
            };

            let is_count =
                matches!(shapes[..], [ReplyShape::Count]) && !unit.has_flag(flag::TRANSACTION);
            let mut next = || reply_for_call(outcomes.next(), response);
            let mut replies = shapes.into_iter().map(|shape| shape.reply(&mut next));
            let reply = if unit.has_flag(flag::TRANSACTION) {
                Reply::Array(replies.collect())
            } else {
                replies.next().unwrap_or(Reply::Null)
            };

            if is_count {
                ResponsePart::ClearCount.encode(response);
            } else {
                ResponsePart::encode_reply(response, |out| reply.write(unit.version(), out));
            }
        }
    }
}

/// Converts a call's outcome to a reply, and appends the parts for metrics and auditing to
/// `response`.
fn reply_for_call(outcomes: Option<(Call<'_>, &CallOutcome)>, response: &mut Vec<u8>) -> Reply {
    let Some((call, CallOutcome { reply, usage })) = outcomes else {
        return Reply::Error(OUTDATED_NODE_ERROR.into());
    };

    known::record_call(&call, reply.is_ok(), *usage, response);
    if matches!(call.program, Program::Delete | Program::Clear) && *reply != Ok(0.into()) {
        let is_clear = call.program == Program::Clear;
        ResponsePart::Deleted { is_clear, is_certain: true }.encode(response);
    }
    known::reply_from_result(*reply)
}

/// Appends the unit's calls to `calls`. Returns `None` if any command is unsupported, and the
/// caller must then discard the appended calls.
fn translate_unit(unit: &AtomicUnit<'_>, calls: &mut Vec<u8>) -> Option<Vec<ReplyShape>> {
    let mut shapes = Vec::new();
    for words in unit.commands() {
        let from = calls.len();
        match translate(&words, calls) {
            Ok(shape) => shapes.push(shape),
            Err(TranslateError::Unsupported) => return None,
            Err(TranslateError::Invalid(message)) => {
                calls.truncate(from);
                shapes.push(ReplyShape::Fixed(Reply::Error(message)));
            }
        }
    }
    Some(shapes)
}

fn push_call(calls: &mut Vec<u8>, call: Call<'_>) -> Result<(), TranslateError> {
    if call.names.iter().any(|name| name.len() > CALL_NAME_BYTES_MAX) {
        return Err(TranslateError::Unsupported);
    }
    call.encode(calls);
    Ok(())
}

fn translate(words: &[&[u8]], calls: &mut Vec<u8>) -> Result<ReplyShape, TranslateError> {
    if let Some(eval_request) = EvalRequest::parse(words).transpose()? {
        let known = KnownScript::from_hash(eval_request.hash).ok_or(TranslateError::Unsupported)?;
        let call = eval_request
            .call(known)
            .map_err(|error| TranslateError::Invalid(error.to_string().into()))?;
        push_call(calls, call)?;
        return Ok(if call.program == Program::Clear {
            ReplyShape::Count
        } else {
            ReplyShape::One
        });
    }
    if let Some(reply) = script_command_reply(words) {
        return Ok(ReplyShape::Fixed(reply));
    }

    let command = commands::find(words[0]).filter(|command| command.accepts_arity(words.len()));
    translate_plain(command.ok_or(TranslateError::Unsupported)?.name, words, calls)
}

fn translate_plain(
    name: &str,
    words: &[&[u8]],
    calls: &mut Vec<u8>,
) -> Result<ReplyShape, TranslateError> {
    let mut push = |program, name, [one, two, three]: [i64; 3]| {
        push_call(
            calls,
            Call {
                program,
                project: RedisLimiter::COUNTERS.number(),
                names: [name, b""],
                numbers: [one, two, three, 0, 0],
            },
        )
    };
    let number = |index: usize| integer(words[index]);
    let unit_millis = if name.starts_with('p') { 1 } else { 1000 };

    let (program, numbers) = match name {
        "incr" => (Program::Add, [1, 0, 0]),
        "decr" => (Program::Add, [-1, 0, 0]),
        "incrby" => (Program::Add, [number(2)?, 0, 0]),
        "decrby" => {
            (Program::Add, [number(2)?.checked_neg().ok_or("ERR decrement would overflow")?, 0, 0])
        }
        "get" => (Program::Get, [0; 3]),
        "set" => (Program::Set, set(words)?),
        "setex" | "psetex" => {
            let ttl = millis(name, number(2)?, unit_millis, 1)?;
            (Program::Set, [number(3).or(Err(TranslateError::Unsupported))?, ttl, 0])
        }
        "expire" | "pexpire" => {
            let options = expire_options(words)?;
            (Program::Expire, [millis(name, number(2)?, unit_millis, i64::MIN)?, options, 0])
        }
        "ttl" | "pttl" => (Program::TimeToLive, [unit_millis, 0, 0]),
        "time" => (Program::Time, [0; 3]),
        "flushdb" | "flushall" => {
            let mode = words[1..].concat().to_ascii_uppercase();
            if words.len() > 2 || !matches!(&mode[..], b"" | b"SYNC" | b"ASYNC") {
                return Err(SYNTAX.into());
            }
            push(Program::Clear, b"", [0; 3])?;
            return Ok(ReplyShape::Ok);
        }
        _ => {
            let keys = words.len() - 1;
            let (program, shape) = match name {
                "mget" => (Program::Get, ReplyShape::List(keys)),
                "exists" => (Program::Exists, ReplyShape::Sum(keys)),
                "del" | "unlink" => (Program::Delete, ReplyShape::Sum(keys)),
                _ => return Err(TranslateError::Unsupported),
            };
            for key in &words[1..] {
                push(program, key, [0; 3])?;
            }
            return Ok(shape);
        }
    };
    push(program, words.get(1).copied().unwrap_or_default(), numbers)?;
    Ok(ReplyShape::One)
}

/// Answers a `SCRIPT` subcommand from the table of known scripts, if possible.
fn script_command_reply(words: &[&[u8]]) -> Option<Reply> {
    match *words {
        [b"script", b"load", hash, _] => {
            KnownScript::from_hash(hash).map(|_| Reply::Bulk(hash.to_vec()))
        }
        [b"script", b"exists", ref hashes @ ..] => {
            let is_known =
                |hash: &[u8]| KnownScript::from_hash(&hash.to_ascii_lowercase()).is_some();
            let all = hashes.iter().map(|hash| Reply::Integer(is_known(hash).into()));
            Some(Reply::Array(all.collect()))
        }
        [b"script", b"flush"] => Some(Reply::OK),
        _ => None,
    }
}

/// Converts `ttl` to milliseconds, and checks that the result is at least `min` and cannot
/// overflow.
fn millis(command: &str, ttl: i64, unit_millis: i64, min: i64) -> Result<i64, TranslateError> {
    let millis =
        ttl.checked_mul(unit_millis).filter(|millis| (min..=TTL_MILLIS_MAX).contains(millis));
    millis.ok_or_else(|| format!("ERR invalid expire time in '{command}' command").into())
}

/// Parses `SET` into the value, the TTL in milliseconds (0 for none) and the option bits.
fn set(arguments: &[&[u8]]) -> Result<[i64; 3], TranslateError> {
    let mut words = arguments[3..].iter().copied();
    let mut options = 0;
    let mut ttl = None;
    while let Some(word) = words.next() {
        let may_expire = |unit_millis| {
            options & option::KEEPTTL == 0 && ttl.is_none_or(|(_, given)| given == unit_millis)
        };
        match &word.to_ascii_uppercase()[..] {
            b"NX" if options & option::XX == 0 => options |= option::NX,
            b"XX" if options & option::NX == 0 => options |= option::XX,
            b"KEEPTTL" if ttl.is_none() => options |= option::KEEPTTL,
            b"EX" if may_expire(1000) => ttl = Some((words.next().ok_or(SYNTAX)?, 1000)),
            b"PX" if may_expire(1) => ttl = Some((words.next().ok_or(SYNTAX)?, 1)),
            b"GET" | b"EXAT" | b"PXAT" => return Err(TranslateError::Unsupported),
            _ => return Err(SYNTAX.into()),
        }
    }

    let ttl =
        ttl.map_or(Ok(0), |(text, unit_millis)| millis("set", integer(text)?, unit_millis, 1))?;
    Ok([integer(arguments[2]).or(Err(TranslateError::Unsupported))?, ttl, options])
}

fn expire_options(arguments: &[&[u8]]) -> Result<i64, TranslateError> {
    let mut options = 0;
    for word in arguments[3..].iter().copied() {
        options |= match &word.to_ascii_uppercase()[..] {
            b"NX" => option::NX,
            b"XX" => option::XX,
            b"GT" => option::GT,
            b"LT" => option::LT,
            _ => return Err(format!("ERR Unsupported option {}", excerpt(word)).into()),
        };
    }

    let clash = match options {
        _ if options & option::NX != 0 && options != option::NX => "NX and XX, GT or LT",
        _ if options & option::GT != 0 && options & option::LT != 0 => "GT and LT",
        _ => return Ok(options),
    };
    Err(format!("ERR {clash} options at the same time are not compatible").into())
}
