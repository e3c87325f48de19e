//! Redis' commands for counters, such as `INCR` and `EXPIRE`: their arguments become calls to the
//! store. Errors use Redis' own messages where it has them.

use crate::engine::store::{CALL_NAME_BYTES_MAX as NAME_BYTES_MAX, Call, Program, option};

use super::builtin::NOT_A_NUMBER;
use super::parse::Arguments;
use super::session::shown;
use super::transaction::{PendingCalls, ReplyShape};

const SYNTAX: &str = "ERR syntax error";

/// The longest time to live. Redis refuses one that overflows when it adds the time since 1970.
const TTL_MILLIS_MAX: i64 = i64::MAX - (1 << 42);

/// Adds the calls for a command. The caller has checked the number of arguments. `name` is in lower
/// case. An `Err` has the text of the error reply.
pub(super) fn parse(
    name: &str,
    arguments: Arguments<'_>,
    calls: &mut PendingCalls,
) -> Result<ReplyShape, String> {
    let number = |index| integer(arguments.get(index));
    let unit = if name.starts_with('p') { 1 } else { 1000 };
    let (program, numbers) = match name {
        "incr" => (Program::Add, [1, 0, 0]),
        "decr" => (Program::Add, [-1, 0, 0]),
        "incrby" => (Program::Add, [number(2)?, 0, 0]),
        "decrby" => {
            (Program::Add, [number(2)?.checked_neg().ok_or("ERR decrement would overflow")?, 0, 0])
        }
        "get" => (Program::Get, [0; 3]),
        "set" => (Program::Set, set(arguments)?),
        "setex" | "psetex" => {
            let ttl = millis(name, number(2)?, unit, 1)?;
            (Program::Set, [value(arguments.get(3))?, ttl, 0])
        }
        "expire" | "pexpire" => {
            let options = expire_options(arguments)?;
            (Program::Expire, [millis(name, number(2)?, unit, i64::MIN)?, options, 0])
        }
        "ttl" | "pttl" => (Program::TimeToLive, [unit, 0, 0]),
        "time" => (Program::Time, [0; 3]),
        "flushdb" | "flushall" => {
            let mode = arguments.get(1).to_ascii_uppercase();
            if arguments.len() > 2 || !matches!(&mode[..], b"" | b"SYNC" | b"ASYNC") {
                return Err(SYNTAX.to_owned());
            }
            return push(calls, Program::Clear, b"", [0; 3]).map(|()| ReplyShape::Done);
        }
        _ => {
            let keys = arguments.len() - 1;
            let (program, shape) = match name {
                "mget" => (Program::Get, ReplyShape::List(keys)),
                "exists" => (Program::Exists, ReplyShape::Sum(keys)),
                _ => (Program::Delete, ReplyShape::Sum(keys)),
            };
            arguments.from(1).try_for_each(|key| push(calls, program, key, [0; 3]))?;
            return Ok(shape);
        }
    };
    push(calls, program, arguments.get(1), numbers).map(|()| ReplyShape::One)
}

fn push(
    calls: &mut PendingCalls,
    program: Program,
    name: &[u8],
    given: [i64; 3],
) -> Result<(), String> {
    let numbers = [given[0], given[1], given[2], 0, 0];
    calls.push(&Call { program, project: 0, names: [key(name)?, b""], numbers });
    Ok(())
}

pub(super) fn key(name: &[u8]) -> Result<&[u8], String> {
    match name.len() {
        0..=NAME_BYTES_MAX => Ok(name),
        found => Err(format!("ERR key must have at most {NAME_BYTES_MAX} bytes, but has {found}")),
    }
}

/// Reads an integer as strictly as Redis: without a plus sign, and without leading zeros.
pub(super) fn integer(text: &[u8]) -> Result<i64, &'static str> {
    let is_plain = matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let text = core::str::from_utf8(text).ok().filter(|_| is_plain);
    text.and_then(|text| text.parse().ok()).ok_or(NOT_A_NUMBER)
}

fn value(text: &[u8]) -> Result<i64, String> {
    integer(text).map_err(|_| {
        format!(
            "ERR value must be an integer, but is '{}': this is a rate limiter, so keep other data \
             in Redis",
            shown(text)
        )
    })
}

fn millis(command: &str, ttl: i64, unit: i64, min: i64) -> Result<i64, String> {
    let millis = ttl.checked_mul(unit).filter(|millis| (min..=TTL_MILLIS_MAX).contains(millis));
    millis.ok_or_else(|| format!("ERR invalid expire time in '{command}' command"))
}

fn set(arguments: Arguments<'_>) -> Result<[i64; 3], String> {
    let (mut words, mut options, mut ttl) = (arguments.from(3), 0, None);
    while let Some(word) = words.next() {
        let may_expire =
            |unit| options & option::KEEPTTL == 0 && ttl.is_none_or(|(_, of)| of == unit);
        match &word.to_ascii_uppercase()[..] {
            b"NX" if options & option::XX == 0 => options |= option::NX,
            b"XX" if options & option::NX == 0 => options |= option::XX,
            b"KEEPTTL" if ttl.is_none() => options |= option::KEEPTTL,
            b"EX" if may_expire(1000) => ttl = Some((words.next().ok_or(SYNTAX)?, 1000)),
            b"PX" if may_expire(1) => ttl = Some((words.next().ok_or(SYNTAX)?, 1)),
            b"GET" | b"EXAT" | b"PXAT" => {
                let found = shown(word);
                return Err(format!(
                    "ERR option must be EX, PX, NX, XX or KEEPTTL, but is '{found}'"
                ));
            }
            _ => return Err(SYNTAX.to_owned()),
        }
    }
    let ttl = ttl.map_or(Ok(0), |(text, unit)| millis("set", integer(text)?, unit, 1))?;
    Ok([value(arguments.get(2))?, ttl, options])
}

fn expire_options(arguments: Arguments<'_>) -> Result<i64, String> {
    let mut options = 0;
    for word in arguments.from(3) {
        options |= match &word.to_ascii_uppercase()[..] {
            b"NX" => option::NX,
            b"XX" => option::XX,
            b"GT" => option::GT,
            b"LT" => option::LT,
            _ => return Err(format!("ERR Unsupported option {}", shown(word))),
        };
    }
    let clash = match options {
        _ if options & option::NX != 0 && options != option::NX => "NX and XX, GT or LT",
        _ if options & option::GT != 0 && options & option::LT != 0 => "GT and LT",
        _ => return Ok(options),
    };
    Err(format!("ERR {clash} options at the same time are not compatible"))
}
