//! Leads the lines of each file through the other modules, and collects the requests.

use std::borrow::Cow;
use std::io::Read;

use crate::entries::{Entry, RUN_BYTES, Sorted, Sorter};
use crate::error::{LineError, ReadError};
use crate::fields::find_client;
use crate::fields::names::{IP, Names, PATH};
use crate::fields::values::AddressKind;
use crate::formats::{Gateway, Syntax};
use crate::input::lines::{Lines, NumberedLine};
use crate::input::wrappers::Wrappers;
use crate::options::Options;
use crate::parse::heroku::HerokuLine;
use crate::parse::recognize::{Reading, Recognizer};
use crate::parse::table::ROW_LINES_MAX;
use crate::survey::{FileSurvey, Survey, hint};

/// The format of a file is chosen by so many lines, or by those within so many bytes.
const SAMPLE_LINES_MAX: usize = 200;
const SAMPLE_BYTES_MAX: usize = 1 << 20;

/// A file that begins with so many unreadable lines is no log.
const UNREAD_AT_START_MAX: u64 = 100_000;

/// A hint is sought in so many lines of a file.
const HINT_LINES_MAX: u32 = 20;

/// Compose puts the name of a service and a `|` before each line.
const COMPOSE_PREFIX_WORDS: usize = 2;

/// Collects the requests of several logs.
pub struct Reader<'o> {
    options: &'o Options,
    names: Names,
    pub(super) sorter: Sorter,
    survey: Survey,
}

/// Reads one of them.
struct FileReader<'r> {
    options: &'r Options,
    sorter: &'r mut Sorter,
    survey: &'r mut Survey,
    file: FileSurvey,
    /// `None` if the user's flags describe the lines with their wrappers.
    wrappers: Option<Wrappers>,
    recognizer: Recognizer<'r>,
    /// The first line, which may be a header with unknown names.
    first_line: Vec<u8>,
    last_number: u64,
    first_error: Option<(u64, LineError)>,
    hint_lines: u32,
}

impl<'o> Reader<'o> {
    /// A reader without requests.
    pub fn new(options: &'o Options) -> Self {
        Self {
            options,
            names: Names::new(options),
            sorter: Sorter::new(RUN_BYTES),
            survey: Survey { with_value: vec![0; options.wanted.len()], ..Survey::default() },
        }
    }

    /// Adds the requests of a log.
    ///
    /// # Errors
    /// See [`ReadError`]. Single lines that cannot be read are only counted.
    pub fn read(&mut self, log: impl Read) -> Result<(), ReadError> {
        let mut lines = Lines::new(log)?;
        let sample = sample(&mut lines)?;

        let mut reader = FileReader::new(self, &sample)?;
        let result = reader.read_all(&sample, &mut lines);
        reader.finish();
        result
    }

    /// What is known about the lines so far, also after an error.
    pub fn survey(&self) -> &Survey {
        &self.survey
    }

    /// All requests, and what is known about them.
    ///
    /// # Errors
    /// The temporary file cannot be written.
    pub fn finish(self) -> Result<(Sorted, Survey), ReadError> {
        Ok((self.sorter.finish().map_err(ReadError::Temporary)?, self.survey))
    }
}

/// Takes the first lines, with their numbers.
fn sample(lines: &mut Lines<'_>) -> Result<Vec<NumberedLine>, ReadError> {
    let mut sample = Vec::new();
    let mut bytes = 0;
    let mut counted = 0;
    while counted < SAMPLE_LINES_MAX
        && bytes < SAMPLE_BYTES_MAX
        && let Some((number, line)) = lines.next()?
    {
        // On Heroku, a build or a stack trace may come before the first request.
        if HerokuLine::split(line).is_none_or(|line| line.is_of_router) {
            counted += 1;
        }
        bytes += line.len();
        sample.push(NumberedLine { number, text: line.to_vec() });
    }
    Ok(sample)
}

