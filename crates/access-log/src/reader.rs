//! Drives each log through unwrapping, format detection and sorting, and collects statistics.

use std::borrow::Cow;
use std::io::Read;

use crate::entries::{Entry, RUN_BYTES, SortedEntries, Sorter};
use crate::error::{LineError, ReadError};
use crate::fields::names::{FieldNames, IP, PATH};
use crate::fields::resolve_client;
use crate::fields::values::AddressKind;
use crate::formats::{Gateway, Syntax};
use crate::input::lines::{Lines, NumberedLine};
use crate::input::wrappers::Wrappers;
use crate::options::Options;
use crate::parse::detect::{FormatDetector, ParsedLine};
use crate::parse::heroku::HerokuLine;
use crate::parse::table::ROW_LINES_MAX;
use crate::stats::{FileStats, ReadStats, hint};

/// The number of leading lines on which format detection is calibrated.
const SAMPLE_LINES_MAX: usize = 200;
const SAMPLE_BYTES_MAX: usize = 1 << 20;

/// Reading fails after this many unreadable lines without any request.
const LEADING_UNREADABLE_MAX: u64 = 100_000;

/// The maximum number of lines per file that are analyzed for a hint.
const HINT_LINES_MAX: u32 = 20;

/// The number of words in Docker Compose's prefix, `web-1 |`.
const COMPOSE_PREFIX_WORDS: usize = 2;

/// A reader that merges the requests of any number of logs.
pub struct Reader<'o> {
    options: &'o Options,
    names: FieldNames,
    pub(super) sorter: Sorter,
    stats: ReadStats,
}

struct FileReader<'r> {
    options: &'r Options,
    sorter: &'r mut Sorter,
    stats: &'r mut ReadStats,
    file: FileStats,
    /// `None` if the user's flags describe the lines with their wrappers still on.
    wrappers: Option<Wrappers>,
    detector: FormatDetector<'r>,
    /// The file's first line, which a hint may use as a CSV header.
    first_line: Vec<u8>,
    last_line_number: u64,
    first_error: Option<(u64, LineError)>,
    hint_lines: u32,
}

impl<'o> Reader<'o> {
    /// Creates a reader. `options.wanted` must start with [`BASE_VALUES`](crate::BASE_VALUES), or
    /// [`read`](Self::read) panics.
    pub fn new(options: &'o Options) -> Self {
        Self {
            options,
            names: FieldNames::new(options),
            sorter: Sorter::new(RUN_BYTES),
            stats: ReadStats { with_value: vec![0; options.wanted.len()], ..ReadStats::default() },
        }
    }

    /// Reads one log, which may be compressed.
    ///
    /// # Errors
    ///
    /// See [`ReadError`]. Individual unreadable lines are only counted and skipped.
    pub fn read(&mut self, log: impl Read) -> Result<(), ReadError> {
        let mut lines = Lines::new(log)?;
        let sample = read_sample(&mut lines)?;

        let mut reader = FileReader::new(self, &sample)?;
        let result = reader.read_all(&sample, &mut lines);
        reader.finish();
        result
    }

    /// Returns the statistics so far, which remain available after an error.
    pub fn stats(&self) -> &ReadStats {
        &self.stats
    }

    /// Returns the requests of all logs, sorted by start time, and the statistics.
    ///
    /// # Errors
    ///
    /// Fails if the temporary file cannot be written.
    pub fn finish(self) -> Result<(SortedEntries, ReadStats), ReadError> {
        Ok((self.sorter.finish().map_err(ReadError::TempFile)?, self.stats))
    }
}

fn read_sample(lines: &mut Lines<'_>) -> Result<Vec<NumberedLine>, ReadError> {
    let mut sample = Vec::new();
    let mut bytes = 0;
    let mut counted = 0;
    while counted < SAMPLE_LINES_MAX
        && bytes < SAMPLE_BYTES_MAX
        && let Some((number, line)) = lines.next()?
    {
        // On Heroku, only router lines count, because a build log or stack trace may precede the
        // first request.
        if HerokuLine::parse(line).is_none_or(|line| line.is_from_router) {
            counted += 1;
        }
        bytes += line.len();
        sample.push(NumberedLine { number, text: line.to_vec() });
    }
    Ok(sample)
}

impl<'r> FileReader<'r> {
    fn new(reader: &'r mut Reader<'_>, sample: &[NumberedLine]) -> Result<Self, ReadError> {
        let Reader { options, names, sorter, stats } = reader;
        let mut wrappers = Wrappers::new(sample);
        let mut unwrapped = Vec::new();
        for line in sample {
            unwrapped.extend(wrappers.unwrap(line.number, &line.text)?.map(Cow::into_owned));
        }
        wrappers.rewind();

        let mut wrappers = Some(wrappers);
        let mut detector = FormatDetector::new(options, names, &unwrapped);
        // The user's flags may describe the raw lines, including their wrappers.
        if detector.sampled_requests == 0 && options.specifies_time_field() {
            let wrapped: Vec<Vec<u8>> = sample.iter().map(|line| line.text.clone()).collect();
            let with_wrappers = FormatDetector::new(options, names, &wrapped);
            if with_wrappers.sampled_requests > 0 {
                wrappers = None;
                detector = with_wrappers;
            }
        }

        Ok(Self {
            options,
            sorter,
            stats,
            file: FileStats::default(),
            wrappers,
            detector,
            first_line: unwrapped.into_iter().next().unwrap_or_default(),
            last_line_number: 0,
            first_error: None,
            hint_lines: 0,
        })
    }

