//! Charges on wide counters that wait for no other thread: sliding windows, and numbers that do not
//! fit the state word. The counter must exist, and no other thread may have locked it.
//!
//! A wide counter can only be read under its lock. A check here takes the lock by one swap or gives
//! up, so it needs no order of keys. It is decided at the time it came with, like a check of
//! [narrow] counters. If another thread has moved the counter on to a later window or sub-window,
//! it gives up too: [the way that waits] reads the clock again.
//!
//! [narrow]: crate::kinds#narrow-and-wide
//! [the way that waits]: crate::table::all_locked

use crate::charge::Charge;
use crate::decision::Reading;
use crate::kinds::Fill;
use crate::quota::{Align, Quota};
use crate::time::Now;

use super::Pinned;
use super::charges::{needed, reading, taken};
use super::convert::PastQuota;
use super::locked::{CounterChange, LockedCounter};
use super::shard::Shard;
use super::slot::{Payload, Slot, SlotId, SnapshotTag, Word};

/// A wide counter that this thread has locked for a charge, and not changed.
#[derive(Clone, Copy)]
pub(super) struct WideCounter<'g> {
    slot: &'g Slot,
    payload: Payload,
    /// Whether the charge fits.
    pub(super) fits: bool,
}

impl WideCounter<'_> {
    /// Ends the lock without a change.
    #[inline]
    pub(super) fn unlock(self) {
        self.slot.unlock(Word::live(self.payload));
    }
}

impl Pinned<'_> {
    /// Decides a check of one wide counter. `None`: no answer, and nothing was charged.
    #[inline(always)]
    pub(super) fn try_one_wide(&self, shard: &Shard, charge: &Charge, now: Now) -> Option<Reading> {
        let slot = shard.find_unless_growing(SlotId::of(charge), self.table.layout, &self.guard)?;
        let wide = self.try_lock_wide(slot, charge, now)?;

        // Ask under the lock (see `before_images`). The way that waits saves the counter first.
        if self.active_snapshot() != SnapshotTag::NONE {
            wide.unlock();
            return None;
        }

        let fill = self.finish_wide(wide, charge, wide.fits, now);
        Some(Reading { fits: wide.fits, ..reading(charge, fill) })
    }

    /// Locks the counter in a slot, and finds out whether the charge fits. `None`: the counter is
    /// not wide, another thread has it, or the charge needs the way that waits. It is not locked
    /// then.
    #[inline(always)]
    pub(super) fn try_lock_wide<'g>(
        &self,
        slot: &'g Slot,
        charge: &Charge,
        now: Now,
    ) -> Option<WideCounter<'g>> {
        let payload = slot.word().wide_live()?;
        // Acquire and release, see `Slot::swap`: this thread now sees what the last owner wrote to
        // the counter's wide form.
        if !slot.swap(Word::live(payload), Word::locked(payload)) {
            return None;
        }

        let fits = self.fits_wide(&LockedCounter::new(slot, payload), charge, now);
        let wide = WideCounter { slot, payload, fits: fits == Some(true) };
        if !wide.fits && (fits.is_none() || charge.on.may_charge_without_room()) {
            wide.unlock();
            return None;
        }
        Some(wide)
    }

    /// Whether a charge fits. `None`: the counter was last charged at a later time or by another
    /// quota, or the charge may begin a lockout's block.
    #[inline(always)]
    fn fits_wide(&self, locked: &LockedCounter<'_>, charge: &Charge, now: Now) -> Option<bool> {
        let quota = &charge.quota;
        let cost = needed(charge, charge.cost);
        if let Quota::Sliding(sliding) = quota {
            return self.table.rings.at(locked.payload.ring_id()?).fits(sliding, cost, now);
        }

        let fill = self.fill(locked, quota, cost, now);
        let needs_slow_way = match (quota, fill) {
            (Quota::Fixed(fixed), Fill::Window { opened, .. }) => {
                fixed.align() == Align::First && opened > now.time.as_nanos()
            }
            (Quota::Bucket(_), _) => {
                self.table.has_stale_quota(locked.slot.meta(), charge)
                    || !matches!(self.past_quota(locked, charge), PastQuota::Same)
            }
            _ => false,
        };
        (!needs_slow_way).then(|| quota.fits(fill, cost))
    }

    /// Makes the charge if `is_charged`, and ends the lock. Returns the fill of the counter then.
    #[inline(always)]
    pub(super) fn finish_wide(
        &self,
        wide: WideCounter<'_>,
        charge: &Charge,
        is_charged: bool,
        now: Now,
    ) -> Fill {
        let mut locked = LockedCounter::new(wide.slot, wide.payload);
        let cost = needed(charge, charge.cost);
        if !is_charged || taken(charge, cost) == 0 {
            let fill = self.fill(&locked, &charge.quota, cost, now);
            wide.unlock();
            return fill;
        }

        let rings = &self.table.rings;
        if let Quota::Sliding(sliding) = &charge.quota
            && let Some(id) = wide.payload.ring_id()
            && let Some(fill) = rings.at(id).try_charge(sliding, cost, now)
        {
            wide.unlock();
            return fill;
        }

        let fill = self.change(&mut locked, charge, CounterChange::Charge(cost), cost, now);
        self.unlock(&locked, charge.key);
        fill
    }
}
