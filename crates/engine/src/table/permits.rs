//! Acquiring, renewing and releasing the permits of `concurrent` limits.
//!
//! A caller presents only a permit's id, but the permit may hold units in several counters. The
//! permit has one entry for each counter. Every entry has its own slot in the table, under a key
//! derived from the permit's id and the entry's number. The slot points to a record, which names
//! the counter and is part of the counter's heap.
//!
//! An entry's slot and record change only while its counter is locked. The entry's own slot is
//! never locked, which rules out deadlock. A release therefore reads the slot optimistically, locks
//! the counter that the record names, and then validates what it read.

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

/// A permit that is being issued, one entry at a time.
pub(super) struct NewPermit {
    serial: PermitSerial,
    /// The number of entries created so far.
    issued: u8,
    /// The shortest lease among those entries.
    expires_after: Nanos,
}

impl NewPermit {
    pub(super) fn permit(&self, pinned: &Pinned<'_>) -> Permit {
        Permit { id: pinned.table.permits.id(self.serial), expires_after: self.expires_after }
    }
}

impl<'t> Pinned<'t> {
    /// Releases a permit and returns the units freed, summed over its counters.
    ///
    /// This is idempotent. It returns 0 if the permit is unknown, expired or already released.
    pub fn release<F: FnMut() -> Now>(&self, id: PermitId, clock: &mut DecisionClock<F>) -> u64 {
        let mut units = 0;
        self.for_each_entry(id, clock, |locked, heap, record_id, _| {
            units += self.table.permit_entries.get(record_id).units;
            self.remove_entry(locked, heap, record_id);
            self.write_heap(locked, *heap);
        });
        units
    }

    /// Makes a permit's unexpired entries expire `lease` from now, or after their original leases
    /// if `lease` is `None`.
    ///
    /// Returns the time until the earliest entry expires, or `None` if no entry is left.
    ///
    /// # Errors
    ///
    /// Fails if `lease` is out of range.
    pub fn renew<F: FnMut() -> Now>(
        &self,
        id: PermitId,
        lease: Option<Nanos>,
        clock: &mut DecisionClock<F>,
    ) -> Result<Option<Nanos>, QuotaError> {
        if let Some(lease) = lease {
            check_lease(lease)?;
        }

        let mut earliest: Option<Timestamp> = None;
        self.for_each_entry(id, clock, |locked, heap, record_id, now| {
            let entries = &self.table.permit_entries;
            let lease = lease.unwrap_or(entries.get(record_id).lease);
            self.save_entry_before_change(locked, record_id);
            let expires_at = now.time.after(lease);
            heap.top = entries.set_expiry(heap.top, record_id, expires_at);
            self.write_heap(locked, *heap);
            earliest = Some(earliest.map_or(expires_at, |earliest| earliest.min(expires_at)));
        });
        Ok(earliest.map(|earliest| earliest.since(clock.now().time)))
    }

    /// Returns whether any entry of the permit is unexpired at `now`. Takes no locks, and does not
    /// depend on the sweeper's progress.
    pub fn has_permit(&self, id: PermitId, now: Now) -> bool {
        self.entry_keys(id).any(|key| {
            let mut current = self.find_entry(key);
            while let Some(record_id) = current {
                let expires_at = self.table.permit_entries.expires_at_unlocked(record_id);
                // The expiry is valid only if the entry still has the same record. Records move
                // only to lower numbers, so the loop terminates.
                current = self.find_entry(key);
                if current == Some(record_id) {
                    return expires_at > now.time;
                }
            }
            false
        })
    }

    /// Returns whether all entries of the permit are in the table, expired or not. Also true for an
    /// invalid id.
    pub fn has_all_entries(&self, id: PermitId) -> bool {
        self.entry_keys(id).all(|key| self.find_entry(key).is_some())
    }

    /// Returns the limits in which the permit has entries.
    pub fn limits_of(&self, id: PermitId) -> impl Iterator<Item = LimitId> {
        self.entry_keys(id).filter_map(|key| {
            let shard = self.table.shard(key);
            let mut search =
                shard.search(SlotId::permit_entry(key), self.table.layout, &self.guard);
            Some(search.find()?.meta().limit())
        })
    }

    /// Returns the keys of the permit's entries, or nothing if the id is not authentic.
    fn entry_keys(&self, id: PermitId) -> impl Iterator<Item = Key> {
        let permits = &self.table.permits;
        permits.serial(id).into_iter().flat_map(move |serial| {
            (0..serial.entry_count()).map(move |entry_key| permits.key(serial, entry_key))
        })
    }

