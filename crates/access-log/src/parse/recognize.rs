//! Finds the format of a file's lines.
//!
//! A *layout* is one way to read a line: without so many words before it, and by one reader.
//! Several may fit, so each reading gets a *grade*, mostly by what it has in the place of the
//! address. The first lines of a file are tried in all layouts. They show which ones the file has,
//! and which grade is usual for it. Only a line that is worse in those layouts is tried in all
//! others again.

use std::collections::BTreeSet;

use memchr::memmem;
use tollkeeper_engine::cold_sort::ColdSort;

use crate::error::LineError;
use crate::fields::names::{HOST_BEFORE, IP, METHOD, Meaning, MeaningCache, Names, PATH, STATUS};
use crate::fields::values::{AddressKind, is_bare_address, is_status};
use crate::fields::{Fields, Timing};
use crate::formats::{FORMATS, Format, GIVEN, Gateway, HEROKU, Syntax};
use crate::input::prefix::{Cut, cut, cuts, is_host};
use crate::options::{ALWAYS, Options};

use super::heroku::{HerokuLine, SourceSample};
use super::messages::{has_level_and_text, is_message};
use super::named::NamedReader;
use super::table::{Row, Table};
use super::text::{Fit, TextReader};

/// The most layouts that are tried first.
const USUAL_LAYOUTS_MAX: usize = 8;

/// What rsyslog writes before a line that stands for several equal ones.
const REPEATED: &[u8] = b"message repeated ";

/// The directives of the W3C format.
const DIRECTIVES: [&str; 5] = ["#Fields:", "#Version:", "#Software:", "#Date:", "#Remark:"];

/// A line that is a request. Its values are in [`Recognizer::fields`].
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) format: &'static Format,
    pub(crate) timing: Timing,
    pub(crate) grade: Grade,
    /// How many words before the format's own were skipped.
    pub(crate) prefix_words: usize,
    /// Whether the last of them is an address too.
    pub(crate) follows_address: bool,
}

/// How well a reading is proven. The higher is the better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Grade {
    pub(crate) address: AddressKind,
    pub(crate) fit: Fit,
}

const BEST_GRADE: Grade = Grade { address: AddressKind::Address, fit: Fit::Exact };

/// Of two layouts with the same grade, the lower is right.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Layout {
    reader: usize,
    prefix_words: usize,
}

/// A layout in which the current line can be read.
#[derive(Clone, Copy)]
struct Candidate<'l> {
    grade: Grade,
    reader: usize,
    cut: Cut<'l>,
}

enum LineReader {
    Text(&'static Format, TextReader),
    Named(NamedReader),
}

/// Reads the lines of one file.
pub(crate) struct Recognizer<'n> {
    names: &'n Names,
    pub(crate) fields: Fields,
    readers: Vec<LineReader>,
    host_before: Meaning,
    /// Whether `readers` has only the user's pattern.
    has_given_pattern: bool,
    /// In their order.
    usual_layouts: Vec<Layout>,
    usual_grade: Grade,
    /// How many of the first lines are requests, without the rows of tables.
    pub(crate) sampled_requests: usize,
    /// Whether some of those has a path.
    has_paths: bool,
    /// Whether most of them begin with two addresses, of which the first varies more.
    takes_first_address: bool,
    table: Option<Table>,
    /// Whether the file has lines of Heroku's router. If not, those of an application are read like
    /// any others.
    has_router: bool,
    /// Whether the application's lines count instead of the router's.
    prefers_application: bool,
    router_meanings: MeaningCache,
}

impl<'n> Recognizer<'n> {
    /// For a file that begins with these lines.
    pub(crate) fn new(options: &Options, names: &'n Names, sample: &[Vec<u8>]) -> Self {
        let mut recognizer = Self {
            names,
            fields: Fields::new(options),
            readers: readers(options, names),
            host_before: names.meaning(HOST_BEFORE.as_bytes(), &GIVEN),
            has_given_pattern: options.pattern.is_some(),
            usual_layouts: Vec::new(),
            usual_grade: BEST_GRADE,
            sampled_requests: 0,
            has_paths: false,
            takes_first_address: false,
            table: None,
            has_router: false,
            prefers_application: false,
            router_meanings: MeaningCache::default(),
        };

        recognizer.has_router = sample.iter().any(|line| recognizer.is_of_router(line));
        if recognizer.has_router && options.wanted.len() > ALWAYS.len() {
            recognizer.choose_heroku_source(sample);
        }
        recognizer.learn(sample);
        recognizer
    }

