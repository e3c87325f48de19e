//! Parses lines that name their own fields: JSON, LTSV and logfmt.

use memchr::memmem::Finder;

use crate::error::LineError;
use crate::fields::Fields;
use crate::fields::names::{END, FieldNames, MappingCache, START, TIME};
use crate::formats::quoting::{Escapes, for_each_pair, unescape};
use crate::formats::{FORMATS, Format, Gateway, Syntax};

use super::json;

/// A reader for all formats of one syntax.
pub(crate) struct KeyValueReader {
    syntax: Syntax,
    dialects: Vec<Dialect>,
}

/// One format of the syntax, with its markers compiled.
struct Dialect {
    format: &'static Format,
    markers: Vec<Finder<'static>>,
    message_markers: Vec<Finder<'static>>,
    cache: MappingCache,
}

impl KeyValueReader {
    pub(crate) fn new(syntax: Syntax) -> Self {
        let formats = FORMATS.iter().filter(|format| format.syntax == syntax);
        let dialects = formats.map(|format| Dialect {
            format,
            markers: format.markers.iter().map(Finder::new).collect(),
            message_markers: format.message_markers.iter().map(Finder::new).collect(),
            cache: MappingCache::default(),
        });
        Self { syntax, dialects: dialects.collect() }
    }

    /// Fills `fields` from `line`, and returns the first format whose markers all occur in the
    /// line.
    pub(crate) fn read(
        &mut self,
        line: &[u8],
        names: &FieldNames,
        fields: &mut Fields,
    ) -> Result<&'static Format, LineError> {
        if detect_syntax(line) != Some(self.syntax) {
            return Err(LineError::Format);
        }

        let has = |marker: &Finder<'_>| marker.find(line).is_some();
        let dialect = self.dialects.iter_mut().find(|dialect| dialect.markers.iter().all(has));
        let Dialect { format, message_markers, cache, .. } = dialect.ok_or(LineError::Format)?;
        if message_markers.iter().any(has) {
            return Err(LineError::ServerMessage);
        }

        fields.clear();
        if format.gateway == Gateway::Caddy {
            fields.mark_headers_complete();
        }
        let truncated_arrays = split(self.syntax, line, &mut |name, value| {
            cache.with_mapping(names, name, format, |field_mapping| {
                fields.set(field_mapping, value)
            });
        })?;

        let time_field = [START, END, TIME].into_iter().find_map(|column| fields.field(column));
        let time_field = time_field.map_or("", |name| name).as_bytes();
        let has_several_times = truncated_arrays.iter().any(|array| is_within(time_field, array));
        if has_several_times {
            return Err(LineError::MultipleRequests);
        }
        Ok(format)
    }
}

/// Returns whether the dotted name `field` is `outer` or is nested in it.
fn is_within(field: &[u8], outer: &[u8]) -> bool {
    matches!(field.strip_prefix(outer), Some([] | [b'.', ..]))
}

/// Guesses the syntax from the start of the line.
pub(crate) fn detect_syntax(line: &[u8]) -> Option<Syntax> {
    let name = line.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(byte));
    match line.split_at(name.count()) {
        ([], [b'{', rest @ ..]) if matches!(rest.trim_ascii_start(), [] | [b'"', ..]) => {
            Some(Syntax::Json)
        }
        // A name cannot start with a digit, and `word: ` starts a message.
        ([] | [b'0'..=b'9', ..], _) | (_, [b':', b' ', ..]) => None,
        (_, [b':', rest @ ..]) if rest.contains(&b'\t') => Some(Syntax::Ltsv),
        (_, [b'=', ..]) => Some(Syntax::Logfmt),
        _ => None,
    }
}

/// Calls `on_field` with each name and unescaped value. Returns the names of JSON arrays of which
/// only the first element was visited.
pub(crate) fn split(
    syntax: Syntax,
    line: &[u8],
    on_field: &mut dyn FnMut(&[u8], &[u8]),
) -> Result<Vec<Vec<u8>>, LineError> {
    match syntax {
        Syntax::Json => return json::split(line, on_field),
        Syntax::Ltsv => {
            for field in line.split(|byte| *byte == b'\t').filter(|field| !field.is_empty()) {
                let colon = memchr::memchr(b':', field).ok_or(LineError::Format)?;
                on_field(&field[..colon], &unescape(&field[colon + 1..]));
            }
        }
        _ => {
            for_each_pair(line, Escapes::Backslash, |name, value| on_field(name, &unescape(value)))
        }
    }
    Ok(Vec::new())
}
