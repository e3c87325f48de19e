//! The commands that [known](super::KnownScript) scripts call, on keys that are open already. Times are
//! milliseconds.

use core::ops::Range;

use tollkeeper_engine::store::{Items, StoreError, ValueKind};

use crate::commands::integer;
use crate::number_text::{Decimal, REDIS_DIGITS, format_general};
use crate::reply::{Reply, TTL_NO_EXPIRY, TTL_NO_KEY};
use crate::staged_writes::{KeyId, StagedWrites};

/// Why a script ends early. As in Redis, what it has done before stays.
pub(super) struct ErrorReply(pub(super) Reply);

impl From<StoreError> for ErrorReply {
    fn from(error: StoreError) -> Self {
        Self(super::reply_from_result(Err(error)))
    }
}

impl From<&'static str> for ErrorReply {
    fn from(error: &'static str) -> Self {
        Self(Reply::Error(error.into()))
    }
}

/// Where Lua would fail to compute with `nil`.
pub(super) const NOT_A_NUMBER: &str = "ERR the script's key holds a value that is not a number";

/// Lua's `tonumber`, for decimal numbers.
pub(super) fn number(text: &[u8]) -> Option<f64> {
    core::str::from_utf8(text.trim_ascii()).ok()?.parse().ok()
}

/// The text that a command gets for a number of Lua.
pub(super) fn text(number: f64) -> String {
    format_general(number, REDIS_DIGITS)
}

/// A draft with Redis' commands.
pub(super) struct KeyCommands<'a, 'b> {
    pub(super) staged: &'a mut StagedWrites<'b>,
}

impl KeyCommands<'_, '_> {
    /// The items of a key that is missing or has this kind.
    pub(super) fn items_as(&self, key: KeyId, kind: ValueKind) -> Result<&Items, ErrorReply> {
        match self.staged.kind(key) {
            Some(found) if found != kind => Err(StoreError::WrongType.into()),
            _ => Ok(self.staged.items(key)),
        }
    }

    /// `GET`.
    pub(super) fn get(&self, key: KeyId) -> Result<Option<&[u8]>, ErrorReply> {
        Ok(self.items_as(key, ValueKind::String)?.get(0))
    }

    /// `tonumber` of `GET`.
    pub(super) fn get_number(&self, key: KeyId) -> Result<Option<f64>, ErrorReply> {
        Ok(self.get(key)?.and_then(number))
    }

    /// `PTTL`.
    pub(super) fn pttl(&self, key: KeyId) -> i64 {
        match self.staged.expires_at(key) {
            Some(at) => at.saturating_sub(self.staged.millis()),
            None if self.staged.kind(key).is_some() => TTL_NO_EXPIRY,
            None => TTL_NO_KEY,
        }
    }

    /// `PEXPIRE`. Returns `ttl`, because most scripts put it into their reply.
    pub(super) fn pexpire(&mut self, key: KeyId, ttl: i64) -> i64 {
        self.staged.set_expiry(key, Some(self.staged.millis().saturating_add(ttl)));
        ttl
    }

    /// `PSETEX`.
    pub(super) fn psetex(&mut self, key: KeyId, value: &str, ttl: i64) -> Result<(), ErrorReply> {
        if ttl <= 0 {
            return Err(StoreError::OutOfRange.into());
        }
        self.staged.create(key, ValueKind::String);
        self.staged.splice(key, 0..0, &[value.as_bytes()]);
        self.pexpire(key, ttl);
        Ok(())
    }

    /// `INCRBY`.
    pub(super) fn incrby(&mut self, key: KeyId, units: i64) -> Result<i64, ErrorReply> {
        let before = self.get(key)?.map_or(Ok(0), integer)?;
        let sum = before.checked_add(units).ok_or(StoreError::Overflow)?;
        self.write(key, ValueKind::String, 0..1, &[&Decimal::new(sum)]);
        Ok(sum)
    }

    /// Replaces some items of a key, which is made if it is missing.
    pub(super) fn write(
        &mut self,
        key: KeyId,
        kind: ValueKind,
        range: Range<usize>,
        items: &[&[u8]],
    ) {
        if self.staged.kind(key).is_none() {
            self.staged.create(key, kind);
        }
        self.staged.splice(key, range, items);
    }
}
