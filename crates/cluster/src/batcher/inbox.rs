//! Passes forwarded proposals, reconnects and the leader's heartbeats from the transport to the
//! batcher.
//!
//! A parameter named `raw` is a reading of this node's raw monotonic clock, in nanoseconds.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use crate::formats::entry::Malformed;
use crate::types::NodeId;

use super::forwarding::ForwardFrame;

/// The transport stops reading from links while this many bytes of forwarded proposals are waiting.
const INBOX_BYTES_MAX: usize = 64 << 20;

#[derive(Default)]
pub struct Inbox {
    frames: Mutex<VecDeque<ForwardFrame>>,
    bytes: AtomicUsize,
    pub(super) is_reconnected: AtomicBool,
    /// On the raw clock. 0 until the first heartbeat.
    last_heartbeat_at: AtomicU64,
    committed: AtomicU64,
}

impl Inbox {
    /// Queues a frame from node `from`. Returns false if the inbox is now full.
    ///
    /// # Errors
    ///
    /// Fails if the frame is malformed, or contains a proposal from another node.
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

    /// Records that a link has reconnected. Frames sent on the old connection may have been lost.
    pub fn record_reconnected(&self) {
        // Pairs with the swap in `Batcher::forward`.
        self.is_reconnected.store(true, Ordering::Release);
    }

    /// Records that a heartbeat with the leader's commit index arrived at `raw`.
    pub fn record_heartbeat(&self, raw: u64, committed: u64) {
        self.committed.store(committed, Ordering::Relaxed);
        // Pairs with the load in `has_recent_heartbeat`, so that a thread that sees this heartbeat
        // also sees its commit index.
        self.last_heartbeat_at.store(raw, Ordering::Release);
    }

    /// Returns the leader's commit index as of the last heartbeat, or 0 before the first.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Relaxed)
    }

    pub fn has_recent_heartbeat(&self, raw: u64, span: Duration) -> bool {
        let last_heartbeat_at = self.last_heartbeat_at.load(Ordering::Acquire);
        last_heartbeat_at > 0 && u128::from(raw.saturating_sub(last_heartbeat_at)) < span.as_nanos()
    }

    /// Returns whether the transport may read another frame from the links.
    pub fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < INBOX_BYTES_MAX
    }

    pub(super) fn drain(&self) -> VecDeque<ForwardFrame> {
        // A frame that arrives concurrently may stay counted until the next call, which is
        // harmless.
        self.bytes.store(0, Ordering::Relaxed);
        core::mem::take(&mut *self.frames.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
