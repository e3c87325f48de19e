//! The queue of operator changes that wait to be written to disk.
//!
//! A frontend makes a change and pushes it to this queue. One thread (`node`) takes everything that
//! waits, writes it, syncs once, and then replies to all callers. Thus many changes share one sync.
//!
//! Without a data directory nothing is saved, and nobody waits.

use core::pin::Pin;
use core::task::{Context, Poll};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tollkeeper_policy::OperatorChange;

use crate::lock;

/// The most changes that may wait. Further ones are refused.
const QUEUED_MAX: usize = 65_536;

/// Operator changes that wait to be written to disk.
#[derive(Default)]
pub struct ChangeQueue {
    queue: Mutex<Queue>,
    not_empty: Condvar,
    /// Whether there is a thread that writes changes to disk.
    is_saving: AtomicBool,
    /// Whether the last write has failed.
    is_failing: AtomicBool,
    /// Whether the node has started on a full disk, and has not been able to write since.
    is_disk_full: AtomicBool,
    /// Whether setting counters is refused, because too many were set since the last snapshots.
    refuses_counters: AtomicBool,
    /// Every snapshot that a restart may load contains the counters set by changes up to this
    /// number.
    snapshotted_through: AtomicU64,
}

#[derive(Default)]
struct Queue {
    /// Number of the last change.
    last: u64,
    waiting: Vec<(u64, OperatorChange)>,
    replies: Vec<oneshot::Sender<Result<(), NotSaved>>>,
    is_closed: bool,
}

/// Operator: the change is in force, but it is not on disk. A restart may forget it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the change is in force, but could not be written to the data directory: a restart may \
     forget it; the server's log says why"
)]
pub struct NotSaved;

/// Why a change was not made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoCapacity {
    /// Operator: too many changes wait for the disk, or too many counters were set since the last
    /// snapshots.
    #[error(
        "operator changes arrive faster than they can be written to disk; this one was not \
         made: try again later"
    )]
    QueueFull,
    /// Operator: the node has started on a full disk.
    #[error(
        "the disk of the data directory has been full since the server started, so the change was \
         not made: make room, and try again"
    )]
    DiskFull,
}

/// Resolves once a change is on disk, or once writing it has failed.
#[derive(Debug, Default)]
pub struct PendingSave(Option<oneshot::Receiver<Result<(), NotSaved>>>);

impl Future for PendingSave {
    type Output = Result<(), NotSaved>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(receiver) = &mut self.0 else { return Poll::Ready(Ok(())) };
        // If the writing thread has dropped the sender, the change was not written.
        Pin::new(receiver).poll(context).map(|saved| saved.unwrap_or(Err(NotSaved)))
    }
}

/// A lock on the queue, held while a change is made.
///
/// So changes are written in the order in which they were made. A snapshot is marked under the same
/// lock, so it contains each change completely or not at all.
pub struct ChangeLock<'a> {
    queue: MutexGuard<'a, Queue>,
    filled: &'a Condvar,
}

/// Changes taken from the queue, and the callers that wait for them to be saved.
#[derive(Default)]
pub struct ChangeBatch {
    /// Each change with its number.
    pub changes: Vec<(u64, OperatorChange)>,
    /// Number of the last change, in this batch or before it.
    pub last: u64,
    /// Whether the queue is closed, so that no batch follows.
    pub is_last: bool,
    replies: Vec<oneshot::Sender<Result<(), NotSaved>>>,
}

impl ChangeBatch {
    /// Tells all callers whether their changes were saved.
    pub fn reply(&mut self, saved: Result<(), NotSaved>) {
        for reply in self.replies.drain(..) {
            // The caller may have disconnected.
            let _ = reply.send(saved);
        }
    }

    /// Appends a batch that was taken after this one.
    pub fn append(&mut self, mut later: Self) {
        self.changes.append(&mut later.changes);
        self.replies.append(&mut later.replies);
        self.last = later.last;
        self.is_last |= later.is_last;
    }
}

impl ChangeQueue {
    /// From now on changes are saved. The first one gets the number after `last`.
    pub fn start_saving(&self, last: u64) {
        lock(&self.queue).last = last;
        self.is_saving.store(true, Ordering::Release);
    }

    /// Refuses all changes until a write succeeds.
    pub fn set_disk_full(&self) {
        self.is_failing.store(true, Ordering::Relaxed);
        self.is_disk_full.store(true, Ordering::Relaxed);
    }

