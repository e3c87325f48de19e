//! Splits JSON into records where it does not have one object per line: arrays, pretty-printed
//! objects and concatenated objects.
//!
//! An *envelope* is an object whose first field is the array of records, such as
//! `{"records": [...]}`. Splitting only counts brackets, so at most one record needs to be
//! buffered. `parse::json` parses the records.

use serde::de::IgnoredAny;

/// The names of the record array in exports from Azure, CloudWatch and Google.
const ENVELOPE_FIELDS: [&str; 4] = ["\"Records\"", "\"records\"", "\"events\"", "\"entries\""];

/// A record or separator at the start of the unread text.
pub(super) struct TextSegment {
    /// The number of bytes to consume.
    pub(super) bytes: usize,
    /// The record's length without trailing whitespace, or `None` for a separator.
    pub(super) record_bytes: Option<usize>,
    pub(super) newline_count: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum JsonPosition {
    #[default]
    Outside,
    InArray,
    InEnvelope,
}

impl TextSegment {
    pub(super) fn record(text: &[u8]) -> Self {
        Self { record_bytes: Some(text.trim_ascii_end().len()), ..Self::separator(text) }
    }

    fn separator(text: &[u8]) -> Self {
        let newline_count = memchr::memchr_iter(b'\n', text).count() as u64;
        Self { bytes: text.len(), record_bytes: None, newline_count }
    }
}

/// Returns whether a file that starts with `text` must be split at JSON brackets rather than at
/// line breaks.
pub(super) fn needs_bracket_splitting(text: &[u8]) -> bool {
    let text = text.trim_ascii_start();
    if let Some(elements) = text.strip_prefix(b"[") {
        return matches!(elements.trim_ascii(), [b'{', ..] | b"]");
    }
    if envelope_prefix_bytes(text)
        .is_some_and(|bytes| text[bytes..].trim_ascii_start().starts_with(b"{"))
    {
        return true;
    }

    let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    if !text.starts_with(b"{") || !matches!(values.next(), Some(Ok(_))) {
        return false;
    }

    let (object, rest) = text.split_at(values.byte_offset());
    let has_several_lines = memchr::memchr2(b'\n', b'\r', object).is_some();
    let is_followed_directly = matches!(rest, [b'{' | b',', ..]);
    has_several_lines || is_followed_directly
}

impl JsonPosition {
    pub(super) fn is_in_array(&self) -> bool {
        *self != Self::Outside
    }

    /// Returns the first segment of `text` and updates the position. Returns `None` if more input
    /// is needed.
    pub(super) fn next_segment(&mut self, text: &[u8]) -> Option<TextSegment> {
        let separators =
            text.iter().take_while(|byte| byte.is_ascii_whitespace() || **byte == b',').count();

        let (bytes, next) = match (*self, *text.first()?) {
            _ if separators > 0 => (separators, *self),
            (Self::Outside, b'[') => (1, Self::InArray),
            (Self::Outside, b'{') if let Some(bytes) = envelope_prefix_bytes(text) => {
                (bytes, Self::InEnvelope)
            }
            (Self::InArray, b']') => (1, Self::Outside),
            // Both the array and the envelope are open.
            (Self::InEnvelope, b']') => (bytes_until_closed(text, 2)?, Self::Outside),
            (_, b'{' | b'[') => {
                return Some(TextSegment::record(&text[..bytes_until_closed(text, 0)?]));
            }
            _ => {
                let bytes = 1 + memchr::memchr3(b'\n', b',', b']', &text[1..])?;
                return Some(TextSegment::record(&text[..bytes]));
            }
        };

        *self = next;
        Some(TextSegment::separator(&text[..bytes]))
    }
}

/// Returns the length of an envelope's opening, up to and including the `[`.
fn envelope_prefix_bytes(text: &[u8]) -> Option<usize> {
    let rest = text.strip_prefix(b"{")?.trim_ascii_start();
    let rest = ENVELOPE_FIELDS.iter().find_map(|name| rest.strip_prefix(name.as_bytes()))?;
    let rest = rest.trim_ascii_start().strip_prefix(b":")?;
    let rest = rest.trim_ascii_start().strip_prefix(b"[")?;
    Some(text.len() - rest.len())
}

/// Returns the length of `text` up to and including the outermost closing bracket, given that
/// `open` brackets are already open.
fn bytes_until_closed(text: &[u8], mut open: usize) -> Option<usize> {
    let mut is_in_string = false;
    let mut bytes = text.iter().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => _ = bytes.next(),
            // A JSON string cannot contain a line break, so the record is truncated.
            b'\n' if is_in_string => return Some(index),
            _ if is_in_string => {}
            b'{' | b'[' => open += 1,
            b'}' | b']' if open <= 1 => return Some(index + 1),
            b'}' | b']' => open -= 1,
            _ => {}
        }
    }
    None
}
