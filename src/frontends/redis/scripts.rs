//! `EVAL`, `EVALSHA` and `SCRIPT`. No Lua runs here: a script is known by its hash in `scripts.txt`,
//! and becomes a call of the program that does the same.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::engine::store::{Call, Program};
use crate::service::RedisLimiter;

use super::builtin::{ok, unknown_subcommand};
use super::counters::{integer, key};
use super::parse::Arguments;
use super::queue::ReplyQueue;
use super::reply;
use super::session::shown;
use super::transaction::{PendingCalls, ReplyShape};

use Argument::{Fixed, Float, Is, Micros, Quota, QuotaIfAny, Whole};

/// Where one of a call's `numbers` comes from. Indexes are those of Lua's `ARGV`, from 1.
#[derive(Clone, Copy)]
enum Argument {
    Whole(usize),
    /// A number that is only compared with counts. It may have a fraction, or be infinite.
    Quota(usize),
    /// A quota that the script itself does not read. -1 if it is missing or not a number.
    QuotaIfAny(usize),
    Float(usize),
    /// Seconds with a fraction, as microseconds.
    Micros(usize),
    /// 1 if the argument is this text, or else 0.
    Is(usize, &'static str),
    Fixed(i64),
}

/// The program for a name in `scripts.txt`, and the sources of its numbers. No program that decides
/// gets the client's time.
#[rustfmt::skip]
fn program(name: &str) -> Option<(Program, &'static [Argument])> {
    Some(match name {
        "express" => (Program::Express, &[Whole(1)]),
        "express-4.2.3" => (Program::Express, &[Whole(2), Is(1, "1")]),
        "express-4.2.1" => (Program::ExpressEarly, &[Whole(2), Is(1, "1")]),
        "express-3" => (Program::ExpressEarly, &[Whole(2), Is(1, "1"), Fixed(1)]),
        "express-read" => (Program::ExpressRead, &[]),
        "flexible" => (Program::Flexible, &[Whole(1), Whole(2), QuotaIfAny(3)]),
        "fastify" => (Program::Fastify, &[Whole(1), Quota(2), Is(3, "true"), Is(4, "true")]),
        "fastify-10.2" => (Program::FastifyEarly, &[Whole(1), Quota(2), Is(3, "true"), Is(4, "true")]),
        "fastify-10" => (Program::FastifyEarly, &[Whole(1), Quota(2), Is(3, "true")]),
        "fastify-8" => (Program::FastifyBan, &[Whole(1), Quota(2), Is(4, "true"), Fixed(0), Quota(3)]),
        "fastify-read" => (Program::FastifyRead, &[]),
        "fastify-refund" => (Program::FastifyRefund, &[Whole(1)]),
        "throttler" => (Program::Throttler, &[Whole(2), Quota(3), Whole(4)]),
        "throttler-0.3" => (Program::ExpressEarly, &[Whole(1), Fixed(0), Fixed(1)]),
        "fixed" => (Program::FixedWindow, &[Whole(1), Whole(2)]),
        "fixed-2.1" => (Program::FixedWindow, &[Whole(1), Fixed(1)]),
        "moving" => (Program::MovingWindow, &[Whole(2), Whole(3), Whole(4)]),
        "moving-2.1" => (Program::MovingWindow, &[Whole(2), Whole(3), Fixed(1)]),
        "moving-read" => (Program::MovingWindowRead, &[Micros(1), Whole(2)]),
        "moving-read-3.10" => (Program::MovingWindowRead, &[Micros(1), Whole(2), Fixed(1)]),
        "moving-read-2.1" => (Program::MovingWindowRead, &[Micros(1), Whole(2), Fixed(2)]),
        "sliding" => (Program::SlidingWindow, &[Quota(1), Whole(2), Whole(3)]),
        "sliding-read" => (Program::SlidingWindowRead, &[Whole(1)]),
        "clear" => (Program::Clear, &[]),
        "traefik" => (Program::Traefik, &[Float(1), Float(2), Float(5), Whole(3)]),
        "spring" => (Program::Spring, &[Float(1), Float(2), Float(4)]),
        _ => return None,
    })
}

struct Script {
    hash: &'static str,
    project: RedisLimiter,
    program: Program,
    sources: &'static [Argument],
}

const TABLE: &str = include_str!("scripts.txt");

static KNOWN: LazyLock<BTreeMap<&[u8], Script>> = LazyLock::new(|| {
    TABLE
        .lines()
        .filter_map(Script::of_line)
        .map(|script| (script.hash.as_bytes(), script))
        .collect()
});

impl Script {
    fn of_line(line: &'static str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let (hash, (program, sources)) = (words.next()?, program(words.next()?)?);
        Some(Self { hash, project: RedisLimiter::of_package(words.next()?)?, program, sources })
    }

    fn of_hash(hash: &[u8]) -> Option<&'static Self> {
        KNOWN.get(hash).or_else(|| KNOWN.get(&hash.to_ascii_lowercase()[..]))
    }

    fn of_text(text: &[u8]) -> Result<&'static Self, String> {
        let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, text);
        let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        Self::of_hash(hash.as_bytes()).ok_or_else(|| format!("ERR {}", unknown(&hash)))
    }
}

