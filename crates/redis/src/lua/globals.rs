//! All that a script can reach. What is not listed here does not exist for it.
//!
//! Scripts share an interpreter, so none may change a shared table. They get only *views*: empty
//! tables that read from the real one and refuse to be written.

use super::arguments::{Returned, fail, quoted};
use super::machine::{Failure, Function, Lua, Slot, Value};
use super::{api, base, bit, json, msgpack, strings, structs};

/// The numbers under which the interpreter keeps the real globals, and each view's real table.
const GLOBALS: u16 = 0;
const REAL_TABLES: u16 = 1;

/// Lua's own `next`, and the one that also walks a view.
pub(super) const NEXT: u16 = 2;
pub(super) const NEXT_OF_VIEW: u16 = 3;

/// The first number that is free.
pub(super) const KEPT: u16 = 4;

/// Redis' error for a change of a shared table.
pub(super) const READ_ONLY: &str = "Attempt to modify a readonly table";

/// A table of functions.
pub(super) struct Library {
    /// What it takes unchanged from Lua's library of the same name.
    pub(super) unchanged: &'static str,
    /// Our functions. Each guards or replaces Lua's function of that name, if there is one.
    pub(super) functions: &'static [(&'static str, Function)],
    pub(super) constants: &'static [(&'static str, Value<'static>)],
}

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

/// Gives a new interpreter its globals.
pub(super) fn install(lua: &mut Lua<'_>) -> Result<(), Failure> {
    lua.push(Value::Table)?;
    lua.keep(REAL_TABLES)?;
    let originals = lua.push_libraries()?;
    let globals = push_library(lua, &base::BASE, originals)?;
    for (table, number) in [(originals, NEXT), (globals, NEXT_OF_VIEW)] {
        lua.push_field(table, "next")?;
        lua.keep(number)?;
    }
    for (name, library) in LIBRARIES {
        let original = lua.push_field(originals, name)?;
        let real = push_library(lua, library, original)?;
        let view = push_view(lua, real)?;
        lua.put_copy(globals, name, view)?;
        match name {
            "redis" => lua.put_copy(globals, "server", view)?,
            "string" => set_methods_of_strings(lua, view)?,
            _ => {}
        }
        lua.drop_from(original);
    }
    let metatable = lua.push(Value::Table)?;
    put_function(lua, metatable, "__index", undefined)?;
    lua.set_metatable(globals)?;
    let view = push_view(lua, globals)?;
    lua.put_copy(globals, "_G", view)?;
    lua.set_globals()?;
    lua.keep(GLOBALS)
}

/// Sets `KEYS` and `ARGV`.
pub(super) fn set_inputs(lua: &mut Lua<'_>, lists: [&[&[u8]]; 2]) -> Result<(), Failure> {
    let globals = lua.push_kept(GLOBALS)?;
    for (name, words) in [b"KEYS", b"ARGV"].into_iter().zip(lists) {
        lua.push(Value::Text(name))?;
        let list = lua.push_array(words.len())?;
        for (index, word) in (1..).zip(words) {
            lua.push(Value::Text(word))?;
            lua.set_element(list, index)?;
        }
        lua.set(globals)?;
    }
    lua.drop_from(globals);
    Ok(())
}

/// Whether the first argument is a view. If so, its real table is now on top. No script may get it.
pub(super) fn push_real_table(lua: &mut Lua<'_>) -> Result<bool, Failure> {
    if lua.argument(1) != Value::Table {
        return Ok(false);
    }
    let tables = lua.push_kept(REAL_TABLES)?;
    lua.push_copy(1)?;
    let real = lua.look_up(tables)?;
    let is_view = lua.get(real) == Value::Table;
    if !is_view {
        lua.drop_from(tables);
    }
    Ok(is_view)
}

fn push_library(lua: &mut Lua<'_>, library: &Library, original: Slot) -> Result<Slot, Failure> {
    let table = lua.push(Value::Table)?;
    let push_original = |lua: &mut Lua<'_>, name: &str| {
        lua.push(Value::Text(name.as_bytes()))?;
        if lua.get(original).is_nil() {
            lua.push(Value::Nil)
        } else {
            lua.push_field(original, name)
        }
    };
    for name in library.unchanged.split_whitespace() {
        push_original(lua, name)?;
        lua.set(table)?;
    }
    for &(name, function) in library.functions {
        push_original(lua, name)?;
        lua.make_function(function)?;
        lua.set(table)?;
    }
    library.constants.iter().try_for_each(|&(name, value)| lua.put(table, name, value))?;
    Ok(table)
}

fn push_view(lua: &mut Lua<'_>, real: Slot) -> Result<Slot, Failure> {
    let view = lua.push(Value::Table)?;
    let metatable = lua.push(Value::Table)?;
    lua.put_copy(metatable, "__index", real)?;
    put_function(lua, metatable, "__newindex", |_| fail(READ_ONLY))?;
    lua.put(metatable, "__metatable", Value::Bool(false))?;
    lua.set_metatable(view)?;
    let tables = lua.push_kept(REAL_TABLES)?;
    lua.push_copy(view)?;
    lua.push_copy(real)?;
    lua.set(tables)?;
    lua.drop_from(tables);
    Ok(view)
}

/// Replaces the metatable of strings, which leads to Lua's own functions.
fn set_methods_of_strings(lua: &mut Lua<'_>, methods: Slot) -> Result<(), Failure> {
    let text = lua.push(Value::Text(b""))?;
    let shown = lua.push(Value::Table)?;
    lua.put_copy(shown, "__index", methods)?;
    let view = push_view(lua, shown)?;
    let metatable = lua.push(Value::Table)?;
    lua.put_copy(metatable, "__index", methods)?;
    lua.put_copy(metatable, "__metatable", view)?;
    lua.set_metatable(text)
}

fn put_function(
    lua: &mut Lua<'_>,
    table: Slot,
    name: &str,
    function: Function,
) -> Result<(), Failure> {
    lua.push(Value::Text(name.as_bytes()))?;
    lua.push(Value::Nil)?;
    lua.make_function(function)?;
    lua.set(table)
}

fn undefined(lua: &mut Lua<'_>) -> Returned {
    let name = quoted(lua.text(2)?);
    fail(&format!("Script attempted to access nonexistent global variable '{name}'"))
}
