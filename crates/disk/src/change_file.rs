//! The file of operator changes: overrides, identities, and counters that an operator has set.
//! `docs/internals/formats/disk.md` describes it by byte offset.
//!
//! [`ChangeFile`] appends changes and syncs them before the operator gets an answer. Now and then
//! it rewrites the file with only the changes that still matter. [`VerifiedChanges`] reads the
//! file.
//!
//! After a power failure the file may end in the middle of a write. Such an *unfinished end* is
//! ignored, but damage in synced bytes is an error. Records tell the two apart: each says how many
//! bytes were synced before it was written.
//!
//! For example, the record at offset 500 is unreadable. If a later record says that 600 bytes were
//! synced, the file is damaged. If none says more than 500, the file ends there. A *sync marker* is
//! a record that only gives this number. The *chain* is a checksum that each record continues from
//! the one before.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tollkeeper_engine::time::{Timestamp, UtcTime};
use tollkeeper_policy::OperatorChange;

use super::change_codec::{CHANGE_BYTES_MAX, DecodeChangeError, put_change, read_change};
use super::encoding::{ByteReader, checksum_mismatch, put_u64s, u32_at};
use super::format::Format;
use super::instance::InstanceFile;
use super::layout::{Damage, verify_header};
use super::storage::{File, Storage};

/// Name of the file.
pub(super) const FILE_NAME: &str = "changes";

/// Name of a rewritten file until it is complete.
const UNFINISHED: &str = "changes.tmp";

const MAGIC: [u8; 8] = *b"TKHAND\r\n";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 40;
const RECORD_MAGIC: [u8; 4] = *b"CHNG";
const RECORD_HEADER_BYTES: usize = 64;

/// The kind of a record that has no change, and only says how many bytes are synced.
const SYNC_MARKER: u16 = 255;

/// The file should be rewritten once more than this was appended, and more than it had after the
/// last rewrite. So each byte is written about twice, however many changes there are.
pub const ADDED_BYTES_MAX: u64 = 1 << 20;

/// A rewrite writes to the file whenever it has collected this many bytes.
const WRITE_BYTES: usize = 256 << 10;

/// An operator change with its number and time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeRecord {
    /// Number of the change. When the file is rewritten, overrides and identities get the number of
    /// the last change.
    pub number: u64,
    /// When the record was written, in cluster time.
    pub time: Timestamp,
    /// When the record was written, on the system's wall clock.
    pub wall: UtcTime,
    /// The change.
    pub change: OperatorChange,
}

/// The number and time of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangeStamp {
    /// Number of the change.
    pub number: u64,
    /// When the record was written, in cluster time.
    pub time: Timestamp,
    /// When the record was written, on the system's wall clock.
    pub wall: UtcTime,
}

/// Where the file of operator changes is damaged, and how.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("offset {offset}: {what}")]
pub struct ChangeFileDamage {
    /// Offset in the file at which the damaged part begins.
    pub offset: u64,
    /// What was found, and what was expected.
    pub what: String,
}

/// Why the records of the file cannot be read any further.
#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("no valid record begins here")]
    InvalidHeader,
    #[error("the chained {}", checksum_mismatch(*.expected, *.found))]
    ChainedChecksum { expected: u32, found: u32 },
    #[error("the payload has {length} bytes, but the file has only {left} more")]
    PayloadCutOff { length: usize, left: usize },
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

/// A file of operator changes whose bytes are verified, except for an unfinished end.
pub struct VerifiedChanges {
    bytes: Bytes,
    /// Number of bytes that are verified.
    verified: usize,
    last: ChangeStamp,
}

impl VerifiedChanges {
    /// Verifies the file of an instance.
    ///
    /// # Errors
    /// The first damage. An unfinished end is not damage.
    pub fn verify(bytes: Bytes, instance: [u8; 16]) -> Result<Self, ChangeFileDamage> {
        let (verified, last) = verify(&bytes, instance)?;
        Ok(Self { bytes, verified, last })
    }

    /// Number and time of the last record.
    pub fn last(&self) -> ChangeStamp {
        self.last
    }

    /// Bytes of the unfinished end. They can be ignored, because nobody was told that they are
    /// kept.
    pub fn torn(&self) -> usize {
        self.bytes.len() - self.verified
    }