    fn choose_heroku_source(&mut self, sample: &[Vec<u8>]) {
        let mut router = SourceSample::default();
        let mut application = SourceSample::default();
        for text in sample.iter().map(|line| line.trim_ascii()) {
            let (source, reading) = match HerokuLine::split(text) {
                Some(line) if line.is_of_router => (&mut router, self.read_router(&line)),
                Some(_) => (&mut application, self.read_in_best_layout(text)),
                None => continue,
            };
            if reading.is_ok() {
                source.add(&self.fields);
            }
        }

        self.usual_layouts.clear();
        self.prefers_application = application.can_replace(&router);
    }

    /// Finds the usual layouts and the usual grade, which is the median.
    fn learn(&mut self, sample: &[Vec<u8>]) {
        let mut grades = Vec::new();
        let mut first_addresses = Vec::new();
        let mut second_addresses = BTreeSet::new();
        for line in sample.iter().map(|line| line.trim_ascii()) {
            let Ok(reading) =
                self.read_heroku(line).unwrap_or_else(|| self.read_in_best_layout(line))
            else {
                continue;
            };
            self.has_paths |= self.fields.get(PATH).is_some();
            grades.push(reading.grade);
            if reading.follows_address && reading.format.gateway == Gateway::NginxOrApache {
                first_addresses.extend(cut(line, reading.prefix_words).map(|cut| cut.last_word));
                second_addresses.extend(self.fields.get(IP).map(<[u8]>::to_vec));
            }
        }

        grades.cold_sort();
        self.usual_grade = grades.get(grades.len() / 2).copied().unwrap_or(BEST_GRADE);
        self.sampled_requests = grades.len();

        let most_have_two = first_addresses.len() * 2 > grades.len();
        let first_varies_more = BTreeSet::from_iter(first_addresses).len() > second_addresses.len();
        self.takes_first_address = most_have_two && first_varies_more;
    }

    /// The lines of a row of CSV that has not ended.
    pub(crate) fn unfinished_row_lines(&self) -> u64 {
        self.table.as_ref().map_or(0, Table::unfinished_row_lines)
    }

    /// Reads the next line. Returns `None` for a blank line, a comment, a header, or a part of a
    /// row.
    pub(crate) fn read(&mut self, line: &[u8]) -> Result<Option<Reading>, LineError> {
        if self.unfinished_row_lines() > 0 {
            return self.read_row(line);
        }

        let text = line.trim_ascii();
        if is_remark(text) {
            if self.may_be_csv_row(text)
                && let Ok(row) = self.read_row(line)
            {
                return Ok(row);
            }
            self.read_header(text);
            return Ok(None);
        }

        if let Some(reading) = self.read_heroku(text) {
            return reading.map(Some);
        }

        let row_error = match self.read_row(line) {
            Err(error) if !confirms_format(error) => error,
            row => return row,
        };
        let error =
            match self.read_as_usual(text).map_or_else(|| self.read_in_best_layout(text), Ok) {
                Err(error) if !confirms_format(error) => error,
                reading => return reading.map(Some),
            };

        if self.is_of_router(text) {
            self.has_router = true;
            self.read_heroku(text).transpose()
        } else if self.read_header(line) {
            Ok(None)
        } else if is_message(text) {
            Err(LineError::Message)
        } else if self.table.is_some() {
            Err(row_error)
        } else {
            Err(error)
        }
    }

    /// Whether a line that looks like a comment may be a row whose first cell begins with `#`. With
    /// an open quote, it is a comment.
    fn may_be_csv_row(&self, text: &[u8]) -> bool {
        let is_in_csv = self.table.as_ref().is_some_and(|table| table.format.syntax == Syntax::Csv);
        let are_quotes_closed = memchr::memchr_iter(b'"', text).count().is_multiple_of(2);
        text.starts_with(b"#") && is_in_csv && are_quotes_closed
    }

    fn is_of_router(&self, line: &[u8]) -> bool {
        !self.has_given_pattern && HerokuLine::split(line).is_some_and(|line| line.is_of_router)
    }

