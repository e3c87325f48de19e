//! Detects the format of each line.
//!
//! One file can mix formats, prefixes and server messages, so a single format per file is not
//! enough. Taking the first format that matches is not enough either, because a line often matches
//! several with its fields shifted.
//!
//! A *layout* is a line reader together with a number of prefix words to skip. The detector tries
//! every layout and keeps the one with the best [`Score`]. That search is slow, so the winning
//! layouts are cached and tried first. A cached layout is accepted if it scores at least the median
//! of a sample from the start of the file.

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

const PREFERRED_LAYOUTS_MAX: usize = 8;

/// The text with which rsyslog introduces a line that replaces several identical ones.
const RSYSLOG_REPEAT_MARKER: &[u8] = b"message repeated ";

/// The directives of the W3C format.
const DIRECTIVES: [&str; 5] = ["#Fields:", "#Version:", "#Software:", "#Date:", "#Remark:"];

/// The result of parsing a request. The values stay in [`FormatDetector::fields`] until the next
/// line is read.
#[derive(Clone, Copy)]
pub(crate) struct ParsedLine {
    pub(crate) format: &'static Format,
    pub(crate) timing: Timing,
    pub(crate) score: Score,
    pub(crate) prefix_words: usize,
    /// Whether the last word of the prefix is an IP address, and so might be the real client.
    pub(crate) follows_address: bool,
}

/// How convincingly a layout matches a line. Greater is better, and the address is compared first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Score {
    pub(crate) address: AddressKind,
    pub(crate) quality: MatchQuality,
}

const BEST_SCORE: Score = Score { address: AddressKind::Address, quality: MatchQuality::Exact };

/// A way to parse a line. Of two layouts with the same score, the lesser wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Layout {
    /// An index into `FormatDetector::readers`.
    reader: usize,
    prefix_words: usize,
}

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

pub(crate) struct FormatDetector<'n> {
    names: &'n FieldNames,
    pub(crate) fields: Fields,
    readers: Vec<LineReader>,
    prefix_host: FieldMapping,
    has_custom_pattern: bool,
    /// Layouts that won earlier searches, sorted in search order.
    preferred_layouts: Vec<Layout>,
    median_score: Score,
    /// The number of sample lines that parsed as requests, not counting table rows.
    pub(crate) sampled_requests: usize,
    /// Whether any sampled request has a path.
    has_paths: bool,
    /// Whether the first of two leading addresses is the client. Set if most sampled requests have
    /// two, and the first varies more.
    prefers_first_address: bool,
    /// The table defined by the most recent CSV or W3C header.
    table: Option<Table>,
    /// Whether a line from Heroku's router has been seen. Until then, application lines are parsed
    /// like any other log.
    has_router: bool,
    /// Whether a Heroku log's requests are taken from the application's lines instead of the
    /// router's.
    prefers_application: bool,
    router_mappings: MappingCache,
}

impl<'n> FormatDetector<'n> {
    /// Creates a detector for one file, calibrated on its first lines. The caller must still pass
    /// those lines to `read`.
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

    /// Chooses between the router's lines and the application's. Using both would count each
    /// request twice.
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

    /// Learns from `sample` which score to expect, and which of two leading addresses is the
    /// client.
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

    pub(crate) fn unfinished_row_lines(&self) -> u64 {
        self.table.as_ref().map_or(0, Table::unfinished_row_lines)
    }

    /// Parses one line into `self.fields`. Returns `Ok(None)` for a blank line, comment, header or
    /// incomplete CSV row.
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

    /// Returns whether a line that looks like a comment could be a CSV row whose first cell starts
    /// with `#`.
    fn may_be_csv_row(&self, text: &[u8]) -> bool {
        let is_in_csv = self.table.as_ref().is_some_and(|table| table.format.syntax == Syntax::Csv);
        let are_quotes_closed = memchr::memchr_iter(b'"', text).count().is_multiple_of(2);
        text.starts_with(b"#") && is_in_csv && are_quotes_closed
    }

    fn is_from_router(&self, line: &[u8]) -> bool {
        !self.has_custom_pattern && HerokuLine::parse(line).is_some_and(|line| line.is_from_router)
    }

    /// Parses a line of a Heroku log. Returns `None` if the file has no router lines, if the line
    /// is not from Heroku, or if it is an application line that should go to the other parsers.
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

    /// Returns whether `line` is a header, directive or comment. A header replaces the current
    /// table.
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

        // Among requests in another format, a single word such as `time` is not a header.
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

    /// Tries every layout, and caches the one with the best score. The earliest layout wins a tie.
    fn read_in_best_layout(&mut self, line: &[u8]) -> Result<ParsedLine, LineError> {
        let mut splits: Vec<PrefixSplit<'_>> = prefix_splits(line).collect();
        // An address and a dash are followed by the user name, which the client controls. The
        // prefix must end before that.
        if let Some(dash) = splits
            .iter()
            .position(|split| split.rest.starts_with(b"- ") && is_bare_address(split.last_word))
        {
            splits.truncate(dash);
        }
        if splits.iter().any(|split| split.rest.starts_with(RSYSLOG_REPEAT_MARKER)) {
            return Err(LineError::MultipleRequests);
        }

        let mut best: Option<Candidate<'_>> = None;
        let mut first_error = LineError::Format;
        'search: for reader in 0..self.readers.len() {
            if matches!(&self.readers[reader], LineReader::Text(_, text) if !text.may_match(line)) {
                continue;
            }
            for &split in &splits {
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
            LineReader::KeyValue(key_value_reader) => {
                (key_value_reader.read(prefix_split.rest, self.names, fields)?, MatchQuality::Exact)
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
            // A message that has a wanted attribute may represent a request, so it is not harmless.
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

    /// Returns whether the line must have a method and a path to count as a request. A log of
    /// non-HTTP calls may have neither, provided that the line does not look like a message or a
    /// rejected request.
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

        let is_rejected =
            fields.has_request_fields() && matches!(fields.get(STATUS), Some(b"400" | b"408"));
        let has_only_time = fields.values().flatten().all(<[u8]>::is_empty);
        let is_message =
            has_level_and_text(line) && (has_only_time || memmem::find(line, b"\"msg\"").is_some());
        let has_response = fields.get(IP).is_some() && fields.get(STATUS).is_some_and(is_status);
        is_rejected || (is_message && !has_response) || (has_only_time && self.has_paths)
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

/// Returns whether `line` is blank, a comment, or a spreadsheet's `sep=` directive.
fn is_blank_or_comment(line: &[u8]) -> bool {
    match line {
        // A CSV header may name its first column `#`.
        [b'#', b',' | b';', ..] => false,
        [] | [b'#', ..] => true,
        _ => line.len() <= "sep=;".len() && line.starts_with(b"sep="),
    }
}

/// Returns whether `error` shows that the line's format was recognized, which makes it more
/// informative than other parsers' errors.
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
