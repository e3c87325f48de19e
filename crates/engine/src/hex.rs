//! Fixed-length hexadecimal, the text form of ids and hashes.

pub fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses exactly `2 * N` hexadecimal digits, in either case.
pub fn parse<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    if text.len() != 2 * N {
        return None;
    }

    let digit = |index: usize| char::from(text[index]).to_digit(16);
    let mut bytes = [0; N];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = (digit(2 * index)? * 16 + digit(2 * index + 1)?) as u8;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ids and hashes were read as numbers, so a `+` could stand for their first digit.
    #[test]
    fn only_the_right_number_of_digits_is_read() {
        assert_eq!(parse(b"0aF1"), Some([0x0a, 0xf1]));
        for wrong in ["+aF1", "0a+1", "aF1", "00aF1", "0aG1", "0aé", ""] {
            assert_eq!(parse::<2>(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
