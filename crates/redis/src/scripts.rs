//! `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! Known scripts run natively, and all others in the Lua sandbox. Script texts are stored as keys
//! in a hidden database, so they are replicated and saved like any other key.

use tollkeeper_engine::store::{Call, DATABASES, Program, StoreEntry, ValueKind, millis};

use super::budget::WorkBudget;
use super::commands::{self, KeyAccess};
use super::known::{self, CallError, KnownScript, READ_ONLY};
use super::limiters::RedisLimiter;
use super::lua::{self, Inputs, Script, ScriptHost};
use super::reply::{Reply, excerpt};
use super::request::{AtomicUnit, ProblemKind, ResponsePart, flag};
use super::staged_writes::StagedWrites;

/// The database that maps hashes to script texts. Clients cannot select it.
pub(super) const SCRIPTS_DATABASE: u8 = DATABASES;

/// Returns how many bytes all stored scripts may take.
pub(super) fn bytes_max(store_bytes_max: u64) -> u64 {
    (store_bytes_max / 8).clamp(64 << 10, 8 << 20)
}

/// The TTL of a script that was only sent with `EVAL`. It is short because some clients generate a
/// new text for each call.
const EVAL_TTL_MILLIS: i64 = 86_400_000;

/// The TTL after `SCRIPT LOAD`. At least half of it remains after each `EVALSHA`.
const LOADED_TTL_MILLIS: i64 = 90 * EVAL_TTL_MILLIS;

/// The cost of calling an unknown command. It is high because each call adds a part to the
/// response, and a script may call in a loop.
const UNKNOWN_COMMAND_STEPS: usize = 2000;

/// Commands that clients can send but scripts cannot call.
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

/// A parsed `EVAL`, `EVALSHA` or read-only variant.
///
/// In a request, all variants have the words of `EVALSHA`, with the hash in lower case. `EVAL` has
/// the script's text as an extra last word.
pub(super) struct EvalRequest<'a> {
    pub(super) hash: &'a [u8],
    /// `None` for `EVALSHA`.
    text: Option<&'a [u8]>,
    inputs: Inputs<'a, 'a>,
    is_read_only: bool,
}

impl<'a> EvalRequest<'a> {
    /// Returns `None` for any other command. An `Err` holds the error reply.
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

    /// Translates the request into a call of the known script's native program.
    pub(super) fn call(&self, known: &KnownScript) -> Result<Call<'a>, CallError> {
        if self.is_read_only && !known.program.is_read_only() {
            return Err(CallError::ReadOnly);
        }
        known.call(self.inputs)
    }

    /// Runs the script. Returns `None` if the reply is a [`ResponsePart::ClearCount`].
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
        let mut store_host = StoreHost { unit, staged, response, is_read_only: self.is_read_only };
        let result = lua::run(script, self.inputs, &mut store_host);
        staged.database = database;
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return report_refusal(hash, error.to_string(), response),
        };

        let retention =
            if self.text.is_some() { ScriptRetention::Sent } else { ScriptRetention::Loaded };
        store_text(script, stored.as_ref(), retention, staged);

        // An error that the script returns deliberately has no source position, and is not a
        // failure.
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

fn split_inputs<'a>(count: &[u8], words: &'a [&'a [u8]]) -> Result<Inputs<'a, 'a>, &'static str> {
    let count = commands::integer(count)?;
    let count = usize::try_from(count).or(Err("ERR Number of keys can't be negative"))?;
    let Some((keys, arguments)) = words.split_at_checked(count) else {
        return Err("ERR Number of keys can't be greater than number of args");
    };
    Ok(Inputs { keys, arguments })
}

/// Returns the stored script, which may have been loaded earlier in the same unit.
fn find(hash: &[u8], staged: &mut StagedWrites<'_>) -> Option<StoreEntry> {
    staged.peek(SCRIPTS_DATABASE, hash).or_else(|| {
        let key = staged.open_in(SCRIPTS_DATABASE, hash);
        Some(StoreEntry::new(SCRIPTS_DATABASE, hash, staged.value(key)?.clone(), &mut Vec::new()))
    })
}

/// How a client uses a script, which determines the TTL and capacity for storing its text.
#[derive(Clone, Copy)]
enum ScriptRetention {
    /// Sent with `EVAL`.
    Sent,
    /// The client relies on the stored text, through `SCRIPT LOAD` or `EVALSHA`.
    Loaded,
}

impl ScriptRetention {
    fn ttl_millis(self) -> i64 {
        match self {
            Self::Sent => EVAL_TTL_MILLIS,
            Self::Loaded => LOADED_TTL_MILLIS,
        }
    }

    /// Returns the total size of all scripts up to which a new one is stored. Beyond half of the
    /// maximum, `EVAL` runs a script without storing it.
    fn capacity(self, staged: &StagedWrites<'_>) -> u64 {
        let capacity = bytes_max((staged.store_bytes_max)());
        match self {
            Self::Sent => capacity / 2,
            Self::Loaded => capacity,
        }
    }
}

/// Stores the script, or renews it once half of its TTL has passed. Returns `false` if the script
/// is new and does not fit.
fn store_text(
    script: Script<'_>,
    stored: Option<&StoreEntry>,
    retention: ScriptRetention,
    staged: &mut StagedWrites<'_>,
) -> bool {
    let ttl_millis = retention.ttl_millis();
    match stored {
        Some(stored) if stored.expires_at() > millis(staged.now.time) + ttl_millis / 2 => {
            return true;
        }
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
    staged.set_expiry(key, Some(staged.millis() + ttl_millis));
    true
}

/// Runs a `SCRIPT` subcommand. The subcommand must be in lower case, and `load` must have the hash
/// before the text.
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

fn exists(hash: &[u8], staged: &mut StagedWrites<'_>) -> bool {
    // Keep one extra byte, so that a longer word cannot match a hash.
    let hash = hash[..hash.len().min(lua::HASH_DIGITS + 1)].to_ascii_lowercase();
    KnownScript::from_hash(&hash).is_some() || find(&hash, staged).is_some()
}

/// Reports a failed script to operators, and returns the error reply.
fn report_failure(hash: &[u8], message: String, response: &mut Vec<u8>) -> Reply {
    let text = format!("the script {} has failed: {}", excerpt(hash), excerpt(message.as_bytes()));
    ResponsePart::Problem(ProblemKind::FailedCommand, text.as_bytes()).encode(response);
    Reply::Error(message.into())
}

/// Reports a script that was not accepted to operators, and returns the error reply.
fn report_refusal(hash: &[u8], message: String, response: &mut Vec<u8>) -> Reply {
    let text = format!("the script {} is refused: {}", excerpt(hash), excerpt(message.as_bytes()));
    ResponsePart::Problem(ProblemKind::RefusedScript, text.as_bytes()).encode(response);
    Reply::Error(message.into())
}

/// A script host that runs commands against staged writes, with the client's permissions.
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
            KeyAccess::Write | KeyAccess::CountRequest | KeyAccess::Delete | KeyAccess::Clear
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
