//! Replays segments, and distinguishes a torn tail from data loss. No I/O.
//!
//! A crash can leave the last records incomplete. Truncating at the first invalid record would
//! handle that, but would also silently drop acknowledged entries after a corrupt one. Each record
//! therefore stores the number of the last record that was synced when it was written. The highest
//! such number determines what a missing or invalid record means:
//!
//! | record number | meaning | result |
//! | --- | --- | --- |
//! | above the last synced | a torn write | the tail is discarded |
//! | at or below it | durable data is lost | replay fails |
//!
//! For example, suppose that record 8 is unreadable. If record 9 says that records up to 7 were
//! synced, both are discarded. If it says 8, replay fails.
//!
//! The [`LogManifest`] also stores such a number, and names a segment that must exist. The chain
//! checksum shows whether a record follows its predecessor.

use core::ops::Deref;
use std::collections::VecDeque;

use tollkeeper_engine::codec::ByteReader;

use crate::error::DiskError;

use super::layout::{
    ALIGN, HeaderError, LogManifest, RECORD_HEADER_BYTES, RecordHeader, RecordLocation,
    SEGMENT_HEADER_BYTES, SegmentHeader, VERSION, segment_name,
};
use super::record::Record;
use super::state::LogState;

// Offsets of fields in the segment header and the record header.
const SEGMENT_NUMBER_OFFSET: u64 = 32;
const FIRST_RECORD_OFFSET: u64 = 40;
const RECORD_NUMBER_OFFSET: usize = 8;

/// The result of a replay, and where the log continues.
#[derive(Clone, Debug)]
pub(super) struct ReplayedLog {
    pub(super) state: LogState,
    pub(super) last_segment: SegmentHeader,
    /// Where the next record will be written.
    pub(super) next: RecordLocation,
    /// Records up to this number are known to be synced.
    #[cfg_attr(not(test), expect(dead_code, reason = "only tests read it"))]
    pub(super) last_synced: u64,
    /// The offset in the last segment of the first record that is not known to be synced.
    pub(super) unsynced_from: u64,
    /// The incomplete write at `next`, if any, which must be discarded before writing.
    pub(super) torn_tail: Option<TornTail>,
    pub(super) segments: Vec<ReplayedSegment>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayedSegment {
    pub(super) number: u64,
    pub(super) header_checksum: u32,
    /// The highest index of any entry in the segment, including truncated entries.
    pub(super) highest_index: Option<u64>,
}

/// An incomplete write at the end of the log, left by a crash or power failure. Recovery discards
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub path: String,
    /// The file offset at which the incomplete write starts.
    pub offset: u64,
    pub detail: String,
}

/// Verifies `segments`, which must be consecutive and in order. Calls `each` with every record, its
/// location and the state after it.
///
/// # Errors
///
/// Fails if synced data is missing or corrupt, or if the log has another instance id or version.
pub(super) fn replay<B: Deref<Target = [u8]>>(
    path: &str,
    id: [u8; 16],
    manifest: Option<LogManifest>,
    segments: &[(u64, B)],
    mut each: impl FnMut(RecordLocation, &Record, &LogState),
) -> Result<ReplayedLog, DiskError> {
    let headers = read_headers(path, id, segments)?;
    let manifest_segment = manifest.map_or(1, |manifest| manifest.segment);
    let ends = headers.first().zip(headers.last());
    let Some((&(first, _), &(last, _))) =
        ends.filter(|(_, (last, _))| last.number >= manifest_segment)
    else {
        return Err(missing_segment_error(
            path,
            manifest_segment,
            "it was the last segment of the log".to_owned(),
        ));
    };

    let mut cursor = ReplayCursor {
        path,
        state: first.state,
        next: RecordLocation {
            segment: first.number,
            offset: 0,
            record: first.first_record,
            chain: first.chain,
        },
        last_synced: manifest.map_or(0, |manifest| manifest.last_synced),
        unsynced: VecDeque::new(),
        torn_tail: None,
    };
    let mut replayed = Vec::with_capacity(segments.len());
    for (index, (_, bytes)) in segments.iter().enumerate() {
        let (header, header_checksum) = &headers[index];
        let end_record = headers.get(index + 1).map(|(following, _)| following.first_record);
        let length = bytes.len().min(usize::try_from(header.bytes).unwrap_or(usize::MAX));

        cursor.enter_segment(header)?;
        let segment =
            cursor.read_segment(&bytes[..length], *header_checksum, end_record, &mut each)?;
        replayed.push(segment);
    }

    let ReplayCursor { state, next, last_synced, unsynced, torn_tail, .. } = cursor;
    check_start(path, &first, &state)?;

    let unsynced_from = unsynced.front().map_or(next.offset, |record| record.offset);
    let segments = replayed;
    Ok(ReplayedLog {
        state,
        last_segment: last,
        next,
        last_synced,
        unsynced_from,
        torn_tail,
        segments,
    })
}

