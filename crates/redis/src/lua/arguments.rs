//! Safe helpers for library functions: argument checks, results, and charging the budget for
//! buffers. The counterpart of Lua's `lauxlib`.

use super::machine::{FunctionOutcome, Lua, LuaError, Slot, Value};
use super::meter::BYTES_PER_STEP;

pub(super) type FunctionResult = Result<FunctionOutcome, LuaError>;

/// The cost of formatting a number as text.
pub(super) const STEPS_PER_NUMBER: usize = 30;

const QUOTED_BYTES_MAX: usize = 64 << 10;

impl Value<'_> {
    pub(super) fn type_name(self) -> &'static str {
        match self {
            Self::Absent => "no value",
            Self::Nil => "nil",
            Self::Bool(_) => "boolean",
            Self::Number(_) => "number",
            Self::Text(_) => "string",
            Self::Table => "table",
            Self::Function => "function",
            Self::Null => "userdata",
        }
    }

    pub(super) fn is_nil(self) -> bool {
        matches!(self, Self::Absent | Self::Nil)
    }

    pub(super) fn is_truthy(self) -> bool {
        !self.is_nil() && self != Self::Bool(false)
    }
}

impl<'a> Lua<'a> {
    /// Returns the number of keys in `table` and the largest key. The largest key is infinite
    /// unless all keys are positive integers.
    pub(super) fn count_keys(&mut self, table: Slot) -> Result<(u64, f64), LuaError> {
        let mut count = 0;
        let mut last = 0.0_f64;
        self.for_each_entry(table, |lua, key| {
            count += 1;
            last = match lua.get(key) {
                Value::Number(index) if index >= 1.0 && index.fract() == 0.0 => last.max(index),
                _ => f64::INFINITY,
            };
            Ok(())
        })?;
        Ok((count, last))
    }

    pub(super) fn type_error(&self, at: Slot, kind: &str) -> LuaError {
        LuaError::Argument(at, format!("{kind} expected, got {}", self.argument(at).type_name()))
    }

    /// Returns a string argument. A number is converted in place, as by `luaL_checklstring`.
    pub(super) fn text(&self, at: Slot) -> Result<&'a [u8], LuaError> {
        match self.argument(at) {
            Value::Text(text) => Ok(text),
            Value::Number(_) => {
                self.spend(STEPS_PER_NUMBER)?;
                self.convert_to_text(at);
                self.text(at)
            }
            _ => Err(self.type_error(at, "string")),
        }
    }

    /// Returns a number argument, parsing it if it is a string.
    pub(super) fn number(&self, at: Slot) -> Result<f64, LuaError> {
        let number = match self.argument(at) {
            Value::Number(number) => Some(number),
            Value::Text(text) => {
                self.spend(text.len())?;
                self.to_number(at)
            }
            _ => None,
        };
        number.ok_or_else(|| self.type_error(at, "number"))
    }

    pub(super) fn integer(&self, at: Slot) -> Result<i64, LuaError> {
        self.number(at)?;
        Ok(self.to_integer(at))
    }

    pub(super) fn integer_or(&self, at: Slot, default: i64) -> Result<i64, LuaError> {
        if self.argument(at).is_nil() { Ok(default) } else { self.integer(at) }
    }

    pub(super) fn return_value(&self, value: Value<'_>) -> FunctionResult {
        self.push(value).map(|_| FunctionOutcome::Values(1))
    }

    /// Returns everything above the arguments as the function's results.
    pub(super) fn return_pushed(&self) -> FunctionResult {
        Ok(FunctionOutcome::Values(self.top() - self.argument_count()))
    }

    /// Pushes `table[name]`, ignoring metamethods.
    pub(super) fn push_field(&mut self, table: Slot, name: &str) -> Result<Slot, LuaError> {
        self.push(Value::Text(name.as_bytes()))?;
        self.get_raw(table)
    }

    pub(super) fn set_field(
        &mut self,
        table: Slot,
        name: &str,
        value: Value<'_>,
    ) -> Result<(), LuaError> {
        self.push(Value::Text(name.as_bytes()))?;
        self.push(value)?;
        self.set(table)
    }

    pub(super) fn set_field_from_slot(
        &mut self,
        table: Slot,
        name: &str,
        source: Slot,
    ) -> Result<(), LuaError> {
        self.push(Value::Text(name.as_bytes()))?;
        self.push_copy(source)?;
        self.set(table)
    }

    /// Charges for a temporary Rust buffer of `bytes`. Call this before allocating the buffer.
    pub(super) fn charge_buffer(&self, bytes: usize) -> Result<(), LuaError> {
        self.meter().check_capacity(bytes);
        self.spend(1 + bytes / BYTES_PER_STEP)
    }

    /// Charges for memory outside Lua's heap that counts against the limit until it is released or
    /// the script ends.
    pub(super) fn charge_external(&self, bytes: usize) -> Result<(), LuaError> {
        self.meter().charge_external(bytes);
        self.spend(1 + bytes / BYTES_PER_STEP)
    }

    /// Appends `bytes` to `out`. The memory check allows for a capacity of twice the length.
    pub(super) fn append(&self, out: &mut Vec<u8>, bytes: &[u8]) -> Result<(), LuaError> {
        self.meter().check_capacity(2 * (out.len() + bytes.len()));
        self.spend(1 + bytes.len() / BYTES_PER_STEP)?;
        out.extend_from_slice(bytes);
        Ok(())
    }
}

/// Returns an error that Lua prefixes with the script's line.
pub(super) fn fail<T>(message: &str) -> Result<T, LuaError> {
    Err(LuaError::Message(message.to_owned()))
}

pub(super) fn argument_error<T>(at: Slot, message: &str) -> Result<T, LuaError> {
    Err(LuaError::Argument(at, message.to_owned()))
}

/// Returns `text` up to its first NUL byte, which is what C code would see.
pub(super) fn before_nul(text: &[u8]) -> &[u8] {
    text.split(|&byte| byte == 0).next().unwrap_or_default()
}

/// Converts `text` to a string of bounded length for an error message.
pub(super) fn quoted(text: &[u8]) -> String {
    String::from_utf8_lossy(before_nul(&text[..text.len().min(QUOTED_BYTES_MAX)])).into_owned()
}

/// Casts `number` as C does on x86-64, where NaN and out-of-range values become `i64::MIN`.
pub(super) fn truncated(number: f64) -> i64 {
    if number.abs() < -(i64::MIN as f64) { number as i64 } else { i64::MIN }
}
