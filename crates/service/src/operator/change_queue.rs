//! Passes operator changes to the thread that persists them on a standalone node.
//!
//! A change takes effect in memory first. The queue then gives it a sequence number, and the caller
//! awaits a [`PendingSave`] before acknowledging it. The writer thread, in the `node` crate, uses
//! group commit: it drains the queue, writes the changes, syncs once and replies to all callers.
//!
//! The queue is inactive in a cluster, where the Raft log provides durability, and on a node
//! without a data directory.

use core::pin::Pin;
use core::task::{Context, Poll};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tollkeeper_policy::OperatorChange;

use crate::lock;

const QUEUED_MAX: usize = 65_536;

/// A queue of changes that have been applied but not saved.
///
/// Only `is_saving` publishes other data, so the other atomics use relaxed ordering.
#[derive(Default)]
pub struct ChangeQueue {
    queue: Mutex<Queue>,
    not_empty: Condvar,
    is_saving: AtomicBool,
    is_failing: AtomicBool,
    /// Whether the node started on a full disk and no write has succeeded since.
    is_disk_full: AtomicBool,
    /// Whether too many changes to counters are not yet covered by snapshots.
    refuses_counters: AtomicBool,
    snapshotted_through: AtomicU64,
}

#[derive(Default)]
struct Queue {
    /// The sequence number of the latest change.
    last_sequence: u64,
    waiting: Vec<(u64, OperatorChange)>,
    replies: Vec<oneshot::Sender<Result<(), NotSaved>>>,
    is_closed: bool,
}

/// A change took effect, but is not durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the change is in force, but could not be written to the data directory: a restart may \
     forget it; the server's log says why"
)]
pub struct NotSaved;

/// The reason why a change was refused before it took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoCapacity {
    /// Too many changes are waiting for the disk, or too many counters have been set since the last
    /// snapshots.
    #[error(
        "operator changes arrive faster than they can be written to disk; this one was not \
         made: try again later"
    )]
    QueueFull,
    #[error(
        "the disk of the data directory has been full since the server started, so the change was \
         not made: make room, and try again"
    )]
    DiskFull,
}

/// A future that resolves once a change is on disk. The default value resolves immediately.
#[derive(Debug, Default)]
pub struct PendingSave(Option<oneshot::Receiver<Result<(), NotSaved>>>);

impl Future for PendingSave {
    type Output = Result<(), NotSaved>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(receiver) = &mut self.0 else { return Poll::Ready(Ok(())) };
        Pin::new(receiver).poll(context).map(|saved| saved.unwrap_or(Err(NotSaved)))
    }
}

/// A lock on the queue. Holding it while applying a change keeps the queue in the order of
/// application.
///
/// A snapshot is marked under the same lock, so it contains each change completely or not at all.
pub struct ChangeLock<'a> {
    queue: MutexGuard<'a, Queue>,
    not_empty: &'a Condvar,
}

/// Changes that were drained from the queue to be written together.
#[derive(Default)]
pub struct ChangeBatch {
    /// The changes with their sequence numbers, in order.
    pub changes: Vec<(u64, OperatorChange)>,
    /// The latest sequence number assigned, even if the batch is empty.
    pub last: u64,
    /// Whether the queue has been closed.
    pub is_last: bool,
    replies: Vec<oneshot::Sender<Result<(), NotSaved>>>,
}

impl ChangeBatch {
    /// Resolves the [`PendingSave`] of every change in the batch.
    pub fn reply(&mut self, saved: Result<(), NotSaved>) {
        for reply in self.replies.drain(..) {
            // The caller may have disconnected.
            let _ = reply.send(saved);
        }
    }

    pub fn append(&mut self, mut later: Self) {
        self.changes.append(&mut later.changes);
        self.replies.append(&mut later.replies);
        self.last = later.last;
        self.is_last |= later.is_last;
    }
}

impl ChangeQueue {
    /// Activates the queue. Sequence numbers continue after `last`.
    pub fn start_saving(&self, last: u64) {
        lock(&self.queue).last_sequence = last;
        // Pairs with the `Acquire` load in `lock`.
        self.is_saving.store(true, Ordering::Release);
    }

