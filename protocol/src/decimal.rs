//! Writes integers in decimal, eight digits at a time. Most header values are short integers, for
//! which copying from a formatter's buffer would take as long as the formatting.

use crate::codec::Writer;

const GROUP: u64 = 100_000_000;

const ASCII_ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);

/// Writes the digits of `value`, prefixed with their number as a `u16`.
#[inline]
pub(crate) fn write_decimal16(writer: &mut Writer<'_>, value: u64) {
    if value < GROUP {
        write_head(writer, value, 0);
    } else if value < GROUP * GROUP {
        write_head(writer, value / GROUP, 1);
        writer.u64(group_digits(value % GROUP) | ASCII_ZEROS);
    } else {
        core::hint::cold_path();
        write_head(writer, value / GROUP / GROUP, 2);
        writer.u64(group_digits(value / GROUP % GROUP) | ASCII_ZEROS);
        writer.u64(group_digits(value % GROUP) | ASCII_ZEROS);
    }
}

/// Writes the length of a number with `full_groups` after `head`, and `head` without leading zeros.
#[inline(always)]
fn write_head(writer: &mut Writer<'_>, head: u64, full_groups: usize) {
    let digits = group_digits(head);
    // The last digit is written even if it is 0.
    let leading_zeros = (digits | 1 << 56).trailing_zeros() as usize / 8;
    let head_bytes = 8 - leading_zeros;
    let mut field = [0; 10];
    field[..2].copy_from_slice(&((head_bytes + 8 * full_groups) as u16).to_le_bytes());
    field[2..].copy_from_slice(&((digits | ASCII_ZEROS) >> (8 * leading_zeros)).to_le_bytes());
    writer.prefix(field, 2 + head_bytes);
}

/// The four digits of each number below 10,000, one per byte, with the most significant first.
static FOUR_DIGITS: [[u8; 4]; 10_000] = {
    let mut table = [[0; 4]; 10_000];
    let mut n = 0;
    while n < table.len() {
        table[n] = [(n / 1000) as u8, (n / 100 % 10) as u8, (n / 10 % 10) as u8, (n % 10) as u8];
        n += 1;
    }
    table
};

/// Returns the eight digits of `group`, one per byte, with the most significant in the lowest byte.
#[inline]
fn group_digits(group: u64) -> u64 {
    let four = |n: u32| u64::from(u32::from_le_bytes(FOUR_DIGITS[n as usize]));
    four(group as u32 / 10_000) | four(group as u32 % 10_000) << 32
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
