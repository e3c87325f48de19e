//! Runs expensive admin work without stalling health probes or competing with checks.

use std::sync::Arc;

use hyper::StatusCode;
use tokio::sync::Mutex;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_platform::priority::Priority;

/// A queue that runs one job at a time on a low-priority thread, so that many requests use no more
/// memory or CPU than one.
#[derive(Default)]
pub(super) struct BlockingQueue(Arc<Mutex<()>>);

impl BlockingQueue {
    /// Waits for earlier jobs, then runs `work`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HttpError> {
        let guard = Arc::clone(&self.0).lock_owned().await;
        let result = tokio::task::spawn_blocking(move || {
            // The job owns the guard, so the queue stays locked even if the request is cancelled.
            let _guard = guard;
            Priority::Low.run("admin work", work)
        });
        result.await.map_err(|_| {
            HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "SHUTTING_DOWN", "the node is stopping")
        })
    }
}
