//! Checks of several counters that wait for no other thread. This is the common case of a request
//! with several limits: all counters exist in narrow form, and no other thread has locked one of
//! them. A counter may be missing if the check charges it nothing.
//!
//! 1. Read all words, and decide.
//! 2. If the request is denied, nothing needs to change.
//! 3. Lock each word by a compare-and-swap from the value that was read. Once all are locked, they
//!    still say what the decision was made from.
//! 4. Write the new values, which unlocks them.
//!
//! If a lock fails, the words locked so far get their old values back. That undoes no charge, since
//! no other thread could change them meanwhile. The caller then takes the way that waits,
//! [`Pinned::check_locked`].
//!
//! The check is decided at the time it came with, not at the time of its locks. That admits nothing
//! too much: if another thread has charged a counter at a later time, the counter looks as full as
//! it was then, or fuller.

use alloc::vec::Vec;

use crate::engine::charge::{Charge, ChargeOn};
use crate::engine::decision::{Reading, Verdict};
use crate::engine::kinds::{CounterStorage, NarrowCharge};
use crate::engine::time::Now;

use super::Pinned;
use super::array::{Home, Located};
use super::check::{first_reading, has_stale_quota, needed, reading, taken, within_window};
use super::slot::{Payload, Slot, SlotId, SnapshotTag, Word};
use super::stack_vec::StackVec;

/// The most counters that a check may have here. Real APIs put fewer limits on one request.
const COUNTERS_MAX: usize = 8;

/// A counter that the check is going to charge.
#[derive(Clone, Copy)]
struct PlannedWrite<'g> {
    slot: &'g Slot,
    /// What it held when the check read it.
    from: Payload,
    /// What it will hold if the check is allowed.
    to: Payload,
    /// The index of its charge.
    index: usize,
}

/// What a charge would do to its counter.
struct Preview<'g> {
    /// `None` if there is no counter and the check takes nothing. Then it does not matter whether
    /// another thread inserts the counter.
    slot: Option<(&'g Slot, Payload)>,
    /// What the counter holds after the charge, how full it is then, and whether the cost fits.
    charged: NarrowCharge,
}

