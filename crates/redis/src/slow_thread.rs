//! The thread for commands and scripts that exceed the fast budget.
//!
//! The thread has a low priority, so that policy checks never wait for it. It is never stopped, so
//! it keeps its cache of compiled scripts.

use std::sync::LazyLock;
use std::sync::mpsc::{SendError, SyncSender, sync_channel};

use tollkeeper_platform::priority::Priority;

/// The queue's capacity. A node has one job at a time, plus at most one left over from each earlier
/// term.
const JOBS_MAX: usize = 64;

type Job = Box<dyn FnOnce() + Send>;

/// Queues `job`, blocking while the queue is full. Runs `job` on the calling thread if the slow
/// thread is unavailable.
pub fn spawn(job: impl FnOnce() + Send + 'static) {
    static JOBS: LazyLock<SyncSender<Job>> = LazyLock::new(|| {
        let (sender, jobs) = sync_channel::<Job>(JOBS_MAX);
        let _ = std::thread::Builder::new().name("scripts".to_owned()).spawn(move || {
            Priority::Lowest.apply_to_current_thread();
            for job in jobs {
                job();
            }
        });
        sender
    });
    if let Err(SendError(job)) = JOBS.send(Box::new(job)) {
        job();
    }
}
