//! Lua's base, table and math libraries. Most functions are Lua's own. A guard before one counts
//! its steps, or keeps it from a shared table.

use std::hash::{BuildHasher, RandomState};

use super::arguments::{Returned, STEPS_PER_NUMBER, fail, refuse};
use super::globals::{self, Library, READ_ONLY};
use super::machine::{Failure, Lua, Outcome, Value};
use super::settings::Settings;
use crate::reply::general;

/// The most values on the stack of a function of Lua's library.
const SLOTS_MAX: i64 = 8_000;

/// A longer number is left to Lua.
const DECIMAL_BYTES_MAX: usize = 32;

pub(super) const BASE: Library = Library {
    unchanged: "_VERSION assert error getmetatable ipairs rawequal select type",
    functions: &[
        ("next", reads_table),
        ("pairs", pairs),
        ("pcall", pcall),
        ("rawget", reads_table),
        ("rawset", writes_table),
        ("setmetatable", writes_table),
        ("tonumber", tonumber),
        ("tostring", tostring),
        ("unpack", unpack),
        ("xpcall", xpcall),
    ],
    constants: &[],
};

pub(super) const TABLE: Library = Library {
    unchanged: "foreach foreachi getn setn",
    functions: &[
        ("concat", concat),
        ("insert", insert),
        ("maxn", |lua| lua.spend(2 * lua.length(1)).map(|()| Outcome::Original)),
        (
            "remove",
            |lua| if lua.argument(2).is_nil() { Ok(Outcome::Original) } else { shifts(lua) },
        ),
        ("sort", sort),
    ],
    constants: &[],
};

pub(super) const MATH: Library = Library {
    unchanged: "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log \
                log10 max min mod modf pi pow rad sin sinh sqrt tan tanh",
    functions: &[("random", random), ("randomseed", randomseed)],
    constants: &[],
};

/// Guards a function that works through a string byte by byte.
pub(super) fn reads_text(lua: &mut Lua<'_>) -> Returned {
    if let Value::Text(text) = lua.argument(1) {
        lua.spend(5 + text.len() / 2)?;
    }
    Ok(Outcome::Original)
}

/// Limiters mostly read plain decimals. Rust gives the same number for those, and much sooner.
fn tonumber(lua: &mut Lua<'_>) -> Returned {
    if lua.arguments() == 1
        && let Value::Text(text) = lua.argument(1)
        && text.len() <= DECIMAL_BYTES_MAX
        && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b'-'))
        && let Some(number) = str::from_utf8(text).ok().and_then(|text| text.parse().ok())
    {
        return lua.give(Value::Number(number));
    }
    reads_text(lua)
}

fn tostring(lua: &mut Lua<'_>) -> Returned {
    lua.spend(STEPS_PER_NUMBER)?;
    match lua.argument(1) {
        Value::Number(number) if number.is_finite() => {
            lua.give(Value::Text(general(number, 14).as_bytes()))
        }
        _ => Ok(Outcome::Original),
    }
}

fn reads_table(lua: &mut Lua<'_>) -> Returned {
    Ok(if globals::push_real_table(lua)? { Outcome::OriginalWith(1) } else { Outcome::Original })
}

fn writes_table(lua: &mut Lua<'_>) -> Returned {
    if globals::push_real_table(lua)? {
        return Err(lua.throw_text(READ_ONLY.as_bytes()));
    }
    Ok(Outcome::Original)
}

fn pairs(lua: &mut Lua<'_>) -> Returned {
    if lua.argument(1) != Value::Table {
        return Err(lua.expected(1, "table"));
    }
    let is_view = globals::push_real_table(lua)?;
    lua.push_kept(if is_view { globals::NEXT_OF_VIEW } else { globals::NEXT })?;
    lua.push_copy(1)?;
    lua.push(Value::Nil).map(|_| Outcome::Values(3))
}

/// Lua's own overflows with a wide range (CVE-2025-46817).
fn unpack(lua: &mut Lua<'_>) -> Returned {
    if lua.argument(1) != Value::Table {
        return Err(lua.expected(1, "table"));
    }
    let first = lua.integer_or(2, 1)? as i32;
    let last = lua.integer_or(3, lua.length(1) as i64)? as i32;
    let values = (i64::from(last) - i64::from(first) + 1).max(0);
    if values + i64::from(lua.arguments()) > SLOTS_MAX {
        return fail("too many results to unpack");
    }
    lua.spend(2 * values as usize)?;
    (first..=last).try_for_each(|index| lua.push_element(1, index).map(drop))?;
    lua.give_pushed()
}

