//! List commands. A list's items are its elements, from left to right.

use tollkeeper_engine::store::ValueKind;

use crate::reply::Reply;
use crate::staged_writes::{KeyId, StagedWrites};

use super::KeyAccess::{CountRequest, Read, Write};
use super::arguments::{Keyword, Ranks, SYNTAX, arity_error, integer, non_negative, pop_count};
use super::values::{
    NO_KEY_ERROR, RedisResult, ReplySize, copy, copy_range, insert, number, open, scan_steps, spend,
};
use super::{Args, Command, CommandResult, ONE_KEY, TWO_KEYS, at_least, row};

use End::{Left, Right};

pub(super) const COMMANDS: &[Command] = &[
    row("llen", 2, ONE_KEY, Read, llen),
    row("lindex", 3, ONE_KEY, Read, lindex),
    row("lrange", 4, ONE_KEY, Read, lrange),
    row("lpos", at_least(3), ONE_KEY, Read, lpos),
    row("lpush", at_least(3), ONE_KEY, CountRequest, |staged, words| push(staged, words, Left)),
    row("rpush", at_least(3), ONE_KEY, CountRequest, |staged, words| push(staged, words, Right)),
    row("lpushx", at_least(3), ONE_KEY, CountRequest, |staged, words| {
        push_if_exists(staged, words, Left)
    }),
    row("rpushx", at_least(3), ONE_KEY, CountRequest, |staged, words| {
        push_if_exists(staged, words, Right)
    }),
    row("lpop", at_least(2), ONE_KEY, Write, |staged, words| pop(staged, words, Left)),
    row("rpop", at_least(2), ONE_KEY, Write, |staged, words| pop(staged, words, Right)),
    row("lset", 4, ONE_KEY, Write, lset),
    row("linsert", 5, ONE_KEY, Write, linsert),
    row("ltrim", 4, ONE_KEY, Write, ltrim),
    row("lrem", 4, ONE_KEY, Write, lrem),
    row("rpoplpush", 3, TWO_KEYS, Write, |staged, words| lmove(staged, words, Right, Left)),
    row("lmove", 5, TWO_KEYS, Write, |staged, words| {
        lmove(staged, words, End::parse(words[3])?, End::parse(words[4])?)
    }),
];

/// How many elements a search reads between two budget checks.
const SEARCH_BLOCK: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Left,
    Right,
}

impl End {
    fn parse(word: &[u8]) -> RedisResult<Self> {
        match &*Keyword::new(word) {
            b"left" => Ok(Left),
            b"right" => Ok(Right),
            _ => Err(SYNTAX),
        }
    }

    /// Returns the end that a search starts from: the right for a negative count or rank.
    fn from_sign(count: i64) -> Self {
        if count < 0 { Right } else { Left }
    }

    /// Returns the first index of the `count` elements at this end of a list.
    fn start(self, count: usize, length: usize) -> usize {
        if self == Left { 0 } else { length.saturating_sub(count) }
    }
}

/// Opens the list `words[1]`, and returns it with its length.
fn open_list(staged: &mut StagedWrites, words: Args) -> RedisResult<(KeyId, usize)> {
    let key = open(staged, words[1], ValueKind::List)?;
    Ok((key, staged.items(key).len()))
}

