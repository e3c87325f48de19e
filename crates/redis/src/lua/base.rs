//! Lua's base, `table` and `math` libraries.
//!
//! Most functions are Lua's own. Some are wrapped in a *guard*, which charges the budget or
//! protects shared tables, and then delegates to the original.

use std::hash::{BuildHasher, RandomState};

use crate::number_text::{LUA_DIGITS, format_general};

use super::arguments::{FunctionResult, STEPS_PER_NUMBER, argument_error, fail};
use super::library::Library;
use super::machine::{FunctionOutcome, Lua, LuaError, Value};
use super::registry;
use super::settings::ScriptSettings;
use super::views::{self, READ_ONLY};

/// Lua's limit on the stack of a C function, `LUAI_MAXCSTACK`.
const SLOTS_MAX: i64 = 8_000;

/// The longest string that `tonumber` parses on its fast path.
const DECIMAL_BYTES_MAX: usize = 32;

// The parameters of `lrand48`, which Redis uses for `math.random`.
const RAND48_FACTOR: u64 = 0x5_DEEC_E66D;
const RAND48_ADDEND: u64 = 11;
const RAND48_MASK: u64 = (1 << 48) - 1;
const RAND48_SEED_LOW_BITS: u64 = 0x330E;

pub(super) const BASE: Library = Library {
    inherited: "_VERSION assert error getmetatable ipairs rawequal select type",
    functions: &[
        ("next", guard_table_read),
        ("pairs", pairs),
        ("pcall", pcall),
        ("rawget", guard_table_read),
        ("rawset", guard_table_write),
        ("setmetatable", guard_table_write),
        ("tonumber", tonumber),
        ("tostring", tostring),
        ("unpack", unpack),
        ("xpcall", xpcall),
    ],
    constants: &[],
};

pub(super) const TABLE: Library = Library {
    inherited: "foreach foreachi getn setn",
    functions: &[
        ("concat", concat),
        ("insert", insert),
        ("maxn", maxn),
        ("remove", remove),
        ("sort", sort),
    ],
    constants: &[],
};

pub(super) const MATH: Library = Library {
    inherited: "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log \
                log10 max min mod modf pi pow rad sin sinh sqrt tan tanh",
    functions: &[("random", random), ("randomseed", randomseed)],
    constants: &[],
};

/// Charges for one pass over the first argument, then delegates.
pub(super) fn guard_string_read(lua: &mut Lua<'_>) -> FunctionResult {
    if let Value::Text(text) = lua.argument(1) {
        lua.spend(5 + text.len() / 2)?;
    }
    Ok(FunctionOutcome::Delegate)
}

/// Parses plain decimals, the common case in limiters, in Rust. The result is the same as Lua's,
/// but much faster.
fn tonumber(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() == 1
        && let Value::Text(text) = lua.argument(1)
        && text.len() <= DECIMAL_BYTES_MAX
        && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'-'))
        && let Some(number) = str::from_utf8(text).ok().and_then(|text| text.parse().ok())
    {
        return lua.return_value(Value::Number(number));
    }
    guard_string_read(lua)
}

fn tostring(lua: &mut Lua<'_>) -> FunctionResult {
    lua.spend(STEPS_PER_NUMBER)?;
    match lua.argument(1) {
        Value::Number(number) if number.is_finite() => {
            lua.return_value(Value::Text(format_general(number, LUA_DIGITS).as_bytes()))
        }
        _ => Ok(FunctionOutcome::Delegate),
    }
}

/// Delegates, substituting the real table if the first argument is a view.
fn guard_table_read(lua: &mut Lua<'_>) -> FunctionResult {
    Ok(if views::push_real_table(lua)? {
        FunctionOutcome::DelegateWith(1)
    } else {
        FunctionOutcome::Delegate
    })
}

/// Delegates, unless the first argument is a view.
fn guard_table_write(lua: &mut Lua<'_>) -> FunctionResult {
    if views::push_real_table(lua)? {
        return Err(lua.throw_text(READ_ONLY.as_bytes()));
    }
    Ok(FunctionOutcome::Delegate)
}

fn pairs(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument(1) != Value::Table {
        return Err(lua.type_error(1, "table"));
    }

    let is_view = views::push_real_table(lua)?;
    lua.push_registered(if is_view { registry::NEXT_OF_VIEW } else { registry::NEXT })?;
    lua.push_copy(1)?;
    lua.push(Value::Nil)?;
    Ok(FunctionOutcome::Values(3))
}

/// Replaces Lua's `unpack`, which overflows on a wide range (CVE-2025-46817).
fn unpack(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument(1) != Value::Table {
        return Err(lua.type_error(1, "table"));
    }

    let first = lua.integer_or(2, 1)? as i32;
    let last = lua.integer_or(3, lua.length(1) as i64)? as i32;
    let values = (i64::from(last) - i64::from(first) + 1).max(0);
    if values + i64::from(lua.argument_count()) > SLOTS_MAX {
        return fail("too many results to unpack");
    }

    lua.spend(2 * values as usize)?;
    for index in first..=last {
        lua.push_element(1, index)?;
    }
    lua.return_pushed()
}

