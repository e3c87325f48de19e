//! Turns the bytes of a file into lines. It may be packed with gzip, be UTF-16, and end its lines with LF,
//! CRLF or CR.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::rc::Rc;

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

use super::ReadError;

/// The most bytes of a line.
pub(super) const LINE_BYTES_MAX: usize = 1 << 20;

/// Logs pack to about a twentieth of their size, and one line that is repeated to a three-hundredth.
pub(super) const RATIO_MAX: u64 = 100;

/// So many bytes may come of a file of any size.
const FREE_BYTES: u64 = 64 << 20;

const BUFFER_BYTES: usize = 128 << 10;

const GZIP: &[u8] = b"\x1f\x8b";

/// How zip, zstd, xz and bzip2 begin.
const OTHER_PACKERS: [&[u8]; 4] = [b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zX", b"BZh9"];

/// The lines of a file.
pub(super) struct Lines<'r> {
    text: BufReader<Box<dyn Read + 'r>>,
    line: Vec<u8>,
    count: u64,
    /// Whether the last line has ended with CR.
    is_after_return: bool,
    bytes_of_file: Rc<Cell<u64>>,
    bytes_of_text: u64,
}

struct Counted<R> {
    file: R,
    bytes: Rc<Cell<u64>>,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        self.bytes.set(self.bytes.get() + count as u64);
        Ok(count)
    }
}

/// The first four bytes, and a reader that still begins with them.
fn peek<'r>(mut reader: impl Read + 'r) -> io::Result<(Vec<u8>, Box<dyn Read + 'r>)> {
    let mut first = Vec::new();
    reader.by_ref().take(4).read_to_end(&mut first)?;
    Ok((first.clone(), Box::new(Cursor::new(first).chain(reader))))
}

impl<'r> Lines<'r> {
    pub(super) fn new(file: impl Read + 'r) -> Result<Self, ReadError> {
        let bytes_of_file = Rc::default();
        let (mut first, mut text) = peek(Counted { file, bytes: Rc::clone(&bytes_of_file) })?;
        if first.starts_with(GZIP) {
            (first, text) = peek(MultiGzDecoder::new(text))?;
        }
        if first.starts_with(GZIP) || OTHER_PACKERS.contains(&&*first) {
            return Err(ReadError::Packed);
        }
        // Without a mark, the zeros in two characters of ASCII give UTF-16 away.
        let mark: &[u8] = match first[..] {
            [1..=0x7F, 0, 1..=0x7F, 0] => b"\xff\xfe",
            [0, 1..=0x7F, 0, 1..=0x7F] => b"\xfe\xff",
            _ => b"",
        };
        let text = DecodeReaderBytesBuilder::new().utf8_passthru(true).build(mark.chain(text));
        let text = BufReader::with_capacity(BUFFER_BYTES, Box::new(text) as Box<dyn Read>);
        Ok(Self {
            text,
            line: Vec::new(),
            count: 0,
            is_after_return: false,
            bytes_of_file,
            bytes_of_text: 0,
        })
    }

    /// How many lines were read.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// The next line with its number.
    pub(super) fn next(&mut self) -> Result<Option<(u64, &[u8])>, ReadError> {
        self.line.clear();
        loop {
            let buffer = self.text.fill_buf()?;
            let Some(first) = buffer.first() else {
                if self.line.is_empty() {
                    return Ok(None);
                }
                break;
            };
            if std::mem::take(&mut self.is_after_return) && *first == b'\n' {
                self.text.consume(1);
                continue;
            }
            let end = memchr::memchr2(b'\n', b'\r', buffer);
            self.line.extend_from_slice(&buffer[..end.unwrap_or(buffer.len())]);
            self.is_after_return = end.is_some_and(|end| buffer[end] == b'\r');
            let bytes = end.map_or(buffer.len(), |end| end + 1);
            self.text.consume(bytes);
            if self.line.len() > LINE_BYTES_MAX {
                return Err(ReadError::LongLine(self.count + 1));
            }
            if end.is_some() {
                break;
            }
        }
        self.count += 1;
        self.bytes_of_text += self.line.len() as u64 + 1;
        if self.bytes_of_text > FREE_BYTES + RATIO_MAX * self.bytes_of_file.get() {
            return Err(ReadError::Endless);
        }
        // Files that were joined have marks in the middle, and one that was cut while open begins with zeros.
        let line = self.line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.line);
        let zeros = line.iter().take_while(|byte| **byte == 0).count();
        Ok(Some((self.count, &line[zeros..])))
    }
}
