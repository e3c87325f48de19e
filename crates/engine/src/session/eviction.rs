//! The order in which [sessions](super) are evicted if there are too many of them.
//!
//! Each request moves its session back in this order. The order is updated lazily, when the session
//! comes to the front. So a request costs nothing here. At most, it adds one step when a later
//! session is opened.

use alloc::collections::{BTreeMap, BTreeSet};
use core::cmp::Reverse;

use crate::time::{Nanos, Timestamp};

/// The rank of a session among those of its owner. The lowest is evicted first: sessions that
/// remember no request, then the least recently used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EvictionRank {
    /// Whether the session remembers any request.
    pub(super) has_requests: bool,
    pub(super) used_at: Timestamp,
    /// The name of the session.
    pub(super) id: u64,
}

/// All sessions. A stored rank may be outdated. Then the true rank is further back.
#[derive(Default)]
pub(super) struct EvictionOrder {
    /// The time of each session's last request, and its name.
    by_use: BTreeSet<(Timestamp, u64)>,
    by_owner: BTreeMap<u64, BTreeSet<EvictionRank>>,
    /// For each owner: how many sessions it has, the first of them, and its number. The owner with
    /// the most sessions loses some.
    owners: BTreeSet<(usize, Reverse<EvictionRank>, u64)>,
}

impl EvictionOrder {
    pub(super) fn insert(&mut self, owner: u64, rank: EvictionRank) {
        self.by_use.insert((rank.used_at, rank.id));
        self.update(owner, |ranks| ranks.insert(rank));
    }

    pub(super) fn remove(&mut self, owner: u64, rank: EvictionRank) {
        self.by_use.remove(&(rank.used_at, rank.id));
        self.update(owner, |ranks| ranks.remove(&rank));
    }

    /// Inserts or removes a rank of `owner` by `change`, and keeps `owners` up to date.
    fn update(&mut self, owner: u64, change: impl FnOnce(&mut BTreeSet<EvictionRank>) -> bool) {
        let ranks = self.by_owner.entry(owner).or_default();
        if let Some(first) = ranks.first() {
            self.owners.remove(&(ranks.len(), Reverse(*first), owner));
        }

        let has_changed = change(ranks);
        debug_assert!(has_changed, "each session is listed once, under its stored rank");

        if let Some(first) = ranks.first() {
            self.owners.insert((ranks.len(), Reverse(*first), owner));
        } else {
            self.by_owner.remove(&owner);
        }
    }

    /// The name of a session that seems to have had no request for longer than `idle`. Its rank
    /// may be outdated.
    pub(super) fn find_idle(&self, idle: Nanos, now: Timestamp) -> Option<u64> {
        let (used_at, name) = self.by_use.first()?;
        (now.since(*used_at) > idle).then_some(*name)
    }

    /// The owner with the most sessions, and how many it has. Among several, the one whose session
    /// would go first.
    pub(super) fn owner_with_most_sessions(&self) -> Option<(u64, usize)> {
        self.owners.last().map(|(sessions, _, owner)| (*owner, *sessions))
    }

    /// The name of the session that this owner loses first.
    pub(super) fn next_victim(&self, owner: u64) -> Option<u64> {
        Some(self.by_owner.get(&owner)?.first()?.id)
    }
}
