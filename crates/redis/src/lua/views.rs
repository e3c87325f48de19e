//! Scripts share an interpreter, so none may change a shared table. They get only *views*: empty
//! tables that read from the real one and refuse to be written.

use super::arguments::fail;
use super::machine::{Function, Lua, LuaError, Slot, Value};
use super::registry::REAL_TABLES;

/// Redis' error for a change of a shared table.
pub(super) const READ_ONLY: &str = "Attempt to modify a readonly table";

/// Pushes a new view of the table in the slot `real`.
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

/// Whether the first argument is a view. If so, its real table is now on top. No script may get it.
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
