//! A mergeable summary of each limit's top keys, in bounded memory. No I/O.
//!
//! Counting every key exactly would let an attacker exhaust memory. This module uses Space-Saving
//! (Metwally, Agrawal and El Abbadi, 2005), except that a full summary evicts at least half of its
//! keys at once. Each limit has a *floor*, the highest score that was evicted. These invariants
//! hold, also after a merge:
//!
//! - No unlisted key has a score above the floor.
//! - A key's denial count restarts from the floor, so it is never too low, and is too high by at
//!   most its `error`.
//!
//! For example, an unlisted key that is denied while the floor is 7 gets a score of 8 and an error
//! of 7: it has had between 1 and 8 denials.
//!
//! Limits share the memory evenly, so an attack on one limit does not hide the offenders of
//! another.

use core::cmp::Reverse;

use ahash::AHashMap;
use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_policy::Subject;

/// The order in which offenders are ranked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ranking {
    /// By number of denials.
    Denied,
    /// By the highest percentage of the quota used.
    Nearest,
    /// By the estimated number of checks.
    Busiest,
}

impl Ranking {
    /// Returns how many offenders survive a trim. A summary grows to twice as many between trims.
    const fn retained_max(self) -> usize {
        match self {
            Self::Denied => 512,
            Self::Nearest | Self::Busiest => 256,
        }
    }

    fn combine(self, one: u64, other: u64) -> u64 {
        match self {
            Self::Denied | Self::Busiest => one.saturating_add(other),
            Self::Nearest => one.max(other),
        }
    }
}

/// A key that is often denied, is close to its quota, or has many checks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Offender {
    /// The short form of the counter's key.
    pub key: u64,
    /// An upper bound on the number of denials or sampled checks, or the encoded usage for
    /// [`Ranking::Nearest`].
    pub score: u64,
    /// The maximum amount by which a denial count is too high.
    pub error: u64,
    pub subject: Subject,
}

impl Offender {
    /// Encodes a usage as a score. The key breaks ties, so that a trim does not evict all keys with
    /// the same percentage.
    fn usage_score(percent: u8, key: u64) -> u64 {
        u64::from(percent) << 32 | key >> 32
    }

    /// Returns the percentage of the quota used. Meaningful only for [`Ranking::Nearest`].
    pub fn percent(&self) -> u8 {
        (self.score >> 32) as u8
    }

    /// Whether at least a tenth of the score is certain.
    ///
    /// If a million keys are denied equally often, the summary merely lists the most recent ones,
    /// and those should not be reported as offenders.
    pub fn is_significant(&self) -> bool {
        self.score.saturating_sub(self.error) >= self.score / 10
    }

    /// Adds the denials that a summary with this `floor` may have evicted.
    fn with_error_bound(self, ranking: Ranking, floor: u64) -> Self {
        let unseen = if ranking == Ranking::Nearest { 0 } else { floor };
        Self {
            score: self.score.saturating_add(unseen),
            error: self.error.saturating_add(unseen),
            ..self
        }
    }
}

#[derive(Clone)]
pub(super) struct Summary {
    ranking: Ranking,
    offenders: Vec<Offender>,
    /// Each key's position in `offenders`. Keys are keyed hashes, so clients cannot choose them.
    indexes: AHashMap<u64, usize>,
    floors: AHashMap<LimitId, u64>,
    /// Scratch space for `trim`: the rank within the limit, the score and the limit.
    ranks: Vec<(u16, Reverse<u64>, LimitId)>,
}

impl Summary {
    pub(super) fn new(ranking: Ranking) -> Self {
        Self {
            ranking,
            offenders: Default::default(),
            indexes: Default::default(),
            floors: Default::default(),
            ranks: Default::default(),
        }
    }

