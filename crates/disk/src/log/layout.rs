//! File names and encodings of segments, records and the manifest. No I/O.
//! `docs/internals/formats/disk.md` specifies them by byte offset.
//!
//! | on disk | type |
//! | --- | --- |
//! | segment header | [`SegmentHeader`] |
//! | record | [`Record`], or [`RecordHeader`] while it is being read |
//! | the file `mark` | [`LogManifest`] |
//!
//! A record has two checksums:
//!
//! - The *header checksum* is verified before the record's length is used. It is seeded with the
//!   checksum of the segment header, so a record from another segment is never valid.
//! - The *chain checksum* is verified before the rest of the record is used. It is seeded with the
//!   previous record's chain checksum, so it also proves the order of the records.

use bytes::Bytes;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};

use crate::encoding::{HEADER_IS_COMPLETE, checksum_mismatch, u32_at, u64_at};

use super::record::{Entry, Position, Record, Vote};
use super::state::LogState;

/// The CRLF reveals a file transfer that converted line endings.
const MAGIC: [u8; 8] = *b"TKLOGS\r\n";

const MANIFEST_MAGIC: [u8; 8] = *b"TKMARK\r\n";

/// The version of the log format. No other version can be read.
pub const VERSION: u32 = 1;

pub(super) const SEGMENT_HEADER_BYTES: usize = 160;

pub(super) const RECORD_HEADER_BYTES: usize = 56;

const MANIFEST_BYTES: usize = 72;

/// The largest segment or record number in a header, so that incrementing cannot overflow.
const NUMBER_MAX: u64 = u64::MAX >> 1;

/// Records start at multiples of this many bytes.
pub(super) const ALIGN: usize = 8;

pub(super) const SEGMENT_SUFFIX: &str = ".log";

pub(super) const MANIFEST_NAME: &str = "mark";

/// The suffix of files that are still being written. Recovery removes them.
pub(super) const TEMP_SUFFIX: &str = ".tmp";

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:012}{SEGMENT_SUFFIX}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// The instance id.
    pub(super) id: [u8; 16],
    /// Segments are numbered from 1.
    pub(super) number: u64,
    /// The number of the segment's first record. All earlier records were synced before the segment
    /// was created.
    pub(super) first_record: u64,
    /// The preallocated size of the segment.
    pub(super) bytes: u64,
    /// The chain checksum of the last record before this segment, or 0 if there is none.
    pub(super) chain: u32,
    /// The state before the first record, so that replay can start at any segment.
    pub(super) state: LogState,
}

/// Where a record is, and what is needed to verify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub(super) segment: u64,
    pub(super) offset: u64,
    /// The record number.
    pub(super) record: u64,
    /// The chain checksum of the previous record.
    pub(super) chain: u32,
}

/// A record header with a valid header checksum. The payload has not been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) payload_bytes: usize,
    /// Records are numbered from 1, across segments.
    pub(super) number: u64,
    /// The last record that had been synced when this record was written.
    pub(super) last_synced: u64,
    /// The checksum of this record and all records before it.
    pub(super) chain: u32,
    kind: u8,
    /// The kind of an entry. For other records, 1 marks a committed vote or a truncation that keeps
    /// an entry.
    detail: u8,
    /// Term, node and index, where the record has them. `Opened` stores its salt in the first word.
    words: [u64; 3],
}

/// The contents of the file `mark`, which is written when the log is opened, starts a segment, or
/// is closed. It names the last segment and a synced record, so that recovery can detect their
/// loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogManifest {
    /// The instance id.
    pub(super) id: [u8; 16],
    /// The kernel's boot id when the log was opened. A different id means a reboot, which may have
    /// lost unsynced writes.
    pub(super) boot_id: [u8; 16],
    /// The number of the active segment.
    pub(super) segment: u64,
    /// Records up to this number are known to be synced.
    pub(super) last_synced: u64,
    /// True while the log is open with a durability other than `Always`.
    pub(super) acks_before_sync: bool,
    /// True once a recovery has reported [`TailStatus::MaybeLost`]. Never cleared.
    pub(super) may_have_lost_acks: bool,
}

/// Whether a recovered log has every record that it acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TailStatus {
    Complete,
    /// At some point the machine rebooted while the log was acknowledging records before syncing
    /// them. The node may have forgotten what it told its peers, so it must not vote or lead under
    /// its Raft node id.
    MaybeLost,
}

