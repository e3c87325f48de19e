//! The Raft log of a node in a cluster: its votes, and the entries that the cluster agrees on.
//!
//! The log is a sequence of records in files of a fixed size, the segments. One writer writes them
//! in batches, each with one write and one sync. Records that come meanwhile wait for the next
//! batch. So when a record is synced, all records before it are synced too. After the first error
//! the log writes nothing more, because nobody knows which bytes are on the disk. All callers get
//! that error, and the process has to stop.
//!
//! [`Log::open`] starts a thread that writes. On a quick disk, handing a batch to that thread and
//! back costs more than the batch, so a caller can offer to write such batches:
//! [`Log::enable_inline_writes`]. [`open_without_thread`] returns the [`Writer`] instead, so that the
//! simulation and the tests decide when it writes.
//!
//! Read the files in this order. Each imports only from those above it:
//!
//! | file | what it has |
//! | --- | --- |
//! | `record` | votes, entries, and the records that change the log |
//! | `state` | the state of a log after its records: the vote, and which entries there are |
//! | `layout` | names and bytes of the files, see `docs/internals/formats/disk.md` |
//! | `replay` | reads segments, and tells an unfinished write from lost data |
//! | `files` | lists, reads and creates the files |
//! | `read_only` | a log that no node is using |
//! | `settings` | how a log is opened, and the maxima |
//! | `index` | recent entries in memory, and where older ones are |
//! | `shared` | queue and index, shared by callers, readers and the writer |
//! | `read` | reads entries of an open log |
//! | `writer` | writes batches from the queue to the last segment |
//! | `recovery` | opens a log and repairs its end |
//! | `copy` | writes a log anew, with converted entries |
//! | `mod` | [`Log`], which callers use |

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
pub use writer::Writer;

/// An open log. Readers never wait for a sync.
pub struct Log {
    shared: Arc<SharedLog>,
    /// The directory, for messages.
    path: String,
    payload_max: usize,
    segment_bytes: u64,
    /// The thread that writes, if there is one.
    thread: Mutex<Option<JoinHandle<io::Result<()>>>>,
    /// The writer of that thread.
    writer: Option<Arc<Mutex<Writer>>>,
}

/// How much of the disk a log takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSize {
    /// How many segments it has.
    pub segments: usize,
    /// Their bytes.
    pub bytes: u64,
    /// Bytes that will be left in the last one.
    pub unused: u64,
    /// Bytes of the new segments that it will need.
    pub growth: u64,
}

/// Why [`Log::append`] refuses entries.
#[derive(Debug, thiserror::Error)]
enum AppendError {
    #[error("entry {index} must have at most {max} bytes, but has {found}")]
    TooLong { index: u64, max: usize, found: usize },
    #[error(transparent)]
    IndexMismatch(#[from] IndexMismatch),
}

impl Log {
    /// Opens a log, or begins a new one in an empty directory, and starts the thread that writes
    /// it.
    ///
    /// # Errors
    /// See [`DiskError`].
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

    /// Adds entries. The log calls `done` once they are durable, see [`Durability`]. Waits if the
    /// queue is full.
    ///
    /// `done` may get an error. If its kind is `InvalidInput`, the log has added none of these
    /// entries, because one of them is too long or is not the next one. After any other error the
    /// log writes nothing more.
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
            // The callback goes with the last entry, or alone if there are no entries.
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

    /// Checks that the entries can be appended to a log with this state, and advances the state.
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

    /// From now on, [`Log::append`] may leave short batches to its caller, while the disk is quick.
    /// The caller must ask [`Log::has_inline_batch`] before it waits for anything. If it does not,
    /// the log's thread writes the batch within a second.
    pub fn enable_inline_writes(&self) {
        self.shared.lock().inline_writes_enabled = true;
    }

    /// Whether a batch waits for [`Log::write_inline`].
    pub fn has_inline_batch(&self) -> bool {
        self.shared.lock().has_inline_batch
    }

    /// Whether the disk has lately stalled more than once.
    pub fn is_stalling(&self) -> bool {
        self.shared.lock().is_stalling
    }

    /// Writes the next batch on this thread, and returns what runs its remaining callbacks. The
    /// caller must call that. Neither later batches nor [`Log::close`] wait for it. If the log's
    /// thread is at work, it gets this batch too.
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

    /// Saves a vote. The log calls `done` once the vote and everything before it is durable, see
    /// [`Durability`]. Waits if the queue is full.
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

    /// Drops all entries after this index, or all entries if it is `None`. Purged entries stay
    /// purged.
    ///
    /// Readers no longer get the dropped entries. Before the log acknowledges any later request,
    /// the entries are gone from the disk too.
    ///
    /// # Errors
    /// The entry with this index is purged, or cannot be read.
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

