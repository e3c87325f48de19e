//! The Raft log on disk: a segmented write-ahead log for entries and votes.
//!
//! Replicated decisions wait for the log, so one sync per entry would limit throughput. The log
//! uses group commit instead. Callers queue records, and a single writer stores each *batch* of
//! records with one write and one sync, while new records accumulate for the next batch. Records go
//! into fixed-size files called *segments*.
//!
//! - Records become durable in order: if a record is synced, so are all earlier records.
//! - The first I/O error is fatal, because the contents of the disk are then unknown. Nothing more
//!   is written, every caller gets that error, and the process must stop.
//!
//! [`Log::open`] starts a writer thread. On a fast disk, the handoff to that thread and back costs
//! more than the write, so a caller can opt in to *inline writes* on its own thread with
//! [`Log::enable_inline_writes`]. [`open_without_thread`] returns the [`Writer`] instead, so that
//! tests and the simulator control when writes happen.
//!
//! The modules, in reading order. Each imports only from those above it, except that `copy` uses
//! [`Log`].
//!
//! | module | contents |
//! | --- | --- |
//! | `record` | votes, entries, and the records that change the log |
//! | `state` | the vote and the range of entries |
//! | `layout` | file names and encodings, see `docs/internals/formats/disk.md` |
//! | `replay` | parses segments, and distinguishes a torn tail from data loss |
//! | `files` | lists, reads and creates files |
//! | `read_only` | reads a log that is not in use |
//! | `settings` | settings and size limits |
//! | `index` | the cache of recent entries, and the index of older entries |
//! | `speed` | tracks the latency of writes and syncs |
//! | `shared` | the queue and other state behind the log's lock |
//! | `read` | reads entries from an open log |
//! | `writer` | writes batches to the active segment |
//! | `recovery` | opens a log and repairs its tail |
//! | `copy` | rewrites a log with converted entries |

mod record;

mod state;

mod layout;

mod replay;

mod files;

mod read_only;

mod settings;

mod index;

mod shared;
mod speed;

mod read;

mod writer;

mod recovery;

mod copy;

#[cfg(test)]
mod tests;

#[cfg(all(test, feature = "oracle"))]
mod oracle;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use super::error::DiskError;
use super::storage::Storage;

use record::Record;
use shared::{QueueItem, SharedLog};
use state::{IndexMismatch, LogState};

pub use copy::copy;
pub use layout::{TailStatus, VERSION};
pub use read_only::ReadOnlyLog;
pub use record::{Entry, Position, Vote};
pub use recovery::RecoveryReport;
pub use replay::TornTail;
pub use settings::{
    BATCH_BYTES_MAX, Durability, FailureCallback, PAYLOAD_BYTES_MAX, QUEUE_BYTES_MAX, RECENT_BYTES,
    SEGMENT_BYTES, SEGMENT_BYTES_MIN, Settings,
};
pub use shared::WriteCallback;
pub use speed::SyncTimes;
pub use writer::Writer;

/// A handle to an open log. Changes are queued for the [`Writer`], but are visible to readers
/// immediately. Readers never wait for a sync.
pub struct Log {
    shared: Arc<SharedLog>,
    /// The directory's name in error messages.
    path: String,
    payload_max: usize,
    segment_bytes: u64,
    thread: Mutex<Option<JoinHandle<io::Result<()>>>>,
    /// Shared with the writer thread, for inline writes. `None` if there is no thread.
    writer: Option<Arc<Mutex<Writer>>>,
}

/// The disk usage of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSize {
    pub segments: usize,
    /// The total size of the segment files, including preallocated space.
    pub bytes: u64,
    /// Bytes of the active segment that remain free after the queued and planned writes.
    pub unused: u64,
    /// Bytes of new segments that the queued and planned writes may need.
    pub growth: u64,
}

