//! Reads the access logs of gateways, and gives their requests in the order in which they began.
//! `docs/guides/replay.md` lists the formats.
//!
//! | files | what they do |
//! | --- | --- |
//! | `lines` | from bytes to lines: gzip, encodings and maxima |
//! | `formats`, `pattern`, `json`, `table` | from a line to fields with names |
//! | `fields`, `time` | what the fields mean |
//! | `sorted` | keeps the requests, and sorts them |

// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

mod lines;

mod pattern;

mod json;

mod table;

mod time;

mod fields;

mod formats;

mod sorted;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

use std::io::{self, Read};

pub use fields::{TIME_FIELDS, Wanted};
pub use formats::Gateway;
pub use pattern::{Pattern, PatternError};
pub use sorted::{Entries, Entry, Sorted};
pub use time::{UnknownZone, Zone};

use fields::Fields;
use formats::{Format, Found};
use lines::{LINE_BYTES_MAX, Lines, RATIO_MAX};
use sorted::{RUN_BYTES, Sorter};
use time::TimeReader;

/// So many unreadable lines are kept, to show them.
const SHOWN_MAX: usize = 10;

/// The most bytes of each of them.
const EXCERPT_BYTES_MAX: usize = 120;

/// A file that begins with so many unreadable lines is no log.
const UNREADABLE_AT_START_MAX: u64 = 100_000;

/// How to read logs.
#[derive(Default)]
pub struct Options {
    /// The values to keep of each request.
    pub wanted: Vec<Wanted>,
    /// For some of [`TIME_FIELDS`], what the log calls them.
    pub renamed: Vec<(String, String)>,
    /// The format of all lines, in place of those that are recognized.
    pub pattern: Option<Pattern>,
    /// The zone of times that name none.
    pub zone: Option<Zone>,
    /// Whether `01/02/2027` is in February.
    pub is_day_first: bool,
}

/// Why a line is no request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    /// It fits no format.
    #[error("it has no known format")]
    Format,
    /// It begins like JSON.
    #[error("it is no JSON object")]
    Json,
    /// It is a row of CSV with too few or too many cells.
    #[error("it has another number of cells than the header")]
    Cells,
    /// It begins a row of CSV that never ends.
    #[error("a quote is not closed")]
    Quote,
    /// No field is known as its time.
    #[error("it has no time; name the field with --field time=NAME")]
    NoTime,
    /// Its time is not understood.
    #[error("its time cannot be read")]
    Time,
    /// Its date shows that earlier ones were misread.
    #[error(
        "its date has the day first, but earlier ones were read with the month first; give --day-first"
    )]
    DayFirst,
    /// Its duration is not understood.
    #[error("its duration cannot be read")]
    Duration,
    /// The gateway has refused it itself, or the line is about something else.
    #[error("it has no valid HTTP request")]
    Request,
    /// An amount is not understood.
    #[error("a cost is no whole number")]
    Cost,
}

/// Why a file cannot be read to its end.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The system or gzip has an error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It is an archive that is not gzip.
    #[error("it is packed, but not with gzip; unpack it, or save it as CSV")]
    Packed,
    /// This line is too long.
    #[error("line {0} has more than {LINE_BYTES_MAX} bytes, so this is no access log")]
    LongLine(u64),
    /// It may never end.
    #[error(
        "it unpacks to more than {RATIO_MAX} times its size; if that is right, unpack it into a pipe"
    )]
    Endless,
    /// The line is wrong, and so is the rest of the file.
    #[error("line {0} cannot be read, and neither can the others: {1}")]
    Line(u64, LineError),
    /// The requests do not fit into memory, and cannot be kept on disk.
    #[error("cannot keep the requests in a temporary file: {0}; TMPDIR says where that is")]
    Temporary(io::Error),
}

/// A line that is no request.
#[derive(Debug, PartialEq, Eq)]
pub struct Unreadable {
    /// The number of its file, from 0.
    pub source: u32,
    /// Its number, from 1.
    pub line: u64,
    /// What is wrong.
    pub error: LineError,
    /// How it begins.
    pub excerpt: String,
}

