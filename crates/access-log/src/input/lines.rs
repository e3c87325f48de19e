//! Splits a file into numbered lines, after decompressing it and converting UTF-16 to UTF-8. In a
//! JSON document, each record counts as a line.

use std::io::{self, Read};
use std::ops::Range;

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::error::{LINE_BYTES_MAX, ReadError};

use super::compression::{SizeLimit, decompress, peek};
use super::documents::{self, JsonPosition, TextSegment};

const CHUNK_BYTES: usize = 128 << 10;

/// The minimum that a line counts towards the size limit, since even an empty line takes time to
/// process.
const COUNTED_BYTES_MIN: usize = 32;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

const TAR_HEADER_BYTES: usize = 512;
const TAR_MAGIC: &[u8] = b"\0ustar";
const TAR_MAGIC_OFFSET: usize = 256;
const TAR_TYPE_OFFSET: usize = 156;

pub(crate) struct NumberedLine {
    pub(crate) number: u64,
    pub(crate) text: Vec<u8>,
}

pub(crate) struct Lines<'r> {
    text: Box<dyn Read + 'r>,
    buffer: Vec<u8>,
    /// The offset of the first unconsumed byte in `buffer`.
    position: usize,
    /// Whether `buffer` holds all of the remaining text.
    is_eof: bool,
    /// The line number at `position`, starting at 1.
    number: u64,
    /// `None` if the file is split at line breaks.
    json_position: Option<JsonPosition>,
    size_limit: SizeLimit,
    counted_bytes: u64,
}

impl<'r> Lines<'r> {
    pub(crate) fn new(file: impl Read + 'r) -> Result<Self, ReadError> {
        let (content, size_limit) = decompress(file)?;
        let (first_bytes, content) = peek(content)?;

        // UTF-16 without a byte order mark is recognized by the zero bytes in two ASCII characters.
        let bom: &[u8] = match first_bytes[..] {
            [1..=0x7F, 0, 1..=0x7F, 0] => b"\xff\xfe",
            [0, 1..=0x7F, 0, 1..=0x7F] => b"\xfe\xff",
            _ => b"",
        };
        let mut decoder = DecodeReaderBytesBuilder::new();
        let text = decoder.utf8_passthru(true).strip_bom(true).build(bom.chain(content));

        let mut lines = Self {
            text: Box::new(text),
            buffer: Vec::new(),
            position: 0,
            is_eof: false,
            number: 1,
            json_position: None,
            size_limit,
            counted_bytes: 0,
        };
        lines.read_chunk()?;
        lines.json_position =
            documents::needs_bracket_splitting(&lines.buffer).then(JsonPosition::default);
        Ok(lines)
    }

    /// Returns the current line number if a JSON array is open. At the end of the file, this
    /// indicates truncation.
    pub(crate) fn line_in_unclosed_array(&self) -> Option<u64> {
        self.json_position.as_ref().is_some_and(JsonPosition::is_in_array).then_some(self.number)
    }

    /// Returns the next line's number and text, without the line break.
    pub(crate) fn next(&mut self) -> Result<Option<(u64, &[u8])>, ReadError> {
        let Some((number, range)) = self.next_range()? else { return Ok(None) };
        if range.len() > LINE_BYTES_MAX {
            return Err(ReadError::LineTooLong(number));
        }
        Ok(Some((number, trim_padding(&self.buffer[range]))))
    }

    fn next_range(&mut self) -> Result<Option<(u64, Range<usize>)>, ReadError> {
        loop {
            let rest = &self.buffer[self.position..];
            let text_segment = match &mut self.json_position {
                Some(json_position) => json_position.next_segment(rest),
                None => first_line(rest),
            };
            let text_segment = match text_segment {
                Some(text_segment) => text_segment,
                None if self.is_eof && rest.is_empty() => return Ok(None),
                None if self.is_eof => TextSegment::record(rest),
                None if rest.len() > LINE_BYTES_MAX => {
                    return Err(ReadError::LineTooLong(self.number));
                }
                None => {
                    self.read_chunk()?;
                    continue;
                }
            };

            let number = self.number;
            let start = self.position;
            self.number += text_segment.newline_count;
            self.position += text_segment.bytes;
            self.counted_bytes += text_segment.bytes.max(COUNTED_BYTES_MIN) as u64;
            self.size_limit.check(self.counted_bytes)?;

            if let Some(record_bytes) = text_segment.record_bytes {
                return Ok(Some((number, start..start + record_bytes)));
            }
        }
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        self.buffer.drain(..self.position);
        self.position = 0;

        self.buffer.reserve(CHUNK_BYTES);
        let count = self.text.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut self.buffer)?;
        self.is_eof = count < CHUNK_BYTES;
        Ok(())
    }
}

/// Splits at LF, CR or CRLF. Returns `None` if more input is needed.
fn first_line(text: &[u8]) -> Option<TextSegment> {
    let end = memchr::memchr2(b'\n', b'\r', text)?;
    let is_crlf = text[end] == b'\r' && *text.get(end + 1)? == b'\n';
    Some(TextSegment {
        bytes: end + 1 + usize::from(is_crlf),
        record_bytes: Some(end),
        newline_count: 1,
    })
}

/// Removes leading byte order marks, NUL bytes and tar headers.
///
/// Concatenated files have byte order marks in the middle, and a file that was truncated while open
/// starts with NULs. In a tar archive, NULs and a header precede each member's first line.
fn trim_padding(mut line: &[u8]) -> &[u8] {
    loop {
        line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
        line = &line[line.iter().take_while(|byte| **byte == 0).count()..];
        match line.split_at_checked(TAR_HEADER_BYTES) {
            Some((header, rest)) if header[TAR_MAGIC_OFFSET..].starts_with(TAR_MAGIC) => {
                let is_about_next_file = header[TAR_TYPE_OFFSET] == b'x';
                line = if is_about_next_file { b"" } else { rest };
            }
            _ => return line,
        }
    }
}
