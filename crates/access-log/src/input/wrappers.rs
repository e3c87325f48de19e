//! Takes a server's line out of what container runtimes and collectors wrap it in, and joins the
//! parts into which they split a long one. Plain words before a line are left to `prefix`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use memchr::memmem;
use serde_json::{Map, Value};

use crate::error::{LINE_BYTES_MAX, ReadError};

use super::lines::NumberedLine;
use super::prefix::{PrefixSplit, prefix_splits};

/// The most wrappers around one line.
const DEPTH_MAX: usize = 8;

/// The most lines that wait for their last part. Together they have at most [`LINE_BYTES_MAX`].
const UNFINISHED_MAX: usize = 64;

const ESCAPE: u8 = 0x1b;

/// A JSON object that has a line in one of its fields.
struct JsonWrapper {
    name: &'static str,
    field: &'static str,
    /// It has one of these fields too.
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

/// What one wrapper has in it.
struct WrappedLine {
    wrapper: &'static str,
    text: Vec<u8>,
    /// The parts of one line have the same stream. Lines of other streams may come between them.
    stream: Vec<u8>,
    is_last_part: bool,
}

/// What the parts of one line have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StreamKey {
    /// How many other wrappers are around the one that has split the line.
    depth: usize,
    /// See [`WrappedLine::stream`].
    stream: Vec<u8>,
}

/// Unwraps the lines of one file.
pub(crate) struct Wrappers {
    /// Docker marks the last part of a line with its line end. Some collectors remove all of those.
    has_line_ends: bool,
    /// The line that each stream has begun: the number of its first part, and its text so far.
    unfinished: BTreeMap<StreamKey, NumberedLine>,
    /// The names of the wrappers that were found.
    pub(crate) found: Vec<&'static str>,
    /// Finds the `stdout` or `stderr` in a line of a container runtime.
    stream_finder: memmem::Finder<'static>,
    /// Find the companions of [`JSON_WRAPPERS`]. Most lines have none, and are not parsed twice.
    marker_finders: Vec<memmem::Finder<'static>>,
}

impl Wrappers {
    /// For a file that begins with these lines.
    pub(crate) fn new(sample: &[NumberedLine]) -> Self {
        let mut marker_finders = Vec::new();
        for name in JSON_WRAPPERS.iter().flat_map(|wrapper| wrapper.marker_fields) {
            marker_finders.push(memmem::Finder::new(&format!("\"{name}\"")).into_owned());
        }
        let mut wrappers = Self {
            has_line_ends: false,
            unfinished: BTreeMap::new(),
            found: Vec::new(),
            stream_finder: memmem::Finder::new(" std"),
            marker_finders,
        };

        // The first line may come in parts, so `has_line_ends` must be known before it.
        for line in sample {
            if wrappers.unwrap(line.number, &line.text).is_err() {
                break;
            }
        }
        wrappers.rewind();
        wrappers
    }

    /// Prepares to get the file's lines again from the first.
    pub(crate) fn rewind(&mut self) {
        self.unfinished.clear();
    }

    /// A line without its wrappers and colours, or `None` if its last part is still to come.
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

    /// Takes a line whose last part has not come, with its number.
    pub(crate) fn pop_unfinished(&mut self) -> Option<NumberedLine> {
        self.unfinished.pop_first().map(|(_, line)| line)
    }

    /// Adds a part to its line, and returns the line if that was the last.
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

        // journald writes a line that is not printable as an array of bytes.
        let mut text: Vec<u8> = match object.get_mut(wrapper.field)?.take() {
            Value::String(text) => text.into_bytes(),
            bytes => serde_json::from_value(bytes).ok()?,
        };
        let has_line_end = text.pop_if(|byte| *byte == b'\n').is_some();
        text.pop_if(|byte| has_line_end && *byte == b'\r');

        let string = |name: &str| object.get(name).and_then(Value::as_str);
        let is_last_part = if wrapper.name == DOCKER {
            self.has_line_ends |= has_line_end;
            has_line_end || !self.has_line_ends
        } else {
            string("CONTAINER_PARTIAL_MESSAGE") != Some("true")
        };

        let stream = ["stream", "CONTAINER_ID", "PRIORITY"].into_iter().filter_map(string);
        let stream = stream.flat_map(str::bytes).collect();
        Some(WrappedLine { wrapper: wrapper.name, text, stream, is_last_part })
    }
}

/// Reads `2026-12-27T08:58:57Z stdout F text`, cut after its time. `P` in place of `F` marks a
/// part.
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

/// A line without the sequences that set a terminal's colours, such as `ESC [34m`.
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
