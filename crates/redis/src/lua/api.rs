//! The `redis` library, through which scripts run commands, as in `redis.call('incr', KEYS[1])`.
//!
//! If the command fails, `redis.call` raises the error, and `redis.pcall` returns it as a value.

use std::borrow::Cow;

use crate::commands::INCREX;
use crate::number_text::{REDIS_DIGITS, format_general};
use crate::reply::{Reply, Version};

use super::arguments::{FunctionResult, STEPS_PER_NUMBER, quoted};
use super::library::Library;
use super::machine::{FunctionOutcome, Lua, LuaError, Slot, Value};
use super::settings::ScriptSettings;
use super::{replies, sha1_hex};

/// The cost of passing a command and its reply. The command charges for its own work.
const STEPS_PER_COMMAND: usize = 20;

/// The argument of `redis.call` that is usually the key.
const KEY_SLOT: Slot = 2;

pub(super) const REDIS: Library = Library {
    inherited: "",
    functions: &[
        ("call", |lua| {
            if run_command(lua)? { Ok(FunctionOutcome::Values(1)) } else { Err(LuaError::Thrown) }
        }),
        ("pcall", |lua| run_command(lua).map(|_| FunctionOutcome::Values(1))),
        ("error_reply", error_reply),
        ("status_reply", status_reply),
        ("sha1hex", sha1hex),
        ("log", log),
        ("setresp", setresp),
        ("set_repl", set_repl),
        ("replicate_commands", |lua| lua.return_value(Value::Bool(true))),
        // `breakpoint` and `debug` behave as in Redis without a debugger attached.
        ("breakpoint", |lua| lua.return_value(Value::Bool(false))),
        ("debug", |_| Ok(FunctionOutcome::Values(0))),
    ],
    constants: &[
        ("LOG_DEBUG", Value::Number(0.0)),
        ("LOG_VERBOSE", Value::Number(1.0)),
        ("LOG_NOTICE", Value::Number(2.0)),
        ("LOG_WARNING", Value::Number(3.0)),
        ("REPL_NONE", Value::Number(0.0)),
        ("REPL_AOF", Value::Number(1.0)),
        ("REPL_SLAVE", Value::Number(2.0)),
        ("REPL_REPLICA", Value::Number(2.0)),
        ("REPL_ALL", Value::Number(3.0)),
        ("REDIS_VERSION", Value::Text(b"7.0.15")),
        ("REDIS_VERSION_NUM", Value::Number(0x07_00_0f as f64)),
    ],
};

/// Runs the arguments as a command and pushes the reply. Returns `false` if the reply is an error.
fn run_command(lua: &mut Lua<'_>) -> Result<bool, LuaError> {
    let mut words: Vec<Cow<[u8]>> = Vec::with_capacity(lua.argument_count() as usize);
    for at in 1..=lua.argument_count() {
        words.push(match lua.argument(at) {
            Value::Text(text) => Cow::Borrowed(text),
            Value::Number(number) => {
                lua.spend(STEPS_PER_NUMBER)?;
                // A numeric key is formatted as for other commands, so that all of them address the
                // same key.
                let is_for_increx =
                    at > KEY_SLOT && words[0].eq_ignore_ascii_case(INCREX.as_bytes());
                let text = if is_for_increx {
                    format_shortest(number)
                } else {
                    format_general(number, REDIS_DIGITS)
                };
                Cow::Owned(text.into_bytes())
            }
            _ => {
                let text = "ERR Lua redis lib command arguments must be strings or integers";
                replies::push_error(lua, text)?;
                return Ok(false);
            }
        });
    }
    if words.is_empty() {
        let text = "ERR Please specify at least one argument for this redis lib call";
        replies::push_error(lua, text)?;
        return Ok(false);
    }

    let words: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
    // The command may store every word.
    lua.charge_external(words.iter().map(|word| word.len()).sum())?;
    lua.spend(STEPS_PER_COMMAND + words.len())?;

    let reply = lua.with_host(|script_host| script_host.call(&words))?;
    replies::push(lua, &reply)?;
    Ok(!matches!(reply, Reply::Error(_)))
}

