//! The representation of sorted sets.
//!
//! A member's *rank* is its index in score order. Each item is an 8-byte score followed by the
//! member, encoded so that byte order is rank order. A small set stores its items by rank, and
//! finds a member by linear search. Above `SMALL_MAX` members it becomes a `LargeSortedSet`, which
//! stores each item twice: the first half is ordered by rank, and the second half by member.
//!
//! With the scores a = 7 and b = 5, the small form is `5b 7a` and the large form is `5b 7a 7a 5b`.

use core::ops::Range;

use tollkeeper_engine::store::ValueKind;

use crate::commands::values::{
    LOOKUP_STEPS, RedisResult, ReplySize, SMALL_MAX, bulk, insert, open, replace, scan_steps,
    search_steps, spend,
};
use crate::reply::Reply;
use crate::staged_writes::{BYTES_PER_STEP, KeyId, StagedWrites};

const SCORE_BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// The minimum cost of one binary search.
const SEARCH_STEPS_MIN: usize = 32;

/// Encodes an item so that byte order sorts by score, then by member.
pub(super) fn encode_item(score: f64, member: &[u8]) -> Vec<u8> {
    // Adding zero turns -0.0 into 0.0.
    let bits = (score + 0.0).to_bits();
    let sortable = if bits & SIGN == 0 { bits | SIGN } else { !bits };
    [&sortable.to_be_bytes(), member].concat()
}

pub(in crate::commands) fn item_score(item: &[u8]) -> f64 {
    let bits = item.first_chunk().map_or(SIGN, |bytes| u64::from_be_bytes(*bytes));
    f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN })
}

pub(in crate::commands) fn item_member(item: &[u8]) -> &[u8] {
    item.get(SCORE_BYTES..).unwrap_or_default()
}

/// An open key that holds a sorted set or does not exist.
#[derive(Clone, Copy)]
pub(in crate::commands) struct SortedSet {
    pub(in crate::commands) key: KeyId,
}

pub(super) struct MemberLookup {
    /// In a small set, the member's rank. In a large set, the member's index in the second half, or
    /// where to insert the member.
    index: usize,
    /// `None` if the member is absent.
    pub(super) score: Option<f64>,
}

impl SortedSet {
    pub(super) fn open(staged: &mut StagedWrites, name: &[u8]) -> RedisResult<Self> {
        open(staged, name, ValueKind::SortedSet).map(|key| Self { key })
    }

    fn is_large(self, staged: &StagedWrites) -> bool {
        staged.kind(self.key) == Some(ValueKind::LargeSortedSet)
    }

    pub(in crate::commands) fn len(self, staged: &StagedWrites) -> usize {
        let items = staged.items(self.key).len();
        if self.is_large(staged) { items / 2 } else { items }
    }

    pub(super) fn find(
        self,
        staged: &mut StagedWrites,
        member: &[u8],
    ) -> RedisResult<MemberLookup> {
        let items = staged.items(self.key);
        let count = self.len(staged);
        let (index, steps) = if self.is_large(staged) {
            let index =
                items.partition_point(count..items.len(), |item| item_member(item) < member);
            (index, search_steps(count, member))
        } else {
            let index =
                items.range(0..count).take_while(|item| item_member(item) != member).count();
            (index, scan_steps(staged, self.key, index, member))
        };

        let score = items.get(index).filter(|item| item_member(item) == member).map(item_score);
        spend(staged, LOOKUP_STEPS + steps)?;
        Ok(MemberLookup { index, score })
    }

    /// Returns how many leading items, in rank order, satisfy `is_before`, by binary search. `word`
    /// is what `is_before` compares with, and is only used to compute the cost.
    pub(super) fn count_while(
        self,
        staged: &mut StagedWrites,
        word: &[u8],
        is_before: impl FnMut(&[u8]) -> bool,
    ) -> RedisResult<usize> {
        let count = self.len(staged);
        spend(staged, search_steps(count, word))?;
        Ok(staged.items(self.key).partition_point(0..count, is_before))
    }

    /// Returns the rank of a member, which must exist.
    pub(super) fn rank(
        self,
        staged: &mut StagedWrites,
        member_lookup: &MemberLookup,
    ) -> RedisResult<usize> {
        let items = staged.items(self.key);
        let count = self.len(staged);
        if !self.is_large(staged) {
            return Ok(member_lookup.index);
        }

        let wanted = items.get(member_lookup.index).unwrap_or_default();
        let rank = items.partition_point(0..count, |item| item < wanted);
        spend(staged, search_steps(count, wanted))?;
        Ok(rank)
    }

    /// Adds a member or changes its score. `member_lookup` is the result of [`Self::find`] for the
    /// member, and `new` is its encoded item.
    pub(super) fn set(
        self,
        staged: &mut StagedWrites,
        member_lookup: &MemberLookup,
        new: &[u8],
    ) -> RedisResult {
        let key = self.key;
        let index = member_lookup.index;
        let old_rank = member_lookup.score.map(|_| self.rank(staged, member_lookup)).transpose()?;
        let rank = self.count_while(staged, new, |item| item < new)?;

        // Edit the second half first, because an edit of the first half shifts its indexes.
        if self.is_large(staged) {
            staged.splice(key, index..index + usize::from(old_rank.is_some()), &[new]);
        }
        // `rank` was computed with the old item in place. Directly before or after that item, the
        // member keeps its rank. Any later, removing the old item lowers the rank by one.
        match old_rank {
            Some(old) if rank == old || rank == old + 1 => staged.splice(key, old..old + 1, &[new]),
            Some(old) => {
                staged.splice(key, old..old + 1, &[]);
                insert(staged, key, ValueKind::SortedSet, rank - usize::from(rank > old), &[new]);
            }
            None => insert(staged, key, ValueKind::SortedSet, rank, &[new]),
        }
        self.convert_to_large_if_needed(staged)
    }

