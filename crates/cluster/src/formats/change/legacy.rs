//! The policy languages up to that of 0.4.0 are bits in the first byte of a change.
//! No bit is left, so later ones have a byte of their own. Pure.

/// The bit of each language, from language 1 on.
const BITS: [u8; 7] = [0, 0x80, 0x40, 0x20, 0x10, 0x08, 0x04];

/// The last language that has a bit.
pub(super) const LAST_LANGUAGE: u8 = BITS.len() as u8;

/// The bit of a language, if it has one.
pub(super) fn language_bit(language: u8) -> Option<u8> {
    BITS.get(usize::from(language.checked_sub(1)?)).copied()
}

/// The language that a first byte states.
pub(super) fn decode_language(first: u8) -> u8 {
    let index = BITS.iter().rposition(|bit| first & bit != 0).unwrap_or(0);
    index as u8 + 1
}

/// What a first byte says besides the language.
pub(super) fn strip_language_bits(first: u8) -> u8 {
    BITS.iter().fold(first, |rest, bit| rest & !bit)
}
