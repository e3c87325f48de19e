//! Gives, releases and renews permits, and removes those that have expired.
//!
//! Each [stake] of a permit is stored in two places: in the heap of its counter, and in a slot of
//! its own. That slot's key derives from the permit's id, so a thread that has the id finds the
//! stake. Both places change only while the counter is locked. The stake's own slot is never
//! locked, so no two threads can wait for each other.
//!
//! To release a permit, a thread has only the id. It reads the stake's slot without a lock, learns
//! from it which counter to lock, locks that, and then looks again.
//!
//! [stake]: crate::permit::Permit

use crate::charge::{Charge, LimitId};
use crate::decision::Refusal;
use crate::key::Key;
use crate::kinds::Concurrent;
use crate::permit::{Permit, PermitId, PermitSerial};
use crate::quota::{Kind, QuotaError, check_lease};
use crate::sync::SpinWait;
use crate::time::{Nanos, Now, Timestamp};

use super::before_images::BeforeImage;
use super::heap::Heap;
use super::locked::LockedCounter;
use super::permit_entries::{PermitEntry, RecordId};
use super::shard::KeySlot;
use super::slot::{Meta, Payload, SlotId, SnapshotTag, Word, WordState};
use super::{DecisionClock, Pinned};

/// A permit that is being given, stake by stake.
pub(super) struct NewPermit {
    serial: PermitSerial,
    /// How many stakes were given so far.
    issued: u8,
    /// The shortest lease of those stakes.
    expires_after: Nanos,
}

impl NewPermit {
    pub(super) fn permit(&self, pinned: &Pinned<'_>) -> Permit {
        Permit { id: pinned.table.permits.id(self.serial), expires_after: self.expires_after }
    }
}

impl<'t> Pinned<'t> {
    /// Releases a permit with all of its stakes. Returns the units that it still had: 0 if it was
    /// released before, has expired, or never existed. Releasing it twice does no harm.
    pub fn release<F: FnMut() -> Now>(
        &self,
        id: PermitId,
        decision_clock: &mut DecisionClock<F>,
    ) -> u64 {
        let mut units = 0;
        self.for_each_entry(id, decision_clock, |locked, heap, record_id, _| {
            units += self.table.permit_entries.get(record_id).units;
            self.remove_entry(locked, heap, record_id);
            self.write_heap(locked, *heap);
        });
        units
    }

    /// Renews a permit: it expires `lease` from now. Without `lease`, each stake gets its original
    /// lease again. Returns the time until the first stake expires, or `None` if the permit has
    /// nothing any more.
    ///
    /// # Errors
    /// `lease` is out of range.
    pub fn renew<F: FnMut() -> Now>(
        &self,
        id: PermitId,
        lease: Option<Nanos>,
        decision_clock: &mut DecisionClock<F>,
    ) -> Result<Option<Nanos>, QuotaError> {
        if let Some(lease) = lease {
            check_lease(lease)?;
        }

        let mut earliest: Option<Timestamp> = None;
        self.for_each_entry(id, decision_clock, |locked, heap, record_id, now| {
            let entries = &self.table.permit_entries;
            let lease = lease.unwrap_or(entries.get(record_id).lease);
            self.save_entry_before_change(locked, record_id);
            let expires_at = now.time.after(lease);
            heap.top = entries.set_expiry(heap.top, record_id, expires_at);
            self.write_heap(locked, *heap);
            earliest = Some(earliest.map_or(expires_at, |earliest| earliest.min(expires_at)));
        });
        Ok(earliest.map(|earliest| earliest.since(decision_clock.now().time)))
    }

    /// Whether a permit has anything at `now`. It does not matter whether the sweep has removed
    /// what has expired.
    pub fn has_permit(&self, id: PermitId, now: Now) -> bool {
        self.entry_keys(id).any(|key| {
            let mut current = self.find_entry(key);
            while let Some(record_id) = current {
                // This reads without a lock. If the stake still has the record afterwards, the time
                // was the stake's own. A record only moves to lower numbers, so the loop ends.
                let expires_at = self.table.permit_entries.expires_at_unlocked(record_id);
                current = self.find_entry(key);
                if current == Some(record_id) {
                    return expires_at > now.time;
                }
            }
            false
        })
    }

    /// Whether the table still has all stakes of a permit. They may have expired.
    pub fn has_all_entries(&self, id: PermitId) -> bool {
        self.entry_keys(id).all(|key| self.find_entry(key).is_some())
    }

