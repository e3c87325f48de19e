//! The commands of lists.

use tollkeeper_engine::store::ValueKind;

use crate::draft::{Draft, KeyId};
use crate::reply::Reply;

use super::Access::{Count, Read, Write};
use super::arguments::{Keyword, Ranks, SYNTAX, integer, natural, pop_count, wrong_number};
use super::values::{
    Checked, NO_KEY_ERROR, ReplySize, copy, copy_range, insert, number, open, scan_steps, spend,
};
use super::{Command, ONE_KEY, Replied, TWO_KEYS, Words, at_least, row};

use End::{Left, Right};

pub(super) const COMMANDS: &[Command] = &[
    row("llen", 2, ONE_KEY, Read, llen),
    row("lindex", 3, ONE_KEY, Read, lindex),
    row("lrange", 4, ONE_KEY, Read, lrange),
    row("lpos", at_least(3), ONE_KEY, Read, lpos),
    row("lpush", at_least(3), ONE_KEY, Count, |draft, words| push(draft, words, Left)),
    row("rpush", at_least(3), ONE_KEY, Count, |draft, words| push(draft, words, Right)),
    row("lpushx", at_least(3), ONE_KEY, Count, |draft, words| push_if_exists(draft, words, Left)),
    row("rpushx", at_least(3), ONE_KEY, Count, |draft, words| push_if_exists(draft, words, Right)),
    row("lpop", at_least(2), ONE_KEY, Write, |draft, words| pop(draft, words, Left)),
    row("rpop", at_least(2), ONE_KEY, Write, |draft, words| pop(draft, words, Right)),
    row("lset", 4, ONE_KEY, Write, lset),
    row("linsert", 5, ONE_KEY, Write, linsert),
    row("ltrim", 4, ONE_KEY, Write, ltrim),
    row("lrem", 4, ONE_KEY, Write, lrem),
    row("rpoplpush", 3, TWO_KEYS, Write, |draft, words| move_one(draft, words, Right, Left)),
    row("lmove", 5, TWO_KEYS, Write, |draft, words| {
        move_one(draft, words, End::parse(words[3])?, End::parse(words[4])?)
    }),
];

/// A search counts its steps once for so many elements.
const SEARCH_BLOCK: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Left,
    Right,
}

impl End {
    fn parse(word: &[u8]) -> Checked<Self> {
        match &*Keyword::of(word) {
            b"left" => Ok(Left),
            b"right" => Ok(Right),
            _ => Err(SYNTAX),
        }
    }

    /// The end from which a count with this sign begins.
    fn of_sign(count: i64) -> Self {
        if count < 0 { Right } else { Left }
    }

    /// The index of the first of `count` elements at this end of a list.
    fn start(self, count: usize, length: usize) -> usize {
        if self == Left { 0 } else { length.saturating_sub(count) }
    }
}

/// Opens the list of a command, and tells its length.
fn open_list(draft: &mut Draft, words: Words) -> Checked<(KeyId, usize)> {
    let key = open(draft, words[1], ValueKind::List)?;
    Ok((key, draft.items(key).len()))
}

/// The indexes of up to `matches_max` elements that equal a word, from an end on. It reads at most
/// `read_max` elements.
fn positions(
    draft: &mut Draft,
    key: KeyId,
    word: &[u8],
    end: End,
    matches_max: usize,
    read_max: usize,
) -> Checked<Vec<usize>> {
    let length = draft.items(key).len();
    let mut found = Vec::new();
    let read_max = read_max.min(length);

    for read in (0..read_max).step_by(SEARCH_BLOCK) {
        let count = SEARCH_BLOCK.min(read_max - read);
        let before = found.len();
        let start = if end == Left { read } else { length - read - count };
        spend(draft, scan_steps(draft, key, count, word))?;

        let block = (start..).zip(draft.items(key).range(start..start + count));
        found.extend(block.filter(|(_, item)| *item == word).map(|(at, _)| at));
        if end == Right {
            found[before..].reverse();
        }
        if found.len() >= matches_max {
            break;
        }
    }

    found.truncate(matches_max);
    Ok(found)
}

