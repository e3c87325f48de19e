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
use crate::fields::names::{
    FieldMapping, FieldNames, IP, METHOD, MappingCache, PATH, PREFIX_HOST, STATUS,
};
use crate::fields::values::{AddressKind, is_bare_address, is_status};
use crate::fields::{Fields, Timing};
use crate::formats::{CUSTOM_FORMAT, FORMATS, Format, Gateway, HEROKU, Syntax};
use crate::input::prefix::{PrefixSplit, is_host, prefix_splits, split_prefix};
use crate::options::{BASE_VALUES, Options};

use super::heroku::{HerokuLine, SourceSample};
use super::key_value::KeyValueReader;
use super::messages::{has_level_and_text, is_message};
use super::table::{Row, Table};
use super::text::{MatchQuality, TextReader};

/// The most layouts that are tried first.
const PREFERRED_LAYOUTS_MAX: usize = 8;

/// What rsyslog writes before a line that stands for several equal ones.
const RSYSLOG_REPEAT_MARKER: &[u8] = b"message repeated ";

/// The directives of the W3C format.
const DIRECTIVES: [&str; 5] = ["#Fields:", "#Version:", "#Software:", "#Date:", "#Remark:"];

/// A line that is a request. Its values are in [`FormatDetector::fields`].
#[derive(Clone, Copy)]
pub(crate) struct ParsedLine {
    pub(crate) format: &'static Format,
    pub(crate) timing: Timing,
    pub(crate) score: Score,
    /// How many words before the format's own were skipped.
    pub(crate) prefix_words: usize,
    /// Whether the last of them is an address too.
    pub(crate) follows_address: bool,
}

/// How well a reading is proven. The higher is the better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Score {
    pub(crate) address: AddressKind,
    pub(crate) quality: MatchQuality,
}

const BEST_SCORE: Score = Score { address: AddressKind::Address, quality: MatchQuality::Exact };

/// Of two layouts with the same grade, the lower is right.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Layout {
    reader: usize,
    prefix_words: usize,
}

/// A layout in which the current line can be read.
#[derive(Clone, Copy)]
struct Candidate<'l> {
    score: Score,
    reader: usize,
    split: PrefixSplit<'l>,
}

enum LineReader {
    Text(&'static Format, TextReader),
    KeyValue(KeyValueReader),
}

/// Reads the lines of one file.
pub(crate) struct FormatDetector<'n> {
    names: &'n FieldNames,
    pub(crate) fields: Fields,
    readers: Vec<LineReader>,
    prefix_host: FieldMapping,
    /// Whether `readers` has only the user's pattern.
    has_custom_pattern: bool,
    /// In their order.
    preferred_layouts: Vec<Layout>,
    median_score: Score,
    /// How many of the first lines are requests, without the rows of tables.
    pub(crate) sampled_requests: usize,
    /// Whether some of those has a path.
    has_paths: bool,
    /// Whether most of them begin with two addresses, of which the first varies more.
    prefers_first_address: bool,
    table: Option<Table>,
    /// Whether the file has lines of Heroku's router. If not, those of an application are read like
    /// any others.
    has_router: bool,
    /// Whether the application's lines count instead of the router's.
    prefers_application: bool,
    router_mappings: MappingCache,
}

impl<'n> FormatDetector<'n> {
    /// For a file that begins with these lines.
    pub(crate) fn new(options: &Options, names: &'n FieldNames, sample: &[Vec<u8>]) -> Self {
        let mut format_detector = Self {
            names,
            fields: Fields::new(options),
            readers: build_readers(options, names),
            prefix_host: names.mapping(PREFIX_HOST.as_bytes(), &CUSTOM_FORMAT),
            has_custom_pattern: options.pattern.is_some(),
            preferred_layouts: Vec::new(),
            median_score: BEST_SCORE,
            sampled_requests: 0,
            has_paths: false,
            prefers_first_address: false,
            table: None,
            has_router: false,
            prefers_application: false,
            router_mappings: MappingCache::default(),
        };

        format_detector.has_router = sample.iter().any(|line| format_detector.is_from_router(line));
        if format_detector.has_router && options.wanted.len() > BASE_VALUES.len() {
            format_detector.choose_heroku_source(sample);
        }
        format_detector.calibrate(sample);
        format_detector
    }

