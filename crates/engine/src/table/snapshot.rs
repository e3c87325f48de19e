//! Point-in-time snapshots of a table that is in use.
//!
//! A snapshot must show every counter as of one instant, without splitting any check. Pausing all
//! checks would take too long, and a plain scan would see different counters at different times.
//! Snapshots therefore use copy-on-write.
//!
//! The instant lies within `PreparedSnapshot::begin`. After it, a thread that changes a counter
//! first saves a *before-image* and marks the slot with the snapshot's *tag*. New counters are
//! tagged too. The *walk* then scans all slots, skips the tagged ones, and emits the before-images
//! instead. The `before_images` module explains why no check is split.
//!
//! Shards may be resized during the walk. Counters move only forward along a shard's chain of
//! numbered arrays, and the walk visits the arrays in that order and finishes every move that it
//! meets. It therefore finds a moving counter at least once. Duplicates have the same value, and
//! the loader keeps the first.
//!
//! A `concurrent` counter is emitted as its permit entries, each under the counter's key. An
//! entry's own key can be derived from the permit's id.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::charge::LimitId;
use crate::key::Key;
use crate::kinds::{Bucket, Calendar, Cell, Fixed, Ring};
use crate::quota::Kind;
use crate::sync::epoch::{self, Guard};
use crate::sync::{AtomicU64, Ordering, SpinWait};
use crate::time::{Nanos, Now, Timestamp};

use super::array::Array;
use super::before_images::BeforeImage;
use super::permit_entries::{NO_RECORD, PermitEntries, RecordId};
use super::shard::Shard;
use super::slot::{Meta, Payload, Slot, SlotId, SlotKind, SnapshotTag, Word, WordState};
use super::{Pinned, Table};

/// A counter or permit entry, as it was when the snapshot began.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Counter<'a> {
    pub key: Key,
    pub kind: Kind,
    /// The limit's id under the policy that was in force at the time.
    pub limit: LimitId,
    /// For a bucket, the generation of its quota. Otherwise an index into [`Snapshot::windows`],
    /// which is out of range if the counter has no registered window length.
    pub detail: u32,
    pub state: CounterState<'a>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CounterState<'a> {
    /// The value of a narrow counter.
    Narrow(u64),
    /// The words of a wide counter.
    Cell(Cell),
    /// The sub-window counts of a sliding window.
    Ring(&'a Ring),
    PermitEntry(SavedPermitEntry),
}

/// The units that one permit holds in one counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedPermitEntry {
    /// The permit's number and its count of entries, packed into one word.
    pub serial: u64,
    /// The index of this entry among the permit's entries.
    pub number: u8,
    pub units: u64,
    pub expires_at: Timestamp,
    /// The original lease, which a renewal uses by default.
    pub lease: Nanos,
}

impl Table {
    /// Visits every counter that is not fresh at `now`, with its window length. Returns `None` if a
    /// snapshot is running.
    ///
    /// The caller must not be pinned, and no other thread may change the table meanwhile.
    pub(super) fn for_each_in_use(
        &self,
        now: Now,
        visit: &mut dyn FnMut(&Counter<'_>, Nanos),
    ) -> Option<()> {
        self.advance_to(now);
        let mut snapshot = PreparedSnapshot::try_new(self)?.begin(u64::MAX);
        let mut backoff = SpinWait::new();
        while !snapshot.can_walk() {
            backoff.wait();
        }

        let windows = snapshot.windows();
        let mut visit = |_, counter: &Counter<'_>| {
            let window = windows.get(counter.detail as usize).copied().unwrap_or(Nanos::ZERO);
            if !counter.is_fresh(window, now) {
                visit(counter, window);
            }
        };
        while snapshot.walk(SLOTS_PER_STEP, &mut visit).ok()? == WalkProgress::Partial {}
        Some(())
    }
}

/// The number of slots to read before unpinning.
const SLOTS_PER_STEP: usize = 65_536;