impl Pinned<'_> {
    /// Decides a check of several charges and gives each its reading, in order. `None`: no answer.
    /// Then nothing has changed, and the contents of `readings` mean nothing.
    pub(super) fn try_several(
        &self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Verdict> {
        let mut homes = StackVec::new();
        self.find_homes(charges, &mut homes)?;
        let mut homes = homes.as_slice().iter();
        let mut writes: StackVec<_, COUNTERS_MAX> = StackVec::new();
        let (mut allow, mut any_absent) = (true, false);
        for (index, charge) in charges.iter().enumerate() {
            if charge.quota.storage() == CounterStorage::None {
                let reading = first_reading(charge);
                allow &= reading.passes();
                readings.push(reading);
                continue;
            }
            let Preview { slot, charged } = self.preview(charge, *homes.next()?, now)?;
            // A check takes nothing from a limit that reports charge. If the units that it needs
            // are not left, the caller finds out when they are.
            let cost = needed(charge, charge.cost);
            if charge.on.is_afterwards() && !charge.quota.fits(charged.fill, cost) {
                return None;
            }
            match slot {
                None => any_absent = true,
                Some((slot, from)) => {
                    let to = Payload::narrow(charged.value);
                    writes.push(PlannedWrite { slot, from, to, index })?;
                }
            }
            let reading = Reading { cost, fits: charged.fits, ..reading(charge, charged.fill) };
            allow &= reading.passes();
            readings.push(reading);
        }
        let writes = writes.as_slice();
        if !allow {
            return self.deny_several(charges, writes, now, readings);
        }
        // Two charges on one counter must be added up, which this way does not do. If the counter
        // exists, its second lock fails below. If it does not exist, nothing would notice.
        if any_absent && has_duplicate_key(charges) {
            return None;
        }
        for (locked, write) in writes.iter().enumerate() {
            // Acquire and release: the lock sees all that the last owner wrote, and the next owner
            // sees ours.
            let is_locked = write.slot.swap(Word::live(write.from), Word::locked(write.from));
            // The quota is looked at again: another thread may have changed it and left the word as
            // it was. Under the lock it cannot change any more.
            if !is_locked || has_stale_quota(write.slot.meta(), &charges[write.index]) {
                let locked = locked + usize::from(is_locked);
                return unlock_unchanged(&writes[..locked]);
            }
        }
        // Ask only now that all are locked, so that a snapshot sees the whole check or nothing of
        // it (see `before_images`). If a snapshot runs, the way that waits saves the counters
        // first.
        if self.active_snapshot() != SnapshotTag::NONE {
            return unlock_unchanged(writes);
        }
        // Other threads see the charges one after the other, but nobody can charge or read a
        // counter that is still locked.
        for write in writes {
            write.slot.unlock(Word::live(write.to));
        }
        Some(Verdict::Allow)
    }

    /// Finds where the search for each counter begins, and prefetches all of these slots before the
    /// first is read, so that the cache misses overlap. `None`: there are too many counters, or one
    /// has no narrow form, so that reading the others would be wasted.
    #[inline]
    fn find_homes<'g>(
        &'g self,
        charges: &[Charge],
        homes: &mut StackVec<Home<'g>, COUNTERS_MAX>,
    ) -> Option<()> {
        for charge in charges {
            match charge.quota.storage() {
                CounterStorage::Numbers => {
                    let shard = self.table.shard(charge.key);
                    let home = shard.home(charge.key, self.table.shape, &self.guard);
                    home.prefetch_near();
                    homes.push(home)?;
                }
                CounterStorage::Ring | CounterStorage::Permits => return None,
                CounterStorage::None => {}
            }
        }
        Some(())
    }

    /// Finishes a check that is denied, with readings of the counters as they were. `None`: the
    /// check must be decided again under locks, because a limit is charged for denied requests too,
    /// or because two charges on one counter must be added up.
    fn deny_several(
        &self,
        charges: &[Charge],
        writes: &[PlannedWrite<'_>],
        now: Now,
        readings: &mut [Reading],
    ) -> Option<Verdict> {
        let always = charges.iter().any(|charge| charge.on == ChargeOn::Always);
        if always || has_duplicate_key(charges) {
            return None;
        }
        for PlannedWrite { index, from, .. } in writes {
            readings[*index].fill = charges[*index].quota.fill_narrow(from.value(), now);
        }
        Some(Verdict::Deny)
    }

    /// Works out one charge without making it. `None`: the counter is locked, moving, wide, new, or
    /// has another quota, or it must be charged although the cost does not fit.
    #[inline]
    fn preview<'g>(&'g self, charge: &Charge, home: Home<'g>, now: Now) -> Option<Preview<'g>> {
        if within_window(charge, now).is_err() || charge.on == ChargeOn::Debt && charge.cost > 0 {
            return None;
        }
        let cost = taken(charge, charge.cost);
        let fresh = || {
            let fill = charge.quota.fill_narrow(0, now);
            let charged = NarrowCharge { value: 0, fill, fits: true };
            (cost == 0).then_some(Preview { slot: None, charged })
        };
        let slot = match home.locate_unless_growing(SlotId::of(charge), &self.guard)? {
            Located::Found(slot) => slot,
            _ => return fresh(),
        };
        let word = slot.word();
        let Some(from) = word.narrow_live() else {
            return if word == Word::DEAD { fresh() } else { None };
        };
        if has_stale_quota(slot.meta(), charge) {
            return None;
        }
        let charged = charge.quota.charge_narrow(from.value(), cost, now)?;
        if !charged.fits && charge.on == ChargeOn::Always {
            return None;
        }
        Some(Preview { slot: Some((slot, from)), charged })
    }
}

/// Whether two charges are on one counter.
fn has_duplicate_key(charges: &[Charge]) -> bool {
    let keeps = |charge: &&Charge| charge.quota.storage() != CounterStorage::None;
    let mut kept = charges.iter().enumerate().filter(|(_, charge)| keeps(charge));
    kept.any(|(at, charge)| {
        let id = SlotId::of(charge);
        charges[..at].iter().filter(keeps).any(|other| SlotId::of(other) == id)
    })
}

/// Gives locked words their old values back.
#[cold]
fn unlock_unchanged<T>(writes: &[PlannedWrite<'_>]) -> Option<T> {
    for write in writes {
        write.slot.unlock(Word::live(write.from));
    }
    None
}
