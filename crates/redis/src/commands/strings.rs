//! String commands, including counters. A string is a single item, and numbers are stored as text.

use std::borrow::Cow;

use tollkeeper_engine::store::{Value, ValueKind, millis};

use crate::number_text::Decimal;
use crate::reply::Reply;
use crate::staged_writes::{KeyId, StagedWrites};

use super::KeyAccess::{CountRequest, Read, Write};
use super::arguments::{
    ExpiryFormat, Keyword, NOT_A_FLOAT, Ranks, SYNTAX, arity_error, integer, invalid_expiry,
};
use super::long_double::LongDouble;
use super::values::{
    RedisResult, ReplySize, bulk, check_budget, copy, number, open, replace, spend,
};
use super::{ALL_KEYS, Args, Command, CommandResult, KEYS_WITH_VALUES, ONE_KEY, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("get", 2, ONE_KEY, Read, get),
    row("mget", at_least(2), ALL_KEYS, Read, mget),
    row("strlen", 2, ONE_KEY, Read, strlen),
    row("getrange", 4, ONE_KEY, Read, getrange),
    row("substr", 4, ONE_KEY, Read, getrange),
    row("getex", at_least(2), ONE_KEY, Write, getex),
    row("getdel", 2, ONE_KEY, Write, getdel),
    row("getset", 3, ONE_KEY, Write, getset),
    row("set", at_least(3), ONE_KEY, Write, set),
    row("setnx", 3, ONE_KEY, Write, msetnx),
    row("setex", 4, ONE_KEY, Write, |staged, words| setex(staged, words, ExpiryFormat::Seconds)),
    row("psetex", 4, ONE_KEY, Write, |staged, words| setex(staged, words, ExpiryFormat::Millis)),
    row("mset", at_least(3), KEYS_WITH_VALUES, Write, mset),
    row("msetnx", at_least(3), KEYS_WITH_VALUES, Write, msetnx),
    row("append", 3, ONE_KEY, Write, append),
    row("setrange", 4, ONE_KEY, Write, setrange),
    row("incr", 2, ONE_KEY, CountRequest, |staged, words| add(staged, words[1], 1)),
    row("decr", 2, ONE_KEY, CountRequest, |staged, words| add(staged, words[1], -1)),
    row("incrby", 3, ONE_KEY, CountRequest, |staged, words| {
        add(staged, words[1], integer(words[2])?)
    }),
    row("decrby", 3, ONE_KEY, CountRequest, decrby),
    row("incrbyfloat", 3, ONE_KEY, CountRequest, incrbyfloat),
];

pub(super) const OVERFLOW: &str = "ERR increment or decrement would overflow";

/// The maximum string length in Redis. The store's maximum is lower, but beyond this length the
/// error matches that of Redis.
const REDIS_BYTES_MAX: usize = 512 << 20;

/// The expiry option of `SET`, `GETEX` or `INCREX`.
#[derive(Clone, Copy, Default)]
pub(super) enum Expiry<'a> {
    #[default]
    Unspecified,
    Keep,
    Remove,
    /// The time stays unparsed, so that errors are reported in the same order as in Redis.
    Set(ExpiryFormat, &'a [u8]),
}

impl Expiry<'_> {
    /// Returns the expiry in Unix milliseconds, or `None` if the option has no time.
    pub(super) fn expires_at(
        self,
        staged: &StagedWrites,
        words: Args,
    ) -> Result<Option<i64>, Cow<'static, str>> {
        let Self::Set(form, time) = self else { return Ok(None) };
        let time = Some(integer(time)?).filter(|time| *time > 0);
        let at = time.and_then(|time| form.unix_millis(time, staged.millis()));
        at.map(Some).ok_or_else(|| invalid_expiry(words))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Exists,
    Missing,
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options<'a> {
    condition: Option<Condition>,
    returns_old: bool,
    expiry: Expiry<'a>,
}

