//! Builds the global environment of scripts from an allowlist, and makes it read-only.

use super::arguments::{FunctionResult, fail, quoted};
use super::library::{Library, push_library};
use super::machine::{Lua, LuaError, Slot, Value};
use super::registry::{GLOBALS, NEXT, NEXT_OF_VIEW, REAL_TABLES};
use super::views::{push_view, put_function};
use super::{Inputs, api, base, bit, json, msgpack, strings, structs};

const LIBRARIES: [(&str, &Library); 8] = [
    ("string", &strings::STRING),
    ("table", &base::TABLE),
    ("math", &base::MATH),
    ("redis", &api::REDIS),
    ("cjson", &json::CJSON),
    ("struct", &structs::STRUCT),
    ("cmsgpack", &msgpack::CMSGPACK),
    ("bit", &bit::BIT),
];

/// Replaces Lua's globals with the sandbox's. Called once per interpreter.
pub(super) fn install(lua: &mut Lua<'_>) -> Result<(), LuaError> {
    lua.push(Value::Table)?;
    lua.register(REAL_TABLES)?;
    let originals = lua.push_libraries()?;
    let globals = push_library(lua, &base::BASE, originals)?;
    for (table, number) in [(originals, NEXT), (globals, NEXT_OF_VIEW)] {
        lua.push_field(table, "next")?;
        lua.register(number)?;
    }

    for (name, library) in LIBRARIES {
        let original = lua.push_field(originals, name)?;
        let real = push_library(lua, library, original)?;
        let view = push_view(lua, real)?;
        lua.set_field_from_slot(globals, name, view)?;
        match name {
            "redis" => lua.set_field_from_slot(globals, "server", view)?,
            "string" => set_string_metatable(lua, view)?,
            _ => {}
        }
        lua.truncate_from(original);
    }

    let metatable = lua.push(Value::Table)?;
    put_function(lua, metatable, "__index", undefined)?;
    lua.set_metatable(globals)?;
    let view = push_view(lua, globals)?;
    lua.set_field_from_slot(globals, "_G", view)?;
    lua.set_globals()?;
    lua.register(GLOBALS)
}

/// Sets `KEYS` and `ARGV` to new tables.
pub(super) fn set_inputs(lua: &mut Lua<'_>, inputs: Inputs<'_, '_>) -> Result<(), LuaError> {
    let globals = lua.push_registered(GLOBALS)?;
    for (name, words) in [(b"KEYS", inputs.keys), (b"ARGV", inputs.arguments)] {
        lua.push(Value::Text(name))?;
        let list = lua.push_array(words.len())?;
        for (index, word) in (1..).zip(words) {
            lua.push(Value::Text(word))?;
            lua.set_element(list, index)?;
        }
        lua.set(globals)?;
    }
    lua.truncate_from(globals);
    Ok(())
}

/// Replaces the metatable of strings, which would expose Lua's unguarded functions. `getmetatable`
/// returns only a read-only copy.
fn set_string_metatable(lua: &mut Lua<'_>, methods: Slot) -> Result<(), LuaError> {
    let text = lua.push(Value::Text(b""))?;
    let shown = lua.push(Value::Table)?;
    lua.set_field_from_slot(shown, "__index", methods)?;
    let view = push_view(lua, shown)?;

    let metatable = lua.push(Value::Table)?;
    lua.set_field_from_slot(metatable, "__index", methods)?;
    lua.set_field_from_slot(metatable, "__metatable", view)?;
    lua.set_metatable(text)
}

/// Raises the error for reading a global that does not exist.
fn undefined(lua: &mut Lua<'_>) -> FunctionResult {
    let name = quoted(lua.text(2)?);
    fail(&format!("Script attempted to access nonexistent global variable '{name}'"))
}
