//! What the log knows about the [arrears](crate::local::deferred_writes) of one member of a cluster.
//!
//! Only that member knows what it owes. So the log must assume the worst for the time since the
//! node last said that it owed nothing.

/// Since when a member may owe the log something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberSyncState {
    /// It owes nothing for requests before this second.
    pub since: u32,
    /// Whether it can still run into arrears.
    pub serving_state: ServingState,
}

/// Whether a member admits requests on limits that have totals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingState {
    /// It admits them.
    Serving,
    /// The leader is about to remove it, and waits for its arrears.
    Leaving,
    /// It owes nothing, admits nothing, and waits for its removal.
    Left,
    /// Its process has stopped in an orderly way, and owed nothing. The number tells that process
    /// from later ones of the same node.
    Stopped(u64),
}

impl ServingState {
    /// Whether the node has said that it will owe nothing more.
    pub const fn has_stopped_serving(self) -> bool {
        matches!(self, Self::Left | Self::Stopped(_))
    }
}
