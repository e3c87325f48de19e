//! Extracts a gateway's lines from the records of container runtimes and log collectors.
//!
//! A *wrapper* is a format that carries another program's line as its payload, such as CRI or
//! Docker's json-file. Wrappers can be nested, and can split a long line into parts that interleave
//! with other streams. This module joins the parts, and also removes ANSI color codes. Plain words
//! before a line are left to `prefix`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use memchr::memmem;
use serde_json::{Map, Value};

use crate::error::{LINE_BYTES_MAX, ReadError};

use super::lines::NumberedLine;
use super::prefix::{PrefixSplit, prefix_splits};

/// The maximum number of nested wrappers.
const DEPTH_MAX: usize = 8;

/// The maximum number of partial lines, which together may hold [`LINE_BYTES_MAX`] bytes. Beyond
/// this number, a part is treated as a whole line.
const UNFINISHED_MAX: usize = 64;

const ESCAPE: u8 = 0x1b;

struct JsonWrapper {
    name: &'static str,
    /// The field that holds the wrapped line.
    field: &'static str,
    /// Fields of which at least one must be present.
    marker_fields: &'static [&'static str],
}

const DOCKER: &str = "Docker's json-file";

const JSON_WRAPPERS: [JsonWrapper; 4] = [
    JsonWrapper { name: DOCKER, field: "log", marker_fields: &["stream", "container_id"] },
    JsonWrapper { name: "journald's JSON", field: "MESSAGE", marker_fields: &["MESSAGE"] },
    JsonWrapper {
        name: "CloudWatch's JSON",
        field: "message",
        marker_fields: &["ingestionTime", "logStreamName"],
    },
    JsonWrapper {
        name: "Cloud Logging's JSON",
        field: "textPayload",
        marker_fields: &["textPayload"],
    },
];

/// The payload of one wrapper record: a line or part of one.
struct WrappedLine {
    wrapper: &'static str,
    text: Vec<u8>,
    /// Identifies the output stream. Only parts from the same stream are joined.
    stream: Vec<u8>,
    is_last_part: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StreamKey {
    /// The number of wrappers around the one that split the line.
    depth: usize,
    stream: Vec<u8>,
}

/// The unwrapping state for one file.
pub(crate) struct Wrappers {
    /// Whether any Docker record has ended in a newline. Docker marks a line's last part that way,
    /// but some collectors strip all the newlines.
    has_newlines: bool,
    /// Each stream's partial line, numbered by its first part.
    unfinished: BTreeMap<StreamKey, NumberedLine>,
    /// The names of the wrappers seen so far.
    pub(crate) found: Vec<&'static str>,
    /// Finds the `stdout` or `stderr` of a CRI record.
    stream_finder: memmem::Finder<'static>,
    /// Finders for the marker fields of [`JSON_WRAPPERS`]. Most lines have none, and so are not
    /// parsed twice.
    marker_finders: Vec<memmem::Finder<'static>>,
}

impl Wrappers {
    /// Creates the state, and learns from `sample` whether Docker records keep their newlines.
    pub(crate) fn new(sample: &[NumberedLine]) -> Self {
        let mut marker_finders = Vec::new();
        for name in JSON_WRAPPERS.iter().flat_map(|wrapper| wrapper.marker_fields) {
            marker_finders.push(memmem::Finder::new(&format!("\"{name}\"")).into_owned());
        }
        let mut wrappers = Self {
            has_newlines: false,
            unfinished: BTreeMap::new(),
            found: Vec::new(),
            stream_finder: memmem::Finder::new(" std"),
            marker_finders,
        };

        // The very first line may be split, so `has_newlines` must be known in advance.
        for line in sample {
            if wrappers.unwrap(line.number, &line.text).is_err() {
                break;
            }
        }
        wrappers.rewind();
        wrappers
    }

    /// Discards partial lines, so that the file can be read again from the start.
    pub(crate) fn rewind(&mut self) {
        self.unfinished.clear();
    }

    /// Removes all wrappers from `line`. Returns `None` if the line continues in a later record.
    pub(crate) fn unwrap<'l>(
        &mut self,
        number: u64,
        line: &'l [u8],
    ) -> Result<Option<Cow<'l, [u8]>>, ReadError> {
        let mut line = Cow::Borrowed(line);
        let may_be_wrapped = memchr::memchr2(b'{', ESCAPE, &line).is_some()
            || self.stream_finder.find(&line).is_some();
        if !may_be_wrapped {
            return Ok(Some(line));
        }

