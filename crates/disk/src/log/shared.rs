//! The state of an open log that its callers, its readers and its writer share, behind one lock.
//! Callers put [records] into a queue, and the writer takes them out in batches.
//!
//! An *item* of the queue has a record, a callback, or both. Every item is *urgent* unless it only
//! notes a commit. A batch is *left to the caller* if the thread that appended it is to write it
//! (`Log::enable_inline_writes`).
//!
//! [records]: crate::log::record::Record

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tollkeeper_platform::clock::SystemClock;

use super::files::Segments;
use super::index::{RecentEntries, SparseIndex};
use super::record::Record;
use super::settings::{BATCH_BYTES_MAX, QUEUE_BYTES_MAX};
use super::state::LogState;

/// A longer batch is for the log's thread, so that its caller can do other work meanwhile.
const INLINE_BYTES_MAX: usize = 32 << 10;

/// The log calls this once a request is done, or with the error that prevents it.
pub type WriteCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// One step of work for the writer.
pub(super) struct QueueItem {
    /// What to write, if anything.
    pub(super) record: Option<Record>,
    /// Why the request was refused. A refusal goes through the queue too, so that it comes only
    /// after earlier items are written.
    pub(super) rejection: Option<io::Error>,
    /// The callback, if the caller waits for this item.
    pub(super) callback: Option<WriteCallback>,
}

impl QueueItem {
    fn bytes(&self) -> usize {
        self.record.as_ref().map_or(0, Record::bytes)
    }

    /// Whether the writer should be woken for it.
    fn is_urgent(&self) -> bool {
        !matches!(self.record, Some(Record::Committed(_)))
    }
}

/// The first error. It ends all writing, and every later caller gets a copy of it.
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
    /// The state that the log will have once the whole queue is written.
    pub(super) log: LogState,
    /// The last entries, including those in the queue.
    pub(super) recent: RecentEntries,
    /// Where the written entries are.
    pub(super) index: SparseIndex,
    /// All segments, by number.
    pub(super) segments: Segments,
    queue: VecDeque<QueueItem>,
    queue_bytes: usize,
    /// Bytes of the records in the queue and in the writer's batch.
    pub(super) unwritten_bytes: u64,
    /// Bytes that are left in the last segment.
    pub(super) unused_bytes: u64,
    /// Number of urgent items in the queue.
    urgent_count: usize,
    /// The number that the next record in the queue gets.
    pub(super) next_record: u64,
    pub(super) failure: Option<WriteFailure>,
    /// Whether a thread writes the log. Without one, callers never wait for capacity in the queue.
    pub(super) has_thread: bool,
    /// Until when small batches are left to the caller, in nanoseconds of `SystemClock::raw`. It is
    /// 0 unless the disk is known to be quick, see `Writer::write_timed`.
    pub(super) inline_until: u64,
    /// See `DiskSpeed::is_stalling`.
    pub(super) is_stalling: bool,
    /// Whether the caller writes the batches that are left to it.
    pub(super) inline_writes_enabled: bool,
    /// Whether a batch is left to the caller now.
    pub(super) has_inline_batch: bool,
    /// Whether the next batch begins a new segment.
    pub(super) rollover_requested: bool,
    /// Whether the writer should write what is left, and then end.
    pub(super) is_closing: bool,
    /// Whether the log takes no more records.
    pub(super) is_closed: bool,
}

pub(super) struct SharedLog {
    state: Mutex<SharedState>,
    /// Wakes the writer when there is something to write.
    work_available: Condvar,
    /// Wakes callers when there is capacity in the queue.
    capacity_available: Condvar,
}

/// Why the writer was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wakeup {
    /// There may be something to write.
    Work,
    /// The log is closing, and nothing urgent is left in the queue.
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

    /// Adds an item to the queue. A closed log drops it.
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

    /// Leaves the queue to the caller, if it will be written quickly. Returns whether it does.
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
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, SharedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for capacity in the queue, and locks.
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

    /// Waits until there is urgent work or the log is closing, but at most for `timeout`.
    pub(super) fn wait_for_work(&self, timeout: Duration) -> Wakeup {
        let is_idle = |state: &mut SharedState| state.urgent_count == 0 && !state.is_closing;
        let waited = self.work_available.wait_timeout_while(self.lock(), timeout, is_idle);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if state.urgent_count == 0 && state.is_closing { Wakeup::Closing } else { Wakeup::Work }
    }
}
