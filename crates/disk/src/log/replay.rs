//! Reads the segments of a log in order, and tells an unfinished write from lost data. Pure.
//!
//! Records are numbered. Each one also has the number of the last record that was synced when it
//! was written. The highest such number decides what a missing or damaged record means:
//!
//! | number of the record | meaning | result |
//! | --- | --- | --- |
//! | above the last synced | its write did not finish, and nobody relies on it | it is cut off |
//! | at or below it | acknowledged data is lost | the log is refused |

use core::ops::Deref;
use std::collections::VecDeque;

use crate::error::DiskError;

use super::layout::{
    ALIGN, HeaderError, Location, Mark, RECORD_HEADER_BYTES, RecordHeader, SEGMENT_HEADER_BYTES,
    SegmentHeader, VERSION, segment_name,
};
use super::record::Record;
use super::state::LogState;

/// What the segments contain, and where the log continues.
#[derive(Clone, Debug)]
pub(super) struct Replayed {
    /// The state of the log after the last record.
    pub(super) state: LogState,
    /// Header of the last segment.
    pub(super) last_segment: SegmentHeader,
    /// Where the next record goes.
    pub(super) next: Location,
    /// All records up to this number are known to be synced.
    #[cfg_attr(not(test), expect(dead_code, reason = "only tests read it"))]
    pub(super) last_synced: u64,
    /// Offset in the last segment of the first record that is not known to be synced.
    pub(super) unsynced_from: u64,
    /// The unfinished end at `next`, if there is one. It must be cut off.
    pub(super) cut: Option<UnfinishedEnd>,
    /// All segments, in order.
    pub(super) segments: Vec<ReplayedSegment>,
}

/// A segment that was read.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayedSegment {
    pub(super) number: u64,
    pub(super) header_checksum: u32,
    /// The highest index of its entries, if it has any.
    pub(super) highest_index: Option<u64>,
}

/// The end of a log that was being written when the power failed or the process ended. The next
/// start cuts it off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfinishedEnd {
    /// The file.
    pub path: String,
    /// Offset in the file at which the unfinished end begins.
    pub offset: u64,
    /// What was found there.
    pub what: String,
}