impl Counter<'_> {
    pub(super) fn is_fresh(&self, window: Nanos, now: Now) -> bool {
        use CounterState::{Cell, Narrow, PermitEntry, Ring};
        match (self.state, self.kind) {
            (Narrow(value), Kind::Bucket) => Bucket::narrow_is_fresh(value, now),
            (Narrow(value), Kind::Fixed) => Fixed::narrow_is_fresh(value, window, now),
            (Narrow(value), Kind::Calendar) => Calendar::narrow_is_fresh(value, window, now),
            (Narrow(value), _) => value == 0,
            (Cell(cell), Kind::Bucket) => Bucket::wide_is_fresh(cell, now),
            (Cell(cell), Kind::Fixed) => Fixed::wide_is_fresh(cell, now),
            (Cell(cell), Kind::Calendar) => Calendar::wide_is_fresh(cell, now),
            (Cell(_), _) => false,
            (Ring(ring), _) => ring.live(now).total == 0,
            (PermitEntry(permit_entry), _) => permit_entry.expires_at <= now.time,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkProgress {
    Partial,
    Complete,
}

/// Where the walk found a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundIn {
    /// In its slot. Such counters arrive in key order, apart from displacement by probing and
    /// resizes.
    Slot,
    /// In a before-image. Such counters arrive in no particular order.
    BeforeImage,
}

/// The error for a snapshot that was abandoned because too many before-images were waiting to be
/// read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyChanges {
    /// The maximum number of unread before-images.
    pub changes_max: u64,
}

/// A running snapshot. Dropping it early abandons the snapshot and frees its before-images.
pub struct Snapshot<T: Deref<Target = Table>> {
    table: T,
    tag: SnapshotTag,
    changes_max: u64,
    next_permit: u64,
    /// Becomes 1 once every thread that may have missed the start of the snapshot has unpinned.
    quiesced: Arc<AtomicU64>,
    /// The index of the shard being walked.
    shard: usize,
    /// The number of the array being walked, or `None` at the start of a shard.
    array: Option<u32>,
    /// The next slot to read in that array.
    slot: usize,
    is_finished: bool,
}

/// The exclusive right to begin the next snapshot.
pub struct PreparedSnapshot<T: Deref<Target = Table>> {
    table: T,
    tag: SnapshotTag,
    tags_in_use: u64,
    /// Whether a [`Snapshot`] has taken over the duty to clear `busy`.
    has_begun: bool,
}

impl<T: Deref<Target = Table>> PreparedSnapshot<T> {
    /// Returns `None` if another snapshot is prepared or running.
    ///
    /// After fifteen abandoned snapshots in a row, no tag is free, and this scans all slots to
    /// clear them. The caller must therefore not be pinned, or hold a lock that a pinned thread may
    /// wait for.
    pub(crate) fn try_new(table: T) -> Option<Self> {
        let snapshots = &table.snapshots;
        // Acquire pairs with the release stores that clear `busy`, so the previous snapshot's lists
        // are seen closed.
        if snapshots.busy.swap(1, Ordering::AcqRel) == 1 {
            return None;
        }

        let mut tags_in_use = snapshots.tags_in_use.load(Ordering::Relaxed);
        if free_tag(tags_in_use).is_none() {
            table.clear_tags();
            tags_in_use = 0;
        }
        let tag = free_tag(tags_in_use).unwrap_or(SnapshotTag::new(1));
        debug_assert!(tags_in_use >> tag.number() & 1 == 0, "no slot has the new tag yet");

        Some(Self { table, tag, tags_in_use, has_begun: false })
    }
}

