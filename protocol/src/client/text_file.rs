//! Reads small text files, such as tokens, certificates and settings, however they were saved.
//!
//! Windows editors start UTF-8 with a byte order mark, and PowerShell's `>` writes UTF-16.

use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use std::fs::File;
use std::io::{Error, ErrorKind, Read, Result};
use std::path::Path;

const BYTES_MAX: u64 = 1 << 20;

const BOM: &[u8] = "\u{feff}".as_bytes();

/// Reads a UTF-8 or UTF-16 file, and removes byte order marks. Line endings are preserved.
///
/// # Errors
///
/// Fails if the file cannot be read, is larger than 1 MiB, or has another encoding.
pub fn read(path: impl AsRef<Path>) -> Result<String> {
    read_from(File::open(path)?)
}

/// Like [`read`], for another source such as standard input.
///
/// # Errors
///
/// As for [`read`].
pub fn read_from(source: impl Read) -> Result<String> {
    String::from_utf8(read_bytes(source)?).map_err(|_| not_text_error())
}

/// Like [`read_from`], but does not validate UTF-8, because comments in a PEM file may have any
/// encoding.
pub(super) fn read_bytes(source: impl Read) -> Result<Vec<u8>> {
    let mut bytes = vec![];
    if source.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
        return Err(Error::other(format!(
            "the file may have at most {BYTES_MAX} bytes, but has more"
        )));
    }

    let bytes = match bytes[..] {
        // UTF-32.
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => return Err(not_text_error()),
        // Without a byte order mark, UTF-16 is recognized by the zero bytes in two ASCII
        // characters.
        [0xFF, 0xFE, ..] | [1..=0x7F, 0, 1..=0x7F, 0, ..] => {
            String::from_utf16le(&bytes).map_err(|_| not_text_error())?.into_bytes()
        }
        [0xFE, 0xFF, ..] | [0, 1..=0x7F, 0, 1..=0x7F, ..] => {
            String::from_utf16be(&bytes).map_err(|_| not_text_error())?.into_bytes()
        }
        _ => bytes,
    };

    // Concatenated files, such as a CA bundle, can have a byte order mark at the start of any line.
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    Ok(lines.flat_map(strip_boms).copied().collect())
}

fn strip_boms(mut line: &[u8]) -> &[u8] {
    while let Some(rest) = line.strip_prefix(BOM) {
        line = rest;
    }
    line
}

fn not_text_error() -> Error {
    Error::new(ErrorKind::InvalidData, "the file is neither UTF-8 nor UTF-16: save it as UTF-8")
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_text_is_the_same_in_every_encoding(text in "[ -~]{2}[ -~\r\né€😀]{0,20}") {
            for saved in [text.clone(), format!("\u{feff}{text}")] {
                let little = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let big = saved.encode_utf16().flat_map(u16::to_be_bytes).collect();
                for bytes in [little, big, saved.into_bytes()] {
                    prop_assert_eq!(&read_from(&bytes[..]).unwrap(), &text);
                }
            }
        }
    }

    #[test]
    fn joined_files_lose_all_their_byte_order_marks() {
        let joined = "\u{feff}\u{feff}a\r\n\u{feff}b\u{feff}\n";
        assert_eq!(read_from(joined.as_bytes()).unwrap(), "a\r\nb\u{feff}\n");
    }

    #[test]
    fn other_encodings_are_refused() {
        for bytes in [&b"caf\xE9"[..], b"\xFF\xFEa", b"\xFF\xFE\0\xD8", b"\xFF\xFE\0\0a\0\0\0"] {
            assert!(read_from(bytes).unwrap_err().to_string().ends_with("save it as UTF-8"));
        }
    }
}
