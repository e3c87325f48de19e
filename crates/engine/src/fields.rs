//! Little-endian encoding of the fields of the engine's binary formats.
//!
//! Each `read_*` function advances its input, and returns `None` if the input is truncated or
//! invalid.

use alloc::vec::Vec;

use crate::key::Key;

/// The encoding of an absent `u32`.
pub(crate) const NONE: u32 = u32::MAX;

pub(crate) fn put_key(key: Key, out: &mut Vec<u8>) {
    out.extend_from_slice(key.to_words().map(u64::to_le_bytes).as_flattened());
}

pub(crate) fn put_u32s(numbers: &[u32], out: &mut Vec<u8>) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

pub(crate) fn put_u64s(words: &[u64], out: &mut Vec<u8>) {
    for word in words {
        out.extend_from_slice(&word.to_le_bytes());
    }
}

pub(crate) fn read_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

pub(crate) fn read_bool(bytes: &mut &[u8]) -> Option<bool> {
    match read_array(bytes)? {
        [0] => Some(false),
        [1] => Some(true),
        _ => None,
    }
}

pub(crate) fn read_u32(bytes: &mut &[u8]) -> Option<u32> {
    read_array(bytes).map(u32::from_le_bytes)
}

pub(crate) fn read_u64(bytes: &mut &[u8]) -> Option<u64> {
    read_array(bytes).map(u64::from_le_bytes)
}

pub(crate) fn read_optional_u32(bytes: &mut &[u8]) -> Option<Option<u32>> {
    read_u32(bytes).map(|number| (number != NONE).then_some(number))
}

pub(crate) fn read_key(bytes: &mut &[u8]) -> Option<Key> {
    Some(Key::from_words([read_u64(bytes)?, read_u64(bytes)?]))
}

/// Reads a `u32` count, and then that many items.
pub(crate) fn read_list<T>(
    bytes: &mut &[u8],
    read_item: impl Fn(&mut &[u8]) -> Option<T>,
) -> Option<Vec<T>> {
    (0..read_u32(bytes)?).map(|_| read_item(bytes)).collect()
}
