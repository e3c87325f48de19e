//! Splits CSV text into records and cells. Detects the separator, and rejects unbalanced quotes,
//! which would swallow later records.

use csv_core::{ReadFieldResult, Reader, ReaderBuilder};

use crate::cell::trim;
use crate::encoding::count_line_endings;

/// In a tie, the later separator wins.
const SEPARATORS: [u8; 4] = *b"|\t;,";

/// Large enough for a key, which has at most 64 KiB.
const CELL_BYTES_MAX: usize = 128 << 10;

/// The maximum size of a CSV record or JSON line, excluding ignored columns. This bounds the memory
/// used to parse a line.
pub(crate) const LINE_BYTES_MAX: usize = 1 << 20;

/// Cells of ignored columns are truncated to this length, which is enough to recognize a blank row
/// or another header.
const IGNORED_CELL_BYTES_MAX: usize = 1 << 10;

/// The maximum number of columns in a spreadsheet.
const CELLS_MAX: usize = 16_384;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CsvError {
    #[error("a quote is not closed, or text follows it; write a quote in a cell as \"\"")]
    UnclosedQuote,
    #[error("a cell is longer than 128 KiB")]
    CellTooLong,
    #[error("the line is longer than 1 MiB, not counting ignored columns")]
    LineTooLong,
    #[error("the line has more columns than a spreadsheet can have")]
    TooManyCells,
}

pub(crate) struct CsvRecord {
    /// The line on which the record starts, counted from 1.
    pub(crate) line: u64,
    pub(crate) cells: Result<Vec<String>, CsvError>,
    /// Whether the file ends without a line ending after this record.
    pub(crate) is_unterminated: bool,
}

/// An iterator over the non-blank records of a CSV file. It ends after the first error.
pub(crate) struct CsvRecords<'t> {
    rest: &'t str,
    /// The line on which `rest` starts.
    line: u64,
    reader: Reader,
    separator: char,
    /// A scratch buffer for the current cell.
    cell: Vec<u8>,
    /// Whether each column is ignored. The caller sets this after reading a header.
    pub(crate) is_ignored: Vec<bool>,
}

impl<'t> CsvRecords<'t> {
    /// Skips any blank lines, `#` comments and `sep=` line before the header. Without a `sep=`
    /// line, the separator is inferred from the header.
    pub(crate) fn new(text: &'t str) -> Self {
        let mut rest = text;
        let mut stated_separator = None;
        let header = loop {
            rest = rest.trim_start_matches(['\u{feff}', '\r', '\n']);
            let first = rest.split(['\r', '\n']).next().unwrap_or_default();
            match first.trim_start_matches('"').as_bytes() {
                [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', separator, ..]
                    if SEPARATORS.contains(separator) =>
                {
                    stated_separator = Some(*separator);
                }
                // A `#` followed by a separator is a column of row numbers, not a comment.
                [b'#', rest @ ..]
                    if !rest.first().is_some_and(|next| SEPARATORS.contains(next)) => {}
                _ if trim(first).is_empty() && !rest.is_empty() => {}
                _ => break first,
            }
            rest = &rest[first.len()..];
        };

        let separator = stated_separator.unwrap_or_else(|| most_frequent_separator(header));
        Self {
            rest,
            line: 1 + count_line_endings(&text.as_bytes()[..text.len() - rest.len()]),
            reader: ReaderBuilder::new().delimiter(separator).build(),
            separator: separator.into(),
            cell: vec![0; CELL_BYTES_MAX],
            is_ignored: Vec::new(),
        }
    }

    pub(crate) fn bytes_left(&self) -> usize {
        self.rest.len()
    }

    fn read_cells(&mut self) -> Result<Vec<String>, CsvError> {
        let mut cells = Vec::new();
        let mut counted_bytes = 0;
        while cells.len() < CELLS_MAX {
            let bytes_before = self.rest.len();
            // `csv_core` recognizes a quote only at the start of a cell, so skip any padding before
            // it.
            let is_padding = |c| matches!(c, ' ' | '\t' | '\u{feff}') && c != self.separator;
            let unpadded = self.rest.trim_start_matches(is_padding);
            if unpadded.starts_with('"') {
                self.rest = unpadded;
            }

            let (mut result, read, mut written) =
                self.reader.read_field(self.rest.as_bytes(), &mut self.cell);
            let (raw, rest) = self.rest.split_at_checked(read).ok_or(CsvError::UnclosedQuote)?;
            if raw.starts_with('"') && !is_well_quoted(raw.trim_end_matches(self.separator)) {
                return Err(CsvError::UnclosedQuote);
            }
            if result == ReadFieldResult::InputEmpty {
                // Empty input signals the end of the file to `csv_core`.
                (result, _, _) = self.reader.read_field(&[], &mut []);
            }

            self.rest = rest;
            let line_end_bytes = usize::from(raw.ends_with(['\r', '\n']));
            if self.is_ignored.get(cells.len()) == Some(&true) {
                written = written.min(IGNORED_CELL_BYTES_MAX);
            } else {
                counted_bytes += (bytes_before - rest.len()).saturating_sub(line_end_bytes);
            }
            if counted_bytes > LINE_BYTES_MAX {
                return Err(CsvError::LineTooLong);
            }

            cells.push(String::from_utf8_lossy(&self.cell[..written]).into_owned());
            match result {
                ReadFieldResult::Field { record_end: false } => {}
                ReadFieldResult::OutputFull => return Err(CsvError::CellTooLong),
                _ => return Ok(cells),
            }
        }
        Err(CsvError::TooManyCells)
    }
}

impl Iterator for CsvRecords<'_> {
    type Item = CsvRecord;

