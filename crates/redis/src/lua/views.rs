//! Read-only tables. Scripts share an interpreter, so they must not modify its globals or
//! libraries.
//!
//! Scripts see only *views*: empty proxy tables whose metatable forwards reads to the real table
//! and rejects writes. Library functions that bypass metatables must check for views with
//! [`push_real_table`].

use super::arguments::fail;
use super::machine::{Function, Lua, LuaError, Slot, Value};
use super::registry::REAL_TABLES;

pub(super) const READ_ONLY: &str = "Attempt to modify a readonly table";

/// Pushes a new view of the table `real`.
pub(super) fn push_view(lua: &mut Lua<'_>, real: Slot) -> Result<Slot, LuaError> {
    let view = lua.push(Value::Table)?;
    let metatable = lua.push(Value::Table)?;
    lua.set_field_from_slot(metatable, "__index", real)?;
    put_function(lua, metatable, "__newindex", |_| fail(READ_ONLY))?;
    lua.set_field(metatable, "__metatable", Value::Bool(false))?;
    lua.set_metatable(view)?;

    let tables = lua.push_registered(REAL_TABLES)?;
    lua.push_copy(view)?;
    lua.push_copy(real)?;
    lua.set(tables)?;
    lua.truncate_from(tables);
    Ok(view)
}

/// Pushes the real table and returns true if the first argument is a view. Otherwise leaves the
/// stack unchanged. The caller must never expose the real table to a script.
pub(super) fn push_real_table(lua: &mut Lua<'_>) -> Result<bool, LuaError> {
    if lua.argument(1) != Value::Table {
        return Ok(false);
    }

    let tables = lua.push_registered(REAL_TABLES)?;
    lua.push_copy(1)?;
    let real = lua.get_raw(tables)?;
    let is_view = lua.get(real) == Value::Table;
    if !is_view {
        lua.truncate_from(tables);
    }
    Ok(is_view)
}

/// Sets `table[name]` to a function that has no original to delegate to.
pub(super) fn put_function(
    lua: &mut Lua<'_>,
    table: Slot,
    name: &str,
    function: Function,
) -> Result<(), LuaError> {
    lua.push(Value::Text(name.as_bytes()))?;
    lua.push(Value::Nil)?;
    lua.make_closure(function)?;
    lua.set(table)
}