    /// Creates a summary that does not need to allocate while recording.
    pub(super) fn preallocated(ranking: Ranking) -> Self {
        let mut summary = Self::new(ranking);
        let capacity = 2 * ranking.retained_max();
        summary.offenders.reserve_exact(capacity);
        summary.indexes.reserve(capacity);
        summary.floors.reserve(ranking.retained_max());
        summary.ranks.reserve_exact(capacity);
        summary
    }

    pub(super) fn forget(&mut self, is_removed: &dyn Fn(LimitId) -> bool) {
        self.floors.retain(|limit, _| !is_removed(*limit));
        let before = self.offenders.len();
        self.offenders.retain(|offender| !is_removed(offender.subject.limit()));
        if self.offenders.len() < before {
            self.indexes = self.offenders.iter().map(|offender| offender.key).zip(0..).collect();
        }
    }

    /// Empties the summary, and keeps its memory.
    pub(super) fn clear(&mut self) {
        self.offenders.clear();
        self.indexes.clear();
        self.floors.clear();
    }

    pub(super) fn offenders(&self) -> &[Offender] {
        &self.offenders
    }

    pub(super) fn is_empty(&self) -> bool {
        self.offenders.is_empty() && self.floors.is_empty()
    }

    fn floor(&self, limit: LimitId) -> u64 {
        self.floors.get(&limit).copied().unwrap_or_default()
    }

    /// Counts one denial. `subject` is called only for a key that is not listed.
    #[inline]
    pub(super) fn count(&mut self, limit: LimitId, key: u64, subject: &dyn Fn() -> Subject) {
        self.add(limit, key, 1, subject);
    }

    /// Like [`Self::count`], for a sample that represents `weight` events.
    #[inline]
    pub(super) fn add(
        &mut self,
        limit: LimitId,
        key: u64,
        weight: u64,
        subject: &dyn Fn() -> Subject,
    ) {
        match self.indexes.get(&key) {
            Some(index) => self.offenders[*index].score += weight,
            None => self.insert(limit, key, weight, subject),
        }
    }

    #[inline(never)]
    pub(super) fn record_usage(
        &mut self,
        limit: LimitId,
        key: u64,
        percent: u8,
        subject: &dyn Fn() -> Subject,
    ) {
        let score = Offender::usage_score(percent, key);
        match self.indexes.get(&key) {
            Some(&index) => self.offenders[index].score = self.offenders[index].score.max(score),
            None if score > self.floor(limit) => self.insert(limit, key, score, subject),
            None => {}
        }
    }

    #[inline(never)]
    fn insert(&mut self, limit: LimitId, key: u64, score: u64, subject: &dyn Fn() -> Subject) {
        let offender = Offender { key, score, error: 0, subject: subject() };
        self.push(offender.with_error_bound(self.ranking, self.floor(limit)));
        if self.offenders.len() >= 2 * self.ranking.retained_max() {
            self.trim();
        }
    }

    fn push(&mut self, offender: Offender) {
        self.indexes.insert(offender.key, self.offenders.len());
        self.offenders.push(offender);
    }

    /// Adds `other` without trimming. For a key in both summaries, the subject comes from `other`,
    /// which counts as newer.
    pub(super) fn merge(&mut self, other: &Self) {
        let ranking = self.ranking;
        for offender in
            self.offenders.iter_mut().filter(|offender| !other.indexes.contains_key(&offender.key))
        {
            *offender = offender.with_error_bound(ranking, other.floor(offender.subject.limit()));
        }

        for new in &other.offenders {
            match self.indexes.get(&new.key).map(|index| &mut self.offenders[*index]) {
                Some(offender) => {
                    let score = ranking.combine(offender.score, new.score);
                    *offender =
                        Offender { score, error: offender.error.saturating_add(new.error), ..*new };
                }
                None => self.push(new.with_error_bound(ranking, self.floor(new.subject.limit()))),
            }
        }

        for (limit, floor) in &other.floors {
            self.floors.insert(*limit, ranking.combine(self.floor(*limit), *floor));
        }
    }

