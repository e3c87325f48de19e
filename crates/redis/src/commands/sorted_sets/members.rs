//! The items of a sorted set: how to find, add and remove its members.
//!
//! A small set has its items in the order of their scores. A large one has each item twice: the
//! first half is sorted by score, and the second half by member.
//!
//! An item is 8 bytes of a score, followed by the member. A member's *rank* is its index in the
//! order of the scores. With the scores a = 7 and b = 5, the small form is `5b 7a`, the large form
//! is `5b 7a 7a 5b`, and b has the rank 0.

use core::ops::Range;

use tollkeeper_engine::store::ValueKind;

use crate::commands::values::{
    Checked, LOOKUP_STEPS, ReplySize, SMALL_MAX, bulk, insert, open, replace, scan_steps,
    search_steps, spend,
};
use crate::draft::{BYTES_PER_STEP, Draft, KeyId};
use crate::reply::Reply;

const SCORE_BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// The least steps of searching for one member in a large set.
const SEARCH_STEPS_MIN: usize = 32;

/// The item of a member. The score is encoded so that items sort by their bytes as scores do by
/// their values. Adding 0.0 turns a negative zero into a positive one.
pub(super) fn item(score: f64, member: &[u8]) -> Vec<u8> {
    let bits = (score + 0.0).to_bits();
    let sortable = if bits & SIGN == 0 { bits | SIGN } else { !bits };
    [&sortable.to_be_bytes(), member].concat()
}

pub(in crate::commands) fn score_of(item: &[u8]) -> f64 {
    let bits = item.first_chunk().map_or(SIGN, |bytes| u64::from_be_bytes(*bytes));
    f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN })
}

pub(in crate::commands) fn member_of(item: &[u8]) -> &[u8] {
    item.get(SCORE_BYTES..).unwrap_or_default()
}

/// An open sorted set. It may be missing.
#[derive(Clone, Copy)]
pub(in crate::commands) struct SortedSet {
    pub(in crate::commands) key: KeyId,
}

/// What a search for a member has found.
pub(super) struct Found {
    /// In a small set its rank. In a large one its index in the second half, or where it belongs.
    at: usize,
    /// `None` if the set does not have the member.
    pub(super) score: Option<f64>,
}

impl SortedSet {
    pub(super) fn open(draft: &mut Draft, name: &[u8]) -> Checked<Self> {
        open(draft, name, ValueKind::SortedSet).map(|key| Self { key })
    }

    fn is_large(self, draft: &Draft) -> bool {
        draft.kind(self.key) == Some(ValueKind::LargeSortedSet)
    }

    /// The number of members.
    pub(in crate::commands) fn len(self, draft: &Draft) -> usize {
        let items = draft.items(self.key).len();
        if self.is_large(draft) { items / 2 } else { items }
    }

    pub(super) fn find(self, draft: &mut Draft, member: &[u8]) -> Checked<Found> {
        let items = draft.items(self.key);
        let count = self.len(draft);
        let (at, steps) = if self.is_large(draft) {
            let at = items.partition_point(count..items.len(), |item| member_of(item) < member);
            (at, search_steps(count, member))
        } else {
            let at = items.range(0..count).take_while(|item| member_of(item) != member).count();
            (at, scan_steps(draft, self.key, at, member))
        };

        let score = items.get(at).filter(|item| member_of(item) == member).map(score_of);
        spend(draft, LOOKUP_STEPS + steps)?;
        Ok(Found { at, score })
    }

    /// Counts the members at the front for whose items `is_before` is true, by binary search.
    /// `word` is what `is_before` compares them with. Only its length is used, to count the steps.
    pub(super) fn count_while(
        self,
        draft: &mut Draft,
        word: &[u8],
        is_before: impl FnMut(&[u8]) -> bool,
    ) -> Checked<usize> {
        let count = self.len(draft);
        spend(draft, search_steps(count, word))?;
        Ok(draft.items(self.key).partition_point(0..count, is_before))
    }

    /// The rank of a member that was found.
    pub(super) fn rank(self, draft: &mut Draft, found: &Found) -> Checked<usize> {
        let items = draft.items(self.key);
        let count = self.len(draft);
        if !self.is_large(draft) {
            return Ok(found.at);
        }

        let wanted = items.get(found.at).unwrap_or_default();
        let rank = items.partition_point(0..count, |item| item < wanted);
        spend(draft, search_steps(count, wanted))?;
        Ok(rank)
    }

