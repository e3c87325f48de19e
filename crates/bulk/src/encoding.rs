//! Detects a file's encoding (UTF-8, UTF-16 or Windows-1252) and decodes it.

/// The characters for the bytes 0x80 to 0x9F, with `\0` for undefined bytes. Every other byte
/// equals its code point.
const WINDOWS_1252: &str = "€\0‚ƒ„…†‡ˆ‰Š‹Œ\0Ž\0\0‘’“”•–—˜™š›œ\0žŸ";

/// Western languages rarely have longer runs of non-ASCII bytes, so a longer run suggests another
/// encoding.
const NON_ASCII_RUN_MAX: usize = 2;

const SAVE_AS_HINT: &str = "save it as CSV UTF-8";

#[derive(Debug, thiserror::Error)]
pub(crate) enum EncodingError {
    #[error("the file is a workbook or an archive; {SAVE_AS_HINT}")]
    Workbook,
    #[error("the file is compressed; decompress it first")]
    Compressed,
    #[error("the file is UTF-32; {SAVE_AS_HINT}")]
    Utf32,
    #[error("line {line} is not UTF-8; {SAVE_AS_HINT}")]
    NotUtf8 { line: u64 },
    #[error("the file is UTF-16, but is corrupt or truncated")]
    InvalidUtf16,
}

#[derive(Debug)]
pub(crate) struct DecodedText {
    pub(crate) text: String,
    /// Set if the file was decoded as Windows-1252.
    pub(crate) first_non_utf8_line: Option<u64>,
}

/// Decodes a file's contents. A byte order mark is kept in the text.
pub(crate) fn decode(bytes: Vec<u8>) -> Result<DecodedText, EncodingError> {
    let text = match bytes[..] {
        // The magic numbers of ZIP (.xlsx) and of older Office files (.xls).
        [b'P', b'K', 3, 4, ..] | [0xD0, 0xCF, 0x11, 0xE0, ..] => {
            return Err(EncodingError::Workbook);
        }
        // The magic number of gzip.
        [0x1F, 0x8B, ..] => return Err(EncodingError::Compressed),
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => {
            return Err(EncodingError::Utf32);
        }
        // Without a byte order mark, UTF-16 is recognized by the zero bytes of two ASCII
        // characters.
        [0xFF, 0xFE, ..] | [1..=0x7F, 0, 1..=0x7F, 0, ..] => {
            decode_utf16(&bytes, u16::from_le_bytes)?
        }
        [0xFE, 0xFF, ..] | [0, 1..=0x7F, 0, 1..=0x7F, ..] => {
            decode_utf16(&bytes, u16::from_be_bytes)?
        }
        _ => match String::from_utf8(bytes) {
            Ok(text) => text,
            Err(error) => {
                let bytes = error.as_bytes();
                let valid = error.utf8_error().valid_up_to();
                let line = 1 + count_line_endings(&bytes[..valid]);
                let text = decode_windows_1252(bytes).filter(|_| bytes[..valid].is_ascii());
                let text = text.ok_or(EncodingError::NotUtf8 { line })?;
                return Ok(DecodedText { text, first_non_utf8_line: Some(line) });
            }
        },
    };
    Ok(DecodedText { text, first_non_utf8_line: None })
}

/// Counts LF, CRLF and lone CR as one line ending each.
pub(crate) fn count_line_endings(bytes: &[u8]) -> u64 {
    let ends = |&(at, byte): &(usize, &u8)| {
        *byte == b'\n' || (*byte == b'\r' && bytes.get(at + 1) != Some(&b'\n'))
    };
    bytes.iter().enumerate().filter(ends).count() as u64
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, []) = bytes.as_chunks() else { return Err(EncodingError::InvalidUtf16) };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.map_err(|_| EncodingError::InvalidUtf16)
}

/// Returns `None` if the bytes look like another code page, or are partly UTF-8.
fn decode_windows_1252(bytes: &[u8]) -> Option<String> {
    let is_other_encoding = |run: &[u8]| {
        run.len() > NON_ASCII_RUN_MAX || (!run.is_empty() && std::str::from_utf8(run).is_ok())
    };
    if bytes.split(u8::is_ascii).any(is_other_encoding) {
        return None;
    }
    bytes.iter().map(windows_1252_char).collect()
}

fn windows_1252_char(byte: &u8) -> Option<char> {
    match byte {
        0x80..=0x9F => WINDOWS_1252.chars().nth(usize::from(byte - 0x80)).filter(|c| *c != '\0'),
        _ => Some(char::from(*byte)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn western_text_is_read_in_each_encoding() {
        let text = "\u{feff}a\nMüller €Ÿ";
        let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [little, big, text.into()] {
            assert_eq!(decode(bytes).unwrap().text, text);
        }
        let guessed = decode(b"a\rM\xFCller \x80\x9F".into()).unwrap();
        assert_eq!((&*guessed.text, guessed.first_non_utf8_line), ("a\rMüller €Ÿ", Some(2)));
    }

    #[test]
    fn other_code_pages_and_mixed_files_are_refused() {
        for bytes in [&b"a\n\xC8\xE2\xE0\xED"[..], b"\xC3\xBC\nb\xFC", b"a\nb\xFCc\xC3\xBC"] {
            assert_eq!(
                decode(bytes.into()).unwrap_err().to_string(),
                "line 2 is not UTF-8; save it as CSV UTF-8"
            );
        }
    }
}
