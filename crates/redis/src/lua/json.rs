//! The `cjson` library, with the same quirks and error messages as in Redis.

mod decode;
mod encode;

use std::ops::RangeInclusive;

use crate::number_text::LUA_DIGITS;

use super::arguments::{FunctionResult, argument_error};
use super::library::Library;
use super::machine::{Lua, LuaError, Slot, Value};
use super::settings::{ScriptSettings, SparseArrayConfig};

/// The maximum nesting. Redis allows 1,000 levels, which could overflow the stack in a debug build.
const DEPTH_MAX: usize = 200;

/// Pairs of the character after a backslash and the byte that it stands for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b't', b'\t'),
    (b'n', b'\n'),
    (b'f', 12),
    (b'r', b'\r'),
];

pub(super) const CJSON: Library = Library {
    inherited: "",
    functions: &[
        ("encode", encode::encode),
        ("decode", decode::decode),
        ("encode_number_precision", encode_number_precision),
        ("encode_sparse_array", encode_sparse_array),
    ],
    constants: &[("null", Value::Null)],
};

fn encode_number_precision(lua: &mut Lua<'_>) -> FunctionResult {
    let json_digits =
        push_setting(lua, 1, lua.settings().json_digits as i32, 1..=LUA_DIGITS as i32)? as usize;
    lua.set_settings(ScriptSettings { json_digits, ..lua.settings() });
    lua.return_pushed()
}

fn encode_sparse_array(lua: &mut Lua<'_>) -> FunctionResult {
    let old = lua.settings().sparse;
    let becomes_object = match lua.argument(1) {
        Value::Absent | Value::Nil => old.becomes_object,
        Value::Bool(true) | Value::Text(b"on") => true,
        Value::Bool(false) | Value::Text(b"off") => false,
        _ => return argument_error(1, "invalid option"),
    };
    lua.push(Value::Bool(becomes_object))?;

    let ratio = push_setting(lua, 2, old.ratio, 0..=i32::MAX)?;
    let safe = push_setting(lua, 3, old.safe, 0..=i32::MAX)?;
    lua.set_settings(ScriptSettings {
        sparse: SparseArrayConfig { becomes_object, ratio, safe },
        ..lua.settings()
    });
    lua.return_pushed()
}

/// Pushes and returns the argument at `at`, or `old` if the argument is nil.
fn push_setting(
    lua: &Lua<'_>,
    at: Slot,
    old: i32,
    allowed: RangeInclusive<i32>,
) -> Result<i32, LuaError> {
    let value = lua.integer_or(at, old.into())? as i32;
    if !allowed.contains(&value) {
        let (low, high) = allowed.into_inner();
        return argument_error(1, &format!("expected integer between {low} and {high}"));
    }
    lua.push(Value::Number(value.into()))?;
    Ok(value)
}