#[derive(Debug, thiserror::Error)]
enum AppendError {
    #[error("entry {index} must have at most {max} bytes, but has {found}")]
    TooLong { index: u64, max: usize, found: usize },
    #[error(transparent)]
    IndexMismatch(#[from] IndexMismatch),
}

impl Log {
    /// Recovers the log in `storage`, or creates one, and starts the writer thread.
    pub fn open(
        storage: impl Storage,
        settings: Settings,
    ) -> Result<(Self, RecoveryReport), DiskError> {
        let path = settings.path.clone();
        let (mut log, writer, recovery_report) = open_without_thread(storage, settings)?;
        log.shared.lock().has_thread = true;
        let writer = Arc::new(Mutex::new(writer));
        log.writer = Some(Arc::clone(&writer));

        let thread = std::thread::Builder::new().name("log".to_owned());
        let thread = thread.spawn(move || Writer::run(&writer));
        let thread = thread.map_err(DiskError::io("start a thread to write", path))?;
        *log.thread.lock().unwrap_or_else(PoisonError::into_inner) = Some(thread);
        Ok((log, recovery_report))
    }

    /// Appends `entries`, and calls `callback` once they are as durable as [`Durability`] requires.
    /// Blocks while the queue is full.
    ///
    /// If an entry is too long or has the wrong index, no entries are appended and `callback` gets
    /// an `InvalidInput` error. After any other error, the log writes nothing more.
    pub fn append(&self, entries: Vec<Entry>, callback: WriteCallback) {
        let mut shared = self.shared.lock_with_capacity();
        if shared.is_closed {
            drop(shared);
            return callback(Err(closed_error()));
        }

        let mut state = shared.log;
        if let Err(error) = self.check_entries(&entries, &mut state) {
            let rejection = Some(io::Error::new(io::ErrorKind::InvalidInput, error));
            shared.enqueue(QueueItem { record: None, rejection, callback: Some(callback) });
        } else {
            shared.log = state;
            // The callback is attached to the last entry, or queued alone if there are no entries.
            let mut callback = Some(callback);
            let count = entries.len();
            for (index, entry) in entries.into_iter().enumerate() {
                let number = shared.next_record;
                shared.recent.push(number, entry.clone());
                let callback = if index + 1 == count { callback.take() } else { None };
                let record = Some(Record::Entry(entry));
                shared.enqueue(QueueItem { record, rejection: None, callback });
            }
            if callback.is_some() {
                shared.enqueue(QueueItem { record: None, rejection: None, callback });
            }
        }

        if !shared.try_mark_inline() {
            drop(shared);
            self.shared.notify_writer();
        }
    }

    /// Checks that `entries` can be appended, and advances `state` past them.
    fn check_entries(&self, entries: &[Entry], state: &mut LogState) -> Result<(), AppendError> {
        let max = self.payload_max;
        for entry in entries {
            let found = entry.payload.len();
            if found > max {
                return Err(AppendError::TooLong { index: entry.position.index, max, found });
            }
            state.push(entry.position)?;
        }
        Ok(())
    }

    /// Lets [`Log::append`] leave small batches for its caller to write, while the disk is fast.
    ///
    /// The caller must then check [`Log::has_inline_batch`] before it blocks. Otherwise the batch
    /// waits up to a second for the writer thread.
    pub fn enable_inline_writes(&self) {
        self.shared.lock().inline_writes_enabled = true;
    }

    /// Returns whether a batch is waiting for [`Log::write_inline`].
    pub fn has_inline_batch(&self) -> bool {
        self.shared.lock().has_inline_batch
    }

    /// Returns whether the disk has recently stalled more than once.
    pub fn is_stalling(&self) -> bool {
        self.shared.lock().is_stalling
    }

    pub fn sync_times(&self) -> &SyncTimes {
        &self.shared.syncs
    }

