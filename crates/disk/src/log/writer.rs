//! Writes the log. The writer takes a batch from the queue, writes it with one write, syncs it with
//! one sync, and then runs the callbacks.
//!
//! To *flush* is to write the buffer to the file; only a *sync* makes it survive a power failure.
//!
//! The writer also removes segments after [purges], and replaces the [mark] when it begins a
//! segment or closes the log. The [queue] says which batches are left to the caller.
//!
//! [purges]: crate::log::state
//! [mark]: crate::log::layout::LogManifest
//! [queue]: crate::log::shared

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tollkeeper_platform::clock::SystemClock;

use crate::storage::{Storage, replace_file};

use super::files::{Segment, create_segment};
use super::layout::{
    LogManifest, MANIFEST_NAME, RECORD_HEADER_BYTES, RecordLocation, SEGMENT_HEADER_BYTES,
    SegmentHeader, TEMP_SUFFIX, segment_name,
};
use super::record::Record;
use super::settings::{Durability, FailureCallback, PAYLOAD_BYTES_MAX};
use super::shared::{QueueItem, SharedLog, Wakeup, WriteFailure};
use super::speed::DiskSpeed;
use super::state::LogState;

/// Records that nobody waits for are written after this time at the latest.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// A batch is left to the caller only this soon after the one before, in nanoseconds. A rare batch
/// is cheaper for the log's thread, because a caller that writes needs another thread to watch it.
const INLINE_GAP_NANOS_MAX: u64 = 5_000_000;

/// Before a short batch is synced, the segment is filled with zeros up to the next multiple of
/// this. The file system then has to record only once that these blocks are in use, and not at each
/// sync.
const ZERO_FILL_BYTES: u64 = 64 << 10;

/// Writes a log. Its owner decides when: a thread, or a test step by step.
pub struct Writer {
    pub(super) storage: Box<dyn Storage>,
    pub(super) shared: Arc<SharedLog>,
    pub(super) durability: Durability,
    pub(super) segment_bytes: u64,
    pub(super) on_failure: Option<FailureCallback>,
    /// The content of the file `mark`.
    pub(super) manifest: LogManifest,
    /// The last segment, to which records are written.
    pub(super) active: Arc<Segment>,
    /// Bytes of the active segment.
    pub(super) active_bytes: u64,
    /// Where the next record goes.
    pub(super) next: RecordLocation,
    /// All records up to this number are synced.
    pub(super) last_synced: u64,
    /// The state of the log after the last encoded record.
    pub(super) state: LogState,
    /// The segments before the active one, the oldest first.
    pub(super) sealed: Vec<SealedSegment>,
    /// The highest index of the entries in the active segment.
    pub(super) highest_index: Option<u64>,
    /// Encoded records that are not written yet.
    pub(super) buffer: Vec<u8>,
    /// What changes in the index once the buffer is written.
    pub(super) index_changes: Vec<IndexChange>,
    /// The active segment was written up to here, with records or zeros.
    pub(super) filled_bytes: u64,
    /// The time, in nanoseconds of `SystemClock::raw`, at which [`Durability::Interval`] needs the
    /// next sync.
    pub(super) sync_at: Option<u64>,
    pub(super) speed: DiskSpeed,
}

/// A segment that gets no more records.
pub(super) struct SealedSegment {
    pub(super) number: u64,
    /// The highest index of its entries, if it has any.
    pub(super) highest_index: Option<u64>,
}

/// A change to the index of written entries.
pub(super) enum IndexChange {
    Add(u64, RecordLocation),
    /// The log was truncated. This is its state after that.
    Truncate(LogState),
    /// The log was purged. This is its state after that.
    Purge(LogState),
}

impl Writer {
    /// Writes batches until the log is closed.
    pub(super) fn run(writer: &Mutex<Self>) -> io::Result<()> {
        let lock = || writer.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = Arc::clone(&lock().shared);

        let mut timeout = IDLE_MAX;
        while shared.wait_for_work(timeout) == Wakeup::Work {
            let mut writer = lock();
            writer.write_timed(Callbacks::run);
            timeout = writer.sync_if_due();
        }
        lock().close()
    }

