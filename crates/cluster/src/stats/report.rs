//! What a node has found out about itself, and tells the others in its [status](crate::NodeStatus).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// The hash of the table after the log entry with this index.
#[derive(Clone, Copy, Default)]
pub(crate) struct Checksum {
    pub(crate) index: u64,
    pub(crate) hash: u64,
}

/// The findings that go into the next status.
#[derive(Default)]
pub(crate) struct SelfReport {
    /// The latest hash of the table.
    checksum: Mutex<Option<Checksum>>,
    /// The term of the leader whose clock runs fast, as this node finds; 0 if it finds none.
    fast_clock_term: AtomicU64,
    /// Whether this node could serve as the leader.
    pub(crate) can_lead: AtomicBool,
    /// Whether it gives early replies while it leads.
    pub(crate) replies_early: AtomicBool,
    /// Whether this node hears from a leader, but cannot send it requests.
    pub(crate) cannot_forward: AtomicBool,
    /// The index of a committed entry that this node has on disk.
    pub(crate) durable_index: AtomicU64,
}

impl SelfReport {
    /// Notes the term of a leader whose clock runs fast, or that there is none.
    pub(crate) fn record_fast_clock(&self, term: Option<u64>) {
        self.fast_clock_term.store(term.unwrap_or_default(), Ordering::Relaxed);
    }

    pub(crate) fn fast_clock_term(&self) -> u64 {
        self.fast_clock_term.load(Ordering::Relaxed)
    }

    /// The latest hash of the table.
    pub(crate) fn checksum(&self) -> Option<Checksum> {
        *self.checksum.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the hash of the table at a log index, unless it was given up or is 0.
    pub(crate) fn record_checksum(&self, index: u64, hash: Option<u64>) {
        if let Some(hash @ 1..) = hash {
            *self.checksum.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(Checksum { index, hash });
        }
    }
}
