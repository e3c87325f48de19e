//! `EVAL`, `EVALSHA` and `SCRIPT`. The text of a script is a key in a database that clients cannot
//! select, with its hash as the name. So it is replicated and saved like any other key.

use tollkeeper_engine::store::{Call, DATABASES, Program, StoreEntry, ValueKind, millis};

use super::budget::Budget;
use super::commands::{self, Access};
use super::draft::Draft;
use super::known::{self, CallError, Known, READ_ONLY};
use super::lua::{self, Inputs, Script, World};
use super::projects::RedisLimiter;
use super::reply::{Reply, shown};
use super::request::{Note, Trouble, Unit, flag};

/// The database with the texts of scripts. It comes after the last one that clients can select.
pub(super) const SCRIPTS_DATABASE: u8 = DATABASES;

/// The most bytes of all scripts in a store of this size. Beyond half of this, `EVAL` runs a script
/// without keeping it.
pub(super) fn bytes_max(store_bytes_max: u64) -> u64 {
    (store_bytes_max / 8).clamp(64 << 10, 8 << 20)
}

/// How long a script is kept that came only with `EVAL`. Some clients make a new text for each
/// call.
const SENT_MILLIS: i64 = 86_400_000;

/// How long a script is kept after `SCRIPT LOAD`, and at least half as long after each `EVALSHA`.
const LOADED_MILLIS: i64 = 90 * SENT_MILLIS;

/// The steps of calling an unknown command. A loop may do so again and again, and each call adds a
/// note.
const UNKNOWN_COMMAND_STEPS: usize = 2000;

/// Commands that exist, but that Redis does not let scripts call.
const NOT_FOR_SCRIPTS: [&str; 14] = [
    "auth",
    "client",
    "config",
    "discard",
    "eval",
    "eval_ro",
    "evalsha",
    "evalsha_ro",
    "exec",
    "hello",
    "multi",
    "script",
    "unwatch",
    "watch",
];

/// An `EVAL` or `EVALSHA` in a request. Its words are those of `EVALSHA`, with the hash in lower
/// case. `EVAL` has the script's text after them.
pub(super) struct Evaluation<'a> {
    pub(super) hash: &'a [u8],
    text: Option<&'a [u8]>,
    inputs: Inputs<'a, 'a>,
    only_reads: bool,
}

impl<'a> Evaluation<'a> {
    /// `None`: it is another command. An `Err` has the text of the error reply.
    pub(super) fn of(words: &'a [&'a [u8]]) -> Option<Result<Self, &'static str>> {
        let [name, hash, count, rest @ ..] = words else { return None };
        let (text, rest) = match (*name, rest) {
            (b"evalsha" | b"evalsha_ro", _) => (None, rest),
            (b"eval" | b"eval_ro", [rest @ .., text]) => (Some(*text), rest),
            _ => return None,
        };

        let only_reads = name.ends_with(b"_ro");
        Some(split_inputs(count, rest).map(|inputs| Self { hash, text, inputs, only_reads }))
    }

    /// The call of a [`Known`] script.
    pub(super) fn call(&self, known: &Known) -> Result<Call<'a>, CallError> {
        if self.only_reads && !known.program.only_reads() {
            return Err(CallError::ReadOnly);
        }
        known.call(self.inputs)
    }

    /// Runs the script. Returns `None` if the reply is the number of cleared keys, which is not
    /// known yet: see [`Note::ClearCount`].
    pub(super) fn run(
        &self,
        unit: &Unit<'_>,
        draft: &mut Draft<'_>,
        notes: &mut Vec<u8>,
    ) -> Option<Reply> {
        let Some(known) = Known::of_hash(self.hash) else {
            return Some(self.run_lua(unit, draft, notes));
        };
        let call = match self.call(known) {
            Ok(call) => call,
            Err(error) => return Some(failed(self.hash, error.to_string(), notes)),
        };
        if call.program == Program::Clear {
            draft.clear(draft.database, call.names[0]);
            Note::Deleted { is_clear: true, is_sure: true }.encode(notes);
            return None;
        }

        draft.project = call.project;
        let (reply, usage) = known::run(&call, draft);
        known::note(&call, !matches!(reply, Reply::Error(_)), usage, notes);
        Some(match reply {
            Reply::Error(message) => failed(self.hash, message.into_owned(), notes),
            reply => reply,
        })
    }

    fn run_lua(&self, unit: &Unit<'_>, draft: &mut Draft<'_>, notes: &mut Vec<u8>) -> Reply {
        let stored = find(self.hash, draft);
        let text = self.text.or(stored.as_ref().map(StoreEntry::text));
        let Some((hash, text)) = self.hash.try_into().ok().zip(text) else {
            return Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into());
        };

        let script = Script { hash, text };
        let database = draft.database;
        draft.project = RedisLimiter::SCRIPTS.number();
        let mut world = ScriptWorld { unit, draft, notes, only_reads: self.only_reads };
        let ran = lua::run(script, self.inputs, &mut world);
        draft.database = database;
        let reply = match ran {
            Ok(reply) => reply,
            Err(error) => return refused(hash, error.to_string(), notes),
        };

        let retention = if self.text.is_some() { Retention::Sent } else { Retention::Loaded };
        store_text(script, stored.as_ref(), retention, draft);

        // An error that a script returns on purpose does not say where it was raised.
        let has_failed = matches!(&reply, Reply::Error(text) if text.contains("user_script:"));
        Note::Counted { project: RedisLimiter::SCRIPTS.number(), is_done: !has_failed }
            .encode(notes);
        match reply {
            Reply::Error(message) if has_failed => failed(hash, message.into_owned(), notes),
            reply => reply,
        }
    }
}

