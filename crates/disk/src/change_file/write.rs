//! Appends to the [file of operator changes](super), and rewrites it.

use std::io;
use std::sync::Arc;

use crate::change_codec::{CHANGE_BYTES_MAX, put_change};
use crate::encoding::put_u64s;
use crate::format::Format;
use crate::instance::InstanceFile;
use crate::storage::{File, Storage};

use super::{
    ChangeMeta, ChangeRecord, FILE_NAME, MAGIC, RECORD_HEADER_BYTES, RECORD_MAGIC, SYNC_MARKER,
    VERSION,
};

/// Name of a rewritten file until it is complete.
const TEMP_FILE_NAME: &str = "changes.tmp";

/// The file should be rewritten once more than this was appended, and more than it had after the
/// last rewrite. So each byte is written about twice, however many changes there are.
/// A file of 10 KiB is due after another 1 MiB, and one of 5 MiB after another 5 MiB.
pub const APPENDED_BYTES_MAX: u64 = 1 << 20;

/// A rewrite writes to the file whenever it has collected this many bytes.
const WRITE_BYTES: usize = 256 << 10;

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
    synced_bytes: u64,
    /// Bytes that the file had after the rewrite.
    bytes_after_rewrite: u64,
    /// Stamp of the last record.
    last: ChangeMeta,
}

impl ChangeFile {
    pub(crate) fn new(storage: Arc<dyn Storage>, instance: Arc<InstanceFile>) -> Self {
        Self { storage, instance, open: None }
    }

    /// Whether changes can be appended. Otherwise the file must be rewritten first.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the bytes of the file, and how many of them were appended since the last rewrite.
    pub fn bytes(&self) -> (u64, u64) {
        self.open
            .as_ref()
            .map_or((0, 0), |open| (open.bytes, open.bytes - open.bytes_after_rewrite))
    }

    /// Whether so much was appended that the file should be rewritten, see [`APPENDED_BYTES_MAX`].
    pub fn needs_rewrite(&self) -> bool {
        let (bytes, added) = self.bytes();
        added > APPENDED_BYTES_MAX.max(bytes - added)
    }

    /// Appends changes and syncs them together. Their numbers must not be lower than those before.
    ///
    /// # Errors
    /// The operating system's, or that a change is too long. The file must be rewritten then.
    pub fn append<'r>(
        &mut self,
        records: impl IntoIterator<Item = &'r ChangeRecord>,
    ) -> io::Result<()> {
        let Some(mut open) = self.open.take() else {
            return Err(io::Error::other("the file must be rewritten first"));
        };

        for record in records {
            self.instance.raise_format(Format::for_change(&record.change))?;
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
    /// As for [`ChangeFile::append`]. The file is then the old one or the new one.
    pub fn rewrite(
        &mut self,
        stamp: ChangeMeta,
        records: impl Iterator<Item = ChangeRecord>,
    ) -> io::Result<()> {
        self.open = None;
        self.instance.run_deferred_init()?;

        // An earlier attempt may have left a file.
        match self.storage.remove(TEMP_FILE_NAME) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let open = self.replace(stamp, records).inspect_err(|_| {
            // The part that was written must not keep the last space of a full disk. If this fails,
            // the next attempt removes it.
            let _ = self.storage.remove(TEMP_FILE_NAME);
        })?;
        self.open = Some(open);
        Ok(())
    }

    fn replace(
        &self,
        stamp: ChangeMeta,
        records: impl Iterator<Item = ChangeRecord>,
    ) -> io::Result<OpenFile> {
        let mut open =
            OpenFile::new(self.storage.create(TEMP_FILE_NAME)?, self.instance.identity().id);
        for record in records {
            self.instance.raise_format(Format::for_change(&record.change))?;
            open.put(&record)?;
        }

        open.last = stamp;
        // The marker says that all records are synced. That is not so yet, but it is by the time
        // that the file gets its name.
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

    /// Adds a record with the stamp `self.last` to the buffer.
    fn put_record(&mut self, kind: u16, payload: &[u8]) {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&RECORD_MAGIC);
        self.buffer.extend_from_slice(&kind.to_le_bytes());
        self.buffer.extend_from_slice(&[0; 2]);
        self.buffer.extend_from_slice(&(payload.len() as u32).to_le_bytes());
        self.buffer.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        let ChangeMeta { number, time, wall } = self.last;
        let numbers = [number, time.as_nanos(), wall.as_nanos(), self.bytes, self.synced_bytes];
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
        self.synced_bytes = self.bytes;
        Ok(())
    }
}