    /// All changes, in order.
    pub fn records(&self) -> impl Iterator<Item = ChangeRecord> {
        let mut offset = HEADER_BYTES;
        core::iter::from_fn(move || {
            while offset < self.verified {
                let header = RecordHeader::read(&self.bytes[offset..])?;
                let payload = offset + RECORD_HEADER_BYTES;
                offset = payload + header.payload_bytes;
                if header.kind != SYNC_MARKER {
                    // `verify` has decoded these bytes before, so this cannot fail.
                    let change = read_change(header.kind, &self.bytes[payload..offset]).ok()?;
                    let ChangeStamp { number, time, wall } = header.stamp;
                    return Some(ChangeRecord { number, time, wall, change });
                }
            }
            None
        })
    }
}

/// The header of a record.
struct RecordHeader {
    kind: u16,
    payload_bytes: usize,
    payload_checksum: u32,
    stamp: ChangeStamp,
    /// Offset of the record in the file.
    offset: u64,
    /// Bytes of the file that were synced before the record was written.
    synced: u64,
}

impl RecordHeader {
    /// Reads the fields without verifying a checksum.
    fn read(bytes: &[u8]) -> Option<Self> {
        let header = bytes.first_chunk::<RECORD_HEADER_BYTES>()?;
        let mut reader = ByteReader(&header[4..]);
        let kind = reader.u16();
        let zero = reader.u16();
        let length = reader.u32();
        let payload_checksum = reader.u32();
        let number = reader.u64();
        let time = Timestamp::from_nanos(reader.u64());
        let wall = UtcTime::from_nanos(reader.u64());
        let offset = reader.u64();
        let synced = reader.u64();

        let is_record = header[..4] == RECORD_MAGIC && zero == 0;
        let stamp = ChangeStamp { number, time, wall };
        let payload_bytes = usize::try_from(length).ok()?;
        is_record.then_some(Self { kind, payload_bytes, payload_checksum, stamp, offset, synced })
    }

    /// Reads the header at `offset` and verifies it by itself. Its checksum continues from that of
    /// the file's header. So a record from another file does not pass, nor one from another offset.
    fn read_verified(bytes: &[u8], offset: usize, file_checksum: u32) -> Option<Self> {
        let header = bytes.get(offset..)?.first_chunk::<RECORD_HEADER_BYTES>()?;
        let expected = crc32c::crc32c_append(file_checksum, &header[..RECORD_HEADER_BYTES - 8]);
        let is_intact = expected == u32_at(header, RECORD_HEADER_BYTES - 8);
        Self::read(header).filter(|header| is_intact && header.offset == offset as u64)
    }
}

/// Returns how many bytes are verified, and the stamp of the last record.
fn verify(bytes: &[u8], instance: [u8; 16]) -> Result<(usize, ChangeStamp), ChangeFileDamage> {
    let damage = |offset: usize, what: String| ChangeFileDamage { offset: offset as u64, what };
    let other_kind = "the file does not begin with `TKHAND`";
    let (mut reader, file_checksum) =
        verify_header::<HEADER_BYTES>(bytes, MAGIC, VERSION, other_kind)
            .map_err(|Damage { offset, what, .. }| ChangeFileDamage { offset, what })?;
    if reader.array() != instance {
        return Err(damage(16, "the file belongs to another instance".to_owned()));
    }

    let mut offset = HEADER_BYTES;
    let mut chain = file_checksum;
    let mut last = ChangeStamp::default();
    let mut has_marker = false;
    let problem = loop {
        if offset == bytes.len() {
            break None;
        }
        match verify_record(bytes, offset, file_checksum, chain) {
            Ok((header, next_offset, next_chain)) => {
                if header.stamp.number < last.number {
                    break Some(RecordError::OutOfOrder);
                }
                has_marker |= header.kind == SYNC_MARKER;
                offset = next_offset;
                chain = next_chain;
                last = header.stamp;
            }
            Err(error) => break Some(error),
        }
    };

    // A file gets its name only after its first records and the marker behind them are synced. So a
    // file without a marker is damaged.
    match problem {
        None if !has_marker => Err(damage(offset, RecordError::NoMarker.to_string())),
        Some(error) if !has_marker || was_synced(bytes, offset, file_checksum) => {
            Err(damage(offset, error.to_string()))
        }
        _ => Ok((offset, last)),
    }
}

