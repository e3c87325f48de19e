//! The commands of strings and of the numbers in them.

use std::borrow::Cow;

use tollkeeper_engine::store::{Value, ValueKind, millis};

use crate::draft::{Draft, KeyId};
use crate::number_text::Decimal;
use crate::reply::Reply;

use super::Access::{Count, Read, Write};
use super::arguments::{
    Keyword, NO_FLOAT, Ranks, SYNTAX, TimeForm, integer, invalid_expiry, wrong_number,
};
use super::long_double::LongDouble;
use super::values::{Checked, ReplySize, bulk, check_budget, copy, number, open, replace, spend};
use super::{ALL_KEYS, Command, KEYS_WITH_VALUES, ONE_KEY, Replied, Words, at_least, row};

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
    row("setex", 4, ONE_KEY, Write, |draft, words| setex(draft, words, TimeForm::Seconds)),
    row("psetex", 4, ONE_KEY, Write, |draft, words| setex(draft, words, TimeForm::Millis)),
    row("mset", at_least(3), KEYS_WITH_VALUES, Write, mset),
    row("msetnx", at_least(3), KEYS_WITH_VALUES, Write, msetnx),
    row("append", 3, ONE_KEY, Write, append),
    row("setrange", 4, ONE_KEY, Write, setrange),
    row("incr", 2, ONE_KEY, Count, |draft, words| add(draft, words[1], 1)),
    row("decr", 2, ONE_KEY, Count, |draft, words| add(draft, words[1], -1)),
    row("incrby", 3, ONE_KEY, Count, |draft, words| add(draft, words[1], integer(words[2])?)),
    row("decrby", 3, ONE_KEY, Count, decrby),
    row("incrbyfloat", 3, ONE_KEY, Count, incrbyfloat),
];

pub(super) const OVERFLOW: &str = "ERR increment or decrement would overflow";

/// The most bytes of a string in Redis. Ours are shorter, but beyond this the error is the same.
const REDIS_BYTES_MAX: usize = 512 << 20;

/// What `SET`, `GETEX` or `INCREX` does with the expiry.
#[derive(Clone, Copy, Default)]
pub(super) enum Expiry<'a> {
    #[default]
    Unnamed,
    Keep,
    Remove,
    Set(TimeForm, &'a [u8]),
}

impl Expiry<'_> {
    /// Its Unix time in milliseconds, if it has one.
    pub(super) fn expires_at(
        self,
        draft: &Draft,
        words: Words,
    ) -> Result<Option<i64>, Cow<'static, str>> {
        let Self::Set(form, time) = self else { return Ok(None) };
        let time = Some(integer(time)?).filter(|time| *time > 0);
        let at = time.and_then(|time| form.unix_millis(time, draft.millis()));
        at.map(Some).ok_or_else(|| invalid_expiry(words))
    }
}

/// What must be true of a key for `SET` to write it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    /// `XX`.
    Exists,
    /// `NX`.
    Missing,
}

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options<'a> {
    condition: Option<Condition>,
    /// `GET`.
    replies_old: bool,
    expiry: Expiry<'a>,
}

impl<'a> Options<'a> {
    fn parse(words: Words<'a>) -> Checked<Self> {
        let mut options = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut time = |form| words.next().map(|time| Expiry::Set(form, time)).ok_or(SYNTAX);
            match &*Keyword::of(word) {
                b"nx" if options.condition != Some(Condition::Exists) => {
                    options.condition = Some(Condition::Missing)
                }
                b"xx" if options.condition != Some(Condition::Missing) => {
                    options.condition = Some(Condition::Exists)
                }
                b"get" => options.replies_old = true,
                b"keepttl" => options.name_expiry(Expiry::Keep)?,
                b"persist" => options.name_expiry(Expiry::Remove)?,
                b"ex" => options.name_expiry(time(TimeForm::Seconds)?)?,
                b"px" => options.name_expiry(time(TimeForm::Millis)?)?,
                b"exat" => options.name_expiry(time(TimeForm::UnixSeconds)?)?,
                b"pxat" => options.name_expiry(time(TimeForm::UnixMillis)?)?,
                _ => return Err(SYNTAX),
            }
        }
        Ok(options)
    }

    /// An option may be repeated, but no other one for the expiry may follow it.
    fn name_expiry(&mut self, expiry: Expiry<'a>) -> Checked {
        match (core::mem::replace(&mut self.expiry, expiry), expiry) {
            (Expiry::Unnamed, _) | (Expiry::Keep, Expiry::Keep) => Ok(()),
            (Expiry::Remove, Expiry::Remove) => Ok(()),
            (Expiry::Set(one, _), Expiry::Set(other, _)) if one == other => Ok(()),
            _ => Err(SYNTAX),
        }
    }
}

