//! Runs the commands of one unit on a draft, and writes the notes about it.

use tollkeeper_engine::store::Program;

use super::commands::{self, Access};
use super::draft::Draft;
use super::known::Known;
use super::projects::RedisLimiter;
use super::reply::{self, Reply, shown};
use super::request::{Note, Trouble, Unit, flag};
use super::scripts::{self, Evaluation};
use super::watches::Watches;

/// The steps of a command besides its work on keys.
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
    let mut run = |words: &[&[u8]], draft: &mut Draft<'_>, watches: &mut Watches| {
        draft.project = 0;
        match draft.spend(COMMAND_STEPS) {
            true => run_command(words, unit, draft, watches, notes),
            false => Some(Reply::Null),
        }
    };
    let reply = if !unit.is(flag::TRANSACTION) {
        match unit.first_command(&mut [&[][..]; SHORT_WORDS_MAX]) {
            Some(words) => run(words, draft, watches),
            None => unit
                .commands()
                .next()
                .map_or(Some(Reply::Null), |words| run(&words, draft, watches)),
        }
    } else if watches.hold(unit.watched, draft) {
        let all = unit.commands().map(|words| run(&words, draft, watches).unwrap_or(Reply::Null));
        Some(Reply::Array(all.collect()))
    } else {
        Some(Reply::NullArray)
    };
    match reply {
        _ if draft.budget.exceeded().is_some() => {}
        Some(reply) => Note::encode_reply(notes, |out| reply.write(unit.version(), out)),
        None => Note::ClearCount.encode(notes),
    }
}

/// Returns `None` if the reply is the count of a clear.
fn run_command(
    words: &[&[u8]],
    unit: &Unit<'_>,
    draft: &mut Draft<'_>,
    watches: &mut Watches,
    notes: &mut Vec<u8>,
) -> Option<Reply> {
    if let Some(evaluation) = Evaluation::of(words) {
        return match evaluation {
            Ok(evaluation) => evaluation.run(unit, draft, notes),
            Err(message) => Some(Reply::Error(message.into())),
        };
    }
    let Some(command) = commands::find(words[0]).filter(|command| command.takes(words.len()))
    else {
        if words[0] == b"script" {
            return Some(scripts::script(words, draft, notes));
        }
        if words[0] != b"watch" {
            return Some(Reply::Error("ERR the leader does not know this command".into()));
        }
        let mut watched = Vec::new();
        for name in words[1..].iter() {
            watches.watch(draft, name, &mut watched);
        }
        Note::Watched(&watched).encode(notes);
        return Some(Reply::OK);
    };
    let replied = (command.run)(draft, words);
    match (command.access, &replied) {
        (Access::Count, _) => Note::Counted(0, replied.is_ok()).encode(notes),
        (_, Err(_) | Ok(Reply::Integer(0))) => {}
        (Access::Delete | Access::Clear, _) => {
            Note::Deleted { is_clear: command.access == Access::Clear, is_sure: true }
                .encode(notes);
        }
        _ => {}
    }
    Some(replied.unwrap_or_else(|message| {
        let name = command.name.to_ascii_uppercase();
        let text = format!("`{name}` has failed: {}", shown(message.as_bytes()));
        Note::Trouble(Trouble::FailedCommand, text.as_bytes()).encode(notes);
        Reply::Error(message)
    }))
}

/// Appends the notes about a unit that gets an error as a whole. `may_be_done`: it is not known
/// whether it was performed.
pub fn refuse(unit: &Unit<'_>, message: &str, may_be_done: bool, notes: &mut Vec<u8>) {
    for words in unit.commands() {
        let (access, project) = match Evaluation::of(&words) {
            Some(Ok(evaluation)) => match Known::of_hash(evaluation.hash) {
                Some(known) if known.program == Program::Clear => (Access::Clear, 0),
                Some(known) if known.program.counts_request() => (Access::Count, known.project()),
                Some(_) => continue,
                None => (Access::Count, RedisLimiter::SCRIPTS.number()),
            },
            _ => (commands::find(words[0]).map_or(Access::None, |command| command.access), 0),
        };
        match access {
            Access::Count => Note::Counted(project, false).encode(notes),
            Access::Delete | Access::Clear if may_be_done => {
                Note::Deleted { is_clear: access == Access::Clear, is_sure: false }.encode(notes);
            }
            _ => {}
        }
    }
    Note::encode_reply(notes, |out| reply::error(out, message));
}

/// As [`refuse`], for a reason that operators should hear of. A unit that is too much work for its
/// script counts as a refused script. `large` has the bytes and the name of a large key that it used.
pub(super) fn fail(
    unit: &Unit<'_>,
    message: &str,
    is_too_much: bool,
    large: Option<(usize, Vec<u8>)>,
    notes: &mut Vec<u8>,
) {
    let hash = |words: &[&[u8]]| Some(shown(Evaluation::of(words)?.ok()?.hash));
    let name = || unit.commands().next().map(|words| shown(words[0]).to_ascii_uppercase());
    let (trouble, subject) = match unit.commands().find_map(|words| hash(&words)) {
        Some(hash) if is_too_much => (Trouble::RefusedScript, format!("the script {hash}")),
        Some(hash) => (Trouble::FailedCommand, format!("the script {hash}")),
        None => (Trouble::FailedCommand, format!("`{}`", name().unwrap_or_default())),
    };
    // The key first, because the text is cut where it is shown.
    let on = |(bytes, name): (usize, Vec<u8>)| {
        format!("the key `{}` has {} MiB, and ", shown(&name), bytes.div_ceil(1 << 20))
    };
    let text = format!("{}{subject} has failed: {message}", large.map(on).unwrap_or_default());
    Note::Trouble(trouble, text.as_bytes()).encode(notes);
    refuse(unit, message, false, notes);
}
