//! Converts between Redis replies and Lua values, by the rules of Redis.
//!
//! For example, the reply `+OK` becomes the table `{ok = 'OK'}`. The result `{1, 2.9, nil, 4}`
//! becomes the array `[1, 2]`, because numbers are truncated and an array ends at the first nil.

use crate::number_text::{LUA_DIGITS, REDIS_DIGITS, format_general};
use crate::reply::{Reply, Version};

use super::HASH_DIGITS;
use super::arguments::{before_nul, quoted, truncated};
use super::machine::{Lua, LuaError, Slot, Value};

/// A table that is nested deeper in a script's result becomes an error. This also breaks cycles.
const DEPTH_MAX: usize = 32;

/// Pushes a command's reply, in the RESP version that the script has selected.
pub(super) fn push(lua: &mut Lua<'_>, reply: &Reply) -> Result<(), LuaError> {
    lua.spend(2)?;
    let is_resp3 = lua.settings().version == Version::Resp3;

    let pushed = match reply {
        Reply::Null | Reply::NullArray if is_resp3 => lua.push(Value::Nil),
        Reply::Null | Reply::NullArray => lua.push(Value::Bool(false)),
        Reply::Integer(number) => lua.push(Value::Number(*number as f64)),
        Reply::Bulk(bytes) => lua.push(Value::Text(bytes)),
        Reply::Status(text) => push_wrapped(lua, "ok", Value::Text(text)),
        Reply::Error(text) => {
            let table = push_error(lua, text)?;
            return lua.set_field(table, "ignore_error_stats_update", Value::Bool(true));
        }
        Reply::Bool(value) if is_resp3 => lua.push(Value::Bool(*value)),
        Reply::Bool(value) => lua.push(Value::Number(u8::from(*value).into())),
        Reply::Double(number) if is_resp3 => push_wrapped(lua, "double", Value::Number(*number)),
        Reply::Double(number) => {
            lua.push(Value::Text(format_general(*number, REDIS_DIGITS).as_bytes()))
        }
        Reply::LongDouble(text) if is_resp3 => {
            let number = text.parse().unwrap_or(f64::NAN);
            push_wrapped(lua, "double", Value::Number(number))
        }
        Reply::LongDouble(text) => lua.push(Value::Text(text.as_bytes())),
        Reply::Integers(numbers) => {
            return push_list(lua, numbers.map(Reply::Integer).iter(), push);
        }
        Reply::Map(list) if is_resp3 => {
            return push_entries(
                lua,
                "map",
                list.as_chunks().0.iter().map(|[key, value]| (key, value)),
            );
        }
        Reply::Set(list) if is_resp3 => {
            return push_entries(lua, "set", list.iter().map(|key| (key, &Reply::Bool(true))));
        }
        Reply::Pairs(list) if is_resp3 => {
            return push_list(lua, list.as_chunks::<2>().0.iter(), |lua, pair| {
                push_list(lua, pair.iter(), push)
            });
        }
        Reply::Array(list) | Reply::Set(list) | Reply::Map(list) | Reply::Pairs(list) => {
            return push_list(lua, list.iter(), push);
        }
    };
    pushed.map(drop)
}

/// Pushes `{err = text}`. A text of one word gets the error code `ERR`.
pub(super) fn push_error(lua: &mut Lua<'_>, text: &str) -> Result<Slot, LuaError> {
    let (code, message) = text.split_once(' ').unwrap_or(("ERR", text));
    let text = format!("{code} {}", message.trim_matches(['\r', '\n']));
    push_wrapped(lua, "err", Value::Text(text.as_bytes()))
}

/// Pushes a table with the single field `name`.
fn push_wrapped(lua: &mut Lua<'_>, name: &str, value: Value<'_>) -> Result<Slot, LuaError> {
    let table = lua.push(Value::Table)?;
    lua.set_field(table, name, value)?;
    Ok(table)
}

fn push_list<T>(
    lua: &mut Lua<'_>,
    list: impl ExactSizeIterator<Item = T>,
    push: impl Fn(&mut Lua<'_>, T) -> Result<(), LuaError>,
) -> Result<(), LuaError> {
    let table = lua.push_array(list.len())?;
    for (index, element) in (1..).zip(list) {
        push(lua, element)?;
        lua.set_element(table, index)?;
    }
    Ok(())
}

/// Pushes a table whose field `name` is a table of `entries`.
fn push_entries<'r>(
    lua: &mut Lua<'_>,
    name: &str,
    entries: impl Iterator<Item = (&'r Reply, &'r Reply)>,
) -> Result<(), LuaError> {
    let outer = lua.push(Value::Table)?;
    lua.push(Value::Text(name.as_bytes()))?;
    let inner = lua.push(Value::Table)?;
    for (key, value) in entries {
        push(lua, key)?;
        push(lua, value)?;
        lua.set(inner)?;
    }
    lua.set(outer)
}

