//! The file descriptors that the connections of a port may have. Each socket has one from its
//! accept to its close, so clients cannot take those that the node needs for itself.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// More descriptors than any port can use.
const UNLIMITED: usize = 1 << 24;

/// The file descriptors of one port.
#[derive(Clone)]
pub struct FileDescriptors {
    /// How many sockets may be *entering*: accepted, but neither let in nor turned away yet.
    pub(super) pending_max: usize,
    /// For connections of this port only, so that a flood at another port keeps nobody out.
    reserved: Arc<Semaphore>,
    /// For connections of any port.
    shared: Arc<Semaphore>,
    max: usize,
}

impl FileDescriptors {
    /// The descriptors of a port. It has `entering` and `own` for itself, and may also take from
    /// `shared`, of which none may be taken yet.
    pub fn new(pending_max: usize, reserved: usize, shared: &Arc<Semaphore>) -> Self {
        let max = reserved + shared.available_permits();
        Self {
            pending_max,
            reserved: Arc::new(Semaphore::new(reserved)),
            shared: Arc::clone(shared),
            max,
        }
    }

    /// The most connections that the port can have.
    pub fn max(&self) -> u64 {
        self.max as u64
    }

    /// Takes the descriptor for a connection, if one is left.
    pub(super) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        [&self.reserved, &self.shared]
            .into_iter()
            .find_map(|pool| Arc::clone(pool).try_acquire_owned().ok())
    }
}

impl Default for FileDescriptors {
    /// As many as the port wants.
    fn default() -> Self {
        Self::new(UNLIMITED, UNLIMITED, &Arc::new(Semaphore::new(0)))
    }
}