    fn choose_heroku_source(&mut self, sample: &[Vec<u8>]) {
        let mut router = SourceSample::default();
        let mut application = SourceSample::default();
        for text in sample.iter().map(|line| line.trim_ascii()) {
            let (source, parsed_line) = match HerokuLine::parse(text) {
                Some(line) if line.is_from_router => (&mut router, self.read_router(&line)),
                Some(_) => (&mut application, self.read_in_best_layout(text)),
                None => continue,
            };
            if parsed_line.is_ok() {
                source.add(&self.fields);
            }
        }

        self.preferred_layouts.clear();
        self.prefers_application = application.can_replace(&router);
    }

    /// Finds the usual layouts and the usual grade, which is the median.
    fn calibrate(&mut self, sample: &[Vec<u8>]) {
        let mut scores = Vec::new();
        let mut first_addresses = Vec::new();
        let mut second_addresses = BTreeSet::new();
        for line in sample.iter().map(|line| line.trim_ascii()) {
            let Ok(parsed_line) =
                self.read_heroku(line).unwrap_or_else(|| self.read_in_best_layout(line))
            else {
                continue;
            };
            self.has_paths |= self.fields.get(PATH).is_some();
            scores.push(parsed_line.score);
            if parsed_line.follows_address && parsed_line.format.gateway == Gateway::NginxOrApache {
                first_addresses.extend(
                    split_prefix(line, parsed_line.prefix_words)
                        .map(|prefix_split| prefix_split.last_word),
                );
                second_addresses.extend(self.fields.get(IP).map(<[u8]>::to_vec));
            }
        }

        scores.cold_sort();
        self.median_score = scores.get(scores.len() / 2).copied().unwrap_or(BEST_SCORE);
        self.sampled_requests = scores.len();

        let most_have_two = first_addresses.len() * 2 > scores.len();
        let first_varies_more = BTreeSet::from_iter(first_addresses).len() > second_addresses.len();
        self.prefers_first_address = most_have_two && first_varies_more;
    }

    /// The lines of a row of CSV that has not ended.
    pub(crate) fn unfinished_row_lines(&self) -> u64 {
        self.table.as_ref().map_or(0, Table::unfinished_row_lines)
    }

