//! The values that a node reports about itself to its peers, in its [status](crate::NodeStatus).

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use crate::placement::PendingTransfer;
use crate::unfit::Unfit;

/// The state hash after the log entry at `index`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Checksum {
    pub(crate) index: u64,
    pub(crate) hash: u64,
}

#[derive(Default)]
pub(crate) struct SelfReport {
    /// The latest checksum.
    checksum: Mutex<Option<Checksum>>,
    /// The term of a leader whose clock this node finds to run fast, or 0 if there is none.
    fast_clock_term: AtomicU64,
    /// Whether this node is fit to be the leader.
    pub(crate) can_lead: AtomicBool,
    /// Whether this node sends early replies while it is the leader.
    pub(crate) replies_early: AtomicBool,
    /// Whether this node hears from a leader, but cannot send requests to it.
    pub(crate) cannot_forward: AtomicBool,
    /// The index of a committed entry that this node has on disk.
    pub(crate) durable_index: AtomicU64,
    /// This node's leader priority.
    pub(crate) priority: AtomicU8,
    /// The digest of this node's list of leader priorities.
    pub(crate) priorities_digest: AtomicU64,
    /// Why this node is not ready, or its disk alarm, as [`Unfit::to_word`] encodes it.
    fault: AtomicU64,
    /// `None` unless this node is the leader.
    pending_transfer: Mutex<Option<PendingTransfer>>,
    pub(crate) admin: OnceLock<SocketAddr>,
    pub(crate) is_stopping: AtomicBool,
    /// How many voters this node is connected to, including itself.
    pub(crate) linked_voters: AtomicU64,
    /// This node has no deferred writes for requests before this Unix second.
    pub(crate) flushed_until: AtomicU32,
}

impl SelfReport {
    pub(crate) fn record_fault(&self, fault: Option<Unfit>) {
        self.fault.store(Unfit::to_word(fault), Ordering::Relaxed);
    }

    pub(crate) fn fault(&self) -> Option<Unfit> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Some(Unfit::Stopping);
        }
        Unfit::from_word(self.fault.load(Ordering::Relaxed))
    }

    pub(crate) fn record_pending_transfer(&self, pending: Option<PendingTransfer>) {
        *self.pending_transfer.lock().unwrap_or_else(PoisonError::into_inner) = pending;
    }

    pub(crate) fn pending_transfer(&self) -> Option<PendingTransfer> {
        *self.pending_transfer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record_fast_clock(&self, term: Option<u64>) {
        self.fast_clock_term.store(term.unwrap_or_default(), Ordering::Relaxed);
    }

    pub(crate) fn fast_clock_term(&self) -> u64 {
        self.fast_clock_term.load(Ordering::Relaxed)
    }

    pub(crate) fn checksum(&self) -> Option<Checksum> {
        *self.checksum.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the state hash at a log index. An abandoned hash (`None`) and a hash of 0 are
    /// ignored.
    pub(crate) fn record_checksum(&self, index: u64, hash: Option<u64>) {
        if let Some(hash @ 1..) = hash {
            *self.checksum.lock().unwrap_or_else(PoisonError::into_inner) =
                Some(Checksum { index, hash });
        }
    }
}
