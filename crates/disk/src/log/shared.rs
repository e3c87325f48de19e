//! The state that callers, readers and the writer share behind one lock. Callers add records to a
//! queue, and the writer drains the queue in batches.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tollkeeper_platform::clock::SystemClock;

use super::files::Segments;
use super::index::{RecentEntries, SparseIndex};
use super::record::Record;
use super::settings::{BATCH_BYTES_MAX, QUEUE_BYTES_MAX};
use super::speed::SyncTimes;
use super::state::LogState;

/// Larger batches go to the writer thread, so that the caller can do other work meanwhile.
const INLINE_BYTES_MAX: usize = 32 << 10;

/// A callback that receives the outcome of a write.
pub type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A record to write, a callback to run, or both.
pub(super) struct QueueItem {
    pub(super) record: Option<Record>,
    /// The error for an invalid request. It goes through the queue so that it is reported only
    /// after earlier items are written.
    pub(super) rejection: Option<io::Error>,
    pub(super) callback: Option<WriteCallback>,
}

impl QueueItem {
    fn bytes(&self) -> usize {
        self.record.as_ref().map_or(0, Record::bytes)
    }

    /// Returns whether the item should wake the writer.
    fn is_urgent(&self) -> bool {
        !matches!(self.record, Some(Record::Committed(_)))
    }
}

/// A cloneable form of the log's first I/O error.
#[derive(Clone, Debug)]
pub(super) struct WriteFailure {
    kind: io::ErrorKind,
    os_error: Option<i32>,
    message: String,
}

impl WriteFailure {
    pub(super) fn new(error: &io::Error) -> Self {
        Self { kind: error.kind(), os_error: error.raw_os_error(), message: error.to_string() }
    }

    pub(super) fn to_error(&self) -> io::Error {
        match self.os_error {
            Some(number) => io::Error::from_raw_os_error(number),
            None => io::Error::new(self.kind, self.message.clone()),
        }
    }
}

pub(super) struct SharedState {
    /// The state including queued records.
    pub(super) log: LogState,
    pub(super) recent: RecentEntries,
    pub(super) index: SparseIndex,
    pub(super) segments: Segments,
    queue: VecDeque<QueueItem>,
    queue_bytes: usize,
    /// Bytes that are queued or are being written.
    pub(super) unwritten_bytes: u64,
    /// Free bytes in the active segment.
    pub(super) unused_bytes: u64,
    urgent_count: usize,
    /// The number that the next queued record will get.
    pub(super) next_record: u64,
    /// The first I/O error. All later writes fail with it.
    pub(super) failure: Option<WriteFailure>,
    pub(super) has_thread: bool,
    /// Batches may be written inline until this reading of `SystemClock::raw`, in nanoseconds. It
    /// is 0 unless the disk is known to be fast. Set by `Writer::write_timed`.
    pub(super) inline_until: u64,
    pub(super) is_stalling: bool,
    pub(super) inline_writes_enabled: bool,
    /// Whether the queue is waiting for `Log::write_inline` instead of the writer thread.
    pub(super) has_inline_batch: bool,
    pub(super) rollover_requested: bool,
    /// Asks the writer to drain the queue and stop.
    pub(super) is_closing: bool,
    /// Set once the log accepts no more records.
    pub(super) is_closed: bool,
}

pub(super) struct SharedLog {
    state: Mutex<SharedState>,
    work_available: Condvar,
    capacity_available: Condvar,
    pub(super) syncs: SyncTimes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wakeup {
    /// There may be something to write.
    Work,
    /// The log is closing, and no urgent items remain.
    Closing,
}

impl SharedState {
    pub(super) fn new(
        log: LogState,
        recent: RecentEntries,
        index: SparseIndex,
        segments: Segments,
    ) -> Self {
        Self {
            log,
            recent,
            index,
            segments,
            queue: VecDeque::new(),
            queue_bytes: 0,
            unwritten_bytes: 0,
            unused_bytes: 0,
            urgent_count: 0,
            next_record: 0,
            failure: None,
            has_thread: false,
            inline_until: 0,
            is_stalling: false,
            inline_writes_enabled: false,
            has_inline_batch: false,
            rollover_requested: false,
            is_closing: false,
            is_closed: false,
        }
    }

    /// Queues `item`, or drops it if the log is closed.
    pub(super) fn enqueue(&mut self, item: QueueItem) {
        if self.is_closed {
            return;
        }

        self.queue_bytes += item.bytes();
        self.unwritten_bytes += item.bytes() as u64;
        if item.is_urgent() {
            self.urgent_count += 1;
        }
        if item.record.is_some() {
            self.next_record += 1;
        }
        self.queue.push_back(item);
    }

    pub(super) fn is_queue_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.queue_bytes <= QUEUE_BYTES_MAX || self.is_closed
    }

    /// Marks the queue for an inline write if possible. On `false`, the caller must wake the
    /// writer.
    pub(super) fn try_mark_inline(&mut self) -> bool {
        self.has_inline_batch = self.inline_writes_enabled
            && self.queue_bytes <= INLINE_BYTES_MAX
            && SystemClock::raw() < self.inline_until;
        self.has_inline_batch
    }

    /// Moves the next batch from the queue to `items`.
    pub(super) fn drain_batch(&mut self, items: &mut Vec<QueueItem>) {
        self.has_inline_batch = false;
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some(item) = self.queue.pop_front()
        {
            bytes += item.bytes();
            if item.is_urgent() {
                self.urgent_count -= 1;
            }
            items.push(item);
        }
        self.queue_bytes -= bytes;

        debug_assert!(self.urgent_count <= self.queue.len(), "only queued items count as urgent");
        debug_assert!(self.queue_bytes == 0 || !self.queue.is_empty(), "only queued bytes count");
    }
}

impl SharedLog {
    pub(super) fn new(state: SharedState) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(state),
            work_available: Condvar::new(),
            capacity_available: Condvar::new(),
            syncs: SyncTimes::default(),
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, SharedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state once the queue has capacity. Never waits if there is no writer thread.
    pub(super) fn lock_with_capacity(&self) -> MutexGuard<'_, SharedState> {
        let state = self.lock();
        self.capacity_available
            .wait_while(state, |state| state.has_thread && !state.has_capacity())
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn notify_writer(&self) {
        self.work_available.notify_one();
    }

    pub(super) fn notify_callers(&self) {
        self.capacity_available.notify_all();
    }

    /// Waits for an urgent item, a request to close, or the timeout, which counts as work.
    pub(super) fn wait_for_work(&self, timeout: Duration) -> Wakeup {
        let is_idle = |state: &mut SharedState| state.urgent_count == 0 && !state.is_closing;
        let waited = self.work_available.wait_timeout_while(self.lock(), timeout, is_idle);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.urgent_count == 0 && state.is_closing { Wakeup::Closing } else { Wakeup::Work }
    }
}
