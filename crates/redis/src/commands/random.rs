//! Commands that select random elements of a set, hash or sorted set.
//!
//! The seed comes from the time and the steps spent, so the selection is not cryptographically
//! secure.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use tollkeeper_engine::store::ValueKind;

use crate::reply::Reply;
use crate::staged_writes::{KeyId, StagedWrites};

use super::KeyAccess::{Read, Write};
use super::arguments::{Keyword, SYNTAX, integer, pop_count};
use super::sorted_sets::{SortedSet, item_member, item_score};
use super::values::{RedisResult, ReplySize, bulk, open, search_steps, spend};
use super::{Args, Command, CommandResult, ONE_KEY, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("spop", at_least(2), ONE_KEY, Write, spop),
    row("srandmember", at_least(2), ONE_KEY, Read, |staged, words| {
        random_elements(staged, words, ValueKind::Set)
    }),
    row("hrandfield", at_least(2), ONE_KEY, Read, |staged, words| {
        random_elements(staged, words, ValueKind::Hash)
    }),
    row("zrandmember", at_least(2), ONE_KEY, Read, |staged, words| {
        random_elements(staged, words, ValueKind::SortedSet)
    }),
];

/// Returns `|count|` pseudorandom indexes below `length`. A negative `count` allows repeats.
/// Otherwise the indexes are distinct, so there are at most `length` of them.
fn choose(staged: &mut StagedWrites, length: usize, count: i64) -> RedisResult<Vec<usize>> {
    let requested = count.unsigned_abs() as usize;
    let requested = if count < 0 && length > 0 { requested } else { requested.min(length) };
    ReplySize::default().add_elements(staged, requested)?;
    spend(staged, requested * (8 + search_steps(length, b"")))?;

    let seed = (staged.now.utc.as_nanos(), staged.budget.spent(), length);
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let random_below = |draw: usize, end: usize| hasher.hash_one((seed, draw)) as usize % end;
    if count < 0 {
        return Ok((0..requested).map(|draw| random_below(draw, length)).collect());
    }

    // A partial Fisher-Yates shuffle that stores only the displaced indexes.
    let mut moved = BTreeMap::new();
    let mut chosen = Vec::with_capacity(requested);
    for draw in 0..requested {
        let at = draw + random_below(draw, length - draw);
        let first = moved.remove(&draw).unwrap_or(draw);
        chosen.push(if at == draw { first } else { moved.insert(at, first).unwrap_or(at) });
    }
    Ok(chosen)
}

fn spop(staged: &mut StagedWrites, words: Args) -> CommandResult {
    if words.len() > 3 {
        return Err(SYNTAX.into());
    }
    let count = pop_count(words)?;

    let key = open(staged, words[1], ValueKind::Set)?;
    let mut chosen = choose(staged, staged.items(key).len(), count.unwrap_or(1) as i64)?;
    chosen.sort_unstable();

    let mut size = ReplySize::default();
    let mut members = Vec::new();
    for at in &chosen {
        members.push(size.copy(staged, key, *at)?);
    }
    staged.remove_all(key, &chosen);
    Ok(if count.is_some() { Reply::Set(members) } else { members.pop().unwrap_or(Reply::Null) })
}

/// Runs `SRANDMEMBER`, `HRANDFIELD` or `ZRANDMEMBER`, depending on `kind`.
fn random_elements(staged: &mut StagedWrites, words: Args, kind: ValueKind) -> CommandResult {
    if kind == ValueKind::Set && words.len() > 3 {
        return Err(SYNTAX.into());
    }
    let count = words.get(2).copied().map(integer).transpose()?;
    if count == Some(i64::MIN) {
        return Err("ERR value is out of range, value must between -9223372036854775807 and \
                    9223372036854775807"
            .into());
    }

    let option = if kind == ValueKind::Hash { b"withvalues" } else { b"withscores" };
    let has_pairs = match words.get(3..).unwrap_or_default() {
        [] => false,
        [word] if *Keyword::new(word) == *option => true,
        _ => return Err(SYNTAX.into()),
    };
    if has_pairs && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err("ERR value is out of range".into());
    }

    let key = open(staged, words[1], kind)?;
    let length = match kind {
        ValueKind::Hash => staged.items(key).len() / 2,
        _ => SortedSet { key }.len(staged),
    };
    let mut size = ReplySize::default();
    let mut elements = Vec::new();
    for at in choose(staged, length, count.unwrap_or(1))? {
        let [name, value] = element(staged, &mut size, key, kind, at)?;
        elements.push(name);
        if has_pairs {
            elements.push(value);
        }
    }
    Ok(match count {
        None => elements.pop().unwrap_or(Reply::Null),
        Some(_) if has_pairs => Reply::Pairs(elements),
        Some(_) => Reply::Array(elements),
    })
}

/// Returns the element at `at`, and its value or score (null for a set).
fn element(
    staged: &mut StagedWrites,
    size: &mut ReplySize,
    key: KeyId,
    kind: ValueKind,
    at: usize,
) -> RedisResult<[Reply; 2]> {
    Ok(match kind {
        ValueKind::Hash => [size.copy(staged, key, 2 * at)?, size.copy(staged, key, 2 * at + 1)?],
        ValueKind::SortedSet => {
            size.add(staged, 2, staged.items(key).get(at).map_or(0, <[u8]>::len))?;
            let item = staged.items(key).get(at).unwrap_or_default();
            [bulk(item_member(item)), Reply::Double(item_score(item))]
        }
        _ => [size.copy(staged, key, at)?, Reply::Null],
    })
}