impl<T: Deref<Target = Table> + Clone> PreparedSnapshot<T> {
    /// Begins the snapshot, without waiting for other threads. The snapshot fails if more than
    /// `changes_max` counters change between two steps of the walk.
    pub(crate) fn begin(mut self, changes_max: u64) -> Snapshot<T> {
        self.has_begun = true;
        let table = self.table.clone();
        let tag = self.tag;
        let snapshots = &self.table.snapshots;
        snapshots.tags_in_use.store(self.tags_in_use | 1 << tag.number(), Ordering::Relaxed);
        snapshots.reset_changes(changes_max);

        // Open the lists first, so that a thread that sees the snapshot active can save
        // before-images.
        for shard in &table.shards {
            shard.before_images.open(tag);
        }

        let next_permit = table.next_permit.load(Ordering::Relaxed);
        snapshots.set_active(tag);
        let quiesced = quiescence_flag();

        Snapshot {
            table,
            tag,
            changes_max,
            next_permit,
            quiesced,
            shard: 0,
            array: None,
            slot: 0,
            is_finished: false,
        }
    }
}

impl<T: Deref<Target = Table>> Drop for PreparedSnapshot<T> {
    fn drop(&mut self) {
        if !self.has_begun {
            // Release pairs with the acquire in `try_new`, here and wherever else `busy` is
            // cleared.
            self.table.snapshots.busy.store(0, Ordering::Release);
        }
    }
}

#[cfg(any(test, fuzzing))]
impl<T: Deref<Target = Table> + Clone> Snapshot<T> {
    /// Prepares and begins a snapshot. Returns `None` if another one is in progress.
    pub(crate) fn begin(table: T, changes_max: u64) -> Option<Self> {
        PreparedSnapshot::try_new(table).map(|ready| ready.begin(changes_max))
    }
}

impl<T: Deref<Target = Table>> Snapshot<T> {
    /// Returns whether every thread that was pinned when the snapshot began has unpinned. Poll this
    /// until it is true before calling [`Snapshot::walk`].
    pub fn can_walk(&self) -> bool {
        has_quiesced(&self.quiesced)
    }

    /// Returns the window lengths that [`Counter::detail`] indexes. Call it only after
    /// [`Snapshot::can_walk`] has returned `true`.
    pub fn windows(&self) -> Vec<Nanos> {
        self.table.window_lengths.lengths()
    }

    /// Returns the next permit number as of the start of the snapshot.
    pub(crate) fn next_permit(&self) -> u64 {
        self.next_permit
    }

    pub(super) fn shard(&self) -> usize {
        self.shard
    }

    /// Returns the number of before-images saved so far.
    pub fn changes(&self) -> u64 {
        self.table.snapshots.changes()
    }

    /// Emits the counters in up to `slots_max` slots of one shard, and the before-images saved
    /// since the last call. [`Snapshot::can_walk`] must have returned `true`.
    ///
    /// # Errors
    ///
    /// After [`TooManyChanges`], the caller must discard everything that was emitted.
    pub fn walk(
        &mut self,
        slots_max: usize,
        mut emit: impl FnMut(FoundIn, &Counter<'_>),
    ) -> Result<WalkProgress, TooManyChanges> {
        debug_assert!(self.quiesced.load(Ordering::Relaxed) == 1, "`can_walk` comes first");
        let Some(shard) = self.table.shards.get(self.shard) else {
            return Ok(WalkProgress::Complete);
        };

        let pinned = self.table.pin();
        let mut walk = Walk { pinned: &pinned, shard, tag: self.tag };
        let mut slots_left = slots_max;
        while slots_left > 0
            && let Some(array) = walk.array(self.array)
        {
            if self.array != Some(array.number) {
                self.array = Some(array.number);
                self.slot = 0;
            }
            let end = self.slot.saturating_add(slots_left).min(array.slots().len());
            for slot in array.slots().range(self.slot..end) {
                walk.visit_slot(array, slot, &mut emit);
            }
            slots_left -= end - self.slot;
            self.slot = end;
            if end == array.slots().len() {
                self.array = Some(array.number.wrapping_add(1));
                self.slot = 0;
            }
        }

        // The shard's last array has been read. Closing its list ends the snapshot for this shard.
        if slots_left > 0 {
            walk.visit_before_images(shard.before_images.close(), &mut emit);
            self.shard += 1;
            self.array = None;
            self.slot = 0;
        }
        for shard in &self.table.shards[self.shard..] {
            walk.visit_before_images(shard.before_images.drain(), &mut emit);
        }
        drop(pinned);

        if self.table.snapshots.has_too_many_changes() {
            return Err(TooManyChanges { changes_max: self.changes_max });
        }
        if self.shard < self.table.shards.len() {
            return Ok(WalkProgress::Partial);
        }

        self.end();
        // The walk has cleared all older tags, so only this snapshot's tag can remain.
        self.table.snapshots.tags_in_use.store(1 << self.tag.number(), Ordering::Relaxed);
        self.table.snapshots.busy.store(0, Ordering::Release);
        Ok(WalkProgress::Complete)
    }

    /// Ends the snapshot in all shards and frees unread before-images.
    fn end(&mut self) {
        self.is_finished = true;
        // Deactivate first. A thread that still saw the snapshot active then fails to save its
        // before-image, which is harmless.
        self.table.snapshots.set_active(SnapshotTag::NONE);
        for shard in &self.table.shards {
            let mut record_id = shard.before_images.close();
            while record_id != NO_RECORD {
                let (_, next) = self.table.before_image(record_id);
                self.table.free_before_image(record_id);
                record_id = next;
            }
        }
    }
}

impl<T: Deref<Target = Table>> Drop for Snapshot<T> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.end();
            self.table.snapshots.busy.store(0, Ordering::Release);
        }
    }
}

