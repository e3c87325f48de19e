//! Sorts requests by the time at which they began, in bounded memory. Requests with the same start
//! keep their order.
//!
//! A *run* is a batch of requests that was sorted in memory. If there are several, they go to a
//! temporary file, and are merged when they are read.
//!
//! # Records
//!
//! One request of a log, and the record in which it is kept for sorting.
//!
//! | bytes, little-endian | what |
//! | --- | --- |
//! | 4 | the length of the rest |
//! | 8 | the start |
//! | 8 | the duration plus 1, or 0 if there is none |
//! | 8 | the number of the line |
//! | 8 | the grain in the lowest byte, two flags, and the number of the file in the upper half |
//! | the rest | each value, after its length in 2 bytes |

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The usual bytes of a run.
pub(super) const RUN_BYTES: usize = 8 << 20;

/// The most runs. They have room for about two billion requests.
const RUNS_MAX: usize = 16_384;

/// The buffer of each run while they are merged.
const BUFFER_BYTES: usize = 16 << 10;

const LENGTH_BYTES: usize = 4;
const NUMBERS_BYTES: usize = 32;
const HAS_TEXT_ADDRESS: u64 = 1 << 8;
const HAS_INVALID_STATUS: u64 = 1 << 9;
const SOURCE_SHIFT: u32 = 32;

/// Stands for the length of a value if the line has no field for it.
const NO_FIELD: u16 = u16::MAX;

pub(super) struct Sorter {
    run_bytes: usize,
    records: Vec<u8>,
    index: Vec<RecordLocation>,
    sorted: SortedEntries,
}

/// Where a request lies in [`Sorter::records`].
struct RecordLocation {
    /// When the request began.
    start: u64,
    span: Range<u32>,
}

/// Requests in the order of their starts.
#[derive(Default)]
pub struct SortedEntries {
    /// The only run, if it fits into memory.
    memory: Vec<u8>,
    file: Option<File>,
    runs: Vec<Range<u64>>,
}

impl Sorter {
    /// It sorts so many bytes in memory, and then writes them to a file as one run.
    pub(super) fn new(run_bytes: usize) -> Self {
        // With space for the record that fills the run, the buffer is never copied.
        let records = Vec::with_capacity(run_bytes + run_bytes / 8);
        Self { run_bytes, records, index: Vec::new(), sorted: SortedEntries::default() }
    }

    pub(super) fn push<'v>(
        &mut self,
        entry: &Entry<'_>,
        values: impl Iterator<Item = Option<&'v [u8]>>,
    ) -> io::Result<()> {
        let offset = self.records.len();
        entry.encode(values, &mut self.records);
        let end = self.records.len();
        self.index.push(RecordLocation { start: entry.start, span: offset as u32..end as u32 });

        if end >= self.run_bytes {
            self.spill()?;
        }
        Ok(())
    }

    fn write_run(&mut self, out: &mut impl Write) -> io::Result<()> {
        self.index.sort_by_key(|place| place.start);
        for RecordLocation { span, .. } in self.index.drain(..) {
            out.write_all(&self.records[span.start as usize..span.end as usize])?;
        }
        self.records.clear();
        out.flush()
    }

    /// Moves the records from memory to the file, as one more run.
    fn spill(&mut self) -> io::Result<()> {
        if self.sorted.runs.len() == RUNS_MAX {
            return Err(io::Error::other("there are too many; replay fewer logs at once"));
        }

        // It has no name, so nobody else reads it, and it is gone however the process ends.
        let file = self.sorted.file.take().map_or_else(tempfile::tempfile, Ok)?;
        let at = self.sorted.runs.last().map_or(0, |run| run.end);
        self.sorted.runs.push(at..at + self.records.len() as u64);
        self.write_run(&mut BufWriter::with_capacity(8 * BUFFER_BYTES, &file))?;
        self.sorted.file = Some(file);
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<SortedEntries> {
        let mut memory = Vec::new();
        if self.sorted.file.is_some() {
            self.spill()?;
        } else {
            self.write_run(&mut memory)?;
        }
        Ok(SortedEntries { memory, ..self.sorted })
    }
}

/// What is left of a run in the file.
struct SpilledRun<'f> {
    file: &'f File,
    rest: Range<u64>,
}

impl Read for SpilledRun<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.rest.end - self.rest.start).min(buffer.len() as u64) as usize;
        let count = self.file.read_at(&mut buffer[..length], self.rest.start)?;
        self.rest.start += count as u64;
        Ok(count)
    }
}

/// A run, and its next record.
struct Run<'s> {
    bytes: BufReader<Box<dyn Read + 's>>,
    record: Vec<u8>,
}

impl<'s> Run<'s> {
    fn new(source: impl Read + 's) -> Self {
        Self { bytes: BufReader::with_capacity(BUFFER_BYTES, Box::new(source)), record: Vec::new() }
    }

