//! Indexes that choose sessions for eviction without scanning all of them.
//!
//! Each request raises its session's rank, but the index is corrected only when the session comes
//! up for eviction. Requests therefore do no work here. A stored rank may be lower than the actual
//! rank, so the caller must check it before evicting.

use alloc::collections::{BTreeMap, BTreeSet};
use core::cmp::Reverse;

use crate::time::{Nanos, Timestamp};

/// A session's position among its owner's sessions. Sessions without requests are evicted first,
/// then the least recently used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EvictionRank {
    pub(super) has_requests: bool,
    pub(super) used_at: Timestamp,
    pub(super) id: u64,
}

#[derive(Default)]
pub(super) struct EvictionOrder {
    /// The last use and id of each session.
    by_use: BTreeSet<(Timestamp, u64)>,
    by_owner: BTreeMap<u64, BTreeSet<EvictionRank>>,
    /// Each owner's session count, lowest rank and id. The last entry loses sessions first.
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

    /// Returns a session that has been idle for longer than `idle`, according to its stored rank.
    pub(super) fn find_idle(&self, idle: Nanos, now: Timestamp) -> Option<u64> {
        let (used_at, name) = self.by_use.first()?;
        (now.since(*used_at) > idle).then_some(*name)
    }

    /// Returns the owner and its number of sessions. A tie goes to the owner with the lowest-ranked
    /// session.
    pub(super) fn owner_with_most_sessions(&self) -> Option<(u64, usize)> {
        self.owners.last().map(|(sessions, _, owner)| (*owner, *sessions))
    }

    pub(super) fn next_victim(&self, owner: u64) -> Option<u64> {
        Some(self.by_owner.get(&owner)?.first()?.id)
    }
}
