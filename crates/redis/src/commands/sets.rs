//! Set commands. A set's items are its members, ordered by `SortKey`.

use tollkeeper_engine::store::{Items, ValueKind};

use crate::reply::Reply;
use crate::staged_writes::{BYTES_PER_STEP, KeyId, StagedWrites};

use super::KeyAccess::{CountRequest, Read, Write};
use super::arguments::integer;
use super::values::{
    RedisResult, ReplySize, bulk, copy_range, insert, number, open, replace, search_steps, spend,
};
use super::{ALL_KEYS, Args, Command, CommandResult, ONE_KEY, TWO_KEYS, at_least, row};

use Operation::{Difference, Intersection, Union};

pub(super) const COMMANDS: &[Command] = &[
    row("scard", 2, ONE_KEY, Read, scard),
    row("sismember", 3, ONE_KEY, Read, sismember),
    row("smismember", at_least(3), ONE_KEY, Read, smismember),
    row("smembers", 2, ONE_KEY, Read, smembers),
    row("sadd", at_least(3), ONE_KEY, CountRequest, sadd),
    row("srem", at_least(3), ONE_KEY, Write, srem),
    row("smove", 4, TWO_KEYS, Write, smove),
    row("sunion", at_least(2), ALL_KEYS, Read, |staged, words| {
        combine_and_reply(staged, words, Union)
    }),
    row("sinter", at_least(2), ALL_KEYS, Read, |staged, words| {
        combine_and_reply(staged, words, Intersection)
    }),
    row("sdiff", at_least(2), ALL_KEYS, Read, |staged, words| {
        combine_and_reply(staged, words, Difference)
    }),
    row("sunionstore", at_least(3), ALL_KEYS, Write, |staged, words| {
        combine_and_store(staged, words, Union)
    }),
    row("sinterstore", at_least(3), ALL_KEYS, Write, |staged, words| {
        combine_and_store(staged, words, Intersection)
    }),
    row("sdiffstore", at_least(3), ALL_KEYS, Write, |staged, words| {
        combine_and_store(staged, words, Difference)
    }),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// The order of members: integers first, numerically, then all other members bytewise.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey<'a> {
    Integer(i64),
    Bytes(&'a [u8]),
}

fn sort_key(member: &[u8]) -> SortKey<'_> {
    integer(member).map_or(SortKey::Bytes(member), SortKey::Integer)
}

/// Returns `Ok` with the index of `member`, or `Err` with the index at which to insert it.
fn search(items: &Items, member: &[u8]) -> Result<usize, usize> {
    let wanted = sort_key(member);
    let at = items.partition_point(0..items.len(), |item| sort_key(item) < wanted);
    if items.get(at) == Some(member) { Ok(at) } else { Err(at) }
}

/// Calls `search` and charges the cost to the budget.
fn find(staged: &mut StagedWrites, key: KeyId, member: &[u8]) -> RedisResult<Result<usize, usize>> {
    spend(staged, 2 + search_steps(staged.items(key).len(), member))?;
    Ok(search(staged.items(key), member))
}

/// Returns `false` if `member` was already present.
fn add(staged: &mut StagedWrites, key: KeyId, member: &[u8]) -> RedisResult<bool> {
    let Err(at) = find(staged, key, member)? else { return Ok(false) };
    insert(staged, key, ValueKind::Set, at, &[member]);
    Ok(true)
}

/// Returns `false` if `member` was absent.
fn remove(staged: &mut StagedWrites, key: KeyId, member: &[u8]) -> RedisResult<bool> {
    let Ok(at) = find(staged, key, member)? else { return Ok(false) };
    staged.splice(key, at..at + 1, &[]);
    Ok(true)
}

fn scard(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    Ok(number(staged.items(key).len()))
}

fn sismember(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    Ok(number(find(staged, key, words[2])?.is_ok()))
}

fn smismember(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    let mut found = Vec::new();
    for member in &words[2..] {
        found.push(number(find(staged, key, member)?.is_ok()));
    }
    Ok(Reply::Array(found))
}

fn smembers(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    Ok(Reply::Set(copy_range(staged, key, 0..staged.items(key).len())?))
}

fn sadd(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    let mut added = 0;
    for member in &words[2..] {
        added += usize::from(add(staged, key, member)?);
    }
    Ok(number(added))
}

fn srem(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    let mut removed = 0;
    for member in &words[2..] {
        removed += usize::from(remove(staged, key, member)?);
    }
    Ok(number(removed))
}

fn smove(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let source = open(staged, words[1], ValueKind::Set)?;
    if staged.kind(source).is_none() {
        return Ok(number(false));
    }

    let target = open(staged, words[2], ValueKind::Set)?;
    let is_member = find(staged, source, words[3])?.is_ok();
    if is_member && source != target {
        remove(staged, source, words[3])?;
        add(staged, target, words[3])?;
    }
    Ok(number(is_member))
}

/// Opens the named sets. The returned items share memory with the stored values.
fn operands(staged: &mut StagedWrites, names: Args) -> RedisResult<Vec<Items>> {
    let mut size = ReplySize::default();
    let mut sets = Vec::new();
    for name in names {
        let key = open(staged, name, ValueKind::Set)?;
        size.add(staged, staged.items(key).len(), staged.items(key).size())?;
        sets.push(staged.items(key).clone());
    }
    Ok(sets)
}

/// Returns the members of the result in set order. `sets` must not be empty.
fn combine<'a>(
    staged: &mut StagedWrites,
    sets: &'a [Items],
    operation: Operation,
) -> RedisResult<Vec<&'a [u8]>> {
    let members = |set: &'a Items| set.range(0..set.len());
    if operation == Union {
        let steps = |set: &Items| 2 * set.len() + set.size() / BYTES_PER_STEP;
        spend(staged, sets.iter().map(steps).sum::<usize>() * (1 + sets.len().ilog2() as usize))?;

        let mut all: Vec<_> = sets.iter().flat_map(members).collect();
        // The stable sort merges the runs that are already sorted.
        all.sort_by_key(|member| sort_key(member));
        all.dedup();
        return Ok(all);
    }

    let mut remaining: Vec<_> = sets.iter().take(1).flat_map(members).collect();
    for set in sets.iter().skip(1) {
        spend(staged, remaining.iter().map(|member| 2 + search_steps(set.len(), member)).sum())?;
        remaining.retain(|member| search(set, member).is_ok() == (operation == Intersection));
    }
    Ok(remaining)
}

fn combine_and_reply(
    staged: &mut StagedWrites,
    words: Args,
    operation: Operation,
) -> CommandResult {
    let sets = operands(staged, &words[1..])?;
    Ok(Reply::Set(combine(staged, &sets, operation)?.into_iter().map(bulk).collect()))
}

fn combine_and_store(
    staged: &mut StagedWrites,
    words: Args,
    operation: Operation,
) -> CommandResult {
    let sets = operands(staged, &words[2..])?;
    let members = combine(staged, &sets, operation)?;
    let key = staged.open(words[1]);
    replace(staged, key, ValueKind::Set, &members);
    Ok(number(members.len()))
}
