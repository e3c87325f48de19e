//! The cells of CSV, which comes line by line.

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

/// The last of these wins if they are equally frequent in the header.
const SEPARATORS: [u8; 4] = *b"|\t;,";

/// The most lines of one row. After them, a quote counts as not closed.
pub(super) const ROW_LINES_MAX: u64 = 16;

/// Splits rows.
pub(super) struct CsvSplitter {
    reader: Reader,
    /// The cells of the current row without their quotes, and where each ends in that text.
    text: Vec<u8>,
    ends: Vec<usize>,
    /// How much of `text` and `ends` the row has filled.
    bytes: usize,
    cells: usize,
    /// The lines of a row that has not ended.
    pub(super) unfinished_row_lines: u64,
}

impl CsvSplitter {
    /// For rows with the separator that is most frequent in this header.
    pub(super) fn new(header: &[u8]) -> Self {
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
    pub(super) fn add(&mut self, line: &[u8]) -> Option<impl ExactSizeIterator<Item = &[u8]>> {
        if self.unfinished_row_lines == 0 {
            self.bytes = 0;
            self.cells = 0;
        }

        // Each byte, and the line end, may add a byte or a cell. The reader needs one to spare.
        let room = line.len() + 2;
        self.text.resize(self.text.len().max(self.bytes + room), 0);
        self.ends.resize(self.ends.len().max(self.cells + room), 0);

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
    pub(super) fn reset(&mut self) {
        self.reader.reset();
        self.unfinished_row_lines = 0;
    }
}

/// How often a byte stands outside the quotes of a line.
fn count_unquoted(line: &[u8], wanted: u8) -> usize {
    let unquoted = line.split(|byte| *byte == b'"').step_by(2).flatten();
    unquoted.filter(|byte| **byte == wanted).count()
}
