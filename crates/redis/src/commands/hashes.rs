//! The commands of hashes. Each works on a [`Draft`], its private view of the keys, and counts its
//! work in the steps of a [budget](crate::budget).
//!
//! A hash is stored as a sequence of items: after `HSET key b 1 a 2` they are `b`, `1`, `a`, `2`. A
//! small hash keeps its fields in the order in which they were added, and is read from the front.
//! With more than [`SMALL_MAX`] fields it becomes large: it is sorted by name, for binary search.

use tollkeeper_engine::store::ValueKind;

use crate::draft::{Draft, KeyId};
use crate::number_text::Decimal;
use crate::reply::Reply;

use super::Access::{Count, Read, Write};
use super::arguments::{NO_FLOAT, integer, wrong_number};
use super::long_double::LongDouble;
use super::strings::OVERFLOW;
use super::values::{
    Checked, LOOKUP_STEPS, ReplySize, SMALL_MAX, bulk, copy_range, insert, number, open,
    scan_steps, search_steps, spend,
};
use super::{Command, ONE_KEY, Replied, Words, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("hget", 3, ONE_KEY, Read, hget),
    row("hmget", at_least(3), ONE_KEY, Read, hmget),
    row("hexists", 3, ONE_KEY, Read, hexists),
    row("hstrlen", 3, ONE_KEY, Read, hstrlen),
    row("hlen", 2, ONE_KEY, Read, hlen),
    row("hgetall", 2, ONE_KEY, Read, hgetall),
    row("hkeys", 2, ONE_KEY, Read, |draft, words| list_column(draft, words, Column::Names)),
    row("hvals", 2, ONE_KEY, Read, |draft, words| list_column(draft, words, Column::Values)),
    row("hset", at_least(4), ONE_KEY, Write, hset),
    row("hmset", at_least(4), ONE_KEY, Write, |draft, words| hset(draft, words).map(|_| Reply::OK)),
    row("hsetnx", 4, ONE_KEY, Write, hsetnx),
    row("hdel", at_least(3), ONE_KEY, Write, hdel),
    // `Count` writes too. In addition, metrics take the command for a request that a limiter
    // counts.
    row("hincrby", 4, ONE_KEY, Count, hincrby),
    row("hincrbyfloat", 4, ONE_KEY, Count, hincrbyfloat),
];

/// Which of the two items of each field is meant.
#[derive(Clone, Copy)]
enum Column {
    Names = 0,
    Values = 1,
}

/// A field of an open hash.
struct Field<'a> {
    key: KeyId,
    name: &'a [u8],
    /// The index of the item with its name. If the field is missing, where to insert that item.
    at: usize,
    exists: bool,
}

impl<'a> Field<'a> {
    /// The field that a command names after its key.
    fn of(draft: &mut Draft, words: Words<'a>) -> Checked<Self> {
        let key = open(draft, words[1], ValueKind::Hash)?;
        Self::find(draft, key, words[2])
    }

    fn find(draft: &mut Draft, key: KeyId, name: &'a [u8]) -> Checked<Self> {
        if draft.kind(key) == Some(ValueKind::LargeHash) {
            Self::search(draft, key, name)
        } else {
            Self::scan(draft, key, name)
        }
    }

    /// Reads the names of a small hash in turn. A new field belongs at its end.
    fn scan(draft: &mut Draft, key: KeyId, name: &'a [u8]) -> Checked<Self> {
        let items = draft.items(key);
        let fields = items.len() / 2;
        let found = items.range(0..2 * fields).step_by(2).position(|field| field == name);
        let at = 2 * found.unwrap_or(fields);

        spend(draft, LOOKUP_STEPS + scan_steps(draft, key, at, name))?;
        Ok(Self { key, name, at, exists: found.is_some() })
    }

    /// A binary search among the sorted names of a large hash.
    fn search(draft: &mut Draft, key: KeyId, name: &'a [u8]) -> Checked<Self> {
        let items = draft.items(key);
        let mut start = 0;
        let mut end = items.len() / 2;
        while start < end {
            let middle = start.midpoint(end);
            if items.get(2 * middle) < Some(name) {
                start = middle + 1;
            } else {
                end = middle;
            }
        }

        let exists = items.get(2 * start) == Some(name);
        spend(draft, search_steps(items.len(), name))?;
        Ok(Self { key, name, at: 2 * start, exists })
    }

    /// The index of the item with its value, if the field exists.
    fn value_at(&self) -> Option<usize> {
        self.exists.then_some(self.at + 1)
    }

    fn value<'d>(&self, draft: &'d Draft) -> Option<&'d [u8]> {
        draft.items(self.key).get(self.value_at()?)
    }

    /// Copies its value for a reply, and counts that in `size`. A missing field gives null.
    fn copy_value(&self, draft: &mut Draft, size: &mut ReplySize) -> Checked<Reply> {
        match self.value_at() {
            Some(at) => size.copy(draft, self.key, at),
            None => size.add_elements(draft, 1).map(|()| Reply::Null),
        }
    }

    fn set(&self, draft: &mut Draft, value: &[u8]) {
        let Self { key, name, at, exists } = *self;
        if exists {
            return draft.splice(key, at + 1..at + 2, &[value]);
        }

        insert(draft, key, ValueKind::Hash, at, &[name, value]);
        if draft.kind(key) == Some(ValueKind::Hash) && draft.items(key).len() > 2 * SMALL_MAX {
            make_large(draft, key);
        }
    }
}

