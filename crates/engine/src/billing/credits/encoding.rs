//! The binary encoding of credit changes and balances, as specified in
//! `docs/internals/formats/disk.md`.
//!
//! Each decoder consumes one record from the front of its input, and returns `None` if the record
//! is invalid.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::billing::totals::encoding::{read_name, read_window};
use crate::billing::totals::{SeriesId, Total};
use crate::codec::{ByteReader, ByteWriter, NONE};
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
        out.write_u64(self.series().0);
        match self {
            Self::Grant(grant) => {
                out.push(if grant.debt > 0 { TAG_GRANT_WITH_DEBT } else { TAG_GRANT });
                out.write_key(grant.key);
                out.write_short_bytes(&grant.name);
                out.write_short_bytes(grant.id.as_bytes());
                out.write_u64s(&[grant.amount, grant.used]);
                out.write_u32(grant.expires_at.unwrap_or(NONE));
                out.write_short_bytes(grant.reason.as_bytes());
                if grant.debt > 0 {
                    out.write_u64(grant.debt);
                }
            }
            Self::Revoke(_, id) => {
                out.push(TAG_REVOKE);
                out.write_short_bytes(id.as_bytes());
            }
            Self::RevokePart { id, refunded, .. } => {
                out.push(TAG_REVOKE_PART);
                out.write_short_bytes(id.as_bytes());
                out.write_u64(*refunded);
            }
            Self::DeleteBalances(_) => out.push(TAG_DELETE_BALANCES),
            Self::DeleteSomeBalances(_, keys) => {
                out.push(TAG_DELETE_SOME_BALANCES);
                out.write_u32(keys.len() as u32);
                for key in keys {
                    out.write_key(*key);
                }
            }
        }
    }

    /// Decodes a change, and rejects it unless it passes [`CreditChange::validate`].
    pub fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let series = SeriesId(bytes.read_u64()?);
        let change = match bytes.read_array()? {
            [tag @ (TAG_GRANT | TAG_GRANT_WITH_DEBT)] => Self::Grant(NewGrant {
                series,
                key: bytes.read_key()?,
                name: read_name(bytes)?.into(),
                id: read_text(bytes)?,
                amount: bytes.read_u64()?,
                used: bytes.read_u64()?,
                expires_at: bytes.read_optional_u32()?,
                reason: read_text(bytes)?,
                debt: match tag {
                    TAG_GRANT => 0,
                    _ => bytes.read_u64().filter(|debt| *debt > 0)?,
                },
            }),
            [TAG_REVOKE] => Self::Revoke(series, read_text(bytes)?),
            [TAG_REVOKE_PART] => {
                Self::RevokePart { series, id: read_text(bytes)?, refunded: bytes.read_u64()? }
            }
            [TAG_DELETE_BALANCES] => Self::DeleteBalances(series),
            [TAG_DELETE_SOME_BALANCES] => {
                Self::DeleteSomeBalances(series, bytes.read_list(ByteReader::read_key)?)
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
        out.write_key(key);
        out.write_u64s(&[self.series.0, self.debt, used, expired, revoked]);
        out.write_u32s(&[self.next_number, self.pruned_at]);
        out.push(self.is_low.into());
        out.write_short_bytes(&self.name);

        out.write_u32(self.grants.len() as u32);
        for grant in &self.grants {
            put_grant(grant, out);
        }

        out.write_u32(self.draws.len() as u32);
        for draw in &self.draws {
            out.write_u32(draw.grant);
            out.write_u64(draw.units);
        }

        out.write_u32(self.paid.len() as u32);
        for Total { window, units } in &self.paid {
            out.write_u32s(&[window.opens_at, window.ends_at]);
            out.write_i64(*units);
        }
    }

    /// Decodes a balance and its key, and rejects the balance if its grants and draws disagree.
    pub fn decode(bytes: &mut &[u8]) -> Option<(Key, Self)> {
        let key = bytes.read_key()?;
        let mut balance = Self {
            series: SeriesId(bytes.read_u64()?),
            debt: bytes.read_u64()?,
            pruned: read_pruned(bytes)?,
            next_number: bytes.read_u32().filter(|number| *number <= u32::MAX / 2)?,
            pruned_at: bytes.read_u32()?,
            is_low: bytes.read_bool()?,
            name: read_name(bytes)?.into(),
            grants: bytes.read_list(read_grant)?,
            draws: bytes.read_list(|bytes| {
                Some(Draw { grant: bytes.read_u32()?, units: bytes.read_u64()? })
            })?,
            paid: bytes.read_list(read_paid).filter(|paid| paid.len() <= WINDOWS_MAX)?,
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
        out.write_key(key);
        out.write_u32(self.review_at.unwrap_or(NONE));
        for grant in &self.grants {
            out.write_u32(grant.exhausted_at.unwrap_or(NONE));
        }
    }

    /// Decodes the output of [`Self::encode_ages`], after the key.
    pub(super) fn decode_ages(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.review_at = bytes.read_optional_u32()?;
        for grant in &mut self.grants {
            grant.exhausted_at = bytes.read_optional_u32()?;
        }
        self.reindex();
        Some(())
    }

    /// Returns whether a grant is partially revoked, which data format 6 cannot store.
    pub fn has_revoked_parts(&self) -> bool {
        self.grants.iter().any(|grant| grant.refunded > 0)
    }

    pub fn encode_revoked_parts(&self, key: Key, out: &mut Vec<u8>) {
        out.write_key(key);
        for grant in &self.grants {
            out.write_u64(grant.refunded);
        }
    }

    /// Decodes the output of [`Self::encode_revoked_parts`], after the key.
    pub(super) fn decode_revoked_parts(&mut self, bytes: &mut &[u8]) -> Option<()> {
        for grant in &mut self.grants {
            grant.refunded = bytes.read_u64().filter(|units| *units <= UNITS_MAX)?;
        }
        self.reindex();
        Some(())
    }
}

fn put_grant(grant: &Grant, out: &mut Vec<u8>) {
    out.write_short_bytes(grant.id.as_bytes());
    out.write_short_bytes(grant.reason.as_bytes());
    out.write_u64s(&[grant.amount, grant.used]);
    out.write_u32s(&[grant.number, grant.granted_at]);
    out.write_u32s(&[grant.expires_at.unwrap_or(NONE), grant.revoked_at.unwrap_or(NONE)]);
}

fn read_grant(bytes: &mut &[u8]) -> Option<Grant> {
    Some(Grant {
        id: read_text(bytes)?,
        reason: read_text(bytes)?,
        amount: bytes.read_u64().filter(|amount| *amount <= UNITS_MAX)?,
        used: bytes.read_u64()?,
        number: bytes.read_u32()?,
        granted_at: bytes.read_u32()?,
        expires_at: bytes.read_optional_u32()?,
        revoked_at: bytes.read_optional_u32()?,
        exhausted_at: None,
        refunded: 0,
    })
}

fn read_pruned(bytes: &mut &[u8]) -> Option<Breakdown> {
    let [used, expired, revoked] = bytes.read_u64s()?;
    let granted = used.saturating_add(expired).saturating_add(revoked);
    Some(Breakdown { granted, used, expired, revoked, balance: 0 })
}

fn read_paid(bytes: &mut &[u8]) -> Option<Total> {
    Some(Total { window: read_window(bytes)?, units: bytes.read_i64()? })
}

fn read_text(bytes: &mut &[u8]) -> Option<Box<str>> {
    str::from_utf8(read_name(bytes)?).ok().map(Box::from)
}