/// A replay in progress. See [`ReplayedLog`] for the fields that both have.
struct ReplayCursor<'a> {
    path: &'a str,
    state: LogState,
    next: RecordLocation,
    last_synced: u64,
    /// The records of the current segment that are not known to be synced.
    unsynced: VecDeque<UnsyncedRecord>,
    torn_tail: Option<TornTail>,
}

struct UnsyncedRecord {
    number: u64,
    offset: u64,
}

impl ReplayCursor<'_> {
    /// Moves to the first record of a segment, and checks that it follows the last replayed record.
    fn enter_segment(&mut self, header: &SegmentHeader) -> Result<(), DiskError> {
        if self.next.record != header.first_record || self.next.chain != header.chain {
            let before = self.next.record.saturating_sub(1);
            let detail = format!("the segment does not follow record {before}");
            return Err(damage_error(self.path, header.number, FIRST_RECORD_OFFSET, detail));
        }

        // A segment is created only after all earlier records are synced.
        self.last_synced = self.last_synced.max(header.first_record.saturating_sub(1));
        self.unsynced.clear();
        self.next.segment = header.number;
        self.next.offset = SEGMENT_HEADER_BYTES as u64;
        Ok(())
    }

    /// Replays one segment. `end_record` is the first record of the next segment. It is `None` for
    /// the last segment, which ends at the first invalid record.
    fn read_segment(
        &mut self,
        bytes: &[u8],
        header_checksum: u32,
        end_record: Option<u64>,
        each: &mut impl FnMut(RecordLocation, &Record, &LogState),
    ) -> Result<ReplayedSegment, DiskError> {
        let mut highest_index = None;
        while end_record.is_none_or(|end| self.next.record < end) {
            let rest = &bytes[self.next.offset as usize..];
            match read_record(rest, header_checksum, self.next.chain) {
                Ok((header, raw)) => {
                    let record = self.apply(&header, raw)?;
                    highest_index = highest_index.max(header.entry_index());
                    each(self.next, &record, &self.state);
                    self.advance(&header);
                }
                Err(problem) if end_record.is_some() => {
                    return Err(self.damage_error(lost_record_message(self.next.record, problem)));
                }
                Err(problem) => {
                    check_tail(
                        self.path,
                        rest,
                        header_checksum,
                        self.next,
                        self.last_synced,
                        problem,
                    )?;
                    self.torn_tail = self.to_torn_tail(problem);
                    break;
                }
            }
        }
        Ok(ReplayedSegment { number: self.next.segment, header_checksum, highest_index })
    }

    /// Decodes a record and applies it to the state. The checksums have been verified, so an error
    /// here means that the record was already wrong when it was written.
    fn apply(&mut self, header: &RecordHeader, raw: &[u8]) -> Result<Record, DiskError> {
        let expected = self.next.record;
        if header.number != expected || header.last_synced >= header.number {
            let detail = format!("the record has number {}, expected {expected}", header.number);
            return Err(self.damage_error(detail));
        }
        let Some(record) = header.decode_record(raw) else {
            return Err(self.damage_error(format!("record {expected} is of an unknown kind")));
        };

        self.state.apply(&record).map_err(|error| self.damage_error(error.to_string()))?;
        Ok(record)
    }

    fn advance(&mut self, header: &RecordHeader) {
        self.last_synced = self.last_synced.max(header.last_synced);
        self.unsynced.push_back(UnsyncedRecord { number: header.number, offset: self.next.offset });
        while self.unsynced.front().is_some_and(|record| record.number <= self.last_synced) {
            self.unsynced.pop_front();
        }

        self.next.record += 1;
        self.next.chain = header.chain;
        self.next.offset += header.bytes() as u64;
    }

    /// Returns `None` if only zeros follow, because those need no repair.
    fn to_torn_tail(&self, problem: InvalidRecord) -> Option<TornTail> {
        if problem == InvalidRecord::OnlyZeros {
            return None;
        }
        let path = format!("{}/{}", self.path, segment_name(self.next.segment));
        Some(TornTail { path, offset: self.next.offset, detail: problem.to_string() })
    }

    fn damage_error(&self, detail: String) -> DiskError {
        damage_error(self.path, self.next.segment, self.next.offset, detail)
    }
}

/// Checks that all entries before segment `first` are purged in the final `state`. Otherwise a
/// segment is missing.
fn check_start(path: &str, first: &SegmentHeader, state: &LogState) -> Result<(), DiskError> {
    let Some(needed) = first.state.last else { return Ok(()) };
    let detail = match state.purged {
        Some(purged) if purged.index >= needed.index => return Ok(()),
        Some(purged) => format!("only entries up to {} are purged", purged.index),
        None => "no entry is purged".to_owned(),
    };

    let detail =
        format!("that segment and earlier ones held entries up to {}, but {detail}", needed.index);
    Err(missing_segment_error(path, first.number.saturating_sub(1), detail))
}

