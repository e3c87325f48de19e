//! The binary encoding of credit changes and balances, as specified in
//! `docs/internals/formats/disk.md`.
//!
//! Each decoder consumes one record from the front of its input, and returns `None` if the record
//! is invalid.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::billing::totals::encoding::{put_bytes, read_bytes, read_window};
use crate::billing::totals::{SeriesId, Total};
use crate::fields::{
    NONE, put_key, put_u32s, put_u64s, read_array, read_bool, read_key, read_list,
    read_optional_u32, read_u32, read_u64,
};
use crate::key::Key;
use crate::quota::UNITS_MAX;

use super::balance::{Balance, Draw, WINDOWS_MAX};
use super::change::{CreditChange, NewGrant};
use super::grant::{Breakdown, Grant};
use super::index::GrantIndex;

const TAG_GRANT: u8 = 1;
const TAG_REVOKE: u8 = 2;
const TAG_DELETE_BALANCES: u8 = 3;
const TAG_DELETE_SOME_BALANCES: u8 = 4;
const TAG_REVOKE_PART: u8 = 5;
const TAG_GRANT_WITH_DEBT: u8 = 6;

impl CreditChange {
    /// Appends the change, which must have passed [`CreditChange::validate`].
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_u64s(&[self.series().0], out);
        match self {
            Self::Grant(grant) => {
                out.push(if grant.debt > 0 { TAG_GRANT_WITH_DEBT } else { TAG_GRANT });
                put_key(grant.key, out);
                put_bytes(&grant.name, out);
                put_bytes(grant.id.as_bytes(), out);
                put_u64s(&[grant.amount, grant.used], out);
                put_u32s(&[grant.expires_at.unwrap_or(NONE)], out);
                put_bytes(grant.reason.as_bytes(), out);
                if grant.debt > 0 {
                    put_u64s(&[grant.debt], out);
                }
            }
            Self::Revoke(_, id) => {
                out.push(TAG_REVOKE);
                put_bytes(id.as_bytes(), out);
            }
            Self::RevokePart { id, refunded, .. } => {
                out.push(TAG_REVOKE_PART);
                put_bytes(id.as_bytes(), out);
                put_u64s(&[*refunded], out);
            }
            Self::DeleteBalances(_) => out.push(TAG_DELETE_BALANCES),
            Self::DeleteSomeBalances(_, keys) => {
                out.push(TAG_DELETE_SOME_BALANCES);
                put_u32s(&[keys.len() as u32], out);
                for key in keys {
                    put_key(*key, out);
                }
            }
        }
    }

    /// Decodes a change, and rejects it unless it passes [`CreditChange::validate`].
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let series = SeriesId(read_u64(bytes)?);
        let change = match read_array(bytes)? {
            [tag @ (TAG_GRANT | TAG_GRANT_WITH_DEBT)] => Self::Grant(NewGrant {
                series,
                key: read_key(bytes)?,
                name: read_bytes(bytes)?.into(),
                id: read_text(bytes)?,
                amount: read_u64(bytes)?,
                used: read_u64(bytes)?,
                expires_at: read_optional_u32(bytes)?,
                reason: read_text(bytes)?,
                debt: match tag {
                    TAG_GRANT => 0,
                    _ => read_u64(bytes).filter(|debt| *debt > 0)?,
                },
            }),
            [TAG_REVOKE] => Self::Revoke(series, read_text(bytes)?),
            [TAG_REVOKE_PART] => {
                Self::RevokePart { series, id: read_text(bytes)?, refunded: read_u64(bytes)? }
            }
            [TAG_DELETE_BALANCES] => Self::DeleteBalances(series),
            [TAG_DELETE_SOME_BALANCES] => {
                Self::DeleteSomeBalances(series, read_list(bytes, read_key)?)
            }
            _ => return None,
        };
        change.validate().is_ok().then_some(change)
    }
}

impl Balance {
    /// Appends the balance's snapshot record. Ages and partial revocations have separate records.
    pub fn encode(&self, key: Key, out: &mut Vec<u8>) {
        let Breakdown { used, expired, revoked, .. } = self.pruned;
        put_key(key, out);
        put_u64s(&[self.series.0, self.debt, used, expired, revoked], out);
        put_u32s(&[self.next_number, self.pruned_at], out);
        out.push(self.is_low.into());
        put_bytes(&self.name, out);

        put_u32s(&[self.grants.len() as u32], out);
        for grant in &self.grants {
            put_grant(grant, out);
        }

        put_u32s(&[self.draws.len() as u32], out);
        for draw in &self.draws {
            put_u32s(&[draw.grant], out);
            put_u64s(&[draw.units], out);
        }

        put_u32s(&[self.paid.len() as u32], out);
        for Total { window, units } in &self.paid {
            put_u32s(&[window.opens_at, window.ends_at], out);
            put_u64s(&[units.cast_unsigned()], out);
        }
    }