/// Reads the segments, which must be in order and without gaps. Calls `each` with every record, its
/// location, and the state of the log after it.
///
/// # Errors
/// Synced data is missing or damaged, or the log has another owner or another version.
pub(super) fn replay<B: Deref<Target = [u8]>>(
    path: &str,
    id: [u8; 16],
    mark: Option<Mark>,
    segments: &[(u64, B)],
    mut each: impl FnMut(Location, &Record, &LogState),
) -> Result<Replayed, DiskError> {
    let headers = read_headers(path, id, segments)?;
    let (marked_segment, mut last_synced) =
        mark.map_or((1, 0), |mark| (mark.segment, mark.last_synced));
    let ends = headers.first().zip(headers.last());
    let Some((&(first, _), &(last, _))) =
        ends.filter(|(_, (last, _))| last.number >= marked_segment)
    else {
        return Err(missing(path, marked_segment, "it was the last segment of the log".to_owned()));
    };
    let mut state = first.state;
    let mut next = Location {
        segment: first.number,
        offset: 0,
        record: first.first_record,
        chain: first.chain,
    };
    let mut replayed = Vec::with_capacity(segments.len());
    // Number and offset of the records in the present segment that are not known to be synced.
    let mut unsynced = VecDeque::new();
    // Why the record at `next` cannot be read. `None`: only zeros follow.
    let mut problem = None;
    for (index, ((number, bytes), (header, header_checksum))) in
        segments.iter().zip(&headers).enumerate()
    {
        let number = *number;
        let header_checksum = *header_checksum;
        let following = headers.get(index + 1).map(|(header, _)| header);
        if next.record != header.first_record || next.chain != header.chain {
            let before = next.record.saturating_sub(1);
            let what = format!("the segment does not follow record {before}");
            return Err(damaged(path, number, 40, what));
        }
        last_synced = last_synced.max(header.first_record.saturating_sub(1));
        next.segment = number;
        next.offset = SEGMENT_HEADER_BYTES as u64;
        let mut highest_index = None;
        let length = bytes.len().min(usize::try_from(header.bytes).unwrap_or(usize::MAX));
        let bytes = &bytes[..length];
        unsynced.clear();
        while following.is_none_or(|following| next.record < following.first_record) {
            let rest = &bytes[next.offset as usize..];
            let (header, raw) = match read_record(rest, header_checksum, next.chain) {
                Ok(found) => found,
                Err(what) if following.is_none() => {
                    problem = what;
                    break;
                }
                Err(what) => {
                    let what = lost(next.record, what.as_deref());
                    return Err(damaged(path, number, next.offset, what));
                }
            };
            // The checksums match. If a value is wrong from here on, it was already written wrong.
            let invalid = |what: String| damaged(path, number, next.offset, what);
            if header.number != next.record || header.last_synced >= header.number {
                let found = header.number;
                let expected = next.record;
                return Err(invalid(format!("the record has number {found}, expected {expected}")));
            }
            let Some(record) = header.record(raw) else {
                return Err(invalid(format!("record {} is of an unknown kind", next.record)));
            };
            state.apply(&record).map_err(|error| invalid(error.to_string()))?;
            highest_index = highest_index.max(header.entry_index());
            each(next, &record, &state);
            last_synced = last_synced.max(header.last_synced);
            unsynced.push_back((header.number, next.offset));
            while unsynced.front().is_some_and(|(number, _)| *number <= last_synced) {
                unsynced.pop_front();
            }
            next.record += 1;
            next.chain = header.chain;
            next.offset += raw.len() as u64;
        }
        replayed.push(ReplayedSegment { number, header_checksum, highest_index });
        if following.is_none() {
            let rest = &bytes[next.offset as usize..];
            check_end(path, rest, header_checksum, next, last_synced, problem.as_deref())?;
        }
    }
    // Entries from before the first segment must be purged. Otherwise segments are missing.
    if let Some(needed) = first.state.last
        && state.purged.is_none_or(|purged| purged.index < needed.index)
    {
        let what = match state.purged {
            Some(purged) => format!("only entries up to {} are purged", purged.index),
            None => "no entry is purged".to_owned(),
        };
        let what = format!("entries up to {} were in it and before it, but {what}", needed.index);
        return Err(missing(path, first.number.saturating_sub(1), what));
    }
    let unsynced_from = unsynced.front().map_or(next.offset, |(_, offset)| *offset);
    let path = format!("{path}/{}", segment_name(next.segment));
    let cut = problem.map(|what| UnfinishedEnd { path, offset: next.offset, what });
    let segments = replayed;
    Ok(Replayed { state, last_segment: last, next, last_synced, unsynced_from, cut, segments })
}

/// Reads and verifies the headers of all segments. Returns each with its checksum.
fn read_headers<B: Deref<Target = [u8]>>(
    path: &str,
    id: [u8; 16],
    segments: &[(u64, B)],
) -> Result<Vec<(SegmentHeader, u32)>, DiskError> {
    let read = |(number, bytes): &(u64, B)| {
        let file = || format!("{path}/{}", segment_name(*number));
        let (header, checksum) = SegmentHeader::decode(bytes).map_err(|error| match error {
            HeaderError::Damaged(what) => damaged(path, *number, 0, format!("header: {what}")),
            HeaderError::Version(found) => {
                DiskError::OtherVersion { path: file(), found, supported: VERSION }
            }
        })?;
        if header.id != id {
            let found = header.id;
            let expected = id;
            return Err(DiskError::OtherInstance { path: file(), found, expected });
        }
        if header.number != *number {
            let what = format!("header: the segment has number {}", header.number);
            return Err(damaged(path, *number, 32, what));
        }
        Ok((header, checksum))
    };
    segments.iter().map(read).collect()
}

