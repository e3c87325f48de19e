//! Parses RESP commands. No I/O.
//!
//! Client libraries send arrays of bulk strings. Terminal users and some load generators send
//! *inline* commands, which are words on one line.
//!
//! An incomplete command gives `Ok(None)`, and is parsed again from its start when more input
//! arrives.

use core::ops::Range;

use super::{ARGUMENTS_MAX, COMMAND_BYTES_MAX, WORDS_MAX};

const CRLF_BYTES: usize = 2;

const BELL: u8 = 7;
const BACKSPACE: u8 = 8;

/// The maximum number of characters in a length, including its sign.
const LENGTH_BYTES_MAX: usize = 20;

/// A part of a long `DEL` ends once it reaches this size.
const PART_BYTES: usize = 64 << 10;

/// The maximum number of words in a `DEL` that is run in parts.
const DELETION_WORDS_MAX: i64 = 1 << 24;

/// The encoded length of `UNLINK`, the longer of the two names that delete keys.
const NAME_BYTES_MAX: usize = 12;

/// The most recently parsed command. Its buffers are reused.
#[derive(Default)]
pub(super) struct RedisCommand {
    /// The position of each argument: in `words` if `is_inline`, otherwise in the input.
    ranges: Vec<Range<usize>>,
    is_inline: bool,
    /// The unescaped arguments of an inline command, or the arguments of a part of a long `DEL`.
    words: Vec<u8>,
}

/// A framing error. The connection must be closed, because the start of the next command is
/// unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProtocolError {
    InvalidCount,
    InvalidLength,
    ExpectedBulk(u8),
    LineTooLong,
    MissingCrlf,
    CommandTooLong,
    /// A quote in an inline command is not closed, or closes in the middle of a word.
    UnbalancedQuotes,
}

impl ProtocolError {
    /// Returns the error text, which matches Redis where Redis has the same error.
    pub(super) fn message(self) -> String {
        match self {
            Self::InvalidCount => "Protocol error: invalid multibulk length".to_owned(),
            Self::InvalidLength => "Protocol error: invalid bulk length".to_owned(),
            Self::ExpectedBulk(found) => {
                let found = char::from(if found.is_ascii_graphic() { found } else { b'?' });
                format!("Protocol error: expected '$', got '{found}'")
            }
            Self::LineTooLong => "Protocol error: too big mbulk count string".to_owned(),
            Self::MissingCrlf => "Protocol error: expected CRLF after a bulk string".to_owned(),
            Self::CommandTooLong => {
                format!("Protocol error: a command has at most {COMMAND_BYTES_MAX} bytes")
            }
            Self::UnbalancedQuotes => "Protocol error: unbalanced quotes in request".to_owned(),
        }
    }
}

impl RedisCommand {
    /// Parses the command at the start of `input`, and returns its length in bytes. An empty
    /// command is valid, and the caller must skip it.
    pub(super) fn parse(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        self.ranges.clear();
        let parsed = match input.first() {
            None => Ok(None),
            Some(b'*') => self.parse_array(input),
            Some(_) => self.parse_inline(input),
        };
        match parsed {
            Ok(None) if input.len() >= COMMAND_BYTES_MAX => Err(ProtocolError::CommandTooLong),
            Ok(Some(length)) if length > COMMAND_BYTES_MAX => Err(ProtocolError::CommandTooLong),
            parsed => parsed,
        }
    }

    fn parse_array(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        self.is_inline = false;
        let Some((count, mut at)) = length_line(input, 1, ProtocolError::InvalidCount)? else {
            return Ok(None);
        };
        if count > ARGUMENTS_MAX as i64 {
            return Err(ProtocolError::InvalidCount);
        }
        for _ in 0..count {
            let Some(range) = bulk_string(input, at)? else { return Ok(None) };
            at = range.end + CRLF_BYTES;
            self.ranges.push(range);
        }
        Ok(Some(at))
    }

