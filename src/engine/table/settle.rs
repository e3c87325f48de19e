//! Corrects a counter for a reservation: refunds units, or charges an overrun.
//!
//! The charge has the quota from the time of the reservation, which may be out of date. So these
//! functions never convert a bucket, as a check would.

use crate::engine::charge::{Charge, PastCharge};
use crate::engine::decision::Refusal;
use crate::engine::kinds::CounterStorage;
use crate::engine::quota::Quota;
use crate::engine::sync::Ordering;
use crate::engine::time::Now;

use super::check::{has_stale_quota, within_horizon};
use super::locked::{CounterChange, LockedCounter};
use super::slot::SlotId;
use super::{Pinned, Stamp};

impl Pinned<'_> {
    /// Gives back up to `units` of an earlier charge: those that still count.
    pub fn refund<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        units: u64,
        past: PastCharge,
        stamp: &mut Stamp<F>,
    ) {
        if has_units(charge)
            && let Some(locked) = self.lock_existing(SlotId::of(charge))
        {
            self.correct(locked, charge, CounterChange::Refund(units, past), stamp.renew());
        }
    }

    /// Charges units that were used already, however much debt that makes.
    ///
    /// # Errors
    /// The counter is new, and the table has no room for it.
    pub fn overrun<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        units: u64,
        stamp: &mut Stamp<F>,
    ) -> Result<(), Refusal> {
        if has_units(charge) {
            self.help_moves(core::slice::from_ref(charge));
            self.correct(self.lock(charge)?, charge, CounterChange::Overrun(units), stamp.renew());
        }
        Ok(())
    }

    /// Whether a check must not use the charge any more: its calendar windows are not the current
    /// ones, or its bucket is in use by another quota.
    pub fn is_outdated<F: FnMut() -> Now>(&self, charge: &Charge, stamp: &mut Stamp<F>) -> bool {
        if !is_valid_at(charge, stamp.now()) {
            return true;
        }
        if !matches!(charge.quota, Quota::Bucket(_)) {
            return false;
        }
        self.lock_existing(SlotId::of(charge)).is_some_and(|locked| {
            let is_other = self.is_used_by_other_quota(&locked, charge, stamp.now());
            self.unlock(&locked, charge.key);
            is_other
        })
    }

    /// A number that no permit or reservation has had.
    pub fn next_serial(&self) -> u64 {
        // Relaxed: the number only has to be unique.
        self.table.next_permit.fetch_add(1, Ordering::Relaxed)
    }

    /// Changes a counter and unlocks it. Changes nothing if the charge is not valid at `now`.
    fn correct(
        &self,
        mut locked: LockedCounter<'_>,
        charge: &Charge,
        change: CounterChange,
        now: Now,
    ) {
        if is_valid_at(charge, now) {
            self.save_before_change(&mut locked, charge.key, self.active_snapshot());
            let is_other = self.is_used_by_other_quota(&locked, charge, now);
            if !is_other {
                self.catch_up(&mut locked, charge, now);
            }
            if !is_other || matches!(change, CounterChange::Overrun(_)) {
                self.change(&mut locked, charge, change, 0, now);
            }
        }
        self.unlock(&locked, charge.key);
    }

    /// Whether the bucket is in use by another quota. A full bucket never is, because some replicas
    /// may have swept it already, and all must decide alike.
    fn is_used_by_other_quota(
        &self,
        locked: &LockedCounter<'_>,
        charge: &Charge,
        now: Now,
    ) -> bool {
        has_stale_quota(locked.slot.meta(), charge)
            && !self.fill(locked, &charge.quota, 0, now).is_fresh()
    }
}

/// Whether the charge is valid at `now`: cluster time is within the table's horizon, and a calendar
/// charge knows the window at `now`. Only a jump of the clock leads to a window that it does not
/// know.
fn is_valid_at(charge: &Charge, now: Now) -> bool {
    let is_other = matches!(charge.quota, Quota::Calendar(calendar) if !calendar.is_for(now));
    within_horizon(now).is_ok() && !is_other
}

fn has_units(charge: &Charge) -> bool {
    matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring)
}
