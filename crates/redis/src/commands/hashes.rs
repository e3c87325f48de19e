//! Hash commands.
//!
//! A hash's items alternate between field names and values: after `HSET key b 1 a 2` they are `b`,
//! `1`, `a`, `2`. A small hash keeps insertion order, and is searched linearly. Above `SMALL_MAX`
//! fields it becomes a `LargeHash`, which is sorted by name for binary search.

use tollkeeper_engine::store::ValueKind;

use crate::number_text::Decimal;
use crate::reply::Reply;
use crate::staged_writes::{KeyId, StagedWrites};

use super::KeyAccess::{CountRequest, Read, Write};
use super::arguments::{NOT_A_FLOAT, arity_error, integer};
use super::long_double::LongDouble;
use super::strings::OVERFLOW;
use super::values::{
    LOOKUP_STEPS, RedisResult, ReplySize, SMALL_MAX, bulk, copy_range, insert, number, open,
    scan_steps, search_steps, spend,
};
use super::{Args, Command, CommandResult, ONE_KEY, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("hget", 3, ONE_KEY, Read, hget),
    row("hmget", at_least(3), ONE_KEY, Read, hmget),
    row("hexists", 3, ONE_KEY, Read, hexists),
    row("hstrlen", 3, ONE_KEY, Read, hstrlen),
    row("hlen", 2, ONE_KEY, Read, hlen),
    row("hgetall", 2, ONE_KEY, Read, hgetall),
    row("hkeys", 2, ONE_KEY, Read, |staged, words| list_column(staged, words, Column::Names)),
    row("hvals", 2, ONE_KEY, Read, |staged, words| list_column(staged, words, Column::Values)),
    row("hset", at_least(4), ONE_KEY, Write, hset),
    row("hmset", at_least(4), ONE_KEY, Write, |staged, words| {
        hset(staged, words).map(|_| Reply::OK)
    }),
    row("hsetnx", 4, ONE_KEY, Write, hsetnx),
    row("hdel", at_least(3), ONE_KEY, Write, hdel),
    row("hincrby", 4, ONE_KEY, CountRequest, hincrby),
    row("hincrbyfloat", 4, ONE_KEY, CountRequest, hincrbyfloat),
];

/// One half of each field. The discriminant is the item's offset within the field.
#[derive(Clone, Copy)]
enum Column {
    Names = 0,
    Values = 1,
}

/// The result of looking up a field.
struct Field<'a> {
    key: KeyId,
    name: &'a [u8],
    /// The item index of the field's name, or where to insert the field if it does not exist.
    index: usize,
    exists: bool,
}

impl<'a> Field<'a> {
    /// Looks up the field `words[2]` in the hash `words[1]`.
    fn from_args(staged: &mut StagedWrites, words: Args<'a>) -> RedisResult<Self> {
        let key = open(staged, words[1], ValueKind::Hash)?;
        Self::find(staged, key, words[2])
    }

    fn find(staged: &mut StagedWrites, key: KeyId, name: &'a [u8]) -> RedisResult<Self> {
        if staged.kind(key) == Some(ValueKind::LargeHash) {
            Self::search(staged, key, name)
        } else {
            Self::scan(staged, key, name)
        }
    }

    fn scan(staged: &mut StagedWrites, key: KeyId, name: &'a [u8]) -> RedisResult<Self> {
        let items = staged.items(key);
        let fields = items.len() / 2;
        let found = items.range(0..2 * fields).step_by(2).position(|field| field == name);
        let index = 2 * found.unwrap_or(fields);

        spend(staged, LOOKUP_STEPS + scan_steps(staged, key, index, name))?;
        Ok(Self { key, name, index, exists: found.is_some() })
    }

    fn search(staged: &mut StagedWrites, key: KeyId, name: &'a [u8]) -> RedisResult<Self> {
        let items = staged.items(key);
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
        spend(staged, search_steps(items.len(), name))?;
        Ok(Self { key, name, index: 2 * start, exists })
    }

    fn value_index(&self) -> Option<usize> {
        self.exists.then_some(self.index + 1)
    }

    fn value<'d>(&self, staged: &'d StagedWrites) -> Option<&'d [u8]> {
        staged.items(self.key).get(self.value_index()?)
    }

    fn copy_value(&self, staged: &mut StagedWrites, size: &mut ReplySize) -> RedisResult<Reply> {
        match self.value_index() {
            Some(at) => size.copy(staged, self.key, at),
            None => size.add_elements(staged, 1).map(|()| Reply::Null),
        }
    }

    fn set(&self, staged: &mut StagedWrites, value: &[u8]) {
        let Self { key, name, index, exists } = *self;
        if exists {
            return staged.splice(key, index + 1..index + 2, &[value]);
        }

        insert(staged, key, ValueKind::Hash, index, &[name, value]);
        if staged.kind(key) == Some(ValueKind::Hash) && staged.items(key).len() > 2 * SMALL_MAX {
            convert_to_large(staged, key);
        }
    }
}

