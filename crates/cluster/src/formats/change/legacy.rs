//! The encoding of policy languages up to that of release 0.4.0, as bits in the first byte of a
//! change. No bits are left, so later languages get a separate byte.

/// The bit of each language, starting with language 1.
const BITS: [u8; 7] = [0, 0x80, 0x40, 0x20, 0x10, 0x08, 0x04];

/// The last language that has a bit.
pub(super) const LAST_LANGUAGE: u8 = BITS.len() as u8;

pub(super) fn decode_language(first: u8) -> u8 {
    let index = BITS.iter().rposition(|bit| first & bit != 0).unwrap_or(0);
    index as u8 + 1
}

pub(super) fn strip_language_bits(first: u8) -> u8 {
    BITS.iter().fold(first, |rest, bit| rest & !bit)
}
