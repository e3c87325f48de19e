//! Corrects a counter for a reservation: refunds units, or charges an [overrun].
//!
//! The charge has the quota from the time of the [reservation], which may be out of date. So these
//! functions never convert a bucket, as a check would.
//!
//! For example, a reservation has charged 100 units. If 70 were used, up to 30 are refunded. If 120
//! were used, the other 20 are charged even above the quota.
//!
//! [reservation]: crate::reservation
//! [overrun]: crate::kinds#debt

use core::convert::Infallible;

use crate::charge::{Charge, PastCharge};
use crate::decision::Refusal;
use crate::kinds::CounterStorage;
use crate::quota::Quota;
use crate::sync::Ordering;
use crate::time::Now;

use super::convert::PastQuota;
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
        self.table.reach(stamp.now());
        if has_units(charge)
            && let Some(locked) = self.lock_existing(SlotId::of(charge))
        {
            self.correct(locked, charge, CounterChange::Refund(units, past), stamp.renew());
        }
    }

    /// Charges units that were used already, however much debt that makes.
    ///
    /// # Errors
    /// The counter is new, and the table has no capacity for it.
    pub fn overrun<F: FnMut() -> Now>(
        &self,
        charge: &Charge,
        units: u64,
        stamp: &mut Stamp<F>,
    ) -> Result<(), Refusal> {
        self.table.reach(stamp.now());
        if has_units(charge) {
            self.help_moves(core::slice::from_ref(charge));
            let locked = self.lock(charge)?;
            self.correct(locked, charge, CounterChange::Overrun(units), stamp.renew());
        }
        Ok(())
    }

    /// Like [`Pinned::overrun`], for a link of a split chain. It makes the counter even beyond the
    /// caps, because without one the link would pay for everything.
    pub fn overrun_beyond_caps(&self, charge: &Charge, units: u64, now: Now) {
        self.table.reach(now);
        if has_units(charge) {
            self.help_moves(core::slice::from_ref(charge));
            let Ok(locked) = self.lock_counting(charge, |shard| {
                self.table.counts.restore(charge.limit, 1);
                shard.count_live();
                Ok::<_, Infallible>(())
            });
            self.correct(locked, charge, CounterChange::Overrun(units), now);
        }
    }

    /// Whether a check must not use the charge any more: its calendar windows are not the current
    /// ones, or its bucket is in use by another quota.
    pub fn is_outdated<F: FnMut() -> Now>(&self, charge: &Charge, stamp: &mut Stamp<F>) -> bool {
        let now = stamp.now();
        let is_bucket = matches!(charge.quota, Quota::Bucket(_));
        !self.is_valid_at(charge, now) || (is_bucket && self.is_of_other_quota(charge, now))
    }

    /// Whether the charge's bucket is in use by another quota.
    pub(super) fn is_of_other_quota(&self, charge: &Charge, now: Now) -> bool {
        let Some(locked) = self.lock_existing(SlotId::of(charge)) else { return false };
        let is_other = !matches!(self.quota_in_use(&locked, charge, now), PastQuota::Same);
        self.unlock(&locked, charge.key);
        is_other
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
        if self.is_valid_at(charge, now) {
            self.save_before_change(&mut locked, charge.key, self.active_snapshot());
            let quota = match self.quota_in_use(&locked, charge, now) {
                PastQuota::Same => {
                    self.catch_up(&mut locked, charge, now);
                    Some(charge.quota)
                }
                // A bucket that another quota uses gets no refund, but is charged an overrun.
                _ if !matches!(change, CounterChange::Overrun(_)) => None,
                PastQuota::Rate(bucket) => Some(Quota::Bucket(bucket)),
                PastQuota::Other => Some(charge.quota),
            };
            if let Some(quota) = quota {
                self.change(&mut locked, &Charge { quota, ..*charge }, change, 0, now);
            }
        }
        self.unlock(&locked, charge.key);
    }

    /// By which quota the counter is in use. For a refilled bucket that is the charge's, because
    /// some replicas may have swept it already, and all must decide alike.
    fn quota_in_use(&self, locked: &LockedCounter<'_>, charge: &Charge, now: Now) -> PastQuota {
        match self.past_quota(locked, charge) {
            PastQuota::Same => PastQuota::Same,
            _ if self.fill(locked, &charge.quota, 0, now).is_fresh() => PastQuota::Same,
            past => past,
        }
    }

    /// Whether the charge is valid at `now`: cluster time is within the table's horizon, and a
    /// calendar charge knows the window at `now`. Only a jump of the clock leads to a window that
    /// it does not know.
    fn is_valid_at(&self, charge: &Charge, now: Now) -> bool {
        let is_unknown_window =
            matches!(charge.quota, Quota::Calendar(calendar) if !calendar.is_for(now));
        self.table.within_horizon(now).is_ok() && !is_unknown_window
    }
}

/// Whether the charge's counter has units that can be refunded or overrun.
fn has_units(charge: &Charge) -> bool {
    matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring)
}
