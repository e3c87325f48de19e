//! The keys with the highest scores of each limit, in fixed memory. Pure.
//!
//! This is Space-Saving (Metwally, Agrawal and El Abbadi, 2005), with one change: a full summary
//! drops at least half of its keys at once. Each limit has a *floor*, the highest score that was
//! dropped. So:
//!
//! - No key that is missing has a score above the floor.
//! - A key that comes back counts on from the floor. Its count is never too low, and is too high by
//!   at most its `error`.
//! - Both stay true after summaries are merged.
//!
//! Limits share the memory evenly. So an attack on one limit does not hide the offenders of
//! another.
//!
//! For example, a key that is not listed is denied once while the floor is 7. It gets the score 8
//! and the error 7, so it had between 1 and 8 denials.

use core::cmp::Reverse;

use ahash::AHashMap;
use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_policy::Subject;

/// What a list of offenders is sorted by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ranking {
    /// How often the limit has denied the key. Scores add up.
    Denied,
    /// The largest percentage of its quota that the key has used. The highest score counts.
    Nearest,
}

impl Ranking {
    /// The most keys that are left after a trim. A summary has capacity for twice as many.
    const fn retained_max(self) -> usize {
        match self {
            Self::Denied => 512,
            Self::Nearest => 256,
        }
    }

    fn combine(self, one: u64, other: u64) -> u64 {
        match self {
            Self::Denied => one.saturating_add(other),
            Self::Nearest => one.max(other),
        }
    }
}

/// A key and its score.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Offender {
    /// The short form of the counter's key.
    pub key: u64,
    /// See [`Ranking`].
    pub score: u64,
    /// By how much a count of denials may be too high.
    pub error: u64,
    /// Whose key it is.
    pub subject: Subject,
}

impl Offender {
    /// The score of [`Ranking::Nearest`]. The key breaks ties: if many keys are at 100 %, a trim
    /// would otherwise drop them all.
    fn usage_score(percent: u8, key: u64) -> u64 {
        u64::from(percent) << 32 | key >> 32
    }

    /// The percentage in a score of [`Ranking::Nearest`].
    pub fn percent(&self) -> u8 {
        (self.score >> 32) as u8
    }

    /// Whether at least a tenth of its score is certain. If a million keys are denied equally
    /// often, the summary has those that came last, and nobody should blame them.
    pub fn is_significant(&self) -> bool {
        self.score.saturating_sub(self.error) >= self.score / 10
    }

    /// Adds the denials that the key may have had while it was not listed.
    fn with_error_bound(self, ranking: Ranking, floor: u64) -> Self {
        let unseen = if ranking == Ranking::Denied { floor } else { 0 };
        Self {
            score: self.score.saturating_add(unseen),
            error: self.error.saturating_add(unseen),
            ..self
        }
    }
}

/// The offenders of all limits.
#[derive(Clone)]
pub(super) struct Summary {
    ranking: Ranking,
    offenders: Vec<Offender>,
    /// For each key its index in `offenders`. Keys are secret hashes, so clients cannot choose
    /// them.
    indexes: AHashMap<u64, usize>,
    floors: AHashMap<LimitId, u64>,
    /// A buffer for [`Summary::trim`]. For each key: its rank within its limit, its score and the
    /// limit.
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

    /// A summary with preallocated memory, for a thread that decides requests.
    pub(super) fn preallocated(ranking: Ranking) -> Self {
        let mut summary = Self::new(ranking);
        let capacity = 2 * ranking.retained_max();
        summary.offenders.reserve_exact(capacity);
        summary.indexes.reserve(capacity);
        summary.floors.reserve(ranking.retained_max());
        summary.ranks.reserve_exact(capacity);
        summary
    }

    /// Removes the offenders of some limits.
    pub(super) fn forget(&mut self, is_removed: &dyn Fn(LimitId) -> bool) {
        self.floors.retain(|limit, _| !is_removed(*limit));
        let before = self.offenders.len();
        self.offenders.retain(|offender| !is_removed(offender.subject.limit()));
        if self.offenders.len() < before {
            self.indexes = self.offenders.iter().map(|offender| offender.key).zip(0..).collect();
        }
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

    /// Counts a denial. Calls `subject` only for a key that is not listed.
    #[inline]
    pub(super) fn count(&mut self, limit: LimitId, key: u64, subject: &dyn Fn() -> Subject) {
        match self.indexes.get(&key) {
            Some(index) => self.offenders[*index].score += 1,
            None => self.insert(limit, key, 1, subject),
        }
    }

    /// Notes how much of its quota a key has used.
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

    /// Adds what another thread, node or span of time has counted. Its subjects count as newer.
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

    /// Drops keys until few enough are left. First the best key of each limit is kept, then
    /// the second best, and so on.
    fn trim(&mut self) {
        let Self { ranking, offenders, indexes, floors, ranks } = self;
        if offenders.len() <= ranking.retained_max() {
            return;
        }

        ranks.clear();
        ranks.extend(
            offenders.iter().map(|offender| (0, Reverse(offender.score), offender.subject.limit())),
        );
        // With one limit, the scores alone give the order. That saves a sort during an attack.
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

    /// Trims a summary that was merged, and frees the memory that the merge took.
    pub(super) fn shrink(&mut self) {
        self.trim();
        self.offenders.shrink_to_fit();
        self.indexes.shrink_to_fit();
        self.ranks = Vec::new();
    }

    /// The worst offenders of one limit, or of all. They are sorted by score minus error.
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

    /// The entries of one subject.
    pub(super) fn for_subject(mut self, hash: u64) -> TopList {
        self.offenders.retain(|offender| offender.subject.hash() == hash);
        self.top(None)
    }

    /// The memory that it has.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        // A map has 8 slots of 17 bytes for 7 entries.
        let maps = (self.indexes.capacity() + self.floors.capacity()) * 17 * 8 / 7;
        self.offenders.capacity() * size_of::<Offender>() + self.ranks.capacity() * 16 + maps
    }
}

/// The most offenders in a list. This many fit into an answer to another node.
pub(super) const LISTED_MAX: usize = 96;

/// Offenders, the worst first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TopList {
    pub(super) offenders: Vec<Offender>,
    /// No other key has a higher score.
    pub(super) floor: u64,
}

impl TopList {
    /// One list for several nodes.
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