/// Takes the first `count` words as keys, and the others as arguments.
fn split_inputs<'a>(count: &[u8], words: &'a [&'a [u8]]) -> Result<Inputs<'a, 'a>, &'static str> {
    let count = commands::integer(count)?;
    let count = usize::try_from(count).or(Err("ERR Number of keys can't be negative"))?;
    let Some((keys, arguments)) = words.split_at_checked(count) else {
        return Err("ERR Number of keys can't be greater than number of args");
    };
    Ok(Inputs { keys, arguments })
}

/// A script that was kept, perhaps by an earlier command of the draft.
fn find(hash: &[u8], draft: &mut Draft<'_>) -> Option<StoreEntry> {
    draft.peek(SCRIPTS_DATABASE, hash).or_else(|| {
        let key = draft.open_in(SCRIPTS_DATABASE, hash);
        Some(StoreEntry::new(SCRIPTS_DATABASE, hash, draft.value(key)?.clone(), &mut Vec::new()))
    })
}

/// How a client uses a script. That says how long its text is stored, and how much room it finds.
#[derive(Clone, Copy)]
enum Retention {
    /// The client sends the text with `EVAL`.
    Sent,
    /// The client relies on the stored text: it uses `SCRIPT LOAD` or `EVALSHA`.
    Loaded,
}

impl Retention {
    fn millis(self) -> i64 {
        match self {
            Self::Sent => SENT_MILLIS,
            Self::Loaded => LOADED_MILLIS,
        }
    }

    /// The most bytes that all scripts may have together with a new one.
    fn room(self, draft: &Draft<'_>) -> u64 {
        let room = bytes_max((draft.store_bytes_max)());
        match self {
            Self::Sent => room / 2,
            Self::Loaded => room,
        }
    }
}

/// Stores a script, or renews its expiry. Returns false if it is new and there is no room for it.
fn store_text(
    script: Script<'_>,
    stored: Option<&StoreEntry>,
    retention: Retention,
    draft: &mut Draft<'_>,
) -> bool {
    let span = retention.millis();
    match stored {
        Some(stored) if stored.expires_at() > millis(draft.now.time) + span / 2 => return true,
        None if draft.bytes_of(SCRIPTS_DATABASE) + script.text.len() as u64
            > retention.room(draft) =>
        {
            return false;
        }
        _ => {}
    }

    let key = draft.open_in(SCRIPTS_DATABASE, script.hash);
    if draft.kind(key).is_none() {
        draft.create(key, ValueKind::String);
        draft.splice(key, 0..0, &[script.text]);
    }
    draft.set_expiry(key, Some(draft.millis() + span));
    true
}

/// Runs `SCRIPT`. Its second word is in lower case, and `load` has the hash before the text.
pub(super) fn script(words: &[&[u8]], draft: &mut Draft<'_>, notes: &mut Vec<u8>) -> Reply {
    match *words {
        [_, b"load", hash, _] if Known::of_hash(hash).is_some() => Reply::Bulk(hash.to_vec()),
        [_, b"load", hash, text] if let Ok(hash) = hash.try_into() => {
            load(Script { hash, text }, draft, notes)
        }
        [_, b"exists", ref hashes @ ..] => {
            let mut replies = Vec::with_capacity(hashes.len());
            for hash in hashes {
                replies.push(Reply::Integer(exists(hash, draft).into()));
            }
            Reply::Array(replies)
        }
        [_, b"flush"] => {
            draft.clear(SCRIPTS_DATABASE, b"");
            Note::Flushed.encode(notes);
            Reply::OK
        }
        _ => Reply::Error("ERR syntax error".into()),
    }
}

/// `SCRIPT LOAD`.
fn load(script: Script<'_>, draft: &mut Draft<'_>, notes: &mut Vec<u8>) -> Reply {
    let hash = script.hash;
    let stored = find(hash, draft);
    if let Err(error) = lua::compile(script, &mut draft.budget) {
        return refused(hash, error.to_string(), notes);
    }
    if store_text(script, stored.as_ref(), Retention::Loaded, draft) {
        return Reply::Bulk(hash.to_vec());
    }

    let message = format!(
        "OOM all scripts may take {} bytes: send SCRIPT FLUSH",
        bytes_max((draft.store_bytes_max)())
    );
    refused(hash, message, notes)
}

/// `SCRIPT EXISTS`, for one hash in any case.
fn exists(hash: &[u8], draft: &mut Draft<'_>) -> bool {
    // One more byte keeps a longer word from passing for a hash.
    let hash = hash[..hash.len().min(lua::HASH_DIGITS + 1)].to_ascii_lowercase();
    Known::of_hash(&hash).is_some() || find(&hash, draft).is_some()
}

fn failed(hash: &[u8], message: String, notes: &mut Vec<u8>) -> Reply {
    let text = format!("the script {} has failed: {}", shown(hash), shown(message.as_bytes()));
    Note::Trouble(Trouble::FailedCommand, text.as_bytes()).encode(notes);
    Reply::Error(message.into())
}

fn refused(hash: &[u8], message: String, notes: &mut Vec<u8>) -> Reply {
    let text = format!("the script {} is refused: {}", shown(hash), shown(message.as_bytes()));
    Note::Trouble(Trouble::RefusedScript, text.as_bytes()).encode(notes);
    Reply::Error(message.into())
}

/// What a running script reaches.
struct ScriptWorld<'a, 'd> {
    unit: &'a Unit<'a>,
    draft: &'a mut Draft<'d>,
    notes: &'a mut Vec<u8>,
    only_reads: bool,
}

impl World for ScriptWorld<'_, '_> {
    fn call(&mut self, words: &[&[u8]]) -> Reply {
        let name = words.first().copied().unwrap_or_default();
        let Some(command) = commands::find(name) else { return self.unknown(name) };

        let error = match command.access {
            _ if command.name == "unwatch" => return self.unknown(name),
            _ if !command.takes(words.len()) => {
                "ERR Wrong number of args calling Redis command from script"
            }
            Access::Write | Access::Count | Access::Delete | Access::Clear if self.only_reads => {
                READ_ONLY
            }
            Access::Clear if !self.unit.is(flag::MAY_CLEAR) => {
                "NOPERM the script deletes all keys, which needs the right `adjust`"
            }
            Access::List if !self.unit.is(flag::MAY_LIST) => {
                "NOPERM the script lists keys, which needs the right `admin`"
            }
            access => {
                if access == Access::Clear {
                    Note::Deleted { is_clear: true, is_sure: true }.encode(self.notes);
                }
                return (command.run)(self.draft, words).unwrap_or_else(Reply::Error);
            }
        };
        Reply::Error(error.into())
    }

    fn budget(&mut self) -> &mut Budget {
        &mut self.draft.budget
    }

    fn forbid_writes(&mut self) {
        self.only_reads = true;
    }
}

impl ScriptWorld<'_, '_> {
    fn unknown(&mut self, name: &[u8]) -> Reply {
        let name = shown(name).to_ascii_uppercase();
        self.draft.spend(UNKNOWN_COMMAND_STEPS);
        let text = format!("the command `{name}`, which a script calls, is unknown");
        Note::Trouble(Trouble::UnknownCommand, text.as_bytes()).encode(self.notes);

        Reply::Error(match commands::left_out(name.as_bytes()) {
            Some(family) => format!(
                "ERR Unknown Redis command called from script (Tollkeeper is a rate limiter, and has no {family})"
            )
            .into(),
            None if NOT_FOR_SCRIPTS.iter().any(|known| name.eq_ignore_ascii_case(known)) => {
                "ERR This Redis command is not allowed from script".into()
            }
            None => "ERR Unknown Redis command called from script".into(),
        })
    }
}
