//! Snapshots: reads every counter as it was at one instant, while other threads charge.
//!
//! The instant lies within [`PreparedSnapshot::begin`]. No check of any thread is split by it;
//! `before_images` says why. Permits are reported [stake] by stake, each with the key of its
//! counter. A stake's own key follows from the permit's id.
//!
//! The walk does not stop the table from growing. Counters move only forward along a shard's chain
//! of arrays, and the arrays are numbered in that order. The walk follows the numbers, and finishes
//! every move that it meets. So it finds a counter that moves where it was, or where it went, or in
//! both places with the same value. The loader keeps the first.
//!
//! The *walk* is the snapshot's pass over all slots. A slot that has the snapshot's [tag] was saved
//! or inserted after the instant, so the walk skips it.
//!
//! See also [narrow and wide counters], [fresh counters] and [before-images].
//!
//! [tag]: crate::table::slot::SnapshotTag
//! [stake]: crate::permit::Permit
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [fresh counters]: crate::kinds#fresh-counters
//! [before-images]: crate::table::before_images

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

/// One counter, or one stake of a permit, as it was when the snapshot began.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Counter<'a> {
    /// The counter's key.
    pub key: Key,
    /// The kind of its limit.
    pub kind: Kind,
    /// The limit that it is counted with, as the policy of that time numbered it.
    pub limit: LimitId,
    /// For a bucket, the generation of its quota. For a window, the number of its length in
    /// [`Snapshot::windows`], or a number past the end.
    pub detail: u32,
    /// What was charged.
    pub state: CounterState<'a>,
}

/// What a counter stores.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CounterState<'a> {
    /// The value of a narrow counter.
    Narrow(u64),
    /// The numbers of a wide counter.
    Cell(Cell),
    /// The sub-windows of a sliding window.
    Ring(&'a Ring),
    /// A stake of a permit.
    PermitEntry(SavedPermitEntry),
}

/// A stake of a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedPermitEntry {
    /// The permit's number, and how many stakes it has.
    pub serial: u64,
    /// The stake's number within the permit.
    pub number: u8,
    /// The units that it has.
    pub units: u64,
    /// When they are free again, unless the permit is renewed.
    pub expires_at: Timestamp,
    /// How long the stake was given for.
    pub lease: Nanos,
}

impl Table {
    /// Calls `visit` with each counter that is not fresh at `now`, and the length of its window.
    /// Returns `None` if a snapshot is in progress. The caller must not have entered the table,
    /// and no other thread may change it meanwhile.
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

/// How many slots are read before the thread leaves the table and enters it again.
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

/// How far a snapshot has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkProgress {
    /// There is more to read.
    Partial,
    /// Everything has been reported.
    Complete,
}

/// Where a counter was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundIn {
    /// In its slot. These come in the order of their keys, except for what probing and growth
    /// shift.
    Slot,
    /// In a before-image. These come in no order.
    BeforeImage,
}

/// More counters changed than may be saved, so the snapshot is void.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyChanges {
    /// The most before-images that there may be.
    pub changes_max: u64,
}

/// A snapshot that is being taken. If it is dropped before its end, it is void and leaves no trace.
pub struct Snapshot<T: Deref<Target = Table>> {
    table: T,
    tag: SnapshotTag,
    changes_max: u64,
    next_permit: u64,
    /// 1 once every thread that may not know of the snapshot has left the table.
    quiesced: Arc<AtomicU64>,
    /// The index of the shard that is being read.
    shard: usize,
    /// The number of the array to read next. `None`: the first of the shard's chain.
    array: Option<u32>,
    /// The first slot of that array that is still to be read.
    slot: usize,
    is_finished: bool,
}

/// The right to take the next snapshot of a table. Only one caller at a time has it.
pub struct PreparedSnapshot<T: Deref<Target = Table>> {
    table: T,
    tag: SnapshotTag,
    tags_in_use: u64,
    /// Whether the right has passed to a [`Snapshot`], which then clears `busy`.
    has_begun: bool,
}

