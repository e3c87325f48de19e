//! Turns the bytes of a user's file into text. The encoding is never guessed, because a wrong guess
//! would silently change customers' names.

use std::io::{self, Read};
use std::str::FromStr;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The value of `--encoding`.
#[derive(Clone, Copy, Debug)]
pub struct Encoding(&'static encoding_rs::Encoding);

#[derive(Debug, thiserror::Error)]
#[error("expected an encoding such as utf-8, utf-16le, windows-1252 or shift_jis")]
pub struct UnknownEncoding;

impl FromStr for Encoding {
    type Err = UnknownEncoding;

    fn from_str(label: &str) -> Result<Self, UnknownEncoding> {
        let encoding = encoding_rs::Encoding::for_label_no_replacement(label.as_bytes());
        encoding.map(Self).ok_or(UnknownEncoding)
    }
}

impl Encoding {
    /// Reads all of `source` in the encoding of its byte order mark, or else in this encoding.
    ///
    /// Fails if the text has U+FFFD, which replaces invalid bytes, or NUL, which UTF-16 has when it
    /// is read in another encoding.
    pub fn decode(self, source: impl Read) -> io::Result<String> {
        let mut text = String::new();
        DecodeReaderBytesBuilder::new()
            .encoding(Some(self.0))
            .bom_override(true)
            .build(source)
            .read_to_string(&mut text)?;

        let Some(at) = text.find(['\0', char::REPLACEMENT_CHARACTER]) else { return Ok(text) };
        let line = 1 + count_line_endings(&text.as_bytes()[..at]);
        let found = if text[at..].starts_with('\0') {
            "a NUL character"
        } else {
            "invalid bytes or U+FFFD"
        };
        Err(io::Error::other(format!(
            "line {line} has {found}; save the file as UTF-8 text, or name its encoding with \
             --encoding, such as windows-1252, utf-16le or utf-16be"
        )))
    }
}

/// Counts LF, CRLF and lone CR as one line ending each.
pub(crate) fn count_line_endings(bytes: &[u8]) -> u64 {
    let ends = |&(at, byte): &(usize, &u8)| {
        *byte == b'\n' || (*byte == b'\r' && bytes.get(at + 1) != Some(&b'\n'))
    };
    bytes.iter().enumerate().filter(ends).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a\nMüller €😀";

    fn decode(label: &str, bytes: &[u8]) -> Result<String, String> {
        label.parse::<Encoding>().unwrap().decode(bytes).map_err(|error| error.to_string())
    }

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn a_byte_order_mark_takes_precedence_and_is_removed() {
        let marked = format!("\u{feff}{TEXT}");
        for bytes in
            [utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into()]
        {
            for label in ["utf-8", "utf-16le", "windows-1252"] {
                assert_eq!(decode(label, &bytes).unwrap(), TEXT, "{label}");
            }
        }
    }

    #[test]
    fn a_file_without_a_byte_order_mark_has_the_named_encoding() {
        for (label, bytes, text) in [
            ("utf-8", &b""[..], ""),
            ("UTF8", TEXT.as_bytes(), TEXT),
            ("utf-16le", &utf16(TEXT, u16::to_le_bytes), TEXT),
            ("utf-16be", &utf16(TEXT, u16::to_be_bytes), TEXT),
            ("windows-1252", b"M\xFCller \x80\x9F", "Müller €Ÿ"),
            ("Shift_JIS", b"\x93\x8C\x8B\x9E", "東京"),
        ] {
            assert_eq!(decode(label, bytes).unwrap(), text, "{label}");
        }
    }

    #[test]
    fn the_first_line_with_nul_or_an_invalid_byte_is_named() {
        let large = ["key,Müller\r\n".repeat(200_000).as_bytes(), b"key,M\xC3"].concat();
        for (bytes, start) in [
            (&b"a\rb\r\nM\xFCller\n\0"[..], "line 3 has invalid bytes"),
            (b"a\n\x93\x8C\x8B\x9E", "line 2 has invalid bytes"),
            ("a\n\u{fffd}".as_bytes(), "line 2 has invalid bytes or U+FFFD"),
            (b"\xEF\xBB\xBFa\n\xFC", "line 2 has invalid bytes"),
            (&large, "line 200001 has invalid bytes"),
            (&utf16(TEXT, u16::to_le_bytes), "line 1 has a NUL"),
            (&utf16(TEXT, u16::to_be_bytes), "line 1 has a NUL"),
            // Truncated UTF-16, a lone surrogate, and UTF-32.
            (b"\xFF\xFEa\0\n\0b", "line 2 has invalid bytes"),
            (b"\xFF\xFE\0\xD8a\0", "line 1 has invalid bytes"),
            (b"\xFF\xFE\0\0a\0\0\0", "line 1 has a NUL"),
        ] {
            let error = decode("utf-8", bytes).unwrap_err();
            assert!(error.starts_with(start) && error.contains("--encoding"), "{start}: {error}");
        }
    }

    #[test]
    fn an_unknown_label_is_refused() {
        // The standard decodes all of an ISO-2022-KR file as one U+FFFD.
        for label in ["", "ansi", "utf-32", "iso-2022-kr"] {
            assert!(label.parse::<Encoding>().is_err(), "{label}");
        }
    }
}
