//! The commands for keys of any type, and those without a key that scripts and transactions may
//! have.

use std::borrow::Cow;

use tollkeeper_engine::store::DATABASES;
use tollkeeper_engine::store::effects::ALL_DATABASES;

use crate::draft::{BYTES_PER_STEP, Draft};
use crate::number_text::Decimal;
use crate::reply::{Reply, TTL_NO_EXPIRY, TTL_NO_KEY, shown};

use super::Access::{self, Clear, Delete, Read, Write};
use super::arguments::TimeForm::{self, Millis, Seconds, UnixMillis, UnixSeconds};
use super::arguments::{Keyword, SYNTAX, integer, invalid_expiry, wrong_number};
use super::values::{NO_KEY_ERROR, ReplySize, bulk, check_budget, number, spend, type_name};
use super::{ALL_KEYS, Command, NO_KEY, ONE_KEY, Replied, TWO_KEYS, Words, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("del", at_least(2), ALL_KEYS, Delete, del),
    row("unlink", at_least(2), ALL_KEYS, Delete, del),
    row("exists", at_least(2), ALL_KEYS, Read, exists),
    row("touch", at_least(2), ALL_KEYS, Read, exists),
    row("type", 2, ONE_KEY, Read, type_of),
    row("rename", 3, TWO_KEYS, Write, rename),
    row("renamenx", 3, TWO_KEYS, Write, renamenx),
    row("expire", at_least(3), ONE_KEY, Write, |draft, words| expire(draft, words, Seconds)),
    row("pexpire", at_least(3), ONE_KEY, Write, |draft, words| expire(draft, words, Millis)),
    row("expireat", at_least(3), ONE_KEY, Write, |draft, words| expire(draft, words, UnixSeconds)),
    row("pexpireat", at_least(3), ONE_KEY, Write, |draft, words| expire(draft, words, UnixMillis)),
    row("persist", 2, ONE_KEY, Write, persist),
    row("ttl", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, Seconds)),
    row("pttl", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, Millis)),
    row("expiretime", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, UnixSeconds)),
    row("pexpiretime", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, UnixMillis)),
    row("flushdb", at_least(1), NO_KEY, Clear, |draft, words| flush(draft, words, draft.database)),
    row("flushall", at_least(1), NO_KEY, Clear, |draft, words| flush(draft, words, ALL_DATABASES)),
    row("select", 2, NO_KEY, Access::None, select),
    row("time", 1, NO_KEY, Access::None, time),
    row("ping", at_least(1), NO_KEY, Access::None, ping),
    row("echo", 2, NO_KEY, Access::None, ping),
    // `EXEC` has checked the watched keys before it comes to this.
    row("unwatch", 1, NO_KEY, Access::None, |_, _| Ok(Reply::OK)),
];

/// `DEL key...`.
fn del(draft: &mut Draft, words: Words) -> Replied {
    let mut deleted = 0;
    for name in &words[1..] {
        let key = draft.open(name);
        deleted += usize::from(draft.kind(key).is_some());
        draft.put(key, None);
        check_budget(draft)?;
    }
    Ok(number(deleted))
}

/// `EXISTS key...`.
fn exists(draft: &mut Draft, words: Words) -> Replied {
    let mut found = 0;
    for name in &words[1..] {
        let key = draft.open(name);
        found += usize::from(draft.kind(key).is_some());
        check_budget(draft)?;
    }
    Ok(number(found))
}

/// `TYPE key`.
fn type_of(draft: &mut Draft, words: Words) -> Replied {
    let key = draft.open(words[1]);
    Ok(Reply::Status(type_name(draft.kind(key)).into()))
}

/// `RENAME from to`.
fn rename(draft: &mut Draft, words: Words) -> Replied {
    let from = draft.open(words[1]);
    let to = draft.open(words[2]);

    // The log gets the whole value.
    spend(draft, draft.items(from).size() / BYTES_PER_STEP)?;
    let value = draft.value(from).ok_or(NO_KEY_ERROR)?.clone();
    if from != to {
        draft.put(from, None);
        draft.put(to, Some(value));
    }
    Ok(Reply::OK)
}

/// `RENAMENX from to`.
fn renamenx(draft: &mut Draft, words: Words) -> Replied {
    let from = draft.open(words[1]);
    let to = draft.open(words[2]);

    // A missing source is an error even if the target exists. `rename` reports it.
    let both_exist = draft.kind(from).is_some() && draft.kind(to).is_some();
    if both_exist { Ok(number(false)) } else { rename(draft, words).map(|_| number(true)) }
}

