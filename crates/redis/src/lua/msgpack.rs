//! The `cmsgpack` library: MessagePack `pack` and `unpack`, compatible with Redis.

use super::arguments::{FunctionResult, argument_error, fail, truncated};
use super::library::Library;
use super::machine::{Lua, LuaError, Slot, Value};

/// Tables that are nested deeper are packed as nil, as in Redis.
const PACKED_DEPTH_MAX: usize = 16;

const UNPACKED_DEPTH_MAX: usize = 200;

// The cost of packing and of unpacking one value.
const PACK_STEPS: usize = 2;
const UNPACK_STEPS: usize = 4;

// Tags, named as in the MessagePack specification. A `FIX` tag carries a small number in its low
// bits.
const FIXMAP: u8 = 0x80;
const FIXARRAY: u8 = 0x90;
const FIXSTR: u8 = 0xa0;
const NIL: u8 = 0xc0;
const FALSE: u8 = 0xc2;
const TRUE: u8 = 0xc3;
const FLOAT_32: u8 = 0xca;
const FLOAT_64: u8 = 0xcb;
const UINT_8: u8 = 0xcc;
const UINT_16: u8 = 0xcd;
const UINT_32: u8 = 0xce;
const UINT_64: u8 = 0xcf;
const INT_8: u8 = 0xd0;
const INT_16: u8 = 0xd1;
const INT_32: u8 = 0xd2;
const INT_64: u8 = 0xd3;
const STR_8: u8 = 0xd9;
const STR_16: u8 = 0xda;
const STR_32: u8 = 0xdb;
const ARRAY_16: u8 = 0xdc;
const ARRAY_32: u8 = 0xdd;
const MAP_16: u8 = 0xde;
const MAP_32: u8 = 0xdf;
const NEGATIVE_FIXINT: u8 = 0xe0;

pub(super) const CMSGPACK: Library =
    Library { inherited: "", functions: &[("pack", pack), ("unpack", unpack)], constants: &[] };

fn pack(lua: &mut Lua<'_>) -> FunctionResult {
    if lua.argument_count() == 0 {
        return argument_error(0, "MessagePack pack needs input.");
    }
    let mut out = Vec::new();
    for at in 1..=lua.argument_count() {
        write(lua, at, 0, &mut out)?;
    }
    lua.return_value(Value::Text(&out))
}

fn write(lua: &mut Lua<'_>, at: Slot, depth: usize, out: &mut Vec<u8>) -> Result<(), LuaError> {
    let head = match lua.get(at) {
        Value::Table if depth < PACKED_DEPTH_MAX => return write_table(lua, at, depth + 1, out),
        Value::Text(text) => {
            write_header(lua, string_header(text.len() as u64), out)?;
            return lua.append(out, text);
        }
        Value::Number(number) if truncated(number) as f64 == number => {
            integer_header(truncated(number))
        }
        Value::Number(number) if f64::from(number as f32) == number => {
            Header { tag: FLOAT_32, number: (number as f32).to_bits().into(), bytes: 4 }
        }
        Value::Number(number) => Header { tag: FLOAT_64, number: number.to_bits(), bytes: 8 },
        Value::Bool(value) => Header::tag_only(if value { TRUE } else { FALSE }),
        _ => Header::tag_only(NIL),
    };
    write_header(lua, head, out)
}

/// A tag, followed by the low `bytes` bytes of `number` in big-endian order.
#[derive(Clone, Copy)]
struct Header {
    tag: u8,
    number: u64,
    bytes: usize,
}

impl Header {
    fn tag_only(tag: u8) -> Self {
        Self { tag, number: 0, bytes: 0 }
    }
}

fn write_header(lua: &Lua<'_>, head: Header, out: &mut Vec<u8>) -> Result<(), LuaError> {
    out.push(head.tag);
    lua.spend(PACK_STEPS)?;
    lua.append(out, &head.number.to_be_bytes()[size_of::<u64>() - head.bytes..])
}

fn string_header(length: u64) -> Header {
    match length {
        0..32 => Header::tag_only(FIXSTR | length as u8),
        32..0x100 => Header { tag: STR_8, number: length, bytes: 1 },
        0x100..0x1_0000 => Header { tag: STR_16, number: length, bytes: 2 },
        _ => Header { tag: STR_32, number: length, bytes: 4 },
    }
}