fn text<'a>(draft: &'a Draft, key: KeyId) -> &'a [u8] {
    draft.items(key).get(0).unwrap_or_default()
}

/// Sets the text of a string or of a missing key, and keeps the expiry.
pub(super) fn update(draft: &mut Draft, key: KeyId, text: &[u8]) {
    match draft.kind(key) {
        Some(ValueKind::String) => draft.splice(key, 0..usize::MAX, &[text]),
        _ => replace(draft, key, ValueKind::String, &[text]),
    }
}

/// `GET key`.
fn get(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::String)?;
    Ok(copy(draft, key, 0)?)
}

/// `MGET key...`.
fn mget(draft: &mut Draft, words: Words) -> Replied {
    let mut size = ReplySize::default();
    let mut texts = Vec::with_capacity(words.len() - 1);
    for name in &words[1..] {
        texts.push(match open(draft, name, ValueKind::String) {
            Ok(key) => size.copy(draft, key, 0)?,
            Err(_) => size.add_elements(draft, 1).map(|()| Reply::Null)?,
        });
    }
    Ok(Reply::Array(texts))
}

/// `STRLEN key`.
fn strlen(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::String)?;
    Ok(number(text(draft, key).len()))
}

/// `GETRANGE key first last`.
fn getrange(draft: &mut Draft, words: Words) -> Replied {
    let Ranks { first, last } = Ranks::parse(words[2], words[3])?;
    let key = open(draft, words[1], ValueKind::String)?;
    let length = text(draft, key).len();

    // Unlike in a list, an end before the first byte means the first byte.
    let range = if first < 0 && first > last {
        0..0
    } else {
        Ranks { first, last: last.max(-(length as i64)) }.among(length)
    };
    ReplySize::default().add(draft, 1, range.len())?;
    Ok(bulk(&text(draft, key)[range]))
}

/// `GETEX key [expiry]`.
fn getex(draft: &mut Draft, words: Words) -> Replied {
    let options = Options::parse(&words[2..])?;
    let has_option_of_set = options.condition.is_some()
        || options.replies_old
        || matches!(options.expiry, Expiry::Keep);
    if has_option_of_set {
        return Err(SYNTAX.into());
    }

    let key = open(draft, words[1], ValueKind::String)?;
    if draft.kind(key).is_none() {
        return Ok(Reply::Null);
    }

    let at = options.expiry.expires_at(draft, words)?;
    let reply = copy(draft, key, 0)?;
    let removes_expiry =
        matches!(options.expiry, Expiry::Remove) && draft.expires_at(key).is_some();
    if at.is_some() || removes_expiry {
        draft.set_expiry(key, at);
    }
    Ok(reply)
}

/// `GETDEL key`.
fn getdel(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::String)?;
    let reply = copy(draft, key, 0)?;
    draft.put(key, None);
    Ok(reply)
}

/// `GETSET key text`.
fn getset(draft: &mut Draft, words: Words) -> Replied {
    set_with(draft, words, words[2], &Options { replies_old: true, ..Options::default() })
}

/// `SET key text [option...]`.
fn set(draft: &mut Draft, words: Words) -> Replied {
    match Options::parse(&words[3..])? {
        Options { expiry: Expiry::Remove, .. } => Err(SYNTAX.into()),
        options => set_with(draft, words, words[2], &options),
    }
}

/// `SETEX key time text` and `PSETEX`.
fn setex(draft: &mut Draft, words: Words, form: TimeForm) -> Replied {
    let options = Options { expiry: Expiry::Set(form, words[2]), ..Options::default() };
    set_with(draft, words, words[3], &options)
}