fn free_tag(tags_in_use: u64) -> Option<SnapshotTag> {
    (1..=SnapshotTag::MAX).find(|number| tags_in_use >> number & 1 == 0).map(SnapshotTag::new)
}

/// Returns a flag that is set once every thread that is now pinned has unpinned.
pub(super) fn quiescence_flag() -> Arc<AtomicU64> {
    let quiesced = Arc::new(AtomicU64::new(0));
    let signal = Arc::clone(&quiesced);
    let guard = epoch::pin();
    // Release pairs with the acquire loads in `has_quiesced`.
    guard.defer(move || signal.store(1, Ordering::Release));
    guard.flush();
    quiesced
}

pub(super) fn has_quiesced(quiesced: &AtomicU64) -> bool {
    if quiesced.load(Ordering::Acquire) == 0 {
        // The epoch advances only when threads pin and unpin.
        epoch::pin().flush();
    }
    quiesced.load(Ordering::Acquire) == 1
}

impl Table {
    /// Removes all snapshot tags, so that they can be reused. No snapshot may be running.
    fn clear_tags(&self) {
        // A thread that still sees the previous snapshot as active could set its tag again.
        let quiesced = quiescence_flag();
        let mut backoff = SpinWait::new();
        while !has_quiesced(&quiesced) {
            backoff.wait();
        }

        self.for_each_array(|walk, array| {
            for slot in array.slots().range(0..array.slots().len()) {
                walk.visit_slot(array, slot, &mut |_, _| {});
            }
        });
    }

    /// Visits the arrays of each shard from oldest to newest, the direction in which counters move.
    fn for_each_array(&self, visit: impl Fn(&mut Walk<'_, '_>, &Array)) {
        for shard in &self.shards {
            let pinned = self.pin();
            let mut walk = Walk { pinned: &pinned, shard, tag: SnapshotTag::NONE };
            let mut number = None;
            while let Some(array) = walk.array(number) {
                visit(&mut walk, array);
                number = Some(array.number.wrapping_add(1));
            }
        }
    }