    /// Writes the waiting batch on this thread, and returns a function that runs its callbacks. The
    /// caller must call that function; neither later batches nor [`Log::close`] wait for it.
    ///
    /// Returns `None` if there are no callbacks left to run, for example because the writer thread
    /// was busy and takes over the batch.
    #[must_use]
    pub fn write_inline(&self) -> Option<impl FnOnce() + use<>> {
        let writer = self.writer.as_ref().and_then(|writer| writer.try_lock().ok());
        let mut shared = self.shared.lock();
        if !core::mem::take(&mut shared.has_inline_batch) {
            return None;
        }
        drop(shared);

        let mut written = None;
        match writer.filter(|writer| !writer.needs_thread()) {
            Some(mut writer) => writer.write_timed(|callbacks| written = Some(callbacks)),
            None => self.shared.notify_writer(),
        }
        written.map(|callbacks| || callbacks.run())
    }

    /// Saves `vote`, and calls `callback` once the vote and all earlier records are as durable as
    /// [`Durability`] requires. Blocks while the queue is full.
    pub fn save_vote(&self, vote: Vote, callback: WriteCallback) {
        let mut shared = self.shared.lock_with_capacity();
        if shared.is_closed {
            drop(shared);
            return callback(Err(closed_error()));
        }

        shared.log.vote = Some(vote);
        let record = Some(Record::Vote(vote));
        shared.enqueue(QueueItem { record, rejection: None, callback: Some(callback) });
        drop(shared);
        self.shared.notify_writer();
    }

    /// Removes the entries after `index`, or all entries if `index` is `None`. Purged entries stay
    /// purged. The truncation is visible immediately, and is written before any later request is
    /// acknowledged.
    ///
    /// # Errors
    ///
    /// Fails if entry `index` cannot be read, or precedes the last purged entry.
    pub fn truncate_after(&self, index: Option<u64>) -> io::Result<()> {
        let kept = match index {
            None => None,
            Some(index) if self.last().is_none_or(|last| last.index <= index) => return Ok(()),
            Some(index) => Some(self.position(index)?.ok_or_else(|| {
                let detail = format!("cannot truncate after entry {index}: there is no such entry");
                io::Error::new(io::ErrorKind::InvalidInput, detail)
            })?),
        };

        let mut shared = self.shared.lock();
        shared.log.truncate(kept);
        let next = shared.log.next_index().unwrap_or_default();
        shared.recent.truncate(next);
        let record = Some(Record::Truncate(kept));
        shared.enqueue(QueueItem { record, rejection: None, callback: None });
        drop(shared);
        self.shared.notify_writer();
        Ok(())
    }

    /// Removes the entries up to and including `position`, which a snapshot must cover. If the log
    /// ends earlier, it continues after `position`. Segments are deleted once the purge is synced.
    pub fn purge_to(&self, position: Position) {
        let mut shared = self.shared.lock();
        shared.log.purge(position);
        shared.recent.purge(position.index);
        let record = Some(Record::Purge(position));
        shared.enqueue(QueueItem { record, rejection: None, callback: None });
        drop(shared);
        self.shared.notify_writer();
    }

    /// Records that the entries up to `position` are committed. The record is not synced, so a
    /// power failure may lose it.
    pub fn save_committed(&self, position: Position) {
        let mut shared = self.shared.lock();
        shared.log.committed = Some(position);
        // Do not wake the writer: the record can wait for the next batch.
        let record = Some(Record::Committed(position));
        shared.enqueue(QueueItem { record, rejection: None, callback: None });
    }

    pub fn vote(&self) -> Option<Vote> {
        self.shared.lock().log.vote
    }

    pub fn committed(&self) -> Option<Position> {
        self.shared.lock().log.committed
    }

    /// Returns `None` if the log has no entries.
    pub fn first_index(&self) -> Option<u64> {
        self.shared.lock().log.first_index()
    }

    /// Returns the position of the last entry, even if that entry has been purged.
    pub fn last(&self) -> Option<Position> {
        self.shared.lock().log.last
    }

    pub fn purged(&self) -> Option<Position> {
        self.shared.lock().log.purged
    }

    /// Returns the maximum size of an entry's payload, in bytes. An entry must fit in one segment.
    pub fn payload_max(&self) -> usize {
        self.payload_max
    }

    /// Returns whether [`Log::append`] and [`Log::save_vote`] would return without blocking.
    pub fn has_capacity(&self) -> bool {
        self.shared.lock().has_capacity()
    }