    /// Decodes a balance and its key, and rejects the balance if its grants and draws disagree.
    pub fn decode(bytes: &mut &[u8]) -> Option<(Key, Self)> {
        let key = read_key(bytes)?;
        let mut balance = Self {
            series: SeriesId(read_u64(bytes)?),
            debt: read_u64(bytes)?,
            pruned: read_pruned(bytes)?,
            next_number: read_u32(bytes).filter(|number| *number <= u32::MAX / 2)?,
            pruned_at: read_u32(bytes)?,
            is_low: read_bool(bytes)?,
            name: read_bytes(bytes)?.into(),
            grants: read_list(bytes, read_grant)?,
            draws: read_list(bytes, |bytes| {
                Some(Draw { grant: read_u32(bytes)?, units: read_u64(bytes)? })
            })?,
            paid: read_list(bytes, read_paid).filter(|paid| paid.len() <= WINDOWS_MAX)?,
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

    /// Returns whether the balance has [ages](Self::encode_ages), which data format 6 cannot store.
    pub fn has_ages(&self) -> bool {
        self.review_at.is_some() || self.grants.iter().any(|grant| grant.exhausted_at.is_some())
    }

    /// Encodes the balance's *ages*: when its next review is due, and when each grant was
    /// exhausted.
    pub fn encode_ages(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        put_u32s(&[self.review_at.unwrap_or(NONE)], out);
        for grant in &self.grants {
            put_u32s(&[grant.exhausted_at.unwrap_or(NONE)], out);
        }
    }

    /// Decodes the output of [`Self::encode_ages`], after the key.
    pub(super) fn decode_ages(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.review_at = read_optional_u32(bytes)?;
        for grant in &mut self.grants {
            grant.exhausted_at = read_optional_u32(bytes)?;
        }
        self.reindex();
        Some(())
    }

    /// Returns whether a grant is partially revoked, which data format 6 cannot store.
    pub fn has_revoked_parts(&self) -> bool {
        self.grants.iter().any(|grant| grant.refunded > 0)
    }

    pub fn encode_revoked_parts(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        for grant in &self.grants {
            put_u64s(&[grant.refunded], out);
        }
    }

    /// Decodes the output of [`Self::encode_revoked_parts`], after the key.
    pub(super) fn decode_revoked_parts(&mut self, bytes: &mut &[u8]) -> Option<()> {
        for grant in &mut self.grants {
            grant.refunded = read_u64(bytes).filter(|units| *units <= UNITS_MAX)?;
        }
        self.reindex();
        Some(())
    }
}

fn put_grant(grant: &Grant, out: &mut Vec<u8>) {
    put_bytes(grant.id.as_bytes(), out);
    put_bytes(grant.reason.as_bytes(), out);
    put_u64s(&[grant.amount, grant.used], out);
    put_u32s(&[grant.number, grant.granted_at], out);
    put_u32s(&[grant.expires_at.unwrap_or(NONE), grant.revoked_at.unwrap_or(NONE)], out);
}

fn read_grant(bytes: &mut &[u8]) -> Option<Grant> {
    Some(Grant {
        id: read_text(bytes)?,
        reason: read_text(bytes)?,
        amount: read_u64(bytes).filter(|amount| *amount <= UNITS_MAX)?,
        used: read_u64(bytes)?,
        number: read_u32(bytes)?,
        granted_at: read_u32(bytes)?,
        expires_at: read_optional_u32(bytes)?,
        revoked_at: read_optional_u32(bytes)?,
        exhausted_at: None,
        refunded: 0,
    })
}

fn read_pruned(bytes: &mut &[u8]) -> Option<Breakdown> {
    let used = read_u64(bytes)?;
    let expired = read_u64(bytes)?;
    let revoked = read_u64(bytes)?;
    let granted = used.saturating_add(expired).saturating_add(revoked);
    Some(Breakdown { granted, used, expired, revoked, balance: 0 })
}

fn read_paid(bytes: &mut &[u8]) -> Option<Total> {
    Some(Total { window: read_window(bytes)?, units: read_u64(bytes)?.cast_signed() })
}

fn read_text(bytes: &mut &[u8]) -> Option<Box<str>> {
    str::from_utf8(read_bytes(bytes)?).ok().map(Box::from)
}
