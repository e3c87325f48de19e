//! Writes each batch of queued records with one write and one sync, and then runs its callbacks.
//! Also creates segments, deletes purged segments, and maintains the manifest.
//!
//! To *flush* is to write the buffer to the file. Only a *sync* makes the data survive a power
//! failure.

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

/// The longest that the writer sleeps, and so the longest that a commit position stays queued.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// A batch is written inline only if it follows the previous batch within this time. Infrequent
/// batches are cheaper on the writer thread, because an inline write needs a watchdog thread.
const INLINE_GAP_NANOS_MAX: u64 = 5_000_000;

/// A small batch that will be synced is padded with zeros up to a multiple of this offset. The file
/// system then records once that the blocks are in use, instead of on every sync.
const ZERO_FILL_BYTES: u64 = 64 << 10;

/// The writing half of a log. It is driven by the writer thread, or step by step in tests.
pub struct Writer {
    pub(super) storage: Box<dyn Storage>,
    pub(super) shared: Arc<SharedLog>,
    pub(super) durability: Durability,
    pub(super) segment_bytes: u64,
    pub(super) on_failure: Option<FailureCallback>,
    pub(super) manifest: LogManifest,
    /// The last segment, to which records are appended.
    pub(super) active: Arc<Segment>,
    pub(super) active_bytes: u64,
    /// Where the next record will be written.
    pub(super) next: RecordLocation,
    /// Records up to this number are synced.
    pub(super) last_synced: u64,
    /// The state after the last encoded record.
    pub(super) state: LogState,
    /// The segments before the active one, oldest first.
    pub(super) sealed: Vec<SealedSegment>,
    /// The highest entry index in the active segment.
    pub(super) highest_index: Option<u64>,
    /// Encoded records that are not yet written.
    pub(super) buffer: Vec<u8>,
    /// Changes to publish once `buffer` is written.
    pub(super) index_changes: Vec<IndexChange>,
    /// The offset up to which the active segment has been padded with zeros.
    pub(super) filled_bytes: u64,
    /// When [`Durability::Interval`] requires the next sync, in nanoseconds of `SystemClock::raw`.
    pub(super) sync_at: Option<u64>,
    pub(super) speed: DiskSpeed,
}

pub(super) struct SealedSegment {
    pub(super) number: u64,
    pub(super) highest_index: Option<u64>,
}

/// A pending update to the sparse index. Each `LogState` is the state after the change.
pub(super) enum IndexChange {
    Add(u64, RecordLocation),
    Truncate(LogState),
    Purge(LogState),
}

impl Writer {
    /// Runs the writer thread until the log is closed.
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

    /// Performs or schedules the periodic sync, and returns how long the thread may sleep.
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

    /// Returns whether the writer thread must write the next batch, in order to schedule its sync.
    pub(super) fn needs_thread(&self) -> bool {
        matches!(self.durability, Durability::Interval(_)) && self.sync_at.is_none()
    }

    /// Writes one batch, and uses its duration to decide whether the next batch may be written
    /// inline.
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

    /// Writes one batch, syncs it if required, and runs its callbacks from last to first. After an
    /// I/O error nothing more is written, and all callbacks get that error.
    pub fn write_batch(&mut self) {
        self.write_batch_with(Callbacks::run);
    }

    /// Like [`Writer::write_batch`], but passes the callbacks to `on_callbacks`. If the batch
    /// writes a purge, the callbacks are run here instead.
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

        // Run the callbacks first, so that no caller waits for segments to be deleted.
        Callbacks { items, outcome }.run();
        if let Err(error) = self.remove_purged_segments() {
            self.fail(&error);
        }
    }

    pub(super) fn payload_max(&self) -> usize {
        let capacity = self.segment_bytes as usize - SEGMENT_HEADER_BYTES - RECORD_HEADER_BYTES;
        capacity.min(PAYLOAD_BYTES_MAX)
    }

    /// Syncs the written records, unless the log has failed.
    pub fn sync(&mut self) {
        let has_failed = self.shared.lock().failure.is_some();
        if !has_failed && let Err(error) = self.sync_active() {
            self.fail(&error);
        }
    }

    fn has_unsynced(&self) -> bool {
        self.last_synced + 1 < self.next.record
    }

    /// Writes and syncs all queued records, and records a clean shutdown in the manifest. Later
    /// requests are rejected.
    ///
    /// # Errors
    ///
    /// Returns the first I/O error since the log was opened.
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

    /// Returns the last vote written. Once [`Writer::write_batch`] returns, that vote has also been
    /// acknowledged.
    pub fn vote(&self) -> Option<super::record::Vote> {
        self.state.vote
    }

    /// Stops all writing. Only the first error is stored and reported.
    fn fail(&mut self, error: &io::Error) -> WriteFailure {
        let failure = WriteFailure::new(error);
        self.shared.lock().failure.get_or_insert_with(|| failure.clone());
        if let Some(on_failure) = self.on_failure.take() {
            on_failure(error);
        }
        failure
    }

    fn write_items(&mut self, items: &[QueueItem]) -> io::Result<()> {
        let mut needs_sync = false;
        for item in items {
            needs_sync |= match &item.record {
                // Segments may be deleted only once the purge is durable.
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

    /// Adds `record` to the buffer, first starting a new segment if the record does not fit.
    pub(super) fn encode(&mut self, record: &Record) -> io::Result<()> {
        if self.next.offset + record.bytes() as u64 > self.active_bytes {
            self.roll_segment()?;
        }

        let location = self.next;
        // The record was validated before it was queued, so this cannot fail. If it does, writing
        // must stop, because readers may already have seen the entry.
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

    /// Writes the buffer without syncing, and updates the index.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let bytes = self.buffer.len() as u64;
        let offset = self.next.offset - bytes;
        // Pad small batches with zeros. See `ZERO_FILL_BYTES`.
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
            self.shared.syncs.begin(SystemClock::raw());
            self.active.file.sync()?;
            self.shared.syncs.finish(SystemClock::raw());
            self.last_synced = self.next.record - 1;
        }
        Ok(())
    }

    /// Syncs and seals the active segment, and starts a new one.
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

    pub(super) fn write_manifest(&mut self) -> io::Result<()> {
        self.manifest.segment = self.active.number;
        self.manifest.last_synced = self.last_synced;
        let temp_name = format!("{MANIFEST_NAME}{TEMP_SUFFIX}");
        replace_file(&*self.storage, &temp_name, MANIFEST_NAME, &self.manifest.encode())
    }

    /// Deletes the oldest sealed segments, as long as all their entries are purged. The purge must
    /// have been synced.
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

/// The callbacks of a batch, with its outcome.
pub(super) struct Callbacks {
    items: Vec<QueueItem>,
    outcome: Result<(), WriteFailure>,
}

impl Callbacks {
    /// Runs the callbacks from last to first, so that a caller that tracks the durable position
    /// sees the newest position immediately.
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
