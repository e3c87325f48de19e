//! The commands of sets.

use tollkeeper_engine::store::{Items, Kind};

use crate::draft::{BYTES_PER_STEP, Draft, KeyId};
use crate::reply::Reply;

use super::Access::{Count, Read, Write};
use super::arguments::integer;
use super::values::{
    Checked, ReplySize, bulk, copy_range, insert, number, open, replace, search_steps, spend,
};
use super::{ALL_KEYS, Command, ONE_KEY, Replied, TWO_KEYS, Words, row};

use Operation::{Difference, Intersection, Union};

pub(super) const COMMANDS: &[Command] = &[
    row("scard", 2, ONE_KEY, Read, scard),
    row("sismember", 3, ONE_KEY, Read, sismember),
    row("smismember", -3, ONE_KEY, Read, smismember),
    row("smembers", 2, ONE_KEY, Read, smembers),
    row("sadd", -3, ONE_KEY, Count, sadd),
    row("srem", -3, ONE_KEY, Write, srem),
    row("smove", 4, TWO_KEYS, Write, smove),
    row("sunion", -2, ALL_KEYS, Read, |draft, words| show(draft, words, Union)),
    row("sinter", -2, ALL_KEYS, Read, |draft, words| show(draft, words, Intersection)),
    row("sdiff", -2, ALL_KEYS, Read, |draft, words| show(draft, words, Difference)),
    row("sunionstore", -3, ALL_KEYS, Write, |draft, words| store(draft, words, Union)),
    row("sinterstore", -3, ALL_KEYS, Write, |draft, words| store(draft, words, Intersection)),
    row("sdiffstore", -3, ALL_KEYS, Write, |draft, words| store(draft, words, Difference)),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    Difference,
}

/// What members are sorted by.
fn order(member: &[u8]) -> Result<i64, &[u8]> {
    integer(member).or(Err(member))
}

/// The index of a member, or where it belongs.
fn search(items: &Items, member: &[u8]) -> Result<usize, usize> {
    let wanted = order(member);
    let at = items.partition_point(0..items.len(), |item| order(item) < wanted);
    if items.get(at) == Some(member) { Ok(at) } else { Err(at) }
}

fn find(draft: &mut Draft, key: KeyId, member: &[u8]) -> Checked<Result<usize, usize>> {
    spend(draft, 2 + search_steps(draft.items(key).len(), member))?;
    Ok(search(draft.items(key), member))
}

/// Returns whether the member is new.
fn add(draft: &mut Draft, key: KeyId, member: &[u8]) -> Checked<bool> {
    Ok(find(draft, key, member)?
        .map_err(|at| insert(draft, key, Kind::Set, at, &[member]))
        .is_err())
}

/// Returns whether it was a member.
fn remove(draft: &mut Draft, key: KeyId, member: &[u8]) -> Checked<bool> {
    Ok(find(draft, key, member)?.map(|at| draft.splice(key, at..at + 1, &[])).is_ok())
}

fn scard(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], Kind::Set)?;
    Ok(number(draft.items(key).len()))
}

fn sismember(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], Kind::Set)?;
    Ok(number(find(draft, key, words[2])?.is_ok()))
}

fn smismember(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], Kind::Set)?;
    let found = words[2..].iter().map(|member| Ok(number(find(draft, key, member)?.is_ok())));
    Ok(Reply::Array(found.collect::<Checked<_>>()?))
}

fn smembers(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], Kind::Set)?;
    Ok(Reply::Set(copy_range(draft, key, 0..draft.items(key).len())?))
}

fn sadd(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], Kind::Set)?;
    let added = words[2..].iter().map(|member| add(draft, key, member).map(usize::from));
    Ok(number(added.sum::<Checked<usize>>()?))
}

fn srem(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], Kind::Set)?;
    let removed = words[2..].iter().map(|member| remove(draft, key, member).map(usize::from));
    Ok(number(removed.sum::<Checked<usize>>()?))
}

fn smove(draft: &mut Draft, words: Words) -> Replied {
    let source = open(draft, words[1], Kind::Set)?;
    if draft.kind(source).is_none() {
        return Ok(number(false));
    }
    let target = open(draft, words[2], Kind::Set)?;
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
        let key = open(draft, name, Kind::Set)?;
        size.add(draft, draft.items(key).len(), draft.items(key).size())?;
        sets.push(draft.items(key).clone());
    }
    Ok(sets)
}

/// The members of the result, in their order.
fn combine<'a>(draft: &mut Draft, sets: &'a [Items], how: Operation) -> Checked<Vec<&'a [u8]>> {
    let members = |set: &'a Items| set.range(0..set.len());
    if how == Union {
        let steps = |set: &Items| 2 * set.len() + set.size() / BYTES_PER_STEP;
        spend(draft, sets.iter().map(steps).sum::<usize>() * (1 + sets.len().ilog2() as usize))?;
        let mut all: Vec<_> = sets.iter().flat_map(members).collect();
        // This sort merges runs that are sorted already.
        all.sort_by_key(|member| order(member));
        all.dedup();
        return Ok(all);
    }
    let mut kept: Vec<_> = sets.iter().take(1).flat_map(members).collect();
    for set in sets.iter().skip(1) {
        spend(draft, kept.iter().map(|member| 2 + search_steps(set.len(), member)).sum())?;
        kept.retain(|member| search(set, member).is_ok() == (how == Intersection));
    }
    Ok(kept)
}

fn show(draft: &mut Draft, words: Words, how: Operation) -> Replied {
    let sets = operands(draft, &words[1..])?;
    Ok(Reply::Set(combine(draft, &sets, how)?.into_iter().map(bulk).collect()))
}

fn store(draft: &mut Draft, words: Words, how: Operation) -> Replied {
    let sets = operands(draft, &words[2..])?;
    let members = combine(draft, &sets, how)?;
    let key = draft.open(words[1]);
    replace(draft, key, Kind::Set, &members);
    Ok(number(members.len()))
}
