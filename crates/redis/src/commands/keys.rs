//! Commands for keys of any type, such as `DEL` and `EXPIRE`, and the keyless commands that scripts
//! and transactions may use.

use std::borrow::Cow;

use tollkeeper_engine::store::DATABASES;
use tollkeeper_engine::store::effects::ALL_DATABASES;

use crate::number_text::Decimal;
use crate::reply::{Reply, TTL_NO_EXPIRY, TTL_NO_KEY, excerpt};
use crate::staged_writes::{BYTES_PER_STEP, StagedWrites};

use super::KeyAccess::{self, Clear, Delete, Read, Write};
use super::arguments::ExpiryFormat::{self, Millis, Seconds, UnixMillis, UnixSeconds};
use super::arguments::{Keyword, SYNTAX, arity_error, integer, invalid_expiry};
use super::values::{NO_KEY_ERROR, ReplySize, bulk, check_budget, number, spend, type_name};
use super::{ALL_KEYS, Args, Command, CommandResult, NO_KEY, ONE_KEY, TWO_KEYS, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("del", at_least(2), ALL_KEYS, Delete, del),
    row("unlink", at_least(2), ALL_KEYS, Delete, del),
    row("exists", at_least(2), ALL_KEYS, Read, exists),
    row("touch", at_least(2), ALL_KEYS, Read, exists),
    row("type", 2, ONE_KEY, Read, type_of),
    row("rename", 3, TWO_KEYS, Write, rename),
    row("renamenx", 3, TWO_KEYS, Write, renamenx),
    row("expire", at_least(3), ONE_KEY, Write, |staged, words| expire(staged, words, Seconds)),
    row("pexpire", at_least(3), ONE_KEY, Write, |staged, words| expire(staged, words, Millis)),
    row("expireat", at_least(3), ONE_KEY, Write, |staged, words| {
        expire(staged, words, UnixSeconds)
    }),
    row("pexpireat", at_least(3), ONE_KEY, Write, |staged, words| {
        expire(staged, words, UnixMillis)
    }),
    row("persist", 2, ONE_KEY, Write, persist),
    row("ttl", 2, ONE_KEY, Read, |staged, words| ttl(staged, words, Seconds)),
    row("pttl", 2, ONE_KEY, Read, |staged, words| ttl(staged, words, Millis)),
    row("expiretime", 2, ONE_KEY, Read, |staged, words| ttl(staged, words, UnixSeconds)),
    row("pexpiretime", 2, ONE_KEY, Read, |staged, words| ttl(staged, words, UnixMillis)),
    row("flushdb", at_least(1), NO_KEY, Clear, |staged, words| {
        flush(staged, words, staged.database)
    }),
    row("flushall", at_least(1), NO_KEY, Clear, |staged, words| {
        flush(staged, words, ALL_DATABASES)
    }),
    row("select", 2, NO_KEY, KeyAccess::None, select),
    row("time", 1, NO_KEY, KeyAccess::None, time),
    row("ping", at_least(1), NO_KEY, KeyAccess::None, ping),
    row("echo", 2, NO_KEY, KeyAccess::None, ping),
    // A no-op here, because `EXEC` has already checked the watched keys.
    row("unwatch", 1, NO_KEY, KeyAccess::None, |_, _| Ok(Reply::OK)),
];

fn del(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let mut deleted = 0;
    for name in &words[1..] {
        let key = staged.open(name);
        deleted += usize::from(staged.kind(key).is_some());
        staged.put(key, None);
        check_budget(staged)?;
    }
    Ok(number(deleted))
}

fn exists(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let mut found = 0;
    for name in &words[1..] {
        let key = staged.open(name);
        found += usize::from(staged.kind(key).is_some());
        check_budget(staged)?;
    }
    Ok(number(found))
}

fn type_of(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = staged.open(words[1]);
    Ok(Reply::Status(type_name(staged.kind(key)).into()))
}

fn rename(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let from = staged.open(words[1]);
    let to = staged.open(words[2]);

    // The log carries the whole value under its new name.
    spend(staged, staged.items(from).size() / BYTES_PER_STEP)?;
    let value = staged.value(from).ok_or(NO_KEY_ERROR)?.clone();
    if from != to {
        staged.put(from, None);
        staged.put(to, Some(value));
    }
    Ok(Reply::OK)
}