/// Returns the indexes of up to `matches_max` elements that equal `word`, in search order. Reads at
/// most `read_max` elements, starting at `end`.
fn positions(
    staged: &mut StagedWrites,
    key: KeyId,
    word: &[u8],
    end: End,
    matches_max: usize,
    read_max: usize,
) -> RedisResult<Vec<usize>> {
    let length = staged.items(key).len();
    let mut found = Vec::new();
    let read_max = read_max.min(length);

    for read in (0..read_max).step_by(SEARCH_BLOCK) {
        let count = SEARCH_BLOCK.min(read_max - read);
        let before = found.len();
        let start = if end == Left { read } else { length - read - count };
        spend(staged, scan_steps(staged, key, count, word))?;

        let block = (start..).zip(staged.items(key).range(start..start + count));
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

fn zero_as_unlimited(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

/// Parses an index, which may be negative. Returns `None` if the index is out of range.
fn index(word: &[u8], length: usize) -> RedisResult<Option<usize>> {
    Ok(Ranks::parse(word, word)?.to_range(length).next())
}

fn llen(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let (_, length) = open_list(staged, words)?;
    Ok(number(length))
}

fn lindex(staged: &mut StagedWrites, words: Args) -> CommandResult {
    match open_list(staged, words)? {
        (_, 0) => Ok(Reply::Null),
        (key, length) => Ok(copy(staged, key, index(words[2], length)?.unwrap_or(length))?),
    }
}

fn lrange(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let ranks = Ranks::parse(words[2], words[3])?;
    let (key, length) = open_list(staged, words)?;
    Ok(Reply::Array(copy_range(staged, key, ranks.to_range(length))?))
}

fn lpos(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let mut rank = 1;
    let mut count = None;
    let mut read_max = 0;
    for option in words[3..].chunks(2) {
        let &[name, value] = option else { return Err(SYNTAX.into()) };
        match &*Keyword::new(name) {
            b"rank" if value == b"0" => {
                return Err("ERR RANK can't be zero: use 1 to start from the first match, 2 from \
                            the second ... or use negative to start from the end of the list"
                    .into());
            }
            b"rank" => rank = integer(value)?,
            b"count" => count = Some(non_negative(value).ok_or("ERR COUNT can't be negative")?),
            b"maxlen" => read_max = non_negative(value).ok_or("ERR MAXLEN can't be negative")?,
            _ => return Err(SYNTAX.into()),
        }
    }

    let (key, _) = open_list(staged, words)?;
    let skipped = rank.unsigned_abs() as usize - 1;
    let matches_max = count.map_or(1, zero_as_unlimited).saturating_add(skipped);
    let found = positions(
        staged,
        key,
        words[2],
        End::from_sign(rank),
        matches_max,
        zero_as_unlimited(read_max),
    )?;

    let mut found = found.into_iter().skip(skipped).map(number);
    ReplySize::default().add_elements(staged, found.len())?;
    Ok(match count {
        Some(_) => Reply::Array(found.collect()),
        None => found.next().unwrap_or(Reply::Null),
    })
}

fn push(staged: &mut StagedWrites, words: Args, end: End) -> CommandResult {
    let (key, length) = open_list(staged, words)?;
    let elements = &words[2..];

    if end == Left && elements.len() > 1 {
        // `LPUSH` prepends each element in turn.
        let reversed: Vec<_> = elements.iter().rev().copied().collect();
        insert(staged, key, ValueKind::List, 0, &reversed);
    } else {
        insert(staged, key, ValueKind::List, end.start(0, length), elements);
    }
    Ok(number(length + elements.len()))
}

fn push_if_exists(staged: &mut StagedWrites, words: Args, end: End) -> CommandResult {
    match open_list(staged, words)? {
        (_, 0) => Ok(Reply::Integer(0)),
        _ => push(staged, words, end),
    }
}

fn pop(staged: &mut StagedWrites, words: Args, end: End) -> CommandResult {
    if words.len() > 3 {
        return Err(arity_error(words));
    }

    let requested = pop_count(words)?;
    let (key, length) = open_list(staged, words)?;
    let count = requested.unwrap_or(1).min(length);
    let start = end.start(count, length);

    let reply = match requested {
        None => copy(staged, key, start)?,
        Some(_) if length == 0 => Reply::NullArray,
        Some(_) => {
            let mut popped = copy_range(staged, key, start..start + count)?;
            if end == Right {
                popped.reverse();
            }
            Reply::Array(popped)
        }
    };

    staged.splice(key, start..start + count, &[]);
    Ok(reply)
}

fn lset(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let (key, length @ 1..) = open_list(staged, words)? else { return Err(NO_KEY_ERROR.into()) };
    let at = index(words[2], length)?.ok_or("ERR index out of range")?;
    staged.splice(key, at..at + 1, &words[3..]);
    Ok(Reply::OK)
}

fn linsert(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let offset = match &*Keyword::new(words[2]) {
        b"before" => 0,
        b"after" => 1,
        _ => return Err(SYNTAX.into()),
    };

    let (key, length @ 1..) = open_list(staged, words)? else { return Ok(Reply::Integer(0)) };
    let [pivot] = positions(staged, key, words[3], Left, 1, length)?[..] else {
        return Ok(Reply::Integer(-1));
    };
    let at = pivot + offset;
    staged.splice(key, at..at, &words[4..]);
    Ok(number(length + 1))
}

fn ltrim(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let ranks = Ranks::parse(words[2], words[3])?;
    let (key, length) = open_list(staged, words)?;
    let remaining = ranks.to_range(length);

    // Mark the key as modified for `WATCH`, even if nothing is removed.
    staged.set_kind(key, ValueKind::List);
    staged.splice(key, remaining.end..length, &[]);
    staged.splice(key, 0..remaining.start, &[]);
    Ok(Reply::OK)
}

fn lrem(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let count = integer(words[2])?;
    let (key, length) = open_list(staged, words)?;
    let matches_max = zero_as_unlimited(count.unsigned_abs() as usize);

    let mut found = positions(staged, key, words[3], End::from_sign(count), matches_max, length)?;
    if count < 0 {
        found.reverse();
    }
    staged.remove_all(key, &found);
    Ok(number(found.len()))
}

fn lmove(staged: &mut StagedWrites, words: Args, from: End, to: End) -> CommandResult {
    let (source, length) = open_list(staged, words)?;
    let at = from.start(1, length);
    let Reply::Bulk(element) = copy(staged, source, at)? else { return Ok(Reply::Null) };
    let target = open(staged, words[2], ValueKind::List)?;

    staged.splice(source, at..at + 1, &[]);
    let new_at = to.start(0, staged.items(target).len());
    insert(staged, target, ValueKind::List, new_at, &[&element]);
    Ok(Reply::Bulk(element))
}
