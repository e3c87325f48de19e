//! Commands that use the store: their rights, `MULTI` and `EXEC`, and their replies.
//!
//! The calls of one command, or of all between `MULTI` and `EXEC`, become one request. The store
//! performs them atomically, and all see the same time.

use crate::engine::store::{Call, CallOutcome, Program, ReplyField, StoreError, StoreReply};
use crate::policy::Rights;
use crate::service::Batch;

use super::builtin::{ok, unknown_command};
use super::clear::QueuedClear;
use super::parse::Arguments;
use super::queue::{QueuedReply, ReplyQueue, problem_message, undecided};
use super::reply::{self, Version};
use super::scripts::{self, LastScript};
use super::session::{Session, shown, wrong_argument_count};
use super::{COMMANDS_MAX, TRANSACTION_BYTES_MAX, counters};

/// The commands as `COMMAND` describes them: the name, the arity (words with the name; negative: at
/// least this many), and the index of the last key (0: none at a fixed place, -1: the last word).
#[rustfmt::skip]
pub(super) const COMMANDS: [(&str, i64, i64); 26] = [
    ("evalsha", -3, 0), ("eval", -3, 0), ("incr", 2, 1), ("incrby", 3, 1), ("decr", 2, 1),
    ("decrby", 3, 1), ("get", 2, 1), ("mget", -2, -1), ("set", -3, 1), ("setex", 4, 1),
    ("psetex", 4, 1), ("expire", -3, 1), ("pexpire", -3, 1), ("ttl", 2, 1), ("pttl", 2, 1),
    ("exists", -2, -1), ("del", -2, -1), ("unlink", -2, -1), ("time", 1, 0), ("multi", 1, 0),
    ("exec", 1, 0), ("discard", 1, 0), ("eval_ro", -3, 0), ("evalsha_ro", -3, 0),
    ("flushdb", -1, 0), ("flushall", -1, 0),
];

/// How to build a command's reply from the replies of its calls.
pub(super) enum ReplyShape {
    One,
    /// One call, and the reply `OK`.
    Done,
    Sum(usize),
    List(usize),
    /// No call: an argument is wrong.
    Error(String),
    /// No call: the replies of this many commands follow.
    Transaction(usize),
}

/// Calls that wait to become a request.
#[derive(Default)]
pub(super) struct PendingCalls {
    pub(super) bytes: Vec<u8>,
    reads: bool,
    writes: bool,
    deletes: bool,
    clears: bool,
}

impl PendingCalls {
    pub(super) fn push(&mut self, call: &Call<'_>) {
        call.encode(&mut self.bytes);
        *match call.program {
            Program::Clear => &mut self.clears,
            Program::Delete => &mut self.deletes,
            program if program.only_reads() => &mut self.reads,
            _ => &mut self.writes,
        } = true;
    }

    fn rights(&self) -> Rights {
        let right = |is_needed, right| if is_needed { right } else { Rights::NONE };
        Rights::INLINE
            .union(right(self.reads, Rights::PEEK))
            .union(right(self.writes, Rights::CHECK))
            .union(right(self.deletes || self.clears, Rights::ADJUST))
    }
}

/// What a connection has queued.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether the client has sent `MULTI`.
    pub(super) is_open: bool,
    /// Whether a command could not be queued. `EXEC` then performs none.
    has_failed: bool,
    calls: PendingCalls,
    shapes: Vec<ReplyShape>,
    /// The total length of the error messages in `shapes`.
    error_bytes: usize,
    last_script: LastScript,
}

impl Transaction {
    /// The memory of the commands that wait for `EXEC`.
    pub(super) fn bytes(&self) -> usize {
        self.calls.bytes.len() + size_of_val(&self.shapes[..]) + self.error_bytes
    }

    pub(super) fn discard(&mut self) {
        let mut bytes = core::mem::take(&mut self.calls.bytes);
        bytes.clear();
        self.calls = PendingCalls { bytes, ..PendingCalls::default() };
        self.shapes.clear();
        (self.is_open, self.has_failed, self.error_bytes) = (false, false, 0);
    }

