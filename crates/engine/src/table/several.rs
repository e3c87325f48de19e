//! Checks of several counters that wait for no other thread. This is the common case of a request
//! with several limits: all counters exist, and no other thread has locked one of them. A counter
//! may be missing if the check charges it nothing.
//!
//! 1. Read all words, and decide. A wide counter is locked to be read (see `wide`).
//! 2. If the request is denied, nothing needs to change.
//! 3. Lock each [narrow] word by a compare-and-swap from the value that was read. Once all are
//!    locked, they still say what the decision was made from.
//! 4. Write the new values, which unlocks them.
//!
//! If a lock fails, the words locked so far get their old values back. That undoes no charge, since
//! no other thread could change them meanwhile. The caller then takes [the way that waits],
//! [`Pinned::check_locked`].
//!
//! The check is decided at the time it came with, not at the time of its locks. That admits nothing
//! too much: if another thread has charged a counter at a later time, the counter shows as much use
//! as it had then, or more.
//!
//! [narrow]: crate::kinds#narrow-and-wide
//! [the way that waits]: crate::table::all_locked

use alloc::vec::Vec;

use crate::charge::{Charge, ChargeOn};
use crate::decision::{Reading, Verdict};
use crate::kinds::{CounterStorage, Fill, NarrowCharge};
use crate::time::Now;

use super::Pinned;
use super::array::Located;
use super::charges::{first_reading, needed, taken, within_window};
use super::slot::{Payload, Slot, SlotId, SnapshotTag, Word};
use super::stack_vec::StackVec;
use super::wide::WideCounter;

/// The most narrow counters that a check may have here, and the most wide ones. Real APIs put fewer
/// limits on one request.
const COUNTERS_MAX: usize = 8;

/// A placeholder for a reading that is yet to be written.
const BLANK: Reading = Reading {
    quota: Charge::BLANK.quota,
    fill: Fill::Stateless,
    cost: 0,
    fits: true,
    is_drained: false,
    effect: Charge::BLANK.effect,
    max_delay: Charge::BLANK.on.max_delay(),
};

/// A counter that the check is going to charge.
#[derive(Clone, Copy)]
struct PlannedWrite<'g> {
    slot: &'g Slot,
    /// The counter as the check has read it.
    from: Payload,
    /// The counter after the charge, if the check is allowed.
    to: Payload,
    /// The index of its charge.
    index: usize,
}

/// The narrow counters that a check has read.
type PlannedWrites<'g> = StackVec<PlannedWrite<'g>, COUNTERS_MAX>;

/// Whether a charge's counter exists.
enum Presence {
    Present,
    Absent,
}

/// The wide counters that a check has locked, each with the index of its charge.
type WideCounters<'g> = StackVec<(WideCounter<'g>, usize), COUNTERS_MAX>;

