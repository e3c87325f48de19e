//! The fields of stored records, in little-endian order. Readers take a field from the front of
//! their bytes, and return `None` if it is not there.

use alloc::vec::Vec;

use crate::key::Key;

/// Stands for a number that is not there.
pub(crate) const NONE: u32 = u32::MAX;

pub(crate) fn put_key(key: Key, out: &mut Vec<u8>) {
    out.extend_from_slice(key.words().map(u64::to_le_bytes).as_flattened());
}

pub(crate) fn put_numbers(numbers: &[u32], out: &mut Vec<u8>) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

pub(crate) fn put_words(words: &[u64], out: &mut Vec<u8>) {
    for word in words {
        out.extend_from_slice(&word.to_le_bytes());
    }
}

pub(crate) fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

pub(crate) fn take_flag(bytes: &mut &[u8]) -> Option<bool> {
    match take(bytes)? {
        [0] => Some(false),
        [1] => Some(true),
        _ => None,
    }
}

pub(crate) fn take_number(bytes: &mut &[u8]) -> Option<u32> {
    take(bytes).map(u32::from_le_bytes)
}

pub(crate) fn take_word(bytes: &mut &[u8]) -> Option<u64> {
    take(bytes).map(u64::from_le_bytes)
}

pub(crate) fn take_optional(bytes: &mut &[u8]) -> Option<Option<u32>> {
    take_number(bytes).map(|number| (number != NONE).then_some(number))
}

pub(crate) fn take_key(bytes: &mut &[u8]) -> Option<Key> {
    Some(Key::from_words([take_word(bytes)?, take_word(bytes)?]))
}

/// Takes a count, and then that many items.
pub(crate) fn take_list<T>(
    bytes: &mut &[u8],
    take_item: impl Fn(&mut &[u8]) -> Option<T>,
) -> Option<Vec<T>> {
    (0..take_number(bytes)?).map(|_| take_item(bytes)).collect()
}