/// Verifies the record at `offset`. Returns its header, the offset of the next record, and the
/// chained checksum up to there.
fn verify_record(
    bytes: &[u8],
    offset: usize,
    file_checksum: u32,
    chain: u32,
) -> Result<(RecordHeader, usize, u32), RecordError> {
    let Some(header) = RecordHeader::read_verified(bytes, offset, file_checksum) else {
        return Err(RecordError::InvalidHeader);
    };

    let raw = &bytes[offset..offset + RECORD_HEADER_BYTES];
    let expected = crc32c::crc32c_append(chain, &raw[..RECORD_HEADER_BYTES - 4]);
    let found = u32_at(raw, RECORD_HEADER_BYTES - 4);
    if found != expected {
        return Err(RecordError::ChainedChecksum { expected, found });
    }

    let start = offset + RECORD_HEADER_BYTES;
    let payload = start.checked_add(header.payload_bytes).and_then(|end| bytes.get(start..end));
    let Some(payload) = payload else {
        let length = header.payload_bytes;
        let left = bytes.len() - start;
        return Err(RecordError::PayloadCutOff { length, left });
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
    let end = start + payload.len();
    Ok((header, end, found))
}

/// Whether a later record says that the byte at `offset` was synced.
fn was_synced(bytes: &[u8], offset: usize, file_checksum: u32) -> bool {
    let rest = bytes.get(offset + 1..).unwrap_or_default();
    let candidates = rest.windows(RECORD_MAGIC.len()).enumerate();
    candidates.filter(|(_, window)| *window == RECORD_MAGIC).any(|(distance, _)| {
        let header = RecordHeader::read_verified(bytes, offset + 1 + distance, file_checksum);
        header.is_some_and(|header| header.synced > offset as u64)
    })
}

/// Writes the file of operator changes.
pub struct ChangeFile {
    storage: Arc<dyn Storage>,
    instance: Arc<InstanceFile>,
    /// `None` if there is no file yet, or if the last write failed. The file must be rewritten
    /// then, because its end may be incomplete.
    open: Option<OpenFile>,
}

struct OpenFile {
    file: Box<dyn File>,
    /// Bytes that are not written to the file yet.
    buffer: Vec<u8>,
    /// Checksum of the file's header.
    header_checksum: u32,
    /// Checksum of all records so far.
    chain: u32,
    /// Bytes of the file, including those in `buffer`.
    bytes: u64,
    /// Bytes that are synced.
    synced: u64,
    /// Bytes that the file had after the rewrite.
    rewritten: u64,
    /// Stamp of the last record.
    last: ChangeStamp,
}

impl ChangeFile {
    pub(super) fn new(storage: Arc<dyn Storage>, instance: Arc<InstanceFile>) -> Self {
        Self { storage, instance, open: None }
    }

    /// Whether changes can be appended. Otherwise the file must be rewritten first.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the bytes of the file, and how many of them were appended since the last rewrite.
    pub fn bytes(&self) -> (u64, u64) {
        self.open.as_ref().map_or((0, 0), |open| (open.bytes, open.bytes - open.rewritten))
    }

    /// Whether so much was appended that the file should be rewritten, see [`ADDED_BYTES_MAX`].
    pub fn is_long(&self) -> bool {
        let (bytes, added) = self.bytes();
        added > ADDED_BYTES_MAX.max(bytes - added)
    }

    /// Appends changes and syncs them together. Their numbers must not be lower than those before.
    ///
    /// # Errors
    /// The operating system's, or that a change is too long. The file must be rewritten then.
    pub fn add<'r>(
        &mut self,
        records: impl IntoIterator<Item = &'r ChangeRecord>,
    ) -> io::Result<()> {
        let Some(mut open) = self.open.take() else {
            return Err(io::Error::other("the file must be rewritten first"));
        };

        for record in records {
            self.instance.raise_to(Format::of_change(&record.change))?;
            open.put(record)?;
        }
        open.sync()?;

        // The marker says that these changes are synced. The next sync covers the marker itself.
        open.put_marker();
        // The changes are safe even if the marker cannot be written, so that is no error. The file
        // stays closed in that case, and must be rewritten.
        if open.flush().is_ok() {
            self.open = Some(open);
        }
        Ok(())
    }

    /// Writes a new file with these changes, and replaces the old file with it. `stamp` has the
    /// number of the last change and the present time.
    ///
    /// # Errors
    /// As for [`ChangeFile::add`]. The file is then the old one or the new one.
    pub fn rewrite(
        &mut self,
        stamp: ChangeStamp,
        records: impl Iterator<Item = ChangeRecord>,
    ) -> io::Result<()> {
        self.open = None;
        self.instance.finish_put_off_work()?;

        // An earlier attempt may have left a file.
        match self.storage.remove(UNFINISHED) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let open = self.replace(stamp, records).inspect_err(|_| {
            // The part that was written must not keep the last space of a full disk. If this fails,
            // the next attempt removes it.
            let _ = self.storage.remove(UNFINISHED);
        })?;
        self.open = Some(open);
        Ok(())
    }

    fn replace(
        &self,
        stamp: ChangeStamp,
        records: impl Iterator<Item = ChangeRecord>,
    ) -> io::Result<OpenFile> {
        let mut open = OpenFile::new(self.storage.create(UNFINISHED)?, self.instance.identity().id);
        for record in records {
            self.instance.raise_to(Format::of_change(&record.change))?;
            open.put(&record)?;
        }

        open.last = stamp;
        // The marker says that all records are synced. That is not so yet, but it is by the time
        // that the file gets its name.
        open.synced = open.bytes;
        open.put_marker();
        open.sync()?;
        open.rewritten = open.bytes;

        self.storage.rename(UNFINISHED, FILE_NAME)?;
        self.storage.sync_names()?;
        Ok(open)
    }
}