    /// `None` unless the line is from Heroku, and the file has lines of its router. Also `None` for
    /// an application's line that counts, which is read like any other log's.
    fn read_heroku(&mut self, line: &[u8]) -> Option<Result<Reading, LineError>> {
        if !self.has_router {
            return None;
        }
        let line = HerokuLine::split(line)?;
        if self.prefers_application && (line.is_of_router || !line.is_of_platform) {
            return line.is_of_router.then_some(Err(LineError::HerokuRouter));
        }
        Some(self.read_router(&line))
    }

    fn read_router(&mut self, line: &HerokuLine<'_>) -> Result<Reading, LineError> {
        line.read(self.names, &mut self.router_meanings, &mut self.fields)?;
        let timing = self.fields.finish(&HEROKU)?;
        self.fields.check_request()?;

        let grade = Grade { address: self.fields.address_kind(), fit: Fit::Exact };
        Ok(Reading { format: &HEROKU, timing, grade, prefix_words: 0, follows_address: false })
    }

    /// Returns whether a line is a remark or a header. A header begins a table.
    fn read_header(&mut self, line: &[u8]) -> bool {
        for cut in cuts(line) {
            let is_directive = DIRECTIVES.iter().any(|name| cut.rest.starts_with(name.as_bytes()));
            if is_directive || (cut.is_at_start() && is_remark(cut.rest)) {
                if !self.has_given_pattern
                    && let Some(table) = Table::w3c(cut, self.names)
                {
                    self.table = Some(table);
                }
                return true;
            }
        }
        if self.has_given_pattern {
            return false;
        }

        // Among requests of another format, one word such as `time` does not make a header.
        let has_other_format = self.sampled_requests > 0
            || self.table.as_ref().is_some_and(|table| table.known_columns() > 1);
        let known_columns_min = if has_other_format { 2 } else { 1 };
        match Table::csv(line, self.names) {
            Some(table) if table.known_columns() >= known_columns_min => {
                self.table = Some(table);
                true
            }
            _ => false,
        }
    }

    fn read_row(&mut self, line: &[u8]) -> Result<Option<Reading>, LineError> {
        let table = self.table.as_mut().ok_or(LineError::Format)?;
        if table.read(line, &mut self.fields)? == Row::Nothing {
            return Ok(None);
        }

        let format = table.format;
        let timing = self.fields.finish(format)?;
        if format.is_http && self.fields.has_request_fields() {
            self.fields.check_request()?;
        }
        let grade = Grade { address: self.fields.address_kind(), fit: Fit::Exact };
        Ok(Some(Reading { format, timing, grade, prefix_words: 0, follows_address: false }))
    }

    fn read_as_usual(&mut self, line: &[u8]) -> Option<Reading> {
        for index in 0..self.usual_layouts.len() {
            let layout = self.usual_layouts[index];
            if let Some(cut) = cut(line, layout.prefix_words)
                && let Ok(reading) = self.read_as(layout.reader, cut)
                && reading.grade >= self.usual_grade
            {
                return Some(reading);
            }
        }
        None
    }

    /// Tries all layouts, and reads the line in the best.
    fn read_in_best_layout(&mut self, line: &[u8]) -> Result<Reading, LineError> {
        let mut cuts: Vec<Cut<'_>> = cuts(line).collect();
        // After an address and a dash comes the user's name, which the client chooses.
        if let Some(dash) = cuts
            .iter()
            .position(|cut| cut.rest.starts_with(b"- ") && is_bare_address(cut.last_word))
        {
            cuts.truncate(dash);
        }
        if cuts.iter().any(|cut| cut.rest.starts_with(REPEATED)) {
            return Err(LineError::Several);
        }

        let mut best: Option<Candidate<'_>> = None;
        let mut first_error = LineError::Format;
        'search: for reader in 0..self.readers.len() {
            if matches!(&self.readers[reader], LineReader::Text(_, text) if !text.may_fit(line)) {
                continue;
            }
            for &cut in &cuts {
                match self.read_as(reader, cut) {
                    Ok(Reading { grade, .. }) if best.is_none_or(|best| grade > best.grade) => {
                        best = Some(Candidate { grade, reader, cut });
                        if grade == BEST_GRADE {
                            break 'search;
                        }
                    }
                    Err(error) if first_error == LineError::Format || confirms_format(error) => {
                        first_error = error;
                    }
                    _ => {}
                }
            }
        }

