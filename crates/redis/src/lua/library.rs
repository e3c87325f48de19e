//! A library that scripts can call, and how it becomes a table.

use super::machine::{Function, Lua, LuaError, Slot, Value};

/// A table of functions.
pub(super) struct Library {
    /// What it takes unchanged from Lua's library of the same name.
    pub(super) inherited: &'static str,
    /// Our functions. Each guards or replaces Lua's function of that name, if there is one.
    pub(super) functions: &'static [(&'static str, Function)],
    pub(super) constants: &'static [(&'static str, Value<'static>)],
}

pub(super) fn push_library(
    lua: &mut Lua<'_>,
    library: &Library,
    original: Slot,
) -> Result<Slot, LuaError> {
    let table = lua.push(Value::Table)?;

    for name in library.inherited.split_whitespace() {
        push_original(lua, original, name)?;
        lua.set(table)?;
    }
    for &(name, function) in library.functions {
        push_original(lua, original, name)?;
        lua.make_closure(function)?;
        lua.set(table)?;
    }
    for &(name, value) in library.constants {
        lua.set_field(table, name, value)?;
    }
    Ok(table)
}

/// Pushes a name, and what Lua's own library has under it.
fn push_original(lua: &mut Lua<'_>, original: Slot, name: &str) -> Result<Slot, LuaError> {
    lua.push(Value::Text(name.as_bytes()))?;
    if lua.get(original).is_nil() { lua.push(Value::Nil) } else { lua.push_field(original, name) }
}
