//! The event loop of the cluster thread, which also writes the Raft log whenever it is idle.
//!
//! A separate writer thread costs two thread handoffs per entry. Writing inline avoids the
//! handoffs, but blocks the loop. The log selects only batches that should be quick for inline
//! writes, yet a disk can stall at any time. A *standby* thread therefore monitors the writes, and
//! drives the runtime until a slow write ends, so heartbeats and deadlines never wait long for the
//! disk.
//!
//! Writes happen outside `block_on`, which leaves the runtime free for the standby thread.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;

/// How often the standby thread checks for a write. It takes over if it sees the same write twice.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// A single-threaded runtime that alternates between its tasks and a blocking write.
pub(super) struct EventLoop<W> {
    runtime: Runtime,
    /// Notified when the runtime is about to park with a write pending.
    write_due: Arc<Notify>,
    write: W,
    /// Incremented before and after each write, so it is odd during a write.
    write_sequence: AtomicU64,
    write_finished: Notify,
    is_standby_parked: AtomicBool,
}

impl<W: Fn() -> Option<C> + Sync, C: FnOnce()> EventLoop<W> {
    /// Creates an event loop that calls `write` whenever it is idle and `has_write` returns true.
    ///
    /// `write` may return a completion callback. The callback runs inside the runtime, where waking
    /// a task needs no system call.
    pub(super) fn new(
        has_write: impl Fn() -> bool + Send + Sync + 'static,
        write: W,
    ) -> io::Result<Self> {
        let write_due = Arc::new(Notify::new());
        let due = Arc::clone(&write_due);
        let before_park = move || {
            if has_write() {
                due.notify_one();
            }
        };

        let runtime =
            Builder::new_current_thread().enable_all().on_thread_park(before_park).build()?;
        Ok(Self {
            runtime,
            write_due,
            write,
            write_sequence: AtomicU64::new(0),
            write_finished: Notify::new(),
            is_standby_parked: AtomicBool::new(false),
        })
    }

    pub(super) fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Runs on this thread until `work` completes, and then shuts down without waiting for blocking
    /// tasks. Fails only if the standby thread cannot be spawned.
    pub(super) fn run(self, work: impl Future<Output = ()>) -> io::Result<()> {
        let has_ended = AtomicBool::new(false);
        let ran = thread::scope(|scope| {
            let standby = thread::Builder::new().name("standby".to_owned());
            let standby = standby.spawn_scoped(scope, || self.run_standby(&has_ended))?;

            let mut work = pin!(work);
            let mut callback = None::<C>;
            while self.run_until_write_is_due(work.as_mut(), callback.take()) {
                // `SeqCst` pairs with the store and the load before `park` in `run_standby`: either
                // this thread sees the flag, or the standby thread sees the new sequence number.
                self.write_sequence.fetch_add(1, Ordering::SeqCst);
                if self.is_standby_parked.swap(false, Ordering::SeqCst) {
                    standby.thread().unpark();
                }
                callback = (self.write)();
                self.write_sequence.fetch_add(1, Ordering::SeqCst);
                self.write_finished.notify_one();
            }

            has_ended.store(true, Ordering::SeqCst);
            standby.thread().unpark();
            Ok(())
        });
        self.runtime.shutdown_background();
        ran
    }

    /// Calls the previous write's callback, and then runs tasks. Returns `false` once `work` has
    /// completed.
    fn run_until_write_is_due(
        &self,
        work: Pin<&mut impl Future<Output = ()>>,
        callback: Option<C>,
    ) -> bool {
        self.runtime.block_on(async {
            if let Some(callback) = callback {
                callback();
            }
            tokio::select! {
                biased;
                () = self.write_due.notified() => true,
                () = work => false,
            }
        })
    }

    fn run_standby(&self, has_ended: &AtomicBool) {
        let write_sequence = || self.write_sequence.load(Ordering::SeqCst);
        while !has_ended.load(Ordering::SeqCst) {
            let seen = write_sequence();
            thread::sleep(CHECK_INTERVAL);
            let was_writing = seen % 2 == 1;
            if was_writing {
                // The notification may be left over from an earlier write.
                while write_sequence() == seen {
                    self.runtime.block_on(self.write_finished.notified());
                }
            } else if write_sequence() == seen {
                // There were no writes for a whole interval, so park until the next one. The second
                // check pairs with the increment and the swap in `run`, and prevents a lost
                // wake-up.
                self.is_standby_parked.store(true, Ordering::SeqCst);
                if write_sequence() == seen {
                    thread::park();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, mpsc};

    use super::*;

    /// Each write ends only after a task has slept on the loop, which the writing thread cannot
    /// run.
    #[test]
    fn tasks_and_timers_continue_during_a_write_that_stalls() {
        let has_write = Arc::new(AtomicBool::new(false));
        let (began, mut writes) = tokio::sync::mpsc::unbounded_channel();
        let (end, ends) = mpsc::channel();
        let (ends, pending_flag, left) = (Mutex::new(ends), has_write.clone(), has_write.clone());
        let called_back = Arc::new(Notify::new());
        let write = || {
            left.swap(false, Ordering::SeqCst).then(|| {
                began.send(()).unwrap();
                ends.lock().unwrap().recv_timeout(Duration::from_secs(60)).unwrap();
                || {
                    assert!(Handle::try_current().is_ok(), "it runs outside the loop");
                    called_back.notify_one();
                }
            })
        };
        let event_loop =
            EventLoop::new(move || pending_flag.load(Ordering::SeqCst), write).unwrap();
        let callbacks = Arc::clone(&called_back);
        let task = event_loop.handle().spawn(async move {
            // The second thread is awake for some writes, and asleep before others.
            for pause in [0, 0, 4, 1, 4] {
                tokio::time::sleep(CHECK_INTERVAL * pause).await;
                has_write.store(true, Ordering::SeqCst);
                writes.recv().await.unwrap();
                tokio::time::sleep(CHECK_INTERVAL).await;
                end.send(()).unwrap();
                callbacks.notified().await;
            }
        });
        event_loop.run(async { task.await.unwrap() }).unwrap();
    }
}
