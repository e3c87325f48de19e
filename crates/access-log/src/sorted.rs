//! Sorts requests by their start, in bounded memory. What does not fit goes to a temporary file in sorted
//! runs, which are merged when they are read. Requests with the same start keep their order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The usual bytes of a run.
pub(super) const RUN_BYTES: usize = 8 << 20;

/// The most runs. They hold about two billion requests.
const RUNS_MAX: usize = 16_384;

/// The buffer of each run while they are merged.
const BUFFER_BYTES: usize = 16 << 10;

/// A record has its length in 4 bytes, four numbers of 8 bytes, and each value after its length in 2 bytes.
const NUMBERS_BYTES: usize = 32;

/// Stands for the length of a value if the line has no field for it.
const NO_FIELD: u16 = u16::MAX;

/// One request of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// When it began, in nanoseconds since 1970.
    pub start: u64,
    /// The seconds to which the log has cut its time, or 0 if it has fractions.
    pub grain: u8,
    /// How long it took, in nanoseconds.
    pub duration: Option<u64>,
    /// The number of its file, from 0.
    pub source: u32,
    /// The number of its line, from 1.
    pub line: u64,
    /// Whether its `ip` is neither an address nor a hash.
    pub has_text_address: bool,
    /// Whether its `status` is no HTTP status.
    pub has_odd_status: bool,
    /// The encoded values.
    pub(super) values: &'a [u8],
}

impl<'a> Entry<'a> {
    /// The wanted values, in their order. One is empty if its field is, and `None` if the line has no
    /// such field.
    pub fn values(&self) -> impl Iterator<Item = Option<&'a [u8]>> + use<'a> {
        let mut rest = self.values;
        std::iter::from_fn(move || {
            let length = u16::from_le_bytes(rest.split_off(..2)?.try_into().ok()?);
            Some(if length == NO_FIELD { None } else { rest.split_off(..usize::from(length)) })
        })
    }

    fn decode(record: &'a [u8]) -> Option<Self> {
        let (numbers, values) = record.split_at_checked(NUMBERS_BYTES)?;
        let [start, duration, line, rest] =
            <[[u8; 8]; 4]>::try_from(numbers.as_chunks().0).ok()?.map(u64::from_le_bytes);
        Some(Self {
            start,
            grain: rest as u8,
            duration: duration.checked_sub(1),
            has_text_address: rest >> 8 & 1 == 1,
            has_odd_status: rest >> 9 & 1 == 1,
            source: (rest >> 32) as u32,
            line,
            values,
        })
    }
}

pub(super) struct Sorter {
    run_bytes: usize,
    records: Vec<u8>,
    /// The start of each record, and where it lies.
    index: Vec<(u64, Range<u32>)>,
    sorted: Sorted,
}

/// Requests in the order of their starts.
#[derive(Default)]
pub struct Sorted {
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
        Self { run_bytes, records, index: Vec::new(), sorted: Sorted::default() }
    }

    /// A value is cut to 65,534 bytes, which is more than a key may have.
    pub(super) fn push<'v>(
        &mut self,
        entry: &Entry<'_>,
        values: impl Iterator<Item = Option<&'v [u8]>>,
    ) -> io::Result<()> {
        let records = &mut self.records;
        let at = records.len();
        let duration = entry.duration.map_or(0, |duration| duration + 1);
        let numbers = [
            entry.start,
            duration,
            entry.line,
            u64::from(entry.source) << 32
                | u64::from(entry.has_odd_status) << 9
                | u64::from(entry.has_text_address) << 8
                | u64::from(entry.grain),
        ];
        records.extend_from_slice(&[0; 4]);
        records.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        for value in values {
            let value = value.map(|value| &value[..value.len().min(usize::from(NO_FIELD - 1))]);
            let length = value.map_or(NO_FIELD, |value| value.len() as u16);
            records.extend_from_slice(&length.to_le_bytes());
            records.extend_from_slice(value.unwrap_or_default());
        }
        let end = records.len();
        records[at..at + 4].copy_from_slice(&((end - at - 4) as u32).to_le_bytes());
        self.index.push((entry.start, at as u32..end as u32));
        if end >= self.run_bytes { self.spill() } else { Ok(()) }
    }

    fn write_run(&mut self, out: &mut impl Write) -> io::Result<()> {
        self.index.sort_by_key(|(start, _)| *start);
        for (_, span) in self.index.drain(..) {
            out.write_all(&self.records[span.start as usize..span.end as usize])?;
        }
        self.records.clear();
        out.flush()
    }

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

    pub(super) fn finish(mut self) -> io::Result<Sorted> {
        let mut memory = Vec::new();
        if self.sorted.file.is_some() { self.spill() } else { self.write_run(&mut memory) }?;
        Ok(Sorted { memory, ..self.sorted })
    }
}

/// What is left of a run in the file.
struct Part<'f> {
    file: &'f File,
    rest: Range<u64>,
}

impl Read for Part<'_> {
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

impl Run<'_> {
    /// Reads the next record, and returns its start.
    fn advance(&mut self) -> io::Result<Option<u64>> {
        if self.bytes.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut length = [0; 4];
        self.bytes.read_exact(&mut length)?;
        self.record.resize(u32::from_le_bytes(length) as usize, 0);
        self.bytes.read_exact(&mut self.record)?;
        Ok(self.record.first_chunk().copied().map(u64::from_le_bytes))
    }
}

/// Gives the requests one by one.
pub struct Entries<'s> {
    runs: Vec<Run<'s>>,
    /// The next start of each run, with its index.
    next: BinaryHeap<Reverse<(u64, usize)>>,
    /// Whether the first of `next` was returned already.
    is_taken: bool,
}

impl Sorted {
    /// Begins to read all requests. That can be done several times, also at once.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn entries(&self) -> io::Result<Entries<'_>> {
        let parts = self.file.iter().flat_map(|file| {
            self.runs
                .iter()
                .map(move |run| Box::new(Part { file, rest: run.clone() }) as Box<dyn Read>)
        });
        let all = parts.chain([Box::new(&*self.memory) as Box<dyn Read>]);
        let run = |bytes| Run {
            bytes: BufReader::with_capacity(BUFFER_BYTES, bytes),
            record: Vec::new(),
        };
        let mut runs: Vec<Run<'_>> = all.map(run).collect();
        let mut next = BinaryHeap::new();
        for (index, run) in runs.iter_mut().enumerate() {
            next.extend(run.advance()?.map(|start| Reverse((start, index))));
        }
        Ok(Entries { runs, next, is_taken: false })
    }
}

impl Entries<'_> {
    /// The next request.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry<'_>>> {
        if std::mem::replace(&mut self.is_taken, true)
            && let Some(mut first) = self.next.peek_mut()
        {
            match self.runs[first.0.1].advance()? {
                Some(start) => first.0.0 = start,
                None => drop(std::collections::binary_heap::PeekMut::pop(first)),
            }
        }
        Ok(self
            .next
            .peek()
            .and_then(|Reverse((_, index))| Entry::decode(&self.runs[*index].record)))
    }
}