impl<T: Deref<Target = Table>> PreparedSnapshot<T> {
    /// Prepares a snapshot. `None`: another one is in progress. The caller must not have entered
    /// the table. Nor may it have a lock that a thread in the table may wait for.
    ///
    /// After fifteen snapshots in a row that were given up, this reads all slots to remove old
    /// tags.
    pub(crate) fn try_new(table: T) -> Option<Self> {
        let snapshots = &table.snapshots;
        // Acquire pairs with the release that ends a snapshot: its shards' lists are seen closed.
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
    /// Begins the snapshot. It becomes void if more than `changes_max` counters change between two
    /// steps of its walk. This waits for no other thread.
    pub(crate) fn begin(mut self, changes_max: u64) -> Snapshot<T> {
        self.has_begun = true;
        let table = self.table.clone();
        let tag = self.tag;
        let snapshots = &self.table.snapshots;
        snapshots.tags_in_use.store(self.tags_in_use | 1 << tag.number(), Ordering::Relaxed);
        snapshots.reset_changes(changes_max);

        // Open the lists before the snapshot becomes active: a thread that finds it active must
        // find its list.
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
            // Release pairs with the acquire in `take`. The same holds wherever `busy` becomes 0.
            self.table.snapshots.busy.store(0, Ordering::Release);
        }
    }
}

#[cfg(any(test, fuzzing))]
impl<T: Deref<Target = Table> + Clone> Snapshot<T> {
    /// Begins a snapshot like [`PreparedSnapshot::begin`], prepared on the spot. `None`: another
    /// one is in progress.
    pub(crate) fn begin(table: T, changes_max: u64) -> Option<Self> {
        PreparedSnapshot::try_new(table).map(|ready| ready.begin(changes_max))
    }
}

impl<T: Deref<Target = Table>> Snapshot<T> {
    /// Whether every thread that may not know of the snapshot has left the table. Only then may
    /// [`Snapshot::walk`] begin. Ask again after a pause until it is so.
    pub fn can_walk(&self) -> bool {
        has_quiesced(&self.quiesced)
    }

    /// The lengths of windows, by number. Ask once [`Snapshot::can_walk`] says `true`.
    pub fn windows(&self) -> Vec<Nanos> {
        self.table.window_lengths.lengths()
    }

    /// The number that the next permit had when the snapshot began.
    pub(crate) fn next_permit(&self) -> u64 {
        self.next_permit
    }

    /// The index of the shard that [`Snapshot::walk`] reads next.
    pub(super) fn shard(&self) -> usize {
        self.shard
    }

    /// How many before-images there are so far.
    pub fn changes(&self) -> u64 {
        self.table.snapshots.changes()
    }

    /// Reads about `slots_max` more slots, within one shard, and reports what they had. Call this
    /// only once [`Snapshot::can_walk`] says `true`.
    ///
    /// # Errors
    /// [`TooManyChanges`]. Nothing that was reported counts.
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