        let Candidate { reader, cut, .. } = best.ok_or(first_error)?;
        self.remember(Layout { reader, prefix_words: cut.words });
        self.read_as(reader, cut)
    }

    fn remember(&mut self, layout: Layout) {
        if self.usual_layouts.len() == USUAL_LAYOUTS_MAX {
            self.usual_layouts.clear();
        }
        if let Err(index) = self.usual_layouts.binary_search(&layout) {
            self.usual_layouts.insert(index, layout);
        }
    }

    fn read_as(&mut self, reader: usize, cut: Cut<'_>) -> Result<Reading, LineError> {
        let fields = &mut self.fields;
        let (format, fit) = match &mut self.readers[reader] {
            LineReader::Text(format, text) => (*format, text.read(cut.rest, self.names, fields)?),
            LineReader::Named(named) => (named.read(cut.rest, self.names, fields)?, Fit::Exact),
        };
        let grade = Grade { address: fields.address_kind(), fit };
        if fit == Fit::Loose && grade.address != AddressKind::Address && !self.has_given_pattern {
            return Err(LineError::Format);
        }

        let follows_address = cut.words > 0 && is_bare_address(cut.last_word);
        if follows_address && self.takes_first_address {
            fields.set_client(cut.last_word.to_vec());
        } else if is_host(cut.last_word) {
            fields.put(&self.host_before, cut.last_word);
        }

        let timing = fields.finish(format)?;
        if self.needs_request(format, cut.rest)
            && let Err(error) = self.fields.check_request()
        {
            // A message about a customer may stand for a request.
            let is_message = !self.fields.has_own_values() && is_message(cut.rest);
            return Err(if is_message { LineError::Message } else { error });
        }
        Ok(Reading { format, timing, grade, prefix_words: cut.words, follows_address })
    }

    /// Whether a line is no request unless it has a method and a path. A log of calls may have
    /// neither, but then its lines must not look like something else.
    fn needs_request(&self, format: &Format, line: &[u8]) -> bool {
        let fields = &self.fields;
        if self.has_given_pattern {
            return fields.has_request_fields();
        }
        if format.is_http {
            return true;
        }
        if fields.get(METHOD).is_some() && fields.get(PATH).is_some() {
            return false;
        }

        let is_refused =
            fields.has_request_fields() && matches!(fields.get(STATUS), Some(b"400" | b"408"));
        let has_only_time = fields.values().flatten().all(<[u8]>::is_empty);
        let is_message =
            has_level_and_text(line) && (has_only_time || memmem::find(line, b"\"msg\"").is_some());
        let is_answered = fields.get(IP).is_some() && fields.get(STATUS).is_some_and(is_status);
        is_refused || (is_message && !is_answered) || (has_only_time && self.has_paths)
    }
}

fn readers(options: &Options, names: &Names) -> Vec<LineReader> {
    if let Some(pattern) = &options.pattern {
        return vec![LineReader::Text(&GIVEN, TextReader::given(&GIVEN, pattern.clone(), names))];
    }

    let mut readers = Vec::new();
    for syntax in [Syntax::Json, Syntax::Ltsv, Syntax::Logfmt] {
        readers.push(LineReader::Named(NamedReader::new(syntax)));
    }
    for format in FORMATS {
        if let Syntax::Text(pattern) = format.syntax {
            readers.push(LineReader::Text(format, TextReader::known(format, pattern, names)));
        }
    }
    readers
}

/// Whether a line is blank, is a comment, or tells a spreadsheet the separator.
fn is_remark(line: &[u8]) -> bool {
    match line {
        // A column of numbers may be called `#`.
        [b'#', b',' | b';', ..] => false,
        [] | [b'#', ..] => true,
        _ => line.len() <= "sep=;".len() && line.starts_with(b"sep="),
    }
}

/// Whether an error shows that the line has the format that was tried.
fn confirms_format(error: LineError) -> bool {
    error.is_harmless()
        || matches!(
            error,
            LineError::DayFirst | LineError::Zone | LineError::Quote | LineError::Request
        )
}