impl Pinned<'_> {
    /// Decides a check of several charges and gives each its reading, in order. `None`: no answer.
    /// Then nothing has changed, and the contents of `readings` mean nothing.
    pub(super) fn try_several(
        &self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Verdict> {
        let needs_locks = |charge: &Charge| {
            charge.quota.storage() == CounterStorage::Permits || charge.on.link().is_some()
        };
        if charges.iter().any(needs_locks) {
            return None;
        }

        let mut locked = StackVec::new();
        let verdict = self.decide_and_charge_narrow(charges, now, readings, &mut locked);
        for &(wide, index) in locked.as_slice() {
            match verdict {
                Some(verdict) => {
                    let is_charged = verdict == Verdict::Allow && wide.fits;
                    readings[index].fill = self.finish_wide(wide, &charges[index], is_charged, now);
                }
                None => wide.unlock(),
            }
        }
        verdict
    }

    /// Decides the check, and charges its narrow counters. The wide ones stay locked and unchanged
    /// in `locked`, also if there is no answer, and their readings lack the fill.
    #[inline(always)]
    fn decide_and_charge_narrow<'g>(
        &'g self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
        locked: &mut WideCounters<'g>,
    ) -> Option<Verdict> {
        let mut writes = PlannedWrites::new();
        let mut allow = true;
        let mut any_absent = false;

        // The readings are written in place: one that is put together elsewhere is copied twice.
        if readings.len() != charges.len() {
            readings.resize(charges.len(), BLANK);
        }
        for (index, (charge, read)) in charges.iter().zip(readings.iter_mut()).enumerate() {
            read.quota = charge.quota;
            read.max_delay = charge.on.max_delay();
            read.fill = Fill::Stateless;
            read.fits = true;
            read.is_drained = false;
            read.effect = charge.effect;

            if charge.quota.storage() == CounterStorage::None {
                let first = first_reading(charge);
                read.cost = first.cost;
                read.fits = first.fits;
            } else {
                match self.plan_charge(charge, index, now, read, &mut writes, locked)? {
                    Presence::Present => {}
                    Presence::Absent => any_absent = true,
                }
            }
            allow &= read.passes();
        }

        let writes = writes.as_slice();
        if !allow {
            return self.deny_several(charges, writes, now, readings);
        }
        // Two charges on one counter must be added up, which this way does not do. If the counter
        // exists, its second lock fails. If it does not exist, nothing would notice.
        if any_absent && has_duplicate_key(charges) {
            return None;
        }
        self.lock_and_write(charges, writes)
    }

    /// Reads the counter of the charge at `index`, and fills in its reading. Adds a narrow counter
    /// to `writes`. Locks a wide one, and adds it to `locked`. `None`: the check must take the way
    /// that waits.
    #[inline(always)]
    fn plan_charge<'g>(
        &'g self,
        charge: &Charge,
        index: usize,
        now: Now,
        read: &mut Reading,
        writes: &mut PlannedWrites<'g>,
        locked: &mut WideCounters<'g>,
    ) -> Option<Presence> {
        // The way that waits returns this error to the caller.
        within_window(charge, now).ok()?;
        let is_charged_even_if_denied = charge.on == ChargeOn::PastUse && charge.cost > 0;
        if is_charged_even_if_denied {
            return None;
        }

        let cost = taken(charge, charge.cost);
        read.cost = needed(charge, charge.cost);
        let presence = match self.slot_and_word(charge)? {
            Some((slot, word)) if let Some(from) = word.narrow_live() => {
                let NarrowCharge { value, fill, fits } =
                    charge.quota.charge_narrow(from.value(), cost, now)?;
                if !fits && charge.on.may_charge_without_room() {
                    return None;
                }
                // A bucket whose quota has changed must be converted under its lock.
                if self.table.is_stale_word(slot, word, charge) {
                    return None;
                }
                read.fill = fill;
                read.fits = fits;
                writes.push(PlannedWrite { slot, from, to: Payload::narrow(value), index })?;
                Presence::Present
            }
            Some((slot, word)) if word != Word::DEAD => {
                let wide = self.try_lock_wide(slot, charge, now)?;
                if locked.push((wide, index)).is_none() {
                    wide.unlock();
                    return None;
                }
                read.fits = wide.fits;
                return Some(Presence::Present);
            }
            // There is no counter. If the check takes nothing, it does not matter whether another
            // thread inserts one.
            _ if cost == 0 => {
                read.fill = charge.quota.fill_narrow(0, now);
                Presence::Absent
            }
            _ => return None,
        };

        // A check takes nothing from a limit that is charged by reports. If the units that it needs
        // are not left, the way that waits finds out when they will be.
        if charge.on.is_afterwards() && !charge.quota.fits(read.fill, read.cost) {
            return None;
        }
        Some(presence)
    }

    /// Charges the narrow counters of an allowed check: steps 3 and 4 above. `None`: a counter has
    /// changed since it was read, or a snapshot runs. Nothing is charged then.
    #[inline(always)]
    fn lock_and_write(&self, charges: &[Charge], writes: &[PlannedWrite<'_>]) -> Option<Verdict> {
        for (position, write) in writes.iter().enumerate() {
            // Acquire and release: the lock sees all that the last owner wrote, and the next owner
            // sees ours.
            let is_locked = write.slot.swap(Word::live(write.from), Word::locked(write.from));
            // The quota is looked at again: another thread may have changed it and left the word as
            // it was. Under the lock it cannot change any more.
            if !is_locked || self.table.has_stale_quota(write.slot.meta(), &charges[write.index]) {
                let locked_count = if is_locked { position + 1 } else { position };
                return unlock_unchanged(&writes[..locked_count]);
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

    /// The slot of a charge's counter and its word. `Some(None)`: the key has no slot. `None`: the
    /// shard is growing.
    #[inline(always)]
    fn slot_and_word(&self, charge: &Charge) -> Option<Option<(&Slot, Word)>> {
        let home = self.table.shard(charge.key).home(charge.key, self.table.layout, &self.guard);
        Some(match home.locate_unless_growing(SlotId::of(charge), &self.guard)? {
            Located::Found(slot) => Some((slot, slot.word())),
            _ => None,
        })
    }

    /// Finishes a check that is denied, with readings of the counters as they were. `None`: the
    /// check must be decided again under locks, because a limit is charged for denied requests too,
    /// or because two charges on one counter must be added up.
    #[inline(never)]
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
}

/// Whether two charges are on one counter.
fn has_duplicate_key(charges: &[Charge]) -> bool {
    let has_counter = |charge: &Charge| charge.quota.storage() != CounterStorage::None;
    for (index, charge) in charges.iter().enumerate() {
        if !has_counter(charge) {
            continue;
        }
        let id = SlotId::of(charge);
        if charges[..index].iter().any(|other| has_counter(other) && SlotId::of(other) == id) {
            return true;
        }
    }
    false
}

/// Gives locked words their old values back. Always returns `None`, since the check has no answer.
#[cold]
fn unlock_unchanged<T>(writes: &[PlannedWrite<'_>]) -> Option<T> {
    for write in writes {
        write.slot.unlock(Word::live(write.from));
    }
    None
}
