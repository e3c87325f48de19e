//! Parses logs whose header names the columns: CSV and the W3C extended log format.

use std::borrow::Cow;

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use memchr::memmem;

use crate::error::LineError;
use crate::fields::Fields;
use crate::fields::names::{DATE, END, FieldMapping, FieldNames, PATH, QUERY, START, TIME};
use crate::formats::{FORMATS, Format, Syntax};
use crate::input::prefix::{PrefixSplit, prefix_splits, split_prefix};

const HEADER_BYTES_MAX: usize = 64 << 10;

/// Bounds the search for the closing quote of a W3C cell.
const QUOTES_MAX: usize = 64;

/// The possible CSV separators. The last one wins a tie.
const SEPARATORS: [u8; 4] = *b"|\t;,";

/// The maximum number of lines in a CSV row. This limits the lines lost to an unclosed quote.
pub(crate) const ROW_LINES_MAX: u64 = 16;

pub(crate) struct Table {
    pub(crate) format: &'static Format,
    /// The number of words before the header, which are also skipped in each row.
    prefix_words: usize,
    mappings: Vec<FieldMapping>,
    /// `None` for the W3C format.
    csv: Option<CsvSplitter>,
}

#[derive(PartialEq, Eq)]
pub(crate) enum Row {
    Complete,
    /// The row is blank, or continues on the next line.
    Skipped,
}

impl Table {
    pub(super) fn from_w3c_header(
        prefix_split: PrefixSplit<'_>,
        names: &FieldNames,
    ) -> Option<Self> {
        let header = prefix_split.rest.strip_prefix(b"#Fields:")?;
        let format = detect_format(Syntax::W3c, header)?;
        let columns = header.split(u8::is_ascii_whitespace).filter(|name| !name.is_empty());
        let mappings = columns.map(|name| names.mapping(name, format)).collect();
        Some(Self { format, prefix_words: prefix_split.prefix_words, mappings, csv: None })
    }

    /// Parses `line` as a CSV header. Returns `None` unless it has a time column.
    pub(super) fn from_csv_header(line: &[u8], names: &FieldNames) -> Option<Self> {
        let mut best: Option<Self> = None;
        for prefix_split in prefix_splits(line).filter(PrefixSplit::is_at_start) {
            let format = detect_format(Syntax::Csv, prefix_split.rest)?;
            // Most lines that get here are not headers, and building a splitter is expensive.
            let mut words = prefix_split.rest.split(|byte| b",;|\t".contains(byte));
            if !words.any(|word| is_time(&names.mapping(word, format))) {
                continue;
            }

            let mut csv = CsvSplitter::new(prefix_split.rest);
            let cells = csv.push_line(prefix_split.rest).into_iter().flatten();
            let mappings = cells.map(|name| names.mapping(name, format)).collect();
            let table =
                Self { format, prefix_words: prefix_split.prefix_words, mappings, csv: Some(csv) };
            if table.known_columns() > best.as_ref().map_or(0, Self::known_columns) {
                best = Some(table);
            }
        }
        best.filter(|table| table.mappings.iter().any(is_time))
    }

    /// Returns the number of header cells whose names are recognized.
    pub(super) fn known_columns(&self) -> usize {
        self.mappings.iter().filter(|field_mapping| !field_mapping.columns.is_empty()).count()
    }

    pub(crate) fn unfinished_row_lines(&self) -> u64 {
        self.csv.as_ref().map_or(0, |csv| csv.unfinished_row_lines)
    }

    /// Fills `fields` from a row. If a quote stays open for [`ROW_LINES_MAX`] lines, a single
    /// [`LineError::UnclosedQuote`] covers all of those lines.
    pub(crate) fn read(&mut self, line: &[u8], fields: &mut Fields) -> Result<Row, LineError> {
        let line = match split_prefix(line, self.prefix_words) {
            Some(prefix_split) => prefix_split.rest,
            None if self.unfinished_row_lines() > 0 => b"",
            None => return Err(LineError::CellCount),
        };

        fields.clear();
        match &mut self.csv {
            Some(csv) => read_csv(csv, line, &self.mappings, fields),
            None => read_w3c(line.trim_ascii(), &self.mappings, fields),
        }
    }
}

fn detect_format(syntax: Syntax, header: &[u8]) -> Option<&'static Format> {
    if header.len() > HEADER_BYTES_MAX {
        return None;
    }
    FORMATS.iter().find(|format| {
        format.syntax == syntax
            && format.markers.iter().all(|marker| memmem::find(header, marker.as_bytes()).is_some())
    })
}

fn is_time(field_mapping: &FieldMapping) -> bool {
    field_mapping.fills_any(&[START, END, TIME, DATE])
}

fn read_csv(
    csv: &mut CsvSplitter,
    line: &[u8],
    field_mappings: &[FieldMapping],
    fields: &mut Fields,
) -> Result<Row, LineError> {
    let mut row = Row::Skipped;
    for (index, cell) in csv.push_line(line).into_iter().flatten().enumerate() {
        let is_filled = !cell.trim_ascii().is_empty();
        match field_mappings.get(index) {
            Some(field_mapping) => fields.set(field_mapping, cell),
            None if is_filled => return Err(LineError::CellCount),
            None => {}
        }
        if is_filled {
            row = Row::Complete;
        }
    }

    if csv.unfinished_row_lines == ROW_LINES_MAX {
        csv.reset();
        return Err(LineError::UnclosedQuote);
    }
    Ok(row)
}