    fn read_all(
        &mut self,
        sample: &[NumberedLine],
        lines: &mut Lines<'_>,
    ) -> Result<(), ReadError> {
        let mut sample = sample.iter();
        loop {
            if Some(self.file.requests) == self.options.requests_max {
                return Ok(());
            }
            let next = match sample.next() {
                Some(line) => Some((line.number, line.text.as_slice())),
                None => lines.next()?,
            };
            let Some((number, line)) = next else { break };
            self.read_line(number, line)?;
        }

        // An unfinished line may lack only its line break.
        while let Some(line) = self.wrappers.as_mut().and_then(Wrappers::pop_unfinished) {
            self.read_line(line.number, &line.text)?;
        }
        let unfinished_row_lines = self.detector.unfinished_row_lines();
        if unfinished_row_lines > 0 {
            self.add_unfinished_row(unfinished_row_lines)?;
        }
        match lines.line_in_unclosed_array() {
            Some(number) => self.add_unreadable(number, b"", LineError::UnclosedArray, 1),
            None => Ok(()),
        }
    }

    fn read_line(&mut self, number: u64, line: &[u8]) -> Result<(), ReadError> {
        self.last_line_number = number;
        let line = match &mut self.wrappers {
            Some(wrappers) => wrappers.unwrap(number, line)?,
            None => Some(line.into()),
        };
        let Some(line) = line else { return Ok(()) };

        match self.detector.read(&line) {
            Ok(None) => Ok(()),
            Ok(Some(parsed_line)) => self.add_request(number, &line, &parsed_line),
            Err(error @ LineError::DayFirst) => Err(ReadError::Line(number, error)),
            Err(LineError::UnclosedQuote) => self.add_unfinished_row(ROW_LINES_MAX),
            Err(error) => self.add_unreadable(number, &line, error, 1),
        }
    }

    fn add_request(
        &mut self,
        number: u64,
        line: &[u8],
        parsed_line: &ParsedLine,
    ) -> Result<(), ReadError> {
        let fields = &mut self.detector.fields;
        resolve_client(fields, &self.options.trusted_proxies, &mut self.stats.proxied);
        self.stats.record_request(parsed_line, fields);
        self.file.record_request(parsed_line, fields);
        if parsed_line.prefix_words >= COMPOSE_PREFIX_WORDS {
            self.file.record_service(line);
        }

        let start = parsed_line.timing.start;
        let entry = Entry {
            start: start.nanos,
            resolution_secs: start.resolution_secs,
            duration: parsed_line.timing.duration,
            source: self.stats.files.len() as u32,
            line: number,
            has_text_address: parsed_line.score.address == AddressKind::Text,
            has_invalid_status: fields.invalid_status().is_some(),
            values: &[],
        };
        self.sorter.push(&entry, fields.values()).map_err(ReadError::TempFile)?;

        // Users choose the field names in these formats, so a missing value may be under another
        // name.
        let format = parsed_line.format;
        let has_custom_names = format.gateway == Gateway::Other && format.syntax != Syntax::W3c;
        let may_hide_address = has_custom_names && fields.get(IP).is_none();
        if entry.has_text_address || may_hide_address {
            self.find_hint(line, "ip");
        } else if has_custom_names && fields.get(PATH).is_none() {
            self.find_hint(line, "path");
        }
        Ok(())
    }

    /// Records the last `count` lines as unreadable, because they form a CSV row with an unclosed
    /// quote.
    fn add_unfinished_row(&mut self, count: u64) -> Result<(), ReadError> {
        let number = (self.last_line_number + 1).saturating_sub(count);
        self.add_unreadable(number, b"", LineError::UnclosedQuote, count)
    }

    fn add_unreadable(
        &mut self,
        number: u64,
        line: &[u8],
        error: LineError,
        count: u64,
    ) -> Result<(), ReadError> {
        self.stats.record_unreadable(number, line, error, count);
        if error.is_harmless() {
            return Ok(());
        }

        self.file.unreadable += count;
        if error != LineError::UnknownZone && self.file.unreadable > self.file.requests {
            self.find_hint(line, "time");
        }

        let (first_number, first_error) = *self.first_error.get_or_insert((number, error));
        if self.file.unreadable >= LEADING_UNREADABLE_MAX && self.file.requests == 0 {
            return Err(ReadError::Line(first_number, first_error));
        }
        Ok(())
    }

    /// Looks for a flag that would extract the value `missing` from `line`, and keeps the file's
    /// best hint.
    fn find_hint(&mut self, line: &[u8], missing: &str) {
        if self.hint_lines == HINT_LINES_MAX {
            return;
        }
        self.hint_lines += 1;

        let Some(hint) = hint::suggest_flag(line, &self.first_line) else { return };
        let is_better = self.file.hint.as_ref().is_none_or(|best| hint.rank() > best.rank());
        if is_better && hint.found_values.contains(&missing) {
            self.file.hint = Some(hint);
        }
    }

    fn finish(mut self) {
        self.file.wrappers = self.wrappers.map_or(Vec::new(), |wrappers| wrappers.found);
        self.stats.has_guessed_date_order |= self.detector.fields.has_guessed_date_order();
        self.stats.files.push(self.file);
    }
}
