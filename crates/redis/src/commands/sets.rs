//! The commands of sets.

use tollkeeper_engine::store::{Items, ValueKind};

use crate::reply::Reply;
use crate::staged_writes::{BYTES_PER_STEP, KeyId, StagedWrites};

use super::KeyAccess::{Count, Read, Write};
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
    row("sadd", at_least(3), ONE_KEY, Count, sadd),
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

/// What members are sorted by. Integers come first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey<'a> {
    Integer(i64),
    Bytes(&'a [u8]),
}

fn sort_key(member: &[u8]) -> SortKey<'_> {
    integer(member).map_or(SortKey::Bytes(member), SortKey::Integer)
}

/// The index of a member, or where it belongs.
fn search(items: &Items, member: &[u8]) -> Result<usize, usize> {
    let wanted = sort_key(member);
    let at = items.partition_point(0..items.len(), |item| sort_key(item) < wanted);
    if items.get(at) == Some(member) { Ok(at) } else { Err(at) }
}

/// Like [`search`] in a key, and counts the steps.
fn find(staged: &mut StagedWrites, key: KeyId, member: &[u8]) -> RedisResult<Result<usize, usize>> {
    spend(staged, 2 + search_steps(staged.items(key).len(), member))?;
    Ok(search(staged.items(key), member))
}

/// Returns whether the member is new.
fn add(staged: &mut StagedWrites, key: KeyId, member: &[u8]) -> RedisResult<bool> {
    let Err(at) = find(staged, key, member)? else { return Ok(false) };
    insert(staged, key, ValueKind::Set, at, &[member]);
    Ok(true)
}

/// Returns whether it was a member.
fn remove(staged: &mut StagedWrites, key: KeyId, member: &[u8]) -> RedisResult<bool> {
    let Ok(at) = find(staged, key, member)? else { return Ok(false) };
    staged.splice(key, at..at + 1, &[]);
    Ok(true)
}

/// `SCARD key`.
fn scard(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    Ok(number(staged.items(key).len()))
}

/// `SISMEMBER key member`.
fn sismember(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    Ok(number(find(staged, key, words[2])?.is_ok()))
}

/// `SMISMEMBER key member...`.
fn smismember(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    let mut found = Vec::new();
    for member in &words[2..] {
        found.push(number(find(staged, key, member)?.is_ok()));
    }
    Ok(Reply::Array(found))
}

/// `SMEMBERS key`.
fn smembers(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    Ok(Reply::Set(copy_range(staged, key, 0..staged.items(key).len())?))
}

/// `SADD key member...`.
fn sadd(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    let mut added = 0;
    for member in &words[2..] {
        added += usize::from(add(staged, key, member)?);
    }
    Ok(number(added))
}

/// `SREM key member...`.
fn srem(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Set)?;
    let mut removed = 0;
    for member in &words[2..] {
        removed += usize::from(remove(staged, key, member)?);
    }
    Ok(number(removed))
}

/// `SMOVE source target member`.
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

/// The sets with these names. Each has the same items as its key, and shares their memory.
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

/// The members of the result, in their order.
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
        // This sort merges runs that are sorted already.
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

/// `SUNION key...`, `SINTER` and `SDIFF`.
fn combine_and_reply(
    staged: &mut StagedWrites,
    words: Args,
    operation: Operation,
) -> CommandResult {
    let sets = operands(staged, &words[1..])?;
    Ok(Reply::Set(combine(staged, &sets, operation)?.into_iter().map(bulk).collect()))
}

/// `SUNIONSTORE target key...`, `SINTERSTORE` and `SDIFFSTORE`.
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
