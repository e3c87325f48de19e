//! Request and response headers, stored as a plain list.
//!
//! A handler reads only a few of the many headers that a proxy forwards, so a linear search is much
//! cheaper than hashing all of them.

use std::ops::Range;

use hyper::header::{HeaderMap, HeaderName, HeaderValue};

/// The initial capacity, which fits the headers of a typical response.
const TYPICAL_BYTES: usize = 256;
const TYPICAL_LINES: usize = 8;

/// An ordered list of headers. Names are case-insensitive.
#[derive(Debug, Default)]
pub struct Headers {
    text: Vec<u8>,
    lines: Vec<Line>,
}

/// The position of one header in `Headers::text`.
#[derive(Debug)]
struct Line {
    name: Range<usize>,
    value: Range<usize>,
}

impl Headers {
    /// Copies parsed headers. The names and values in `parsed` must be subslices of `head`.
    pub(super) fn from_parsed(head: &[u8], parsed: &[httparse::Header<'_>]) -> Self {
        let lines = parsed.iter().map(|header| Line {
            name: range_in(head, header.name.as_bytes()),
            value: range_in(head, header.value),
        });
        Self { text: head.to_vec(), lines: lines.collect() }
    }

    /// Returns the memory that the headers occupy.
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + size_of_val(&self.lines[..])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.lines.iter().map(|line| (self.slice(&line.name), self.slice(&line.value)))
    }

    #[inline]
    pub(super) fn get_all<'h>(&'h self, name: &str) -> impl DoubleEndedIterator<Item = &'h [u8]> {
        self.get_all_matching(name.len(), |found| is_same_name(found, name.as_bytes()))
    }

    /// Returns the values of all headers whose name has `length` bytes and satisfies `is_wanted`.
    #[inline]
    pub(super) fn get_all_matching(
        &self,
        length: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> impl DoubleEndedIterator<Item = &[u8]> {
        let has_length = move |line: &&Line| line.name.end - line.name.start == length;
        let matching = self
            .lines
            .iter()
            .filter(has_length)
            .filter(move |line| is_wanted(self.slice(&line.name)));
        matching.map(|line| self.slice(&line.value))
    }

    /// Returns the value of the first header called `name`.
    #[inline]
    pub(super) fn get(&self, name: &str) -> Option<&[u8]> {
        self.get_all(name).next()
    }

    /// Appends a header. `name` must be valid.
    ///
    /// The header is dropped if `value` contains a forbidden byte, as a client's attribute may.
    pub fn push(&mut self, name: &str, value: impl AsRef<[u8]>) {
        let value = value.as_ref();
        if is_valid_value(value) {
            self.push_valid(name, value);
        }
    }

    /// Like [`Headers::push`], but replaces all headers called `name`.
    pub(super) fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.remove(name);
        self.push(name, value);
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.lines
            .retain(|line| !self.text[line.name.clone()].eq_ignore_ascii_case(name.as_bytes()));
    }

    fn push_valid(&mut self, name: &str, value: &[u8]) {
        if self.lines.capacity() == 0 {
            self.text = Vec::with_capacity(TYPICAL_BYTES);
            self.lines = Vec::with_capacity(TYPICAL_LINES);
        }

        let start = self.text.len();
        let middle = start + name.len();
        self.text.extend(name.bytes().map(|byte| byte.to_ascii_lowercase()));
        self.text.extend_from_slice(value);
        self.lines.push(Line { name: start..middle, value: middle..self.text.len() });
    }

    #[inline]
    fn slice(&self, range: &Range<usize>) -> &[u8] {
        &self.text[range.clone()]
    }

    pub(super) fn append_to(&self, map: &mut HeaderMap) {
        for (name, value) in self.iter() {
            if let Ok(name) = HeaderName::from_bytes(name)
                && let Ok(value) = HeaderValue::from_bytes(value)
            {
                map.append(name, value);
            }
        }
    }
}

impl From<&HeaderMap> for Headers {
    fn from(map: &HeaderMap) -> Self {
        let bytes = map.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        let mut headers =
            Self { text: Vec::with_capacity(bytes), lines: Vec::with_capacity(map.len()) };
        for (name, value) in map {
            headers.push_valid(name.as_str(), value.as_bytes());
        }
        headers
    }
}

/// Returns the position of `slice` within `head`.
#[inline]
fn range_in(head: &[u8], slice: &[u8]) -> Range<usize> {
    match slice.first().and_then(|first| head.element_offset(first)) {
        Some(start) => start..start + slice.len(),
        None => 0..0,
    }
}

/// Never inlined, so that the loop that compares name lengths stays tight.
#[inline(never)]
fn is_same_name(one: &[u8], other: &[u8]) -> bool {
    one.eq_ignore_ascii_case(other)
}

/// Whether `value` is a valid header value. A line break would allow header injection.
pub(super) fn is_valid_value(value: &[u8]) -> bool {
    // A fold has no early exit, so the compiler can vectorize it.
    value.iter().fold(true, |all, byte| all & (!byte.is_ascii_control() | (*byte == b'\t')))
}

#[inline]
pub(super) fn ascii_str(value: &[u8]) -> Option<&str> {
    str::from_utf8(value).ok().filter(|text| text.is_ascii())
}
