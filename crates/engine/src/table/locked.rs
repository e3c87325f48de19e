//! Operations on one locked counter.
//!
//! The lock is a bit in the slot's state word. The holder publishes the new value and releases the
//! lock with a single store. Other threads spin briefly and then yield. Every function that takes a
//! `LockedCounter` relies on this exclusive access.
//!
//! # Quota changes
//!
//! A bucket's slot stores a [`Generation`], which identifies the quota that the bucket was last
//! charged under. The first check under a different quota *converts* the bucket, by rewriting its
//! backlog (how far it is from being refilled).
//!
//! | bucket | what the conversion preserves |
//! | --- | --- |
//! | of a policy | the units used, even if they exceed the new burst |
//! | inline, as in redis-cell | the refill time, capped at one full refill from now |
//!
//! Suppose that 30 units of 60 per minute are used, and the quota becomes 120 per minute. Under the
//! first rule 30 units stay used, and refill in 15 s. Under the second rule the bucket still
//! refills in 30 s, so 60 units count as used.
//!
//! The second rule applies to all buckets while any cluster member supports only that rule. It also
//! applies to a counter that was last charged under it, because that counter's generation does not
//! encode the old rate.

use alloc::collections::BTreeMap;

use crate::charge::{Amend, Charge, ChargeOn, LimitId, PastCharge};
use crate::decision::Refusal;
use crate::key::Key;
use crate::kinds::{Bucket, CounterStorage, DEBT_FACTOR, Fill, Generation, USED_MAX};
use crate::quota::{Kind, Quota};
use crate::sync::{Ordering, SpinWait};
use crate::time::{Nanos, Now};

use super::before_images::BeforeImage;
use super::heap::Heap;
use super::shard::{KeySlot, Search, Shard};
use super::slot::{Meta, Payload, Slot, SlotId, SlotKind, SnapshotTag, Word, WordState};
use super::{Pinned, Table};

/// A counter that only this thread may change until it calls `Pinned::unlock`. Dropping this value
/// does not unlock the slot.
pub(super) struct LockedCounter<'g> {
    pub(super) slot: &'g Slot,
    /// The payload that `unlock` writes back.
    pub(super) payload: Payload,
    /// The snapshot that was active once the check held all its locks, or `NONE`. Before-images are
    /// saved for this snapshot.
    pub(super) snapshot: SnapshotTag,
}

impl<'g> LockedCounter<'g> {
    /// Wraps a slot that the caller has just locked.
    pub(super) const fn new(slot: &'g Slot, payload: Payload) -> Self {
        Self { slot, payload, snapshot: SnapshotTag::NONE }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CounterChange {
    /// Charges units that are known to fit.
    Charge(u64),
    /// Charges units for a request that starts after the given delay.
    ChargeAfter(u64, Nanos),
    /// Charges units, but no more than are left.
    Saturate(u64),
    /// Applies an amendment. For a refund, the duration is how far wall time has stepped forward
    /// since the charge.
    Amend(Amend, Nanos),
    /// Charges units that have already been used, even if that creates debt.
    Overrun(u64),
    /// Refunds at most this many units of an earlier charge.
    Refund(u64, PastCharge),
}

impl Pinned<'_> {
    /// Locks the counter of `charge`, inserting a fresh one if necessary. Fails if the table is
    /// full.
    pub(super) fn lock(&self, charge: &Charge) -> Result<LockedCounter<'_>, Refusal> {
        self.lock_counting(charge, |shard| self.table.count_new_counter(shard, charge.limit))
    }

    /// Like `lock`, but calls `count_new` to count or refuse a counter before it is inserted.
    #[inline(always)]
    pub(super) fn lock_counting<E>(
        &self,
        charge: &Charge,
        count_new: impl Fn(&Shard) -> Result<(), E>,
    ) -> Result<LockedCounter<'_>, E> {
        let shard = self.table.shard(charge.key);
        let mut search: Search<'_> =
            shard.search(SlotId::for_charge(charge), self.table.layout, &self.guard);
        let mut backoff = SpinWait::new();