    /// Calls `visit` on every slot, repeating each call until it returns `true`. This reaches every
    /// counter that exists throughout the scan. The caller must not hold any counter's lock.
    pub(super) fn for_each_slot(&self, visit: impl Fn(&Pinned<'_>, &Slot) -> bool) {
        self.for_each_array(|walk, array| {
            for slot in array.slots().range(0..array.slots().len()) {
                let mut backoff = SpinWait::new();
                while !visit(walk.pinned, slot) {
                    if let WordState::Moving(_) = slot.word().state() {
                        walk.shard.move_slot(array, slot, self.layout, &walk.pinned.guard);
                    }
                    backoff.wait();
                }
            }
        });
    }
}

/// A scan of one shard's slots.
struct Walk<'a, 't> {
    pinned: &'a Pinned<'t>,
    shard: &'a Shard,
    /// Slots with this tag are skipped, unless it is `NONE`. Any other tag is stale and gets
    /// cleared.
    tag: SnapshotTag,
}

impl<'a> Walk<'a, '_> {
    /// Returns the oldest array whose number is at least `number`.
    fn array(&self, number: Option<u32>) -> Option<&'a Array> {
        let guard: &'a Guard = &self.pinned.guard;
        let mut array = self.shard.array(guard);
        let Some(number) = number else { return Some(array) };