/// The options that restrict when `EXPIRE` takes effect.
#[derive(Default)]
struct ExpireConditions {
    /// `NX`: the key must have no expiry.
    without_expiry: bool,
    /// `XX`: it must have one.
    with_expiry: bool,
    /// `GT`: the new expiry must be later than the old one.
    later: bool,
    /// `LT`: it must be earlier.
    earlier: bool,
}

impl ExpireConditions {
    fn parse(options: Words) -> Result<Self, Cow<'static, str>> {
        let mut only = Self::default();
        for word in options {
            match &*Keyword::of(word) {
                b"nx" => only.without_expiry = true,
                b"xx" => only.with_expiry = true,
                b"gt" => only.later = true,
                b"lt" => only.earlier = true,
                _ => return Err(format!("ERR Unsupported option {}", shown(word)).into()),
            }
        }

        if only.without_expiry && (only.with_expiry || only.later || only.earlier) {
            return Err(
                "ERR NX and XX, GT or LT options at the same time are not compatible".into()
            );
        }
        if only.later && only.earlier {
            return Err("ERR GT and LT options at the same time are not compatible".into());
        }
        Ok(only)
    }

    /// Whether they forbid replacing the expiry `old`. A key without one lasts for ever.
    fn forbid(&self, old: Option<i64>, new: i64) -> bool {
        match old {
            Some(old) => {
                self.without_expiry || (self.later && new <= old) || (self.earlier && new >= old)
            }
            None => self.with_expiry || self.later,
        }
    }
}

/// `EXPIRE key time [option...]`, in any form of time.
fn expire(draft: &mut Draft, words: Words, form: TimeForm) -> Replied {
    let conditions = ExpireConditions::parse(&words[3..])?;
    let at = form.unix_millis(integer(words[2])?, draft.millis());
    let at = at.ok_or_else(|| invalid_expiry(words))?;

    let key = draft.open(words[1]);
    let is_refused = draft.kind(key).is_none() || conditions.forbid(draft.expires_at(key), at);
    if !is_refused {
        draft.set_expiry(key, Some(at));
    }
    Ok(number(!is_refused))
}

/// `PERSIST key`.
fn persist(draft: &mut Draft, words: Words) -> Replied {
    let key = draft.open(words[1]);
    let had_expiry = draft.expires_at(key).is_some();
    if had_expiry {
        draft.set_expiry(key, None);
    }
    Ok(number(had_expiry))
}

/// `TTL key`, in any form of time.
fn ttl(draft: &mut Draft, words: Words, form: TimeForm) -> Replied {
    let key = draft.open(words[1]);
    let Some(at) = draft.expires_at(key) else {
        let ttl = if draft.kind(key).is_some() { TTL_NO_EXPIRY } else { TTL_NO_KEY };
        return Ok(Reply::Integer(ttl));
    };

    let left = at.saturating_sub(draft.millis());
    Ok(Reply::Integer(match form {
        Seconds => nearest_second(left),
        Millis => left,
        UnixSeconds => nearest_second(at),
        UnixMillis => at,
    }))
}

fn nearest_second(millis: i64) -> i64 {
    millis.saturating_add(500) / 1000
}

/// `FLUSHDB [SYNC | ASYNC]` and `FLUSHALL`.
fn flush(draft: &mut Draft, words: Words, database: u8) -> Replied {
    match words {
        [_] => {}
        [_, how] if matches!(&*Keyword::of(how), b"sync" | b"async") => {}
        _ => return Err(SYNTAX.into()),
    }
    draft.clear(database, b"");
    Ok(Reply::OK)
}

/// `SELECT database`.
fn select(draft: &mut Draft, words: Words) -> Replied {
    let index = i32::try_from(integer(words[1])?)
        .or(Err("ERR value is out of range, value must between -2147483648 and 2147483647"))?;
    let index = u8::try_from(index).ok().filter(|index| *index < DATABASES);
    draft.database = index.ok_or("ERR DB index is out of range")?;
    Ok(Reply::OK)
}

/// `TIME`: the Unix second, and the microseconds within it.
fn time(draft: &mut Draft, _: Words) -> Replied {
    let micros = draft.next_micros();
    let parts = [micros / 1_000_000, micros % 1_000_000];
    Ok(Reply::Array(parts.map(|part| bulk(&Decimal::of(part))).into()))
}

/// `PING [text]` and `ECHO text`.
fn ping(draft: &mut Draft, words: Words) -> Replied {
    match words {
        [_] => Ok(Reply::Status(Cow::Borrowed(b"PONG"))),
        [_, text] => {
            ReplySize::default().add(draft, 1, text.len())?;
            Ok(bulk(text))
        }
        _ => Err(wrong_number(words)),
    }
}