impl OpenFile {
    fn new(file: Box<dyn File>, instance: [u8; 16]) -> Self {
        let mut buffer = Vec::with_capacity(WRITE_BYTES);
        buffer.extend_from_slice(&MAGIC);
        buffer.extend_from_slice(&VERSION.to_le_bytes());
        buffer.extend_from_slice(&[0; 4]);
        buffer.extend_from_slice(&instance);
        buffer.extend_from_slice(&[0; 4]);
        let checksum = crc32c::crc32c(&buffer);
        buffer.extend_from_slice(&checksum.to_le_bytes());

        Self {
            file,
            header_checksum: checksum,
            chain: checksum,
            bytes: buffer.len() as u64,
            buffer,
            synced: 0,
            rewritten: 0,
            last: ChangeStamp::default(),
        }
    }

    fn put(&mut self, record: &ChangeRecord) -> io::Result<()> {
        let mut payload = Vec::new();
        let kind = put_change(&mut payload, &record.change);
        if payload.len() > CHANGE_BYTES_MAX {
            let found = payload.len();
            let what =
                format!("a change must have at most {CHANGE_BYTES_MAX} bytes, but has {found}");
            return Err(io::Error::other(what));
        }

        self.last = ChangeStamp { number: record.number, time: record.time, wall: record.wall };
        self.put_record(kind, &payload);
        if self.buffer.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    fn put_marker(&mut self) {
        self.put_record(SYNC_MARKER, &[]);
    }

    /// Adds a record with the stamp `self.last` to the buffer.
    fn put_record(&mut self, kind: u16, payload: &[u8]) {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&RECORD_MAGIC);
        self.buffer.extend_from_slice(&kind.to_le_bytes());
        self.buffer.extend_from_slice(&[0; 2]);
        self.buffer.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        let ChangeStamp { number, time, wall } = self.last;
        let numbers = [number, time.as_nanos(), wall.as_nanos(), self.bytes, self.synced];
        put_u64s(&mut self.buffer, &numbers);

        let checksum = crc32c::crc32c_append(self.header_checksum, &self.buffer[start..]);
        self.buffer.extend_from_slice(&checksum.to_le_bytes());
        self.chain = crc32c::crc32c_append(self.chain, &self.buffer[start..]);
        self.buffer.extend_from_slice(&self.chain.to_le_bytes());
        debug_assert_eq!(self.buffer.len() - start, RECORD_HEADER_BYTES, "the header is complete");

        self.buffer.extend_from_slice(payload);
        self.bytes += (RECORD_HEADER_BYTES + payload.len()) as u64;
    }

    /// Writes the buffer to the file, without a sync.
    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.file.sync()?;
        self.synced = self.bytes;
        Ok(())
    }
}