/// Why a segment header or manifest cannot be used.
#[derive(Debug)]
pub(super) enum HeaderError {
    Damaged(String),
    /// The file is intact, but has this unsupported version.
    Version(u32),
}

const KIND_ENTRY: u8 = 1;
const KIND_VOTE: u8 = 2;
const KIND_TRUNCATE: u8 = 3;
const KIND_PURGE: u8 = 4;
const KIND_COMMITTED: u8 = 5;
const KIND_OPENED: u8 = 6;

// Segment header flags, which say which fields of the `LogState` are present.
const HAS_VOTE: u32 = 1 << 0;
const VOTE_IS_COMMITTED: u32 = 1 << 1;
const HAS_LAST: u32 = 1 << 2;
const HAS_PURGED: u32 = 1 << 3;
const HAS_COMMITTED: u32 = 1 << 4;

// A record header ends with the chain checksum, followed by the header checksum.
const CHAIN_OFFSET: usize = RECORD_HEADER_BYTES - 8;
const HEADER_CHECKSUM_OFFSET: usize = RECORD_HEADER_BYTES - 4;

fn position_to_words(position: &Position) -> [u64; 3] {
    [position.term, position.node, position.index]
}

const fn record_bytes(payload_bytes: usize) -> usize {
    RECORD_HEADER_BYTES + payload_bytes.next_multiple_of(ALIGN)
}

impl Record {
    /// Returns the encoded size, including the header and padding.
    pub(super) fn bytes(&self) -> usize {
        record_bytes(self.payload().len())
    }

    fn payload(&self) -> &[u8] {
        match self {
            Self::Entry(entry) => &entry.payload,
            _ => &[],
        }
    }

    /// Appends the record to `out`, and returns its chain checksum. `header_checksum` is the
    /// checksum of the segment header.
    pub(super) fn encode(
        &self,
        out: &mut Vec<u8>,
        header_checksum: u32,
        location: RecordLocation,
        last_synced: u64,
    ) -> u32 {
        let (kind, detail, [term, node, index]) = match self {
            Self::Entry(entry) => (KIND_ENTRY, entry.kind, position_to_words(&entry.position)),
            Self::Vote(vote) => (KIND_VOTE, vote.is_committed.into(), [vote.term, vote.node, 0]),
            Self::Truncate(Some(kept)) => (KIND_TRUNCATE, 1, position_to_words(kept)),
            Self::Truncate(None) => (KIND_TRUNCATE, 0, [0; 3]),
            Self::Purge(position) => (KIND_PURGE, 0, position_to_words(position)),
            Self::Committed(position) => (KIND_COMMITTED, 0, position_to_words(position)),
            Self::Opened(salt) => (KIND_OPENED, 0, [*salt, 0, 0]),
        };

        let payload = self.payload();
        let start = out.len();
        out.write_u32(payload.len() as u32);
        out.extend_from_slice(&[kind, detail, 0, 0]);
        out.write_u64s(&[location.record, last_synced, term, node, index]);
        let checksums = out.len();
        out.extend_from_slice(&[0; 8]);
        out.extend_from_slice(payload);
        out.resize(start + self.bytes(), 0);

        let chain = crc32c::crc32c_append(location.chain, &out[start..checksums]);
        let chain = crc32c::crc32c_append(chain, &out[start + RECORD_HEADER_BYTES..]);
        out[checksums..checksums + 4].copy_from_slice(&chain.to_le_bytes());
        let checksum = crc32c::crc32c_append(header_checksum, &out[start..checksums + 4]);
        out[checksums + 4..checksums + 8].copy_from_slice(&checksum.to_le_bytes());
        chain
    }
}

impl RecordHeader {
    /// Returns `None` if `bytes` is too short or the checksum is wrong. `header_checksum` is the
    /// checksum of the segment header.
    pub(super) fn decode(bytes: &[u8], header_checksum: u32) -> Option<Self> {
        let bytes = bytes.first_chunk::<RECORD_HEADER_BYTES>()?;
        let expected = crc32c::crc32c_append(header_checksum, &bytes[..HEADER_CHECKSUM_OFFSET]);
        (u32_at(bytes, HEADER_CHECKSUM_OFFSET) == expected).then(|| Self {
            payload_bytes: u32_at(bytes, 0) as usize,
            kind: bytes[4],
            detail: bytes[5],
            number: u64_at(bytes, 8),
            last_synced: u64_at(bytes, 16),
            words: [u64_at(bytes, 24), u64_at(bytes, 32), u64_at(bytes, 40)],
            chain: u32_at(bytes, CHAIN_OFFSET),
        })
    }

