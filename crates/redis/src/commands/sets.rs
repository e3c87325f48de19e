//! The commands of sets.

use tollkeeper_engine::store::{Items, ValueKind};

use crate::draft::{BYTES_PER_STEP, Draft, KeyId};
use crate::reply::Reply;

use super::Access::{Count, Read, Write};
use super::arguments::integer;
use super::values::{
    Checked, ReplySize, bulk, copy_range, insert, number, open, replace, search_steps, spend,
};
use super::{ALL_KEYS, Command, ONE_KEY, Replied, TWO_KEYS, Words, at_least, row};

use Operation::{Difference, Intersection, Union};

pub(super) const COMMANDS: &[Command] = &[
    row("scard", 2, ONE_KEY, Read, scard),
    row("sismember", 3, ONE_KEY, Read, sismember),
    row("smismember", at_least(3), ONE_KEY, Read, smismember),
    row("smembers", 2, ONE_KEY, Read, smembers),
    row("sadd", at_least(3), ONE_KEY, Count, sadd),
    row("srem", at_least(3), ONE_KEY, Write, srem),
    row("smove", 4, TWO_KEYS, Write, smove),
    row("sunion", at_least(2), ALL_KEYS, Read, |draft, words| show(draft, words, Union)),
    row("sinter", at_least(2), ALL_KEYS, Read, |draft, words| show(draft, words, Intersection)),
    row("sdiff", at_least(2), ALL_KEYS, Read, |draft, words| show(draft, words, Difference)),
    row("sunionstore", at_least(3), ALL_KEYS, Write, |draft, words| store(draft, words, Union)),
    row("sinterstore", at_least(3), ALL_KEYS, Write, |draft, words| {
        store(draft, words, Intersection)
    }),
    row("sdiffstore", at_least(3), ALL_KEYS, Write, |draft, words| store(draft, words, Difference)),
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
fn find(draft: &mut Draft, key: KeyId, member: &[u8]) -> Checked<Result<usize, usize>> {
    spend(draft, 2 + search_steps(draft.items(key).len(), member))?;
    Ok(search(draft.items(key), member))
}

/// Returns whether the member is new.
fn add(draft: &mut Draft, key: KeyId, member: &[u8]) -> Checked<bool> {
    let Err(at) = find(draft, key, member)? else { return Ok(false) };
    insert(draft, key, ValueKind::Set, at, &[member]);
    Ok(true)
}

/// Returns whether it was a member.
fn remove(draft: &mut Draft, key: KeyId, member: &[u8]) -> Checked<bool> {
    let Ok(at) = find(draft, key, member)? else { return Ok(false) };
    draft.splice(key, at..at + 1, &[]);
    Ok(true)
}

/// `SCARD key`.
fn scard(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Set)?;
    Ok(number(draft.items(key).len()))
}

/// `SISMEMBER key member`.
fn sismember(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Set)?;
    Ok(number(find(draft, key, words[2])?.is_ok()))
}

/// `SMISMEMBER key member...`.
fn smismember(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Set)?;
    let mut found = Vec::new();
    for member in &words[2..] {
        found.push(number(find(draft, key, member)?.is_ok()));
    }
    Ok(Reply::Array(found))
}

/// `SMEMBERS key`.
fn smembers(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Set)?;
    Ok(Reply::Set(copy_range(draft, key, 0..draft.items(key).len())?))
}

/// `SADD key member...`.
fn sadd(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Set)?;
    let mut added = 0;
    for member in &words[2..] {
        added += usize::from(add(draft, key, member)?);
    }
    Ok(number(added))
}

/// `SREM key member...`.
fn srem(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Set)?;
    let mut removed = 0;
    for member in &words[2..] {
        removed += usize::from(remove(draft, key, member)?);
    }
    Ok(number(removed))
}

/// `SMOVE source target member`.
fn smove(draft: &mut Draft, words: Words) -> Replied {
    let source = open(draft, words[1], ValueKind::Set)?;
    if draft.kind(source).is_none() {
        return Ok(number(false));
    }

    let target = open(draft, words[2], ValueKind::Set)?;
    let is_member = find(draft, source, words[3])?.is_ok();
    if is_member && source != target {
        remove(draft, source, words[3])?;
        add(draft, target, words[3])?;
    }
    Ok(number(is_member))
}

/// The sets with these names. Each has the same items as its key, and shares their memory.
fn operands(draft: &mut Draft, names: Words) -> Checked<Vec<Items>> {
    let mut size = ReplySize::default();
    let mut sets = Vec::new();
    for name in names {
        let key = open(draft, name, ValueKind::Set)?;
        size.add(draft, draft.items(key).len(), draft.items(key).size())?;
        sets.push(draft.items(key).clone());
    }
    Ok(sets)
}

/// The members of the result, in their order.
fn combine<'a>(
    draft: &mut Draft,
    sets: &'a [Items],
    operation: Operation,
) -> Checked<Vec<&'a [u8]>> {
    let members = |set: &'a Items| set.range(0..set.len());
    if operation == Union {
        let steps = |set: &Items| 2 * set.len() + set.size() / BYTES_PER_STEP;
        spend(draft, sets.iter().map(steps).sum::<usize>() * (1 + sets.len().ilog2() as usize))?;

        let mut all: Vec<_> = sets.iter().flat_map(members).collect();
        // This sort merges runs that are sorted already.
        all.sort_by_key(|member| sort_key(member));
        all.dedup();
        return Ok(all);
    }

    let mut remaining: Vec<_> = sets.iter().take(1).flat_map(members).collect();
    for set in sets.iter().skip(1) {
        spend(draft, remaining.iter().map(|member| 2 + search_steps(set.len(), member)).sum())?;
        remaining.retain(|member| search(set, member).is_ok() == (operation == Intersection));
    }
    Ok(remaining)
}

/// `SUNION key...`, `SINTER` and `SDIFF`.
fn show(draft: &mut Draft, words: Words, operation: Operation) -> Replied {
    let sets = operands(draft, &words[1..])?;
    Ok(Reply::Set(combine(draft, &sets, operation)?.into_iter().map(bulk).collect()))
}

/// `SUNIONSTORE target key...`, `SINTERSTORE` and `SDIFFSTORE`.
fn store(draft: &mut Draft, words: Words, operation: Operation) -> Replied {
    let sets = operands(draft, &words[2..])?;
    let members = combine(draft, &sets, operation)?;
    let key = draft.open(words[1]);
    replace(draft, key, ValueKind::Set, &members);
    Ok(number(members.len()))
}