/// Redis takes a count of 0 for no limit.
fn or_all(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

/// The index that a word names in a list of this length, if there is such an element.
fn index(word: &[u8], length: usize) -> Checked<Option<usize>> {
    Ok(Ranks::parse(word, word)?.among(length).next())
}

/// `LLEN key`.
fn llen(draft: &mut Draft, words: Words) -> Replied {
    let (_, length) = open_list(draft, words)?;
    Ok(number(length))
}

/// `LINDEX key index`.
fn lindex(draft: &mut Draft, words: Words) -> Replied {
    match open_list(draft, words)? {
        (_, 0) => Ok(Reply::Null),
        (key, length) => Ok(copy(draft, key, index(words[2], length)?.unwrap_or(length))?),
    }
}

/// `LRANGE key first last`.
fn lrange(draft: &mut Draft, words: Words) -> Replied {
    let ranks = Ranks::parse(words[2], words[3])?;
    let (key, length) = open_list(draft, words)?;
    Ok(Reply::Array(copy_range(draft, key, ranks.among(length))?))
}

/// `LPOS key element [RANK n] [COUNT n] [MAXLEN n]`.
fn lpos(draft: &mut Draft, words: Words) -> Replied {
    let mut rank = 1;
    let mut count = None;
    let mut read_max = 0;
    for option in words[3..].chunks(2) {
        let &[name, value] = option else { return Err(SYNTAX.into()) };
        match &*Keyword::of(name) {
            b"rank" if value == b"0" => {
                return Err("ERR RANK can't be zero: use 1 to start from the first match, 2 from \
                            the second ... or use negative to start from the end of the list"
                    .into());
            }
            b"rank" => rank = integer(value)?,
            b"count" => count = Some(natural(value).ok_or("ERR COUNT can't be negative")?),
            b"maxlen" => read_max = natural(value).ok_or("ERR MAXLEN can't be negative")?,
            _ => return Err(SYNTAX.into()),
        }
    }

    let (key, _) = open_list(draft, words)?;
    let skipped = rank.unsigned_abs() as usize - 1;
    let matches_max = count.map_or(1, or_all).saturating_add(skipped);
    let found = positions(draft, key, words[2], End::of_sign(rank), matches_max, or_all(read_max))?;

    let mut found = found.into_iter().skip(skipped).map(number);
    ReplySize::default().add_elements(draft, found.len())?;
    Ok(match count {
        Some(_) => Reply::Array(found.collect()),
        None => found.next().unwrap_or(Reply::Null),
    })
}

/// `LPUSH key element...` and `RPUSH`.
fn push(draft: &mut Draft, words: Words, end: End) -> Replied {
    let (key, length) = open_list(draft, words)?;
    let elements = &words[2..];

    if end == Left && elements.len() > 1 {
        // Each one goes in front of the one before.
        let reversed: Vec<_> = elements.iter().rev().copied().collect();
        insert(draft, key, ValueKind::List, 0, &reversed);
    } else {
        insert(draft, key, ValueKind::List, end.start(0, length), elements);
    }
    Ok(number(length + elements.len()))
}

/// `LPUSHX key element...` and `RPUSHX`.
fn push_if_exists(draft: &mut Draft, words: Words, end: End) -> Replied {
    match open_list(draft, words)? {
        (_, 0) => Ok(Reply::Integer(0)),
        _ => push(draft, words, end),
    }
}

/// `LPOP key [count]` and `RPOP`.
fn pop(draft: &mut Draft, words: Words, end: End) -> Replied {
    if words.len() > 3 {
        return Err(wrong_number(words));
    }

    let wanted = pop_count(words)?;
    let (key, length) = open_list(draft, words)?;
    let count = wanted.unwrap_or(1).min(length);
    let start = end.start(count, length);

    let reply = match wanted {
        None => copy(draft, key, start)?,
        Some(_) if length == 0 => Reply::NullArray,
        Some(_) => {
            let mut popped = copy_range(draft, key, start..start + count)?;
            if end == Right {
                popped.reverse();
            }
            Reply::Array(popped)
        }
    };

    draft.splice(key, start..start + count, &[]);
    Ok(reply)
}

/// `LSET key index element`.
fn lset(draft: &mut Draft, words: Words) -> Replied {
    let (key, length @ 1..) = open_list(draft, words)? else { return Err(NO_KEY_ERROR.into()) };
    let at = index(words[2], length)?.ok_or("ERR index out of range")?;
    draft.splice(key, at..at + 1, &words[3..]);
    Ok(Reply::OK)
}

/// `LINSERT key BEFORE|AFTER pivot element`.
fn linsert(draft: &mut Draft, words: Words) -> Replied {
    let offset = match &*Keyword::of(words[2]) {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(SYNTAX.into()),
    };

    let (key, length @ 1..) = open_list(draft, words)? else { return Ok(Reply::Integer(0)) };
    let [pivot] = positions(draft, key, words[3], Left, 1, length)?[..] else {
        return Ok(Reply::Integer(-1));
    };
    let at = pivot + offset;
    draft.splice(key, at..at, &words[4..]);
    Ok(number(length + 1))
}

/// `LTRIM key first last`.
fn ltrim(draft: &mut Draft, words: Words) -> Replied {
    let ranks = Ranks::parse(words[2], words[3])?;
    let (key, length) = open_list(draft, words)?;
    let remaining = ranks.among(length);

    // For `WATCH` this changes the key, even if it removes nothing.
    draft.set_kind(key, ValueKind::List);
    draft.splice(key, remaining.end..length, &[]);
    draft.splice(key, 0..remaining.start, &[]);
    Ok(Reply::OK)
}

/// `LREM key count element`.
fn lrem(draft: &mut Draft, words: Words) -> Replied {
    let count = integer(words[2])?;
    let (key, length) = open_list(draft, words)?;
    let matches_max = or_all(count.unsigned_abs() as usize);

    let mut found = positions(draft, key, words[3], End::of_sign(count), matches_max, length)?;
    if count < 0 {
        found.reverse();
    }
    draft.remove_all(key, &found);
    Ok(number(found.len()))
}

/// `LMOVE source target from to` and `RPOPLPUSH source target`.
fn move_one(draft: &mut Draft, words: Words, from: End, to: End) -> Replied {
    let (source, length) = open_list(draft, words)?;
    let at = from.start(1, length);
    let Reply::Bulk(element) = copy(draft, source, at)? else { return Ok(Reply::Null) };
    let target = open(draft, words[2], ValueKind::List)?;

    draft.splice(source, at..at + 1, &[]);
    let new_at = to.start(0, draft.items(target).len());
    insert(draft, target, ValueKind::List, new_at, &[&element]);
    Ok(Reply::Bulk(element))
}