    fn next(&mut self) -> Option<CsvRecord> {
        while !self.rest.is_empty() {
            let before = self.rest;
            let line = self.line;
            let is_empty = before.starts_with(['\r', '\n']);
            let cells = if is_empty { Ok(Vec::new()) } else { self.read_cells() };

            self.rest = if cells.is_ok() { self.rest.trim_start_matches(['\r', '\n']) } else { "" };
            let raw = &before[..before.len() - self.rest.len()];
            self.line += count_line_endings(raw.as_bytes());

            let is_blank =
                cells.as_ref().is_ok_and(|cells| cells.iter().all(|cell| trim(cell).is_empty()));
            if !is_blank {
                return Some(CsvRecord {
                    line,
                    cells,
                    is_unterminated: !raw.ends_with(['\r', '\n']),
                });
            }
        }
        None
    }
}

fn most_frequent_separator(header: &str) -> u8 {
    let unquoted = header.split('"').step_by(2).flat_map(str::bytes);
    let count = |separator: &u8| unquoted.clone().filter(|byte| byte == separator).count();
    SEPARATORS.into_iter().max_by_key(count).unwrap_or(b',')
}

/// Whether `raw`, which starts with a quote, ends with one and doubles every quote in between.
/// `csv_core` does not check this.
fn is_well_quoted(raw: &str) -> bool {
    let inner = raw[1..].trim_end().strip_suffix('"');
    inner.is_some_and(|inner| inner.split("\"\"").all(|part| !part.contains('"')))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: &str) -> String {
        let format_record = |CsvRecord { line, cells, .. }| match cells {
            Ok(cells) => format!("{line}:{}", cells.join("|")),
            Err(_) => format!("{line}:error"),
        };
        CsvRecords::new(text).map(format_record).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn records_have_the_line_in_which_they_begin() {
        for (text, records) in [
            ("a,b\r\n\r\n,\r\n1,2", "1:a|b 4:1|2"),
            ("a;b\r1,5;\r\r3;", "1:a|b 2:1,5| 4:3|"),
            ("\u{feff}sep=;\r\n# note\r\na,b;c\r\n", "3:a,b|c"),
            ("\n \na\tb\n\t\"x\ny\"\n1\t2\n", "3:a|b 4:|x\ny 6:1|2"),
            ("a, \"b,\"\"c\"\"\"\n5\" disk,\"\"", "1:a|b,\"c\" 2:5\" disk|"),
            ("a,b\n1,\"2\n3,4\n", "1:a|b 2:error"),
            ("a,b\n1,\"2\n3,\"4\"\n", "1:a|b 2:error"),
            ("#,a\n1,2", "1:#|a 2:1|2"),
            ("a;\"b, c, d\"", "1:a|b, c, d"),
            ("", ""),
        ] {
            assert_eq!(read(text), records, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_read_to_its_end(text in "(sep=)?[ \",;#\r\n\taü\u{feff}]{0,16}") {
            prop_assert!(CsvRecords::new(&text).count() <= text.len());
        }
    }
}
