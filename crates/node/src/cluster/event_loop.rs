//! The event loop of the cluster's thread. Whenever it has nothing else to do, it writes the batch
//! that the log has left to it. That saves two hand-overs between threads for each entry.
//!
//! The log leaves only batches that should be quick, but a disk can stall at any time. So a second
//! thread stands by. If a write lasts, it runs the loop until that write has ended. Heartbeats and
//! deadlines thus never wait long for a disk.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;

/// How often the second thread looks at the first. It takes over a write that it finds twice.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// An event loop, and the blocking work that its thread does in the loop's pauses.
pub(super) struct EventLoop<W> {
    runtime: Runtime,
    /// Notified when the loop has nothing to do, and a write waits.
    write_due: Arc<Notify>,
    write: W,
    /// Counts the starts and the ends of writes, so it is odd during one.
    write_sequence: AtomicU64,
    /// Notified at the end of each write.
    write_finished: Notify,
    /// Whether the second thread waits to be unparked, because there were no writes.
    is_standby_parked: AtomicBool,
}

impl<W: Fn() -> Option<C> + Sync, C: FnOnce()> EventLoop<W> {
    /// A loop that calls `write` in a pause if `has_write` says so. What that returns is called
    /// inside the loop, where it wakes tasks without a system call.
    pub(super) fn new(
        has_write: impl Fn() -> bool + Send + Sync + 'static,
        write: W,
    ) -> io::Result<Self> {
        let write_due = Arc::new(Notify::new());
        let due = Arc::clone(&write_due);
        let before_pause = move || {
            if has_write() {
                due.notify_one();
            }
        };

        let runtime =
            Builder::new_current_thread().enable_all().on_thread_park(before_pause).build()?;
        Ok(Self {
            runtime,
            write_due,
            write,
            write_sequence: AtomicU64::new(0),
            write_finished: Notify::new(),
            is_standby_parked: AtomicBool::new(false),
        })
    }

    /// For spawning tasks on the loop.
    pub(super) fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Runs the loop on this thread until `work` is done. Does not wait for blocking tasks then.
    ///
    /// # Errors
    /// The second thread cannot be started.
    pub(super) fn run(self, work: impl Future<Output = ()>) -> io::Result<()> {
        let has_ended = AtomicBool::new(false);
        let ran = thread::scope(|scope| {
            let standby = thread::Builder::new().name("standby".to_owned());
            let standby = standby.spawn_scoped(scope, || self.run_standby(&has_ended))?;

            let mut work = pin!(work);
            let mut call_back = None::<C>;
            while self.run_until_write_is_due(work.as_mut(), call_back.take()) {
                self.write_sequence.fetch_add(1, Ordering::SeqCst);
                if self.is_standby_parked.swap(false, Ordering::SeqCst) {
                    standby.thread().unpark();
                }
                call_back = (self.write)();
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

    /// Returns false if `work` is done instead. `call_back` is that of the last write.
    fn run_until_write_is_due(
        &self,
        work: Pin<&mut impl Future<Output = ()>>,
        call_back: Option<C>,
    ) -> bool {
        self.runtime.block_on(async {
            if let Some(call_back) = call_back {
                call_back();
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
                // The notification may be that of an earlier write.
                while write_sequence() == seen {
                    self.runtime.block_on(self.write_finished.notified());
                }
            } else if write_sequence() == seen {
                // The flag before the second look: a write that begins later sees it.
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
    fn tasks_and_timers_go_on_during_a_write_that_stalls() {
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