    /// Returns the size of the whole record, including the header and padding.
    pub(super) fn bytes(&self) -> usize {
        record_bytes(self.payload_bytes)
    }

    /// Returns whether `record`, which includes this header, is intact and follows the record whose
    /// chain checksum is `chain`.
    pub(super) fn is_chained(&self, record: &[u8], chain: u32) -> bool {
        let chain = crc32c::crc32c_append(chain, &record[..CHAIN_OFFSET]);
        crc32c::crc32c_append(chain, &record[RECORD_HEADER_BYTES..]) == self.chain
    }

    pub(super) fn entry_index(&self) -> Option<u64> {
        (self.kind == KIND_ENTRY).then_some(self.words[2])
    }

    /// Decodes `record`, which must have passed [`RecordHeader::is_chained`]. Returns `None` for an
    /// unknown kind.
    pub(super) fn decode_record(&self, record: &[u8]) -> Option<Record> {
        let [term, node, index] = self.words;
        let position = Position { term, node, index };
        Some(match (self.kind, self.detail) {
            (KIND_ENTRY, kind) => {
                let payload = &record[RECORD_HEADER_BYTES..][..self.payload_bytes];
                Record::Entry(Entry { position, kind, payload: Bytes::copy_from_slice(payload) })
            }
            (KIND_VOTE, 0) => Record::Vote(Vote { term, node, is_committed: false }),
            (KIND_VOTE, 1) => Record::Vote(Vote { term, node, is_committed: true }),
            (KIND_TRUNCATE, 0) => Record::Truncate(None),
            (KIND_TRUNCATE, 1) => Record::Truncate(Some(position)),
            (KIND_PURGE, 0) => Record::Purge(position),
            (KIND_COMMITTED, 0) => Record::Committed(position),
            (KIND_OPENED, 0) => Record::Opened(term),
            _ => return None,
        })
    }
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let LogState { vote, last, purged, committed, .. } = self.state;
        let flag = |bit: u32, is_set: bool| if is_set { bit } else { 0 };
        let flags = flag(HAS_VOTE, vote.is_some())
            | flag(VOTE_IS_COMMITTED, vote.is_some_and(|vote| vote.is_committed))
            | flag(HAS_LAST, last.is_some())
            | flag(HAS_PURGED, purged.is_some())
            | flag(HAS_COMMITTED, committed.is_some());

        let mut out = Vec::with_capacity(SEGMENT_HEADER_BYTES);
        out.extend_from_slice(&MAGIC);
        out.write_u32(VERSION);
        out.write_u32(SEGMENT_HEADER_BYTES as u32);
        out.extend_from_slice(&self.id);
        out.write_u64s(&[self.number, self.first_record, self.bytes]);
        out.write_u32(self.chain);
        out.write_u32(flags);
        out.write_u64s(&vote.map_or([0; 2], |vote| [vote.term, vote.node]));
        for position in [last, purged, committed] {
            out.write_u64s(&position.as_ref().map_or([0; 3], position_to_words));
        }

