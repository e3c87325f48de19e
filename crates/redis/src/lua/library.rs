//! Declarative descriptions of the libraries that scripts can use.

use super::machine::{Function, Lua, LuaError, Slot, Value};

/// The allowlist of a library's members.
pub(super) struct Library {
    /// The space-separated names of members that are copied unchanged from Lua's library.
    pub(super) inherited: &'static str,
    /// Functions written in Rust. Each can delegate to Lua's function of the same name.
    pub(super) functions: &'static [(&'static str, Function)],
    pub(super) constants: &'static [(&'static str, Value<'static>)],
}

/// Pushes a new table with the members of `library`. `original` holds Lua's own library, or nil if
/// there is none.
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

/// Pushes `name`, then the original member of that name or nil.
fn push_original(lua: &mut Lua<'_>, original: Slot, name: &str) -> Result<Slot, LuaError> {
    lua.push(Value::Text(name.as_bytes()))?;
    if lua.get(original).is_nil() { lua.push(Value::Nil) } else { lua.push_field(original, name) }
}
