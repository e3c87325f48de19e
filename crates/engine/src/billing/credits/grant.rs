//! One grant of credits, and the breakdown that grants add up to.

use alloc::boxed::Box;
use core::ops::Add;

/// An id is remembered for this many seconds after its grant has ended.
pub const ID_RETENTION_SECS: u32 = 400 * 86_400;

/// A grant ends once it has been used up for this many seconds.
pub(super) const REFUNDABLE_SECS: u32 = 400 * 86_400;

/// One lot of prepaid credits, with an id and perhaps an expiry. Times are seconds since the epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The seller's id for the grant. It is unique within the limit.
    pub id: Box<str>,
    /// Why it was given. It may be empty.
    pub reason: Box<str>,
    /// How many grants the customer had before it.
    pub number: u32,
    /// The granted units. Zero means that the id was revoked before any grant had it.
    pub amount: u64,
    /// What it has paid, less refunds.
    pub used: u64,
    /// The largest number that a [partial revocation](super::CreditChange::RevokePart) has named.
    pub refunded: u64,
    /// When the order for the grant was accepted.
    pub granted_at: u32,
    /// The first second in which it pays nothing.
    pub expires_at: Option<u32>,
    /// When the grant was revoked. A grant that has expired cannot be revoked any more.
    pub revoked_at: Option<u32>,
    /// Since when it has had nothing left.
    pub exhausted_at: Option<u32>,
}

/// What has become of granted units: granted = used + expired + revoked + balance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Breakdown {
    /// All that was granted.
    pub granted: u64,
    /// What was used, with any debt.
    pub used: u64,
    /// What has lapsed at an expiry.
    pub expired: u64,
    /// What was taken back.
    pub revoked: u64,
    /// What can be used. It is negative after an [overrun](crate::kinds#debt).
    pub balance: i64,
}

/// How much of a grant a revocation takes back.
#[derive(Clone, Copy)]
pub(super) enum RevocationExtent {
    Whole,
    /// See [`Grant::refunded`].
    Part(u64),
}

impl Grant {
    pub(super) fn revoke(&mut self, extent: RevocationExtent, now: u32) {
        match extent {
            RevocationExtent::Whole => self.revoked_at = Some(now),
            RevocationExtent::Part(refunded) => self.refunded = self.refunded.max(refunded),
        }
    }

    /// Whether at least so much was revoked before.
    pub(super) fn is_revoked_to(&self, extent: RevocationExtent) -> bool {
        self.revoked_at.is_some()
            || matches!(extent, RevocationExtent::Part(refunded) if refunded <= self.refunded)
    }

    /// Whether the grant has expired, is revoked, or was used up long ago. Until then, a refund
    /// may fill it again.
    pub fn has_ended(&self, now: u32) -> bool {
        self.revoked_at.is_some()
            || self.expires_at.is_some_and(|expires_at| expires_at <= now)
            || self.is_past_refund_period(now)
    }

    pub(super) fn is_past_refund_period(&self, now: u32) -> bool {
        self.exhausted_at.is_some_and(|since| since.saturating_add(REFUNDABLE_SECS) <= now)
    }

    /// Whether it only remembers a revocation that came before its grant.
    pub fn is_tombstone(&self) -> bool {
        self.amount == 0
    }

    /// Whether it only remembers a partial revocation, so that its grant may still come.
    pub(super) fn is_placeholder(&self) -> bool {
        self.is_tombstone() && self.revoked_at.is_none()
    }

    /// The units that partial revocations have taken back. They cannot take what is used.
    pub(super) fn revoked_part(&self) -> u64 {
        self.refunded.min(self.amount - self.used)
    }

    /// The units that are neither paid nor in the revoked part, whether or not it may still pay.
    pub(crate) fn unused(&self) -> u64 {
        (self.amount - self.used).saturating_sub(self.refunded)
    }

    /// What it can still pay.
    pub fn remaining(&self, now: u32) -> u64 {
        if self.has_ended(now) { 0 } else { self.unused() }
    }

    /// What has become of the grant's units by `now`: its line in a statement.
    pub fn breakdown(&self, now: u32) -> Breakdown {
        let unused = self.unused();
        let revoked = self.revoked_part();
        let breakdown =
            Breakdown { granted: self.amount, used: self.used, revoked, ..Breakdown::default() };
        match self.revoked_at {
            Some(_) => Breakdown { revoked: revoked + unused, ..breakdown },
            None if self.has_ended(now) => Breakdown { expired: unused, ..breakdown },
            None => Breakdown { balance: unused.cast_signed(), ..breakdown },
        }
    }

    /// When the id may be used again after an expiry or a revocation. An order that arrived after
    /// its own expiry may be repeated too, so for it the time counts from its arrival.
    pub(super) fn prunable_at(&self) -> Option<u32> {
        let ends_at = if self.is_placeholder() {
            self.granted_at
        } else {
            self.revoked_at.or(self.expires_at)?
        };
        Some(ends_at.max(self.granted_at).saturating_add(ID_RETENTION_SECS))
    }
}

impl Add for Breakdown {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            granted: self.granted.saturating_add(other.granted),
            used: self.used.saturating_add(other.used),
            expired: self.expired.saturating_add(other.expired),
            revoked: self.revoked.saturating_add(other.revoked),
            balance: self.balance.saturating_add(other.balance),
        }
    }
}