    /// Parses up to `keys_remaining` keys of a long `DEL` as a `DEL` of their own. Returns the
    /// bytes consumed, or `None` if no key is complete.
    pub(super) fn parse_keys(
        &mut self,
        input: &[u8],
        keys_remaining: u64,
    ) -> Result<Option<usize>, ProtocolError> {
        self.is_inline = true;
        b"DEL"[..].clone_into(&mut self.words);
        self.ranges.clear();
        self.ranges.push(0..self.words.len());
        let mut at = 0;
        while self.ranges.len() < WORDS_MAX
            && self.ranges.len() as u64 <= keys_remaining
            && at < PART_BYTES
        {
            let Some(key) = bulk_string(input, at)? else { break };
            at = key.end + CRLF_BYTES;
            self.ranges.push(self.words.len()..self.words.len() + key.len());
            self.words.extend_from_slice(&input[key]);
        }

        match at {
            0 if input.len() >= COMMAND_BYTES_MAX => Err(ProtocolError::CommandTooLong),
            at => Ok((at > 0).then_some(at)),
        }
    }

    /// Parses one line of words, with the same quotes and escapes as Redis.
    fn parse_inline(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        self.is_inline = true;
        self.words.clear();
        let Some(end) = input.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
        let mut line = &input[..end];
        loop {
            line = line.trim_ascii_start();
            if line.is_empty() {
                return Ok(Some(end + 1));
            }
            if self.ranges.len() == WORDS_MAX {
                return Err(ProtocolError::InvalidCount);
            }
            let from = self.words.len();
            line = self.parse_word(line)?;
            self.ranges.push(from..self.words.len());
        }
    }

    /// Appends one word to `words`, and returns the rest of the line.
    fn parse_word<'l>(&mut self, mut line: &'l [u8]) -> Result<&'l [u8], ProtocolError> {
        loop {
            match line {
                [] => return Ok(line),
                [blank, ..] if blank.is_ascii_whitespace() => return Ok(line),
                [quote @ (b'"' | b'\''), rest @ ..] => {
                    line = self.parse_quoted(*quote, rest)?;
                    return match line.first() {
                        Some(next) if !next.is_ascii_whitespace() => {
                            Err(ProtocolError::UnbalancedQuotes)
                        }
                        _ => Ok(line),
                    };
                }
                [byte, rest @ ..] => {
                    self.words.push(*byte);
                    line = rest;
                }
            }
        }
    }

    /// Unescapes the text up to the closing `quote` into `words`, and returns the rest of the line.
    fn parse_quoted<'l>(
        &mut self,
        quote: u8,
        mut line: &'l [u8],
    ) -> Result<&'l [u8], ProtocolError> {
        let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
        loop {
            let (byte, rest) = match (quote, line) {
                (_, []) => return Err(ProtocolError::UnbalancedQuotes),
                (_, [byte, rest @ ..]) if *byte == quote => return Ok(rest),
                (b'"', [b'\\', b'x', high, low, rest @ ..])
                    if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
                {
                    let high = digit(*high).unwrap_or(0);
                    let low = digit(*low).unwrap_or(0);
                    (high << 4 | low, rest)
                }
                (b'"', [b'\\', escaped, rest @ ..]) => {
                    let byte = match escaped {
                        b'n' => b'\n',
                        b'r' => b'\r',
                        b't' => b'\t',
                        b'b' => BACKSPACE,
                        b'a' => BELL,
                        other => *other,
                    };
                    (byte, rest)
                }
                (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
                (_, [byte, rest @ ..]) => (*byte, rest),
            };
            self.words.push(byte);
            line = rest;
        }
    }

    /// Returns the command's arguments. `input` must be the slice that was parsed.
    pub(super) fn arguments<'a>(&'a self, input: &'a [u8]) -> Arguments<'a> {
        Arguments { ranges: &self.ranges, bytes: if self.is_inline { &self.words } else { input } }
    }
}

