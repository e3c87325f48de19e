//! Redis' commands on one key. Times are in milliseconds.

use crate::engine::time::Timestamp;

use super::call::{ReplyField, StoreError, option};
use super::entry::{NEVER, StoreEntry, StoreValue};
use super::millis;

/// A key that was taken out of the store for one call.
pub(super) struct OpenKey<'a> {
    name: &'a [u8],
    pub(super) entry: Option<StoreEntry>,
    now: i64,
}

impl<'a> OpenKey<'a> {
    pub(super) fn new(name: &'a [u8], entry: Option<StoreEntry>, now: Timestamp) -> Self {
        Self { name, entry: entry.filter(|entry| entry.is_live(now)), now: millis(now) }
    }

    pub(super) fn value(&self) -> Option<&StoreValue> {
        self.entry.as_ref().map(|entry| &entry.value)
    }

    pub(super) fn number(&self) -> Result<Option<i64>, StoreError> {
        match self.value() {
            None => Ok(None),
            Some(StoreValue::Number(number)) => Ok(Some(*number)),
            Some(_) => Err(StoreError::WrongType),
        }
    }

    /// `GET`.
    pub(super) fn text(&self) -> Result<ReplyField, StoreError> {
        Ok(self.number()?.map_or(ReplyField::Null, ReplyField::Digits))
    }

    /// `PTTL`: -2 without a key, and -1 without an expiry.
    pub(super) fn ttl(&self) -> i64 {
        match &self.entry {
            None => -2,
            Some(entry) if entry.expires_at == NEVER => -1,
            Some(entry) => entry.expires_at - self.now,
        }
    }

    /// Sets the value, and keeps the expiry.
    pub(super) fn put(&mut self, value: StoreValue) -> &mut StoreEntry {
        let entry =
            self.entry.get_or_insert_with(|| StoreEntry::new(self.name, StoreValue::Number(0)));
        entry.value = value;
        entry
    }

    /// `INCRBY`.
    pub(super) fn add(&mut self, units: i64) -> Result<i64, StoreError> {
        let sum = self.number()?.unwrap_or(0).checked_add(units).ok_or(StoreError::Overflow)?;
        self.put(StoreValue::Number(sum));
        Ok(sum)
    }

    /// `PSETEX`.
    pub(super) fn set(&mut self, number: i64, ttl: i64) -> Result<(), StoreError> {
        if ttl <= 0 {
            return Err(StoreError::OutOfRange);
        }
        self.set_if(number, ttl, 0);
        Ok(())
    }

    /// `SET` with options. Returns whether it has set the value.
    pub(super) fn set_if(&mut self, number: i64, ttl: i64, options: i64) -> bool {
        if options & if self.entry.is_some() { option::NX } else { option::XX } != 0 {
            return false;
        }
        let entry = self.put(StoreValue::Number(number));
        if ttl > 0 {
            self.expire(ttl);
        } else if options & option::KEEPTTL == 0 {
            entry.expires_at = NEVER;
        }
        true
    }

    /// `PEXPIRE`. Returns `ttl`, because most scripts put it into their reply.
    pub(super) fn expire(&mut self, ttl: i64) -> i64 {
        match &mut self.entry {
            Some(entry) if ttl > 0 => {
                entry.expires_at = self.now.saturating_add(ttl).min(NEVER - 1)
            }
            entry => *entry = None,
        }
        ttl
    }

    /// `PEXPIRE` with options. Returns whether the key exists and meets their conditions.
    pub(super) fn expire_if(&mut self, ttl: i64, options: i64) -> bool {
        let met = match self.ttl() {
            -2 => return false,
            -1 => option::NX | option::LT,
            old if ttl > old => option::XX | option::GT,
            old if ttl < old => option::XX | option::LT,
            _ => option::XX,
        };
        let is_met = options & !met == 0;
        if is_met {
            self.expire(ttl);
        }
        is_met
    }
}
