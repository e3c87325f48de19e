//! A read-only view of each limit's shares and write-offs, which threads use without locking the
//! registry.
//!
//! For example, three holders with shares of 100 make 300 outstanding units. If one holder is lost,
//! 200 remain, plus a write-off of 100. Each counter owes the write-off until it ends, or until a
//! flag records that the counter has paid.

use alloc::vec::Vec;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, LimitId, PastCharge};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::kinds::CounterStorage;
use crate::quota::Quota;
use crate::sync::{AtomicBool, Ordering};
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now};

use super::flags::{CounterFlag, CounterFlags};
use super::share::Share;
use super::write_off::{ShareBound, WRITE_OFFS_MAX, WriteOff};

/// The shares and write-offs of all limits. A new map is published whenever they change.
pub struct OutstandingSharesMap {
    /// Indexed by limit id.
    limits: Vec<OutstandingShares>,
    pub(super) holder_count: u64,
    pub(super) bound: Option<ShareBound>,
    pub(super) flags: CounterFlags,
    is_current: AtomicBool,
}

/// The shares and write-offs of one limit.
#[derive(Clone, Default)]
pub(super) struct OutstandingShares {
    /// The sum of `shares`.
    pub(super) units: u64,
    /// The units of each holder's share.
    pub(super) shares: Vec<u64>,
    /// Oldest first.
    pub(super) write_offs: Vec<WriteOff>,
}

impl OutstandingSharesMap {
    pub(super) fn new(
        limits: Vec<OutstandingShares>,
        holder_count: u64,
        bound: Option<ShareBound>,
    ) -> Self {
        Self {
            limits,
            holder_count,
            bound,
            flags: CounterFlags::new(),
            is_current: AtomicBool::new(true),
        }
    }