    /// Reads the next line. Returns `None` for a blank line, a comment, a header, or a part of a
    /// row.
    pub(crate) fn read(&mut self, line: &[u8]) -> Result<Option<ParsedLine>, LineError> {
        if self.unfinished_row_lines() > 0 {
            return self.read_row(line);
        }

        let text = line.trim_ascii();
        if is_blank_or_comment(text) {
            if self.may_be_csv_row(text)
                && let Ok(row) = self.read_row(line)
            {
                return Ok(row);
            }
            self.read_header(text);
            return Ok(None);
        }

        if let Some(parsed_line) = self.read_heroku(text) {
            return parsed_line.map(Some);
        }

        let row_error = match self.read_row(line) {
            Err(error) if !confirms_format(error) => error,
            row => return row,
        };
        let error = match self
            .read_in_preferred_layout(text)
            .map_or_else(|| self.read_in_best_layout(text), Ok)
        {
            Err(error) if !confirms_format(error) => error,
            parsed_line => return parsed_line.map(Some),
        };

        if self.is_from_router(text) {
            self.has_router = true;
            self.read_heroku(text).transpose()
        } else if self.read_header(line) {
            Ok(None)
        } else if is_message(text) {
            Err(LineError::ServerMessage)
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

    fn is_from_router(&self, line: &[u8]) -> bool {
        !self.has_custom_pattern && HerokuLine::parse(line).is_some_and(|line| line.is_from_router)
    }

    /// `None` unless the line is from Heroku, and the file has lines of its router. Also `None` for
    /// an application's line that counts, which is read like any other log's.
    fn read_heroku(&mut self, line: &[u8]) -> Option<Result<ParsedLine, LineError>> {
        if !self.has_router {
            return None;
        }
        let line = HerokuLine::parse(line)?;
        if self.prefers_application && (line.is_from_router || !line.is_from_platform) {
            return line.is_from_router.then_some(Err(LineError::HerokuRouter));
        }
        Some(self.read_router(&line))
    }

    fn read_router(&mut self, line: &HerokuLine<'_>) -> Result<ParsedLine, LineError> {
        line.read(self.names, &mut self.router_mappings, &mut self.fields)?;
        let timing = self.fields.finish(&HEROKU)?;
        self.fields.check_request()?;

        let score = Score { address: self.fields.address_kind(), quality: MatchQuality::Exact };
        Ok(ParsedLine { format: &HEROKU, timing, score, prefix_words: 0, follows_address: false })
    }

    /// Returns whether a line is a remark or a header. A header begins a table.
    fn read_header(&mut self, line: &[u8]) -> bool {
        for prefix_split in prefix_splits(line) {
            let is_directive =
                DIRECTIVES.iter().any(|name| prefix_split.rest.starts_with(name.as_bytes()));
            if is_directive
                || (prefix_split.is_at_start() && is_blank_or_comment(prefix_split.rest))
            {
                if !self.has_custom_pattern
                    && let Some(table) = Table::from_w3c_header(prefix_split, self.names)
                {
                    self.table = Some(table);
                }
                return true;
            }
        }
        if self.has_custom_pattern {
            return false;
        }

        // Among requests of another format, one word such as `time` does not make a header.
        let has_other_format = self.sampled_requests > 0
            || self.table.as_ref().is_some_and(|table| table.known_columns() > 1);
        let known_columns_min = if has_other_format { 2 } else { 1 };
        match Table::from_csv_header(line, self.names) {
            Some(table) if table.known_columns() >= known_columns_min => {
                self.table = Some(table);
                true
            }
            _ => false,
        }
    }

    fn read_row(&mut self, line: &[u8]) -> Result<Option<ParsedLine>, LineError> {
        let table = self.table.as_mut().ok_or(LineError::Format)?;
        if table.read(line, &mut self.fields)? == Row::Skipped {
            return Ok(None);
        }

        let format = table.format;
        let timing = self.fields.finish(format)?;
        if format.is_http && self.fields.has_request_fields() {
            self.fields.check_request()?;
        }
        let score = Score { address: self.fields.address_kind(), quality: MatchQuality::Exact };
        Ok(Some(ParsedLine { format, timing, score, prefix_words: 0, follows_address: false }))
    }

    fn read_in_preferred_layout(&mut self, line: &[u8]) -> Option<ParsedLine> {
        for index in 0..self.preferred_layouts.len() {
            let layout = self.preferred_layouts[index];
            if let Some(prefix_split) = split_prefix(line, layout.prefix_words)
                && let Ok(parsed_line) = self.read_as(layout.reader, prefix_split)
                && parsed_line.score >= self.median_score
            {
                return Some(parsed_line);
            }
        }
        None
    }

    /// Tries all layouts, and reads the line in the best.
    fn read_in_best_layout(&mut self, line: &[u8]) -> Result<ParsedLine, LineError> {
        let mut cuts: Vec<PrefixSplit<'_>> = prefix_splits(line).collect();
        // After an address and a dash comes the user's name, which the client chooses.
        if let Some(dash) = cuts
            .iter()
            .position(|split| split.rest.starts_with(b"- ") && is_bare_address(split.last_word))
        {
            cuts.truncate(dash);
        }
        if cuts.iter().any(|split| split.rest.starts_with(RSYSLOG_REPEAT_MARKER)) {
            return Err(LineError::MultipleRequests);
        }

        let mut best: Option<Candidate<'_>> = None;
        let mut first_error = LineError::Format;
        'search: for reader in 0..self.readers.len() {
            if matches!(&self.readers[reader], LineReader::Text(_, text) if !text.may_match(line)) {
                continue;
            }
            for &split in &cuts {
                match self.read_as(reader, split) {
                    Ok(ParsedLine { score, .. }) if best.is_none_or(|best| score > best.score) => {
                        best = Some(Candidate { score, reader, split });
                        if score == BEST_SCORE {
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

        let Candidate { reader, split, .. } = best.ok_or(first_error)?;
        self.add_preferred_layout(Layout { reader, prefix_words: split.prefix_words });
        self.read_as(reader, split)
    }

    fn add_preferred_layout(&mut self, layout: Layout) {
        if self.preferred_layouts.len() == PREFERRED_LAYOUTS_MAX {
            self.preferred_layouts.clear();
        }
        if let Err(index) = self.preferred_layouts.binary_search(&layout) {
            self.preferred_layouts.insert(index, layout);
        }
    }

    fn read_as(
        &mut self,
        reader: usize,
        prefix_split: PrefixSplit<'_>,
    ) -> Result<ParsedLine, LineError> {
        let fields = &mut self.fields;
        let (format, quality) = match &mut self.readers[reader] {
            LineReader::Text(format, text) => {
                (*format, text.read(prefix_split.rest, self.names, fields)?)
            }
            LineReader::KeyValue(named) => {
                (named.read(prefix_split.rest, self.names, fields)?, MatchQuality::Exact)
            }
        };
        let score = Score { address: fields.address_kind(), quality };
        if quality == MatchQuality::Loose
            && score.address != AddressKind::Address
            && !self.has_custom_pattern
        {
            return Err(LineError::Format);
        }

        let follows_address =
            prefix_split.prefix_words > 0 && is_bare_address(prefix_split.last_word);
        if follows_address && self.prefers_first_address {
            fields.set_client(prefix_split.last_word.to_vec());
        } else if is_host(prefix_split.last_word) {
            fields.set(&self.prefix_host, prefix_split.last_word);
        }

        let timing = fields.finish(format)?;
        if self.needs_request(format, prefix_split.rest)
            && let Err(error) = self.fields.check_request()
        {
            // A message about a customer may stand for a request.
            let is_message = !self.fields.has_optional_values() && is_message(prefix_split.rest);
            return Err(if is_message { LineError::ServerMessage } else { error });
        }
        Ok(ParsedLine {
            format,
            timing,
            score,
            prefix_words: prefix_split.prefix_words,
            follows_address,
        })
    }

    /// Whether a line is no request unless it has a method and a path. A log of calls may have
    /// neither, but then its lines must not look like something else.
    fn needs_request(&self, format: &Format, line: &[u8]) -> bool {
        let fields = &self.fields;
        if self.has_custom_pattern {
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

fn build_readers(options: &Options, names: &FieldNames) -> Vec<LineReader> {
    if let Some(pattern) = &options.pattern {
        return vec![LineReader::Text(
            &CUSTOM_FORMAT,
            TextReader::custom(&CUSTOM_FORMAT, pattern.clone(), names),
        )];
    }

    let mut readers = Vec::new();
    for syntax in [Syntax::Json, Syntax::Ltsv, Syntax::Logfmt] {
        readers.push(LineReader::KeyValue(KeyValueReader::new(syntax)));
    }
    for format in FORMATS {
        if let Syntax::Text(pattern) = format.syntax {
            readers.push(LineReader::Text(format, TextReader::built_in(format, pattern, names)));
        }
    }
    readers
}

/// Whether a line is blank, is a comment, or tells a spreadsheet the separator.
fn is_blank_or_comment(line: &[u8]) -> bool {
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
            LineError::DayFirst
                | LineError::UnknownZone
                | LineError::UnclosedQuote
                | LineError::Request
        )
}