        // The shard's last array has been read. Now take what was saved, which ends the snapshot
        // for this shard.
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
        // All slots have been read, and old tags removed on the way. Only this snapshot's tag can
        // be left.
        self.table.snapshots.tags_in_use.store(1 << self.tag.number(), Ordering::Relaxed);
        self.table.snapshots.busy.store(0, Ordering::Release);
        Ok(WalkProgress::Complete)
    }

    /// Ends the snapshot for all shards, and gives back the images that were not read.
    fn end(&mut self) {
        self.is_finished = true;
        // First make it inactive. A thread that still found it active then fails to save an image,
        // which does no harm.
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

/// A tag that no slot has, if there is one.
fn free_tag(tags_in_use: u64) -> Option<SnapshotTag> {
    (1..=SnapshotTag::MAX).find(|number| tags_in_use >> number & 1 == 0).map(SnapshotTag::new)
}

/// Returns a flag that becomes 1 once every thread that is in the table now has left it.
pub(super) fn quiescence_flag() -> Arc<AtomicU64> {
    let all_left = Arc::new(AtomicU64::new(0));
    let signal = Arc::clone(&all_left);
    let guard = epoch::pin();
    // Release pairs with the acquire in `have_all_left`: all that these threads did is then seen.
    guard.defer(move || signal.store(1, Ordering::Release));
    guard.flush();
    all_left
}

/// Reads a flag that [`quiescence_flag`] has returned.
pub(super) fn has_quiesced(all_left: &AtomicU64) -> bool {
    if all_left.load(Ordering::Acquire) == 0 {
        // The epochs only advance when threads enter and leave.
        epoch::pin().flush();
    }
    all_left.load(Ordering::Acquire) == 1
}

impl Table {
    /// Removes all tags from all slots. No snapshot is in progress.
    fn clear_tags(&self) {
        // A thread that still knows the last snapshot could set its tag again. Wait until it has
        // left.
        let all_left = quiescence_flag();
        let mut backoff = SpinWait::new();
        while !has_quiesced(&all_left) {
            backoff.wait();
        }

        self.for_each_array(|walk, array| {
            for slot in array.slots().range(0..array.slots().len()) {
                walk.visit_slot(array, slot, &mut |_, _| {});
            }
        });
    }

    /// Calls `visit` with the arrays of each shard, in the order in which counters move through
    /// them.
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

    /// Calls `visit` with a slot of each counter that exists during the walk. If `visit` returns
    /// `false`, it is called again with the same slot. The caller must hold no counter's lock.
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

/// Reads the slots of one shard.
struct Walk<'a, 't> {
    pinned: &'a Pinned<'t>,
    shard: &'a Shard,
    /// The snapshot's tag. Slots that have it are not reported. Other tags are old and are removed.
    tag: SnapshotTag,
}

impl<'a> Walk<'a, '_> {
    /// The array with this number, or the first after it. Without a number, the first of the chain.
    fn array(&self, number: Option<u32>) -> Option<&'a Array> {
        let guard: &'a Guard = &self.pinned.guard;
        let mut array = self.shard.array(guard);
        let Some(number) = number else { return Some(array) };

        // The numbers wrap around, so compare them by their difference.
        while (array.number.wrapping_sub(number) as i32) < 0 {
            array = array.next(guard)?;
        }
        Some(array)
    }

    /// Reports the slot's counter, if it has not changed since the snapshot began.
    fn visit_slot(
        &mut self,
        array: &Array,
        slot: &Slot,
        emit: &mut impl FnMut(FoundIn, &Counter<'_>),
    ) {
        let mut backoff = SpinWait::new();
        loop {
            // Read the word before `meta`. A thread that changes a counter after the instant sets
            // the tag before it publishes the new value, so this thread cannot see the value
            // without the tag.
            let word = slot.word();
            let meta = slot.meta();
            if meta == Meta::VACANT || meta == Meta::SEALED {
                return;
            }

            let has_old_tag = meta.tag() != self.tag && meta.tag() != SnapshotTag::NONE;
            match word.state() {
                WordState::Locked => backoff.wait(),
                // Finish the move. The walk meets the counter again where it went.
                WordState::Moving(_) => {
                    let pinned = self.pinned;
                    self.shard.move_slot(array, slot, pinned.table.layout, &pinned.guard);
                }
                // The counter is gone, but its slot has an old tag, which must not be taken for a
                // later snapshot's.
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
                    // Reported stake by stake.
                    SlotKind::Counter(Kind::Concurrent) => return,
                    SlotKind::Counter(kind) => {
                        // The counter was saved before it changed, or is new.
                        if meta.tag() == self.tag && self.tag != SnapshotTag::NONE {
                            return;
                        }
                        if !payload.is_wide() && !has_old_tag {
                            let state = CounterState::Narrow(payload.value());
                            return emit(FoundIn::Slot, &counter(slot.key(), kind, meta, state));
                        }
                        // It takes the lock to read the wide form, or to remove a tag.
                        if slot.compare_and_swap(word, Word::locked(payload)) {
                            return self.visit_locked(slot, payload, kind, emit);
                        }
                    }
                },
                // An insert that is not published yet is after the instant.
                WordState::Unpublished
                | WordState::Cancelled
                | WordState::Dead
                | WordState::Moved => return,
            }
        }
    }

    /// Reports a counter that this thread has just locked, and unlocks it.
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

    /// Reports a stake. `false`: it has gone meanwhile, look at the slot again.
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

        // As when a permit is released: what was read before the lock may be outdated.
        let is_there = !pinned.heap(&locked).is_empty()
            && entries.counter(record_id) == counter
            && pinned.find_entry(slot.key()) == Some(record_id);
        if is_there {
            let tag = entries.tag(record_id);
            if tag != self.tag || tag == SnapshotTag::NONE {
                let limit = slot.meta().limit();
                emit(FoundIn::Slot, &permit_entry(entries, record_id, limit));
                entries.set_tag(record_id, SnapshotTag::NONE);
            }
        }

        pinned.unlock(&locked, counter);
        is_there
    }

    /// Reports a list of before-images, and frees them.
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
    /// Reports a counter whose payload only the caller can change.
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

/// A narrow or wide counter as it is reported.
fn counter(key: Key, kind: Kind, meta: Meta, state: CounterState<'_>) -> Counter<'_> {
    let detail = match kind {
        Kind::Bucket => meta.generation().0,
        _ => meta.window().into(),
    };
    Counter { key, kind, limit: meta.limit(), detail, state }
}

/// A stake as it is reported.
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