/// The number of fields. Commands add and remove items in pairs, so only a malformed value ends
/// with a name that has no value. That name does not count.
fn field_count(draft: &Draft, key: KeyId) -> usize {
    draft.items(key).len() / 2
}

/// Sorts the fields of a hash that has outgrown the small form.
fn make_large(draft: &mut Draft, key: KeyId) {
    let old = draft.items(key).clone();
    let mut items: Vec<_> = old.range(0..old.len()).collect();
    let (fields, _) = items.as_chunks_mut::<2>();
    fields.sort_unstable();

    draft.splice(key, 0..old.len(), &items);
    draft.set_kind(key, ValueKind::LargeHash);
}

/// `HGET key field`.
fn hget(draft: &mut Draft, words: Words) -> Replied {
    let field = Field::of(draft, words)?;
    Ok(field.copy_value(draft, &mut ReplySize::default())?)
}

/// `HMGET key field...`.
fn hmget(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Hash)?;
    let mut size = ReplySize::default();
    let mut values = Vec::with_capacity(words.len() - 2);
    for name in &words[2..] {
        let field = Field::find(draft, key, name)?;
        values.push(field.copy_value(draft, &mut size)?);
    }
    Ok(Reply::Array(values))
}

/// `HEXISTS key field`.
fn hexists(draft: &mut Draft, words: Words) -> Replied {
    Ok(number(Field::of(draft, words)?.exists))
}

/// `HSTRLEN key field`.
fn hstrlen(draft: &mut Draft, words: Words) -> Replied {
    Ok(number(Field::of(draft, words)?.value(draft).map_or(0, <[u8]>::len)))
}

/// `HLEN key`.
fn hlen(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Hash)?;
    Ok(number(field_count(draft, key)))
}

/// `HGETALL key`.
fn hgetall(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Hash)?;
    Ok(Reply::Map(copy_range(draft, key, 0..2 * field_count(draft, key))?))
}

/// `HKEYS key` and `HVALS key`.
fn list_column(draft: &mut Draft, words: Words, column: Column) -> Replied {
    let key = open(draft, words[1], ValueKind::Hash)?;
    let mut size = ReplySize::default();
    let range = column as usize..2 * field_count(draft, key);
    size.add_elements(draft, range.end / 2)?;
    let bytes = draft.items(key).range(range.clone()).step_by(2).map(<[u8]>::len).sum();
    size.add_bytes(draft, bytes)?;

    Ok(Reply::Array(draft.items(key).range(range).step_by(2).map(bulk).collect()))
}

/// `HSET key field value [field value...]`.
fn hset(draft: &mut Draft, words: Words) -> Replied {
    let (pairs, []) = words[2..].as_chunks() else { return Err(wrong_number(words)) };
    let key = open(draft, words[1], ValueKind::Hash)?;

    let mut added = 0;
    for &[name, value] in pairs {
        let field = Field::find(draft, key, name)?;
        field.set(draft, value);
        added += usize::from(!field.exists);
    }
    Ok(number(added))
}

/// `HSETNX key field value`.
fn hsetnx(draft: &mut Draft, words: Words) -> Replied {
    let field = Field::of(draft, words)?;
    if !field.exists {
        field.set(draft, words[3]);
    }
    Ok(number(!field.exists))
}

/// `HDEL key field...`.
fn hdel(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::Hash)?;
    let mut deleted = 0_usize;
    for name in &words[2..] {
        if let Field { at, exists: true, .. } = Field::find(draft, key, name)? {
            draft.splice(key, at..at + 2, &[]);
            deleted += 1;
        }
    }
    Ok(number(deleted))
}

/// `HINCRBY key field increment`.
fn hincrby(draft: &mut Draft, words: Words) -> Replied {
    let increment = integer(words[3])?;
    let field = Field::of(draft, words)?;
    let old = field.value(draft).map_or(Ok(0), integer);
    let old = old.or(Err("ERR hash value is not an integer"))?;
    let sum = old.checked_add(increment).ok_or(OVERFLOW)?;

    field.set(draft, &Decimal::of(sum));
    Ok(Reply::Integer(sum))
}

/// `HINCRBYFLOAT key field increment`.
fn hincrbyfloat(draft: &mut Draft, words: Words) -> Replied {
    spend(draft, LongDouble::parse_steps(words[3]))?;
    let increment = LongDouble::parse(words[3]).ok_or(NO_FLOAT)?;
    if increment.is_infinite() {
        return Err("ERR value is NaN or Infinity".into());
    }

    let field = Field::of(draft, words)?;
    spend(draft, field.value(draft).map_or(0, LongDouble::parse_steps))?;
    let old = field.value(draft).map_or(Some(LongDouble::ZERO), LongDouble::parse);
    let sum = old.ok_or("ERR hash value is not a float")?.add_as_text(increment, draft)?;

    field.set(draft, sum.as_bytes());
    Ok(Reply::Bulk(sum.into_bytes()))
}
