//! Reads entries from an open log. Recent entries come from the cache. Older entries are read from
//! the segments, without holding the lock, and are verified again.
//!
//! A disk read starts at the preceding [`IndexPoint`]. With points at entries 100 and 180, reading
//! entry 150 scans the segment from entry 100.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::storage::File;

use super::files::Segment;
use super::index::{INDEX_STEP_BYTES, IndexPoint};
use super::layout::{RECORD_HEADER_BYTES, RecordHeader, segment_name};
use super::record::{Entry, Record};
use super::shared::SharedLog;

struct ReadBatch {
    entries: Vec<Entry>,
    bytes: usize,
    bytes_max: usize,
}

impl ReadBatch {
    /// Adds `entry` if it fits. The first entry always fits.
    fn try_push(&mut self, entry: Entry) -> bool {
        self.bytes = self.bytes.saturating_add(entry.payload.len());
        let fits = self.entries.is_empty() || self.bytes <= self.bytes_max;
        if fits {
            self.entries.push(entry);
        }
        fits
    }
}

/// Implements `Log::read`.
pub(super) fn read_entries(
    shared: &SharedLog,
    path: &str,
    indices: Range<u64>,
    bytes_max: usize,
) -> io::Result<Vec<Entry>> {
    let mut batch = ReadBatch { entries: Vec::new(), bytes: 0, bytes_max };
    let mut next = indices.start;
    loop {
        let state = shared.lock();
        let Some(first) = state.log.first_index() else { return Ok(batch.entries) };
        let Some(last) = state.log.last else { return Ok(batch.entries) };
        // A concurrent purge removed the next entry. Stop, so that the result has no gap.
        if next < first && !batch.entries.is_empty() {
            return Ok(batch.entries);
        }

        next = next.max(first);
        let end = indices.end.min(last.index.saturating_add(1));
        if next >= end {
            return Ok(batch.entries);
        }

        let first_in_memory = state.recent.first_index().unwrap_or(u64::MAX);
        if next >= first_in_memory {
            for entry in state.recent.iter_from(next).take((end - next) as usize) {
                if !batch.try_push(entry.clone()) {
                    break;
                }
            }
            return Ok(batch.entries);
        }

        let located = state.index.find(next).and_then(|(point, next_point_index)| {
            let segment = state.segments.get(&point.location.segment)?;
            Some((point, next_point_index, Arc::clone(segment)))
        });
        drop(state);

        let Some((point, next_point_index, segment)) = located else {
            let detail = format!("entry {next} is in no segment; this is a bug in tollkeeper");
            return Err(io::Error::other(detail));
        };
        let until = next_point_index.min(end).min(first_in_memory);
        if !read_from_segment(&segment, path, point, next..until, &mut batch)? {
            return Ok(batch.entries);
        }
        next = until;
    }
}

/// Implements `Log::verify_from`.
pub(super) fn verify_from(shared: &SharedLog, path: &str, index: u64) -> io::Result<Option<u64>> {
    let state = shared.lock();
    let Some((point, next_point_index)) = state.index.find(index) else { return Ok(None) };
    let until = next_point_index.min(state.index.end());
    let segment = state.segments.get(&point.location.segment).map(Arc::clone);
    drop(state);

    let Some(segment) = segment.filter(|_| index < until) else { return Ok(None) };
    let mut batch = ReadBatch { entries: Vec::new(), bytes: 0, bytes_max: 0 };
    // With an empty range, the scan verifies the records but collects no entries.
    read_from_segment(&segment, path, point, until..until, &mut batch)?;
    Ok(Some(until))
}

/// Verifies the records from `point` to the end of `indices`, and adds the entries in `indices` to
/// `batch`. Returns `false` if the batch is full.
fn read_from_segment(
    segment: &Segment,
    path: &str,
    point: IndexPoint,
    indices: Range<u64>,
    batch: &mut ReadBatch,
) -> io::Result<bool> {
    let mut location = point.location;
    let mut buffer =
        ReadBuffer { file: &*segment.file, offset: location.offset, bytes: Vec::new() };
    let mut next_index = point.index;
    while next_index < indices.end {
        let header = buffer.get(location.offset, RECORD_HEADER_BYTES)?;
        let header = header.and_then(|bytes| RecordHeader::decode(bytes, segment.header_checksum));
        let Some(header) = header.filter(|header| header.number == location.record) else {
            return Err(damage_error(path, segment, location.offset, "the header of a record"));
        };
        let record = buffer.get(location.offset, header.bytes())?;
        let Some(record) = record.filter(|record| header.is_chained(record, location.chain)) else {
            return Err(damage_error(path, segment, location.offset, "a record"));
        };

        if header.entry_index() == Some(next_index) {
            if next_index >= indices.start
                && let Some(Record::Entry(entry)) = header.decode_record(record)
                && !batch.try_push(entry)
            {
                return Ok(false);
            }
            next_index += 1;
        }

        location.offset += record.len() as u64;
        location.record += 1;
        location.chain = header.chain;
    }
    Ok(true)
}

/// A buffered range of a file, which saves a system call for each small record.
struct ReadBuffer<'a> {
    file: &'a dyn File,
    /// The file offset of `bytes`.
    offset: u64,
    bytes: Vec<u8>,
}

impl ReadBuffer<'_> {
    /// Returns `None` if the file ends before the range does.
    fn get(&mut self, offset: u64, length: usize) -> io::Result<Option<&[u8]>> {
        if !self.has_range(offset, length) {
            self.refill(offset, length.max(INDEX_STEP_BYTES as usize))?;
        }
        if !self.has_range(offset, length) {
            return Ok(None);
        }

        let start = (offset - self.offset) as usize;
        Ok(Some(&self.bytes[start..start + length]))
    }

    fn has_range(&self, offset: u64, length: usize) -> bool {
        offset >= self.offset && offset - self.offset + length as u64 <= self.bytes.len() as u64
    }

    fn refill(&mut self, offset: u64, length: usize) -> io::Result<()> {
        self.offset = offset;
        self.bytes.resize(length, 0);

        let mut filled = 0;
        while filled < length {
            match self.file.read_at(&mut self.bytes[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.bytes.truncate(filled);
        Ok(())
    }
}

fn damage_error(directory: &str, segment: &Segment, offset: u64, detail: &str) -> io::Error {
    let path = format!("{directory}/{}", segment_name(segment.number));
    let message =
        format!("{path} is damaged at offset {offset}: {detail} has changed since it was written");
    io::Error::new(io::ErrorKind::InvalidData, message)
}
