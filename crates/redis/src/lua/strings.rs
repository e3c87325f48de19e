//! The `string` library. Pattern functions and `rep` are reimplemented so that the budget can
//! interrupt them. Other expensive functions are charged before they delegate to Lua.

use std::ops::Range;

use crate::number_text::{LUA_DIGITS, format_general};

use super::arguments::{FunctionResult, STEPS_PER_NUMBER, argument_error, before_nul, fail};
use super::base::guard_string_read;
use super::library::Library;
use super::machine::{FunctionOutcome, Lua, LuaError, Slot, Value};
use super::matcher::{Capture, MatchError, Matcher};
use super::meter::BYTES_PER_STEP;

pub(super) const STRING: Library = Library {
    inherited: "char len sub",
    functions: &[
        ("byte", byte),
        ("find", find),
        ("format", format),
        ("gfind", gmatch),
        ("gmatch", gmatch),
        ("gsub", gsub),
        ("lower", guard_string_read),
        ("match", first_match),
        ("rep", rep),
        ("reverse", guard_string_read),
        ("upper", guard_string_read),
    ],
    constants: &[],
};

// Indexes into the state table of a `gmatch` iterator.
const STATE_TEXT: i32 = 1;
const STATE_PATTERN: i32 = 2;
const STATE_OFFSET: i32 = 3;

/// The replacement argument of `gsub`.
const REPLACEMENT: Slot = 3;

struct Match<'a> {
    text: &'a [u8],
    range: Range<usize>,
    captures: Vec<Capture>,
}

impl<'a> Match<'a> {
    /// Returns the first match that begins at an offset in `starts`.
    fn search(
        lua: &Lua<'_>,
        text: &'a [u8],
        pattern: &[u8],
        starts: Range<usize>,
    ) -> Result<Option<Self>, LuaError> {
        let spend = |steps| lua.spend(steps).is_ok();
        let mut matcher = Matcher::new(text, &spend);
        for start in starts {
            match matcher.match_at(start, pattern) {
                Ok(None) => {}
                Ok(Some(end)) => {
                    return Ok(Some(Self { text, range: start..end, captures: matcher.captures }));
                }
                Err(MatchError::Invalid(message)) => return fail(message),
                Err(MatchError::OverBudget) => return Err(LuaError::OverBudget),
            }
        }
        Ok(None)
    }

    /// Returns where the next search begins. Advances by one byte after an empty match.
    fn next_start(&self) -> usize {
        self.range.end.max(self.range.start + 1)
    }

    /// Returns a capture by its 0-based index. If there are no captures, index 0 is the whole
    /// match.
    fn capture(&self, index: usize) -> Result<Value<'a>, LuaError> {
        match self.captures.get(index) {
            Some(&Capture::Text(start, end)) => Ok(Value::Text(&self.text[start..end])),
            Some(&Capture::Position(at)) => Ok(Value::Number(at as f64 + 1.0)),
            Some(Capture::Open(_)) => fail("unfinished capture"),
            None if index == 0 => Ok(Value::Text(&self.text[self.range.clone()])),
            None => fail("invalid capture index"),
        }
    }

    fn push_captures_or_match(&self, lua: &Lua<'_>) -> Result<Slot, LuaError> {
        self.push_captures(lua, self.captures.len().max(1))
    }

    /// Pushes the first `count` captures and returns `count`.
    fn push_captures(&self, lua: &Lua<'_>, count: usize) -> Result<Slot, LuaError> {
        for index in 0..count {
            lua.push(self.capture(index)?)?;
        }
        Ok(count as Slot)
    }
}

/// Returns the pattern argument, which ends at a NUL byte in Lua 5.1.
fn pattern<'a>(lua: &Lua<'a>) -> Result<&'a [u8], LuaError> {
    let pattern = lua.text(2)?;
    lua.spend(pattern.len() / 4)?;
    Ok(before_nul(pattern))
}

/// Searches the first argument from offset `from`, honouring a leading `^`.
fn search<'a>(lua: &Lua<'a>, pattern: &[u8], from: usize) -> Result<Option<Match<'a>>, LuaError> {
    let text = lua.text(1)?;
    match pattern.strip_prefix(b"^") {
        Some(pattern) => Match::search(lua, text, pattern, from..from + 1),
        None => Match::search(lua, text, pattern, from..text.len() + 1),
    }
}

