//! Locked counters: a thread locks a counter's state word, changes the counter alone, and unlocks
//! it.
//!
//! The lock is a bit of the slot's state word. The owner writes the new value and ends the lock by
//! one store. Other threads spin briefly and then yield the processor. Each function that takes a
//! [`LockedCounter`] relies on the lock.
//!
//! See also [cells], [fresh counters] and [narrow and wide counters].
//!
//! # Quota changes
//!
//! Converts a bucket whose quota has changed, at the first check by the new quota.
//!
//! | the bucket | what it keeps |
//! | --- | --- |
//! | of a policy | the units used, also if they are more than the new burst |
//! | inline, as in redis-cell | the time at which it is refilled, at most one whole refill from now |
//!
//! The second rule also applies to all buckets while a cluster has a member that knows only this
//! rule. And it applies to a counter that was last charged under it, because its [`Generation`]
//! does not tell the old rate.
//!
//! For example, 30 units are used of 60 a minute, and the quota becomes 120 a minute. By the first
//! rule 30 stay used, and are back in 15 s. By the second the bucket is still refilled in 30 s, so
//! 60 count as used.
//!
//! Slots store [generations] to tell by which quota they were charged. A conversion rewrites the
//! [backlogs], which say how far buckets are from being refilled.
//!
//! [cells]: crate::kinds::Cell
//! [fresh counters]: crate::kinds#fresh-counters
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [generations]: crate::kinds::generation
//! [backlogs]: crate::kinds::bucket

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

/// A counter that only this thread may change until it calls [`Pinned::unlock`].
pub(super) struct LockedCounter<'g> {
    pub(super) slot: &'g Slot,
    /// What the state word will say once it is unlocked.
    pub(super) payload: Payload,
    /// The snapshot that was active when the check had all of its locks, or none. What a change
    /// overwrites is saved for it.
    pub(super) snapshot: SnapshotTag,
}

impl<'g> LockedCounter<'g> {
    /// A slot that was just locked, with its counter as it is.
    pub(super) const fn new(slot: &'g Slot, payload: Payload) -> Self {
        Self { slot, payload, snapshot: SnapshotTag::NONE }
    }
}

/// A change of a locked counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CounterChange {
    /// Charges units, which are known to fit.
    Charge(u64),
    /// Charges units for a request that starts after this delay.
    ChargeAfter(u64, Nanos),
    /// Charges units until nothing is left.
    Saturate(u64),
    /// Amends the counter after the fact. For a refund, the duration is how far wall time has
    /// skipped since the charge.
    Amend(Amend, Nanos),
    /// Charges units that were used already, also into debt.
    Overrun(u64),
    /// Gives back at most this many units of an earlier charge.
    Refund(u64, PastCharge),
}

