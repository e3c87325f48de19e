//! Finds the records in JSON that does not have one on each line: arrays, arrays within an
//! envelope, and objects that are indented or follow each other directly. It only counts brackets,
//! so that it never buffers more than one record. `json` parses the records.

use serde::de::IgnoredAny;

/// An object whose first field is one of these arrays is an envelope: of Azure, CloudWatch or
/// Google.
const ENVELOPE_FIELDS: [&str; 4] = ["\"Records\"", "\"records\"", "\"events\"", "\"entries\""];

/// A piece at the start of a text.
pub(super) struct TextSegment {
    pub(super) bytes: usize,
    /// How many of the first bytes are a record. `None` for what stands between records.
    pub(super) record_bytes: Option<usize>,
    pub(super) newline_count: u64,
}

/// Where in its JSON a file is.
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

/// Whether a file that begins with this text must be divided by its brackets.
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

    /// The first piece of a text, or `None` if more text is needed to tell where it ends.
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
            // Two brackets are open: that of the array, and that of the envelope.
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

/// The length of `{"records": [`, if the text begins like that.
fn envelope_prefix_bytes(text: &[u8]) -> Option<usize> {
    let rest = text.strip_prefix(b"{")?.trim_ascii_start();
    let rest = ENVELOPE_FIELDS.iter().find_map(|name| rest.strip_prefix(name.as_bytes()))?;
    let rest = rest.trim_ascii_start().strip_prefix(b":")?;
    let rest = rest.trim_ascii_start().strip_prefix(b"[")?;
    Some(text.len() - rest.len())
}

/// The bytes up to where all brackets are closed, if `open` of them are open before the text. No
/// string has a line end, so one within a string ends a record that was cut off.
fn bytes_until_closed(text: &[u8], mut open: usize) -> Option<usize> {
    let mut is_in_string = false;
    let mut bytes = text.iter().enumerate();
    while let Some((index, byte)) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => _ = bytes.next(),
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