    /// Marks this map as outdated, so that no more requests are admitted with it. Call it before
    /// the table is replaced, or modified under a newer map.
    pub fn invalidate(&self) {
        // Relaxed is enough. A reader calls `is_current` after reading the table, and acquiring any
        // later write to the table makes this store visible.
        self.is_current.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Relaxed)
    }

    /// Returns `None` under the rules before apply version 7, which have no bound.
    pub fn bound(&self) -> Option<ShareBound> {
        self.bound
    }

    /// Returns the limits that have shares or write-offs.
    pub fn limits(&self) -> impl Iterator<Item = LimitId> {
        (0..)
            .map(LimitId)
            .zip(&self.limits)
            .filter(|(_, limit_shares)| limit_shares.has_shares_or_write_offs())
            .map(|(limit, _)| limit)
    }

    /// Returns `None` if the limit has no shares or write-offs, or they do not apply to this kind
    /// of quota.
    #[inline]
    pub(super) fn for_charge(&self, charge: &Charge) -> Option<&OutstandingShares> {
        let counts_units = match &charge.quota {
            // Units cannot be withheld from a limit with a lockout, because they could trigger the
            // block.
            Quota::Sliding(sliding) => sliding.block() == Nanos::ZERO,
            quota => quota.storage() == CounterStorage::Numbers,
        };
        self.limits
            .get(usize::from(charge.limit.0))
            .filter(|limit_shares| counts_units && limit_shares.has_shares_or_write_offs())
    }

    /// Returns the largest share that a request with `quota` leaves room for and pays write-offs
    /// for.
    pub(super) fn share_max(&self, quota: &Quota) -> u64 {
        self.bound.map_or(u64::MAX, |_| Share::units_max(quota))
    }

    /// Returns the written-off units that count against the charge's counter but have not been
    /// charged to it.
    ///
    /// Call this before reading the counter. A bucket is charged before its flag is set, so the
    /// opposite order could miss the units.
    ///
    /// # Errors
    ///
    /// See [`Refusal`].
    #[inline]
    pub fn unpaid_write_off_units(
        &self,
        charge: &Charge,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<u64, Refusal> {
        let write_offs =
            self.for_charge(charge).map_or(&[][..], |limit_shares| &limit_shares.write_offs);
        // A chain link may have write-offs from an earlier policy. They must not turn into overage.
        if charge.on.chain_position().is_some()
            || !write_offs.iter().any(|write_off| write_off.applies_to(&charge.quota, now))
        {
            return Ok(0);
        }

        let share_max = self.share_max(&charge.quota);
        // The first write-off of a full list may be the sum of several, so its size is judged by
        // the next one.
        let is_full = write_offs.len() == WRITE_OFFS_MAX;
        let counting = write_offs.iter().enumerate().filter(|(index, write_off)| {
            let share = if *index == 0 && is_full { write_offs[1].units } else { write_off.units };
            share <= share_max && write_off.applies_to(&charge.quota, now)
        });

        let paid_through =
            self.flags.expires_at(CounterFlag::WriteOffsPaid, charge.key, pinned, now)?;
        let unpaid = counting.filter(|(_, write_off)| Some(write_off.ends_at()) > paid_through);
        Ok(unpaid.fold(0, |sum, (_, write_off)| sum.saturating_add(write_off.units)))
    }

    /// Marks all current write-offs as paid by the charge's counter. Returns `false` if the flag
    /// cannot be stored, which happens only on a standalone node with a full table.
    pub(super) fn mark_paid(&self, charge: &Charge, pinned: &Pinned<'_>, now: Now) -> bool {
        let last = self.for_charge(charge).and_then(|limit_shares| limit_shares.write_offs.last());
        last.is_none_or(|last| {
            self.flags
                .extend(CounterFlag::WriteOffsPaid, charge.key, last.ends_at(), pinned, now)
                .is_ok()
        })
    }

    pub fn has_write_off(&self, charges: &[Charge]) -> bool {
        charges
            .iter()
            .filter_map(|charge| self.for_charge(charge))
            .any(|limit_shares| !limit_shares.write_offs.is_empty())
    }

    /// Returns `true` if `charges` would leave room for all outstanding shares, so that the guard
    /// can be skipped. Ignores write-offs, and returns `false` for anything but simple charges.
    #[inline]
    pub(crate) fn has_headroom_after(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> bool {
        if charges.len() > CHARGES_MAX {
            return false;
        }

        for (index, charge) in charges.iter().enumerate() {
            let is_simple = charge.on == ChargeOn::Allow
                && charges[..index].iter().all(|other| other.key != charge.key);
            if !is_simple {
                return false;
            }

            let Ok(fill) = pinned.read(charge, now) else { return false };
            let needed = self
                .for_charge(charge)
                .map_or(0, |limit_shares| charge.cost.saturating_add(limit_shares.units));
            if charge.quota.remaining(fill) < needed {
                return false;
            }
        }
        true
    }

    /// Charges a bucket its unpaid write-offs, once. Other kinds withhold the units at each
    /// decision instead.
    pub(super) fn charge_write_offs(
        &self,
        charge: &Charge,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<(), Refusal> {
        if let Quota::Bucket(_) = charge.quota
            && let written_off @ 1.. = self.unpaid_write_off_units(charge, pinned, now)?
        {
            // Without a bound, an override can be far smaller than a share. A quota change caps
            // debt in the same way.
            let units = written_off.min(charge.quota.limit());
            let clock = &mut DecisionClock::at(now);
            pinned.overrun(charge, units, clock)?;
            if !self.mark_paid(charge, pinned, now) {
                // Undo the charge. Without the flag, the bucket would pay again at its next use.
                let past = PastCharge { units, at: now.time, window: None };
                pinned.refund(charge, units, past, clock);
            }
        }
        Ok(())
    }

    /// Decides like [`Pinned::peek`], but counts unpaid write-offs as spent.
    ///
    /// # Errors
    ///
    /// See [`Refusal`].
    pub fn peek(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        let decision = pinned.peek(charges, &mut DecisionClock::at(now), readings)?;
        for (charge, reading) in charges.iter().zip(&mut *readings) {
            if let written_off @ 1.. = self.unpaid_write_off_units(charge, pinned, now)? {
                let cost = reading.cost.saturating_add(written_off);
                let fill = pinned.read(&Charge { cost, ..*charge }, now)?;
                reading.fill = charge.quota.with_units(fill, written_off, now);
                reading.fits = charge.fits(reading.fill, reading.cost);
            }
        }

        let passes = readings.iter().all(Reading::passes);
        let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
        let delay = if passes { decision.delay } else { Nanos::ZERO };
        Ok(Decision { verdict, binding: binding_index(verdict, readings), delay, ..decision })
    }
}

impl OutstandingShares {
    fn has_shares_or_write_offs(&self) -> bool {
        self.units > 0 || !self.write_offs.is_empty()
    }
}