    /// Does the sync that [`Durability::Interval`] asks for if it is due, and plans the next one.
    /// Returns how long the thread may sleep.
    fn sync_if_due(&mut self) -> Duration {
        if self.sync_at.is_some_and(|at| at <= SystemClock::raw()) {
            self.sync();
            self.sync_at = None;
        }

        if let Durability::Interval(interval) = self.durability
            && self.sync_at.is_none()
            && self.has_unsynced()
        {
            let interval = u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX);
            self.sync_at = Some(SystemClock::raw().saturating_add(interval));
        }

        let Some(sync_at) = self.sync_at else { return IDLE_MAX };
        Duration::from_nanos(sync_at.saturating_sub(SystemClock::raw())).min(IDLE_MAX)
    }

    /// Whether only the log's thread may write the next batch, because it must then plan a sync.
    pub(super) fn needs_thread(&self) -> bool {
        matches!(self.durability, Durability::Interval(_)) && self.sync_at.is_none()
    }

    /// Writes the next batch, and notes by its time whether the next one can be left to the caller.
    pub(super) fn write_timed(&mut self, on_callbacks: impl FnOnce(Callbacks)) {
        let began = SystemClock::raw();
        self.write_batch_with(on_callbacks);
        let ended = SystemClock::raw();

        self.speed.record_batch(began..ended);
        let mut shared = self.shared.lock();
        shared.is_stalling = self.speed.is_stalling(ended);
        shared.inline_until =
            if self.speed.is_fast(ended) { ended + INLINE_GAP_NANOS_MAX } else { 0 };
    }

    /// Writes the next batch, syncs it if a caller waits for that, and runs the callbacks.
    ///
    /// The callbacks of a batch run from the last to the first. After the first error the writer
    /// writes nothing more, and all later callers get that error too.
    pub fn write_batch(&mut self) {
        self.write_batch_with(Callbacks::run);
    }

    /// Like [`Writer::write_batch`], but hands the callbacks to `take`. If the batch has a purge,
    /// it runs them itself.
    fn write_batch_with(&mut self, on_callbacks: impl FnOnce(Callbacks)) {
        let mut items = Vec::new();
        let mut state = self.shared.lock();
        let had_capacity = state.has_capacity();
        state.drain_batch(&mut items);
        let failure = state.failure.clone();
        let rollover_requested = std::mem::take(&mut state.rollover_requested);
        drop(state);

        if !had_capacity {
            self.shared.notify_callers();
        }
        if let Some(failure) = failure {
            return on_callbacks(Callbacks { items, outcome: Err(failure) });
        }

        let begun = if rollover_requested { self.roll_segment() } else { Ok(()) };
        let outcome =
            begun.and_then(|()| self.write_items(&items)).map_err(|error| self.fail(&error));
        let has_purge = items.iter().any(|item| matches!(item.record, Some(Record::Purge(_))));
        if !has_purge || outcome.is_err() {
            return on_callbacks(Callbacks { items, outcome });
        }

        // The callbacks run first, so that no caller waits while segments are removed.
        Callbacks { items, outcome }.run();
        if let Err(error) = self.remove_purged_segments() {
            self.fail(&error);
        }
    }

    /// The most bytes that the payload of an entry may have.
    pub(super) fn payload_max(&self) -> usize {
        let capacity = self.segment_bytes as usize - SEGMENT_HEADER_BYTES - RECORD_HEADER_BYTES;
        capacity.min(PAYLOAD_BYTES_MAX)
    }

    /// Syncs everything that is written.
    pub fn sync(&mut self) {
        let has_failed = self.shared.lock().failure.is_some();
        if !has_failed && let Err(error) = self.sync_active() {
            self.fail(&error);
        }
    }

    fn has_unsynced(&self) -> bool {
        self.last_synced + 1 < self.next.record
    }

    /// Writes and syncs the whole queue, and notes in the file `mark` that the log was closed. The
    /// log refuses all later requests.
    ///
    /// # Errors
    /// The first error since the log was opened.
    pub fn close(&mut self) -> io::Result<()> {
        loop {
            self.write_batch();
            let mut state = self.shared.lock();
            if state.is_queue_empty() {
                state.is_closed = true;
                break;
            }
        }
        self.shared.notify_callers();

        self.sync();
        let failure = self.shared.lock().failure.clone();
        if let Some(failure) = failure {
            return Err(failure.to_error());
        }

        self.manifest.acks_before_sync = false;
        let marked = self.write_manifest();
        if let Err(error) = &marked {
            self.fail(error);
        }
        marked
    }

    /// The last vote that was written. After [`Writer::write_batch`] it is also acknowledged.
    pub fn vote(&self) -> Option<super::record::Vote> {
        self.state.vote
    }

    /// Ends all writing. Only the first error is kept and reported.
    fn fail(&mut self, error: &io::Error) -> WriteFailure {
        let failure = WriteFailure::new(error);
        self.shared.lock().failure.get_or_insert_with(|| failure.clone());
        if let Some(on_failure) = self.on_failure.take() {
            on_failure(error);
        }
        failure
    }

    /// Writes the records of a batch, and syncs them if necessary.
    fn write_items(&mut self, items: &[QueueItem]) -> io::Result<()> {
        let mut needs_sync = false;
        for item in items {
            needs_sync |= match &item.record {
                // Segments may be removed only after the purge is synced.
                Some(Record::Purge(_)) => true,
                _ => item.callback.is_some() && self.durability == Durability::Always,
            };
            if let Some(record) = &item.record {
                self.encode(record)?;
            }
        }

        self.flush()?;
        if needs_sync {
            self.sync_active()?;
        }

        debug_assert!(
            self.durability != Durability::Always
                || !self.has_unsynced()
                || items.iter().all(|item| item.callback.is_none()),
            "a record is synced before it is acknowledged"
        );
        Ok(())
    }

    /// Adds a record to the buffer. If the active segment is full, starts a new one first.
    pub(super) fn encode(&mut self, record: &Record) -> io::Result<()> {
        if self.next.offset + record.bytes() as u64 > self.active_bytes {
            self.roll_segment()?;
        }

        let location = self.next;
        // This cannot fail, because the log has checked the record before it queued it. If it does
        // fail, writing must end, since readers may already have seen the entry.
        self.state.apply(record).map_err(io::Error::other)?;
        match record {
            Record::Entry(entry) => {
                let index = entry.position.index;
                self.highest_index = self.highest_index.max(Some(index));
                self.index_changes.push(IndexChange::Add(index, location));
            }
            Record::Truncate(_) => self.index_changes.push(IndexChange::Truncate(self.state)),
            Record::Purge(_) => self.index_changes.push(IndexChange::Purge(self.state)),
            Record::Vote(_) | Record::Committed(_) | Record::Opened(_) => {}
        }

        let header_checksum = self.active.header_checksum;
        self.next.chain =
            record.encode(&mut self.buffer, header_checksum, location, self.last_synced);
        self.next.record += 1;
        self.next.offset += record.bytes() as u64;
        Ok(())
    }

    /// Writes the buffer to the active segment, and updates the index for the readers.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let bytes = self.buffer.len() as u64;
        let offset = self.next.offset - bytes;
        // Pad a short batch with zeros, see `ZERO_FILL_BYTES`.
        let reaches_new_blocks = self.next.offset > self.filled_bytes;
        let is_short = bytes < ZERO_FILL_BYTES / 4;
        if reaches_new_blocks && self.durability == Durability::Always && is_short {
            self.filled_bytes =
                self.next.offset.next_multiple_of(ZERO_FILL_BYTES).min(self.active_bytes);
            self.buffer.resize((self.filled_bytes - offset) as usize, 0);
        }
        self.active.file.write_all_at(&self.buffer, offset)?;

        let mut shared = self.shared.lock();
        shared.unwritten_bytes = shared.unwritten_bytes.saturating_sub(bytes);
        shared.unused_bytes = self.active_bytes.saturating_sub(self.next.offset);
        self.buffer.clear();
        for change in self.index_changes.drain(..) {
            match change {
                IndexChange::Add(index, location) => shared.index.push(index, location),
                IndexChange::Truncate(state) => {
                    shared.index.truncate(state.next_index().unwrap_or_default());
                }
                IndexChange::Purge(state) if state.first_index().is_none() => shared.index.clear(),
                IndexChange::Purge(state) => {
                    shared.index.purge(state.purged.map_or(0, |purged| purged.index));
                }
            }
        }
        shared.recent.evict(self.next.record - 1);
        Ok(())
    }

    fn sync_active(&mut self) -> io::Result<()> {
        if self.has_unsynced() {
            debug_assert!(self.buffer.is_empty(), "only written records can count as synced");
            self.active.file.sync()?;
            self.last_synced = self.next.record - 1;
        }
        Ok(())
    }

    /// Syncs the active segment, and continues in a new one.
    fn roll_segment(&mut self) -> io::Result<()> {
        self.flush()?;
        self.sync_active()?;
        debug_assert!(!self.has_unsynced(), "a segment follows only synced records");

        let header = SegmentHeader {
            id: self.manifest.id,
            number: self.next.segment + 1,
            first_record: self.next.record,
            bytes: self.segment_bytes,
            chain: self.next.chain,
            state: self.state,
        };
        let active = create_segment(&*self.storage, &header)?;

        let highest_index = self.highest_index.take();
        self.sealed.push(SealedSegment { number: self.active.number, highest_index });
        let mut shared = self.shared.lock();
        shared.segments.insert(active.number, Arc::clone(&active));
        shared.unused_bytes = header.bytes;
        drop(shared);

        self.active = active;
        self.active_bytes = header.bytes;
        self.filled_bytes = 0;
        self.next.segment = header.number;
        self.next.offset = SEGMENT_HEADER_BYTES as u64;
        self.write_manifest()
    }

    /// Writes the file `mark`, with the active segment and the last synced record.
    pub(super) fn write_manifest(&mut self) -> io::Result<()> {
        self.manifest.segment = self.active.number;
        self.manifest.last_synced = self.last_synced;
        let unfinished = format!("{MANIFEST_NAME}{TEMP_SUFFIX}");
        replace_file(&*self.storage, &unfinished, MANIFEST_NAME, &self.manifest.encode())
    }

    /// Removes the segments at the start of the log whose entries are all purged. The purge must be
    /// synced.
    fn remove_purged_segments(&mut self) -> io::Result<()> {
        debug_assert!(!self.has_unsynced(), "segments are removed only after the purge is synced");

        let Some(purged) = self.state.purged else { return Ok(()) };
        let is_needed = |segment: &SealedSegment| segment.highest_index > Some(purged.index);
        let first_needed = self.sealed.iter().position(is_needed);
        for SealedSegment { number, .. } in
            self.sealed.drain(..first_needed.unwrap_or(self.sealed.len()))
        {
            self.shared.lock().segments.remove(&number);
            self.storage.remove(&segment_name(number))?;
        }
        Ok(())
    }
}

/// The callbacks of a batch that is written, or has failed.
pub(super) struct Callbacks {
    items: Vec<QueueItem>,
    outcome: Result<(), WriteFailure>,
}

impl Callbacks {
    /// Runs the last one first. So a caller that tracks how far the log is synced learns the newest
    /// position at once.
    pub(super) fn run(self) {
        for QueueItem { rejection, callback, .. } in self.items.into_iter().rev() {
            let Some(callback) = callback else { continue };
            callback(match (&self.outcome, rejection) {
                (Err(failure), _) => Err(failure.to_error()),
                (Ok(()), Some(rejection)) => Err(rejection),
                (Ok(()), None) => Ok(()),
            });
        }
    }
}