fn renamenx(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let from = staged.open(words[1]);
    let to = staged.open(words[2]);

    // A missing source is an error even if the target exists, and `rename` reports that error.
    let both_exist = staged.kind(from).is_some() && staged.kind(to).is_some();
    if both_exist { Ok(number(false)) } else { rename(staged, words).map(|_| number(true)) }
}

/// The `NX`, `XX`, `GT` and `LT` options of `EXPIRE`.
#[derive(Default)]
struct ExpireConditions {
    without_expiry: bool,
    with_expiry: bool,
    later: bool,
    earlier: bool,
}

impl ExpireConditions {
    fn parse(options: Args) -> Result<Self, Cow<'static, str>> {
        let mut conditions = Self::default();
        for word in options {
            match &*Keyword::new(word) {
                b"nx" => conditions.without_expiry = true,
                b"xx" => conditions.with_expiry = true,
                b"gt" => conditions.later = true,
                b"lt" => conditions.earlier = true,
                _ => return Err(format!("ERR Unsupported option {}", excerpt(word)).into()),
            }
        }

        if conditions.without_expiry
            && (conditions.with_expiry || conditions.later || conditions.earlier)
        {
            return Err(
                "ERR NX and XX, GT or LT options at the same time are not compatible".into()
            );
        }
        if conditions.later && conditions.earlier {
            return Err("ERR GT and LT options at the same time are not compatible".into());
        }
        Ok(conditions)
    }

    /// Returns whether the options prevent the change. No expiry counts as infinitely late.
    fn forbids(&self, old: Option<i64>, new: i64) -> bool {
        match old {
            Some(old) => {
                self.without_expiry || (self.later && new <= old) || (self.earlier && new >= old)
            }
            None => self.with_expiry || self.later,
        }
    }
}

fn expire(staged: &mut StagedWrites, words: Args, form: ExpiryFormat) -> CommandResult {
    let conditions = ExpireConditions::parse(&words[3..])?;
    let at = form.unix_millis(integer(words[2])?, staged.millis());
    let at = at.ok_or_else(|| invalid_expiry(words))?;

    let key = staged.open(words[1]);
    let is_refused = staged.kind(key).is_none() || conditions.forbids(staged.expires_at(key), at);
    if !is_refused {
        staged.set_expiry(key, Some(at));
    }
    Ok(number(!is_refused))
}

fn persist(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let key = staged.open(words[1]);
    let had_expiry = staged.expires_at(key).is_some();
    if had_expiry {
        staged.set_expiry(key, None);
    }
    Ok(number(had_expiry))
}

fn ttl(staged: &mut StagedWrites, words: Args, form: ExpiryFormat) -> CommandResult {
    let key = staged.open(words[1]);
    let Some(at) = staged.expires_at(key) else {
        let ttl = if staged.kind(key).is_some() { TTL_NO_EXPIRY } else { TTL_NO_KEY };
        return Ok(Reply::Integer(ttl));
    };

    let left = at.saturating_sub(staged.millis());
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

fn flush(staged: &mut StagedWrites, words: Args, database: u8) -> CommandResult {
    match words {
        [_] => {}
        [_, mode] if matches!(&*Keyword::new(mode), b"sync" | b"async") => {}
        _ => return Err(SYNTAX.into()),
    }
    staged.clear(database, b"");
    Ok(Reply::OK)
}

fn select(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let index = i32::try_from(integer(words[1])?)
        .or(Err("ERR value is out of range, value must between -2147483648 and 2147483647"))?;
    let index = u8::try_from(index).ok().filter(|index| *index < DATABASES);
    staged.database = index.ok_or("ERR DB index is out of range")?;
    Ok(Reply::OK)
}

fn time(staged: &mut StagedWrites, _: Args) -> CommandResult {
    let micros = staged.next_micros();
    let parts = [micros / 1_000_000, micros % 1_000_000];
    Ok(Reply::Array(parts.map(|part| bulk(&Decimal::new(part))).into()))
}

fn ping(staged: &mut StagedWrites, words: Args) -> CommandResult {
    match words {
        [_] => Ok(Reply::Status(Cow::Borrowed(b"PONG"))),
        [_, text] => {
            ReplySize::default().add(staged, 1, text.len())?;
            Ok(bulk(text))
        }
        _ => Err(arity_error(words)),
    }
}
