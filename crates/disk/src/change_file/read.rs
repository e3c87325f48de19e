//! Verifies and reads the change file. No I/O.
//!
//! Verification stops at the first invalid record. The file is corrupt if a later record shows that
//! the invalid one had been synced. Otherwise the rest of the file is a torn tail.

use bytes::Bytes;
use tollkeeper_engine::codec::ByteReader;
use tollkeeper_engine::time::{Timestamp, UtcTime};

use crate::change_codec::{DecodeChangeError, read_change};
use crate::encoding::{checksum_mismatch, u32_at};
use crate::layout::{Damage, verify_header};

use super::{
    CHAIN_OFFSET, ChangeMeta, ChangeRecord, HEADER_BYTES, HEADER_CHECKSUM_OFFSET, MAGIC,
    RECORD_HEADER_BYTES, RECORD_MAGIC, SYNC_MARKER, VERSION,
};

/// The offset of the instance id in the file header.
const INSTANCE_OFFSET: usize = 16;

/// Corruption in the change file, as opposed to a torn write at its end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("offset {offset}: {detail}")]
pub struct ChangeFileDamage {
    pub offset: u64,
    pub detail: String,
}

#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("no valid record begins here")]
    InvalidHeader,
    #[error("the chained {}", checksum_mismatch(*.expected, *.found))]
    ChainedChecksum { expected: u32, found: u32 },
    #[error("the payload has {length} bytes, but the file has only {remaining} more")]
    PayloadTruncated { length: usize, remaining: usize },
    #[error("{}", checksum_mismatch(*.expected, *.found))]
    PayloadChecksum { expected: u32, found: u32 },
    #[error("a sync marker has a payload")]
    MarkerWithPayload,
    #[error("{0}")]
    MalformedChange(DecodeChangeError),
    #[error("the record has a lower number than the one before")]
    OutOfOrder,
    #[error("the file ends before its first sync marker")]
    NoMarker,
}

/// The contents of a change file, verified except for any torn tail.
pub struct VerifiedChanges {
    bytes: Bytes,
    verified_bytes: usize,
    last: ChangeMeta,
}

impl VerifiedChanges {
    /// Verifies every record, and that the file belongs to `instance`. A torn tail is not an error.
    pub fn verify(bytes: Bytes, instance: [u8; 16]) -> Result<Self, ChangeFileDamage> {
        let (verified_bytes, last) = verify(&bytes, instance)?;
        Ok(Self { bytes, verified_bytes, last })
    }

    /// Returns the metadata of the last valid record, which may be a sync marker.
    pub fn last(&self) -> ChangeMeta {
        self.last
    }

    /// Returns the size of the torn tail. Ignoring the tail is safe, because its changes were never
    /// acknowledged.
    pub fn torn_bytes(&self) -> usize {
        self.bytes.len() - self.verified_bytes
    }

    /// Decodes the changes, oldest first.
    pub fn records(&self) -> impl Iterator<Item = ChangeRecord> {
        let mut offset = HEADER_BYTES;
        core::iter::from_fn(move || {
            while offset < self.verified_bytes {
                let header = RecordHeader::read(&self.bytes[offset..])?;
                let payload = offset + RECORD_HEADER_BYTES;
                offset = payload + header.payload_bytes;
                if header.kind != SYNC_MARKER {
                    // This cannot fail, because `verify` has decoded the same bytes.
                    let change = read_change(header.kind, &self.bytes[payload..offset]).ok()?;
                    let ChangeMeta { number, time, wall } = header.meta;
                    return Some(ChangeRecord { number, time, wall, change });
                }
            }
            None
        })
    }
}

struct RecordHeader {
    kind: u16,
    payload_bytes: usize,
    payload_checksum: u32,
    meta: ChangeMeta,
    /// The offset at which the record was written.
    offset: u64,
    /// How much of the file had been synced when the record was written.
    synced_bytes: u64,
}

impl RecordHeader {
    /// Parses a header without verifying its checksums.
    fn read(bytes: &[u8]) -> Option<Self> {
        let header = bytes.first_chunk::<RECORD_HEADER_BYTES>()?;
        let mut reader = &header[4..];
        let kind = reader.read_u16()?;
        let zero = reader.read_u16()?;
        let length = reader.read_u32()?;
        let payload_checksum = reader.read_u32()?;
        let [number, time, wall, offset, synced_bytes] = reader.read_u64s()?;

        let is_record = header[..4] == RECORD_MAGIC && zero == 0;
        let time = Timestamp::from_nanos(time);
        let meta = ChangeMeta { number, time, wall: UtcTime::from_nanos(wall) };
        let payload_bytes = usize::try_from(length).ok()?;
        is_record.then_some(Self {
            kind,
            payload_bytes,
            payload_checksum,
            meta,
            offset,
            synced_bytes,
        })
    }