        loop {
            match search.locate() {
                KeySlot::Vacant(slot) => {
                    // Count the counter before inserting it, so that no cap is ever exceeded.
                    count_new(shard)?;
                    let meta = self.table.meta(charge);
                    // The slot is published already locked, so no other thread sees the fresh
                    // payload.
                    if search.insert(slot, meta, Word::locked(Payload::FRESH)) {
                        return Ok(LockedCounter::new(slot, Payload::FRESH));
                    }
                    self.table.uncount(shard, charge.limit);
                }
                KeySlot::Found(slot) => match slot.word().state() {
                    WordState::Dead => {
                        count_new(shard)?;
                        if slot.compare_and_swap(Word::DEAD, Word::locked(Payload::FRESH)) {
                            slot.set_limit(charge.limit);
                            return Ok(LockedCounter::new(slot, Payload::FRESH));
                        }
                        self.table.uncount(shard, charge.limit);
                    }
                    WordState::Locked => backoff.wait(),
                    _ => {
                        if let Some(locked) = try_lock(&mut search, slot) {
                            return Ok(locked);
                        }
                    }
                },
            }
        }
    }

    /// Locks a counter, or returns `None` if it does not exist.
    pub(super) fn lock_existing(&self, id: SlotId) -> Option<LockedCounter<'_>> {
        let shard = self.table.shard(id.key);
        let mut search: Search<'_> = shard.search(id, self.table.layout, &self.guard);
        let mut backoff = SpinWait::new();
        loop {
            let slot = search.find()?;
            match slot.word().state() {
                WordState::Dead => return None,
                WordState::Locked => backoff.wait(),
                _ => {
                    if let Some(locked) = try_lock(&mut search, slot) {
                        return Some(locked);
                    }
                }
            }
        }
    }

    /// Publishes the payload and unlocks the slot. A fresh counter is removed, but its slot keeps
    /// the key.
    pub(super) fn unlock(&self, locked: &LockedCounter<'_>, key: Key) {
        if locked.payload.is_fresh() {
            let limit = locked.slot.meta().limit();
            locked.slot.unlock(Word::DEAD);
            // Uncount only after the removal, so that no cap is ever exceeded.
            self.table.uncount(self.table.shard(key), limit);
        } else {
            locked.slot.unlock(Word::live(locked.payload));
        }
    }

    /// Returns the snapshot that a check's changes must save before-images for. Call this once per
    /// check, after locking the last counter (see `before_images`).
    #[inline]
    pub(super) fn active_snapshot(&self) -> SnapshotTag {
        self.table.snapshots.active()
    }

    /// Saves a before-image if `snapshot` needs one. Call this before changing the counter.
    #[inline]
    pub(super) fn save_before_change(
        &self,
        locked: &mut LockedCounter<'_>,
        key: Key,
        snapshot: SnapshotTag,
    ) {
        locked.snapshot = snapshot;
        if snapshot != SnapshotTag::NONE {
            self.save_image(locked, key, snapshot);
        }
    }

    #[cold]
    fn save_image(&self, locked: &LockedCounter<'_>, key: Key, snapshot: SnapshotTag) {
        let meta = locked.slot.meta();
        // Skip a counter that is already saved. Permits are saved entry by entry, as each entry
        // changes.
        if meta.tag() == snapshot || meta.slot_kind() == SlotKind::Counter(Kind::Concurrent) {
            return;
        }

        // A fresh counter did not exist when the snapshot began. It needs no image, only the tag
        // that makes the snapshot skip it.
        let is_saved = if locked.payload.is_fresh() {
            self.table.shard(key).before_images.tag() == snapshot
        } else {
            self.table
                .save_before_image(snapshot, &BeforeImage { key, meta, payload: locked.payload })
        };
        if is_saved {
            locked.slot.set_tag(snapshot);
        }
    }

    /// Converts a bucket to the quota of `charge`, or removes permits that have expired by `now`.
    /// This happens even if the check is then denied.
    pub(super) fn catch_up(&self, locked: &mut LockedCounter<'_>, charge: &Charge, now: Now) {
        match &charge.quota {
            Quota::Bucket(_) => self.convert(locked, charge, now),
            Quota::Concurrent(_) => {
                let mut heap = self.heap(locked);
                if self.remove_expired(locked, &mut heap, now) {
                    self.write_heap(locked, heap);
                }
            }
            _ => {}
        }
    }

    /// Returns the fill that the counter would have after `catch_up`, without changing the counter.
    pub(super) fn fill_after_catch_up(
        &self,
        locked: &LockedCounter<'_>,
        charge: &Charge,
        cost: u64,
        now: Now,
    ) -> Fill {
        let converted = self.converted_fill(locked, charge, now);
        converted.unwrap_or_else(|| self.fill(locked, &charge.quota, cost, now))
    }

    /// Returns the fill of a counter for a check of `cost`. The counter must be caught up.
    pub(super) fn fill(
        &self,
        locked: &LockedCounter<'_>,
        quota: &Quota,
        cost: u64,
        now: Now,
    ) -> Fill {
        match quota.storage() {
            CounterStorage::Numbers => self.read_numbers(locked.payload, quota, now),
            CounterStorage::Ring => match locked.payload.ring_id() {
                Some(id) => self.table.rings.get(id).fill(quota.limit(), cost, now),
                None => Fill::EMPTY_SLIDING,
            },
            CounterStorage::Permits => self.heap(locked).fill(self, now),
            CounterStorage::None => Fill::Stateless,
        }
    }

    /// Applies `change`, and returns the new fill for a check of `cost`.
    ///
    /// The counter must be caught up. Permits are acquired with `Pinned::acquire` instead.
    pub(super) fn apply_change(
        &self,
        locked: &mut LockedCounter<'_>,
        charge: &Charge,
        change: CounterChange,
        cost: u64,
        now: Now,
    ) -> Fill {
        let quota = &charge.quota;
        match quota.storage() {
            CounterStorage::Numbers => {
                let fill = self.read_numbers(locked.payload, quota, now);
                // If the sweep could have removed the counter, start a new one, which may be
                // narrow. This keeps replicas identical regardless of when they sweep.
                if let Some(cell) = locked.payload.cell()
                    && fill.is_fresh()
                {
                    self.table.cells.free(cell);
                    locked.payload = Payload::FRESH;
                }

                let fill = match change {
                    CounterChange::Charge(cost) => quota.charged(fill, cost),
                    CounterChange::ChargeAfter(cost, delay) => {
                        quota.charged_after(fill, cost, delay)
                    }
                    CounterChange::Saturate(cost) => quota.saturated(fill, cost),
                    CounterChange::Amend(amend, skipped) => {
                        quota.amended(fill, amend, cost, skipped, now)
                    }
                    CounterChange::Overrun(units) => quota.overrun(fill, units),
                    // Delayed requests were scheduled with these units counted, so the units cannot
                    // be refunded.
                    CounterChange::Refund(..)
                        if matches!(charge.on, ChargeOn::Delay(_)) && !quota.fits(fill, 0) =>
                    {
                        fill
                    }
                    CounterChange::Refund(units, past) => {
                        quota.refunded(fill, units, past, Nanos::ZERO, now)
                    }
                };
                self.write_numbers(locked, quota, fill, now);
                fill
            }
            CounterStorage::Ring => {
                self.change_ring(locked, quota, change, cost, now);
                self.fill(locked, quota, cost, now)
            }
            CounterStorage::Permits => {
                if let CounterChange::Amend(Amend::Set(0), _) = change {
                    let mut heap = self.heap(locked);
                    self.release_all(locked, &mut heap);
                    self.write_heap(locked, heap);
                }
                self.heap(locked).fill(self, now)
            }
            CounterStorage::None => Fill::Stateless,
        }
    }

    fn read_numbers(&self, payload: Payload, quota: &Quota, now: Now) -> Fill {
        match payload.cell() {
            Some(cell) => quota.fill_wide(self.table.cells.read(cell), now),
            None => quota.fill_narrow(payload.value(), now),
        }
    }

    /// Stores `fill` in the state word if it fits, and otherwise in a cell. A counter that has a
    /// cell keeps it until the counter is fresh.
    fn write_numbers(&self, locked: &mut LockedCounter<'_>, quota: &Quota, fill: Fill, now: Now) {
        let cells = &self.table.cells;
        let cell = locked.payload.cell();

        if fill.is_fresh() {
            locked.payload = Payload::FRESH;
            if let Some(cell) = cell {
                cells.free(cell);
            }
        } else if let Some(cell) = cell {
            cells.write(cell, quota.wide(fill, now));
        } else if let Some(value) = quota.narrow(fill, now)
            && locked.slot.meta().can_be_narrow()
        {
            locked.payload = Payload::narrow(value);
        } else {
            let cell = cells.alloc();
            cells.write(cell, quota.wide(fill, now));
            locked.payload = Payload::wide(cell);
        }
    }

    /// Applies `change` to a sliding window, mirroring what `Quota::charged`, `Quota::saturated`
    /// and `Quota::amended` do for the other kinds.
    fn change_ring(
        &self,
        locked: &mut LockedCounter<'_>,
        quota: &Quota,
        change: CounterChange,
        cost: u64,
        now: Now,
    ) {
        let Quota::Sliding(sliding) = quota else {
            unreachable!("only sliding windows have rings")
        };
        let rings = &self.table.rings;
        let existing = locked.payload.ring_id();
        let units = sliding.units();
        if let Some(id) = existing {
            rings.get(id).advance(sliding, now);
        }

        let total = existing.map_or(0, |id| rings.get(id).total());
        let headroom = |ceiling: u64| ceiling.saturating_sub(total);
        let max_debt = units.saturating_mul(DEBT_FACTOR);
        let (added, removed) = match change {
            CounterChange::Charge(cost) | CounterChange::ChargeAfter(cost, _) => (cost, 0),
            CounterChange::Saturate(cost) => (cost.min(headroom(units)), 0),
            CounterChange::Amend(Amend::Add(units), _) => (units.min(headroom(max_debt)), 0),
            CounterChange::Amend(Amend::AddCost, _) => (cost.min(headroom(max_debt)), 0),
            CounterChange::Amend(Amend::Late(_), _) => (0, 0),
            CounterChange::Amend(Amend::Subtract(units), _) => (0, units),
            CounterChange::Overrun(units) => (units.min(headroom(USED_MAX)), 0),
            CounterChange::Refund(units, PastCharge { at: charged_at, .. })
            | CounterChange::Amend(Amend::Refund { units, charged_at, .. }, _) => {
                if let Some(id) = existing {
                    rings.get(id).refund(sliding, units, charged_at, now);
                }
                (0, 0)
            }
            CounterChange::Amend(Amend::Set(used), _) => {
                let used = used.min(units);
                (headroom(used), total.saturating_sub(used))
            }
        };

        if added > 0 {
            let id = existing.unwrap_or_else(|| {
                let id = rings.alloc_for(sliding);
                rings.get(id).advance(sliding, now);
                id
            });
            let id = rings.widen_for(id, added);
            let ring = rings.get(id);
            ring.charge(added);

            // Charges during a lockout do not extend it.
            let begins_block = ring.total() >= units && (total < units || !ring.is_blocked());
            if sliding.block() != Nanos::ZERO && begins_block {
                ring.start_block(sliding.block(), now);
            }
            locked.payload = Payload::ring(id);
        }

        if let Some(id) = locked.payload.ring_id() {
            if removed > 0 {
                rings.get(id).subtract(removed);
            }
            if rings.get(id).total() == 0 {
                locked.payload = Payload::FRESH;
                rings.free(id);
            }
        }
    }

    pub(super) fn heap(&self, locked: &LockedCounter<'_>) -> Heap {
        match locked.payload.cell() {
            Some(cell) => Heap::from_words(self.table.cells.read(cell)),
            None => Heap::default(),
        }
    }

    pub(super) fn write_heap(&self, locked: &mut LockedCounter<'_>, heap: Heap) {
        debug_assert_eq!(
            heap.is_empty(),
            heap.used == 0,
            "units are in use exactly while there are permit entries"
        );

        let cells = &self.table.cells;
        match (locked.payload.cell(), heap.is_empty()) {
            (Some(cell), false) => cells.write(cell, heap.to_words()),
            (Some(cell), true) => {
                self.table.adjust_permit_counters(-1);
                locked.payload = Payload::FRESH;
                cells.free(cell);
            }
            (None, false) => {
                self.table.adjust_permit_counters(1);
                let cell = cells.alloc();
                cells.write(cell, heap.to_words());
                locked.payload = Payload::wide(cell);
            }
            (None, true) => {}
        }
    }
}

