//! Reads rows whose columns a header has named: those of CSV, and of the W3C format.
//!
//! # CSV
//!
//! The cells of CSV, which comes line by line.

use std::borrow::Cow;

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use memchr::memmem;

use crate::error::LineError;
use crate::fields::Fields;
use crate::fields::names::{DATE, END, FieldMapping, FieldNames, PATH, QUERY, START, TIME};
use crate::formats::{FORMATS, Format, Syntax};
use crate::input::prefix::{PrefixSplit, prefix_splits, split_prefix};

/// The most bytes of a header.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// The most quotes within one quoted cell of the W3C format.
const QUOTES_MAX: usize = 64;

/// The last of these wins if they are equally frequent in the header.
const SEPARATORS: [u8; 4] = *b"|\t;,";

/// The most lines of one row. After them, a quote counts as not closed.
pub(crate) const ROW_LINES_MAX: u64 = 16;

/// The columns of the rows since the last header.
pub(crate) struct Table {
    pub(crate) format: &'static Format,
    /// How many words stand before the header, and before each row.
    prefix_words: usize,
    mappings: Vec<FieldMapping>,
    /// `None` for the W3C format.
    csv: Option<CsvSplitter>,
}

/// What a line of a table is.
#[derive(PartialEq, Eq)]
pub(crate) enum Row {
    Complete,
    /// A row without values, or a part of a row.
    Skipped,
}

impl Table {
    /// The table that begins with this line, if it has `#Fields:`.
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

    /// The table that begins with this line, if it is CSV and one of its cells names a time.
    pub(super) fn from_csv_header(line: &[u8], names: &FieldNames) -> Option<Self> {
        let mut best: Option<Self> = None;
        for prefix_split in prefix_splits(line).filter(PrefixSplit::is_at_start) {
            let format = detect_format(Syntax::Csv, prefix_split.rest)?;
            // Most lines that come here are no header, and a splitter is slow to make.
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

    /// How many columns have something that a replay needs.
    pub(super) fn known_columns(&self) -> usize {
        self.mappings.iter().filter(|field_mapping| !field_mapping.columns.is_empty()).count()
    }

    /// How many lines were read of a row whose closing quote has not come yet.
    pub(crate) fn unfinished_row_lines(&self) -> u64 {
        self.csv.as_ref().map_or(0, |csv| csv.unfinished_row_lines)
    }

    /// Replaces `fields` with those of a row. If a quote is not closed within [`ROW_LINES_MAX`]
    /// lines, one [`LineError::UnclosedQuote`] stands for all those lines.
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

/// Takes the first cell off a row, without its quotes.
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

/// A header's value with its spaces, for which CloudFront writes `%20` and IIS writes `+`. A key
/// may have a `+` of its own, so only those are replaced where a space is usual.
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

/// Splits rows.
pub(crate) struct CsvSplitter {
    reader: Reader,
    /// The cells of the current row without their quotes, and where each ends in that text.
    text: Vec<u8>,
    ends: Vec<usize>,
    /// How much of `text` and `ends` the row has filled.
    bytes: usize,
    cells: usize,
    /// The lines of a row that has not ended.
    pub(crate) unfinished_row_lines: u64,
}

impl CsvSplitter {
    /// For rows with the separator that is most frequent in this header.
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

    /// Adds a line that is not empty, unless a quote is open. Returns the cells if it ends a row.
    pub(crate) fn push_line(
        &mut self,
        line: &[u8],
    ) -> Option<impl ExactSizeIterator<Item = &[u8]>> {
        if self.unfinished_row_lines == 0 {
            self.bytes = 0;
            self.cells = 0;
        }

        // Each byte, and the line end, may add a byte or a cell. The reader needs one to spare.
        let capacity = line.len() + 2;
        self.text.resize(self.text.len().max(self.bytes + capacity), 0);
        self.ends.resize(self.ends.len().max(self.cells + capacity), 0);

        let mut has_ended = false;
        // The reader takes empty input for the end of the file.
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

    /// Forgets a row that has not ended.
    pub(crate) fn reset(&mut self) {
        self.reader.reset();
        self.unfinished_row_lines = 0;
    }
}

/// How often a byte stands outside the quotes of a line.
fn count_unquoted(line: &[u8], needle: u8) -> usize {
    let unquoted = line.split(|byte| *byte == b'"').step_by(2).flatten();
    unquoted.filter(|byte| **byte == needle).count()
}