/// Implements Redis's `pcall`, which unwraps the message of an error table. Budget errors are not
/// caught.
fn pcall(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() == 0 {
        return argument_error(1, "value expected");
    }

    lua.spend(lua.argument_count() as usize)?;
    lua.push(Value::Bool(true))?;
    for at in 1..=lua.argument_count() {
        lua.push_copy(at)?;
    }
    match lua.try_call(lua.argument_count() - 1) {
        Ok(()) => return lua.return_pushed(),
        Err(LuaError::Thrown) => {}
        Err(failure) => return Err(failure),
    }

    let mut error = lua.top();
    if lua.get(error) == Value::Table {
        let text = lua.push_field(error, "err")?;
        if matches!(lua.get(text), Value::Text(_) | Value::Number(_)) {
            error = text;
        }
    }
    lua.push(Value::Bool(false))?;
    lua.push_copy(error)?;
    Ok(FunctionOutcome::Values(2))
}

/// Implements `xpcall`. Unlike in Lua, the handler runs after the stack has unwound, as an ordinary
/// function that is subject to the budget.
fn xpcall(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() < 2 {
        return argument_error(2, "value expected");
    }

    lua.push(Value::Bool(true))?;
    lua.push_copy(1)?;
    match lua.try_call(0) {
        Ok(()) => return lua.return_pushed(),
        Err(LuaError::Thrown) => {}
        Err(failure) => return Err(failure),
    }

    let error = lua.top();
    lua.push(Value::Bool(false))?;
    let result = lua.push_copy(2)?;
    lua.push_copy(error)?;
    match lua.try_call(1) {
        Ok(()) => {
            // Keep only the handler's first result, or nil if it returned none.
            lua.push(Value::Nil)?;
            lua.truncate_from(result + 1);
        }
        Err(LuaError::Thrown) => {
            lua.truncate_from(result);
            lua.push(Value::Text(b"error in error handling"))?;
        }
        Err(failure) => return Err(failure),
    }
    Ok(FunctionOutcome::Values(2))
}

fn concat(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument(1) == Value::Table {
        let first = lua.integer_or(3, 1)? as i32;
        let last = lua.integer_or(4, lua.length(1) as i64)? as i32;
        for index in first..=last {
            let element = lua.push_element(1, index)?;
            let steps = match lua.get(element) {
                Value::Text(text) => Some(4 + text.len() / 4),
                Value::Number(_) => Some(2 * STEPS_PER_NUMBER),
                _ => None,
            };
            lua.truncate_from(element);
            let Some(steps) = steps else { break };
            lua.spend(steps)?;
        }
    }
    Ok(FunctionOutcome::Delegate)
}

fn insert(lua: &mut Lua<'_>) -> FunctionResult {
    guard_table_write(lua)?;
    if lua.argument_count() == 3 { guard_shift(lua) } else { Ok(FunctionOutcome::Delegate) }
}

fn remove(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument(2).is_nil() { Ok(FunctionOutcome::Delegate) } else { guard_shift(lua) }
}

fn maxn(lua: &mut Lua<'_>) -> FunctionResult {
    lua.spend(2 * lua.length(1))?;
    Ok(FunctionOutcome::Delegate)
}

/// Charges for the elements that an insertion or removal moves, then delegates. The position may be
/// far below 1.
fn guard_shift(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument(1) == Value::Table {
        let position = i64::from(lua.integer(2)? as i32);
        lua.spend((lua.length(1) as i64 - position).max(0) as usize * 2)?;
    }
    Ok(FunctionOutcome::Delegate)
}

/// Supplies a default comparison function, so that the call hook charges for each comparison.
fn sort(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument(1) != Value::Table || !lua.argument(2).is_nil() {
        return Ok(FunctionOutcome::Delegate);
    }
    lua.push(Value::Nil)?;
    lua.push_less()?;
    Ok(FunctionOutcome::DelegateWith(2))
}

/// Implements `math.random` with `lrand48`, as Redis does. A script that sets no seed gets a
/// different sequence on each run.
fn random(lua: &mut Lua<'_>) -> FunctionResult {
    let state = lua.settings().random.unwrap_or_else(|| RandomState::new().hash_one(()));
    let state = state.wrapping_mul(RAND48_FACTOR).wrapping_add(RAND48_ADDEND) & RAND48_MASK;
    lua.set_settings(ScriptSettings { random: Some(state), ..lua.settings() });
    let fraction = f64::from((state >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);

    let (low, high) = match lua.argument_count() {
        0 => return lua.return_value(Value::Number(fraction)),
        1 => (1, lua.integer(1)? as i32),
        2 => (lua.integer(1)? as i32, lua.integer(2)? as i32),
        _ => return fail("wrong number of arguments"),
    };
    if low > high {
        return argument_error(lua.argument_count(), "interval is empty");
    }

    let low = f64::from(low);
    let high = f64::from(high);
    lua.return_value(Value::Number((fraction * (high - low + 1.0)).floor() + low))
}

fn randomseed(lua: &mut Lua<'_>) -> FunctionResult {
    let state = u64::from(lua.integer(1)? as u32) << 16 | RAND48_SEED_LOW_BITS;
    lua.set_settings(ScriptSettings { random: Some(state), ..lua.settings() });
    Ok(FunctionOutcome::Values(0))
}
