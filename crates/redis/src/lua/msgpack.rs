//! The library `cmsgpack`: values to MessagePack, and back.

use super::arguments::{Returned, fail, refuse, truncated};
use super::globals::Library;
use super::machine::{Failure, Lua, Slot, Value};

/// As in Redis, a table that lies deeper is packed as nil.
const PACKED_DEPTH_MAX: usize = 16;

/// Input that is nested more deeply is an error.
const UNPACKED_DEPTH_MAX: usize = 200;

pub(super) const CMSGPACK: Library =
    Library { unchanged: "", functions: &[("pack", pack), ("unpack", unpack)], constants: &[] };

fn pack(lua: &mut Lua<'_>) -> Returned {
    if lua.arguments() == 0 {
        return refuse(0, "MessagePack pack needs input.");
    }
    let mut out = Vec::new();
    (1..=lua.arguments()).try_for_each(|at| write(lua, at, 0, &mut out))?;
    lua.give(Value::Text(&out))
}

fn write(lua: &mut Lua<'_>, at: Slot, depth: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
    let (tag, bits, bytes) = match lua.get(at) {
        Value::Table if depth < PACKED_DEPTH_MAX => return write_table(lua, at, depth + 1, out),
        Value::Text(text) => {
            let length = text.len() as u64;
            let head = match length {
                0..32 => (0xa0 | length as u8, 0, 0),
                32..0x100 => (0xd9, length, 1),
                0x100..0x1_0000 => (0xda, length, 2),
                _ => (0xdb, length, 4),
            };
            return write_head(lua, head, out).and_then(|()| lua.append(out, text));
        }
        Value::Number(number) if truncated(number) as f64 == number => integer(truncated(number)),
        Value::Number(number) if f64::from(number as f32) == number => {
            (0xca, (number as f32).to_bits().into(), 4)
        }
        Value::Number(number) => (0xcb, number.to_bits(), 8),
        Value::Bool(value) => (0xc2 | u8::from(value), 0, 0),
        _ => (0xc0, 0, 0),
    };
    write_head(lua, (tag, bits, bytes), out)
}

/// A tag, and a number with its size.
type Head = (u8, u64, usize);

fn write_head(lua: &Lua<'_>, (tag, bits, bytes): Head, out: &mut Vec<u8>) -> Result<(), Failure> {
    out.push(tag);
    lua.spend(2)?;
    lua.append(out, &bits.to_be_bytes()[8 - bytes..])
}

fn integer(number: i64) -> Head {
    let (tag, bytes) = match number {
        -32..0x80 => (number as u8, 0),
        0x80..0x100 => (0xcc, 1),
        0x100..0x1_0000 => (0xcd, 2),
        0x1_0000..0x1_0000_0000 => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..-32 => (0xd0, 1),
        -0x8000..-0x80 => (0xd1, 2),
        -0x8000_0000..-0x8000 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    (tag, number as u64, bytes)
}

/// A table is an array if its keys are 1 to n.
fn write_table(
    lua: &mut Lua<'_>,
    table: Slot,
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<(), Failure> {
    let (count, last) = lua.count_keys(table)?;
    let is_array = last == count as f64;
    let (short, long) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
    let head = match count {
        0..16 => (short | count as u8, 0, 0),
        16..0x1_0000 => (long, count, 2),
        _ => (long + 1, count, 4),
    };
    write_head(lua, head, out)?;
    if !is_array {
        return lua
            .each(table, |lua, key| (key..=key + 1).try_for_each(|at| write(lua, at, depth, out)));
    }
    for index in 1..=count as i32 {
        let element = lua.push_element(table, index)?;
        write(lua, element, depth, out)?;
        lua.drop_from(element);
    }
    Ok(())
}

fn unpack(lua: &mut Lua<'_>) -> Returned {
    let mut input = lua.text(1)?;
    while !input.is_empty() {
        read(lua, &mut input, 0)?;
    }
    lua.give_pushed()
}

fn take<'a>(input: &mut &'a [u8], bytes: u64) -> Result<&'a [u8], Failure> {
    input.split_off(..bytes as usize).map_or_else(|| fail("Missing bytes in input."), Ok)
}

fn take_number(input: &mut &[u8], bytes: u64) -> Result<u64, Failure> {
    Ok(take(input, bytes)?.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)))
}

/// Pushes the next value.
fn read(lua: &mut Lua<'_>, input: &mut &[u8], depth: usize) -> Result<(), Failure> {
    lua.spend(4)?;
    if depth > UNPACKED_DEPTH_MAX {
        return fail("Too many nested data structures in input.");
    }
    let tag = take_number(input, 1)?;
    let number = match tag {
        0x80..0xa0 => tag & 15,
        0xa0..0xc0 => tag & 31,
        0xca..=0xcb => take_number(input, 4 << (tag & 1))?,
        0xcc..=0xd3 => take_number(input, 1 << (tag & 3))?,
        0xd9..=0xdb => take_number(input, 1 << (tag - 0xd9))?,
        0xdc..=0xdf => take_number(input, 2 << (tag & 1))?,
        _ => tag,
    };
    let value = match tag {
        0..0x80 | 0xe0.. => Value::Number((tag as i8).into()),
        0xc0 => Value::Nil,
        0xc2 | 0xc3 => Value::Bool(tag == 0xc3),
        0xca => Value::Number(f32::from_bits(number as u32).into()),
        0xcb => Value::Number(f64::from_bits(number)),
        0xcc..=0xcf => Value::Number(number as i64 as f64),
        0xd0..=0xd3 => {
            let unused = 64 - (8 << (tag & 3));
            Value::Number(((number << unused) as i64 >> unused) as f64)
        }
        0xa0..0xc0 | 0xd9..=0xdb => Value::Text(take(input, number)?),
        0x80..0xa0 | 0xdc..=0xdf => {
            let table = lua.push(Value::Table)?;
            for index in 1..=number {
                match tag {
                    0x80..0x90 | 0xde | 0xdf => read(lua, input, depth + 1)?,
                    _ => _ = lua.push(Value::Number(index as f64))?,
                }
                read(lua, input, depth + 1)?;
                lua.set(table)?;
            }
            return Ok(());
        }
        _ => return fail("Bad data format in input."),
    };
    lua.push(value).map(drop)
}
