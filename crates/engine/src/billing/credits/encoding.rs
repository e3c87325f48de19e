//! [Balances] and orders as bytes. `docs/internals/formats/disk.md` describes them. Readers take a
//! record from the front of their bytes, and return `None` if it is not valid.
//!
//! [Balances]: crate::billing::credits::Balance

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::billing::totals::encoding::{put_bytes, take_bytes, take_window};
use crate::billing::totals::{SeriesId, Total};
use crate::fields::{
    NONE, put_key, put_numbers, put_words, take, take_flag, take_key, take_list, take_number,
    take_optional, take_word,
};
use crate::key::Key;
use crate::quota::UNITS_MAX;

use super::balance::{Balance, Draw, WINDOWS_MAX};
use super::grant::{Breakdown, Grant};
use super::index::GrantIndex;
use super::order::{NewGrant, Order};

// The tags that say of which kind an order is.
const TAG_GRANT: u8 = 1;
const TAG_REVOKE: u8 = 2;
const TAG_GIVE_UP: u8 = 3;
const TAG_GIVE_UP_SOME: u8 = 4;
const TAG_REVOKE_PART: u8 = 5;
const TAG_GRANT_WITH_DEBT: u8 = 6;

impl Order {
    /// Appends the order, which must have passed [`Order::check`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_words(&[self.series().0], out);
        match self {
            Self::Grant(grant) => {
                out.push(if grant.debt > 0 { TAG_GRANT_WITH_DEBT } else { TAG_GRANT });
                put_key(grant.key, out);
                put_bytes(&grant.name, out);
                put_bytes(grant.id.as_bytes(), out);
                put_words(&[grant.amount, grant.used], out);
                put_numbers(&[grant.expires_at.unwrap_or(NONE)], out);
                put_bytes(grant.reason.as_bytes(), out);
                if grant.debt > 0 {
                    put_words(&[grant.debt], out);
                }
            }
            Self::Revoke(_, id) => {
                out.push(TAG_REVOKE);
                put_bytes(id.as_bytes(), out);
            }
            Self::RevokePart { id, refunded, .. } => {
                out.push(TAG_REVOKE_PART);
                put_bytes(id.as_bytes(), out);
                put_words(&[*refunded], out);
            }
            Self::GiveUp(_) => out.push(TAG_GIVE_UP),
            Self::GiveUpSome(_, keys) => {
                out.push(TAG_GIVE_UP_SOME);
                put_numbers(&[keys.len() as u32], out);
                for key in keys {
                    put_key(*key, out);
                }
            }
        }
    }

    /// Reads an order, and accepts it only if it passes [`Order::check`].
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let series = SeriesId(take_word(bytes)?);
        let order = match take(bytes)? {
            [tag @ (TAG_GRANT | TAG_GRANT_WITH_DEBT)] => Self::Grant(NewGrant {
                series,
                key: take_key(bytes)?,
                name: take_bytes(bytes)?.into(),
                id: take_text(bytes)?,
                amount: take_word(bytes)?,
                used: take_word(bytes)?,
                expires_at: take_optional(bytes)?,
                reason: take_text(bytes)?,
                debt: match tag {
                    TAG_GRANT => 0,
                    _ => take_word(bytes).filter(|debt| *debt > 0)?,
                },
            }),
            [TAG_REVOKE] => Self::Revoke(series, take_text(bytes)?),
            [TAG_REVOKE_PART] => {
                Self::RevokePart { series, id: take_text(bytes)?, refunded: take_word(bytes)? }
            }
            [TAG_GIVE_UP] => Self::GiveUp(series),
            [TAG_GIVE_UP_SOME] => Self::GiveUpSome(series, take_list(bytes, take_key)?),
            _ => return None,
        };
        order.check().is_ok().then_some(order)
    }
}

impl Balance {
    /// Appends the record that a snapshot has for the balance of `key`.
    pub fn encode(&self, key: Key, out: &mut Vec<u8>) {
        let Breakdown { used, expired, revoked, .. } = self.forgotten;
        put_key(key, out);
        put_words(&[self.series.0, self.debt, used, expired, revoked], out);
        put_numbers(&[self.next_number, self.tidied_at], out);
        out.push(self.is_low.into());
        put_bytes(&self.name, out);

        put_numbers(&[self.grants.len() as u32], out);
        for grant in &self.grants {
            put_grant(grant, out);
        }

        put_numbers(&[self.draws.len() as u32], out);
        for draw in &self.draws {
            put_numbers(&[draw.grant], out);
            put_words(&[draw.units], out);
        }

        put_numbers(&[self.paid.len() as u32], out);
        for Total { window, units } in &self.paid {
            put_numbers(&[window.opens_at, window.ends_at], out);
            put_words(&[units.cast_unsigned()], out);
        }
    }

