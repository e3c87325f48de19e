//! Entries that other tasks of a node ask its batcher to make.

use std::sync::atomic::{AtomicBool, Ordering};

/// The entries that this node should write if it leads, even without requests.
#[derive(Default)]
pub(crate) struct DueEntries {
    /// Whether an operator waits for this node to set the cluster's clock.
    pub(crate) clock_repair: AtomicBool,
    checksum: AtomicBool,
    /// Whether the leader should write an entry only so that time goes on.
    pub(crate) fence: AtomicBool,
    /// Whether the state has more to expire, which takes further entries of any kind.
    pub(crate) expiry: AtomicBool,
}

impl DueEntries {
    /// Makes the next entry a checksum, if this node leads.
    pub(crate) fn request_checksum(&self) {
        self.checksum.store(true, Ordering::Release);
    }

    /// Whether a checksum was requested since the last call.
    pub(crate) fn take_checksum_request(&self) -> bool {
        self.checksum.swap(false, Ordering::AcqRel)
    }
}