    /// Replaces the key `name` with a sorted set of the encoded `items`, which may be in any order.
    pub(super) fn store(
        staged: &mut StagedWrites,
        name: &[u8],
        mut items: Vec<&[u8]>,
    ) -> RedisResult {
        spend(staged, items.iter().map(|item| search_steps(items.len(), item) / 4).sum())?;
        items.sort_unstable();
        let key = staged.open(name);
        replace(staged, key, ValueKind::SortedSet, &items);
        Self { key }.convert_to_large_if_needed(staged)
    }

    fn convert_to_large_if_needed(self, staged: &mut StagedWrites) -> RedisResult {
        let count = staged.items(self.key).len();
        if count > SMALL_MAX && !self.is_large(staged) {
            let old = staged.items(self.key).clone();
            spend(staged, (count + old.size() / BYTES_PER_STEP) * count.ilog2() as usize)?;
            let mut items: Vec<_> = old.range(0..count).collect();
            items.sort_unstable_by_key(|item| item_member(item));
            staged.splice(self.key, count..count, &items);
            staged.set_kind(self.key, ValueKind::LargeSortedSet);
        }
        Ok(())
    }

    /// Removes a member, which must exist.
    pub(super) fn remove(
        self,
        staged: &mut StagedWrites,
        member_lookup: &MemberLookup,
    ) -> RedisResult {
        let rank = self.rank(staged, member_lookup)?;
        if self.is_large(staged) {
            staged.splice(self.key, member_lookup.index..member_lookup.index + 1, &[]);
        }
        staged.splice(self.key, rank..rank + 1, &[]);
        Ok(())
    }

    pub(super) fn remove_ranks(
        self,
        staged: &mut StagedWrites,
        ranks: Range<usize>,
    ) -> RedisResult {
        let count = self.len(staged);
        if ranks.is_empty() {
            return Ok(());
        }
        if ranks.len() == count {
            staged.put(self.key, None);
            return Ok(());
        }

        if self.is_large(staged) {
            let indexes = self.indexes_by_member(staged, ranks.clone())?;
            staged.remove_all(self.key, &indexes);
        }
        staged.splice(self.key, ranks, &[]);
        Ok(())
    }

    /// Returns the ascending indexes, in a large set's second half, of the members with the given
    /// `ranks`. Uses a binary search per member or one linear pass, whichever is cheaper.
    fn indexes_by_member(
        self,
        staged: &mut StagedWrites,
        ranks: Range<usize>,
    ) -> RedisResult<Vec<usize>> {
        let items = staged.items(self.key);
        let count = self.len(staged);
        let half = count..items.len();

        let reading_steps = 2 * count + items.size() / BYTES_PER_STEP;
        let removed = items.range(ranks.clone()).take(reading_steps / SEARCH_STEPS_MIN);
        let searching_steps: usize =
            removed.map(|item| search_steps(count, item).max(SEARCH_STEPS_MIN)).sum();
        let is_search_cheaper = searching_steps + SEARCH_STEPS_MIN < reading_steps;
        spend(staged, searching_steps.min(reading_steps))?;

        let items = staged.items(self.key);
        if is_search_cheaper {
            let search =
                |member| items.partition_point(half.clone(), |item| item_member(item) < member);
            let mut indexes: Vec<_> = items.range(ranks).map(item_member).map(search).collect();
            indexes.sort_unstable();
            return Ok(indexes);
        }

        let removed = items.get(ranks.start)..=items.get(ranks.end - 1);
        let all = half.clone().zip(items.range(half));
        Ok(all.filter(|(_, item)| removed.contains(&Some(item))).map(|(at, _)| at).collect())
    }

    pub(super) fn to_replies(
        self,
        staged: &mut StagedWrites,
        ranks: Range<usize>,
        ReplyLayout { is_reversed, has_scores }: ReplyLayout,
    ) -> RedisResult<Vec<Reply>> {
        let mut size = ReplySize::default();
        let scores = if has_scores { ranks.len() } else { 0 };
        size.add_elements(staged, scores)?;
        size.add_range(staged, self.key, ranks.clone())?;

        let mut elements = Vec::with_capacity(ranks.len() + scores);
        for item in staged.items(self.key).range(ranks) {
            elements.push(bulk(item_member(item)));
            if has_scores {
                elements.push(Reply::Double(item_score(item)));
            }
        }

        match (is_reversed, has_scores) {
            (true, true) => elements.as_chunks_mut::<2>().0.reverse(),
            (true, false) => elements.reverse(),
            (false, _) => {}
        }
        Ok(elements)
    }
}

#[derive(Clone, Copy)]
pub(super) struct ReplyLayout {
    pub(super) is_reversed: bool,
    pub(super) has_scores: bool,
}
