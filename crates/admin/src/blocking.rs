//! Does long work on another thread, because the admin port's own thread also answers health
//! checks. That work gives way to checks.

use std::sync::Arc;

use hyper::StatusCode;
use tokio::sync::Mutex;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_platform::priority::Priority;

/// One kind of long work. Its requests take turns, so many of them take no more memory and no more
/// processors than one.
#[derive(Default)]
pub(super) struct BlockingQueue(Arc<Mutex<()>>);

impl BlockingQueue {
    /// Runs `work` after the work that came before it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HttpError> {
        let guard = Arc::clone(&self.0).lock_owned().await;
        let result = tokio::task::spawn_blocking(move || {
            // The turn lasts until the work ends, also if the client has gone.
            let _guard = guard;
            Priority::Low.run("admin work", work)
        });
        result.await.map_err(|_| {
            HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "SHUTTING_DOWN", "the node is stopping")
        })
    }
}
