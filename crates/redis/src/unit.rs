//! Runs the commands of one [`AtomicUnit`], and writes its response.

use tollkeeper_engine::store::Program;

use super::commands::{self, Command, KeyAccess};
use super::known::KnownScript;
use super::limiters::RedisLimiter;
use super::reply::{self, Reply, excerpt};
use super::request::{AtomicUnit, ProblemKind, ResponsePart, flag};
use super::scripts::{self, EvalRequest};
use super::staged_writes::{LargeKey, StagedWrites};
use super::watches::Watches;

/// The fixed cost of a command, besides its work on keys.
const COMMAND_STEPS: usize = 40;

/// A single command with up to this many words is decoded without allocating. Every `INCREX` fits.
const SHORT_WORDS_MAX: usize = 12;

/// Runs `unit` and appends its response. If the budget is exceeded, no reply is written, and the
/// caller must discard the partial response.
pub(super) fn run(
    unit: &AtomicUnit<'_>,
    staged: &mut StagedWrites<'_>,
    watches: &mut Watches,
    response: &mut Vec<u8>,
) {
    staged.database = unit.database;
    let reply = if unit.has_flag(flag::TRANSACTION) {
        Some(run_transaction(unit, staged, watches, response))
    } else if let Some(words) = unit.first_command(&mut [&[][..]; SHORT_WORDS_MAX]) {
        run_command(words, unit, staged, watches, response)
    } else if let Some(words) = unit.commands().next() {
        run_command(&words, unit, staged, watches, response)
    } else {
        Some(Reply::Null)
    };

    match reply {
        _ if staged.budget.exceeded().is_some() => {}
        Some(reply) => ResponsePart::encode_reply(response, |out| reply.write(unit.version(), out)),
        None => ResponsePart::ClearCount.encode(response),
    }
}

/// Runs the commands of `EXEC`, or returns a null array if a watched key may have changed.
fn run_transaction(
    unit: &AtomicUnit<'_>,
    staged: &mut StagedWrites<'_>,
    watches: &mut Watches,
    response: &mut Vec<u8>,
) -> Reply {
    if !watches.are_unchanged(unit.watched, staged) {
        return Reply::NullArray;
    }

    let mut replies = Vec::new();
    for words in unit.commands() {
        replies.push(run_command(&words, unit, staged, watches, response).unwrap_or(Reply::Null));
    }
    Reply::Array(replies)
}

/// Returns `None` if the reply is a [`ResponsePart::ClearCount`].
fn run_command(
    words: &[&[u8]],
    unit: &AtomicUnit<'_>,
    staged: &mut StagedWrites<'_>,
    watches: &mut Watches,
    response: &mut Vec<u8>,
) -> Option<Reply> {
    staged.limiter = 0;
    if !staged.spend(COMMAND_STEPS) {
        return Some(Reply::Null);
    }

    if let Some(eval_request) = EvalRequest::parse(words) {
        return match eval_request {
            Ok(eval_request) => eval_request.run(unit, staged, response),
            Err(message) => Some(Reply::Error(message.into())),
        };
    }

    let command = commands::find(words[0]).filter(|command| command.accepts_arity(words.len()));
    Some(match (command, words[0]) {
        (Some(command), _) => run_on_keys(command, words, staged, response),
        (None, b"script") => scripts::script(words, staged, response),
        (None, b"watch") => watch(&words[1..], staged, watches, response),
        (None, _) => Reply::Error("ERR the leader does not know this command".into()),
    })
}

fn watch(
    names: &[&[u8]],
    staged: &mut StagedWrites<'_>,
    watches: &mut Watches,
    response: &mut Vec<u8>,
) -> Reply {
    let mut watched = Vec::new();
    for name in names {
        watches.watch(staged, name, &mut watched);
    }
    ResponsePart::Watched(&watched).encode(response);
    Reply::OK
}

#[inline]
fn run_on_keys(
    command: &Command,
    words: &[&[u8]],
    staged: &mut StagedWrites<'_>,
    response: &mut Vec<u8>,
) -> Reply {
    let replied = (command.run)(staged, words);
    match (command.access, &replied) {
        (KeyAccess::CountRequest, _) => ResponsePart::Counted {
            limiter: RedisLimiter::COUNTERS.number(),
            is_ok: replied.is_ok(),
        }
        .encode(response),
        (_, Err(_) | Ok(Reply::Integer(0))) => {}
        (KeyAccess::Delete | KeyAccess::Clear, _) => {
            ResponsePart::Deleted {
                is_clear: command.access == KeyAccess::Clear,
                is_certain: true,
            }
            .encode(response);
        }
        _ => {}
    }

    replied.unwrap_or_else(|message| {
        let name = command.name.to_ascii_uppercase();
        let text = format!("`{name}` has failed: {}", excerpt(message.as_bytes()));
        ResponsePart::Problem(ProblemKind::FailedCommand, text.as_bytes()).encode(response);
        Reply::Error(message)
    })
}

/// Appends an error response for `unit`, and counts its rate-limit requests as failed.
/// `may_be_applied` means that the outcome is unknown.
pub fn refuse(unit: &AtomicUnit<'_>, message: &str, may_be_applied: bool, response: &mut Vec<u8>) {
    let counters = RedisLimiter::COUNTERS.number();
    for words in unit.commands() {
        let (access, limiter) = match EvalRequest::parse(&words) {
            Some(Ok(eval_request)) => match KnownScript::from_hash(eval_request.hash) {
                Some(known) if known.program == Program::Clear => (KeyAccess::Clear, counters),
                Some(known) if known.program.counts_request() => {
                    (KeyAccess::CountRequest, known.limiter())
                }
                Some(_) => continue,
                None => (KeyAccess::CountRequest, RedisLimiter::SCRIPTS.number()),
            },
            _ => (
                commands::find(words[0]).map_or(KeyAccess::None, |command| command.access),
                counters,
            ),
        };

        match access {
            KeyAccess::CountRequest => {
                ResponsePart::Counted { limiter, is_ok: false }.encode(response)
            }
            KeyAccess::Delete | KeyAccess::Clear if may_be_applied => {
                ResponsePart::Deleted { is_clear: access == KeyAccess::Clear, is_certain: false }
                    .encode(response);
            }
            _ => {}
        }
    }
    ResponsePart::encode_reply(response, |out| reply::error(out, message));
}

/// Refuses a unit that changed nothing, and reports the problem to operators. `script_problem`
/// applies if the unit has a script.
pub(super) fn fail(
    unit: &AtomicUnit<'_>,
    message: &str,
    script_problem: ProblemKind,
    large: Option<LargeKey>,
    response: &mut Vec<u8>,
) {
    let hash = |words: &[&[u8]]| Some(excerpt(EvalRequest::parse(words)?.ok()?.hash));
    let name = || unit.commands().next().map(|words| excerpt(words[0]).to_ascii_uppercase());
    let (problem, subject) = match unit.commands().find_map(|words| hash(&words)) {
        Some(hash) => (script_problem, format!("the script {hash}")),
        None => (ProblemKind::FailedCommand, format!("`{}`", name().unwrap_or_default())),
    };

    // The key comes first, because the text is truncated for display.
    let about_key = match large {
        Some(LargeKey { bytes, name }) => {
            format!("the key `{}` has {} MiB, and ", excerpt(&name), bytes.div_ceil(1 << 20))
        }
        None => String::new(),
    };
    let text = format!("{about_key}{subject} has failed: {message}");
    ResponsePart::Problem(problem, text.as_bytes()).encode(response);
    refuse(unit, message, false, response);
}