/// Tries once to lock `slot`. If the counter has moved, advances `search` to the next array. On
/// `None`, the caller retries.
fn try_lock<'g>(search: &mut Search<'g>, slot: &'g Slot) -> Option<LockedCounter<'g>> {
    let word = slot.word();
    match word.state() {
        WordState::Live(payload) => {
            // The CAS pairs with the Release in `Slot::unlock`, so this thread sees the previous
            // holder's writes to the cell or ring.
            slot.compare_and_swap(word, Word::locked(payload))
                .then_some(LockedCounter::new(slot, payload))
        }
        WordState::Moving(_) | WordState::Moved => {
            search.follow(slot);
            None
        }
        _ => None,
    }
}

impl Table {
    /// Counts a counter that is about to be inserted. Fails if the table is full.
    pub(super) fn count_new_counter(&self, shard: &Shard, limit: LimitId) -> Result<(), Refusal> {
        self.counts.add(limit)?;
        shard.increment_live();
        Ok(())
    }

    /// Reverses `count_new_counter`, after a removal or a failed insert.
    pub(super) fn uncount(&self, shard: &Shard, limit: LimitId) {
        self.counts.remove(limit);
        shard.decrement_live();
    }

    /// Returns the metadata for a new narrow counter, or `None` if its window length cannot be
    /// registered. The sweep could then not tell when the window ends.
    pub(super) fn meta_narrow(&self, charge: &Charge) -> Option<Meta> {
        let window = match &charge.quota {
            Quota::Bucket(bucket) => {
                let generation = self.generation(bucket, charge.limit);
                return Some(Meta::bucket(charge.key, charge.limit, generation));
            }
            Quota::Fixed(fixed) => self.window_lengths.number(fixed.window())?,
            Quota::Calendar(calendar) => {
                self.window_lengths.number(calendar.period().max_length())?
            }
            _ => Meta::NO_WINDOW,
        };
        Some(Meta::counter(charge.key, charge.quota.kind(), charge.limit, window))
    }

