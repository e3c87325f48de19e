//! Helpers shared by all commands: type-checked access to keys, and budget accounting for searches
//! and replies.

use core::ops::Range;

use tollkeeper_engine::store::ValueKind;

use crate::budget::ExceededResource;
use crate::reply::Reply;
use crate::staged_writes::{BYTES_PER_STEP, KeyId, StagedWrites};

/// A hash or sorted set with more elements than this switches to its large representation.
pub(super) const SMALL_MAX: usize = 128;

/// The memory overhead of one reply element.
pub(super) const ELEMENT_BYTES: usize = size_of::<Reply>();

/// The cost of allocating, writing and freeing one reply element.
const ELEMENT_STEPS: usize = 6;

/// The fixed cost of looking up a field or member, excluding comparisons.
pub(super) const LOOKUP_STEPS: usize = 2;

/// The fixed cost of one comparison in a binary search, excluding the bytes read.
const COMPARISON_STEPS: usize = 8;

pub(super) const NO_KEY_ERROR: &str = "ERR no such key";
const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// Aborts the command. Clients never see this text, because the evaluator replaces the reply with
/// an error that names the exceeded resource.
const OVER_BUDGET: &str = "ERR the command has exceeded its budget";

pub(super) type RedisResult<T = ()> = Result<T, &'static str>;

/// Returns the name that `TYPE` replies with.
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

/// Opens a key that must be absent or of type `kind`. The large representation of `kind` also
/// matches.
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

/// Inserts `items` at index `at`, creating the key if necessary.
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

/// Replaces a value of any type, and removes its expiry. Deletes the key if `items` is empty.
pub(super) fn replace(staged: &mut StagedWrites, key: KeyId, kind: ValueKind, items: &[&[u8]]) {
    if items.is_empty() {
        return staged.put(key, None);
    }
    staged.create(key, kind);
    staged.splice(key, 0..0, items);
}

pub(super) fn spend(staged: &mut StagedWrites, steps: usize) -> RedisResult {
    staged.spend(steps).then_some(()).ok_or(OVER_BUDGET)
}

/// Fails if the budget has been exceeded.
pub(super) fn check_budget(staged: &mut StagedWrites) -> RedisResult {
    spend(staged, 0)
}

/// Returns the cost of a binary search for `word` among `count` items.
pub(super) fn search_steps(count: usize, word: &[u8]) -> usize {
    (count + 1).ilog2() as usize * (COMPARISON_STEPS + word.len() / BYTES_PER_STEP)
}

/// Returns the cost of comparing `word` with `count` items of `key`. Only items of the same length
/// as `word` have to be read.
pub(super) fn scan_steps(staged: &StagedWrites, key: KeyId, count: usize, word: &[u8]) -> usize {
    count + staged.items(key).size().min(count.saturating_mul(word.len())) / BYTES_PER_STEP
}

/// The running size of a reply or temporary copy. Callers add to it before they allocate, so that
/// an oversized reply exceeds the budget first.
#[derive(Default)]
pub(super) struct ReplySize {
    bytes: usize,
}

impl ReplySize {
    /// Accounts for `elements` reply elements with a total payload of `bytes`. Fails if the
    /// budget's memory or steps are exceeded.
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

    pub(super) fn add_elements(
        &mut self,
        staged: &mut StagedWrites,
        elements: usize,
    ) -> RedisResult {
        self.add(staged, elements, 0)
    }

    pub(super) fn add_bytes(&mut self, staged: &mut StagedWrites, bytes: usize) -> RedisResult {
        self.add(staged, 0, bytes)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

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

    /// Accounts for the item at `at` and returns a copy, or null if there is no such item.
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

/// Returns the item at `at` as a whole reply, or null if there is no such item.
pub(super) fn copy(staged: &mut StagedWrites, key: KeyId, at: usize) -> RedisResult<Reply> {
    ReplySize::default().copy(staged, key, at)
}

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

/// Returns an integer reply for a count or a `bool`.
pub(super) fn number(count: impl Into<usize>) -> Reply {
    Reply::Integer(count.into() as i64)
}