/// Formats `number` with the fewest digits that round-trip, as Redis 8 does for command arguments.
/// With the 17 digits of Redis 7.0, three increments of 0.1 would exceed a bound of 0.3.
fn format_shortest(number: f64) -> String {
    const EXACT_MAX: f64 = (1_u64 << 62) as f64;
    if number.fract() == 0.0 && number.abs() <= EXACT_MAX {
        return (number as i64).to_string();
    }

    let text = number.to_string();
    if text.ends_with("00000000") { format!("{number:e}") } else { text }
}

/// Raises `text` as an error table, like the error of a command.
fn throw(lua: &mut Lua<'_>, text: &str) -> FunctionResult {
    replies::push_error(lua, text)?;
    Err(LuaError::Thrown)
}

/// Returns an error table without raising it, as Redis does.
fn wrong_arguments(lua: &mut Lua<'_>) -> FunctionResult {
    replies::push_error(lua, "ERR wrong number or type of arguments")?;
    Ok(FunctionOutcome::Values(1))
}

fn error_reply(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() != 1 {
        return wrong_arguments(lua);
    }
    let Value::Text(text) = lua.argument(1) else {
        return wrong_arguments(lua);
    };
    let text = quoted(text.strip_prefix(b"-").unwrap_or(text));
    replies::push_error(lua, &text)?;
    Ok(FunctionOutcome::Values(1))
}

fn status_reply(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() != 1 || !matches!(lua.argument(1), Value::Text(_)) {
        return wrong_arguments(lua);
    }
    let table = lua.push(Value::Table)?;
    lua.set_field_from_slot(table, "ok", 1)?;
    Ok(FunctionOutcome::Values(1))
}

fn sha1hex(lua: &mut Lua<'_>) -> FunctionResult {
    let text = match (lua.argument_count(), lua.argument(1)) {
        (1, Value::Text(_) | Value::Number(_)) => lua.text(1)?,
        (1, _) => b"",
        _ => return throw(lua, "ERR wrong number of arguments"),
    };
    lua.spend(50 + text.len() / 2)?;
    lua.return_value(Value::Text(&sha1_hex(text)))
}

/// Validates the arguments and discards the message, so that clients cannot flood the server log.
fn log(lua: &mut Lua<'_>) -> FunctionResult {
    match lua.to_number(1).map(|level| level as i32) {
        _ if lua.argument_count() < 2 => {
            throw(lua, "ERR redis.log() requires two arguments or more.")
        }
        None => throw(lua, "ERR First argument must be a number (log level)."),
        Some(0..=3) => Ok(FunctionOutcome::Values(0)),
        Some(_) => throw(lua, "ERR Invalid debug level."),
    }
}

fn setresp(lua: &mut Lua<'_>) -> FunctionResult {
    let version = match (lua.argument_count(), lua.to_integer(1)) {
        (1, 2) => Version::Resp2,
        (1, 3) => Version::Resp3,
        (1, _) => return throw(lua, "ERR RESP version must be 2 or 3."),
        _ => return throw(lua, "ERR redis.setresp() requires one argument."),
    };
    lua.set_settings(ScriptSettings { version, ..lua.settings() });
    Ok(FunctionOutcome::Values(0))
}

/// Validates the argument and ignores it. Writes are always replicated.
fn set_repl(lua: &mut Lua<'_>) -> FunctionResult {
    match (lua.argument_count(), lua.to_integer(1)) {
        (1, 0..=3) => Ok(FunctionOutcome::Values(0)),
        (1, _) => throw(
            lua,
            "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        ),
        _ => throw(lua, "ERR redis.set_repl() requires two arguments."),
    }
}