    /// Evicts offenders and raises the floors. Keeps the top key of each limit first, then the
    /// second of each, and so on.
    fn trim(&mut self) {
        let Self { ranking, offenders, indexes, floors, ranks } = self;
        if offenders.len() <= ranking.retained_max() {
            return;
        }

        ranks.clear();
        ranks.extend(
            offenders.iter().map(|offender| (0, Reverse(offender.score), offender.subject.limit())),
        );
        // With a single limit, the scores alone give the order. That saves a sort during an attack.
        if ranks.iter().any(|(.., limit)| *limit != ranks[0].2) {
            ranks.sort_unstable_by_key(|(_, score, limit)| (*limit, *score));
            for of_limit in ranks.chunk_by_mut(|one, next| one.2 == next.2) {
                for (entry, rank) in of_limit.iter_mut().zip(0..=u16::MAX) {
                    entry.0 = rank;
                }
            }
        }

        ranks.select_nth_unstable(ranking.retained_max());
        for (_, Reverse(score), limit) in &ranks[ranking.retained_max()..] {
            let floor = floors.entry(*limit).or_default();
            *floor = *score.max(floor);
        }

        offenders.retain(|offender| {
            floors.get(&offender.subject.limit()).is_none_or(|floor| offender.score > *floor)
        });
        indexes.clear();
        indexes.extend(offenders.iter().map(|offender| offender.key).zip(0..));
    }

    /// Trims the summary and releases spare memory.
    pub(super) fn shrink(&mut self) {
        self.trim();
        self.offenders.shrink_to_fit();
        self.indexes.shrink_to_fit();
        self.ranks = Vec::new();
    }

    /// Returns the top offenders of one limit or of all, sorted by score minus error.
    pub(super) fn top(self, limit: Option<LimitId>) -> TopList {
        let is_selected = |id: LimitId| limit.is_none_or(|limit| id == limit);
        let mut offenders = self.offenders;
        offenders.retain(|offender| is_selected(offender.subject.limit()));
        offenders.sort_unstable_by_key(|offender| {
            (Reverse(offender.score.saturating_sub(offender.error)), offender.key)
        });

        let floors =
            self.floors.iter().filter(|(id, _)| is_selected(**id)).map(|(_, floor)| *floor);
        let floor =
            floors.chain(offenders.iter().skip(LISTED_MAX).map(|offender| offender.score)).max();
        offenders.truncate(LISTED_MAX);
        TopList { offenders, floor: floor.unwrap_or_default() }
    }

    pub(super) fn for_subject(mut self, hash: u64) -> TopList {
        self.offenders.retain(|offender| offender.subject.hash() == hash);
        self.top(None)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        // A hash map has 8 slots of 17 bytes for every 7 entries.
        let maps = (self.indexes.capacity() + self.floors.capacity()) * 17 * 8 / 7;
        self.offenders.capacity() * size_of::<Offender>() + self.ranks.capacity() * 16 + maps
    }
}

/// The maximum length of a [`TopList`], chosen so that it fits in a response to a peer.
pub(super) const LISTED_MAX: usize = 96;

/// The top offenders of a summary, worst first, as sent between nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopList {
    pub(super) offenders: Vec<Offender>,
    /// An upper bound on the score of any key that is not listed.
    pub(super) floor: u64,
}

impl TopList {
    pub(super) fn merge(ranking: Ranking, lists: &[Self]) -> Self {
        let limits = || {
            lists.iter().flat_map(|list| &list.offenders).map(|offender| offender.subject.limit())
        };

        let mut all = Summary::new(ranking);
        for list in lists {
            let mut summary = Summary::new(ranking);
            for offender in &list.offenders {
                summary.push(*offender);
            }
            summary.floors = limits().map(|limit| (limit, list.floor)).collect();
            all.merge(&summary);
        }
        all.top(None)
    }
}