    /// The limits on which the table has stakes of a permit.
    pub fn limits_of(&self, id: PermitId) -> impl Iterator<Item = LimitId> {
        self.entry_keys(id).filter_map(|key| {
            let shard = self.table.shard(key);
            let mut search =
                shard.search(SlotId::permit_entry(key), self.table.layout, &self.guard);
            Some(search.find()?.meta().limit())
        })
    }

    fn entry_keys(&self, id: PermitId) -> impl Iterator<Item = Key> {
        let permits = &self.table.permits;
        permits.serial(id).into_iter().flat_map(move |serial| {
            (0..serial.entry_count()).map(move |entry_key| permits.key(serial, entry_key))
        })
    }

    /// Locks the counter of each stake that has not expired, one after the other, and calls `each`.
    fn for_each_entry<F: FnMut() -> Now>(
        &self,
        id: PermitId,
        decision_clock: &mut DecisionClock<F>,
        mut each: impl FnMut(&mut LockedCounter<'_>, &mut Heap, RecordId, Now),
    ) {
        let Some(serial) = self.table.permits.serial(id) else { return };
        for number in 0..serial.entry_count() {
            let entry_key = self.table.permits.key(serial, number);
            let mut backoff = SpinWait::new();
            while let Some(record_id) = self.find_entry(entry_key) {
                // This reads without a lock. Another thread may release this stake now, and the
                // record may already belong to another stake. The check under the lock decides.
                let counter = self.table.permit_entries.counter(record_id);
                // If that counter is gone, this stake has ended, or the record belongs to another
                // stake. Look again.
                let id = SlotId::counter(counter, Kind::Concurrent);
                let Some(mut locked) = self.lock_existing(id) else {
                    backoff.wait();
                    continue;
                };

                let now = decision_clock.refresh();
                locked.snapshot = self.active_snapshot();
                let mut heap = self.heap(&locked);

                // Now that the counter is locked, no other thread changes its records. If this
                // record is still one of them, and the stake's slot still refers to it, it is the
                // right one.
                let is_ours = !heap.is_empty()
                    && self.table.permit_entries.counter(record_id) == counter
                    && self.find_entry(entry_key) == Some(record_id);
                if is_ours {
                    if self.remove_expired(&locked, &mut heap, now) {
                        self.write_heap(&mut locked, heap);
                    }
                    // The stake may just have been removed because it had expired.
                    if self.find_entry(entry_key) == Some(record_id) {
                        #[cfg(not(table_model))]
                        debug_assert!(
                            self.table.permit_entries.expires_at(record_id) > now.time,
                            "an expired share is neither renewed nor released"
                        );
                        each(&mut locked, &mut heap, record_id, now);
                    }
                }

                self.unlock(&locked, counter);
                if is_ours {
                    break;
                }
                backoff.wait();
            }
        }
    }

    /// The record that a stake's slot refers to.
    pub(super) fn find_entry(&self, key: Key) -> Option<RecordId> {
        // Whoever changes a stake's slot has finished its move first. So its value is right even
        // while it moves.
        self.payload(key, SlotId::permit_entry(key))?.cell()
    }

    /// Begins a permit. Reserves capacity for all of its stakes, or for none if they do not all
    /// fit.
    pub(super) fn begin_permit(&self, limits: &[LimitId]) -> Result<NewPermit, Refusal> {
        for (counted, limit) in limits.iter().enumerate() {
            if let Err(refusal) = self.table.counts.add(*limit) {
                for limit in &limits[..counted] {
                    self.table.counts.remove(*limit);
                }
                return Err(refusal);
            }
        }

        // Each stake comes from a charge, and `CHARGES_MAX` fits a `u8`.
        let serial = PermitSerial::new(self.next_serial(), limits.len() as u8);
        Ok(NewPermit { serial, issued: 0, expires_after: Nanos::new(u64::MAX) })
    }

    /// Gives the next stake of a permit. The caller has locked the counter of `charge`.
    pub(super) fn acquire(
        &self,
        new_permit: &mut NewPermit,
        locked: &mut LockedCounter<'_>,
        charge: &Charge,
        concurrent: &Concurrent,
        units: u64,
        now: Now,
    ) {
        debug_assert!(
            new_permit.issued < new_permit.serial.entry_count(),
            "`begin_permit` has counted this stake"
        );
        debug_assert!(units > 0, "a share holds units");

        let entries = &self.table.permit_entries;
        let mut heap = self.heap(locked);
        let expires_at = now.time.after(concurrent.lease());
        let lease = concurrent.lease();
        self.table.precharge_permits(concurrent.units());
        let serial = new_permit.serial;
        let number = new_permit.issued;
        let entry = PermitEntry { counter: charge.key, serial, number, units, expires_at, lease };
        let record_id = entries.alloc(&entry);

        let key = self.table.permits.key(serial, number);
        let shard = self.table.shard(key);
        // A stake that is given during a snapshot is not part of it.
        entries.set_tag(record_id, locked.snapshot);
        shard.increment_live();

        let mut search = shard.search(SlotId::permit_entry(key), self.table.layout, &self.guard);
        let meta = Meta::permit_entry(key, charge.limit);
        let word = Word::live(Payload::wide(record_id));
        loop {
            match search.locate() {
                KeySlot::Vacant(slot) if search.insert(slot, meta, word) => break,
                // Another key's insert has taken the slot. Search on.
                KeySlot::Vacant(_) => {}
                // An older permit has the same number, because the numbers have begun again after
                // 2^56 permits. It keeps the slot. So nobody can release this one, and it ends with
                // its lease.
                KeySlot::Found(_) => {
                    self.table.uncount(shard, charge.limit);
                    break;
                }
            }
        }

        heap.add(self.table, record_id, units);
        self.write_heap(locked, heap);
        new_permit.issued += 1;
        new_permit.expires_after = new_permit.expires_after.min(lease);
    }

    /// Removes the permits that have expired at `now`. Returns whether there were any. The caller
    /// has locked the counter.
    pub(super) fn remove_expired(
        &self,
        locked: &LockedCounter<'_>,
        heap: &mut Heap,
        now: Now,
    ) -> bool {
        let before = *heap;
        while !heap.is_empty() && self.table.permit_entries.expires_at(heap.top) <= now.time {
            self.remove_entry(locked, heap, heap.top);
        }
        *heap != before
    }

    /// Removes all permits. The caller has locked the counter.
    pub(super) fn release_all(&self, locked: &LockedCounter<'_>, heap: &mut Heap) {
        while !heap.is_empty() {
            self.remove_entry(locked, heap, heap.top);
        }
    }

    /// Removes a stake from its counter's heap and from its own slot.
    fn remove_entry(&self, locked: &LockedCounter<'_>, heap: &mut Heap, record_id: RecordId) {
        let entries = &self.table.permit_entries;
        self.save_entry_before_change(locked, record_id);
        let entry = entries.get(record_id);
        heap.top = entries.remove(heap.top, record_id);
        heap.used -= entry.units;
        self.free_entry_slot(self.table.permits.key(entry.serial, entry.number));
        entries.free(record_id);
    }

    /// Must be called before a stake changes. Saves the stake for the snapshot that was active when
    /// the counter was locked, unless that has been done.
    fn save_entry_before_change(&self, locked: &LockedCounter<'_>, record_id: RecordId) {
        let entries = &self.table.permit_entries;
        let snapshot = locked.snapshot;
        if snapshot == SnapshotTag::NONE || entries.tag(record_id) == snapshot {
            return;
        }

        let entry = entries.get(record_id);
        let key = self.table.permits.key(entry.serial, entry.number);
        let meta = Meta::permit_entry(key, locked.slot.meta().limit());
        let image = BeforeImage { key, meta, payload: Payload::wide(record_id) };
        if self.table.save_before_image(snapshot, &image) {
            entries.set_tag(record_id, snapshot);
        }
    }

    /// Frees the slot of a stake. The caller has locked the stake's counter, so no other thread
    /// does the same.
    fn free_entry_slot(&self, key: Key) {
        let shard = self.table.shard(key);
        let mut search = shard.search(SlotId::permit_entry(key), self.table.layout, &self.guard);
        while let Some(slot) = search.find() {
            let word = slot.word();
            match word.state() {
                WordState::Live(_) => {
                    let limit = slot.meta().limit();
                    // Fails only if another thread begins to move the slot. Then look again.
                    if slot.compare_and_swap(word, Word::DEAD) {
                        self.table.uncount(shard, limit);
                        return;
                    }
                }
                WordState::Moving(_) | WordState::Moved => search.follow(slot),
                _ => return,
            }
        }
    }
}
