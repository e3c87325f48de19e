//! Tracks since when each member may have had [deferred writes](crate::local).
//!
//! Only the member itself knows its deferred writes. If it is removed, the cluster must assume the
//! worst for the time since the member last reported having none. That period lasts until the
//! removal, because a silent member may be partitioned and still serving, unless an operator states
//! when its process died.

/// What the log knows about a member's deferred writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberSyncState {
    /// The member has no deferred writes for requests before this Unix second.
    pub since: u32,
    pub serving_state: ServingState,
    pub contact: MemberContact,
}

impl MemberSyncState {
    pub fn new(since: u32, serving_state: ServingState) -> Self {
        Self { since, serving_state, contact: MemberContact::default() }
    }

    /// Returns the last Unix second in which the member is known to have been running.
    pub fn last_contact(&self) -> u32 {
        self.since.max(self.contact.responded_at)
    }

    /// Moves all times that are after `now` back to `now`.
    pub(crate) fn clamp_to(&mut self, now: u32) {
        let MemberContact { responded_at, proposed_at, died_at } = &mut self.contact;
        for second in [&mut self.since, responded_at, proposed_at].into_iter().chain(died_at) {
            *second = now.min(*second);
        }
    }
}

/// What the log knows about the end of a member's process, in Unix seconds. Requires format 8.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberContact {
    /// When the member last responded to a peer before it fell silent, or 0.
    pub responded_at: u32,
    /// The time of the last entry with a command batch from the member, or 0. If the leader
    /// stalled, this can be after the member died.
    pub proposed_at: u32,
    /// When the process died, according to an operator.
    pub died_at: Option<u32>,
}

/// A member's last response to a peer, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastResponse {
    /// The member was running in this second.
    pub at: u32,
    /// The member reported no deferred writes for requests before this second, or 0.
    pub flushed_until: u32,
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
