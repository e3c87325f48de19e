//! Connection groups, the unit of load balancing.
//!
//! A port has as many groups as workers, and adds new connections to them round-robin. A connection
//! stays in its group for life. The balancer assigns groups to workers, and each connection
//! migrates when it sees a new assignment.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A set of connections that are assigned to the same worker.
#[derive(Default)]
pub(super) struct ConnectionGroup {
    /// The worker's index. Relaxed ordering is enough: a connection works on any worker, so it may
    /// see a change late.
    worker: AtomicUsize,
}

impl ConnectionGroup {
    pub(super) fn new(worker: usize) -> Arc<Self> {
        Arc::new(Self { worker: worker.into() })
    }

    #[inline]
    pub(super) fn worker(&self) -> usize {
        self.worker.load(Ordering::Relaxed)
    }

    pub(super) fn assign_to(&self, worker: usize) {
        self.worker.store(worker, Ordering::Relaxed);
    }

    /// Returns whether the group has connections. The balancer holds one reference, and connections
    /// hold the rest.
    pub(super) fn has_connections(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }
}

/// A connection's group and the worker that the connection runs on. The default never migrates.
#[derive(Clone, Default)]
pub(crate) struct Placement {
    pub(super) group: Arc<ConnectionGroup>,
    pub(super) worker: usize,
}

impl Placement {
    /// Returns whether the connection should end with a [`Migration`](super::Migration) once it has
    /// no outstanding replies.
    #[inline]
    pub(crate) fn should_migrate(&self) -> bool {
        self.group.worker() != self.worker
    }
}