/// What is known about all lines together.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// How many are requests.
    pub requests: u64,
    /// How many cannot be read. Blank lines, comments and headers do not count.
    pub unreadable: u64,
    /// The first of those.
    pub first_unreadable: Vec<Unreadable>,
    /// What has written the requests.
    pub gateways: Vec<Gateway>,
    /// For each wanted value, how many requests have it.
    pub with_value: Vec<u64>,
    /// How many requests have a duration.
    pub with_duration: u64,
    /// How many have a query in their path.
    pub with_query: u64,
    /// How many have a time without fractions of a second.
    pub coarse: u64,
    /// Whether some time was taken for UTC, because it names no zone.
    pub lacks_zone: bool,
    /// Whether the month was taken to be first in dates that do not show it.
    pub has_guessed_order: bool,
    /// When the first and the last request began, in nanoseconds since 1970.
    pub span: Option<(u64, u64)>,
}

/// Collects the requests of several logs.
pub struct Reader<'o> {
    options: &'o Options,
    fields: Fields,
    sorter: Sorter,
    survey: Survey,
    sources: u32,
}

impl<'o> Reader<'o> {
    /// A reader without requests.
    pub fn new(options: &'o Options) -> Self {
        let survey = Survey { with_value: vec![0; options.wanted.len()], ..Survey::default() };
        Self {
            options,
            fields: Fields::new(options),
            sorter: Sorter::new(RUN_BYTES),
            survey,
            sources: 0,
        }
    }

    /// Adds the requests of a log.
    ///
    /// # Errors
    /// See [`ReadError`]. Single lines that cannot be read are only counted.
    pub fn read(&mut self, log: impl Read) -> Result<(), ReadError> {
        let (source, mut lines) = (self.sources, Lines::new(log)?);
        self.sources += 1;
        let mut format = Format::new(self.options.pattern.as_ref(), &self.fields);
        let mut times = TimeReader::new(self.options);
        let (before, mut first_error, mut errors) = (self.survey.requests, None, 0);
        while let Some((line, text)) = lines.next()? {
            let (line, error, count) = match format.read(text, &mut self.fields, &mut times) {
                Ok(Found::Nothing) => continue,
                Ok(Found::Request(gateway, timing)) => {
                    let entry = Entry { source, line, ..timing };
                    self.note(gateway, &entry);
                    self.sorter.push(&entry, self.fields.values()).map_err(ReadError::Temporary)?;
                    continue;
                }
                Ok(Found::Unclosed(count)) => (line + 1 - count, LineError::Quote, count),
                Err(error @ LineError::DayFirst) => return Err(ReadError::Line(line, error)),
                Err(error) => (line, error, 1),
            };
            self.survey.note_unreadable(Unreadable::new(source, line, error, text), count);
            let (line, error) = *first_error.get_or_insert((line, error));
            errors += count;
            if errors >= UNREADABLE_AT_START_MAX && self.survey.requests == before {
                return Err(ReadError::Line(line, error));
            }
        }
        if let count @ 1.. = format.unfinished_lines() {
            let line = lines.count() + 1 - count;
            self.survey
                .note_unreadable(Unreadable::new(source, line, LineError::Quote, b""), count);
        }
        self.survey.lacks_zone |= times.lacks_zone();
        self.survey.has_guessed_order |= times.has_guessed_order();
        Ok(())
    }

    fn note(&mut self, gateway: Gateway, entry: &Entry<'_>) {
        let survey = &mut self.survey;
        survey.requests += 1;
        survey.with_duration += u64::from(entry.duration.is_some());
        survey.with_query += u64::from(self.fields.has_query());
        survey.coarse += u64::from(entry.grain > 0);
        for (count, value) in survey.with_value.iter_mut().zip(self.fields.values()) {
            *count += u64::from(!value.is_empty());
        }
        let (first, last) = survey.span.unwrap_or((entry.start, entry.start));
        survey.span = Some((first.min(entry.start), last.max(entry.start)));
        if !survey.gateways.contains(&gateway) {
            survey.gateways.push(gateway);
        }
    }

    /// All requests, and what is known about them.
    ///
    /// # Errors
    /// The temporary file cannot be written.
    pub fn finish(self) -> Result<(Sorted, Survey), ReadError> {
        Ok((self.sorter.finish().map_err(ReadError::Temporary)?, self.survey))
    }
}

impl Survey {
    fn note_unreadable(&mut self, first: Unreadable, count: u64) {
        self.unreadable += count;
        if self.first_unreadable.len() < SHOWN_MAX {
            self.first_unreadable.push(first);
        }
    }
}

impl Unreadable {
    fn new(source: u32, line: u64, error: LineError, text: &[u8]) -> Self {
        let bytes = if error == LineError::Quote { 0 } else { text.len().min(EXCERPT_BYTES_MAX) };
        Self { source, line, error, excerpt: String::from_utf8_lossy(&text[..bytes]).into_owned() }
    }
}
