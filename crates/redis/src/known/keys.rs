//! The Redis commands that known scripts use, as direct calls on open keys. Times are in
//! milliseconds.

use core::ops::Range;

use tollkeeper_engine::store::{Items, StoreError, ValueKind};

use crate::commands::integer;
use crate::number_text::{Decimal, REDIS_DIGITS, format_general};
use crate::reply::{Reply, TTL_NO_EXPIRY, TTL_NO_KEY};
use crate::staged_writes::{KeyId, StagedWrites};

/// An error that ends a script. As in Redis, the script's earlier writes remain.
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

/// The error for cases where the Lua script would fail on arithmetic with `nil`.
pub(super) const NOT_A_NUMBER: &str = "ERR the script's key holds a value that is not a number";

/// Parses a decimal number, ignoring surrounding whitespace like Lua's `tonumber`.
pub(super) fn number(text: &[u8]) -> Option<f64> {
    core::str::from_utf8(text.trim_ascii()).ok()?.parse().ok()
}

/// Formats a number as Redis does when a script passes it to a command.
pub(super) fn text(number: f64) -> String {
    format_general(number, REDIS_DIGITS)
}

pub(super) struct KeyCommands<'a, 'b> {
    pub(super) staged: &'a mut StagedWrites<'b>,
}

impl KeyCommands<'_, '_> {
    /// Returns the key's items, which are empty if the key is absent. Fails if the key has another
    /// kind.
    pub(super) fn items_as(&self, key: KeyId, kind: ValueKind) -> Result<&Items, ErrorReply> {
        match self.staged.kind(key) {
            Some(found) if found != kind => Err(StoreError::WrongType.into()),
            _ => Ok(self.staged.items(key)),
        }
    }

    pub(super) fn get(&self, key: KeyId) -> Result<Option<&[u8]>, ErrorReply> {
        Ok(self.items_as(key, ValueKind::String)?.get(0))
    }

    /// Returns `None` if the key is absent or its string is not a number.
    pub(super) fn get_number(&self, key: KeyId) -> Result<Option<f64>, ErrorReply> {
        Ok(self.get(key)?.and_then(number))
    }

    pub(super) fn pttl(&self, key: KeyId) -> i64 {
        match self.staged.expires_at(key) {
            Some(at) => at.saturating_sub(self.staged.millis()),
            None if self.staged.kind(key).is_some() => TTL_NO_EXPIRY,
            None => TTL_NO_KEY,
        }
    }

    /// Sets the TTL, and returns it because most scripts include it in their reply.
    pub(super) fn pexpire(&mut self, key: KeyId, ttl: i64) -> i64 {
        self.staged.set_expiry(key, Some(self.staged.millis().saturating_add(ttl)));
        ttl
    }

    pub(super) fn psetex(&mut self, key: KeyId, value: &str, ttl: i64) -> Result<(), ErrorReply> {
        if ttl <= 0 {
            return Err(StoreError::OutOfRange.into());
        }
        self.staged.create(key, ValueKind::String);
        self.staged.splice(key, 0..0, &[value.as_bytes()]);
        self.pexpire(key, ttl);
        Ok(())
    }

    pub(super) fn incrby(&mut self, key: KeyId, units: i64) -> Result<i64, ErrorReply> {
        let before = self.get(key)?.map_or(Ok(0), integer)?;
        let sum = before.checked_add(units).ok_or(StoreError::Overflow)?;
        self.write(key, ValueKind::String, 0..1, &[&Decimal::new(sum)]);
        Ok(sum)
    }

    /// Replaces the items in `range`, creating the key if necessary. The caller must have checked
    /// the key's kind.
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