impl Pinned<'_> {
    /// Locks the charge's counter. Inserts a fresh one if there is none.
    pub(super) fn lock(&self, charge: &Charge) -> Result<LockedCounter<'_>, Refusal> {
        self.lock_counting(charge, |shard| self.table.count_new_counter(shard, charge.limit))
    }

    /// Like [`Pinned::lock`]. `count_new` counts a counter before it is inserted, or refuses it.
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
                    // Count the counter before it exists, so that no cap is exceeded.
                    count_new(shard)?;
                    let meta = self.table.meta(charge);
                    // The new slot is already locked when it is published, so no other thread sees
                    // the fresh counter.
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

    /// Locks a counter, if it exists.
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

    /// Ends a lock and publishes the changes. A fresh counter is removed; its slot stays with the
    /// key.
    pub(super) fn unlock(&self, locked: &LockedCounter<'_>, key: Key) {
        if locked.payload.is_fresh() {
            let limit = locked.slot.meta().limit();
            locked.slot.unlock(Word::DEAD);
            // Uncount the counter only now that it is gone, so that no cap is exceeded.
            self.table.uncount(self.table.shard(key), limit);
        } else {
            locked.slot.unlock(Word::live(locked.payload));
        }
    }

    /// The snapshot that the changes of a check belong to. Ask once for all of its counters, after
    /// the last one is locked: see `before_images`.
    #[inline]
    pub(super) fn active_snapshot(&self) -> SnapshotTag {
        self.table.snapshots.active()
    }

    /// Saves a locked counter for the active snapshot, if there is one, before its first change.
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
        // The counter has been saved already. Permits are saved stake by stake, when each stake
        // changes.
        if meta.tag() == snapshot || meta.slot_kind() == SlotKind::Counter(Kind::Concurrent) {
            return;
        }

        // A fresh counter was not there when the snapshot began. It needs no image, only the tag,
        // so that the snapshot does not read it later.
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

    /// Brings a locked counter up to `now` and to the charge's quota. This happens even if the
    /// check is then denied. Permits that have expired are removed, and a bucket is converted.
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

    /// The fill that a locked counter would have after [`Pinned::catch_up`], without doing that.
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

    /// The fill of a locked counter for a check of `cost`. It must be caught up.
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

    /// Changes a locked counter, which must be caught up. Permits are given by [`Pinned::acquire`]
    /// instead. Returns the fill of the counter afterwards, for a check of `cost`.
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
                // If the sweep could have removed the counter, a new one begins, which may be
                // narrow. So replicas stay equal, whenever they sweep.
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
                    // Waiting requests got their turns with these units counted, so the units must
                    // stay.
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

    /// The fill of a counter whose state is a few numbers.
    fn read_numbers(&self, payload: Payload, quota: &Quota, now: Now) -> Fill {
        match payload.cell() {
            Some(cell) => quota.fill_wide(self.table.cells.read(cell), now),
            None => quota.fill_narrow(payload.value(), now),
        }
    }

    /// Stores a counter of a few numbers: in the state word if it fits, else in a cell. A counter
    /// that has a cell keeps it until it is fresh.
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

    /// Changes a ring as [`Quota::charged`], [`Quota::saturated`] and [`Quota::amended`] change
    /// numbers.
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
        let deepest = units.saturating_mul(DEBT_FACTOR);
        let (added, removed) = match change {
            CounterChange::Charge(cost) | CounterChange::ChargeAfter(cost, _) => (cost, 0),
            CounterChange::Saturate(cost) => (cost.min(headroom(units)), 0),
            CounterChange::Amend(Amend::Add(units), _) => (units.min(headroom(deepest)), 0),
            CounterChange::Amend(Amend::AddCost, _) => (cost.min(headroom(deepest)), 0),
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

            // What is charged during a block does not prolong it.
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

    /// The permits of a locked counter.
    pub(super) fn heap(&self, locked: &LockedCounter<'_>) -> Heap {
        match locked.payload.cell() {
            Some(cell) => Heap::from_words(self.table.cells.read(cell)),
            None => Heap::default(),
        }
    }

    /// Stores the permits of a locked counter.
    pub(super) fn write_heap(&self, locked: &mut LockedCounter<'_>, heap: Heap) {
        debug_assert_eq!(
            heap.is_empty(),
            heap.used == 0,
            "units are in use exactly while there are stakes"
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

/// Locks a live slot by one swap, or goes on from one that has moved. `None`: look again.
fn try_lock<'g>(search: &mut Search<'g>, slot: &'g Slot) -> Option<LockedCounter<'g>> {
    let word = slot.word();
    match word.state() {
        WordState::Live(payload) => {
            // Acquire and release, see `Slot::compare_and_swap`: this thread now sees what the last owner wrote
            // to the counter's wide form.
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
    /// Counts a counter that is about to be inserted.
    pub(super) fn count_new_counter(&self, shard: &Shard, limit: LimitId) -> Result<(), Refusal> {
        self.counts.add(limit)?;
        shard.increment_live();
        Ok(())
    }

    /// Takes back `count_new_counter` for a counter that was removed, or not inserted after all.
    pub(super) fn uncount(&self, shard: &Shard, limit: LimitId) {
        self.counts.remove(limit);
        shard.decrement_live();
    }

    /// The metadata of a new slot with a narrow counter. `None`: the length of its window has no
    /// number, so the sweeper could not tell when the window ends.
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

    /// The metadata of a new slot whose counter may be wide. A wide counter stores the length of
    /// its window itself.
    fn meta(&self, charge: &Charge) -> Meta {
        let kind = charge.quota.kind();
        let wide = || Meta::counter(charge.key, kind, charge.limit, Meta::NO_WINDOW);
        self.meta_narrow(charge).unwrap_or_else(wide)
    }
}

/// By which quota a bucket was last charged, compared with that of a charge.
pub(super) enum PreviousQuota {
    /// The backlog means the same by both quotas.
    Same,
    /// The past quota had the rate of this bucket.
    Rate(Bucket),
    /// The past quota was different, and its rate is unknown.
    Other,
}

impl Table {
    /// Sets whether the buckets of policies keep the units used when their quota changes. They do
    /// in a new table. Replicas must switch between the same two commands.
    pub fn set_keeps_units(&self, keeps: bool) {
        // Relaxed, here and below: only the thread that applies commands depends on the moment.
        self.keeps_units.store(keeps, Ordering::Relaxed);
    }

    /// See [`Table::set_keeps_units`].
    #[inline]
    pub fn keeps_units(&self) -> bool {
        self.keeps_units.load(Ordering::Relaxed)
    }

    /// Whether the table was loaded from one that kept units, as far as its counters show.
    pub fn has_loaded_rates(&self) -> bool {
        self.has_loaded_rates.load(Ordering::Relaxed)
    }

    /// Upgrades buckets that were stored in format 3: if a bucket's generation is the hash of one
    /// of these quotas, it becomes that quota's rate. So the bucket keeps its units even if the
    /// quota changes before its next check. Replicas must not call this.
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

    /// The generation that a charge on this limit leaves in its bucket's slot.
    #[inline]
    pub(super) fn generation(&self, bucket: &Bucket, limit: LimitId) -> Generation {
        bucket.generation(limit != LimitId::INLINE && self.keeps_units())
    }

    /// Whether a charge's bucket must be locked and brought up to date before it is read. A wide
    /// bucket may need that even if this returns `false`: see [`Pinned::previous_quota`].
    #[inline]
    pub(super) fn has_stale_quota(&self, meta: Meta, charge: &Charge) -> bool {
        match &charge.quota {
            Quota::Bucket(bucket) => meta.generation() != self.generation(bucket, charge.limit),
            _ => false,
        }
    }

    /// Like [`Table::has_stale_quota`], for a `word` that was read before and that no swap will
    /// confirm. Another thread may have converted the counter since, which `meta` alone does not
    /// show.
    #[inline]
    pub(super) fn is_stale_word(&self, slot: &Slot, word: Word, charge: &Charge) -> bool {
        matches!(charge.quota, Quota::Bucket(_))
            && (self.has_stale_quota(slot.meta(), charge) || slot.word() != word)
    }
}

impl Pinned<'_> {
    /// By which quota a locked counter was last charged.
    pub(super) fn previous_quota(
        &self,
        locked: &LockedCounter<'_>,
        charge: &Charge,
    ) -> PreviousQuota {
        let Quota::Bucket(bucket) = &charge.quota else { return PreviousQuota::Same };
        let stored = locked.slot.meta().generation();
        let current = self.table.generation(bucket, charge.limit);
        // A fresh bucket has no past, and one with the hash of this quota was charged by it.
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

    /// The fill of a locked bucket after its conversion. `None`: it needs none.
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

    /// Converts a locked bucket, if its quota has changed.
    pub(super) fn convert(&self, locked: &mut LockedCounter<'_>, charge: &Charge, now: Now) {
        let Quota::Bucket(bucket) = &charge.quota else { return };
        let generation = self.table.generation(bucket, charge.limit);
        let converted = self.converted_fill(locked, charge, now);
        if converted.is_some() || locked.slot.meta().generation() != generation {
            let stored = self.fill(locked, &charge.quota, 0, now);
            // If the generation is a rate, a cell must get the new ticks even if its backlog stays.
            // If it is a hash, the cell must not, because replicas of an older release (version 5
            // of the rules for applying commands) leave the cell as it is.
            if generation.is_rate() || converted.is_some_and(|fill| fill != stored) {
                self.write_numbers(locked, &charge.quota, converted.unwrap_or(stored), now);
            }
            locked.slot.set_generation(generation);
        }
    }

    /// Whether a check of this charge would convert a bucket that is in use.
    pub fn would_convert(&self, charge: &Charge, now: Now) -> bool {
        matches!(charge.quota, Quota::Bucket(_))
            && self.fill_unlocked(charge, now) == Ok(None)
            && self.has_other_quota(charge, now)
    }
}