    /// Adds a member, or changes its score. `found` is the result of [`Self::find`] for the member,
    /// and `new` is its new item.
    pub(super) fn set(self, draft: &mut Draft, found: &Found, new: &[u8]) -> Checked {
        let key = self.key;
        let at = found.at;
        let old_rank = found.score.map(|_| self.rank(draft, found)).transpose()?;
        let rank = self.count_while(draft, new, |item| item < new)?;

        if self.is_large(draft) {
            draft.splice(key, at..at + usize::from(old_rank.is_some()), &[new]);
        }
        // `rank` was found with the old item still in place. Right before or behind that item, the
        // member keeps its rank. Further behind, removing the old item lowers the rank by one.
        match old_rank {
            Some(old) if rank == old || rank == old + 1 => draft.splice(key, old..old + 1, &[new]),
            Some(old) => {
                draft.splice(key, old..old + 1, &[]);
                insert(draft, key, ValueKind::SortedSet, rank - usize::from(rank > old), &[new]);
            }
            None => insert(draft, key, ValueKind::SortedSet, rank, &[new]),
        }
        self.make_large_if_needed(draft)
    }

    /// Replaces a key of any type by the sorted set of these items.
    pub(super) fn store(draft: &mut Draft, name: &[u8], mut items: Vec<&[u8]>) -> Checked {
        spend(draft, items.iter().map(|item| search_steps(items.len(), item) / 4).sum())?;
        items.sort_unstable();
        let key = draft.open(name);
        replace(draft, key, ValueKind::SortedSet, &items);
        Self { key }.make_large_if_needed(draft)
    }

    /// Makes it large if it has too many members for a small one.
    fn make_large_if_needed(self, draft: &mut Draft) -> Checked {
        let count = draft.items(self.key).len();
        if count > SMALL_MAX && !self.is_large(draft) {
            let old = draft.items(self.key).clone();
            spend(draft, (count + old.size() / BYTES_PER_STEP) * count.ilog2() as usize)?;
            let mut items: Vec<_> = old.range(0..count).collect();
            items.sort_unstable_by_key(|item| member_of(item));
            draft.splice(self.key, count..count, &items);
            draft.set_kind(self.key, ValueKind::LargeSortedSet);
        }
        Ok(())
    }

    /// Removes a member that was found.
    pub(super) fn remove(self, draft: &mut Draft, found: &Found) -> Checked {
        let rank = self.rank(draft, found)?;
        if self.is_large(draft) {
            draft.splice(self.key, found.at..found.at + 1, &[]);
        }
        draft.splice(self.key, rank..rank + 1, &[]);
        Ok(())
    }

    pub(super) fn remove_ranks(self, draft: &mut Draft, ranks: Range<usize>) -> Checked {
        let count = self.len(draft);
        if ranks.is_empty() {
            return Ok(());
        }
        if ranks.len() == count {
            draft.put(self.key, None);
            return Ok(());
        }

        if self.is_large(draft) {
            let indexes = self.indexes_by_member(draft, ranks.clone())?;
            draft.remove_all(self.key, &indexes);
        }
        draft.splice(self.key, ranks, &[]);
        Ok(())
    }

    /// The ascending indexes that the members with some ranks have in the second half. It searches
    /// each of them, or reads the whole half if that is less work.
    fn indexes_by_member(self, draft: &mut Draft, ranks: Range<usize>) -> Checked<Vec<usize>> {
        let items = draft.items(self.key);
        let count = self.len(draft);
        let half = count..items.len();

        let reading_steps = 2 * count + items.size() / BYTES_PER_STEP;
        let removed = items.range(ranks.clone()).take(reading_steps / SEARCH_STEPS_MIN);
        let searching_steps: usize =
            removed.map(|item| search_steps(count, item).max(SEARCH_STEPS_MIN)).sum();
        let is_search_cheaper = searching_steps + SEARCH_STEPS_MIN < reading_steps;
        spend(draft, searching_steps.min(reading_steps))?;

        let items = draft.items(self.key);
        if is_search_cheaper {
            let search =
                |member| items.partition_point(half.clone(), |item| member_of(item) < member);
            let mut indexes: Vec<_> = items.range(ranks).map(member_of).map(search).collect();
            indexes.sort_unstable();
            return Ok(indexes);
        }

        let removed = items.get(ranks.start)..=items.get(ranks.end - 1);
        let all = half.clone().zip(items.range(half));
        Ok(all.filter(|(_, item)| removed.contains(&Some(item))).map(|(at, _)| at).collect())
    }

    /// The members with some ranks as the elements of a reply, in the order and form of a listing.
    pub(super) fn copy(
        self,
        draft: &mut Draft,
        ranks: Range<usize>,
        Listing { is_reversed, has_scores }: Listing,
    ) -> Checked<Vec<Reply>> {
        let mut size = ReplySize::default();
        let scores = if has_scores { ranks.len() } else { 0 };
        size.add_elements(draft, scores)?;
        size.add_range(draft, self.key, ranks.clone())?;

        let mut elements = Vec::with_capacity(ranks.len() + scores);
        for item in draft.items(self.key).range(ranks) {
            elements.push(bulk(member_of(item)));
            if has_scores {
                elements.push(Reply::Double(score_of(item)));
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

/// How a reply lists members.
#[derive(Clone, Copy)]
pub(super) struct Listing {
    pub(super) is_reversed: bool,
    pub(super) has_scores: bool,
}