    /// Refuses all changes until a write succeeds.
    pub fn set_disk_full(&self) {
        self.is_failing.store(true, Ordering::Relaxed);
        self.is_disk_full.store(true, Ordering::Relaxed);
    }

    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full.load(Ordering::Relaxed)
    }

    /// Records the result of writing the whole change file.
    pub fn record_write(&self, saved: Result<(), NotSaved>) {
        if saved.is_ok() {
            self.is_disk_full.store(false, Ordering::Relaxed);
        }
        self.is_failing.store(saved.is_err(), Ordering::Relaxed);
    }

    /// Returns whether the latest write failed.
    pub fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Locks the queue. Returns `None` if changes are not being saved.
    ///
    /// Hold the lock no longer than it takes to change a few counters.
    pub fn lock(&self) -> Option<ChangeLock<'_>> {
        // Pairs with the `Release` store in `start_saving`.
        if !self.is_saving.load(Ordering::Acquire) {
            return None;
        }
        Some(ChangeLock { queue: lock(&self.queue), not_empty: &self.not_empty })
    }

    pub fn check_capacity(&self) -> Result<(), NoCapacity> {
        match self.lock() {
            Some(_) if self.is_disk_full() => Err(NoCapacity::DiskFull),
            Some(lock) if lock.queue.waiting.len() >= QUEUED_MAX => Err(NoCapacity::QueueFull),
            _ => Ok(()),
        }
    }

    /// Enqueues a change to a record. The caller must still hold the lock under which it applied
    /// the change, so that the queue has the same order.
    pub fn push(&self, change: OperatorChange) -> PendingSave {
        self.lock().map(|mut lock| lock.push(change)).unwrap_or_default()
    }

    /// Locks the queue if it can accept a change that sets counters. Returns `Ok(None)` if changes
    /// are not being saved.
    pub fn lock_to_set_counters(&self) -> Result<Option<ChangeLock<'_>>, NoCapacity> {
        match self.lock() {
            Some(_) if self.is_disk_full() => Err(NoCapacity::DiskFull),
            Some(_) if self.refuses_counters.load(Ordering::Relaxed) => Err(NoCapacity::QueueFull),
            Some(lock) if lock.queue.waiting.len() >= QUEUED_MAX => Err(NoCapacity::QueueFull),
            lock => Ok(lock),
        }
    }

    /// Blocks until there is a change, the queue is closed or `timeout` elapses, and then drains
    /// the queue.
    pub fn drain_timeout(&self, timeout: Duration) -> ChangeBatch {
        let queue = lock(&self.queue);
        let is_empty = |queue: &mut Queue| queue.waiting.is_empty() && !queue.is_closed;
        let waited = self.not_empty.wait_timeout_while(queue, timeout, is_empty);
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.drain()
    }

    /// Tells the writer thread to stop after its next batch.
    pub fn close(&self) {
        lock(&self.queue).is_closed = true;
        self.not_empty.notify_all();
    }

    /// Sets whether changes to counters must wait for snapshots to catch up.
    pub fn set_refuses_counters(&self, refuse: bool) {
        self.refuses_counters.store(refuse, Ordering::Relaxed);
    }

    /// Returns whether changes to counters and credits must wait for snapshots to catch up.
    pub fn waits_for_snapshots(&self) -> bool {
        self.refuses_counters.load(Ordering::Relaxed)
    }

    /// Records that every snapshot that a restart may load includes the counters set by changes up
    /// to sequence number `number`.
    pub fn set_snapshotted_through(&self, number: u64) {
        self.snapshotted_through.fetch_max(number, Ordering::Relaxed);
    }

    /// Returns the sequence number up to which changes to counters can be dropped from the change
    /// file.
    pub fn snapshotted_through(&self) -> u64 {
        self.snapshotted_through.load(Ordering::Relaxed)
    }
}

impl Queue {
    fn drain(&mut self) -> ChangeBatch {
        ChangeBatch {
            changes: core::mem::take(&mut self.waiting),
            replies: core::mem::take(&mut self.replies),
            last: self.last_sequence,
            is_last: self.is_closed,
        }
    }
}

impl ChangeLock<'_> {
    /// Returns the sequence number of the latest change.
    pub fn last(&self) -> u64 {
        self.queue.last_sequence
    }

    pub fn push(&mut self, change: OperatorChange) -> PendingSave {
        let queue = &mut *self.queue;
        queue.last_sequence += 1;
        queue.waiting.push((queue.last_sequence, change));

        let (reply, saved) = oneshot::channel();
        queue.replies.push(reply);
        self.not_empty.notify_all();
        PendingSave(Some(saved))
    }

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