    /// Drops all entries up to this position, because a snapshot has them. If the log ends before
    /// this position, its next entry is the one after it. Segments are removed once the purge is
    /// synced.
    pub fn purge_to(&self, position: Position) {
        let mut shared = self.shared.lock();
        shared.log.purge(position);
        shared.recent.purge(position.index);
        let record = Some(Record::Purge(position));
        shared.enqueue(QueueItem { record, rejection: None, callback: None });
        drop(shared);
        self.shared.notify_writer();
    }

    /// Records that all entries up to this one are committed. A power failure may lose the record.
    pub fn save_committed(&self, position: Position) {
        let mut shared = self.shared.lock();
        shared.log.committed = Some(position);
        // This does not wake the writer. It writes the record with the next batch.
        let record = Some(Record::Committed(position));
        shared.enqueue(QueueItem { record, rejection: None, callback: None });
    }

    /// The last vote.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.lock().log.vote
    }

    /// The last entry that is recorded as committed.
    pub fn committed(&self) -> Option<Position> {
        self.shared.lock().log.committed
    }

    /// The index of the first entry.
    pub fn first_index(&self) -> Option<u64> {
        self.shared.lock().log.first_index()
    }

    /// The last entry, or the last purged one if no later one is left.
    pub fn last(&self) -> Option<Position> {
        self.shared.lock().log.last
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<Position> {
        self.shared.lock().log.purged
    }

    /// The most bytes that the payload of an entry may have, so that it fits into a segment.
    pub fn payload_max(&self) -> usize {
        self.payload_max
    }

    /// Whether the queue has capacity, so that [`Log::append`] and [`Log::save_vote`] do not wait.
    pub fn has_capacity(&self) -> bool {
        self.shared.lock().has_capacity()
    }

    /// The size of the log, and how it grows by the records that wait and by `more` bytes. Half a
    /// segment is added for entries that are about to be appended.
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

    /// About how many bytes were written from the entry with this index on.
    pub fn bytes_from(&self, index: u64) -> u64 {
        let shared = self.shared.lock();
        let index = index.max(shared.log.first_index().unwrap_or_default());
        let Some((point, _)) = shared.index.find(index) else { return 0 };
        let segments = shared.segments.range(point.location.segment..);
        let bytes: u64 = segments.map(|(_, segment)| segment.bytes).sum();
        bytes.saturating_sub(point.location.offset + shared.unused_bytes)
    }

    /// Whether all entries from this index on can be read without reading a file.
    pub fn is_in_memory(&self, index: u64) -> bool {
        let shared = self.shared.lock();
        shared.recent.first_index().is_none_or(|first| first <= index)
            || shared.log.first_index().is_none()
    }

    /// Returns the entries with these indices, in order. It skips indices before the first entry.
    /// It stops before the payloads have more than `bytes_max` bytes, but returns at least one
    /// entry if there is any.
    ///
    /// # Errors
    /// The operating system's. If the kind is `InvalidData`, a file has changed since it was
    /// written.
    pub fn read(&self, indices: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        read::read_entries(&self.shared, &self.path, indices, bytes_max)
    }

    /// Verifies some entries from this index on in their file, even if they are in memory. Returns
    /// the index at which to go on, or `None` if that entry is not written.
    ///
    /// # Errors
    /// See [`Log::read`].
    pub fn verify_from(&self, index: u64) -> io::Result<Option<u64>> {
        read::verify_from(&self.shared, &self.path, index)
    }

    /// Lets the next batch begin a new segment, so that a purge can remove the present one.
    pub fn request_rollover(&self) {
        self.shared.lock().rollover_requested = true;
    }

    /// Returns the position of the entry with this index. Also works for the last purged entry.
    ///
    /// # Errors
    /// See [`Log::read`].
    pub fn position(&self, index: u64) -> io::Result<Option<Position>> {
        if let Some(purged) = self.purged()
            && purged.index == index
        {
            return Ok(Some(purged));
        }
        let entries = self.read(index..index.saturating_add(1), 0)?;
        Ok(entries.first().map(|entry| entry.position))
    }

    /// Writes and syncs the whole queue, and ends the thread. The log refuses all later requests.
    ///
    /// # Errors
    /// The first error since the log was opened.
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
        // A caller that wants to know about errors has called `close` before.
        let _ = self.close();
    }
}

/// Opens a log without a thread. The caller must call the writer's methods.
///
/// # Errors
/// See [`DiskError`]. A damaged log stays as it is, except that unfinished files are removed.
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