    /// Reads the next record, and returns its start.
    fn advance(&mut self) -> io::Result<Option<u64>> {
        if self.bytes.fill_buf()?.is_empty() {
            return Ok(None);
        }

        let mut length = [0; LENGTH_BYTES];
        self.bytes.read_exact(&mut length)?;
        self.record.resize(u32::from_le_bytes(length) as usize, 0);
        self.bytes.read_exact(&mut self.record)?;
        Ok(self.record.first_chunk().copied().map(u64::from_le_bytes))
    }
}

/// The next request of a run. Of two with the same start, that of the earlier run comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RunHead {
    start: u64,
    run: usize,
}

/// Gives the requests one by one.
pub struct Entries<'s> {
    runs: Vec<Run<'s>>,
    heads: BinaryHeap<Reverse<RunHead>>,
    /// Whether the first of `next` was returned already.
    is_head_consumed: bool,
}

impl SortedEntries {
    /// Begins to read all requests. That can be done several times, also at once.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn entries(&self) -> io::Result<Entries<'_>> {
        let mut runs = Vec::new();
        if let Some(file) = &self.file {
            for range in &self.runs {
                runs.push(Run::new(SpilledRun { file, rest: range.clone() }));
            }
        }
        runs.push(Run::new(self.memory.as_slice()));

        let mut heads = BinaryHeap::new();
        for (index, run) in runs.iter_mut().enumerate() {
            if let Some(start) = run.advance()? {
                heads.push(Reverse(RunHead { start, run: index }));
            }
        }
        Ok(Entries { runs, heads, is_head_consumed: false })
    }
}

impl Entries<'_> {
    /// The next request.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry<'_>>> {
        if self.is_head_consumed
            && let Some(mut first) = self.heads.peek_mut()
        {
            let Reverse(earliest) = &mut *first;
            match self.runs[earliest.run].advance()? {
                Some(start) => earliest.start = start,
                None => {
                    PeekMut::pop(first);
                }
            }
        }
        self.is_head_consumed = true;

        let Some(Reverse(earliest)) = self.heads.peek() else { return Ok(None) };
        Ok(Entry::decode(&self.runs[earliest.run].record))
    }
}

/// One request of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// When it began, in nanoseconds since 1970.
    pub start: u64,
    /// The seconds to which the log has cut its time, or 0 if it has fractions.
    pub resolution_secs: u8,
    /// How long it took, in nanoseconds.
    pub duration: Option<u64>,
    /// The number of its file, from 0.
    pub source: u32,
    /// The number of its line, from 1.
    pub line: u64,
    /// Whether its `ip` is neither an address nor a hash.
    pub has_text_address: bool,
    /// Whether its `status` is no HTTP status.
    pub has_invalid_status: bool,
    /// The encoded values.
    pub(super) values: &'a [u8],
}

impl<'a> Entry<'a> {
    /// The wanted values, in their order. One is empty if its field is, and `None` if the line has
    /// no such field.
    pub fn values(&self) -> impl Iterator<Item = Option<&'a [u8]>> + use<'a> {
        let mut rest = self.values;
        std::iter::from_fn(move || {
            let length = u16::from_le_bytes(rest.split_off(..2)?.try_into().ok()?);
            Some(if length == NO_FIELD { None } else { rest.split_off(..usize::from(length)) })
        })
    }

    /// Appends the record. A value is cut to 65,534 bytes, which is more than a key may have.
    fn encode<'v>(&self, values: impl Iterator<Item = Option<&'v [u8]>>, records: &mut Vec<u8>) {
        let duration = self.duration.map_or(0, |duration| duration + 1);
        let mut packed = (u64::from(self.source) << SOURCE_SHIFT) | u64::from(self.resolution_secs);
        if self.has_text_address {
            packed |= HAS_TEXT_ADDRESS;
        }
        if self.has_invalid_status {
            packed |= HAS_INVALID_STATUS;
        }
        let numbers = [self.start, duration, self.line, packed];

        let offset = records.len();
        records.extend_from_slice(&[0; LENGTH_BYTES]);
        records.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        for value in values {
            let value = value.map(|value| &value[..value.len().min(usize::from(NO_FIELD - 1))]);
            let length = value.map_or(NO_FIELD, |value| value.len() as u16);
            records.extend_from_slice(&length.to_le_bytes());
            records.extend_from_slice(value.unwrap_or_default());
        }

        let length = (records.len() - offset - LENGTH_BYTES) as u32;
        records[offset..offset + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    }

    /// Reads a record, without its length.
    pub(super) fn decode(record: &'a [u8]) -> Option<Self> {
        let (numbers, values) = record.split_at_checked(NUMBERS_BYTES)?;
        let (numbers, _) = numbers.as_chunks();
        let numbers: [[u8; 8]; 4] = numbers.try_into().ok()?;
        let [start, duration, line, packed] = numbers.map(u64::from_le_bytes);

        Some(Self {
            start,
            resolution_secs: packed as u8,
            duration: duration.checked_sub(1),
            has_text_address: packed & HAS_TEXT_ADDRESS != 0,
            has_invalid_status: packed & HAS_INVALID_STATUS != 0,
            source: (packed >> SOURCE_SHIFT) as u32,
            line,
            values,
        })
    }
}
