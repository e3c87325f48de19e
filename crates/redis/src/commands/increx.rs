//! `INCREX` from Redis 8.8, which increments a number within bounds and sets its expiry.
//!
//! The reply is the resulting value and the increment that was applied. If the key holds 8,
//! `INCREX key BYINT 5 UBOUND 10` changes nothing and returns 8 and 0. With `SATURATE` it stores
//! 10, and returns 10 and 2.
//!
//! Errors are detected in this order: the options and the increment from left to right, the bounds,
//! the expiry, the key's type, and the key's value.

use std::borrow::Cow;

use tollkeeper_engine::store::ValueKind;

use crate::number_text::Decimal;
use crate::reply::Reply;
use crate::staged_writes::{KeyId, StagedWrites};

use super::arguments::{ExpiryFormat, Keyword, NOT_A_FLOAT, SYNTAX, integer};
use super::long_double::LongDouble;
use super::strings::{Expiry, update};
use super::values::{RedisResult, open, spend};
use super::{Args, Command, CommandResult, KeyAccess, ONE_KEY, at_least, row};

pub const INCREX: &str = "increx";

pub(super) const COMMANDS: &[Command] =
    &[row(INCREX, at_least(2), ONE_KEY, KeyAccess::CountRequest, increx)];

const CROSSED_BOUNDS: &str = "ERR LBOUND can't be greater than UBOUND";

type ParseResult<T> = Result<T, Cow<'static, str>>;

/// The amount to add. Its type is also the type of the bounds and of the reply.
#[derive(Clone, Copy)]
enum Increment {
    Integer(i64),
    Float(LongDouble),
}

#[derive(Default)]
struct Options<'a> {
    increment: Option<Increment>,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    expiry: Option<Expiry<'a>>,
    /// `ENX`: sets the expiry only if the key has none.
    keeps_expiry: bool,
}