fn integer_header(number: i64) -> Header {
    let (tag, bytes) = match number {
        -32..0x80 => (number as u8, 0),
        0x80..0x100 => (UINT_8, 1),
        0x100..0x1_0000 => (UINT_16, 2),
        0x1_0000..0x1_0000_0000 => (UINT_32, 4),
        0x1_0000_0000.. => (UINT_64, 8),
        -0x80..-32 => (INT_8, 1),
        -0x8000..-0x80 => (INT_16, 2),
        -0x8000_0000..-0x8000 => (INT_32, 4),
        _ => (INT_64, 8),
    };
    Header { tag, number: number as u64, bytes }
}

/// Writes `table` as an array if its keys are 1 to n, and otherwise as a map.
fn write_table(
    lua: &mut Lua<'_>,
    table: Slot,
    depth: usize,
    out: &mut Vec<u8>,
) -> Result<(), LuaError> {
    let (count, largest_key) = lua.count_keys(table)?;
    let is_array = largest_key == count as f64;
    let head = match count {
        0..16 => Header::tag_only(count as u8 | if is_array { FIXARRAY } else { FIXMAP }),
        16..0x1_0000 => {
            Header { tag: if is_array { ARRAY_16 } else { MAP_16 }, number: count, bytes: 2 }
        }
        _ => Header { tag: if is_array { ARRAY_32 } else { MAP_32 }, number: count, bytes: 4 },
    };
    write_header(lua, head, out)?;

    if !is_array {
        return lua.for_each_entry(table, |lua, key| {
            write(lua, key, depth, out)?;
            write(lua, key + 1, depth, out)
        });
    }
    for index in 1..=count as i32 {
        let element = lua.push_element(table, index)?;
        write(lua, element, depth, out)?;
        lua.truncate_from(element);
    }
    Ok(())
}

fn unpack(lua: &mut Lua<'_>) -> FunctionResult {
    let mut input = lua.text(1)?;
    while !input.is_empty() {
        read(lua, &mut input, 0)?;
    }
    lua.return_pushed()
}

fn read_bytes<'a>(input: &mut &'a [u8], bytes: u64) -> Result<&'a [u8], LuaError> {
    input.split_off(..bytes as usize).map_or_else(|| fail("Missing bytes in input."), Ok)
}

fn read_number(input: &mut &[u8], bytes: u64) -> Result<u64, LuaError> {
    Ok(read_bytes(input, bytes)?.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)))
}

/// Decodes and pushes one value.
fn read(lua: &mut Lua<'_>, input: &mut &[u8], depth: usize) -> Result<(), LuaError> {
    lua.spend(UNPACK_STEPS)?;
    if depth > UNPACKED_DEPTH_MAX {
        return fail("Too many nested data structures in input.");
    }

    let tag = read_number(input, 1)? as u8;
    // The bits of a number, or the length of a string, array or map.
    let number = match tag {
        FIXMAP..FIXARRAY => (tag - FIXMAP).into(),
        FIXARRAY..FIXSTR => (tag - FIXARRAY).into(),
        FIXSTR..NIL => (tag - FIXSTR).into(),
        UINT_8 | INT_8 | STR_8 => read_number(input, 1)?,
        UINT_16 | INT_16 | STR_16 | ARRAY_16 | MAP_16 => read_number(input, 2)?,
        UINT_32 | INT_32 | FLOAT_32 | STR_32 | ARRAY_32 | MAP_32 => read_number(input, 4)?,
        UINT_64 | INT_64 | FLOAT_64 => read_number(input, 8)?,
        _ => 0,
    };

    let value = match tag {
        0..FIXMAP | NEGATIVE_FIXINT.. => Value::Number((tag as i8).into()),
        NIL => Value::Nil,
        FALSE | TRUE => Value::Bool(tag == TRUE),
        FLOAT_32 => Value::Number(f32::from_bits(number as u32).into()),
        FLOAT_64 => Value::Number(f64::from_bits(number)),
        INT_8 => Value::Number((number as i8).into()),
        INT_16 => Value::Number((number as i16).into()),
        INT_32 => Value::Number((number as i32).into()),
        INT_64 | UINT_8..=UINT_64 => Value::Number(number as i64 as f64),
        FIXSTR..NIL | STR_8..=STR_32 => Value::Text(read_bytes(input, number)?),
        FIXMAP..FIXSTR | ARRAY_16..=MAP_32 => {
            let table = lua.push(Value::Table)?;
            let is_map = matches!(tag, FIXMAP..FIXARRAY | MAP_16 | MAP_32);
            for index in 1..=number {
                if is_map {
                    read(lua, input, depth + 1)?;
                } else {
                    lua.push(Value::Number(index as f64))?;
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
