//! Tracks since when each member may have had [deferred writes](crate::local).
//!
//! Only the member itself knows its deferred writes. If it is removed, the cluster must assume the
//! worst for the time since the member last reported having none.

/// What the log knows about a member's deferred writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberSyncState {
    /// The member has no deferred writes for requests before this Unix second.
    pub since: u32,
    pub serving_state: ServingState,
}

/// Whether a member admits requests on retained limits, and so can accumulate deferred writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingState {
    Serving,
    /// The leader is about to remove the member, and is waiting for its deferred writes.
    Leaving,
    /// The member has no deferred writes, admits nothing, and is waiting to be removed.
    Left,
    /// This incarnation of the member shut down gracefully, with no deferred writes.
    Stopped(u64),
}

impl ServingState {
    pub const fn has_stopped_serving(self) -> bool {
        matches!(self, Self::Left | Self::Stopped(_))
    }
}
