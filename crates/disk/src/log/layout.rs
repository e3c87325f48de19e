//! The names and the bytes of the log's files: encodes and decodes them.
//! `docs/internals/formats/disk.md` describes them by byte offset. Pure.
//!
//! | on disk | here |
//! | --- | --- |
//! | segment header | [`SegmentHeader`] |
//! | record | [`Record`], and [`RecordHeader`] while it is being read |
//! | file `mark` | [`LogManifest`] |
//!
//! A reader uses the length in a [record] header after it has compared the header's own checksum,
//! and the rest of the record after it has compared the chained checksum.
//!
//! The *chain* is a checksum that each record continues from the one before. The *boot id* changes
//! when the machine restarts, which may lose writes that were not synced.
//!
//! [record]: crate::log::record::Record

use bytes::Bytes;

use crate::encoding::{checksum_mismatch, put_u64s, u32_at, u64_at};

use super::record::{Entry, Position, Record, Vote};
use super::state::LogState;

/// The first bytes of every segment. The line end in them shows whether a transfer changed line
/// ends.
const MAGIC: [u8; 8] = *b"TKLOGS\r\n";

/// The first bytes of the mark.
const MANIFEST_MAGIC: [u8; 8] = *b"TKMARK\r\n";

/// The format version that this program writes, and the only one that it reads.
pub const VERSION: u32 = 1;

/// Bytes of a segment header.
pub(super) const SEGMENT_HEADER_BYTES: usize = 160;

/// Bytes of a record header.
pub(super) const RECORD_HEADER_BYTES: usize = 56;

/// Bytes of the mark.
const MANIFEST_BYTES: usize = 72;

/// The highest number of a segment or record in a header. No log gets there, and counting on from
/// a number below it cannot overflow.
const NUMBER_MAX: u64 = u64::MAX >> 1;

/// Records begin at multiples of this.
pub(super) const ALIGN: usize = 8;

/// Ending of the names of segments.
pub(super) const SEGMENT_SUFFIX: &str = ".log";

/// Name of the file that contains the [`LogManifest`].
pub(super) const MANIFEST_NAME: &str = "mark";

/// Ending of the names of unfinished files. A start removes them.
pub(super) const TEMP_SUFFIX: &str = ".tmp";

/// The name of a segment's file.
pub(super) fn segment_name(number: u64) -> String {
    format!("{number:012}{SEGMENT_SUFFIX}")
}

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// Id of the log's owner.
    pub(super) id: [u8; 16],
    /// Number of the segment, from 1.
    pub(super) number: u64,
    /// Number of the segment's first record. All records before it were synced before the segment
    /// was created.
    pub(super) first_record: u64,
    /// Bytes of the file.
    pub(super) bytes: u64,
    /// Chained checksum of the record before the segment; 0 if there is none.
    pub(super) chain: u32,
    /// The state of the log before the segment.
    pub(super) state: LogState,
}

/// Where a record is, and what the record must match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordLocation {
    /// Number of the segment.
    pub(super) segment: u64,
    /// Offset in the segment.
    pub(super) offset: u64,
    /// Number of the record.
    pub(super) record: u64,
    /// Chained checksum of the record before.
    pub(super) chain: u32,
}

/// The header of a record. Its own checksum is verified, the record's payload is not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// Bytes of the payload.
    pub(super) payload_bytes: usize,
    /// Number of the record. Records of a log are numbered from 1.
    pub(super) number: u64,
    /// All records up to this number were synced before this one was written.
    pub(super) last_synced: u64,
    /// Checksum of this record and all records before it.
    pub(super) chain: u32,
    kind: u8,
    /// The kind of an entry. Otherwise 1 for a committed vote or a truncation that keeps an entry.
    detail: u8,
    /// Term, node and index, as far as the record has them. `Opened` has its salt first.
    words: [u64; 3],
}

/// What the file `mark` says about the log. The node writes it when it opens the log, starts a
/// segment, or closes the log. It names the last segment and a synced record, so that their loss is
/// noticed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogManifest {
    /// Id of the log's owner.
    pub(super) id: [u8; 16],
    /// The kernel's boot id.
    pub(super) boot_id: [u8; 16],
    /// Number of the last segment.
    pub(super) segment: u64,
    /// All records up to this number are synced.
    pub(super) last_synced: u64,
    /// Whether the log is in use and acknowledges records before it syncs them.
    pub(super) acks_before_sync: bool,
    /// Whether acknowledged records may ever have been lost. Once set, it stays set.
    pub(super) may_have_lost_acks: bool,
}

/// Whether the log has every record that the node has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TailStatus {
    /// No acknowledged record can be missing.
    Complete,
    /// Perhaps not. Now or earlier, the machine restarted while the node acknowledged records
    /// before it synced them. The node must neither vote nor lead under its number, because it does
    /// not know what it has told others.
    MaybeLost,
}