        out.resize(SEGMENT_HEADER_BYTES - 4, 0);
        out.write_u32(crc32c::crc32c(&out));
        out.try_into().expect("the fields fill the header exactly")
    }

    /// Returns the header and its checksum, which seeds the checksums of the record headers.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, u32), HeaderError> {
        let Some(bytes) = bytes.first_chunk::<SEGMENT_HEADER_BYTES>() else {
            let found = bytes.len();
            let expected = SEGMENT_HEADER_BYTES;
            let detail = format!("the file has {found} bytes, but a header has {expected}");
            return Err(HeaderError::Damaged(detail));
        };
        let checksum = verify(bytes, MAGIC, "TKLOGS")?;

        let segment_bytes = u64_at(bytes, 48);
        if segment_bytes < SEGMENT_HEADER_BYTES as u64 {
            let detail = format!(
                "a segment must have at least {SEGMENT_HEADER_BYTES} bytes, but the header says \
                 {segment_bytes}"
            );
            return Err(HeaderError::Damaged(detail));
        }

        let number = u64_at(bytes, 32);
        let first_record = u64_at(bytes, 40);
        if number.max(first_record) > NUMBER_MAX {
            let detail = format!(
                "segment {number} says that it starts with record {first_record}, but no number \
                 can be above {NUMBER_MAX}"
            );
            return Err(HeaderError::Damaged(detail));
        }

        let header = Self {
            id: core::array::from_fn(|byte| bytes[16 + byte]),
            number,
            first_record,
            bytes: segment_bytes,
            chain: u32_at(bytes, 56),
            state: Self::decode_state(bytes),
        };
        Ok((header, checksum))
    }

    fn decode_state(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> LogState {
        let flags = u32_at(bytes, 60);
        let has = |flag: u32| flags & flag != 0;

        let is_committed = has(VOTE_IS_COMMITTED);
        let vote = Vote { term: u64_at(bytes, 64), node: u64_at(bytes, 72), is_committed };
        LogState::from_segment_header(
            has(HAS_VOTE).then_some(vote),
            has(HAS_LAST).then_some(position_at(bytes, 80)),
            has(HAS_PURGED).then_some(position_at(bytes, 104)),
            has(HAS_COMMITTED).then_some(position_at(bytes, 128)),
        )
    }
}

impl LogManifest {
    /// Returns the status of the log when it is opened during boot `boot`.
    pub(super) fn tail_status(&self, boot: [u8; 16]) -> TailStatus {
        let has_restarted = self.boot_id != boot;
        if self.may_have_lost_acks || (self.acks_before_sync && has_restarted) {
            TailStatus::MaybeLost
        } else {
            TailStatus::Complete
        }
    }

    pub(super) fn encode(&self) -> [u8; MANIFEST_BYTES] {
        let mut out = [0; MANIFEST_BYTES];
        out[..8].copy_from_slice(&MANIFEST_MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12] = u8::from(self.acks_before_sync) | u8::from(self.may_have_lost_acks) << 1;
        out[16..32].copy_from_slice(&self.id);
        out[32..48].copy_from_slice(&self.boot_id);
        out[48..56].copy_from_slice(&self.segment.to_le_bytes());
        out[56..64].copy_from_slice(&self.last_synced.to_le_bytes());
        let checksum = crc32c::crc32c(&out[..MANIFEST_BYTES - 4]);
        out[MANIFEST_BYTES - 4..].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let Ok(bytes) = <&[u8; MANIFEST_BYTES]>::try_from(bytes) else {
            let detail = format!("the file has {} bytes, expected {MANIFEST_BYTES}", bytes.len());
            return Err(HeaderError::Damaged(detail));
        };
        verify(bytes, MANIFEST_MAGIC, "TKMARK")?;
        Ok(Self {
            id: core::array::from_fn(|byte| bytes[16 + byte]),
            boot_id: core::array::from_fn(|byte| bytes[32 + byte]),
            segment: u64_at(bytes, 48),
            last_synced: u64_at(bytes, 56),
            acks_before_sync: bytes[12] & 1 != 0,
            may_have_lost_acks: bytes[12] & 2 != 0,
        })
    }
}

/// Checks the magic, checksum and version of a header or manifest, and returns the checksum.
fn verify(bytes: &[u8], magic: [u8; 8], magic_text: &str) -> Result<u32, HeaderError> {
    if bytes[..8] != magic {
        let detail = format!("the file does not begin with `{magic_text}`");
        return Err(HeaderError::Damaged(detail));
    }

    let end = bytes.len() - 4;
    let found = u32_at(bytes, end);
    let expected = crc32c::crc32c(&bytes[..end]);
    if found != expected {
        return Err(HeaderError::Damaged(checksum_mismatch(expected, found)));
    }

    let version = u32_at(bytes, 8);
    if version != VERSION {
        return Err(HeaderError::Version(version));
    }
    Ok(found)
}

fn position_at(bytes: &[u8], offset: usize) -> Position {
    let [term, node, index] = (&bytes[offset..]).read_u64s().expect(HEADER_IS_COMPLETE);
    Position { term, node, index }
}