/// As in Redis, the error of a command comes as its text.
fn pcall(lua: &mut Lua<'_>) -> Returned {
    if lua.arguments() == 0 {
        return refuse(1, "value expected");
    }
    lua.spend(lua.arguments() as usize)?;
    lua.push(Value::Bool(true))?;
    (1..=lua.arguments()).try_for_each(|at| lua.push_copy(at).map(drop))?;
    match lua.try_call(lua.arguments() - 1) {
        Err(Failure::Thrown) => {}
        other => return other.and_then(|()| lua.give_pushed()),
    }
    let mut error = lua.top();
    if lua.get(error) == Value::Table {
        let text = lua.push_field(error, "err")?;
        if matches!(lua.get(text), Value::Text(_) | Value::Number(_)) {
            error = text;
        }
    }
    lua.push(Value::Bool(false))?;
    lua.push_copy(error).map(|_| Outcome::Values(2))
}

/// The handler runs after the stack is unwound, as an ordinary function within the budget.
fn xpcall(lua: &mut Lua<'_>) -> Returned {
    if lua.arguments() < 2 {
        return refuse(2, "value expected");
    }
    lua.push(Value::Bool(true))?;
    lua.push_copy(1)?;
    match lua.try_call(0) {
        Err(Failure::Thrown) => {}
        other => return other.and_then(|()| lua.give_pushed()),
    }
    let error = lua.top();
    lua.push(Value::Bool(false))?;
    let result = lua.push_copy(2)?;
    lua.push_copy(error)?;
    match lua.try_call(1) {
        Ok(()) => lua.push(Value::Nil).map(|_| lua.drop_from(result + 1))?,
        Err(Failure::Thrown) => {
            lua.drop_from(result);
            lua.push(Value::Text(b"error in error handling"))?;
        }
        Err(failure) => return Err(failure),
    }
    Ok(Outcome::Values(2))
}

fn concat(lua: &mut Lua<'_>) -> Returned {
    if lua.argument(1) == Value::Table {
        let first = lua.integer_or(3, 1)? as i32;
        for index in first..=lua.integer_or(4, lua.length(1) as i64)? as i32 {
            let element = lua.push_element(1, index)?;
            let steps = match lua.get(element) {
                Value::Text(text) => Some(4 + text.len() / 4),
                Value::Number(_) => Some(2 * STEPS_PER_NUMBER),
                _ => None,
            };
            lua.drop_from(element);
            let Some(steps) = steps else { break };
            lua.spend(steps)?;
        }
    }
    Ok(Outcome::Original)
}

fn insert(lua: &mut Lua<'_>) -> Returned {
    writes_table(lua)?;
    if lua.arguments() == 3 { shifts(lua) } else { Ok(Outcome::Original) }
}

/// Guards a function that moves all elements after a position. That may be far below 1.
fn shifts(lua: &mut Lua<'_>) -> Returned {
    if lua.argument(1) == Value::Table {
        let position = i64::from(lua.integer(2)? as i32);
        lua.spend((lua.length(1) as i64 - position).max(0) as usize * 2)?;
    }
    Ok(Outcome::Original)
}

/// Each comparison becomes a call, since calls are counted.
fn sort(lua: &mut Lua<'_>) -> Returned {
    if lua.argument(1) != Value::Table || !lua.argument(2).is_nil() {
        return Ok(Outcome::Original);
    }
    lua.push(Value::Nil)?;
    lua.push_less().map(|_| Outcome::OriginalWith(2))
}

/// POSIX's `lrand48`, which Redis uses. A script that sets no seed gets other numbers each time.
fn random(lua: &mut Lua<'_>) -> Returned {
    let state = lua.settings().random.unwrap_or_else(|| RandomState::new().hash_one(()));
    let state = state.wrapping_mul(0x5_DEEC_E66D).wrapping_add(11) & ((1 << 48) - 1);
    lua.set_settings(Settings { random: Some(state), ..lua.settings() });
    let fraction = f64::from((state >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);
    let (least, most) = match lua.arguments() {
        0 => return lua.give(Value::Number(fraction)),
        1 => (1, lua.integer(1)? as i32),
        2 => (lua.integer(1)? as i32, lua.integer(2)? as i32),
        _ => return fail("wrong number of arguments"),
    };
    if least > most {
        return refuse(lua.arguments(), "interval is empty");
    }
    let least = f64::from(least);
    let most = f64::from(most);
    lua.give(Value::Number((fraction * (most - least + 1.0)).floor() + least))
}

fn randomseed(lua: &mut Lua<'_>) -> Returned {
    let state = u64::from(lua.integer(1)? as u32) << 16 | 0x330E;
    lua.set_settings(Settings { random: Some(state), ..lua.settings() });
    Ok(Outcome::Values(0))
}