fn unknown(hash: &str) -> String {
    format!(
        "script {hash} is unknown: Tollkeeper is a rate limiter, and runs only the scripts of known \
         limiters. To add it, or to say the same as a policy, see \
         docs/redis-limiters.md#an-unknown-script"
    )
}

/// The last known script that a connection sent as text. Some clients send it with every call, and
/// comparing is faster than hashing.
#[derive(Default)]
pub(super) struct LastScript(Option<(Box<[u8]>, &'static Script)>);

impl LastScript {
    fn find(&mut self, text: &[u8]) -> Result<&'static Script, String> {
        match &self.0 {
            Some((last, script)) if **last == *text => Ok(script),
            _ => Ok(self.0.insert((text.into(), Script::of_text(text)?)).1),
        }
    }
}

/// Adds the call for `EVAL`, `EVALSHA` or their `_RO` forms. An `Err` has the text of the error
/// reply.
pub(super) fn parse(
    name: &str,
    arguments: Arguments<'_>,
    last: &mut LastScript,
    calls: &mut PendingCalls,
) -> Result<ReplyShape, String> {
    let keys = usize::try_from(integer(arguments.get(2))?);
    let keys = keys.map_err(|_| "ERR Number of keys can't be negative")?;
    if keys > arguments.len() - 3 {
        return Err("ERR Number of keys can't be greater than number of args".to_owned());
    }
    let given = arguments.get(1);
    let &Script { project, program, sources, .. } = match name.starts_with("evalsha") {
        true => {
            Script::of_hash(given).ok_or_else(|| format!("NOSCRIPT {}", unknown(&shown(given))))?
        }
        false => last.find(given)?,
    };
    if name.ends_with("_ro") && !program.only_reads() {
        return Err("ERR Write commands are not allowed from read-only scripts.".to_owned());
    }
    let mut call = Call { program, project: project.number(), names: [b""; 2], numbers: [0; 5] };
    let needed = program.keys();
    if keys < needed || needed == 2 && arguments.get(3) == arguments.get(4) {
        return Err(format!("ERR the number of different keys must be {needed} for this script"));
    }
    for (name, given) in call.names.iter_mut().zip(arguments.from(3)).take(needed) {
        *name = if program == Program::Clear { prefix(key(given)?)? } else { key(given)? };
    }
    for (number, source) in call.numbers.iter_mut().zip(sources) {
        *number = source.read(|index| arguments.get(2 + keys + index))?;
    }
    calls.push(&call);
    Ok(ReplyShape::One)
}

fn prefix(pattern: &[u8]) -> Result<&[u8], String> {
    let prefix = pattern.strip_suffix(b"*").filter(|of| !of.iter().any(|it| b"*?[\\".contains(it)));
    prefix.ok_or_else(|| format!("ERR pattern must be PREFIX*, but is '{}'", shown(pattern)))
}

impl Argument {
    fn read<'a>(self, argument: impl Fn(usize) -> &'a [u8]) -> Result<i64, String> {
        let wrong = |index, allowed| {
            format!("ERR ARGV[{index}] must be {allowed}, but is '{}'", shown(argument(index)))
        };
        let parsed = |index| core::str::from_utf8(argument(index)).ok()?.parse::<f64>().ok();
        let float = |at| parsed(at).filter(|of| !of.is_nan()).ok_or_else(|| wrong(at, "a number"));
        Ok(match self {
            Whole(index) => match parsed(index) {
                Some(number) if number == number as i64 as f64 => number as i64,
                _ => return Err(wrong(index, "an integer")),
            },
            Quota(index) => float(index)?.floor() as i64,
            QuotaIfAny(index) => parsed(index).map_or(-1, |quota| quota as i64),
            Float(index) => float(index)?.to_bits() as i64,
            Micros(index) => (float(index)? * 1e6).round() as i64,
            Is(index, text) => (argument(index) == text.as_bytes()).into(),
            Fixed(number) => number,
        })
    }
}

/// Runs `SCRIPT`. Known scripts are always loaded, at every node.
pub(super) fn script(arguments: Arguments<'_>, queue: &mut ReplyQueue) {
    match (&arguments.get(1).to_ascii_uppercase()[..], arguments.len()) {
        (b"LOAD", 3) => match Script::of_text(arguments.get(2)) {
            Ok(script) => queue.push_encoded(|out| reply::bulk(out, script.hash.as_bytes())),
            Err(message) => queue.push_error(&message),
        },
        (b"EXISTS", count @ 3..) => queue.push_encoded(|out| {
            reply::array(out, count - 2);
            for hash in arguments.from(2) {
                reply::integer(out, Script::of_hash(hash).is_some().into());
            }
        }),
        (b"FLUSH", 2 | 3) => ok(queue),
        _ => queue.push_error(&unknown_subcommand(arguments)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_script_in_the_table_has_a_program_or_is_left_out_on_purpose() {
        for line in TABLE.lines().filter(|line| !line.starts_with('#') && !line.contains(" - ")) {
            assert!(Script::of_line(line).is_some_and(|script| script.hash.len() == 40), "{line}");
        }
    }
}