    fn add(&mut self, name: &str, arguments: Arguments<'_>) -> Result<(), String> {
        let before = self.calls.bytes.len();
        if self.shapes.len() >= COMMANDS_MAX || before + self.error_bytes >= TRANSACTION_BYTES_MAX {
            return Err(format!(
                "ERR a transaction has at most {COMMANDS_MAX} commands and {TRANSACTION_BYTES_MAX} \
                 bytes: split it"
            ));
        }
        let shape = match name.starts_with("eval") {
            true => scripts::parse(name, arguments, &mut self.last_script, &mut self.calls),
            false => counters::parse(name, arguments, &mut self.calls),
        };
        self.shapes.push(match shape {
            Ok(shape) => shape,
            // Redis finds a wrong argument only at `EXEC`, and performs the other commands.
            Err(message) if self.is_open => {
                self.calls.bytes.truncate(before);
                self.error_bytes += message.len();
                ReplyShape::Error(message)
            }
            Err(message) => return Err(message),
        });
        if self.is_open && core::mem::take(&mut self.calls.clears) {
            return Err("ERR a transaction cannot clear all keys: send that by itself".to_owned());
        }
        Ok(())
    }
}

impl Session {
    /// Runs a command if it uses the store, or comes within a transaction. Returns whether it did.
    pub(super) fn run_stored(
        &mut self,
        arguments: Arguments<'_>,
        batch: &mut Batch,
        queue: &mut ReplyQueue,
    ) -> bool {
        let given = arguments.get(0);
        let is = |name: &str| given.eq_ignore_ascii_case(name.as_bytes());
        let (is_open, count) = (self.transaction.is_open, arguments.len() as i64);
        let done = match COMMANDS.iter().find(|(name, ..)| is(name)) {
            // By itself, `TIME` needs no decision, and `DEL` also resets keys of `CL.THROTTLE`.
            None | Some(("time" | "del" | "unlink", ..)) if !is_open => return false,
            None if is("quit") || is("reset") => return false,
            None if super::builtin::COMMANDS.into_iter().any(is) => Err(format!(
                "ERR a transaction takes only counters and scripts: send '{}' by itself",
                shown(given)
            )),
            None => Err(unknown_command(arguments)),
            Some((_, words, _)) if count < words.abs() || *words > 0 && count > *words => {
                Err(wrong_argument_count(arguments))
            }
            Some((name, ..)) => self.queue_or_submit(name, arguments, batch, queue),
        };
        if let Err(message) = done {
            self.transaction.has_failed = true;
            queue.push_error(&message);
        }
        if !self.transaction.is_open {
            self.transaction.discard();
        }
        true
    }

    fn queue_or_submit(
        &mut self,
        name: &str,
        arguments: Arguments<'_>,
        batch: &mut Batch,
        queue: &mut ReplyQueue,
    ) -> Result<(), String> {
        let transaction = &mut self.transaction;
        match (name, transaction.is_open) {
            ("multi", true) => queue.push_error("ERR MULTI calls can not be nested"),
            ("multi", false) | ("discard", true) => {
                transaction.is_open = !transaction.is_open;
                ok(queue);
            }
            ("exec" | "discard", false) => {
                return Err(format!("ERR {} without MULTI", name.to_ascii_uppercase()));
            }
            ("exec", true) => {
                transaction.is_open = false;
                if transaction.has_failed {
                    return Err(
                        "EXECABORT Transaction discarded because of previous errors.".into()
                    );
                }
                transaction.shapes.insert(0, ReplyShape::Transaction(transaction.shapes.len()));
                self.submit(batch, queue)?;
            }
            (_, true) => {
                transaction.add(name, arguments)?;
                queue.push_encoded(|out| reply::simple(out, "QUEUED"));
            }
            (_, false) => {
                transaction.add(name, arguments)?;
                self.submit(batch, queue)?;
            }
        }
        Ok(())
    }

