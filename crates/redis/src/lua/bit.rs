//! The `bit` library: operations on signed 32-bit integers, as in Redis.

use super::arguments::FunctionResult;
use super::library::Library;
use super::machine::{Lua, LuaError, Slot, Value};

pub(super) const BIT: Library = Library {
    inherited: "",
    functions: &[
        ("tobit", |lua| return_bits(lua, bits(lua, 1)?)),
        ("bnot", |lua| return_bits(lua, !bits(lua, 1)?)),
        ("bswap", |lua| return_bits(lua, bits(lua, 1)?.swap_bytes())),
        ("band", |lua| fold(lua, |left, right| left & right)),
        ("bor", |lua| fold(lua, |left, right| left | right)),
        ("bxor", |lua| fold(lua, |left, right| left ^ right)),
        ("lshift", |lua| shift(lua, |bits, by| bits << by)),
        ("rshift", |lua| shift(lua, |bits, by| bits >> by)),
        ("arshift", |lua| shift(lua, |bits, by| (bits as i32 >> by) as u32)),
        ("rol", |lua| shift(lua, u32::rotate_left)),
        ("ror", |lua| shift(lua, u32::rotate_right)),
        ("tohex", tohex),
    ],
    constants: &[],
};

/// Rounds an argument to the nearest integer, and returns its low 32 bits.
fn bits(lua: &Lua<'_>, at: Slot) -> Result<u32, LuaError> {
    // Adding 2^52 + 2^51 leaves the rounded integer in the low bits of the mantissa.
    const ROUNDER: f64 = (3_u64 << 51) as f64;

    Ok((lua.number(at)? + ROUNDER).to_bits() as u32)
}

fn return_bits(lua: &Lua<'_>, bits: u32) -> FunctionResult {
    lua.return_value(Value::Number((bits as i32).into()))
}

fn fold(lua: &Lua<'_>, combine: fn(u32, u32) -> u32) -> FunctionResult {
    lua.spend(lua.argument_count() as usize)?;

    let mut all = bits(lua, 1)?;
    for at in (2..=lua.argument_count()).rev() {
        all = combine(all, bits(lua, at)?);
    }
    return_bits(lua, all)
}

fn shift(lua: &Lua<'_>, shift: fn(u32, u32) -> u32) -> FunctionResult {
    return_bits(lua, shift(bits(lua, 1)?, bits(lua, 2)? % u32::BITS))
}

/// Implements `bit.tohex(number, digits)`. Negative `digits` select upper case.
fn tohex(lua: &mut Lua<'_>) -> FunctionResult {
    let number = bits(lua, 1)?;
    let digits = if lua.argument_count() < 2 { 8 } else { bits(lua, 2)? as i32 };
    let text = if digits < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
    let skipped = text.len().saturating_sub(digits.unsigned_abs() as usize);
    lua.return_value(Value::Text(&text.as_bytes()[skipped..]))
}