    /// Whether the node has started on a full disk, and has not been able to write since.
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }

    /// Notes whether the whole file of changes could be written.
    pub fn record_write(&self, saved: Result<(), NotSaved>) {
        if saved.is_ok() {
            self.is_disk_full.store(false, Ordering::Relaxed);
        }
        self.is_failing.store(saved.is_err(), Ordering::Relaxed);
    }

    /// Whether the last write has failed.
    pub fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Locks the queue to make a change. Returns `None` if changes are not saved. The lock is never
    /// held for longer than it takes to change a few counters.
    pub fn lock(&self) -> Option<ChangeLock<'_>> {
        if !self.is_saving.load(Ordering::Acquire) {
            return None;
        }
        Some(ChangeLock { queue: lock(&self.queue), filled: &self.not_empty })
    }

    /// Tests whether one more change may be made now.
    ///
    /// # Errors
    /// See [`NoCapacity`].
    pub fn check_capacity(&self) -> Result<(), NoCapacity> {
        match self.lock() {
            Some(_) if self.is_disk_full() => Err(NoCapacity::DiskFull),
            Some(lock) if lock.queue.waiting.len() >= QUEUED_MAX => Err(NoCapacity::QueueFull),
            _ => Ok(()),
        }
    }

    /// Queues a change of an override or an identity that was just made. The caller still holds the
    /// lock under which it made the change, so the queue has these changes in their order.
    pub fn push(&self, change: OperatorChange) -> PendingSave {
        self.lock().map(|mut lock| lock.push(change)).unwrap_or_default()
    }

    /// As [`ChangeQueue::lock`], to set counters.
    ///
    /// # Errors
    /// See [`NoCapacity`].
    pub fn lock_to_set_counters(&self) -> Result<Option<ChangeLock<'_>>, NoCapacity> {
        match self.lock() {
            Some(_) if self.is_disk_full() => Err(NoCapacity::DiskFull),
            Some(_) if self.refuses_counters.load(Ordering::Relaxed) => Err(NoCapacity::QueueFull),
            Some(lock) if lock.queue.waiting.len() >= QUEUED_MAX => Err(NoCapacity::QueueFull),
            lock => Ok(lock),
        }
    }

    /// Takes all changes that wait. If there are none, waits for one, but no longer than `timeout`.
    pub fn drain_timeout(&self, timeout: Duration) -> ChangeBatch {
        let queue = lock(&self.queue);
        let is_empty = |queue: &mut Queue| queue.waiting.is_empty() && !queue.is_closed;
        let waited = self.not_empty.wait_timeout_while(queue, timeout, is_empty);
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.drain()
    }

    /// Closes the queue: no more changes will come. Wakes the thread that waits in
    /// [`ChangeQueue::drain_timeout`].
    pub fn close(&self) {
        lock(&self.queue).is_closed = true;
        self.not_empty.notify_all();
    }

    /// With `true`, requests to set counters are refused until a call with `false`.
    pub fn set_refuses_counters(&self, refuse: bool) {
        self.refuses_counters.store(refuse, Ordering::Relaxed);
    }

    /// Whether new counters and orders must wait, because too many are in no snapshot yet.
    pub fn waits_for_snapshots(&self) -> bool {
        self.refuses_counters.load(Ordering::Relaxed)
    }

    /// Notes that every snapshot that a restart may load contains the counters set by changes up to
    /// `number`.
    pub fn set_snapshotted_through(&self, number: u64) {
        self.snapshotted_through.fetch_max(number, Ordering::Relaxed);
    }

    /// Every snapshot that a restart may load contains the counters set by changes up to this
    /// number. So the file of changes no longer needs them.
    pub fn snapshotted_through(&self) -> u64 {
        self.snapshotted_through.load(Ordering::Relaxed)
    }
}

impl Queue {
    fn drain(&mut self) -> ChangeBatch {
        ChangeBatch {
            changes: core::mem::take(&mut self.waiting),
            replies: core::mem::take(&mut self.replies),
            last: self.last,
            is_last: self.is_closed,
        }
    }
}

impl ChangeLock<'_> {
    /// Number of the last change.
    pub fn last(&self) -> u64 {
        self.queue.last
    }

    /// Queues a change that was made under this lock.
    pub fn push(&mut self, change: OperatorChange) -> PendingSave {
        let queue = &mut *self.queue;
        queue.last += 1;
        queue.waiting.push((queue.last, change));

        let (reply, saved) = oneshot::channel();
        queue.replies.push(reply);
        self.filled.notify_all();
        PendingSave(Some(saved))
    }

    /// Takes all changes that wait.
    pub fn drain(&mut self) -> ChangeBatch {
        self.queue.drain()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(number: u8) -> OperatorChange {
        let (api, attribute) = ("a".into(), "k".into());
        OperatorChange::RemoveIdentity { api, attribute, value: [number].into() }
    }

    #[tokio::test]
    async fn changes_are_taken_together_and_every_caller_gets_a_reply() {
        let changes = ChangeQueue::default();
        assert!(changes.lock().is_none(), "nothing is saved yet");
        assert_eq!(PendingSave::default().await, Ok(()));
        changes.start_saving(6);
        changes.check_capacity().unwrap();
        let first = changes.push(change(1));
        let second = changes.lock_to_set_counters().unwrap().unwrap().push(change(2));
        let mut batch = changes.drain_timeout(Duration::ZERO);
        assert_eq!(batch.changes, [(7, change(1)), (8, change(2))]);
        assert_eq!((batch.last, batch.is_last), (8, false));
        batch.reply(Ok(()));
        assert_eq!((first.await, second.await), (Ok(()), Ok(())));
        let third = changes.lock().unwrap().push(change(3));
        drop(changes.drain_timeout(Duration::ZERO));
        assert_eq!(third.await, Err(NotSaved), "the batch was dropped without a reply");
        changes.close();
        assert!(changes.drain_timeout(Duration::from_secs(60)).is_last);
    }

    #[test]
    fn changes_are_refused_while_too_many_wait() {
        let changes = ChangeQueue::default();
        changes.start_saving(0);
        changes.set_refuses_counters(true);
        assert_eq!(changes.lock_to_set_counters().err(), Some(NoCapacity::QueueFull));
        changes.set_refuses_counters(false);
        for _ in 0..QUEUED_MAX {
            drop(changes.lock_to_set_counters().unwrap().unwrap().push(change(1)));
        }
        assert_eq!(changes.check_capacity(), Err(NoCapacity::QueueFull));
        assert_eq!(changes.lock_to_set_counters().err(), Some(NoCapacity::QueueFull));
    }
}
