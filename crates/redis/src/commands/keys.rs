//! The commands for keys of any type, and those without a key that scripts and transactions may have.

use std::borrow::Cow;

use tollkeeper_engine::store::DATABASES;
use tollkeeper_engine::store::effects::ALL_DATABASES;

use crate::draft::{BYTES_PER_STEP, Draft};
use crate::reply::{Decimal, Reply, shown};

use super::Access::{self, Clear, Delete, Read, Write};
use super::arguments::TimeForm::{self, Millis, Seconds, UnixMillis, UnixSeconds};
use super::arguments::{Keyword, SYNTAX, integer, invalid_expiry, wrong_number};
use super::values::{NO_KEY_ERROR, ReplySize, bulk, number, spend, type_name};
use super::{ALL_KEYS, Command, NO_KEY, ONE_KEY, Replied, TWO_KEYS, Words, row};

pub(super) const COMMANDS: &[Command] = &[
    row("del", -2, ALL_KEYS, Delete, del),
    row("unlink", -2, ALL_KEYS, Delete, del),
    row("exists", -2, ALL_KEYS, Read, exists),
    row("touch", -2, ALL_KEYS, Read, exists),
    row("type", 2, ONE_KEY, Read, type_of),
    row("rename", 3, TWO_KEYS, Write, rename),
    row("renamenx", 3, TWO_KEYS, Write, renamenx),
    row("expire", -3, ONE_KEY, Write, |draft, words| expire(draft, words, Seconds)),
    row("pexpire", -3, ONE_KEY, Write, |draft, words| expire(draft, words, Millis)),
    row("expireat", -3, ONE_KEY, Write, |draft, words| expire(draft, words, UnixSeconds)),
    row("pexpireat", -3, ONE_KEY, Write, |draft, words| expire(draft, words, UnixMillis)),
    row("persist", 2, ONE_KEY, Write, persist),
    row("ttl", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, Seconds)),
    row("pttl", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, Millis)),
    row("expiretime", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, UnixSeconds)),
    row("pexpiretime", 2, ONE_KEY, Read, |draft, words| ttl(draft, words, UnixMillis)),
    row("flushdb", -1, NO_KEY, Clear, |draft, words| flush(draft, words, draft.database)),
    row("flushall", -1, NO_KEY, Clear, |draft, words| flush(draft, words, ALL_DATABASES)),
    row("select", 2, NO_KEY, Access::None, select),
    row("time", 1, NO_KEY, Access::None, time),
    row("ping", -1, NO_KEY, Access::None, ping),
    row("echo", 2, NO_KEY, Access::None, ping),
    // `EXEC` has checked the watched keys before it comes to this.
    row("unwatch", 1, NO_KEY, Access::None, |_, _| Ok(Reply::OK)),
];

fn del(draft: &mut Draft, words: Words) -> Replied {
    let mut deleted = 0;
    for name in &words[1..] {
        let key = draft.open(name);
        deleted += usize::from(draft.kind(key).is_some());
        draft.put(key, None);
        spend(draft, 0)?;
    }
    Ok(number(deleted))
}

fn exists(draft: &mut Draft, words: Words) -> Replied {
    let mut found = 0;
    for name in &words[1..] {
        let key = draft.open(name);
        found += usize::from(draft.kind(key).is_some());
        spend(draft, 0)?;
    }
    Ok(number(found))
}

fn type_of(draft: &mut Draft, words: Words) -> Replied {
    let key = draft.open(words[1]);
    Ok(Reply::Status(type_name(draft.kind(key)).into()))
}

fn rename(draft: &mut Draft, words: Words) -> Replied {
    let [from, to] = [words[1], words[2]].map(|name| draft.open(name));
    // The log gets the whole value.
    spend(draft, draft.items(from).size() / BYTES_PER_STEP)?;
    let value = draft.value(from).ok_or(NO_KEY_ERROR)?.clone();
    if from != to {
        draft.put(from, None);
        draft.put(to, Some(value));
    }
    Ok(Reply::OK)
}

fn renamenx(draft: &mut Draft, words: Words) -> Replied {
    let [from, to] = [words[1], words[2]].map(|name| draft.open(name));
    match draft.kind(from).and(draft.kind(to)) {
        Some(_) => Ok(number(false)),
        None => rename(draft, words).map(|_| number(true)),
    }
}

fn expire(draft: &mut Draft, words: Words, form: TimeForm) -> Replied {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for word in &words[3..] {
        match &*Keyword::of(word) {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"gt" => gt = true,
            b"lt" => lt = true,
            _ => return Err(format!("ERR Unsupported option {}", shown(word)).into()),
        }
    }
    if nx && (xx || gt || lt) {
        return Err("ERR NX and XX, GT or LT options at the same time are not compatible".into());
    }
    if gt && lt {
        return Err("ERR GT and LT options at the same time are not compatible".into());
    }
    let at = form.unix_millis(integer(words[2])?, draft.millis());
    let at = at.ok_or_else(|| invalid_expiry(words))?;
    let key = draft.open(words[1]);
    let is_refused = match draft.expires_at(key) {
        Some(old) => nx || gt && at <= old || lt && at >= old,
        None => xx || gt || draft.kind(key).is_none(),
    };
    if !is_refused {
        draft.set_expiry(key, Some(at));
    }
    Ok(number(!is_refused))
}

fn persist(draft: &mut Draft, words: Words) -> Replied {
    let key = draft.open(words[1]);
    let had_expiry = draft.expires_at(key).is_some();
    if had_expiry {
        draft.set_expiry(key, None);
    }
    Ok(number(had_expiry))
}

fn ttl(draft: &mut Draft, words: Words, form: TimeForm) -> Replied {
    let key = draft.open(words[1]);
    let Some(at) = draft.expires_at(key) else {
        return Ok(Reply::Integer(if draft.kind(key).is_some() { -1 } else { -2 }));
    };
    let left = at.saturating_sub(draft.millis());
    Ok(Reply::Integer(match form {
        Seconds => left.saturating_add(500) / 1000,
        Millis => left,
        UnixSeconds => at.saturating_add(500) / 1000,
        UnixMillis => at,
    }))
}

fn flush(draft: &mut Draft, words: Words, database: u8) -> Replied {
    match words {
        [_] => {}
        [_, how] if matches!(&*Keyword::of(how), b"sync" | b"async") => {}
        _ => return Err(SYNTAX.into()),
    }
    draft.clear(database, b"");
    Ok(Reply::OK)
}

fn select(draft: &mut Draft, words: Words) -> Replied {
    let index = i32::try_from(integer(words[1])?)
        .or(Err("ERR value is out of range, value must between -2147483648 and 2147483647"))?;
    let index = u8::try_from(index).ok().filter(|index| *index < DATABASES);
    draft.database = index.ok_or("ERR DB index is out of range")?;
    Ok(Reply::OK)
}

fn time(draft: &mut Draft, _: Words) -> Replied {
    let micros = draft.next_micros();
    let parts = [micros / 1_000_000, micros % 1_000_000];
    Ok(Reply::Array(parts.map(|part| bulk(&Decimal::of(part))).into()))
}

fn ping(draft: &mut Draft, words: Words) -> Replied {
    match words {
        [_] => Ok(Reply::Status(Cow::Borrowed(b"PONG"))),
        [_, text] => Ok(ReplySize::default().add(draft, 1, text.len()).map(|()| bulk(text))?),
        _ => Err(wrong_number(words)),
    }
}
