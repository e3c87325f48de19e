//! Writes integers in decimal, eight digits at a time. Most header values are short integers, for
//! which copying from a formatter's buffer would take as long as the formatting.

use crate::codec::Writer;

const GROUP: u64 = 100_000_000;

const ASCII_ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);

/// Writes the digits of `value`, prefixed with their number as a `u16`.
#[inline(always)]
pub(crate) fn write_decimal16(writer: &mut Writer<'_>, value: u64) {
    let (head, full_groups) = match value {
        ..GROUP => (value, 0),
        _ if value < GROUP * GROUP => (value / GROUP, 1),
        _ => (value / GROUP / GROUP, 2),
    };

    let digits = group_digits(head);
    // The last digit is written even if it is 0.
    let leading_zeros = (digits | 1 << 56).trailing_zeros() as usize / 8;
    let head_bytes = 8 - leading_zeros;
    let mut field = [0; 10];
    field[..2].copy_from_slice(&((head_bytes + 8 * full_groups) as u16).to_le_bytes());
    field[2..].copy_from_slice(&((digits | ASCII_ZEROS) >> (8 * leading_zeros)).to_le_bytes());
    writer.prefix(field, 2 + head_bytes);

    if full_groups == 2 {
        writer.u64(group_digits(value / GROUP % GROUP) | ASCII_ZEROS);
    }
    if full_groups >= 1 {
        writer.u64(group_digits(value % GROUP) | ASCII_ZEROS);
    }
}

/// Returns the eight digits of `group`, one per byte, with the most significant in the lowest byte.
///
/// Each step splits all lanes of the word in half, and divides by multiplying with a reciprocal.
#[inline(always)]
fn group_digits(group: u64) -> u64 {
    let fours = (group / 10_000) | (group % 10_000) << 32;
    let hundreds = (fours * 10_486) >> 20 & 0x0000_007F_0000_007F;
    let twos = (fours - hundreds * 100) << 16 | hundreds;
    let tens = (twos * 103) >> 10 & 0x000F_000F_000F_000F;
    (twos - tens * 10) << 8 | tens
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn digits_equal_those_of_the_standard_library() {
        let powers = (0..20).map(|exponent| 10_u64.pow(exponent));
        let edges = powers.flat_map(|power| [power - 1, power, power + 1]).chain([u64::MAX]);
        let every_lane = (0..10_000).map(|four| four * 10_001);
        let scattered = (0..10_000_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (n % 64));

        for value in edges.chain(every_lane).chain(scattered) {
            let mut out = Vec::from([7]);
            write_decimal16(&mut Writer::bare(&mut out), value);
            let text = value.to_string();
            assert_eq!(out, [&[7, text.len() as u8, 0], text.as_bytes()].concat());
        }
    }
}
