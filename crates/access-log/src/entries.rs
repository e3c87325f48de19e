//! An external merge sort that orders requests by start time.
//!
//! A replay needs requests in the order in which they arrived, but gateways log a request when it
//! ends, and the logs may not fit in memory. `Sorter` encodes requests into a buffer, and spills
//! each full buffer to a temporary file as a sorted *run*. [`Entries`] merges the runs. The sort is
//! stable: requests with equal start times stay in input order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The buffer size at which a run is spilled.
pub(super) const RUN_BYTES: usize = 8 << 20;

/// Bounds the memory of the merge, which needs one read buffer per run. Enough for about two
/// billion requests.
const RUNS_MAX: usize = 16_384;

/// The size of each run's read buffer during the merge.
const BUFFER_BYTES: usize = 16 << 10;

const LENGTH_BYTES: usize = 4;
const HEADER_BYTES: usize = 32;
const HAS_TEXT_ADDRESS: u64 = 1 << 8;
const HAS_INVALID_STATUS: u64 = 1 << 9;
const SOURCE_SHIFT: u32 = 32;

/// The encoded length that marks a value whose field is not in the line.
const NO_FIELD: u16 = u16::MAX;

pub(super) struct Sorter {
    run_bytes: usize,
    /// The encoded entries of the current run, in input order.
    records: Vec<u8>,
    index: Vec<RecordLocation>,
    sorted: SortedEntries,
}

/// An entry's start time, and its byte range in `Sorter::records`.
struct RecordLocation {
    start: u64,
    span: Range<u32>,
}

/// The requests of all logs, stored as sorted runs.
#[derive(Default)]
pub struct SortedEntries {
    /// The only run, if nothing was spilled.
    memory: Vec<u8>,
    file: Option<File>,
    /// The byte range of each run in `file`.
    runs: Vec<Range<u64>>,
}

impl Sorter {
    pub(super) fn new(run_bytes: usize) -> Self {
        // The slack holds the record that crosses `run_bytes`, which avoids a reallocation.
        let records = Vec::with_capacity(run_bytes + run_bytes / 8);
        Self { run_bytes, records, index: Vec::new(), sorted: SortedEntries::default() }
    }

    /// Adds an entry with the given `values`. The entry's own `values` field is ignored.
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

    /// Writes the buffered records in sorted order, and clears the buffer.
    fn write_run(&mut self, out: &mut impl Write) -> io::Result<()> {
        self.index.sort_by_key(|location| location.start);
        for RecordLocation { span, .. } in self.index.drain(..) {
            out.write_all(&self.records[span.start as usize..span.end as usize])?;
        }
        self.records.clear();
        out.flush()
    }

    fn spill(&mut self) -> io::Result<()> {
        if self.sorted.runs.len() == RUNS_MAX {
            return Err(io::Error::other("too many requests; replay fewer logs at once"));
        }

        // The file is unnamed, so it is private and disappears however the process exits.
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

/// A reader for one run. Reads are positional, so all runs can share the file.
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

struct Run<'s> {
    bytes: BufReader<Box<dyn Read + 's>>,
    /// The current record, without its length prefix.
    record: Vec<u8>,
}

impl<'s> Run<'s> {
    fn new(source: impl Read + 's) -> Self {
        Self { bytes: BufReader::with_capacity(BUFFER_BYTES, Box::new(source)), record: Vec::new() }
    }

    /// Loads the next record and returns its start time, or `None` at the end of the run.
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

/// The sort key of a run's current record. The run index breaks ties, which keeps the merge stable.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RunHead {
    start: u64,
    run: usize,
}

/// A cursor that yields requests in order of start time.
pub struct Entries<'s> {
    runs: Vec<Run<'s>>,
    heads: BinaryHeap<Reverse<RunHead>>,
    /// Whether the top of the heap has been returned. The returned entry borrows its run's buffer,
    /// so that run advances only on the next call.
    is_head_consumed: bool,
}

impl SortedEntries {
    /// Returns a new cursor at the first request. Several cursors can be used at once.
    ///
    /// # Errors
    ///
    /// Fails if the temporary file cannot be read.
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
    /// Returns the next request, or `None` after the last.
    ///
    /// # Errors
    ///
    /// Fails if the temporary file cannot be read.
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

/// One request from a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// When the request started, in nanoseconds since the Unix epoch.
    pub start: u64,
    /// The resolution to which the log truncated the time: 60, 1, or 0 if finer than a second.
    pub resolution_secs: u8,
    /// The duration in nanoseconds, if known.
    pub duration: Option<u64>,
    /// The index of the log, in the order that the logs were read.
    pub source: u32,
    /// The line number, starting at 1.
    pub line: u64,
    /// Whether the client field holds something other than an IP address or a hash.
    pub has_text_address: bool,
    /// Whether the status field holds something other than an HTTP status.
    pub has_invalid_status: bool,
    /// The values, encoded as in the record.
    pub(super) values: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Returns the values in the order of [`Options::wanted`](crate::Options::wanted). A value is
    /// `None` if the line has no such field, and empty if the field was logged without a value.
    pub fn values(&self) -> impl Iterator<Item = Option<&'a [u8]>> + use<'a> {
        let mut rest = self.values;
        std::iter::from_fn(move || {
            let length = u16::from_le_bytes(rest.split_off(..2)?.try_into().ok()?);
            Some(if length == NO_FIELD { None } else { rest.split_off(..usize::from(length)) })
        })
    }

    /// Appends a record to `records`. Values are truncated to 65,534 bytes, which is more than a
    /// key may have. All integers are little-endian.
    ///
    /// ```text
    /// u32  length of the rest of the record
    /// u64  start
    /// u64  duration + 1, or 0 if unknown
    /// u64  line
    /// u64  source << 32 | flags | resolution_secs
    /// for each value: u16 length or NO_FIELD, then the bytes
    /// ```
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

    /// Decodes a record without its length prefix.
    pub(super) fn decode(record: &'a [u8]) -> Option<Self> {
        let (numbers, values) = record.split_at_checked(HEADER_BYTES)?;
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