fn read_w3c(
    line: &[u8],
    field_mappings: &[FieldMapping],
    fields: &mut Fields,
) -> Result<Row, LineError> {
    let separator = if line.contains(&b'\t') { b'\t' } else { b' ' };
    let mut rest = line;
    for field_mapping in field_mappings {
        let cell = next_w3c_cell(&mut rest, separator).ok_or(LineError::CellCount)?;
        if field_mapping.columns.is_empty() || field_mapping.fills_any(&[PATH, QUERY]) {
            fields.set(field_mapping, cell);
        } else {
            fields.set(field_mapping, &decode_spaces(cell, &field_mapping.field));
        }
    }
    if rest.is_empty() { Ok(Row::Complete) } else { Err(LineError::CellCount) }
}

/// Removes and returns the first cell of `rest`, without its quotes.
fn next_w3c_cell<'l>(rest: &mut &'l [u8], separator: u8) -> Option<&'l [u8]> {
    let quoted_end = match **rest {
        [] => return None,
        [b'"', ..] => {
            let mut quotes = memchr::memchr_iter(b'"', rest).skip(1).take(QUOTES_MAX);
            quotes.find(|at| rest.get(at + 1).is_none_or(|next| *next == separator))
        }
        _ => None,
    };

    let (cell, after) = match quoted_end {
        Some(end) => (&rest[1..end], &rest[end + 1..]),
        None => rest.split_at(memchr::memchr(separator, rest).unwrap_or(rest.len())),
    };
    *rest = after.strip_prefix(b"\t").unwrap_or(after.trim_ascii_start());
    Some(cell)
}

/// Restores the spaces in a header value, which CloudFront logs as `%20` and IIS as `+`. An API key
/// may contain a real `+`, so `+` is replaced only where a space is typical.
fn decode_spaces<'l>(cell: &'l [u8], field: &str) -> Cow<'l, [u8]> {
    if memchr::memchr2(b'%', b'+', cell).is_none() {
        return cell.into();
    }

    let text = String::from_utf8_lossy(cell);
    let text = if text.contains("%20") || text.contains(' ') {
        text.replace("%20", " ")
    } else if field.eq_ignore_ascii_case("cs(User-Agent)") {
        text.replace('+', " ")
    } else {
        text.replace(",+", ", ").replace(";+", "; ").replace("Bearer+", "Bearer ")
    };
    text.into_bytes().into()
}

/// An incremental CSV parser that is fed one line at a time.
pub(crate) struct CsvSplitter {
    reader: Reader,
    /// The current row's unquoted cells, concatenated. The first `bytes` bytes are valid.
    text: Vec<u8>,
    /// The end offset of each cell in `text`. The first `cells` offsets are valid.
    ends: Vec<usize>,
    bytes: usize,
    cells: usize,
    /// The number of lines consumed by a row that is still incomplete.
    pub(crate) unfinished_row_lines: u64,
}

impl CsvSplitter {
    /// Creates a splitter for the separator that occurs most often in `header`, outside quotes.
    pub(crate) fn new(header: &[u8]) -> Self {
        let separator = SEPARATORS.into_iter().max_by_key(|byte| count_unquoted(header, *byte));
        let separator = separator.unwrap_or(b',');
        let reader = ReaderBuilder::new().delimiter(separator).build();
        Self {
            reader,
            text: Vec::new(),
            ends: Vec::new(),
            bytes: 0,
            cells: 0,
            unfinished_row_lines: 0,
        }
    }

    /// Consumes a line and returns the row's cells, or `None` if the row is incomplete. `line` may
    /// be empty only while a quote is open.
    pub(crate) fn push_line(
        &mut self,
        line: &[u8],
    ) -> Option<impl ExactSizeIterator<Item = &[u8]>> {
        if self.unfinished_row_lines == 0 {
            self.bytes = 0;
            self.cells = 0;
        }

        // Each byte and the newline can add one byte or one cell, and `csv_core` needs one spare.
        let capacity = line.len() + 2;
        self.text.resize(self.text.len().max(self.bytes + capacity), 0);
        self.ends.resize(self.ends.len().max(self.cells + capacity), 0);

        let mut has_ended = false;
        // `csv_core` treats empty input as the end of the file.
        for input in [line, b"\n"].into_iter().filter(|input| !input.is_empty()) {
            let (result, _, bytes, cells) = self.reader.read_record(
                input,
                &mut self.text[self.bytes..],
                &mut self.ends[self.cells..],
            );
            self.bytes += bytes;
            self.cells += cells;
            has_ended = result == ReadRecordResult::Record;
        }

        if !has_ended {
            self.unfinished_row_lines += 1;
            return None;
        }
        self.unfinished_row_lines = 0;
        Some((0..self.cells).map(|index| self.cell(index)))
    }

    fn cell(&self, index: usize) -> &[u8] {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.text[start..self.ends[index]]
    }

    /// Discards an incomplete row.
    pub(crate) fn reset(&mut self) {
        self.reader.reset();
        self.unfinished_row_lines = 0;
    }
}

fn count_unquoted(line: &[u8], needle: u8) -> usize {
    let unquoted = line.split(|byte| *byte == b'"').step_by(2).flatten();
    unquoted.filter(|byte| **byte == needle).count()
}