    fn submit(&mut self, batch: &mut Batch, queue: &mut ReplyQueue) -> Result<(), String> {
        let Transaction { calls, shapes, .. } = &mut self.transaction;
        let (access, needed) = (self.client.access(&batch.loaded().principals), calls.rights());
        if !access.may(needed) {
            return Err(format!("NOPERM {}", access.lacks(needed)));
        }
        if needed.contains(Rights::ADJUST) {
            batch.set_author(self.client.author());
        }
        let (index, from) = (batch.call(&calls.bytes), queue.shapes.len());
        if calls.clears {
            let needs_count = matches!(shapes[..], [ReplyShape::One]);
            queue.last_clear = Some(QueuedClear { index, needs_count });
        }
        queue.shapes.append(shapes);
        queue.push(QueuedReply::Stored(
            index,
            [from, queue.shapes.len()].map(|at| at as u16),
            self.version,
        ));
        Ok(())
    }
}

/// Writes the reply to a command or a transaction. An `Err` has the text of the error reply, and
/// nothing is written then. `deleted` is the count of a clear that has taken several steps.
pub(super) fn write(
    batch: &Batch,
    index: usize,
    (shapes, deleted): (&[ReplyShape], Option<i64>),
    version: Version,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let mut called = batch.called(index).map_err(problem_message)?.iter();
    let mut next = || match called.next() {
        Some(CallOutcome { reply, .. }) => reply.map_err(message),
        None => Err(undecided()),
    };
    for shape in shapes {
        let reply = match shape {
            ReplyShape::One => next().map(|reply| match (reply, deleted) {
                (StoreReply::Clearing(_), Some(deleted)) => deleted.into(),
                _ => reply,
            }),
            ReplyShape::Done => next().map(|_| StoreReply::One(ReplyField::Done)),
            ReplyShape::Sum(keys) => {
                Ok(((0..*keys).filter(|_| next() == Ok(1.into())).count() as i64).into())
            }
            ReplyShape::Error(message) => Err(message.clone()),
            ReplyShape::List(keys) => {
                reply::array(out, *keys);
                for _ in 0..*keys {
                    write_reply(next().unwrap_or(StoreReply::One(ReplyField::Null)), version, out);
                }
                continue;
            }
            ReplyShape::Transaction(commands) => {
                reply::array(out, *commands);
                continue;
            }
        };
        match reply {
            Err(message) if shapes.len() > 1 => reply::error(out, &message),
            reply => write_reply(reply?, version, out),
        }
    }
    Ok(())
}

fn message(error: StoreError) -> String {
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

fn write_reply(reply: StoreReply, version: Version, out: &mut Vec<u8>) {
    match reply {
        StoreReply::One(ReplyField::Null) => reply::null(out, version),
        StoreReply::One(ReplyField::Done) => reply::simple(out, "OK"),
        StoreReply::One(ReplyField::True) => reply::bulk(out, b"true"),
        StoreReply::One(ReplyField::Integer(number)) => reply::integer(out, number),
        StoreReply::One(ReplyField::Digits(number)) => {
            reply::bulk(out, number.to_string().as_bytes())
        }
        StoreReply::One(ReplyField::Decimal(number)) => {
            reply::bulk(out, decimal(number).as_bytes())
        }
        StoreReply::Clearing(_) => {
            reply::error(out, "ERR the keys are deleted, but their number is not known any more");
        }
        StoreReply::List(fields) => {
            reply::array(out, fields.iter().flatten().count());
            fields
                .into_iter()
                .flatten()
                .for_each(|of| write_reply(StoreReply::One(of), version, out));
        }
    }
}

/// A number as Lua writes it, which is C's `%.14g`.
fn decimal(number: f64) -> String {
    if number == f64::from(number as i32) {
        return (number as i32).to_string();
    }
    let text = format!("{number:.13e}");
    let Some((digits, exponent)) = text.split_once('e') else { return text };
    match exponent.parse().unwrap_or(0) {
        -4..14 => text.parse().unwrap_or(number).to_string(),
        exponent => {
            format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.'))
        }
    }
}
