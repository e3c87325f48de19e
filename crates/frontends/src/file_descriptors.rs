//! The file descriptor budget of a port.
//!
//! Clients must not be able to exhaust the descriptors that the node itself needs, so every socket
//! counts against a budget from accept to close.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// More descriptors than any port can use.
const UNLIMITED: usize = 1 << 24;

/// The file descriptors that one port may use for connections.
#[derive(Clone)]
pub struct FileDescriptors {
    /// The maximum number of *pending* sockets: accepted, but not yet admitted or rejected.
    pub(super) pending_max: usize,
    /// The pool for this port only, so that a flood on another port cannot lock clients out.
    reserved: Arc<Semaphore>,
    /// The pool that all ports share.
    shared: Arc<Semaphore>,
    max: usize,
}

impl FileDescriptors {
    /// Creates a budget with `pending_max` and `reserved` descriptors for this port alone, plus
    /// access to `shared`. No permit of `shared` may have been acquired yet.
    pub fn new(pending_max: usize, reserved: usize, shared: &Arc<Semaphore>) -> Self {
        let max = reserved + shared.available_permits();
        Self {
            pending_max,
            reserved: Arc::new(Semaphore::new(reserved)),
            shared: Arc::clone(shared),
            max,
        }
    }

    /// Returns the maximum number of connections, reached if no other port uses the shared pool.
    pub fn max(&self) -> u64 {
        self.max as u64
    }

    /// Acquires a descriptor for a connection, preferring the reserved pool.
    pub(super) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        [&self.reserved, &self.shared]
            .into_iter()
            .find_map(|pool| Arc::clone(pool).try_acquire_owned().ok())
    }
}

impl Default for FileDescriptors {
    /// Returns an effectively unlimited budget.
    fn default() -> Self {
        Self::new(UNLIMITED, UNLIMITED, &Arc::new(Semaphore::new(0)))
    }
}