/// Returns the record at the start of these bytes, with its header.
///
/// # Errors
/// There is no valid record. The error is the reason, or `None` if only zeros follow, as at the end
/// of a log.
fn read_record(
    bytes: &[u8],
    header_checksum: u32,
    chain: u32,
) -> Result<(RecordHeader, &[u8]), Option<String>> {
    let Some(header) = RecordHeader::decode(bytes, header_checksum) else {
        let is_end = is_zero(bytes);
        let what = if bytes.len() < RECORD_HEADER_BYTES {
            "the segment ends in the middle of a record header"
        } else {
            "the checksum of the record header is wrong"
        };
        return Err((!is_end).then(|| what.to_owned()));
    };
    let Some(record) = bytes.get(..header.bytes()) else {
        let found = header.bytes();
        let left = bytes.len();
        let what = format!("the record has {found} bytes, but the segment has only {left} more");
        return Err(Some(what));
    };
    if !header.is_chained(record, chain) {
        let what = "the checksum is wrong, or the record does not follow the one before";
        return Err(Some(what.to_owned()));
    }
    Ok((header, record))
}

/// Checks that the unreadable record at `next`, in the last segment, was never synced. `rest` has
/// the bytes from there on.
///
/// # Errors
/// The record was synced, so acknowledged data is lost.
fn check_end(
    path: &str,
    rest: &[u8],
    header_checksum: u32,
    next: Location,
    last_synced: u64,
    problem: Option<&str>,
) -> Result<(), DiskError> {
    let later = find_later_record(rest, header_checksum, next.record);
    let proof = later.filter(|(_, header)| header.last_synced >= next.record);
    if proof.is_none() && next.record > last_synced {
        return Ok(());
    }
    let mut what = lost(next.record, problem);
    if let Some((distance, RecordHeader { number, last_synced, .. })) = proof {
        let offset = next.offset + distance as u64;
        what += &format!(
            " (record {number} at offset {offset} says that all records up to {last_synced} were \
             synced)"
        );
    }
    Err(damaged(path, next.segment, next.offset, what))
}

/// Searches the bytes behind the damaged record `damaged` for intact record headers. Returns the
/// one with the highest `last_synced`, and its offset.
fn find_later_record(
    bytes: &[u8],
    header_checksum: u32,
    damaged: u64,
) -> Option<(usize, RecordHeader)> {
    if is_zero(bytes) {
        return None;
    }
    let numbers = damaged..=damaged.saturating_add((bytes.len() / RECORD_HEADER_BYTES) as u64);
    let offsets = (0..bytes.len().saturating_sub(RECORD_HEADER_BYTES - 1)).step_by(ALIGN);
    offsets
        .filter_map(|offset| {
            let bytes = &bytes[offset..];
            let number = u64::from_le_bytes(*bytes[8..].first_chunk()?);
            // This rules out most offsets without computing a checksum.
            if !numbers.contains(&number) {
                return None;
            }
            let header = RecordHeader::decode(bytes, header_checksum)?;
            (header.last_synced < header.number).then_some((offset, header))
        })
        .max_by_key(|(_, header)| header.last_synced)
}

/// Whether all bytes are zero. Each start asks this about most of a segment, so it compares whole blocks.
fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; _];
    bytes.chunks(ZEROS.len()).all(|block| block == &ZEROS[..block.len()])
}

fn lost(record: u64, problem: Option<&str>) -> String {
    format!("record {record} was synced, but is lost: {}", problem.unwrap_or("there is nothing"))
}

fn damaged(path: &str, segment: u64, offset: u64, what: String) -> DiskError {
    DiskError::LogDamaged { path: format!("{path}/{}", segment_name(segment)), offset, what }
}

fn missing(path: &str, segment: u64, what: String) -> DiskError {
    DiskError::LogGone { path: format!("{path}/{}", segment_name(segment)), what }
}