/// Converts the optional start position to an offset into `text`. The position counts from 1, or
/// from the end if it is negative.
fn start(lua: &Lua<'_>, text: &[u8]) -> Result<usize, LuaError> {
    let position = lua.integer_or(3, 1)?;
    let length = text.len() as i64;
    let offset = if position < 0 { position + length } else { position - 1 };
    Ok(offset.clamp(0, length) as usize)
}

fn find(lua: &mut Lua<'_>) -> FunctionResult {
    let text = lua.text(1)?;
    let pattern = pattern(lua)?;
    let from = start(lua, text)?;

    let is_plain =
        lua.argument(4).is_truthy() || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte));
    let found = if is_plain {
        find_plain(lua, text, lua.text(2)?, from)?
    } else {
        search(lua, pattern, from)?
    };

    let Some(found) = found else { return lua.return_value(Value::Nil) };
    lua.push(Value::Number(found.range.start as f64 + 1.0))?;
    lua.push(Value::Number(found.range.end as f64))?;
    found.push_captures(lua, found.captures.len())?;
    lua.return_pushed()
}

fn find_plain<'a>(
    lua: &Lua<'_>,
    text: &'a [u8],
    part: &[u8],
    from: usize,
) -> Result<Option<Match<'a>>, LuaError> {
    for at in from..(text.len() + 1).saturating_sub(part.len()) {
        if at % BYTES_PER_STEP == 0 {
            lua.spend(2)?;
        }
        if part.first().is_none_or(|&first| first == text[at]) {
            lua.spend(1 + part.len() / BYTES_PER_STEP)?;
            if text[at..].starts_with(part) {
                return Ok(Some(Match { text, range: at..at + part.len(), captures: Vec::new() }));
            }
        }
    }
    Ok(None)
}

fn first_match(lua: &mut Lua<'_>) -> FunctionResult {
    let text = lua.text(1)?;
    let pattern = pattern(lua)?;
    match search(lua, pattern, start(lua, text)?)? {
        Some(found) => found.push_captures_or_match(lua).map(FunctionOutcome::Values),
        None => lua.return_value(Value::Nil),
    }
}

fn gmatch(lua: &mut Lua<'_>) -> FunctionResult {
    let _ = lua.text(1)?;
    let pattern = pattern(lua)?;

    let upvalues = lua.push_array(3)?;
    lua.push_copy(1)?;
    lua.push(Value::Text(pattern))?;
    lua.push(Value::Number(0.0))?;
    for index in [STATE_OFFSET, STATE_PATTERN, STATE_TEXT] {
        lua.set_element(upvalues, index)?;
    }
    lua.make_closure(next_match)?;
    Ok(FunctionOutcome::Values(1))
}

/// Advances a `gmatch` iterator.
fn next_match(lua: &mut Lua<'_>) -> FunctionResult {
    let upvalues = lua.push_upvalue()?;
    let field = |index| lua.push_element(upvalues, index).map(|slot| lua.get(slot));
    let text = field(STATE_TEXT)?;
    let pattern = field(STATE_PATTERN)?;
    let from = field(STATE_OFFSET)?;
    let Value::Text(text) = text else { return Ok(FunctionOutcome::Values(0)) };
    let Value::Text(pattern) = pattern else { return Ok(FunctionOutcome::Values(0)) };
    let Value::Number(from) = from else {
        return Ok(FunctionOutcome::Values(0));
    };

    let Some(found) = Match::search(lua, text, pattern, from as usize..text.len() + 1)? else {
        return Ok(FunctionOutcome::Values(0));
    };
    let values = found.push_captures_or_match(lua)?;
    lua.push(Value::Number(found.next_start() as f64))?;
    lua.set_element(upvalues, STATE_OFFSET)?;
    Ok(FunctionOutcome::Values(values))
}

