//! `EVAL`, `EVALSHA` and `SCRIPT`. The text of a script is a key in a database that clients cannot
//! select, with its hash as the name. So it is replicated and saved like any other key.

use tollkeeper_engine::store::{Call, DATABASES, Program, StoreEntry, ValueKind, millis};

use super::budget::WorkBudget;
use super::commands::{self, KeyAccess};
use super::known::{self, CallError, KnownScript, READ_ONLY};
use super::limiters::RedisLimiter;
use super::lua::{self, Inputs, Script, ScriptHost};
use super::reply::{Reply, excerpt};
use super::request::{AtomicUnit, ProblemKind, ResponsePart, flag};
use super::staged_writes::StagedWrites;

/// The database with the texts of scripts. It comes after the last one that clients can select.
pub(super) const SCRIPTS_DATABASE: u8 = DATABASES;

/// The most bytes of all scripts in a store of this size. Beyond half of this, `EVAL` runs a script
/// without keeping it.
pub(super) fn bytes_max(store_bytes_max: u64) -> u64 {
    (store_bytes_max / 8).clamp(64 << 10, 8 << 20)
}

/// How long a script is kept that came only with `EVAL`. Some clients make a new text for each
/// call.
const EVAL_TTL_MILLIS: i64 = 86_400_000;

/// How long a script is kept after `SCRIPT LOAD`, and at least half as long after each `EVALSHA`.
const LOADED_TTL_MILLIS: i64 = 90 * EVAL_TTL_MILLIS;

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
pub(super) struct EvalRequest<'a> {
    pub(super) hash: &'a [u8],
    text: Option<&'a [u8]>,
    inputs: Inputs<'a, 'a>,
    is_read_only: bool,
}

