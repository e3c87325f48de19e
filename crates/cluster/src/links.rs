//! What a node needs to know of its links to the other nodes.
//!
//! A *link* carries messages, called *frames*, to one other node (`peer/link.rs`). *Rules* are the
//! number in each entry that says by which version's behaviour all nodes apply it (`versions.rs`).

use bytes::Bytes;

use super::types::NodeId;

/// Sends frames to other nodes, in order.
pub trait Links: Send + Sync + 'static {
    /// Queues a frame. Returns `false` if the link is down or its queue is full.
    fn send(&self, to: NodeId, frame: Bytes) -> bool;

    /// Whether the link is up.
    fn is_up(&self, to: NodeId) -> bool;

    /// Whether a node is this one, or its link is up.
    fn is_present(&self, node: NodeId) -> bool;

    /// The highest rules for log entries that a node knew when it was last connected, if it ever
    /// was.
    fn last_rules(&self, node: NodeId) -> Option<u8>;
}