fn gsub(lua: &mut Lua<'_>) -> FunctionResult {
    let text = lua.text(1)?;
    let pattern = pattern(lua)?;
    let mut count_max = lua.integer_or(4, text.len() as i64 + 1)? as i32;
    if !matches!(
        lua.argument(REPLACEMENT),
        Value::Number(_) | Value::Text(_) | Value::Table | Value::Function
    ) {
        return argument_error(REPLACEMENT, "string/function/table expected");
    }
    if pattern.starts_with(b"^") {
        count_max = count_max.min(1);
    }

    let mut out = Vec::new();
    let mut counted_bytes = 0;
    let mut copied = 0;
    let mut from = 0;
    let mut count = 0;
    while count < count_max
        && from <= text.len()
        && let Some(found) = search(lua, pattern, from)?
    {
        lua.append(&mut out, &text[copied..found.range.start])?;
        if matches!(lua.argument(REPLACEMENT), Value::Table | Value::Function) {
            // The script runs next and may start another buffer, so `out` must count against the
            // memory limit.
            lua.charge_external(out.capacity() - counted_bytes)?;
            counted_bytes = out.capacity();
            replace_by_script(lua, &found, &mut out)?;
        } else {
            replace_by_template(lua, &found, &mut out)?;
        }

        copied = found.range.end;
        from = found.next_start();
        count += 1;
    }

    lua.meter().release_external(counted_bytes);
    lua.append(&mut out, &text[copied..])?;
    lua.push(Value::Text(&out))?;
    lua.push(Value::Number(count.into()))?;
    Ok(FunctionOutcome::Values(2))
}

fn replace_by_template(
    lua: &Lua<'_>,
    found: &Match<'_>,
    out: &mut Vec<u8>,
) -> Result<(), LuaError> {
    let mut template = lua.text(REPLACEMENT)?;
    lua.spend(template.len() / 4)?;
    while let Some(at) = template.iter().position(|&byte| byte == b'%') {
        lua.append(out, &template[..at])?;
        match template.get(at + 1).copied().unwrap_or(0) {
            b'0' => lua.append(out, &found.text[found.range.clone()])?,
            digit @ b'1'..=b'9' => append_value(lua, out, found.capture((digit - b'1').into())?)?,
            other => lua.append(out, &[other])?,
        }
        template = template.get(at + 2..).unwrap_or_default();
    }
    lua.append(out, template)
}

/// Appends the replacement from a table or function. A nil or false result keeps the match.
fn replace_by_script(
    lua: &mut Lua<'_>,
    found: &Match<'_>,
    out: &mut Vec<u8>,
) -> Result<(), LuaError> {
    let result = lua.top() + 1;
    if lua.argument(REPLACEMENT) == Value::Table {
        lua.push_index()?;
        lua.push_copy(REPLACEMENT)?;
        lua.push(found.capture(0)?)?;
        lua.call(2, 1)?;
    } else {
        lua.push_copy(REPLACEMENT)?;
        let captures = found.push_captures_or_match(lua)?;
        lua.call(captures, 1)?;
    }

    match lua.get(result) {
        value if value.is_truthy() => append_value(lua, out, value)?,
        _ => lua.append(out, &found.text[found.range.clone()])?,
    }
    lua.truncate_from(result);
    Ok(())
}

fn append_value(lua: &Lua<'_>, out: &mut Vec<u8>, value: Value<'_>) -> Result<(), LuaError> {
    match value {
        Value::Text(text) => lua.append(out, text),
        Value::Number(number) => {
            lua.spend(STEPS_PER_NUMBER)?;
            lua.append(out, format_general(number, LUA_DIGITS).as_bytes())
        }
        _ => fail(&format!("invalid replacement value (a {})", value.type_name())),
    }
}

/// Replaces Lua's `string.rep`, which would loop up to 2^31 times for an empty string without being
/// charged.
fn rep(lua: &mut Lua<'_>) -> FunctionResult {
    let text = lua.text(1)?;
    let times = (lua.integer(2)? as i32).max(0) as usize;
    lua.charge_buffer(text.len().saturating_mul(times).saturating_mul(2))?;
    lua.return_value(Value::Text(&text.repeat(if text.is_empty() { 0 } else { times })))
}

fn byte(lua: &mut Lua<'_>) -> FunctionResult {
    if let Value::Text(text) = lua.argument(1)
        && !lua.argument(3).is_nil()
    {
        let first = lua.to_integer(2);
        let last = lua.to_integer(3);
        let range =
            if (first < 0) == (last < 0) { last.abs_diff(first) as usize } else { usize::MAX };
        lua.spend(range.min(text.len()))?;
    }
    Ok(FunctionOutcome::Delegate)
}

fn format(lua: &mut Lua<'_>) -> FunctionResult {
    for at in 1..=lua.argument_count() {
        lua.spend(match lua.argument(at) {
            Value::Text(text) => 10 + text.len() / 4,
            // `%f` prints every digit of a large number.
            Value::Number(number) if number.abs() > 1e20 => 20 * STEPS_PER_NUMBER,
            _ => STEPS_PER_NUMBER,
        })?;
    }
    Ok(FunctionOutcome::Delegate)
}
