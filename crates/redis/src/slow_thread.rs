//! The thread for commands and scripts that take long. It has a low priority, so that checks of
//! policies never wait for it, and it stays, so that it keeps its compiled scripts.

use std::sync::LazyLock;
use std::sync::mpsc::{SendError, SyncSender, sync_channel};

use tollkeeper_platform::priority::Priority;

/// The most jobs that wait. A node has one at a time, and one more from each term that it has left.
const JOBS_MAX: usize = 64;

type Job = Box<dyn FnOnce() + Send>;

/// Starts a job on the thread. If the system has given no thread, the job is done in place.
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
