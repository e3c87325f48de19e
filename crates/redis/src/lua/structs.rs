//! The `struct` library, which packs and unpacks binary records. Sizes are those of 64-bit Linux.
//!
//! A format has one letter per field. In `struct.pack(">HB", 258, 3)`, `>` selects big-endian
//! order, and `H` and `B` are unsigned integers of two bytes and one byte. The result is the bytes
//! 1, 2, 3.

use super::arguments::{FunctionResult, argument_error, before_nul, fail, truncated};
use super::library::Library;
use super::machine::{Lua, LuaError, Value};

const INTEGER_BYTES_MAX: usize = 32;

pub(super) const STRUCT: Library = Library {
    inherited: "",
    functions: &[("pack", pack), ("unpack", unpack), ("size", size)],
    constants: &[],
};

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// `cN`: a string of N bytes. `c0` packs the whole string, and unpacks as many bytes as the
    /// previous value says.
    Fixed,
    /// `s`: a NUL-terminated string.
    Terminated,
}

/// A parser for format strings.
struct Format<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

struct Field {
    kind: Kind,
    size: usize,
    /// Alignment bytes before the field.
    padding: usize,
}

impl<'a> Format<'a> {
    fn from_args(lua: &Lua<'a>) -> Result<Self, LuaError> {
        let text = lua.text(1)?;
        lua.spend(3 * text.len())?;
        Ok(Self { rest: before_nul(text), is_big_endian: false, alignment: 1 })
    }

    /// Parses the next field, and aligns it for the data offset `offset`.
    fn next_field(&mut self, offset: usize) -> Result<Option<Field>, LuaError> {
        while let Some(&letter) = self.rest.split_off_first() {
            let integer = if letter.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match letter {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.read_number_or(4)? {
                    size @ ..=INTEGER_BYTES_MAX => (integer, size),
                    size => {
                        let max_bytes = INTEGER_BYTES_MAX;
                        return fail(&format!(
                            "integral size {size} is larger than limit of {max_bytes}"
                        ));
                    }
                },
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => (Kind::Fixed, self.read_number_or(1)?),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.set_option(letter)?;
                    continue;
                }
            };

            // A field is aligned to the smaller of its size and the format's alignment.
            let mask = if kind == Kind::Fixed { 0 } else { size.clamp(1, self.alignment) - 1 };
            let padding = (mask + 1 - (offset & mask)) & mask;
            return Ok(Some(Field { kind, size, padding }));
        }
        Ok(None)
    }

    fn set_option(&mut self, letter: u8) -> Result<(), LuaError> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => match self.read_number_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return fail(&format!("alignment {other} is not a power of 2")),
            },
            _ => {
                return argument_error(
                    1,
                    &format!("invalid format option '{}'", char::from(letter)),
                );
            }
        }
        Ok(())
    }

    fn read_number_or(&mut self, default: usize) -> Result<usize, LuaError> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let next = |sum: i32, digit: &u8| sum.checked_mul(10)?.checked_add((digit - b'0').into());
        match self.rest.split_off(..digits).unwrap_or_default().iter().try_fold(0, next) {
            _ if digits == 0 => Ok(default),
            Some(number) => Ok(number as usize),
            None => fail("integral size overflow"),
        }
    }

    /// Converts between little-endian and the format's byte order.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

