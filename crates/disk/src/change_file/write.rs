//! Appends to the change file and rewrites it.

use std::io;
use std::sync::Arc;

use tollkeeper_engine::codec::ByteWriter;

use crate::change_codec::{CHANGE_BYTES_MAX, put_change};
use crate::instance::InstanceFile;
use crate::storage::{File, Storage};

use super::{
    ChangeMeta, ChangeRecord, FILE_NAME, MAGIC, RECORD_HEADER_BYTES, RECORD_MAGIC, SYNC_MARKER,
    VERSION,
};

const TEMP_FILE_NAME: &str = "changes.tmp";

/// A rewrite is due once the appended bytes exceed both this and the file's size after the last
/// rewrite.
///
/// This keeps write amplification at about 2. A file of 10 KiB is rewritten after another 1 MiB,
/// and one of 5 MiB after another 5 MiB.
pub const APPENDED_BYTES_MAX: u64 = 1 << 20;

/// The buffer is flushed when it reaches this size.
const WRITE_BYTES: usize = 256 << 10;

/// The writer of the change file.
pub struct ChangeFile {
    storage: Arc<dyn Storage>,
    instance: Arc<InstanceFile>,
    /// `None` before the first rewrite, and after a failed write, which may have left a torn tail.
    open: Option<OpenFile>,
}

struct OpenFile {
    file: Box<dyn File>,
    buffer: Vec<u8>,
    /// The checksum of the file header, which seeds the checksum of each record header.
    header_checksum: u32,
    /// The chained checksum of all headers so far.
    chain: u32,
    /// The length of the file, including the buffer.
    bytes: u64,
    synced_bytes: u64,
    bytes_after_rewrite: u64,
    last: ChangeMeta,
}

impl ChangeFile {
    pub(crate) fn new(storage: Arc<dyn Storage>, instance: Arc<InstanceFile>) -> Self {
        Self { storage, instance, open: None }
    }

    /// Returns whether [`Self::append`] can be called. If not, call [`Self::rewrite`] first.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the file's size and the bytes appended since the last rewrite, or zeros if the file
    /// is not open.
    pub fn bytes(&self) -> (u64, u64) {
        self.open
            .as_ref()
            .map_or((0, 0), |open| (open.bytes, open.bytes - open.bytes_after_rewrite))
    }

    /// Returns whether the file is due for compaction. See [`APPENDED_BYTES_MAX`].
    pub fn needs_rewrite(&self) -> bool {
        let (bytes, added) = self.bytes();
        added > APPENDED_BYTES_MAX.max(bytes - added)
    }

    /// Appends `records` with a single sync. Sequence numbers must never decrease.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, if a change is too large, or if the file is not open. The file must
    /// then be rewritten.
    pub fn append<'r>(
        &mut self,
        records: impl IntoIterator<Item = &'r ChangeRecord>,
    ) -> io::Result<()> {
        let Some(mut open) = self.open.take() else {
            return Err(io::Error::other("the file must be rewritten first"));
        };

        for record in records {
            open.put(record)?;
        }
        open.sync()?;

        // The marker reports the sync above, and becomes durable with the next sync.
        open.put_marker();
        // The changes are already durable, so a failure to write the marker is not an error. The
        // file then stays closed until it is rewritten.
        if open.flush().is_ok() {
            self.open = Some(open);
        }
        Ok(())
    }

    /// Atomically replaces the file with one that holds `records`. `meta` must have the number of
    /// the last change and the current time.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if a change is too large. Either the old or the new file is then
    /// in place.
    pub fn rewrite(
        &mut self,
        meta: ChangeMeta,
        records: impl Iterator<Item = ChangeRecord>,
    ) -> io::Result<()> {
        self.open = None;
        self.instance.run_deferred_init()?;

        // An earlier attempt may have left the temporary file behind.
        match self.storage.remove(TEMP_FILE_NAME) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let open = self.replace(meta, records).inspect_err(|_| {
            // Free the space, because the disk may be full. If this fails, the next attempt removes
            // the file.
            let _ = self.storage.remove(TEMP_FILE_NAME);
        })?;
        self.open = Some(open);
        Ok(())
    }

    fn replace(
        &self,
        meta: ChangeMeta,
        records: impl Iterator<Item = ChangeRecord>,
    ) -> io::Result<OpenFile> {
        self.instance.raise_format()?;
        let mut open =
            OpenFile::new(self.storage.create(TEMP_FILE_NAME)?, self.instance.identity().id);
        for record in records {
            open.put(&record)?;
        }

        open.last = meta;
        // The records are not synced yet, but will be before the rename, so the marker can already
        // report them as synced.
        open.synced_bytes = open.bytes;
        open.put_marker();
        open.sync()?;
        open.bytes_after_rewrite = open.bytes;

        self.storage.rename(TEMP_FILE_NAME, FILE_NAME)?;
        self.storage.sync_directory()?;
        Ok(open)
    }
}

impl OpenFile {
    fn new(file: Box<dyn File>, instance: [u8; 16]) -> Self {
        let mut buffer = Vec::with_capacity(WRITE_BYTES);
        buffer.extend_from_slice(&MAGIC);
        buffer.write_u32(VERSION);
        buffer.extend_from_slice(&[0; 4]);
        buffer.extend_from_slice(&instance);
        buffer.extend_from_slice(&[0; 4]);
        let checksum = crc32c::crc32c(&buffer);
        buffer.write_u32(checksum);

        Self {
            file,
            header_checksum: checksum,
            chain: checksum,
            bytes: buffer.len() as u64,
            buffer,
            synced_bytes: 0,
            bytes_after_rewrite: 0,
            last: ChangeMeta::default(),
        }
    }

    fn put(&mut self, record: &ChangeRecord) -> io::Result<()> {
        let mut payload = Vec::new();
        let kind = put_change(&mut payload, &record.change);
        if payload.len() > CHANGE_BYTES_MAX {
            let found = payload.len();
            let detail =
                format!("a change must have at most {CHANGE_BYTES_MAX} bytes, but has {found}");
            return Err(io::Error::other(detail));
        }

        self.last = ChangeMeta { number: record.number, time: record.time, wall: record.wall };
        self.put_record(kind, &payload);
        if self.buffer.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    fn put_marker(&mut self) {
        self.put_record(SYNC_MARKER, &[]);
    }

    /// Buffers a record with the metadata in `self.last`.
    fn put_record(&mut self, kind: u16, payload: &[u8]) {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&RECORD_MAGIC);
        self.buffer.write_u16(kind);
        self.buffer.extend_from_slice(&[0; 2]);
        self.buffer.write_u32(payload.len() as u32);
        self.buffer.write_u32(crc32c::crc32c(payload));
        let ChangeMeta { number, time, wall } = self.last;
        let numbers = [number, time.as_nanos(), wall.as_nanos(), self.bytes, self.synced_bytes];
        self.buffer.write_u64s(&numbers);

        let checksum = crc32c::crc32c_append(self.header_checksum, &self.buffer[start..]);
        self.buffer.write_u32(checksum);
        self.chain = crc32c::crc32c_append(self.chain, &self.buffer[start..]);
        self.buffer.write_u32(self.chain);
        debug_assert_eq!(self.buffer.len() - start, RECORD_HEADER_BYTES, "the header is complete");

        self.buffer.extend_from_slice(payload);
        self.bytes += (RECORD_HEADER_BYTES + payload.len()) as u64;
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        self.file.sync()?;
        self.synced_bytes = self.bytes;
        Ok(())
    }
}