    /// Parses the header at `offset`, and verifies its own checksum, but not the chain.
    ///
    /// The checksum is seeded with `file_checksum` and covers the record's offset, so a record from
    /// another instance's file or from another position is rejected.
    fn read_verified(bytes: &[u8], offset: usize, file_checksum: u32) -> Option<Self> {
        let header = bytes.get(offset..)?.first_chunk::<RECORD_HEADER_BYTES>()?;
        let expected = crc32c::crc32c_append(file_checksum, &header[..HEADER_CHECKSUM_OFFSET]);
        let is_intact = expected == u32_at(header, HEADER_CHECKSUM_OFFSET);
        Self::read(header).filter(|header| is_intact && header.offset == offset as u64)
    }
}

/// Returns the length of the valid prefix, and the metadata of its last record.
fn verify(bytes: &[u8], instance: [u8; 16]) -> Result<(usize, ChangeMeta), ChangeFileDamage> {
    let damage = |offset: usize, detail: String| ChangeFileDamage { offset: offset as u64, detail };
    let wrong_magic_message = "the file does not begin with `TKHAND`";
    let (mut fields, file_checksum) =
        verify_header::<HEADER_BYTES>(bytes, MAGIC, VERSION, wrong_magic_message)
            .map_err(|Damage { offset, detail, .. }| ChangeFileDamage { offset, detail })?;
    if fields.read_array() != Some(instance) {
        return Err(damage(INSTANCE_OFFSET, "the file belongs to another instance".to_owned()));
    }

    let mut offset = HEADER_BYTES;
    let mut chain = file_checksum;
    let mut last = ChangeMeta::default();
    let mut has_marker = false;
    let problem = loop {
        if offset == bytes.len() {
            break None;
        }
        match verify_record(bytes, offset, file_checksum, chain) {
            Ok(VerifiedRecord { header, next_offset, next_chain }) => {
                if header.meta.number < last.number {
                    break Some(RecordError::OutOfOrder);
                }
                has_marker |= header.kind == SYNC_MARKER;
                offset = next_offset;
                chain = next_chain;
                last = header.meta;
            }
            Err(error) => break Some(error),
        }
    };

    // A rewrite syncs the first marker before it renames the file, so a file without a marker is
    // corrupt.
    match problem {
        None if !has_marker => Err(damage(offset, RecordError::NoMarker.to_string())),
        Some(error) if !has_marker || was_synced(bytes, offset, file_checksum) => {
            Err(damage(offset, error.to_string()))
        }
        _ => Ok((offset, last)),
    }
}

struct VerifiedRecord {
    header: RecordHeader,
    next_offset: usize,
    next_chain: u32,
}

fn verify_record(
    bytes: &[u8],
    offset: usize,
    file_checksum: u32,
    chain: u32,
) -> Result<VerifiedRecord, RecordError> {
    let Some(header) = RecordHeader::read_verified(bytes, offset, file_checksum) else {
        return Err(RecordError::InvalidHeader);
    };

    let header_bytes = &bytes[offset..offset + RECORD_HEADER_BYTES];
    let expected = crc32c::crc32c_append(chain, &header_bytes[..CHAIN_OFFSET]);
    let found = u32_at(header_bytes, CHAIN_OFFSET);
    if found != expected {
        return Err(RecordError::ChainedChecksum { expected, found });
    }

    let start = offset + RECORD_HEADER_BYTES;
    let payload = start.checked_add(header.payload_bytes).and_then(|end| bytes.get(start..end));
    let Some(payload) = payload else {
        let length = header.payload_bytes;
        let remaining = bytes.len() - start;
        return Err(RecordError::PayloadTruncated { length, remaining });
    };
    let checksum = crc32c::crc32c(payload);
    if checksum != header.payload_checksum {
        let expected = header.payload_checksum;
        return Err(RecordError::PayloadChecksum { expected, found: checksum });
    }

    match header.kind {
        SYNC_MARKER if payload.is_empty() => {}
        SYNC_MARKER => return Err(RecordError::MarkerWithPayload),
        kind => _ = read_change(kind, payload).map_err(RecordError::MalformedChange)?,
    }
    Ok(VerifiedRecord { header, next_offset: start + payload.len(), next_chain: found })
}

/// Returns whether a later record proves that the byte at `offset` had been synced.
///
/// The record at `offset` is invalid and its length cannot be trusted, so later records are found
/// by scanning for their magic.
fn was_synced(bytes: &[u8], offset: usize, file_checksum: u32) -> bool {
    let rest = bytes.get(offset + 1..).unwrap_or_default();
    let candidates = rest.windows(RECORD_MAGIC.len()).enumerate();
    candidates.filter(|(_, window)| *window == RECORD_MAGIC).any(|(distance, _)| {
        let header = RecordHeader::read_verified(bytes, offset + 1 + distance, file_checksum);
        header.is_some_and(|header| header.synced_bytes > offset as u64)
    })
}
