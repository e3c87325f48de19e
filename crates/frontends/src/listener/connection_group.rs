//! Which worker serves which connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Connections of a port that one worker serves together. A port has as many lanes as workers, and
/// deals its connections to them in turn. One worker may have all lanes, or each may have one.
///
/// All operations are relaxed: a connection works on any worker, so it may notice a change late.
#[derive(Default)]
pub(super) struct ConnectionGroup {
    worker: AtomicUsize,
}

impl ConnectionGroup {
    pub(super) fn new(worker: usize) -> Arc<Self> {
        Arc::new(Self { worker: worker.into() })
    }

    /// The index of its worker.
    #[inline]
    pub(super) fn worker(&self) -> usize {
        self.worker.load(Ordering::Relaxed)
    }

    pub(super) fn assign_to(&self, worker: usize) {
        self.worker.store(worker, Ordering::Relaxed);
    }

    /// Each connection refers to its lane, and so does the port.
    pub(super) fn has_connections(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }
}

/// Tells a connection when its [`ConnectionGroup`] has another worker. The default never does.
#[derive(Clone, Default)]
pub(crate) struct Placement {
    pub(super) group: Arc<ConnectionGroup>,
    /// The index of the worker on which the connection runs.
    pub(super) worker: usize,
}

impl Placement {
    /// Whether the connection should end with a [`Migration`](super::Migration) once it owes no reply.
    #[inline]
    pub(crate) fn should_migrate(&self) -> bool {
        self.group.worker() != self.worker
    }
}