impl<'a> EvalRequest<'a> {
    /// `None`: it is another command. An `Err` has the text of the error reply.
    pub(super) fn parse(words: &'a [&'a [u8]]) -> Option<Result<Self, &'static str>> {
        let [name, hash, count, rest @ ..] = words else { return None };
        let (text, rest) = match (*name, rest) {
            (b"evalsha" | b"evalsha_ro", _) => (None, rest),
            (b"eval" | b"eval_ro", [rest @ .., text]) => (Some(*text), rest),
            _ => return None,
        };

        let is_read_only = name.ends_with(b"_ro");
        Some(split_inputs(count, rest).map(|inputs| Self { hash, text, inputs, is_read_only }))
    }

    /// The call of a [`KnownScript`] script.
    pub(super) fn call(&self, known: &KnownScript) -> Result<Call<'a>, CallError> {
        if self.is_read_only && !known.program.is_read_only() {
            return Err(CallError::ReadOnly);
        }
        known.call(self.inputs)
    }

    /// Runs the script. Returns `None` if the reply is the number of cleared keys, which is not
    /// known yet: see [`ResponsePart::ClearCount`].
    pub(super) fn run(
        &self,
        unit: &AtomicUnit<'_>,
        staged: &mut StagedWrites<'_>,
        response: &mut Vec<u8>,
    ) -> Option<Reply> {
        let Some(known) = KnownScript::from_hash(self.hash) else {
            return Some(self.run_lua(unit, staged, response));
        };
        let call = match self.call(known) {
            Ok(call) => call,
            Err(error) => return Some(report_failure(self.hash, error.to_string(), response)),
        };
        if call.program == Program::Clear {
            staged.clear(staged.database, call.names[0]);
            ResponsePart::Deleted { is_clear: true, is_certain: true }.encode(response);
            return None;
        }

        staged.limiter = call.project;
        let (reply, usage) = known::run(&call, staged);
        known::record_call(&call, !matches!(reply, Reply::Error(_)), usage, response);
        Some(match reply {
            Reply::Error(message) => report_failure(self.hash, message.into_owned(), response),
            reply => reply,
        })
    }

    fn run_lua(
        &self,
        unit: &AtomicUnit<'_>,
        staged: &mut StagedWrites<'_>,
        response: &mut Vec<u8>,
    ) -> Reply {
        let stored = find(self.hash, staged);
        let text = self.text.or(stored.as_ref().map(StoreEntry::text));
        let Some((hash, text)) = self.hash.try_into().ok().zip(text) else {
            return Reply::Error("NOSCRIPT No matching script. Please use EVAL.".into());
        };

        let script = Script { hash, text };
        let database = staged.database;
        staged.limiter = RedisLimiter::SCRIPTS.number();
        let mut world = StoreHost { unit, staged, response, is_read_only: self.is_read_only };
        let ran = lua::run(script, self.inputs, &mut world);
        staged.database = database;
        let reply = match ran {
            Ok(reply) => reply,
            Err(error) => return report_refusal(hash, error.to_string(), response),
        };

        let retention =
            if self.text.is_some() { ScriptRetention::Sent } else { ScriptRetention::Loaded };
        store_text(script, stored.as_ref(), retention, staged);

        // An error that a script returns on purpose does not say where it was raised.
        let has_failed = matches!(&reply, Reply::Error(text) if text.contains("user_script:"));
        ResponsePart::Counted { limiter: RedisLimiter::SCRIPTS.number(), is_ok: !has_failed }
            .encode(response);
        match reply {
            Reply::Error(message) if has_failed => {
                report_failure(hash, message.into_owned(), response)
            }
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
fn find(hash: &[u8], staged: &mut StagedWrites<'_>) -> Option<StoreEntry> {
    staged.peek(SCRIPTS_DATABASE, hash).or_else(|| {
        let key = staged.open_in(SCRIPTS_DATABASE, hash);
        Some(StoreEntry::new(SCRIPTS_DATABASE, hash, staged.value(key)?.clone(), &mut Vec::new()))
    })
}

/// How a client uses a script. That says how long its text is stored, and how much room it finds.
#[derive(Clone, Copy)]
enum ScriptRetention {
    /// The client sends the text with `EVAL`.
    Sent,
    /// The client relies on the stored text: it uses `SCRIPT LOAD` or `EVALSHA`.
    Loaded,
}

impl ScriptRetention {
    fn ttl_millis(self) -> i64 {
        match self {
            Self::Sent => EVAL_TTL_MILLIS,
            Self::Loaded => LOADED_TTL_MILLIS,
        }
    }

    /// The most bytes that all scripts may have together with a new one.
    fn capacity(self, staged: &StagedWrites<'_>) -> u64 {
        let capacity = bytes_max((staged.store_bytes_max)());
        match self {
            Self::Sent => capacity / 2,
            Self::Loaded => capacity,
        }
    }
}

/// Stores a script, or renews its expiry. Returns false if it is new and there is no room for it.
fn store_text(
    script: Script<'_>,
    stored: Option<&StoreEntry>,
    retention: ScriptRetention,
    staged: &mut StagedWrites<'_>,
) -> bool {
    let span = retention.ttl_millis();
    match stored {
        Some(stored) if stored.expires_at() > millis(staged.now.time) + span / 2 => return true,
        None if staged.database_bytes(SCRIPTS_DATABASE) + script.text.len() as u64
            > retention.capacity(staged) =>
        {
            return false;
        }
        _ => {}
    }

    let key = staged.open_in(SCRIPTS_DATABASE, script.hash);
    if staged.kind(key).is_none() {
        staged.create(key, ValueKind::String);
        staged.splice(key, 0..0, &[script.text]);
    }
    staged.set_expiry(key, Some(staged.millis() + span));
    true
}

/// Runs `SCRIPT`. Its second word is in lower case, and `load` has the hash before the text.
pub(super) fn script(
    words: &[&[u8]],
    staged: &mut StagedWrites<'_>,
    response: &mut Vec<u8>,
) -> Reply {
    match *words {
        [_, b"load", hash, _] if KnownScript::from_hash(hash).is_some() => {
            Reply::Bulk(hash.to_vec())
        }
        [_, b"load", hash, text] if let Ok(hash) = hash.try_into() => {
            load(Script { hash, text }, staged, response)
        }
        [_, b"exists", ref hashes @ ..] => {
            let mut replies = Vec::with_capacity(hashes.len());
            for hash in hashes {
                replies.push(Reply::Integer(exists(hash, staged).into()));
            }
            Reply::Array(replies)
        }
        [_, b"flush"] => {
            staged.clear(SCRIPTS_DATABASE, b"");
            ResponsePart::ScriptsFlushed.encode(response);
            Reply::OK
        }
        _ => Reply::Error("ERR syntax error".into()),
    }
}

/// `SCRIPT LOAD`.
fn load(script: Script<'_>, staged: &mut StagedWrites<'_>, response: &mut Vec<u8>) -> Reply {
    let hash = script.hash;
    let stored = find(hash, staged);
    if let Err(error) = lua::compile(script, &mut staged.budget) {
        return report_refusal(hash, error.to_string(), response);
    }
    if store_text(script, stored.as_ref(), ScriptRetention::Loaded, staged) {
        return Reply::Bulk(hash.to_vec());
    }

    let message = format!(
        "OOM all scripts may take {} bytes: send SCRIPT FLUSH",
        bytes_max((staged.store_bytes_max)())
    );
    report_refusal(hash, message, response)
}

/// `SCRIPT EXISTS`, for one hash in any case.
fn exists(hash: &[u8], staged: &mut StagedWrites<'_>) -> bool {
    // One more byte keeps a longer word from passing for a hash.
    let hash = hash[..hash.len().min(lua::HASH_DIGITS + 1)].to_ascii_lowercase();
    KnownScript::from_hash(&hash).is_some() || find(&hash, staged).is_some()
}

fn report_failure(hash: &[u8], message: String, response: &mut Vec<u8>) -> Reply {
    let text = format!("the script {} has failed: {}", excerpt(hash), excerpt(message.as_bytes()));
    ResponsePart::Problem(ProblemKind::FailedCommand, text.as_bytes()).encode(response);
    Reply::Error(message.into())
}

fn report_refusal(hash: &[u8], message: String, response: &mut Vec<u8>) -> Reply {
    let text = format!("the script {} is refused: {}", excerpt(hash), excerpt(message.as_bytes()));
    ResponsePart::Problem(ProblemKind::RefusedScript, text.as_bytes()).encode(response);
    Reply::Error(message.into())
}

/// What a running script reaches.
struct StoreHost<'a, 'd> {
    unit: &'a AtomicUnit<'a>,
    staged: &'a mut StagedWrites<'d>,
    response: &'a mut Vec<u8>,
    is_read_only: bool,
}

impl ScriptHost for StoreHost<'_, '_> {
    fn call(&mut self, words: &[&[u8]]) -> Reply {
        let name = words.first().copied().unwrap_or_default();
        let Some(command) = commands::find(name) else { return self.unknown_command(name) };

        let error = match command.access {
            _ if command.name == "unwatch" => return self.unknown_command(name),
            _ if !command.accepts_arity(words.len()) => {
                "ERR Wrong number of args calling Redis command from script"
            }
            KeyAccess::Write | KeyAccess::Count | KeyAccess::Delete | KeyAccess::Clear
                if self.is_read_only =>
            {
                READ_ONLY
            }
            KeyAccess::Clear if !self.unit.has_flag(flag::MAY_CLEAR) => {
                "NOPERM the script deletes all keys, which needs the right `adjust`"
            }
            KeyAccess::List if !self.unit.has_flag(flag::MAY_LIST) => {
                "NOPERM the script lists keys, which needs the right `admin`"
            }
            access => {
                if access == KeyAccess::Clear {
                    ResponsePart::Deleted { is_clear: true, is_certain: true }
                        .encode(self.response);
                }
                return (command.run)(self.staged, words).unwrap_or_else(Reply::Error);
            }
        };
        Reply::Error(error.into())
    }

    fn budget(&mut self) -> &mut WorkBudget {
        &mut self.staged.budget
    }

    fn forbid_writes(&mut self) {
        self.is_read_only = true;
    }
}

impl StoreHost<'_, '_> {
    fn unknown_command(&mut self, name: &[u8]) -> Reply {
        let name = excerpt(name).to_ascii_uppercase();
        self.staged.spend(UNKNOWN_COMMAND_STEPS);
        let text = format!("the command `{name}`, which a script calls, is unknown");
        ResponsePart::Problem(ProblemKind::UnknownCommand, text.as_bytes()).encode(self.response);

        Reply::Error(match commands::unsupported_family(name.as_bytes()) {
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