    /// Calls `each` for every unexpired entry of the permit, with the entry's counter locked. Locks
    /// one counter at a time.
    fn for_each_entry<F: FnMut() -> Now>(
        &self,
        id: PermitId,
        clock: &mut DecisionClock<F>,
        mut each: impl FnMut(&mut LockedCounter<'_>, &mut Heap, RecordId, Now),
    ) {
        let Some(serial) = self.table.permits.serial(id) else { return };
        for number in 0..serial.entry_count() {
            let entry_key = self.table.permits.key(serial, number);
            let mut backoff = SpinWait::new();
            while let Some(record_id) = self.find_entry(entry_key) {
                // Without the lock, the entry may be released and its record reused at any time. If
                // the counter turns out to be gone, that has happened, so look the entry up again.
                let counter = self.table.permit_entries.counter(record_id);
                let id = SlotId::counter(counter, Kind::Concurrent);
                let Some(mut locked) = self.lock_existing(id) else {
                    backoff.wait();
                    continue;
                };

                let now = clock.refresh();
                locked.snapshot = self.active_snapshot();
                let mut heap = self.heap(&locked);

                // The counter's records cannot change now. Check that this record is one of them,
                // and that the entry's slot still points to it.
                let is_current = !heap.is_empty()
                    && self.table.permit_entries.counter(record_id) == counter
                    && self.find_entry(entry_key) == Some(record_id);
                if is_current {
                    if self.remove_expired(&locked, &mut heap, now) {
                        self.write_heap(&mut locked, heap);
                    }
                    // `remove_expired` may have removed this entry.
                    if self.find_entry(entry_key) == Some(record_id) {
                        #[cfg(not(table_model))]
                        debug_assert!(
                            self.table.permit_entries.expires_at(record_id) > now.time,
                            "an expired permit entry is neither renewed nor released"
                        );
                        each(&mut locked, &mut heap, record_id, now);
                    }
                }

                self.unlock(&locked, counter);
                if is_current {
                    break;
                }
                backoff.wait();
            }
        }
    }

    pub(super) fn find_entry(&self, key: Key) -> Option<RecordId> {
        // A `Moving` payload is still current, because a writer finishes the move first.
        self.payload(key, SlotId::permit_entry(key))?.cell()
    }

    /// Reserves one key in each of `limits` for a new permit's entries. On failure, nothing stays
    /// reserved.
    pub(super) fn begin_permit(&self, limits: &[LimitId]) -> Result<NewPermit, Refusal> {
        for (counted, limit) in limits.iter().enumerate() {
            if let Err(refusal) = self.table.counts.add(*limit) {
                for limit in &limits[..counted] {
                    self.table.counts.remove(*limit);
                }
                return Err(refusal);
            }
        }

        // There is at most one entry per charge, and `CHARGES_MAX` fits in a `u8`.
        let serial = PermitSerial::new(self.next_serial(), limits.len() as u8);
        Ok(NewPermit { serial, issued: 0, expires_after: Nanos::new(u64::MAX) })
    }

    /// Adds an entry to the permit that holds `units` of the locked counter.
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
            "`begin_permit` has counted this permit entry"
        );
        debug_assert!(units > 0, "a permit entry holds units");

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
        // An entry that is created during a snapshot is not part of that snapshot.
        entries.set_tag(record_id, locked.snapshot);
        shard.increment_live();

        let mut search = shard.search(SlotId::permit_entry(key), self.table.layout, &self.guard);
        let meta = Meta::permit_entry(key, charge.limit);
        let word = Word::live(Payload::wide(record_id));
        loop {
            match search.locate() {
                KeySlot::Vacant(slot) if search.insert(slot, meta, word) => break,
                // Lost a race for the slot, so search again.
                KeySlot::Vacant(_) => {}
                // Serials wrap around after 2^56 permits, and an older permit has this one. The
                // older permit keeps the slot, so the new entry cannot be released and can only
                // expire.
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

    /// Removes expired entries. Returns `true` if the heap changed, in which case the caller must
    /// write it back.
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

    pub(super) fn release_all(&self, locked: &LockedCounter<'_>, heap: &mut Heap) {
        while !heap.is_empty() {
            self.remove_entry(locked, heap, heap.top);
        }
    }

    fn remove_entry(&self, locked: &LockedCounter<'_>, heap: &mut Heap, record_id: RecordId) {
        let entries = &self.table.permit_entries;
        self.save_entry_before_change(locked, record_id);
        let entry = entries.get(record_id);
        heap.top = entries.remove(heap.top, record_id);
        heap.used -= entry.units;
        self.free_entry_slot(self.table.permits.key(entry.serial, entry.number));
        entries.free(record_id);
    }

    /// Saves the entry's before-image, if the snapshot that was active when the counter was locked
    /// still needs one. Must be called before every change to an entry.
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

    /// Marks an entry's slot as dead. The caller must hold the lock on the entry's counter.
    fn free_entry_slot(&self, key: Key) {
        let shard = self.table.shard(key);
        let mut search = shard.search(SlotId::permit_entry(key), self.table.layout, &self.guard);
        while let Some(slot) = search.find() {
            let word = slot.word();
            match word.state() {
                WordState::Live(_) => {
                    let limit = slot.meta().limit();
                    // This fails only if a resize has started to move the slot.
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
