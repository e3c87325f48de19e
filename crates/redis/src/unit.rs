//! Runs the commands of one [`Unit`] on a [`Draft`], and writes the [`Note`]s about it.

use tollkeeper_engine::store::Program;

use super::commands::{self, Access, Command};
use super::draft::{Draft, LargeKey};
use super::known::Known;
use super::projects::RedisLimiter;
use super::reply::{self, Reply, shown};
use super::request::{Note, Trouble, Unit, flag};
use super::scripts::{self, Evaluation};
use super::watches::Watches;

/// The [steps](crate::budget) of a command besides its work on keys.
const COMMAND_STEPS: usize = 40;

/// A single command with at most so many words needs no allocation for them. Each `INCREX` fits.
const SHORT_WORDS_MAX: usize = 12;

/// Appends the notes about a unit, which end with its reply.
pub(super) fn run(
    unit: &Unit<'_>,
    draft: &mut Draft<'_>,
    watches: &mut Watches,
    notes: &mut Vec<u8>,
) {
    draft.database = unit.database;
    let reply = if unit.is(flag::TRANSACTION) {
        Some(run_transaction(unit, draft, watches, notes))
    } else if let Some(words) = unit.first_command(&mut [&[][..]; SHORT_WORDS_MAX]) {
        run_command(words, unit, draft, watches, notes)
    } else if let Some(words) = unit.commands().next() {
        run_command(&words, unit, draft, watches, notes)
    } else {
        Some(Reply::Null)
    };

    match reply {
        _ if draft.budget.exceeded().is_some() => {}
        Some(reply) => Note::encode_reply(notes, |out| reply.write(unit.version(), out)),
        None => Note::ClearCount.encode(notes),
    }
}

/// Runs all commands of a unit, unless a key that it watches has changed.
fn run_transaction(
    unit: &Unit<'_>,
    draft: &mut Draft<'_>,
    watches: &mut Watches,
    notes: &mut Vec<u8>,
) -> Reply {
    if !watches.are_unchanged(unit.watched, draft) {
        return Reply::NullArray;
    }

    let mut replies = Vec::new();
    for words in unit.commands() {
        replies.push(run_command(&words, unit, draft, watches, notes).unwrap_or(Reply::Null));
    }
    Reply::Array(replies)
}

/// Returns `None` if the reply is the number of cleared keys, which is not known yet: see
/// [`Note::ClearCount`].
fn run_command(
    words: &[&[u8]],
    unit: &Unit<'_>,
    draft: &mut Draft<'_>,
    watches: &mut Watches,
    notes: &mut Vec<u8>,
) -> Option<Reply> {
    draft.project = 0;
    if !draft.spend(COMMAND_STEPS) {
        return Some(Reply::Null);
    }

    if let Some(evaluation) = Evaluation::of(words) {
        return match evaluation {
            Ok(evaluation) => evaluation.run(unit, draft, notes),
            Err(message) => Some(Reply::Error(message.into())),
        };
    }

    let command = commands::find(words[0]).filter(|command| command.takes(words.len()));
    Some(match (command, words[0]) {
        (Some(command), _) => run_on_keys(command, words, draft, notes),
        (None, b"script") => scripts::script(words, draft, notes),
        (None, b"watch") => watch(&words[1..], draft, watches, notes),
        (None, _) => Reply::Error("ERR the leader does not know this command".into()),
    })
}

/// `WATCH key...`.
fn watch(
    names: &[&[u8]],
    draft: &mut Draft<'_>,
    watches: &mut Watches,
    notes: &mut Vec<u8>,
) -> Reply {
    let mut watched = Vec::new();
    for name in names {
        watches.watch(draft, name, &mut watched);
    }
    Note::Watched(&watched).encode(notes);
    Reply::OK
}

/// Runs one of the [`commands`], and notes what operators should know of it.
#[inline]
fn run_on_keys(
    command: &Command,
    words: &[&[u8]],
    draft: &mut Draft<'_>,
    notes: &mut Vec<u8>,
) -> Reply {
    let replied = (command.run)(draft, words);
    match (command.access, &replied) {
        (Access::Count, _) => {
            Note::Counted { project: RedisLimiter::COUNTERS.number(), is_done: replied.is_ok() }
                .encode(notes)
        }
        (_, Err(_) | Ok(Reply::Integer(0))) => {}
        (Access::Delete | Access::Clear, _) => {
            Note::Deleted { is_clear: command.access == Access::Clear, is_sure: true }
                .encode(notes);
        }
        _ => {}
    }

    replied.unwrap_or_else(|message| {
        let name = command.name.to_ascii_uppercase();
        let text = format!("`{name}` has failed: {}", shown(message.as_bytes()));
        Note::Trouble(Trouble::FailedCommand, text.as_bytes()).encode(notes);
        Reply::Error(message)
    })
}

/// Appends the notes about a unit that gets an error as a whole. `may_be_done`: it is not known
/// whether it was performed.
pub fn refuse(unit: &Unit<'_>, message: &str, may_be_done: bool, notes: &mut Vec<u8>) {
    let counters = RedisLimiter::COUNTERS.number();
    for words in unit.commands() {
        let (access, project) = match Evaluation::of(&words) {
            Some(Ok(evaluation)) => match Known::of_hash(evaluation.hash) {
                Some(known) if known.program == Program::Clear => (Access::Clear, counters),
                Some(known) if known.program.counts_request() => (Access::Count, known.project()),
                Some(_) => continue,
                None => (Access::Count, RedisLimiter::SCRIPTS.number()),
            },
            _ => {
                (commands::find(words[0]).map_or(Access::None, |command| command.access), counters)
            }
        };

        match access {
            Access::Count => Note::Counted { project, is_done: false }.encode(notes),
            Access::Delete | Access::Clear if may_be_done => {
                Note::Deleted { is_clear: access == Access::Clear, is_sure: false }.encode(notes);
            }
            _ => {}
        }
    }
    Note::encode_reply(notes, |out| reply::error(out, message));
}

/// As [`refuse`], for a reason that operators should hear of. If the unit has a script, they hear
/// of it as `trouble_of_script`. `large` is a large key that it has used.
pub(super) fn fail(
    unit: &Unit<'_>,
    message: &str,
    trouble_of_script: Trouble,
    large: Option<LargeKey>,
    notes: &mut Vec<u8>,
) {
    let hash = |words: &[&[u8]]| Some(shown(Evaluation::of(words)?.ok()?.hash));
    let name = || unit.commands().next().map(|words| shown(words[0]).to_ascii_uppercase());
    let (trouble, subject) = match unit.commands().find_map(|words| hash(&words)) {
        Some(hash) => (trouble_of_script, format!("the script {hash}")),
        None => (Trouble::FailedCommand, format!("`{}`", name().unwrap_or_default())),
    };

    // The key first, because the text is cut where it is shown.
    let about_key = match large {
        Some(LargeKey { bytes, name }) => {
            format!("the key `{}` has {} MiB, and ", shown(&name), bytes.div_ceil(1 << 20))
        }
        None => String::new(),
    };
    let text = format!("{about_key}{subject} has failed: {message}");
    Note::Trouble(trouble, text.as_bytes()).encode(notes);
    refuse(unit, message, false, notes);
}