/// Returns the number of fields, ignoring a trailing name without a value in a malformed hash.
fn field_count(staged: &StagedWrites, key: KeyId) -> usize {
    staged.items(key).len() / 2
}

fn convert_to_large(staged: &mut StagedWrites, key: KeyId) {
    let old = staged.items(key).clone();
    let mut items: Vec<_> = old.range(0..old.len()).collect();
    let (fields, _) = items.as_chunks_mut::<2>();
    fields.sort_unstable();

    staged.splice(key, 0..old.len(), &items);
    staged.set_kind(key, ValueKind::LargeHash);
}

fn hget(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let field = Field::from_args(staged, words)?;
    Ok(field.copy_value(staged, &mut ReplySize::default())?)
}

fn hmget(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Hash)?;
    let mut size = ReplySize::default();
    let mut values = Vec::with_capacity(words.len() - 2);
    for name in &words[2..] {
        let field = Field::find(staged, key, name)?;
        values.push(field.copy_value(staged, &mut size)?);
    }
    Ok(Reply::Array(values))
}

fn hexists(staged: &mut StagedWrites, words: Args) -> CommandResult {
    Ok(number(Field::from_args(staged, words)?.exists))
}

fn hstrlen(staged: &mut StagedWrites, words: Args) -> CommandResult {
    Ok(number(Field::from_args(staged, words)?.value(staged).map_or(0, <[u8]>::len)))
}

fn hlen(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Hash)?;
    Ok(number(field_count(staged, key)))
}

fn hgetall(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Hash)?;
    Ok(Reply::Map(copy_range(staged, key, 0..2 * field_count(staged, key))?))
}

fn list_column(staged: &mut StagedWrites, words: Args, column: Column) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Hash)?;
    let mut size = ReplySize::default();
    let range = column as usize..2 * field_count(staged, key);
    size.add_elements(staged, range.end / 2)?;
    let bytes = staged.items(key).range(range.clone()).step_by(2).map(<[u8]>::len).sum();
    size.add_bytes(staged, bytes)?;

    Ok(Reply::Array(staged.items(key).range(range).step_by(2).map(bulk).collect()))
}

fn hset(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let (pairs, []) = words[2..].as_chunks() else { return Err(arity_error(words)) };
    let key = open(staged, words[1], ValueKind::Hash)?;

    let mut added = 0;
    for &[name, value] in pairs {
        let field = Field::find(staged, key, name)?;
        field.set(staged, value);
        added += usize::from(!field.exists);
    }
    Ok(number(added))
}

fn hsetnx(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let field = Field::from_args(staged, words)?;
    if !field.exists {
        field.set(staged, words[3]);
    }
    Ok(number(!field.exists))
}

fn hdel(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::Hash)?;
    let mut deleted = 0_usize;
    for name in &words[2..] {
        if let Field { index, exists: true, .. } = Field::find(staged, key, name)? {
            staged.splice(key, index..index + 2, &[]);
            deleted += 1;
        }
    }
    Ok(number(deleted))
}

fn hincrby(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let increment = integer(words[3])?;
    let field = Field::from_args(staged, words)?;
    let old = field.value(staged).map_or(Ok(0), integer);
    let old = old.or(Err("ERR hash value is not an integer"))?;
    let sum = old.checked_add(increment).ok_or(OVERFLOW)?;

    field.set(staged, &Decimal::new(sum));
    Ok(Reply::Integer(sum))
}

fn hincrbyfloat(staged: &mut StagedWrites, words: Args) -> CommandResult {
    spend(staged, LongDouble::parse_steps(words[3]))?;
    let increment = LongDouble::parse(words[3]).ok_or(NOT_A_FLOAT)?;
    if increment.is_infinite() {
        return Err("ERR value is NaN or Infinity".into());
    }

    let field = Field::from_args(staged, words)?;
    spend(staged, field.value(staged).map_or(0, LongDouble::parse_steps))?;
    let old = field.value(staged).map_or(Some(LongDouble::ZERO), LongDouble::parse);
    let sum = old.ok_or("ERR hash value is not a float")?.add_as_text(increment, staged)?;

    field.set(staged, sum.as_bytes());
    Ok(Reply::Bulk(sum.into_bytes()))
}
