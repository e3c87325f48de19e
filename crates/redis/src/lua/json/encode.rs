//! `cjson.encode`.
//!
//! A table whose keys are all positive integers becomes an array, unless it is [too
//! sparse](SparseArrayConfig): `{[1]=7, [3]=9}` gives `[7,null,9]`. Any other table, including an
//! empty one, becomes an object.

use crate::lua::arguments::{FunctionResult, STEPS_PER_NUMBER, argument_error, fail};
use crate::lua::machine::{Lua, LuaError, Slot, Value};
use crate::lua::settings::SparseArrayConfig;
use crate::number_text::format_general;

use super::{DEPTH_MAX, ESCAPES};

pub(super) fn encode(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() != 1 {
        return argument_error(1, "expected 1 argument");
    }
    let mut out = Vec::new();
    write(lua, 1, 1, &mut out)?;
    lua.return_value(Value::Text(&out))
}

fn write(lua: &mut Lua<'_>, at: Slot, depth: usize, out: &mut Vec<u8>) -> Result<(), LuaError> {
    if lua.get(at) != Value::Table {
        return write_scalar(lua, lua.get(at), out);
    }

    let length = array_length(lua, at, depth)?;
    let is_array = length > 0;

    out.push(if is_array { b'[' } else { b'{' });
    for index in 1..=length {
        let element = lua.push_element(at, index)?;
        write(lua, element, depth + 1, out)?;
        lua.truncate_from(element);
        out.push(b',');
    }
    if !is_array {
        lua.for_each_entry(at, |lua, key| {
            write_key(lua, lua.get(key), out)?;
            write(lua, key + 1, depth + 1, out)?;
            out.push(b',');
            Ok(())
        })?;
    }

    out.pop_if(|last| *last == b',');
    lua.append(out, if is_array { b"]" } else { b"}" })
}

/// Returns the length of `table` as a JSON array, or 0 if it must be encoded as an object.
fn array_length(lua: &mut Lua<'_>, table: Slot, depth: usize) -> Result<i32, LuaError> {
    if depth > DEPTH_MAX {
        return fail(&format!("Cannot serialise, excessive nesting ({depth})"));
    }
    let (count, largest_key) = lua.count_keys(table)?;
    let SparseArrayConfig { becomes_object, ratio, safe } = lua.settings().sparse;
    let is_sparse =
        ratio > 0 && largest_key > count as f64 * f64::from(ratio) && largest_key > safe.into();

    if largest_key > i32::MAX.into() || (is_sparse && becomes_object) {
        return Ok(0);
    }
    if is_sparse {
        return serialize_error(Value::Table, "excessively sparse array");
    }
    Ok(largest_key as i32)
}

fn write_key(lua: &Lua<'_>, key: Value<'_>, out: &mut Vec<u8>) -> Result<(), LuaError> {
    let quote: &[u8] = match key {
        Value::Text(_) => b"",
        Value::Number(_) => b"\"",
        _ => return serialize_error(key, "table key must be a number or string"),
    };
    out.extend(quote);
    write_scalar(lua, key, out)?;
    out.extend(quote.iter().chain(b":"));
    Ok(())
}

fn write_scalar(lua: &Lua<'_>, value: Value<'_>, out: &mut Vec<u8>) -> Result<(), LuaError> {
    match value {
        Value::Nil | Value::Null => lua.append(out, b"null"),
        Value::Bool(value) => lua.append(out, if value { b"true" } else { b"false" }),
        Value::Number(number) if number.is_finite() => {
            lua.spend(STEPS_PER_NUMBER)?;
            lua.append(out, format_general(number, lua.settings().json_digits).as_bytes())
        }
        Value::Number(_) => serialize_error(value, "must not be NaN or Inf"),
        Value::Text(text) => write_text(lua, text, out),
        _ => serialize_error(value, "type not supported"),
    }
}

fn write_text(lua: &Lua<'_>, mut text: &[u8], out: &mut Vec<u8>) -> Result<(), LuaError> {
    lua.spend(text.len() / 4)?;
    out.push(b'"');

    let needs_escape = |byte: &u8| byte.is_ascii_control() || b"\"\\/".contains(byte);
    while let Some(at) = text.iter().position(needs_escape) {
        lua.append(out, &text[..at])?;
        write_escaped(lua, text[at], out)?;
        text = &text[at + 1..];
    }

    lua.append(out, text)?;
    out.push(b'"');
    Ok(())
}

fn write_escaped(lua: &Lua<'_>, byte: u8, out: &mut Vec<u8>) -> Result<(), LuaError> {
    let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
    match ESCAPES.iter().find(|(_, unescaped)| *unescaped == byte) {
        Some(&(letter, _)) => lua.append(out, &[b'\\', letter]),
        None => lua.append(out, &[b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 0xf)]),
    }
}

fn serialize_error<T>(value: Value<'_>, reason: &str) -> Result<T, LuaError> {
    fail(&format!("Cannot serialise {}: {reason}", value.type_name()))
}
