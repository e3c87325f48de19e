//! A single grant of prepaid credits, and how its units are accounted for.

use alloc::boxed::Box;
use core::ops::Add;

/// How long a grant's id is remembered after the grant ends.
pub const ID_RETENTION_SECS: u32 = 400 * 86_400;

/// How long an exhausted grant can still receive refunds. The grant then ends.
pub(super) const REFUNDABLE_SECS: u32 = 400 * 86_400;

/// An amount of credits given to one customer. Times are Unix times in seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// Chosen by the seller, and unique within the limit.
    pub id: Box<str>,
    pub reason: Box<str>,
    /// How many grants the customer had received before this one.
    pub number: u32,
    /// 0 in a tombstone.
    pub amount: u64,
    /// Net of refunds. At most `amount`.
    pub used: u64,
    /// The largest cumulative amount that a partial revocation has named. May exceed the unused
    /// units.
    pub refunded: u64,
    pub granted_at: u32,
    /// The first second in which the grant pays nothing.
    pub expires_at: Option<u32>,
    /// Set only by a full revocation. An expired grant can no longer be revoked.
    pub revoked_at: Option<u32>,
    /// Since when the grant has had no units left.
    pub exhausted_at: Option<u32>,
}

/// What became of granted units: `granted = used + expired + revoked + balance`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Breakdown {
    pub granted: u64,
    /// Includes debt.
    pub used: u64,
    pub expired: u64,
    pub revoked: u64,
    /// The units available. Negative after an overrun.
    pub balance: i64,
}

#[derive(Clone, Copy)]
pub(super) enum RevocationExtent {
    Whole,
    /// The cumulative number of refunded units.
    Part(u64),
}

impl Grant {
    pub(super) fn revoke(&mut self, extent: RevocationExtent, now: u32) {
        match extent {
            RevocationExtent::Whole => self.revoked_at = Some(now),
            RevocationExtent::Part(refunded) => self.refunded = self.refunded.max(refunded),
        }
    }

    /// Returns whether a revocation of this extent would change nothing.
    pub(super) fn is_revoked_to(&self, extent: RevocationExtent) -> bool {
        self.revoked_at.is_some()
            || matches!(extent, RevocationExtent::Part(refunded) if refunded <= self.refunded)
    }

    /// Returns whether the grant is revoked, has expired, or was exhausted too long ago for a
    /// refund to refill it.
    pub fn has_ended(&self, now: u32) -> bool {
        self.revoked_at.is_some()
            || self.expires_at.is_some_and(|expires_at| expires_at <= now)
            || self.is_past_refund_period(now)
    }

    pub(super) fn is_past_refund_period(&self, now: u32) -> bool {
        self.exhausted_at.is_some_and(|since| since.saturating_add(REFUNDABLE_SECS) <= now)
    }

    /// Returns whether this only records a revocation of an id that had no grant.
    pub fn is_tombstone(&self) -> bool {
        self.amount == 0
    }

    /// Returns whether this is the tombstone of a partial revocation, which the real grant replaces
    /// when it arrives.
    pub(super) fn is_placeholder(&self) -> bool {
        self.is_tombstone() && self.revoked_at.is_none()
    }

    /// Returns the units that partial revocations have taken back. Used units are never taken back.
    pub(super) fn revoked_part(&self) -> u64 {
        self.refunded.min(self.amount - self.used)
    }

    /// Returns the units that are neither used nor partially revoked, even if the grant has ended.
    pub(crate) fn unused(&self) -> u64 {
        (self.amount - self.used).saturating_sub(self.refunded)
    }

    pub fn remaining(&self, now: u32) -> u64 {
        if self.has_ended(now) { 0 } else { self.unused() }
    }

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

    /// Returns when the id may be reused after an expiry or revocation, or `None` if the grant has
    /// neither.
    ///
    /// A grant that arrived after its own expiry can also be repeated, so its retention period
    /// starts at its arrival.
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
