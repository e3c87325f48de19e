//! What the commands of all types do with values: check their type, copy them into replies, and
//! count that work.
//!
//! Work is counted in the steps of the command's [budget](crate::budget). A function that fails
//! with [`OVER_BUDGET`] ends the command.

use core::ops::Range;

use tollkeeper_engine::store::ValueKind;

use crate::budget::ExceededResource;
use crate::reply::Reply;
use crate::staged_writes::{BYTES_PER_STEP, KeyId, StagedWrites};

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
pub(super) type RedisResult<T = ()> = Result<T, &'static str>;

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
pub(super) fn open(staged: &mut StagedWrites, name: &[u8], kind: ValueKind) -> RedisResult<KeyId> {
    let key = staged.open(name);
    check_budget(staged)?;
    match (staged.kind(key).unwrap_or(kind), kind) {
        (ValueKind::LargeHash, ValueKind::Hash)
        | (ValueKind::LargeSortedSet, ValueKind::SortedSet) => Ok(key),
        (found, _) if found == kind => Ok(key),
        _ => Err(WRONG_TYPE),
    }
}

/// Inserts items, and creates the key if it is missing.
pub(super) fn insert(
    staged: &mut StagedWrites,
    key: KeyId,
    kind: ValueKind,
    at: usize,
    items: &[&[u8]],
) {
    if staged.kind(key).is_none() {
        staged.create(key, kind);
    }
    staged.splice(key, at..at, items);
}

/// Replaces a key of any type. Without items it is deleted.
pub(super) fn replace(staged: &mut StagedWrites, key: KeyId, kind: ValueKind, items: &[&[u8]]) {
    if items.is_empty() {
        return staged.put(key, None);
    }
    staged.create(key, kind);
    staged.splice(key, 0..0, items);
}

/// Counts steps, and fails once the budget is exceeded.
pub(super) fn spend(staged: &mut StagedWrites, steps: usize) -> RedisResult {
    staged.spend(steps).then_some(()).ok_or(OVER_BUDGET)
}

/// Fails if the work so far has exceeded the budget.
pub(super) fn check_budget(staged: &mut StagedWrites) -> RedisResult {
    spend(staged, 0)
}

/// The steps of a binary search for a word among so many items.
pub(super) fn search_steps(count: usize, word: &[u8]) -> usize {
    (count + 1).ilog2() as usize * (COMPARISON_STEPS + word.len() / BYTES_PER_STEP)
}

/// The steps of comparing a word with so many items. Only those of its length are read.
pub(super) fn scan_steps(staged: &StagedWrites, key: KeyId, count: usize, word: &[u8]) -> usize {
    count + staged.items(key).size().min(count.saturating_mul(word.len())) / BYTES_PER_STEP
}

/// Counts the elements and bytes of one reply, before they are copied.
#[derive(Default)]
pub(super) struct ReplySize {
    bytes: usize,
}

impl ReplySize {
    /// Counts elements whose contents have `bytes` in all. Fails if the reply then exceeds the
    /// memory or the steps of the budget.
    pub(super) fn add(
        &mut self,
        staged: &mut StagedWrites,
        elements: usize,
        bytes: usize,
    ) -> RedisResult {
        self.bytes = elements.saturating_mul(ELEMENT_BYTES).saturating_add(self.bytes + bytes);
        if self.bytes > staged.budget.bytes_max() {
            staged.budget.mark_exceeded(ExceededResource::Memory);
            return Err(OVER_BUDGET);
        }
        spend(staged, elements * ELEMENT_STEPS + bytes / BYTES_PER_STEP)
    }

    /// Counts elements, without the bytes of their contents.
    pub(super) fn add_elements(
        &mut self,
        staged: &mut StagedWrites,
        elements: usize,
    ) -> RedisResult {
        self.add(staged, elements, 0)
    }

    /// Counts the contents of elements that were counted before.
    pub(super) fn add_bytes(&mut self, staged: &mut StagedWrites, bytes: usize) -> RedisResult {
        self.add(staged, 0, bytes)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts the items in a range.
    pub(super) fn add_range(
        &mut self,
        staged: &mut StagedWrites,
        key: KeyId,
        range: Range<usize>,
    ) -> RedisResult {
        self.add_elements(staged, range.len())?;
        let bytes = staged.items(key).range(range).map(<[u8]>::len).sum();
        self.add_bytes(staged, bytes)
    }

    /// Counts and copies one item. A missing one is null.
    pub(super) fn copy(
        &mut self,
        staged: &mut StagedWrites,
        key: KeyId,
        at: usize,
    ) -> RedisResult<Reply> {
        self.add(staged, 1, staged.items(key).get(at).map_or(0, <[u8]>::len))?;
        Ok(staged.items(key).get(at).map_or(Reply::Null, bulk))
    }
}

/// One item as a reply. A missing one is null.
pub(super) fn copy(staged: &mut StagedWrites, key: KeyId, at: usize) -> RedisResult<Reply> {
    ReplySize::default().copy(staged, key, at)
}

/// The items in a range as the elements of a reply.
pub(super) fn copy_range(
    staged: &mut StagedWrites,
    key: KeyId,
    range: Range<usize>,
) -> RedisResult<Vec<Reply>> {
    ReplySize::default().add_range(staged, key, range.clone())?;
    Ok(staged.items(key).range(range).map(bulk).collect())
}

pub(super) fn bulk(bytes: &[u8]) -> Reply {
    Reply::Bulk(bytes.to_vec())
}

/// An integer that counts something, or 1 for true.
pub(super) fn number(count: impl Into<usize>) -> Reply {
    Reply::Integer(count.into() as i64)
}