impl<'a> Options<'a> {
    fn parse(words: Args<'a>) -> RedisResult<Self> {
        let mut options = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut time = |form| words.next().map(|time| Expiry::Set(form, time)).ok_or(SYNTAX);
            match &*Keyword::new(word) {
                b"nx" if options.condition != Some(Condition::Exists) => {
                    options.condition = Some(Condition::Missing)
                }
                b"xx" if options.condition != Some(Condition::Missing) => {
                    options.condition = Some(Condition::Exists)
                }
                b"get" => options.returns_old = true,
                b"keepttl" => options.set_expiry(Expiry::Keep)?,
                b"persist" => options.set_expiry(Expiry::Remove)?,
                b"ex" => options.set_expiry(time(ExpiryFormat::Seconds)?)?,
                b"px" => options.set_expiry(time(ExpiryFormat::Millis)?)?,
                b"exat" => options.set_expiry(time(ExpiryFormat::UnixSeconds)?)?,
                b"pxat" => options.set_expiry(time(ExpiryFormat::UnixMillis)?)?,
                _ => return Err(SYNTAX),
            }
        }
        Ok(options)
    }

    /// Records an expiry option. An option may be repeated, but different options conflict.
    fn set_expiry(&mut self, expiry: Expiry<'a>) -> RedisResult {
        match (core::mem::replace(&mut self.expiry, expiry), expiry) {
            (Expiry::Unspecified, _) | (Expiry::Keep, Expiry::Keep) => Ok(()),
            (Expiry::Remove, Expiry::Remove) => Ok(()),
            (Expiry::Set(one, _), Expiry::Set(other, _)) if one == other => Ok(()),
            _ => Err(SYNTAX),
        }
    }
}

fn text<'a>(staged: &'a StagedWrites, key: KeyId) -> &'a [u8] {
    staged.items(key).get(0).unwrap_or_default()
}

/// Writes a string, and keeps the expiry of an existing string.
pub(super) fn update(staged: &mut StagedWrites, key: KeyId, text: &[u8]) {
    match staged.kind(key) {
        Some(ValueKind::String) => staged.splice(key, 0..usize::MAX, &[text]),
        _ => replace(staged, key, ValueKind::String, &[text]),
    }
}

fn get(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::String)?;
    Ok(copy(staged, key, 0)?)
}

fn mget(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let mut size = ReplySize::default();
    let mut texts = Vec::with_capacity(words.len() - 1);
    for name in &words[1..] {
        texts.push(match open(staged, name, ValueKind::String) {
            Ok(key) => size.copy(staged, key, 0)?,
            Err(_) => size.add_elements(staged, 1).map(|()| Reply::Null)?,
        });
    }
    Ok(Reply::Array(texts))
}

fn strlen(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::String)?;
    Ok(number(text(staged, key).len()))
}

fn getrange(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let Ranks { first, last } = Ranks::parse(words[2], words[3])?;
    let key = open(staged, words[1], ValueKind::String)?;
    let length = text(staged, key).len();

    // Unlike in list commands, an end before the start of the string means the first byte.
    let range = if first < 0 && first > last {
        0..0
    } else {
        Ranks { first, last: last.max(-(length as i64)) }.to_range(length)
    };
    ReplySize::default().add(staged, 1, range.len())?;
    Ok(bulk(&text(staged, key)[range]))
}

fn getex(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let options = Options::parse(&words[2..])?;
    let has_set_only_option = options.condition.is_some()
        || options.returns_old
        || matches!(options.expiry, Expiry::Keep);
    if has_set_only_option {
        return Err(SYNTAX.into());
    }

    let key = open(staged, words[1], ValueKind::String)?;
    if staged.kind(key).is_none() {
        return Ok(Reply::Null);
    }

    let at = options.expiry.expires_at(staged, words)?;
    let reply = copy(staged, key, 0)?;
    let removes_expiry =
        matches!(options.expiry, Expiry::Remove) && staged.expires_at(key).is_some();
    if at.is_some() || removes_expiry {
        staged.set_expiry(key, at);
    }
    Ok(reply)
}

fn getdel(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::String)?;
    let reply = copy(staged, key, 0)?;
    staged.put(key, None);
    Ok(reply)
}

fn getset(staged: &mut StagedWrites, words: Args) -> CommandResult {
    set_with(staged, words, words[2], &Options { returns_old: true, ..Options::default() })
}

fn set(staged: &mut StagedWrites, words: Args) -> CommandResult {
    match Options::parse(&words[3..])? {
        Options { expiry: Expiry::Remove, .. } => Err(SYNTAX.into()),
        options => set_with(staged, words, words[2], &options),
    }
}

fn setex(staged: &mut StagedWrites, words: Args, form: ExpiryFormat) -> CommandResult {
    let options = Options { expiry: Expiry::Set(form, words[2]), ..Options::default() };
    set_with(staged, words, words[3], &options)
}