    /// Reads a balance with its key, and accepts it only if its grants and draws agree.
    pub fn decode(bytes: &mut &[u8]) -> Option<(Key, Self)> {
        let key = take_key(bytes)?;
        let mut balance = Self {
            series: SeriesId(take_word(bytes)?),
            debt: take_word(bytes)?,
            forgotten: take_forgotten(bytes)?,
            next_number: take_number(bytes).filter(|number| *number <= u32::MAX / 2)?,
            tidied_at: take_number(bytes)?,
            is_low: take_flag(bytes)?,
            name: take_bytes(bytes)?.into(),
            grants: take_list(bytes, take_grant)?,
            draws: take_list(bytes, |bytes| {
                Some(Draw { grant: take_number(bytes)?, units: take_word(bytes)? })
            })?,
            paid: take_list(bytes, take_paid).filter(|paid| paid.len() <= WINDOWS_MAX)?,
            review_at: None,
            index: GrantIndex::default(),
        };
        if !balance.is_consistent() {
            return None;
        }

        balance.grants.shrink_to_fit();
        balance.draws.shrink_to_fit();
        balance.paid.shrink_to_fit();
        balance.reindex();
        Some((key, balance))
    }

    /// Whether it has [ages](Balance::encode_ages), which data format 6 cannot store.
    pub fn has_ages(&self) -> bool {
        self.review_at.is_some() || self.grants.iter().any(|grant| grant.used_up_at.is_some())
    }

    /// Appends since when each grant is used up, and when that is looked at next.
    pub fn encode_ages(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        put_numbers(&[self.review_at.unwrap_or(NONE)], out);
        for grant in &self.grants {
            put_numbers(&[grant.used_up_at.unwrap_or(NONE)], out);
        }
    }

    /// Reads what [`Balance::encode_ages`] has written after the key.
    pub(super) fn decode_ages(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.review_at = take_optional(bytes)?;
        for grant in &mut self.grants {
            grant.used_up_at = take_optional(bytes)?;
        }
        self.reindex();
        Some(())
    }

    /// Whether a grant is revoked in part, which data format 6 cannot store.
    pub fn has_revoked_parts(&self) -> bool {
        self.grants.iter().any(|grant| grant.refunded > 0)
    }

    /// Appends [`Grant::refunded`] of each grant.
    pub fn encode_revoked_parts(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        for grant in &self.grants {
            put_words(&[grant.refunded], out);
        }
    }

    /// Reads what [`Balance::encode_revoked_parts`] has written after the key.
    pub(super) fn decode_revoked_parts(&mut self, bytes: &mut &[u8]) -> Option<()> {
        for grant in &mut self.grants {
            grant.refunded = take_word(bytes).filter(|units| *units <= UNITS_MAX)?;
        }
        self.reindex();
        Some(())
    }
}

fn put_grant(grant: &Grant, out: &mut Vec<u8>) {
    put_bytes(grant.id.as_bytes(), out);
    put_bytes(grant.reason.as_bytes(), out);
    put_words(&[grant.amount, grant.used], out);
    put_numbers(&[grant.number, grant.granted_at], out);
    put_numbers(&[grant.expires_at.unwrap_or(NONE), grant.revoked_at.unwrap_or(NONE)], out);
}

fn take_grant(bytes: &mut &[u8]) -> Option<Grant> {
    Some(Grant {
        id: take_text(bytes)?,
        reason: take_text(bytes)?,
        amount: take_word(bytes).filter(|amount| *amount <= UNITS_MAX)?,
        used: take_word(bytes)?,
        number: take_number(bytes)?,
        granted_at: take_number(bytes)?,
        expires_at: take_optional(bytes)?,
        revoked_at: take_optional(bytes)?,
        used_up_at: None,
        refunded: 0,
    })
}

fn take_forgotten(bytes: &mut &[u8]) -> Option<Breakdown> {
    let used = take_word(bytes)?;
    let expired = take_word(bytes)?;
    let revoked = take_word(bytes)?;
    let granted = used.saturating_add(expired).saturating_add(revoked);
    Some(Breakdown { granted, used, expired, revoked, balance: 0 })
}

fn take_paid(bytes: &mut &[u8]) -> Option<Total> {
    Some(Total { window: take_window(bytes)?, units: take_word(bytes)?.cast_signed() })
}

fn take_text(bytes: &mut &[u8]) -> Option<Box<str>> {
    str::from_utf8(take_bytes(bytes)?).ok().map(Box::from)
}