/// Returns each segment's header and its checksum.
fn read_headers<B: Deref<Target = [u8]>>(
    path: &str,
    id: [u8; 16],
    segments: &[(u64, B)],
) -> Result<Vec<(SegmentHeader, u32)>, DiskError> {
    let mut headers = Vec::with_capacity(segments.len());
    for (number, bytes) in segments {
        let file = || format!("{path}/{}", segment_name(*number));
        let (header, checksum) = SegmentHeader::decode(bytes).map_err(|error| match error {
            HeaderError::Damaged(detail) => {
                damage_error(path, *number, 0, format!("header: {detail}"))
            }
            HeaderError::Version(found) => {
                DiskError::UnsupportedVersion { path: file(), found, supported: VERSION }
            }
        })?;

        if header.id != id {
            return Err(DiskError::InstanceMismatch {
                path: file(),
                found: header.id,
                expected: id,
            });
        }
        if header.number != *number {
            let detail = format!("header: the segment has number {}", header.number);
            return Err(damage_error(path, *number, SEGMENT_NUMBER_OFFSET, detail));
        }
        headers.push((header, checksum));
    }
    Ok(headers)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum InvalidRecord {
    /// The rest of the segment is zeros, which is the normal end of the log.
    #[error("the rest of the segment is zeros")]
    OnlyZeros,
    #[error("the segment ends in the middle of a record header")]
    HeaderTruncated,
    #[error("the checksum of the record header is wrong")]
    HeaderChecksum,
    #[error("the record has {length} bytes, but the segment has only {remaining} more")]
    Truncated { length: usize, remaining: usize },
    #[error("the checksum is wrong, or the record does not follow the one before")]
    BrokenChain,
}

fn read_record(
    bytes: &[u8],
    header_checksum: u32,
    chain: u32,
) -> Result<(RecordHeader, &[u8]), InvalidRecord> {
    let Some(header) = RecordHeader::decode(bytes, header_checksum) else {
        return Err(if is_zero(bytes) {
            InvalidRecord::OnlyZeros
        } else if bytes.len() < RECORD_HEADER_BYTES {
            InvalidRecord::HeaderTruncated
        } else {
            InvalidRecord::HeaderChecksum
        });
    };

    let Some(record) = bytes.get(..header.bytes()) else {
        return Err(InvalidRecord::Truncated { length: header.bytes(), remaining: bytes.len() });
    };
    if !header.is_chained(record, chain) {
        return Err(InvalidRecord::BrokenChain);
    }
    Ok((header, record))
}

/// Fails if the invalid record at `next` is known to have been synced. `rest` is the segment from
/// that record on.
fn check_tail(
    path: &str,
    rest: &[u8],
    header_checksum: u32,
    next: RecordLocation,
    last_synced: u64,
    problem: InvalidRecord,
) -> Result<(), DiskError> {
    let later = find_later_record(rest, header_checksum, next.record);
    let proof = later.filter(|(_, header)| header.last_synced >= next.record);
    if proof.is_none() && next.record > last_synced {
        return Ok(());
    }

    let mut detail = lost_record_message(next.record, problem);
    if let Some((distance, RecordHeader { number, last_synced, .. })) = proof {
        let offset = next.offset + distance as u64;
        detail += &format!(
            " (record {number} at offset {offset} says that all records up to {last_synced} were \
             synced)"
        );
    }
    Err(damage_error(path, next.segment, next.offset, detail))
}

/// Scans `bytes` for intact headers of record `damaged` or later. Returns the header with the
/// highest `last_synced`, and its offset.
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
            let number = (&bytes[RECORD_NUMBER_OFFSET..]).read_u64()?;
            // This rules out most offsets without computing a checksum.
            if !numbers.contains(&number) {
                return None;
            }
            let header = RecordHeader::decode(bytes, header_checksum)?;
            (header.last_synced < header.number).then_some((offset, header))
        })
        .max_by_key(|(_, header)| header.last_synced)
}

/// Compares whole blocks for speed, because each startup checks most of a segment.
fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; _];
    bytes.chunks(ZEROS.len()).all(|block| block == &ZEROS[..block.len()])
}

fn lost_record_message(record: u64, problem: InvalidRecord) -> String {
    format!("record {record} was synced, but is lost: {problem}")
}

fn damage_error(path: &str, segment: u64, offset: u64, detail: String) -> DiskError {
    DiskError::LogDamaged { path: format!("{path}/{}", segment_name(segment)), offset, detail }
}

fn missing_segment_error(path: &str, segment: u64, detail: String) -> DiskError {
    DiskError::LogFileMissing { path: format!("{path}/{}", segment_name(segment)), detail }
}
