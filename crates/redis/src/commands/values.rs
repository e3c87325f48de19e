//! What the commands of all types do with values: check their type, copy them into replies, and
//! count that work.
//!
//! Work is counted in the steps of the command's [budget](crate::budget). A function that fails
//! with [`OVER_BUDGET`] ends the command.

use core::ops::Range;

use tollkeeper_engine::store::ValueKind;

use crate::budget::Exceeded;
use crate::draft::{BYTES_PER_STEP, Draft, KeyId};
use crate::reply::Reply;

/// A hash or a sorted set with more elements is large.
pub(super) const SMALL_MAX: usize = 128;

/// The memory that an element of a reply takes besides its bytes.
pub(super) const ELEMENT_BYTES: usize = size_of::<Reply>();

/// The steps of allocating an element of a reply, writing it and freeing it.
const ELEMENT_STEPS: usize = 6;

/// The steps of looking for a field or a member, besides those of the comparisons.
pub(super) const LOOKUP_STEPS: usize = 2;

/// The steps of one comparison in a binary search, besides those for the bytes that it reads.
const COMPARISON_STEPS: usize = 8;

pub(super) const NO_KEY_ERROR: &str = "ERR no such key";
const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// No client sees this: whoever drops the draft tells what was exceeded.
const OVER_BUDGET: &str = "ERR the command has exceeded its budget";

/// A result, or Redis' error.
pub(super) type Checked<T = ()> = Result<T, &'static str>;

/// The type of a kind, as `TYPE` names it.
pub(super) fn type_name(kind: Option<ValueKind>) -> &'static [u8] {
    match kind {
        None => b"none",
        Some(ValueKind::String) => b"string",
        Some(ValueKind::List) => b"list",
        Some(ValueKind::Set) => b"set",
        Some(ValueKind::Hash | ValueKind::LargeHash) => b"hash",
        Some(ValueKind::SortedSet | ValueKind::LargeSortedSet) => b"zset",
    }
}

/// Opens a key for a command on values of this `kind`. The key may be missing, or have the large
/// form of the kind. Any other kind is the error `WRONGTYPE`.
pub(super) fn open(draft: &mut Draft, name: &[u8], kind: ValueKind) -> Checked<KeyId> {
    let key = draft.open(name);
    check_budget(draft)?;
    match (draft.kind(key).unwrap_or(kind), kind) {
        (ValueKind::LargeHash, ValueKind::Hash)
        | (ValueKind::LargeSortedSet, ValueKind::SortedSet) => Ok(key),
        (found, _) if found == kind => Ok(key),
        _ => Err(WRONG_TYPE),
    }
}

/// Inserts items, and creates the key if it is missing.
pub(super) fn insert(draft: &mut Draft, key: KeyId, kind: ValueKind, at: usize, items: &[&[u8]]) {
    if draft.kind(key).is_none() {
        draft.create(key, kind);
    }
    draft.splice(key, at..at, items);
}

/// Replaces a key of any type. Without items it is deleted.
pub(super) fn replace(draft: &mut Draft, key: KeyId, kind: ValueKind, items: &[&[u8]]) {
    if items.is_empty() {
        return draft.put(key, None);
    }
    draft.create(key, kind);
    draft.splice(key, 0..0, items);
}

/// Counts steps, and fails once the budget is exceeded.
pub(super) fn spend(draft: &mut Draft, steps: usize) -> Checked {
    draft.spend(steps).then_some(()).ok_or(OVER_BUDGET)
}

/// Fails if the work so far has exceeded the budget.
pub(super) fn check_budget(draft: &mut Draft) -> Checked {
    spend(draft, 0)
}

/// The steps of a binary search for a word among so many items.
pub(super) fn search_steps(count: usize, word: &[u8]) -> usize {
    (count + 1).ilog2() as usize * (COMPARISON_STEPS + word.len() / BYTES_PER_STEP)
}

/// The steps of comparing a word with so many items. Only those of its length are read.
pub(super) fn scan_steps(draft: &Draft, key: KeyId, count: usize, word: &[u8]) -> usize {
    count + draft.items(key).size().min(count.saturating_mul(word.len())) / BYTES_PER_STEP
}

/// Counts the elements and bytes of one reply, before they are copied.
#[derive(Default)]
pub(super) struct ReplySize {
    bytes: usize,
}

impl ReplySize {
    /// Counts elements whose contents have `bytes` in all. Fails if the reply then exceeds the
    /// memory or the steps of the budget.
    pub(super) fn add(&mut self, draft: &mut Draft, elements: usize, bytes: usize) -> Checked {
        self.bytes = elements.saturating_mul(ELEMENT_BYTES).saturating_add(self.bytes + bytes);
        if self.bytes > draft.budget.bytes_max() {
            draft.budget.exceed(Exceeded::Memory);
            return Err(OVER_BUDGET);
        }
        spend(draft, elements * ELEMENT_STEPS + bytes / BYTES_PER_STEP)
    }

    /// Counts elements, without the bytes of their contents.
    pub(super) fn add_elements(&mut self, draft: &mut Draft, elements: usize) -> Checked {
        self.add(draft, elements, 0)
    }

    /// Counts the contents of elements that were counted before.
    pub(super) fn add_bytes(&mut self, draft: &mut Draft, bytes: usize) -> Checked {
        self.add(draft, 0, bytes)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts the items in a range.
    pub(super) fn add_range(
        &mut self,
        draft: &mut Draft,
        key: KeyId,
        range: Range<usize>,
    ) -> Checked {
        self.add_elements(draft, range.len())?;
        let bytes = draft.items(key).range(range).map(<[u8]>::len).sum();
        self.add_bytes(draft, bytes)
    }

    /// Counts and copies one item. A missing one is null.
    pub(super) fn copy(&mut self, draft: &mut Draft, key: KeyId, at: usize) -> Checked<Reply> {
        self.add(draft, 1, draft.items(key).get(at).map_or(0, <[u8]>::len))?;
        Ok(draft.items(key).get(at).map_or(Reply::Null, bulk))
    }
}

/// One item as a reply. A missing one is null.
pub(super) fn copy(draft: &mut Draft, key: KeyId, at: usize) -> Checked<Reply> {
    ReplySize::default().copy(draft, key, at)
}

/// The items in a range as the elements of a reply.
pub(super) fn copy_range(
    draft: &mut Draft,
    key: KeyId,
    range: Range<usize>,
) -> Checked<Vec<Reply>> {
    ReplySize::default().add_range(draft, key, range.clone())?;
    Ok(draft.items(key).range(range).map(bulk).collect())
}

pub(super) fn bulk(bytes: &[u8]) -> Reply {
    Reply::Bulk(bytes.to_vec())
}

/// An integer that counts something, or 1 for true.
pub(super) fn number(count: impl Into<usize>) -> Reply {
    Reply::Integer(count.into() as i64)
}