/// Why a segment header or a mark cannot be used.
#[derive(Debug)]
pub(super) enum HeaderError {
    /// The bytes are not what was written.
    Damaged(String),
    /// The bytes are intact, but have a version that this program does not know.
    Version(u32),
}

const KIND_ENTRY: u8 = 1;
const KIND_VOTE: u8 = 2;
const KIND_TRUNCATE: u8 = 3;
const KIND_PURGE: u8 = 4;
const KIND_COMMITTED: u8 = 5;
const KIND_OPENED: u8 = 6;

// The flags of a segment header say which parts of the log's state are set.
const HAS_VOTE: u32 = 1 << 0;
const VOTE_IS_COMMITTED: u32 = 1 << 1;
const HAS_LAST: u32 = 1 << 2;
const HAS_PURGED: u32 = 1 << 3;
const HAS_COMMITTED: u32 = 1 << 4;

// The header of a record ends with the chain, and then its own checksum.
const CHAIN_OFFSET: usize = RECORD_HEADER_BYTES - 8;
const HEADER_CHECKSUM_OFFSET: usize = RECORD_HEADER_BYTES - 4;

/// A position in the order in which files have its fields.
fn position_to_words(position: &Position) -> [u64; 3] {
    [position.term, position.node, position.index]
}

/// Bytes of a record with a payload of this length.
const fn record_bytes(payload_bytes: usize) -> usize {
    RECORD_HEADER_BYTES + payload_bytes.next_multiple_of(ALIGN)
}

impl Record {
    /// Bytes of the encoded record.
    pub(super) fn bytes(&self) -> usize {
        record_bytes(self.payload().len())
    }

    fn payload(&self) -> &[u8] {
        match self {
            Self::Entry(entry) => &entry.payload,
            _ => &[],
        }
    }

    /// Adds the bytes of the record, and returns the chained checksum up to it. `header_checksum`
    /// is that of the segment header.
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
        out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        out.extend_from_slice(&[kind, detail, 0, 0]);
        put_u64s(out, &[location.record, last_synced, term, node, index]);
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
    /// Reads a header. Returns `None` if its checksum is wrong. `header_checksum` is that of the
    /// segment header.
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

    /// Bytes of the whole record.
    pub(super) fn bytes(&self) -> usize {
        record_bytes(self.payload_bytes)
    }

    /// Whether the record is intact and follows the record with the chained checksum `chain`.
    /// `record` is the whole record, with this header.
    pub(super) fn is_chained(&self, record: &[u8], chain: u32) -> bool {
        let chain = crc32c::crc32c_append(chain, &record[..CHAIN_OFFSET]);
        crc32c::crc32c_append(chain, &record[RECORD_HEADER_BYTES..]) == self.chain
    }

    /// The index of the entry, if the record is one.
    pub(super) fn entry_index(&self) -> Option<u64> {
        (self.kind == KIND_ENTRY).then_some(self.words[2])
    }

    /// Decodes the whole record, which [`RecordHeader::is_chained`] has verified. Returns `None` if
    /// no known version writes such a record.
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
    /// Encodes the header. The checksums of the records continue from the header's checksum, so a
    /// record of another segment does not pass for one of this.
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
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&(SEGMENT_HEADER_BYTES as u32).to_le_bytes());
        out.extend_from_slice(&self.id);
        put_u64s(&mut out, &[self.number, self.first_record, self.bytes]);
        out.extend_from_slice(&self.chain.to_le_bytes());
        out.extend_from_slice(&flags.to_le_bytes());
        put_u64s(&mut out, &vote.map_or([0; 2], |vote| [vote.term, vote.node]));
        for position in [last, purged, committed] {
            put_u64s(&mut out, &position.as_ref().map_or([0; 3], position_to_words));
        }

        out.resize(SEGMENT_HEADER_BYTES - 4, 0);
        out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
        out.try_into().expect("the fields fill the header exactly")
    }

    /// Decodes a header. Also returns its checksum, from which those of the records continue.
    ///
    /// # Errors
    /// See [`HeaderError`].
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
    /// Whether the log may have lost acknowledged records. `boot` is the present boot id.
    pub(super) fn tail_status(&self, boot: [u8; 16]) -> TailStatus {
        let has_restarted = self.boot_id != boot;
        if self.may_have_lost_acks || (self.acks_before_sync && has_restarted) {
            TailStatus::MaybeLost
        } else {
            TailStatus::Complete
        }
    }

    /// Encodes the mark.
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

    /// Decodes the mark.
    ///
    /// # Errors
    /// See [`HeaderError`].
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

/// Checks the magic at the start, the version, and the checksum at the end. Returns the checksum.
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
    Position {
        term: u64_at(bytes, offset),
        node: u64_at(bytes, offset + 8),
        index: u64_at(bytes, offset + 16),
    }
}