fn pack(lua: &mut Lua<'_>) -> FunctionResult {
    let mut format = Format::from_args(lua)?;
    let mut out = Vec::new();
    let mut at = 1;
    while let Some(Field { kind, size, padding }) = format.next_field(out.len())? {
        let mut bytes = [0; INTEGER_BYTES_MAX];
        lua.append(&mut out, &bytes[..padding])?;
        if kind != Kind::Padding {
            at += 1;
        }
        // Redis reports the first missing argument as nil.
        if kind != Kind::Padding && at > lua.argument_count() {
            let expected =
                if matches!(kind, Kind::Fixed | Kind::Terminated) { "string" } else { "number" };
            return argument_error(at, &format!("{expected} expected, got nil"));
        }

        let bits = match kind {
            Kind::Fixed | Kind::Terminated => {
                let text = lua.text(at)?;
                let length = if size == 0 { text.len() } else { size };
                let Some(text) = text.get(..length) else {
                    return argument_error(at + 1, "string too short");
                };
                lua.append(&mut out, text)?;
                if kind == Kind::Terminated {
                    out.push(0);
                }
                continue;
            }
            Kind::Padding => 0,
            Kind::Float if size == 4 => (lua.number(at)? as f32).to_bits().into(),
            Kind::Float => lua.number(at)?.to_bits(),
            Kind::Signed | Kind::Unsigned => match lua.number(at)? {
                number if number >= u64::MAX as f64 => 0,
                number if number >= 0.0 => number as u64,
                number => truncated(number) as u64,
            },
        };

        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        format.reorder(&mut bytes[..size]);
        lua.append(&mut out, &bytes[..size])?;
    }
    lua.return_value(Value::Text(&out))
}

/// Implements `struct.unpack(format, data, start)`, which returns the values and the position after
/// them.
fn unpack(lua: &mut Lua<'_>) -> FunctionResult {
    let mut format = Format::from_args(lua)?;
    let data = lua.text(2)?;
    let Some(mut offset) = (lua.integer_or(3, 1)? as usize).checked_sub(1) else {
        return argument_error(3, "offset must be 1 or greater");
    };

    while let Some(Field { kind, mut size, padding }) = format.next_field(offset)? {
        offset = offset.saturating_add(padding);
        if kind == Kind::Fixed && size == 0 {
            let last = lua.top();
            let Some(number) = lua.to_number(last).filter(|_| last > lua.argument_count()) else {
                return fail("format 'c0' needs a previous size");
            };
            size = truncated(number) as usize;
            lua.truncate_from(last);
        }

        let Some((bytes, rest)) = data.get(offset..).and_then(|rest| rest.split_at_checked(size))
        else {
            return argument_error(2, "data string too short");
        };
        match kind {
            Kind::Padding => {}
            Kind::Fixed => _ = lua.push(Value::Text(bytes))?,
            Kind::Terminated => {
                let text = before_nul(rest);
                lua.spend(text.len() / 8)?;
                if text.len() == rest.len() {
                    return fail("unfinished string in data");
                }
                lua.push(Value::Text(text))?;
                size = text.len() + 1;
            }
            _ => _ = lua.push(Value::Number(unpack_number(&format, kind, bytes)))?,
        }
        offset += size;
    }

    lua.push(Value::Number(offset as f64 + 1.0))?;
    lua.return_pushed()
}

fn unpack_number(format: &Format<'_>, kind: Kind, bytes: &[u8]) -> f64 {
    let mut all = [0; INTEGER_BYTES_MAX];
    all[..bytes.len()].copy_from_slice(bytes);
    format.reorder(&mut all[..bytes.len()]);

    let bits = u64::from_le_bytes(core::array::from_fn(|at| all[at]));
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match kind {
        Kind::Float if bytes.len() == 4 => f32::from_bits(bits as u32).into(),
        Kind::Float => f64::from_bits(bits),
        Kind::Signed => ((bits << unused) as i64 >> unused) as f64,
        _ => bits as f64,
    }
}

fn size(lua: &mut Lua<'_>) -> FunctionResult {
    let mut format = Format::from_args(lua)?;
    let mut total = 0;
    while let Some(Field { kind, size, padding }) = format.next_field(total)? {
        match (kind, size) {
            (Kind::Terminated, _) => return argument_error(1, "option 's' has no fixed size"),
            (Kind::Fixed, 0) => return argument_error(1, "option 'c0' has no fixed size"),
            _ => total += padding + size,
        }
    }
    lua.return_value(Value::Number(total as f64))
}