/// Parses the bulk string at `at`, and returns the range of its contents.
#[inline]
fn bulk_string(input: &[u8], at: usize) -> Result<Option<Range<usize>>, ProtocolError> {
    match input.get(at) {
        None => return Ok(None),
        Some(b'$') => {}
        Some(other) => return Err(ProtocolError::ExpectedBulk(*other)),
    }
    let Some((length, from)) = length_line(input, at + 1, ProtocolError::InvalidLength)? else {
        return Ok(None);
    };
    let length = usize::try_from(length).ok().filter(|bytes| *bytes <= COMMAND_BYTES_MAX);
    let end = from + length.ok_or(ProtocolError::InvalidLength)?;
    match input.get(end..end + CRLF_BYTES) {
        None => Ok(None),
        Some(b"\r\n") => Ok(Some(from..end)),
        Some(_) => Err(ProtocolError::MissingCrlf),
    }
}

/// The kind of a command that exceeds the size limits.
pub(super) enum OversizedCommand {
    /// The name has not arrived yet.
    Unknown,
    /// A `DEL` or `UNLINK`, which can be run in parts.
    Deletion {
        keys: u64,
        /// The offset of the first key.
        bytes: usize,
    },
    Other,
}

impl OversizedCommand {
    pub(super) fn detect(input: &[u8]) -> Self {
        let Ok(Some((count @ 2..=DELETION_WORDS_MAX, at))) =
            length_line(input, 1, ProtocolError::InvalidCount)
        else {
            return Self::Other;
        };
        let deletes =
            |name: &[u8]| name.eq_ignore_ascii_case(b"DEL") || name.eq_ignore_ascii_case(b"UNLINK");
        match bulk_string(input, at) {
            _ if input.first() != Some(&b'*') => Self::Other,
            Ok(None) if input.len() < at + NAME_BYTES_MAX => Self::Unknown,
            Ok(Some(name)) if deletes(&input[name.clone()]) => {
                Self::Deletion { keys: count as u64 - 1, bytes: name.end + CRLF_BYTES }
            }
            _ => Self::Other,
        }
    }
}

/// The words of a command. Index 0 is the name.
#[derive(Clone, Copy)]
pub(super) struct Arguments<'a> {
    ranges: &'a [Range<usize>],
    bytes: &'a [u8],
}

impl<'a> Arguments<'a> {
    pub(super) fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns an empty slice if `index` is out of range.
    pub(super) fn get(&self, index: usize) -> &'a [u8] {
        self.ranges.get(index).and_then(|range| self.bytes.get(range.clone())).unwrap_or_default()
    }

    pub(super) fn iter_from(
        &self,
        index: usize,
    ) -> impl ExactSizeIterator<Item = &'a [u8]> + use<'a> {
        let bytes = self.bytes;
        let ranges = self.ranges.get(index..).unwrap_or_default();
        ranges.iter().map(move |range| bytes.get(range.clone()).unwrap_or_default())
    }
}

/// Parses an integer and CRLF at `from`. Returns the integer and the offset after the line, or
/// `error` if the line is malformed.
fn length_line(
    input: &[u8],
    from: usize,
    error: ProtocolError,
) -> Result<Option<(i64, usize)>, ProtocolError> {
    let rest = input.get(from..).unwrap_or_default();
    let rest = &rest[..rest.len().min(LENGTH_BYTES_MAX + CRLF_BYTES)];
    let end = rest.iter().position(|byte| *byte == b'\r');
    if end.unwrap_or(rest.len()) > LENGTH_BYTES_MAX {
        return Err(ProtocolError::LineTooLong);
    }
    let Some(end) = end else { return Ok(None) };

    let (negative, digits) = match &rest[..end] {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    if digits.is_empty() {
        return Err(error);
    }

    let mut number: i64 = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return Err(error);
        }
        let more = number.checked_mul(10).and_then(|ten| ten.checked_add(i64::from(digit - b'0')));
        number = more.ok_or(error)?;
    }

    match rest.get(end + 1) {
        None => Ok(None),
        Some(b'\n') => Ok(Some((if negative { -number } else { number }, from + end + CRLF_BYTES))),
        Some(_) => Err(error),
    }
}