        for depth in 0..DEPTH_MAX {
            if line.contains(&ESCAPE) {
                line = strip_colors(&line).into();
            }
            let wrapped_line = prefix_splits(&line).find_map(|prefix_split| {
                unwrap_cri(prefix_split).or_else(|| self.unwrap_json(prefix_split.rest))
            });
            let Some(wrapped_line) = wrapped_line else { break };

            if !self.found.contains(&wrapped_line.wrapper) {
                self.found.push(wrapped_line.wrapper);
            }
            match self.join(number, depth, wrapped_line)? {
                Some(whole) => line = whole.into(),
                None => return Ok(None),
            }
        }
        Ok(Some(line))
    }

    /// Removes and returns a line whose last part never arrived. Call it at the end of the file.
    pub(crate) fn pop_unfinished(&mut self) -> Option<NumberedLine> {
        self.unfinished.pop_first().map(|(_, line)| line)
    }

    /// Appends a part to its stream's partial line, and returns the line once it is complete.
    fn join(
        &mut self,
        number: u64,
        depth: usize,
        wrapped_line: WrappedLine,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let key = StreamKey { depth, stream: wrapped_line.stream };
        let mut line =
            self.unfinished.remove(&key).unwrap_or(NumberedLine { number, text: Vec::new() });
        line.text.extend_from_slice(&wrapped_line.text);

        let waiting = self.unfinished.iter();
        let waiting_bytes: usize =
            waiting.map(|(key, line)| key.stream.len() + line.text.len()).sum();
        if line.text.len() + waiting_bytes > LINE_BYTES_MAX {
            return Err(ReadError::LineTooLong(line.number));
        }

        if wrapped_line.is_last_part || self.unfinished.len() == UNFINISHED_MAX {
            return Ok(Some(line.text));
        }
        self.unfinished.insert(key, line);
        Ok(None)
    }

    fn unwrap_json(&mut self, text: &[u8]) -> Option<WrappedLine> {
        let mut finders = self.marker_finders.iter();
        if !text.starts_with(b"{") || !finders.any(|finder| finder.find(text).is_some()) {
            return None;
        }

        let mut object: Map<String, Value> =
            serde_json::from_str(&String::from_utf8_lossy(text)).ok()?;
        let is_request_itself = object.contains_key("httpRequest") || object.contains_key("method");
        if is_request_itself {
            return None;
        }
        let wrapper = JSON_WRAPPERS.iter().find(|wrapper| {
            object.contains_key(wrapper.field)
                && wrapper.marker_fields.iter().any(|name| object.contains_key(*name))
        })?;

        // journald encodes a message that is not printable as an array of bytes.
        let mut text: Vec<u8> = match object.get_mut(wrapper.field)?.take() {
            Value::String(text) => text.into_bytes(),
            bytes => serde_json::from_value(bytes).ok()?,
        };
        let has_line_end = text.pop_if(|byte| *byte == b'\n').is_some();
        text.pop_if(|byte| has_line_end && *byte == b'\r');

        let string = |name: &str| object.get(name).and_then(Value::as_str);
        let is_last_part = if wrapper.name == DOCKER {
            self.has_newlines |= has_line_end;
            has_line_end || !self.has_newlines
        } else {
            string("CONTAINER_PARTIAL_MESSAGE") != Some("true")
        };

        let stream = ["stream", "CONTAINER_ID", "PRIORITY"].into_iter().filter_map(string);
        let stream = stream.flat_map(str::bytes).collect();
        Some(WrappedLine { wrapper: wrapper.name, text, stream, is_last_part })
    }
}

/// Parses a CRI record, `TIME STREAM TAG TEXT`, split after the time. The tag is `P` for a partial
/// line and `F` for the final part.
fn unwrap_cri(prefix_split: PrefixSplit<'_>) -> Option<WrappedLine> {
    if !prefix_split.rest.starts_with(b"std") || !prefix_split.last_word.contains(&b'T') {
        return None;
    }

    let mut words = prefix_split.rest.splitn(3, |byte| *byte == b' ');
    let stream = words.next().filter(|word| matches!(*word, b"stdout" | b"stderr"))?;
    let is_last_part = match words.next()? {
        [b'F'] | [b'F', b':', ..] => true,
        [b'P'] | [b'P', b':', ..] => false,
        _ => return None,
    };
    let text = words.next().unwrap_or_default().to_vec();
    Some(WrappedLine { wrapper: "CRI", text, stream: stream.to_vec(), is_last_part })
}

/// Removes ANSI color sequences, and keeps other escape sequences.
fn strip_colors(line: &[u8]) -> Vec<u8> {
    let mut pieces = line.split(|byte| *byte == ESCAPE);
    let mut plain = pieces.next().unwrap_or_default().to_vec();
    for piece in pieces {
        let parameters = piece.iter().take_while(|byte| b"[;0123456789".contains(byte)).count();
        match piece[parameters..].strip_prefix(b"m") {
            Some(text) => plain.extend_from_slice(text),
            None => plain.extend([ESCAPE].iter().chain(piece)),
        }
    }
    plain
}