    /// Returns the log's disk usage, assuming that the queued records and `more` bytes will be
    /// written. `growth` allows another half segment for imminent appends.
    pub fn size(&self, more: u64) -> LogSize {
        let shared = self.shared.lock();
        let needed = shared.unwritten_bytes + more + self.segment_bytes / 2;
        LogSize {
            segments: shared.segments.len(),
            bytes: shared.segments.values().map(|segment| segment.bytes).sum(),
            unused: shared.unused_bytes.saturating_sub(shared.unwritten_bytes + more),
            growth: needed.saturating_sub(shared.unused_bytes).next_multiple_of(self.segment_bytes),
        }
    }

    /// Estimates the bytes on disk from entry `index` to the end of the log.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let shared = self.shared.lock();
        let index = index.max(shared.log.first_index().unwrap_or_default());
        let Some((point, _)) = shared.index.find(index) else { return 0 };
        let segments = shared.segments.range(point.location.segment..);
        let bytes: u64 = segments.map(|(_, segment)| segment.bytes).sum();
        bytes.saturating_sub(point.location.offset + shared.unused_bytes)
    }

    /// Returns whether a read from `index` needs no disk I/O.
    pub fn is_in_memory(&self, index: u64) -> bool {
        let shared = self.shared.lock();
        shared.recent.first_index().is_none_or(|first| first <= index)
            || shared.log.first_index().is_none()
    }

    /// Returns the entries in `indices` in order, skipping indices before the first entry. The
    /// payloads total at most `bytes_max` bytes, except that the first entry is always included.
    ///
    /// # Errors
    ///
    /// Returns I/O errors, with kind `InvalidData` if a segment is corrupt.
    pub fn read(&self, indices: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        read::read_entries(&self.shared, &self.path, indices, bytes_max)
    }

    /// Verifies some entries on disk from `index` on, even if they are cached. Returns the index to
    /// continue from, or `None` if entry `index` is not on disk.
    ///
    /// # Errors
    ///
    /// See [`Log::read`].
    pub fn verify_from(&self, index: u64) -> io::Result<Option<u64>> {
        read::verify_from(&self.shared, &self.path, index)
    }

    /// Makes the writer start a new segment before its next batch, so that a purge can delete the
    /// current segment.
    pub fn request_rollover(&self) {
        self.shared.lock().rollover_requested = true;
    }

    /// Returns the position of entry `index`, which may be the last purged entry.
    pub fn position(&self, index: u64) -> io::Result<Option<Position>> {
        if let Some(purged) = self.purged()
            && purged.index == index
        {
            return Ok(Some(purged));
        }
        let entries = self.read(index..index.saturating_add(1), 0)?;
        Ok(entries.first().map(|entry| entry.position))
    }

    /// Writes and syncs the queued records, and stops the writer thread. Later requests are
    /// rejected.
    ///
    /// # Errors
    ///
    /// Returns the first I/O error since the log was opened.
    pub fn close(&self) -> io::Result<()> {
        self.shared.lock().is_closing = true;
        self.shared.notify_writer();
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        match thread.map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(closed)) => closed,
            Some(Err(_)) => Err(io::Error::other("the thread that writes the log has panicked")),
        }
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        // Callers that care about errors call `close` themselves.
        let _ = self.close();
    }
}

/// Like [`Log::open`], but the caller must drive the [`Writer`].
///
/// If the log is damaged, nothing is modified except that temporary files are removed.
pub fn open_without_thread(
    storage: impl Storage,
    settings: Settings,
) -> Result<(Log, Writer, RecoveryReport), DiskError> {
    let path = settings.path.clone();
    let (writer, recovery_report) = recovery::recover(Box::new(storage), settings)?;
    let log = Log {
        shared: Arc::clone(&writer.shared),
        path,
        payload_max: writer.payload_max(),
        segment_bytes: writer.segment_bytes,
        thread: Mutex::new(None),
        writer: None,
    };
    Ok((log, writer, recovery_report))
}

fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the log is closed")
}