fn set_with(
    staged: &mut StagedWrites,
    words: Args,
    text: &[u8],
    options: &Options,
) -> CommandResult {
    let at = options.expiry.expires_at(staged, words)?;
    let (key, old) = if options.returns_old {
        let key = open(staged, words[1], ValueKind::String)?;
        (key, Some(copy(staged, key, 0)?))
    } else {
        (staged.open(words[1]), None)
    };
    let may_write = match options.condition {
        None => true,
        Some(Condition::Exists) => staged.kind(key).is_some(),
        Some(Condition::Missing) => staged.kind(key).is_none(),
    };
    if !may_write {
        return Ok(old.unwrap_or(Reply::Null));
    }

    let keeps_expiry = matches!(options.expiry, Expiry::Keep);
    let at = if keeps_expiry { staged.expires_at(key) } else { at };
    replace(staged, key, ValueKind::String, &[text]);
    // `set_expiry` would delete the key, but Redis keeps it during the current millisecond.
    if at == Some(staged.millis()) {
        let expires_at = millis(staged.now.time);
        staged.put(key, staged.value(key).map(|value| Value { expires_at, ..value.clone() }));
    } else if at.is_some() {
        staged.set_expiry(key, at);
    }
    Ok(old.unwrap_or(Reply::OK))
}

fn mset(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let (pairs, []) = words[1..].as_chunks() else { return Err(arity_error(words)) };
    for &[name, text] in pairs {
        let key = staged.open(name);
        replace(staged, key, ValueKind::String, &[text]);
        check_budget(staged)?;
    }
    Ok(Reply::OK)
}

fn msetnx(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let (pairs, []) = words[1..].as_chunks() else { return Err(arity_error(words)) };
    for &[name, _] in pairs {
        let key = staged.open(name);
        check_budget(staged)?;
        if staged.kind(key).is_some() {
            return Ok(number(false));
        }
    }
    mset(staged, words)?;
    Ok(number(true))
}

fn append(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::String)?;
    overwrite(staged, key, text(staged, key).len(), words[2])
}

fn setrange(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let start = usize::try_from(integer(words[2])?).or(Err("ERR offset is out of range"))?;
    let key = open(staged, words[1], ValueKind::String)?;
    match words[3] {
        [] => Ok(number(text(staged, key).len())),
        part => overwrite(staged, key, start, part),
    }
}

/// Writes `part` at offset `start`, padding with zero bytes, and replies with the new length.
fn overwrite(staged: &mut StagedWrites, key: KeyId, start: usize, part: &[u8]) -> CommandResult {
    let end = start.saturating_add(part.len());
    if end > REDIS_BYTES_MAX {
        return Err("ERR string exceeds maximum allowed size (proto-max-bulk-len)".into());
    }

    let length = end.max(text(staged, key).len());
    ReplySize::default().add(staged, 1, length)?;

    let mut new = Vec::with_capacity(length);
    new.extend_from_slice(text(staged, key));
    new.resize(length, 0);
    new[start..end].copy_from_slice(part);
    update(staged, key, &new);
    Ok(number(length))
}

fn decrby(staged: &mut StagedWrites, words: Args) -> CommandResult {
    add(staged, words[1], integer(words[2])?.checked_neg().ok_or("ERR decrement would overflow")?)
}

fn add(staged: &mut StagedWrites, name: &[u8], increment: i64) -> CommandResult {
    let key = open(staged, name, ValueKind::String)?;
    let old = staged.items(key).get(0).map_or(Ok(0), integer)?;
    let sum = old.checked_add(increment).ok_or(OVERFLOW)?;
    update(staged, key, &Decimal::new(sum));
    Ok(Reply::Integer(sum))
}

fn incrbyfloat(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = open(staged, words[1], ValueKind::String)?;
    spend(staged, LongDouble::parse_steps(text(staged, key)) + LongDouble::parse_steps(words[2]))?;
    let old = staged.items(key).get(0).map_or(Some(LongDouble::ZERO), LongDouble::parse);
    let (old, increment) = old.zip(LongDouble::parse(words[2])).ok_or(NOT_A_FLOAT)?;

    let sum = old.add_as_text(increment, staged)?;
    update(staged, key, sum.as_bytes());
    Ok(Reply::Bulk(sum.into_bytes()))
}