    /// Returns the metadata for a new counter that may be wide. A wide counter stores its own
    /// window length, so this cannot fail.
    fn meta(&self, charge: &Charge) -> Meta {
        let kind = charge.quota.kind();
        let wide = || Meta::counter(charge.key, kind, charge.limit, Meta::NO_WINDOW);
        self.meta_narrow(charge).unwrap_or_else(wide)
    }
}

/// The quota that a bucket was last charged under, relative to that of the current charge.
pub(super) enum PreviousQuota {
    /// The backlog has the same meaning under both quotas.
    Same,
    /// The previous quota had the rate of this bucket.
    Rate(Bucket),
    /// The previous quota was different, and its rate is unknown.
    Other,
}

impl Table {
    /// Sets whether a policy's bucket keeps its used units, rather than its refill time, when its
    /// quota changes.
    ///
    /// The default is `true`. The state derives the setting from the rules version of each entry.
    pub(crate) fn set_keeps_units(&self, keeps: bool) {
        // Relaxed is enough, here and below: only the thread that applies commands depends on when
        // the flag changes.
        self.keeps_units.store(keeps, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn keeps_units(&self) -> bool {
        self.keeps_units.load(Ordering::Relaxed)
    }

    /// Returns whether any loaded bucket had a rate as its generation, which shows that the saved
    /// table kept units.
    pub fn has_loaded_rates(&self) -> bool {
        self.has_loaded_rates.load(Ordering::Relaxed)
    }

    /// Upgrades buckets that were saved in format 3. Replicas must not call this.
    ///
    /// A generation that is the hash of one of `quotas` is replaced with that quota's rate. The
    /// bucket then keeps its units even if the quota changes before its next check.
    pub fn upgrade_buckets(&self, quotas: &[(LimitId, Bucket)], now: Now) {
        if quotas.is_empty() || self.has_loaded_rates() {
            return;
        }

        let mut known = BTreeMap::new();
        for &(limit, bucket) in quotas {
            let as_rate = false;
            let hash = bucket.generation(as_rate);
            known.insert((limit, hash.0), bucket);
        }

        self.for_each_slot(|pinned, slot| {
            let meta = slot.meta();
            if slot.word().has_key()
                && meta.slot_kind() == SlotKind::Counter(Kind::Bucket)
                && let Some(bucket) = known.get(&(meta.limit(), meta.generation().0))
                && let charge = Charge::new(slot.key(), Quota::Bucket(*bucket), 0, meta.limit())
                && let Some(mut locked) = pinned.lock_existing(SlotId::for_charge(&charge))
            {
                pinned.convert(&mut locked, &charge, now);
                pinned.unlock(&locked, charge.key);
            }
            true
        });
    }

    /// Returns the generation that a charge on `limit` stores in its bucket's slot.
    #[inline]
    pub(super) fn generation(&self, bucket: &Bucket, limit: LimitId) -> Generation {
        bucket.generation(limit != LimitId::INLINE && self.keeps_units())
    }

    /// Returns whether the bucket of `charge` must be locked and converted before it is read.
    ///
    /// A wide bucket may need conversion even if this returns `false`; see
    /// `Pinned::previous_quota`.
    #[inline]
    pub(super) fn has_stale_quota(&self, meta: Meta, charge: &Charge) -> bool {
        match &charge.quota {
            Quota::Bucket(bucket) => meta.generation() != self.generation(bucket, charge.limit),
            _ => false,
        }
    }

    /// Like `has_stale_quota`, for a `word` that was read earlier and that no CAS will validate.
    ///
    /// Another thread may have converted the bucket since then, which the metadata alone does not
    /// reveal.
    #[inline]
    pub(super) fn is_stale_word(&self, slot: &Slot, word: Word, charge: &Charge) -> bool {
        matches!(charge.quota, Quota::Bucket(_))
            && (self.has_stale_quota(slot.meta(), charge) || slot.word() != word)
    }
}

impl Pinned<'_> {
    pub(super) fn previous_quota(
        &self,
        locked: &LockedCounter<'_>,
        charge: &Charge,
    ) -> PreviousQuota {
        let Quota::Bucket(bucket) = &charge.quota else { return PreviousQuota::Same };
        let stored = locked.slot.meta().generation();
        let current = self.table.generation(bucket, charge.limit);
        // A fresh bucket has no previous quota, and a bucket with this quota's hash was charged
        // under it.
        if locked.payload.is_fresh() || stored == bucket.generation(false) {
            return PreviousQuota::Same;
        }

        let cell = locked.payload.cell().map(|cell| self.table.cells.read(cell));
        if stored == current && bucket.has_same_ticks(cell) {
            return PreviousQuota::Same;
        }

        let past = Bucket::from_counter(stored, cell).filter(|_| current.is_rate());
        past.map_or(PreviousQuota::Other, PreviousQuota::Rate)
    }

    /// Returns the fill that a bucket would have after conversion, or `None` if it needs none.
    fn converted_fill(
        &self,
        locked: &LockedCounter<'_>,
        charge: &Charge,
        now: Now,
    ) -> Option<Fill> {
        let Quota::Bucket(bucket) = &charge.quota else { return None };
        let backlog_by = |quota| match self.fill(locked, &Quota::Bucket(quota), 0, now) {
            Fill::Bucket { backlog } => backlog,
            _ => unreachable!("a bucket has a backlog"),
        };

        let backlog = match self.previous_quota(locked, charge) {
            PreviousQuota::Same => return None,
            PreviousQuota::Rate(past) => bucket.convert_keeping_units(&past, backlog_by(past)),
            PreviousQuota::Other => bucket.convert_keeping_time(backlog_by(*bucket)),
        };
        Some(Fill::Bucket { backlog })
    }

    /// Converts a bucket to the quota of `charge`, if necessary.
    pub(super) fn convert(&self, locked: &mut LockedCounter<'_>, charge: &Charge, now: Now) {
        let Quota::Bucket(bucket) = &charge.quota else { return };
        let generation = self.table.generation(bucket, charge.limit);
        let converted = self.converted_fill(locked, charge, now);
        if converted.is_some() || locked.slot.meta().generation() != generation {
            let stored = self.fill(locked, &charge.quota, 0, now);
            // If the generation is a rate, a cell must get the new ticks even if its backlog is
            // unchanged. If the generation is a hash, such a cell must be left alone, to match
            // replicas of an older release (apply version 5).
            if generation.is_rate() || converted.is_some_and(|fill| fill != stored) {
                self.write_numbers(locked, &charge.quota, converted.unwrap_or(stored), now);
            }
            locked.slot.set_generation(generation);
        }
    }

    /// Returns whether checking `charge` would convert a bucket that is not fresh.
    pub fn would_convert(&self, charge: &Charge, now: Now) -> bool {
        matches!(charge.quota, Quota::Bucket(_))
            && self.fill_unlocked(charge, now) == Ok(None)
            && self.has_other_quota(charge, now)
    }
}
