//! What a node hears from its peers, for the batcher: forwarded [proposals], new connections, and
//! the leader's heartbeats.
//!
//! The arrival of a heartbeat is noted in [raw time], the nanoseconds of this node's monotonic
//! clock.
//!
//! [proposals]: crate::Proposals
//! [raw time]: crate::Clocks::raw

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::formats::entry::Malformed;
use crate::types::NodeId;

use super::forwarding::ForwardFrame;

/// The most bytes of forwarded proposals that wait in the inbox. Beyond it, the links that bring
/// more are not read.
const INBOX_BYTES_MAX: usize = 64 << 20;

/// What the peers sent. The transport writes it, and the batcher reads it.
#[derive(Default)]
pub struct Inbox {
    frames: Mutex<VecDeque<ForwardFrame>>,
    bytes: AtomicUsize,
    pub(super) is_reconnected: AtomicBool,
    /// The raw time of the leader's last heartbeat; 0 if there was none.
    last_heartbeat_at: AtomicU64,
    committed: AtomicU64,
}

impl Inbox {
    /// Adds a frame that the node `from` sent. Returns whether the inbox has capacity for more.
    ///
    /// # Errors
    /// The frame is malformed, or has a proposal of another node.
    pub fn push(&self, from: NodeId, frame: Bytes) -> Result<bool, Malformed> {
        let bytes = frame.len();
        let frame = ForwardFrame::decode(frame)?;
        let mut nodes = frame.proposals.iter().map(|proposal| proposal.id().node);
        if let Some(found) = nodes.find(|node| *node != from) {
            return Err(Malformed::InvalidField {
                field: "the node of a forwarded proposal",
                found,
            });
        }

        self.frames.lock().unwrap_or_else(PoisonError::into_inner).push_back(frame);
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(before + bytes < INBOX_BYTES_MAX)
    }

    /// Notes that the link to another node has a new connection. Frames sent over the old one may
    /// be lost.
    pub fn record_reconnected(&self) {
        self.is_reconnected.store(true, Ordering::Release);
    }

    /// Notes a heartbeat of the leader: when it came, by this node's raw clock, and up to which
    /// index the leader had committed its log.
    pub fn record_heartbeat(&self, raw: u64, committed: u64) {
        // `heard_at` last: whoever sees the new heartbeat also sees its commit index.
        self.committed.store(committed, Ordering::Relaxed);
        self.last_heartbeat_at.store(raw, Ordering::Release);
    }

    /// The leader's commit index as of its last heartbeat; 0 if there was none.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Relaxed)
    }

    /// Whether a heartbeat came less than `span` before `raw`, a time of this node's raw clock.
    pub fn has_recent_heartbeat(&self, raw: u64, span: Duration) -> bool {
        let last_heartbeat_at = self.last_heartbeat_at.load(Ordering::Acquire);
        last_heartbeat_at > 0 && u128::from(raw.saturating_sub(last_heartbeat_at)) < span.as_nanos()
    }

    /// Whether the transport may read another frame from the links.
    pub fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < INBOX_BYTES_MAX
    }

    pub(super) fn drain(&self) -> VecDeque<ForwardFrame> {
        // A frame that arrives just now may stay counted until the next call. That does no harm.
        self.bytes.store(0, Ordering::Relaxed);
        core::mem::take(&mut *self.frames.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