impl<'a> Options<'a> {
    fn parse(staged: &mut StagedWrites, words: Args<'a>) -> ParseResult<Self> {
        let mut options = Self::default();
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(SYNTAX);
            let persists = matches!(options.expiry, Some(Expiry::Remove));

            match &*Keyword::new(word) {
                b"byint" if options.increment.is_none() => {
                    options.increment =
                        Some(Increment::Integer(named_integer("Increment", value()?)?));
                }
                b"byfloat" if options.increment.is_none() => {
                    let increment = named_float(staged, "Increment", value()?)?;
                    if increment.is_infinite() {
                        return Err("ERR BYFLOAT increment cannot be Infinity".into());
                    }
                    options.increment = Some(Increment::Float(increment));
                }
                b"lbound" if options.lower.is_none() => options.lower = Some(value()?),
                b"ubound" if options.upper.is_none() => options.upper = Some(value()?),
                b"saturate" if !options.saturates => options.saturates = true,
                b"enx" if !options.keeps_expiry && !persists => options.keeps_expiry = true,
                b"persist" if !options.keeps_expiry => options.set_expiry_once(Expiry::Remove)?,
                b"ex" => options.set_expiry_once(Expiry::Set(ExpiryFormat::Seconds, value()?))?,
                b"px" => options.set_expiry_once(Expiry::Set(ExpiryFormat::Millis, value()?))?,
                b"exat" => {
                    options.set_expiry_once(Expiry::Set(ExpiryFormat::UnixSeconds, value()?))?
                }
                b"pxat" => {
                    options.set_expiry_once(Expiry::Set(ExpiryFormat::UnixMillis, value()?))?
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(options)
    }

    /// Records an expiry option. Unlike in `SET`, even repeating the same option is an error.
    fn set_expiry_once(&mut self, expiry: Expiry<'a>) -> RedisResult {
        self.expiry.replace(expiry).map_or(Ok(()), |_| Err(SYNTAX))
    }

    fn expires_at(&self, staged: &StagedWrites, words: Args) -> ParseResult<Option<i64>> {
        match self.expiry {
            Some(expiry) => expiry.expires_at(staged, words),
            None if self.keeps_expiry => Err("ERR ENX flag requires an expiration".into()),
            None => Ok(None),
        }
    }

    /// Writes the new value and applies the expiry option. An expiry in the past deletes the key.
    fn store(&self, staged: &mut StagedWrites, key: KeyId, text: &[u8], expires_at: Option<i64>) {
        let keeps_old_expiry =
            self.expiry.is_none() || (self.keeps_expiry && staged.expires_at(key).is_some());
        if keeps_old_expiry {
            update(staged, key, text);
        } else if expires_at.is_some_and(|at| at <= staged.millis()) {
            // Do not write the value first: creating a missing key would invalidate watches on it.
            staged.put(key, None);
        } else {
            update(staged, key, text);
            staged.set_expiry(key, expires_at);
        }
    }
}

fn increx(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let options = Options::parse(staged, &words[2..])?;
    match options.increment.unwrap_or(Increment::Integer(1)) {
        Increment::Integer(increment) => add_integer(staged, words, &options, increment),
        Increment::Float(increment) => add_float(staged, words, &options, increment),
    }
}

fn add_integer(
    staged: &mut StagedWrites,
    words: Args,
    options: &Options,
    increment: i64,
) -> CommandResult {
    let lower = options.lower.map_or(Ok(i64::MIN), |text| named_integer("LBOUND", text))?;
    let upper = options.upper.map_or(Ok(i64::MAX), |text| named_integer("UBOUND", text))?;
    if lower > upper {
        return Err(CROSSED_BOUNDS.into());
    }
    let expires_at = options.expires_at(staged, words)?;

    let key = open(staged, words[1], ValueKind::String)?;
    let old = staged.items(key).get(0).map_or(Ok(0), integer)?;
    let new = old.saturating_add(increment).clamp(lower, upper);
    if old.checked_add(increment) != Some(new) && !options.saturates {
        return Ok(Reply::Integers([old, 0]));
    }

    let applied = new.checked_sub(old).ok_or("ERR applied increment would overflow")?;
    options.store(staged, key, &Decimal::new(new), expires_at);
    Ok(Reply::Integers([new, applied]))
}

fn add_float(
    staged: &mut StagedWrites,
    words: Args,
    options: &Options,
    increment: LongDouble,
) -> CommandResult {
    let largest = LongDouble::MAX;
    let lower = options.lower.map_or(Ok(-largest), |text| named_float(staged, "LBOUND", text))?;
    let upper = options.upper.map_or(Ok(largest), |text| named_float(staged, "UBOUND", text))?;
    if lower.exceeds(upper) {
        return Err(CROSSED_BOUNDS.into());
    }
    let expires_at = options.expires_at(staged, words)?;

    let key = open(staged, words[1], ValueKind::String)?;
    let old = stored_float(staged, key)?;
    let sum = old.plus(increment);
    let exceeded_bound =
        if sum.exceeds(upper) { Some(upper) } else { lower.exceeds(sum).then_some(lower) };
    if (exceeded_bound.is_some() || sum.is_infinite()) && !options.saturates {
        return Ok(float_reply([old.to_text(staged)?, "0".to_owned()]));
    }

    let new = exceeded_bound.unwrap_or(sum);
    let applied = new.plus(-old);
    if new.is_infinite() || applied.is_infinite() {
        return Err("ERR applied increment would be Infinity".into());
    }
    let new = new.to_text(staged)?;
    let applied = applied.to_text(staged)?;
    options.store(staged, key, new.as_bytes(), expires_at);
    Ok(float_reply([new, applied]))
}

fn stored_float(staged: &mut StagedWrites, key: KeyId) -> RedisResult<LongDouble> {
    spend(staged, staged.items(key).get(0).map_or(0, LongDouble::parse_steps))?;
    match staged.items(key).get(0).map_or(Some(LongDouble::ZERO), LongDouble::parse) {
        None => Err(NOT_A_FLOAT),
        Some(number) if number.is_infinite() => Err("ERR value cannot be Infinity"),
        Some(number) => Ok(number),
    }
}

fn float_reply(texts: [String; 2]) -> Reply {
    Reply::Array(texts.map(Reply::LongDouble).into())
}

/// Parses an integer. `name` identifies the argument in the error message.
fn named_integer(name: &str, text: &[u8]) -> ParseResult<i64> {
    integer(text).map_err(|_| format!("ERR {name} is not an integer or out of range").into())
}

fn named_float(staged: &mut StagedWrites, name: &str, text: &[u8]) -> ParseResult<LongDouble> {
    spend(staged, LongDouble::parse_steps(text))?;
    LongDouble::parse(text).ok_or_else(|| format!("ERR {name} is not a valid float").into())
}