fn set_with(draft: &mut Draft, words: Words, text: &[u8], options: &Options) -> Replied {
    let at = options.expiry.expires_at(draft, words)?;
    let (key, old) = if options.replies_old {
        let key = open(draft, words[1], ValueKind::String)?;
        (key, Some(copy(draft, key, 0)?))
    } else {
        (draft.open(words[1]), None)
    };
    let may_write = match options.condition {
        None => true,
        Some(Condition::Exists) => draft.kind(key).is_some(),
        Some(Condition::Missing) => draft.kind(key).is_none(),
    };
    if !may_write {
        return Ok(old.unwrap_or(Reply::Null));
    }

    let keeps_expiry = matches!(options.expiry, Expiry::Keep);
    let at = if keeps_expiry { draft.expires_at(key) } else { at };
    replace(draft, key, ValueKind::String, &[text]);
    if at == Some(draft.millis()) {
        // `EXPIRE` would delete it, but after `SET` it lives through this millisecond.
        let expires_at = millis(draft.now.time);
        draft.put(key, draft.value(key).map(|value| Value { expires_at, ..value.clone() }));
    } else if at.is_some() {
        draft.set_expiry(key, at);
    }
    Ok(old.unwrap_or(Reply::OK))
}

/// `MSET key text [key text...]`.
fn mset(draft: &mut Draft, words: Words) -> Replied {
    let (pairs, []) = words[1..].as_chunks() else { return Err(wrong_number(words)) };
    for &[name, text] in pairs {
        let key = draft.open(name);
        replace(draft, key, ValueKind::String, &[text]);
        check_budget(draft)?;
    }
    Ok(Reply::OK)
}

/// `MSETNX key text [key text...]` and `SETNX`.
fn msetnx(draft: &mut Draft, words: Words) -> Replied {
    let (pairs, []) = words[1..].as_chunks() else { return Err(wrong_number(words)) };
    for &[name, _] in pairs {
        let key = draft.open(name);
        check_budget(draft)?;
        if draft.kind(key).is_some() {
            return Ok(number(false));
        }
    }
    mset(draft, words)?;
    Ok(number(true))
}

/// `APPEND key text`.
fn append(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::String)?;
    overwrite(draft, key, text(draft, key).len(), words[2])
}

/// `SETRANGE key offset text`.
fn setrange(draft: &mut Draft, words: Words) -> Replied {
    let start = usize::try_from(integer(words[2])?).or(Err("ERR offset is out of range"))?;
    let key = open(draft, words[1], ValueKind::String)?;
    match words[3] {
        [] => Ok(number(text(draft, key).len())),
        part => overwrite(draft, key, start, part),
    }
}

/// Writes `part` into a string from `start` on. Zeros fill any gap before it.
fn overwrite(draft: &mut Draft, key: KeyId, start: usize, part: &[u8]) -> Replied {
    let end = start.saturating_add(part.len());
    if end > REDIS_BYTES_MAX {
        return Err("ERR string exceeds maximum allowed size (proto-max-bulk-len)".into());
    }

    let length = end.max(text(draft, key).len());
    ReplySize::default().add(draft, 1, length)?;

    let mut new = Vec::with_capacity(length);
    new.extend_from_slice(text(draft, key));
    new.resize(length, 0);
    new[start..end].copy_from_slice(part);
    update(draft, key, &new);
    Ok(number(length))
}

/// `DECRBY key decrement`.
fn decrby(draft: &mut Draft, words: Words) -> Replied {
    add(draft, words[1], integer(words[2])?.checked_neg().ok_or("ERR decrement would overflow")?)
}

fn add(draft: &mut Draft, name: &[u8], increment: i64) -> Replied {
    let key = open(draft, name, ValueKind::String)?;
    let old = draft.items(key).get(0).map_or(Ok(0), integer)?;
    let sum = old.checked_add(increment).ok_or(OVERFLOW)?;
    update(draft, key, &Decimal::of(sum));
    Ok(Reply::Integer(sum))
}

/// `INCRBYFLOAT key increment`.
fn incrbyfloat(draft: &mut Draft, words: Words) -> Replied {
    let key = open(draft, words[1], ValueKind::String)?;
    spend(draft, LongDouble::parse_steps(text(draft, key)) + LongDouble::parse_steps(words[2]))?;
    let old = draft.items(key).get(0).map_or(Some(LongDouble::ZERO), LongDouble::parse);
    let (old, increment) = old.zip(LongDouble::parse(words[2])).ok_or(NO_FLOAT)?;

    let sum = old.add_as_text(increment, draft)?;
    update(draft, key, sum.as_bytes());
    Ok(Reply::Bulk(sum.into_bytes()))
}