/// Converts a script's result to a reply. The reply counts against the memory limit.
pub(super) fn from_value(lua: &mut Lua<'_>, at: Slot) -> Result<Reply, LuaError> {
    convert(lua, at, 0)
}

fn convert(lua: &mut Lua<'_>, at: Slot, depth: usize) -> Result<Reply, LuaError> {
    // A `Vec` may have a capacity of twice its length.
    lua.charge_external(2 * size_of::<Reply>())?;
    Ok(match lua.get(at) {
        Value::Text(text) => Reply::Bulk(copy(lua, text)?),
        Value::Number(number) => Reply::Integer(truncated(number)),
        Value::Bool(value) if lua.settings().version == Version::Resp3 => Reply::Bool(value),
        Value::Bool(true) => Reply::Integer(1),
        Value::Table if depth >= DEPTH_MAX => Reply::Error("ERR reached lua stack limit".into()),
        Value::Table => {
            let free = lua.top() + 1;
            let reply = match from_fields(lua, at, depth + 1)? {
                Some(reply) => reply,
                None => from_elements(lua, at, depth + 1)?,
            };
            lua.truncate_from(free);
            reply
        }
        _ => Reply::Null,
    })
}

fn copy(lua: &Lua<'_>, text: &[u8]) -> Result<Vec<u8>, LuaError> {
    lua.charge_external(text.len())?;
    Ok(text.to_vec())
}

/// Converts a table with a special field such as `err` or `map`. Returns `None` for any other
/// table.
fn from_fields(lua: &mut Lua<'_>, table: Slot, depth: usize) -> Result<Option<Reply>, LuaError> {
    // Most tables are short arrays, and scanning one is faster than looking up every name.
    let mut has_names = false;
    lua.for_each_entry(table, |lua, key| {
        has_names |= matches!(lua.get(key), Value::Text(_));
        Ok(())
    })?;
    if !has_names {
        return Ok(None);
    }

    for name in ["err", "ok", "double", "big_number", "verbatim_string", "map", "set"] {
        let field = lua.push_field(table, name)?;
        let reply = match (name, lua.get(field)) {
            ("err", Value::Text(text)) => {
                let text = quoted(text);
                lua.charge_external(2 * text.len())?;
                Reply::Error(text.trim_end_matches(['\r', '\n']).to_owned().into())
            }
            ("ok", Value::Text(text)) => Reply::Status(copy(lua, before_nul(text))?.into()),
            ("double", Value::Number(number)) => Reply::Double(number),
            ("big_number", Value::Text(text)) => Reply::Bulk(copy(lua, text)?),
            ("verbatim_string", Value::Table) => {
                let format = lua.push_field(field, "format")?;
                let text = lua.push_field(field, "string")?;
                let Value::Text(_) = lua.get(format) else { continue };
                let Value::Text(text) = lua.get(text) else {
                    continue;
                };
                Reply::Bulk(copy(lua, text)?)
            }
            ("map" | "set", Value::Table) => {
                let mut list = Vec::new();
                lua.for_each_entry(field, |lua, key| {
                    list.push(convert(lua, key, depth)?);
                    if name == "map" {
                        list.push(convert(lua, key + 1, depth)?);
                    }
                    Ok(())
                })?;
                if name == "map" { Reply::Map(list) } else { Reply::Set(list) }
            }
            _ => continue,
        };
        return Ok(Some(reply));
    }
    Ok(None)
}

/// Converts the elements before the first nil to an array.
fn from_elements(lua: &mut Lua<'_>, table: Slot, depth: usize) -> Result<Reply, LuaError> {
    let mut list = Vec::new();
    loop {
        let element = lua.push_element(table, list.len() as i32 + 1)?;
        if lua.get(element).is_nil() {
            return Ok(Reply::Array(list));
        }
        list.push(convert(lua, element, depth)?);
        lua.truncate_from(element);
    }
}

/// Converts an uncaught error to a reply that names the script and the line.
pub(super) fn from_error(
    lua: &mut Lua<'_>,
    at: Slot,
    hash: &[u8; HASH_DIGITS],
) -> Result<Reply, LuaError> {
    let is_table = lua.get(at) == Value::Table;
    let at = if is_table { lua.push_field(at, "err")? } else { at };
    let mut text = match lua.get(at) {
        Value::Text(text) => quoted(text),
        Value::Number(number) => format_general(number, LUA_DIGITS),
        _ if is_table => "ERR unknown error".to_owned(),
        Value::Bool(value) => value.to_string(),
        other => other.type_name().to_owned(),
    };

    if !is_table {
        text.insert_str(0, "ERR ");
    }
    if let Some(line) = lua.error_line() {
        text += &format!(" script: {}, on @user_script:{line}.", quoted(hash));
    }
    Ok(Reply::Error(text.into()))
}
