//! Flags through which a node's other tasks ask its batcher to propose an entry.

use std::sync::atomic::{AtomicBool, Ordering};

/// The entries that this node should propose if it is the leader, even without requests.
#[derive(Default)]
pub(crate) struct DueEntries {
    /// An operator is waiting for this node to set the cluster's clock.
    pub(crate) clock_repair: AtomicBool,
    checksum: AtomicBool,
    /// A fence is due: an entry that carries only a timestamp and an apply version.
    pub(crate) fence: AtomicBool,
    /// The state has more to expire. An entry of any kind continues the expiry.
    pub(crate) expiry: AtomicBool,
}

impl DueEntries {
    /// Makes the next entry a checksum entry, if this node is the leader.
    pub(crate) fn request_checksum(&self) {
        self.checksum.store(true, Ordering::Release);
    }

    pub(crate) fn take_checksum_request(&self) -> bool {
        self.checksum.swap(false, Ordering::AcqRel)
    }
}