impl<'r> FileReader<'r> {
    fn new(reader: &'r mut Reader<'_>, sample: &[NumberedLine]) -> Result<Self, ReadError> {
        let Reader { options, names, sorter, survey } = reader;
        let mut wrappers = Wrappers::new(sample);
        let mut unwrapped = Vec::new();
        for line in sample {
            unwrapped.extend(wrappers.unwrap(line.number, &line.text)?.map(Cow::into_owned));
        }
        wrappers.rewind();

        let mut wrappers = Some(wrappers);
        let mut recognizer = Recognizer::new(options, names, &unwrapped);
        // The user's flags may describe the lines as they stand in the file, with their wrappers.
        if recognizer.sampled_requests == 0 && options.describes_lines() {
            let wrapped: Vec<Vec<u8>> = sample.iter().map(|line| line.text.clone()).collect();
            let with_wrappers = Recognizer::new(options, names, &wrapped);
            if with_wrappers.sampled_requests > 0 {
                wrappers = None;
                recognizer = with_wrappers;
            }
        }

        Ok(Self {
            options,
            sorter,
            survey,
            file: FileSurvey::default(),
            wrappers,
            recognizer,
            first_line: unwrapped.into_iter().next().unwrap_or_default(),
            last_number: 0,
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

        // A line whose last part is missing may lack only its line end.
        while let Some(line) = self.wrappers.as_mut().and_then(Wrappers::pop_unfinished) {
            self.read_line(line.number, &line.text)?;
        }
        let unfinished_row_lines = self.recognizer.unfinished_row_lines();
        if unfinished_row_lines > 0 {
            self.add_unfinished_row(unfinished_row_lines)?;
        }
        match lines.line_in_unclosed_array() {
            Some(number) => self.add_unreadable(number, b"", LineError::Array, 1),
            None => Ok(()),
        }
    }

    fn read_line(&mut self, number: u64, line: &[u8]) -> Result<(), ReadError> {
        self.last_number = number;
        let line = match &mut self.wrappers {
            Some(wrappers) => wrappers.unwrap(number, line)?,
            None => Some(line.into()),
        };
        let Some(line) = line else { return Ok(()) };

        match self.recognizer.read(&line) {
            Ok(None) => Ok(()),
            Ok(Some(reading)) => self.add_request(number, &line, &reading),
            Err(error @ LineError::DayFirst) => Err(ReadError::Line(number, error)),
            Err(LineError::Quote) => self.add_unfinished_row(ROW_LINES_MAX),
            Err(error) => self.add_unreadable(number, &line, error, 1),
        }
    }

    fn add_request(
        &mut self,
        number: u64,
        line: &[u8],
        reading: &Reading,
    ) -> Result<(), ReadError> {
        let fields = &mut self.recognizer.fields;
        find_client(fields, &self.options.trusted, &mut self.survey.proxied);
        self.survey.add_request(reading, fields);
        self.file.add_request(reading, fields);
        if reading.prefix_words >= COMPOSE_PREFIX_WORDS {
            self.file.add_service(line);
        }

        let start = reading.timing.start;
        let entry = Entry {
            start: start.nanos,
            grain: start.grain,
            duration: reading.timing.duration,
            source: self.survey.files.len() as u32,
            line: number,
            has_text_address: reading.grade.address == AddressKind::Text,
            has_odd_status: fields.odd_status().is_some(),
            values: &[],
        };
        self.sorter.push(&entry, fields.values()).map_err(ReadError::Temporary)?;

        // Users choose the names in these formats, so a value may be in a field of another name.
        let format = reading.format;
        let has_own_names = format.gateway == Gateway::Other && format.syntax != Syntax::W3c;
        let may_hide_address = has_own_names && fields.get(IP).is_none();
        if entry.has_text_address || may_hide_address {
            self.seek_hint(line, "ip");
        } else if has_own_names && fields.get(PATH).is_none() {
            self.seek_hint(line, "path");
        }
        Ok(())
    }

    /// Counts the last lines, which began a row of CSV with a quote that is not closed.
    fn add_unfinished_row(&mut self, count: u64) -> Result<(), ReadError> {
        let number = (self.last_number + 1).saturating_sub(count);
        self.add_unreadable(number, b"", LineError::Quote, count)
    }

    fn add_unreadable(
        &mut self,
        number: u64,
        line: &[u8],
        error: LineError,
        count: u64,
    ) -> Result<(), ReadError> {
        self.survey.add_unreadable(number, line, error, count);
        if error.is_harmless() {
            return Ok(());
        }

        self.file.unread += count;
        if error != LineError::Zone && self.file.unread > self.file.requests {
            self.seek_hint(line, "time");
        }

        let (first_number, first_error) = *self.first_error.get_or_insert((number, error));
        if self.file.unread >= UNREAD_AT_START_MAX && self.file.requests == 0 {
            return Err(ReadError::Line(first_number, first_error));
        }
        Ok(())
    }

    /// Looks for a flag that would find the `lacking` value in a line.
    fn seek_hint(&mut self, line: &[u8], lacking: &str) {
        if self.hint_lines == HINT_LINES_MAX {
            return;
        }
        self.hint_lines += 1;

        let Some(hint) = hint::flag(line, &self.first_line) else { return };
        let is_better = self.file.hint.as_ref().is_none_or(|best| hint.rank() > best.rank());
        if is_better && hint.finds.contains(&lacking) {
            self.file.hint = Some(hint);
        }
    }

    fn finish(mut self) {
        self.file.wrappers = self.wrappers.map_or(Vec::new(), |wrappers| wrappers.found);
        self.survey.has_guessed_order |= self.recognizer.fields.has_guessed_order();
        self.survey.files.push(self.file);
    }
}