        // Array numbers wrap around.
        while (array.number.wrapping_sub(number) as i32) < 0 {
            array = array.next(guard)?;
        }
        Some(array)
    }

    /// Emits the slot's counter, unless it has changed since the snapshot began.
    fn visit_slot(
        &mut self,
        array: &Array,
        slot: &Slot,
        emit: &mut impl FnMut(FoundIn, &Counter<'_>),
    ) {
        let mut backoff = SpinWait::new();
        loop {
            // Load the word before `meta`. Writers set the tag before they publish a new value, so
            // a new value is never seen without its tag.
            let word = slot.word();
            let meta = slot.meta();
            if meta == Meta::VACANT || meta == Meta::SEALED {
                return;
            }

            let has_old_tag = meta.tag() != self.tag && meta.tag() != SnapshotTag::NONE;
            match word.state() {
                WordState::Locked => backoff.wait(),
                // Finish the move. The walk will find the counter in the next array.
                WordState::Moving(_) => {
                    let pinned = self.pinned;
                    self.shard.move_slot(array, slot, pinned.table.layout, &pinned.guard);
                }
                // Clear the stale tag, or a later snapshot would mistake it for its own.
                WordState::Dead if has_old_tag => {
                    if slot.compare_and_swap(word, Word::locked(Payload::FRESH)) {
                        slot.set_tag(SnapshotTag::NONE);
                        slot.unlock(Word::DEAD);
                    }
                }
                WordState::Live(payload) => match meta.slot_kind() {
                    SlotKind::PermitEntry => {
                        if self.visit_permit_entry(slot, payload, emit) {
                            return;
                        }
                    }
                    // The counter's permit entries are emitted instead.
                    SlotKind::Counter(Kind::Concurrent) => return,
                    SlotKind::Counter(kind) => {
                        // The counter is new, or has a before-image.
                        if meta.tag() == self.tag && self.tag != SnapshotTag::NONE {
                            return;
                        }
                        if !payload.is_wide() && !has_old_tag {
                            let state = CounterState::Narrow(payload.value());
                            return emit(FoundIn::Slot, &counter(slot.key(), kind, meta, state));
                        }
                        // Reading wide state and clearing a tag both need the lock.
                        if slot.compare_and_swap(word, Word::locked(payload)) {
                            return self.visit_locked(slot, payload, kind, emit);
                        }
                    }
                },
                // An insert that is still unpublished comes after the snapshot's instant.
                WordState::Unpublished
                | WordState::Cancelled
                | WordState::Dead
                | WordState::Moved => return,
            }
        }
    }

    /// Emits a counter that this thread has just locked, unless it is tagged, and unlocks it.
    fn visit_locked(
        &self,
        slot: &Slot,
        payload: Payload,
        kind: Kind,
        emit: &mut impl FnMut(FoundIn, &Counter<'_>),
    ) {
        let table = self.pinned.table;
        let meta = slot.meta();
        if meta.tag() != self.tag || self.tag == SnapshotTag::NONE {
            table.emit_counter(slot.key(), kind, meta, payload, FoundIn::Slot, emit);
            if meta.tag() != SnapshotTag::NONE {
                slot.set_tag(SnapshotTag::NONE);
            }
        }
        slot.unlock(Word::live(payload));
    }

    /// Returns `false` if the entry changed concurrently and the caller must retry.
    fn visit_permit_entry(
        &self,
        slot: &Slot,
        payload: Payload,
        emit: &mut impl FnMut(FoundIn, &Counter<'_>),
    ) -> bool {
        let Some(record_id) = payload.cell() else { return true };
        let pinned = self.pinned;
        let entries = &self.pinned.table.permit_entries;
        let counter = entries.counter(record_id);
        let id = SlotId::counter(counter, Kind::Concurrent);
        let Some(locked) = pinned.lock_existing(id) else { return false };

        // The record was read without the lock, so it may have been reused since.
        let is_current = !pinned.heap(&locked).is_empty()
            && entries.counter(record_id) == counter
            && pinned.find_entry(slot.key()) == Some(record_id);
        if is_current {
            let tag = entries.tag(record_id);
            if tag != self.tag || tag == SnapshotTag::NONE {
                let limit = slot.meta().limit();
                emit(FoundIn::Slot, &permit_entry(entries, record_id, limit));
                entries.set_tag(record_id, SnapshotTag::NONE);
            }
        }

        pinned.unlock(&locked, counter);
        is_current
    }

    /// Emits and frees a list of before-images.
    fn visit_before_images(
        &self,
        mut record_id: RecordId,
        emit: &mut impl FnMut(FoundIn, &Counter<'_>),
    ) {
        let table = self.pinned.table;
        while record_id != NO_RECORD {
            let (BeforeImage { key, meta, payload }, next) = table.before_image(record_id);
            match meta.slot_kind() {
                SlotKind::PermitEntry => {
                    if let Some(copy) = payload.cell() {
                        emit(
                            FoundIn::BeforeImage,
                            &permit_entry(&table.snapshots.permit_entries, copy, meta.limit()),
                        );
                    }
                }
                SlotKind::Counter(kind) => {
                    table.emit_counter(key, kind, meta, payload, FoundIn::BeforeImage, emit);
                }
            }

            table.free_before_image(record_id);
            table.snapshots.record_read(1);
            record_id = next;
        }
    }
}

impl Table {
    /// Emits a counter. The caller must have exclusive access to its payload.
    fn emit_counter(
        &self,
        key: Key,
        kind: Kind,
        meta: Meta,
        payload: Payload,
        found_in: FoundIn,
        emit: &mut impl FnMut(FoundIn, &Counter<'_>),
    ) {
        let (cells, rings) = match found_in {
            FoundIn::Slot => (&self.cells, &self.rings),
            FoundIn::BeforeImage => (&*self.snapshots.cells, &*self.snapshots.rings),
        };

        let state = if kind.has_ring()
            && let Some(ring) = payload.ring_id()
        {
            CounterState::Ring(&rings.get(ring).read())
        } else if let Some(cell) = payload.cell() {
            CounterState::Cell(cells.read(cell))
        } else {
            CounterState::Narrow(payload.value())
        };
        emit(found_in, &counter(key, kind, meta, state));
    }
}

fn counter(key: Key, kind: Kind, meta: Meta, state: CounterState<'_>) -> Counter<'_> {
    let detail = match kind {
        Kind::Bucket => meta.generation().0,
        _ => meta.window().into(),
    };
    Counter { key, kind, limit: meta.limit(), detail, state }
}

fn permit_entry(entries: &PermitEntries, record_id: RecordId, limit: LimitId) -> Counter<'static> {
    let entry = entries.get(record_id);
    let state = CounterState::PermitEntry(SavedPermitEntry {
        serial: entry.serial.word(),
        number: entry.number,
        units: entry.units,
        expires_at: entry.expires_at,
        lease: entry.lease,
    });
    let detail = Meta::NO_WINDOW.into();
    Counter { key: entry.counter, kind: Kind::Concurrent, limit, detail, state }
}
