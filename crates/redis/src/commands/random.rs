//! The commands that choose elements at random. The choice follows from the time and from the work
//! that the draft has done, so it is not for secrets.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use tollkeeper_engine::store::ValueKind;

use crate::draft::{Draft, KeyId};
use crate::reply::Reply;

use super::Access::{Read, Write};
use super::arguments::{Keyword, SYNTAX, integer, pop_count};
use super::sorted_sets::{SortedSet, member_of, score_of};
use super::values::{Checked, ReplySize, bulk, open, search_steps, spend};
use super::{Command, ONE_KEY, Replied, Words, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("spop", at_least(2), ONE_KEY, Write, spop),
    row("srandmember", at_least(2), ONE_KEY, Read, |draft, words| {
        random_elements(draft, words, ValueKind::Set)
    }),
    row("hrandfield", at_least(2), ONE_KEY, Read, |draft, words| {
        random_elements(draft, words, ValueKind::Hash)
    }),
    row("zrandmember", at_least(2), ONE_KEY, Read, |draft, words| {
        random_elements(draft, words, ValueKind::SortedSet)
    }),
];

/// Chooses indexes below `length`. Among 3 elements, a `count` of 2 gives two different indexes, 5
/// gives all three, and -5 gives five that may repeat.
fn choose(draft: &mut Draft, length: usize, count: i64) -> Checked<Vec<usize>> {
    let wanted = count.unsigned_abs() as usize;
    let wanted = if count < 0 && length > 0 { wanted } else { wanted.min(length) };
    ReplySize::default().add_elements(draft, wanted)?;
    spend(draft, wanted * (8 + search_steps(length, b"")))?;

    let seed = (draft.now.utc.as_nanos(), draft.budget.spent(), length);
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let random_below = |draw: usize, end: usize| hasher.hash_one((seed, draw)) as usize % end;
    if count < 0 {
        return Ok((0..wanted).map(|draw| random_below(draw, length)).collect());
    }

    // The first steps of a Fisher-Yates shuffle, which notes only the indexes that have moved.
    let mut moved = BTreeMap::new();
    let mut chosen = Vec::with_capacity(wanted);
    for draw in 0..wanted {
        let at = draw + random_below(draw, length - draw);
        let first = moved.remove(&draw).unwrap_or(draw);
        chosen.push(if at == draw { first } else { moved.insert(at, first).unwrap_or(at) });
    }
    Ok(chosen)
}

/// `SPOP key [count]`.
fn spop(draft: &mut Draft, words: Words) -> Replied {
    if words.len() > 3 {
        return Err(SYNTAX.into());
    }
    let count = pop_count(words)?;

    let key = open(draft, words[1], ValueKind::Set)?;
    let mut chosen = choose(draft, draft.items(key).len(), count.unwrap_or(1) as i64)?;
    chosen.sort_unstable();

    let mut size = ReplySize::default();
    let mut members = Vec::new();
    for at in &chosen {
        members.push(size.copy(draft, key, *at)?);
    }
    draft.remove_all(key, &chosen);
    Ok(if count.is_some() { Reply::Set(members) } else { members.pop().unwrap_or(Reply::Null) })
}

/// `SRANDMEMBER key [count]`. `HRANDFIELD` may add `WITHVALUES`, and `ZRANDMEMBER` may add
/// `WITHSCORES`.
fn random_elements(draft: &mut Draft, words: Words, kind: ValueKind) -> Replied {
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
        [word] if *Keyword::of(word) == *option => true,
        _ => return Err(SYNTAX.into()),
    };
    if has_pairs && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err("ERR value is out of range".into());
    }

    let key = open(draft, words[1], kind)?;
    let length = match kind {
        ValueKind::Hash => draft.items(key).len() / 2,
        _ => SortedSet { key }.len(draft),
    };
    let mut size = ReplySize::default();
    let mut elements = Vec::new();
    for at in choose(draft, length, count.unwrap_or(1))? {
        let [name, value] = element(draft, &mut size, key, kind, at)?;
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

/// A field with its value, a member of a sorted set with its score, or a member of a set with null.
fn element(
    draft: &mut Draft,
    size: &mut ReplySize,
    key: KeyId,
    kind: ValueKind,
    at: usize,
) -> Checked<[Reply; 2]> {
    Ok(match kind {
        ValueKind::Hash => [size.copy(draft, key, 2 * at)?, size.copy(draft, key, 2 * at + 1)?],
        ValueKind::SortedSet => {
            size.add(draft, 2, draft.items(key).get(at).map_or(0, <[u8]>::len))?;
            let item = draft.items(key).get(at).unwrap_or_default();
            [bulk(member_of(item)), Reply::Double(score_of(item))]
        }
        _ => [size.copy(draft, key, at)?, Reply::Null],
    })
}
