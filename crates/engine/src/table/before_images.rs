//! Copy-on-write for snapshots. If a counter changes before a running snapshot has read it, the
//! thread that changes it first saves what it was: its *before-image*.
//!
//! 1. The snapshot puts its [tag] into each shard's [`BeforeImageList`]. Then it stores the tag as
//!    the table's *active snapshot*. The snapshot shows the table as it was at the instant of this
//!    store.
//! 2. A check reads the active snapshot once, when it has all of its locks. If it finds none, the
//!    whole check is before the instant. If it finds the tag, the whole check is after it.
//! 3. A check after the instant saves each counter in the shard's list before it changes the
//!    counter, and puts the tag on the slot. A new counter only gets the tag.
//! 4. The snapshot waits until every thread that may have found no active snapshot has left the
//!    table (an epoch). From then on, each slot without the tag says what it said at the instant.
//!    The snapshot reads these slots, shard by shard, and after each shard takes its list. Later
//!    changes in that shard save nothing. After each step it also empties the lists of all other
//!    shards, so only the changes of one step take memory.
//!
//! **Why no check is split.** The active snapshot only changes from none to the tag. A thread that
//! finds the tag changes a slot and unlocks it, which is a release. The next thread that locks this
//! slot acquires that. It reads the active snapshot afterwards, so it finds the tag too. So in
//! every slot, the changes before the instant come before the changes after it.
//!
//! **A check of one counter by one swap** does not read the active snapshot, only its shard's list.
//! This read is relaxed. That is enough: a thread that has seen any change from after the instant
//! has also seen the lists opened, by the same chain of release and acquire. A thread that has seen
//! none may charge as if before the instant, and the snapshot waits for it in step 4.
//!
//! A *void* snapshot lacks a before-image, and must be discarded.
//!
//! See also [cells] and [rings].
//!
//! [tag]: crate::table::slot::SnapshotTag
//! [cells]: crate::kinds::Cell
//! [rings]: crate::kinds::Ring

use alloc::boxed::Box;

use crate::key::Key;
use crate::sync::{AtomicU64, Ordering};

use super::Table;
use super::cells::CellPool;
use super::permit_entries::{NO_RECORD, PermitEntries, RecordId};
use super::pool::{Piece, Pool};
use super::rings::Rings;
use super::slot::{Meta, Payload, SlotKind, SnapshotTag};

/// A shard's before-images for the snapshot that has yet to read this shard. The low half of the
/// word is the number of the newest image plus one, or zero. The bits above are the snapshot's tag.
/// All zero: no snapshot is going to read this shard.
pub(super) struct BeforeImageList(AtomicU64);

const TAG_SHIFT: u32 = 32;

impl BeforeImageList {
    pub(super) fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// The snapshot that has yet to read this shard.
    #[inline]
    pub(super) fn tag(&self) -> SnapshotTag {
        // Relaxed: see the module's comment. So a check pays for this only a read of its shard's
        // own cache line.
        SnapshotTag::new((self.0.load(Ordering::Relaxed) >> TAG_SHIFT) as u8)
    }

    /// Announces a snapshot to this shard.
    pub(super) fn open(&self, tag: SnapshotTag) {
        debug_assert!(tag != SnapshotTag::NONE, "a snapshot has a tag");
        // Relaxed: the release in `SnapshotState::set_active` comes after it and publishes it.
        self.0.store(u64::from(tag.number()) << TAG_SHIFT, Ordering::Relaxed);
    }

    /// Ends the list: the snapshot has read this shard. Returns the newest image, which refers to
    /// the others.
    pub(super) fn close(&self) -> RecordId {
        // Acquire pairs with the release in `push`, so the images are seen complete. A `push` that
        // comes later finds no tag and fails.
        self.0.swap(0, Ordering::AcqRel) as RecordId
    }

    /// Empties the list, which stays open. Returns the newest image, as [`BeforeImageList::close`].
    pub(super) fn drain(&self) -> RecordId {
        // Checks read this cache line, so write to it only if there is an image.
        if self.0.load(Ordering::Relaxed) as RecordId == NO_RECORD {
            return NO_RECORD;
        }
        // Acquire as in `close`.
        self.0.fetch_and(!u64::from(RecordId::MAX), Ordering::AcqRel) as RecordId
    }

    /// Adds an image to the list. `false`: the snapshot with this tag has already read this shard.
    fn push(&self, tag: SnapshotTag, record_id: RecordId, images: &Pool<ImageRecord>) -> bool {
        let mut word = self.0.load(Ordering::Relaxed);
        while word >> TAG_SHIFT == u64::from(tag.number()) {
            // This thread alone has the record until the swap below publishes it.
            images.piece(record_id - 1).0[NEXT]
                .store(word & u64::from(RecordId::MAX), Ordering::Relaxed);
            let to = u64::from(tag.number()) << TAG_SHIFT | u64::from(record_id);
            // Release pairs with the acquire in `close`. The tag is part of the compared word, so
            // an image never gets into another snapshot's list.
            match self.0.compare_exchange(word, to, Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(current) => word = current,
            }
        }
        false
    }
}

/// The words of one before-image. If its payload is a cell, a ring or a
/// [stake](crate::permit::Permit), that is a copy and belongs to the image.
struct ImageRecord([AtomicU64; 5]);

/// Bytes of a before-image, without its copy.
pub(super) const IMAGE_BYTES: u64 = size_of::<ImageRecord>() as u64;

/// A flag in [`SnapshotState::changes`]: an image was not saved, so the snapshot is void.
const IS_VOID: u64 = 1 << 63;

const NEXT: usize = 0;
const KEY_HIGH: usize = 1;
const KEY_LOW: usize = 2;
const META: usize = 3;
const PAYLOAD: usize = 4;

// Safety: an atomic word of zero is valid, and there is nothing to drop.
unsafe impl Piece for ImageRecord {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 4 } else { 64 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[NEXT]
    }

    /// Does nothing: whoever takes a record writes all of it.
    fn clear(&self) {}
}

/// A counter as it was before it changed.
pub(super) struct BeforeImage {
    pub(super) key: Key,
    pub(super) meta: Meta,
    pub(super) payload: Payload,
}

/// What all threads know of the snapshot that is being taken, and the memory of all before-images.
pub(super) struct SnapshotState {
    // Boxed, because tables are moved on stacks, and checks hardly use these.
    images: Box<Pool<ImageRecord>>,
    // The copies have pools of their own. In those of the table they would leave free pieces
    // behind, which new counters would take, so that each snapshot needed more memory.
    pub(super) cells: Box<CellPool>,
    pub(super) rings: Box<Rings>,
    pub(super) permit_entries: Box<PermitEntries>,
    /// The tag of the active snapshot, or zero.
    active: AtomicU64,
    /// How many before-images the active snapshot has, including those that were already read.
    changes: AtomicU64,
    /// The cap on `changes`. It rises as images are read. Above the cap, the snapshot is void.
    changes_max: AtomicU64,
    /// 1 while there is a snapshot. There is one at a time.
    pub(super) busy: AtomicU64,
    /// One bit for each tag that a slot may still have. Only the thread that set `busy` touches it.
    pub(super) tags_in_use: AtomicU64,
}

impl SnapshotState {
    pub(super) fn new() -> Self {
        Self {
            images: Box::new(Pool::new()),
            cells: Box::new(CellPool::new()),
            rings: Box::new(Rings::new()),
            permit_entries: Box::new(PermitEntries::new()),
            active: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            changes_max: AtomicU64::new(0),
            busy: AtomicU64::new(0),
            tags_in_use: AtomicU64::new(0),
        }
    }

    /// The snapshot that a change belongs to, or none. Ask once, when all counters of a check are
    /// locked.
    #[inline]
    pub(super) fn active(&self) -> SnapshotTag {
        // Acquire pairs with the release in `set_active`: a thread that finds the tag also finds it
        // in the shards' lists.
        SnapshotTag::new(self.active.load(Ordering::Acquire) as u8)
    }

    /// Begins or ends a snapshot. A snapshot shows the table at the instant of this store.
    pub(super) fn set_active(&self, active: SnapshotTag) {
        // Release pairs with the acquire in `active`.
        self.active.store(active.number().into(), Ordering::Release);
    }

    /// Starts to count before-images from zero, up to `changes_max`.
    pub(super) fn reset_changes(&self, changes_max: u64) {
        // Relaxed: the release in `set_active` comes after it and publishes both.
        self.changes.store(0, Ordering::Relaxed);
        self.changes_max.store(changes_max, Ordering::Relaxed);
    }

    /// How many before-images the snapshot has.
    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed) & !IS_VOID
    }

    /// Notes that this many images were read and freed, so that as many new ones may be saved.
    pub(super) fn record_read(&self, images: u64) {
        // Only the snapshot's thread writes this.
        let changes_max = self.changes_max.load(Ordering::Relaxed);
        self.changes_max.store(changes_max.saturating_add(images), Ordering::Relaxed);
    }

    /// Whether there were too many changes, so that before-images are missing.
    pub(super) fn has_too_many_changes(&self) -> bool {
        self.changes.load(Ordering::Relaxed) & IS_VOID != 0
    }

    pub(super) fn bytes(&self) -> u64 {
        self.images.bytes() + self.cells.bytes() + self.rings.bytes() + self.permit_entries.bytes()
    }
}

impl Table {
    /// Saves a counter for the snapshot with this tag, if that has yet to read the counter's shard.
    /// The caller has locked the counter. `false`: the snapshot has read the shard, or has too many
    /// images.
    pub(super) fn save_before_image(&self, tag: SnapshotTag, image: &BeforeImage) -> bool {
        let shard = self.shard(image.key);
        if shard.before_images.tag() != tag || self.snapshots.has_too_many_changes() {
            return false;
        }

        // Above the maximum the image is not saved, which makes the snapshot void. Relaxed: the
        // caller's unlock is a release after it. So a snapshot that reads the changed counter also
        // sees that it is void.
        let SnapshotState { changes, changes_max, .. } = &self.snapshots;
        if changes.fetch_add(1, Ordering::Relaxed) >= changes_max.load(Ordering::Relaxed) {
            changes.fetch_or(IS_VOID, Ordering::Relaxed);
            return false;
        }

        let payload = self.copy_payload(image.meta, image.payload);
        let record_id = self.snapshots.images.alloc() + 1;
        let words = &self.snapshots.images.piece(record_id - 1).0;
        // Relaxed: the release in `push` publishes these words.
        words[KEY_HIGH].store(image.key.high, Ordering::Relaxed);
        words[KEY_LOW].store(image.key.low, Ordering::Relaxed);
        words[META].store(image.meta.word(), Ordering::Relaxed);
        words[PAYLOAD].store(payload.word(), Ordering::Relaxed);

        // The snapshot may have read the shard since the look at its tag above. Then it has seen
        // this counter unchanged, since the caller has locked it and has not changed it yet.
        let pushed = shard.before_images.push(tag, record_id, &self.snapshots.images);
        if !pushed {
            self.free_before_image(record_id);
        }
        pushed
    }

    /// The image with this id, and the id of the next one.
    pub(super) fn before_image(&self, record_id: RecordId) -> (BeforeImage, RecordId) {
        let words = &self.snapshots.images.piece(record_id - 1).0;
        // Relaxed: the acquire in `close` has made the image visible.
        let load = |word: usize| words[word].load(Ordering::Relaxed);
        let key = Key { high: load(KEY_HIGH), low: load(KEY_LOW) };
        let meta = Meta::from_word(load(META));
        let payload = Payload::from_word(load(PAYLOAD));
        (BeforeImage { key, meta, payload }, load(NEXT) as RecordId)
    }

    /// Gives back an image and the copies that belong to it.
    pub(super) fn free_before_image(&self, record_id: RecordId) {
        let (image, _) = self.before_image(record_id);
        if let Some(cell) = image.payload.cell()
            && let Some(ring) = image.payload.ring_id()
        {
            match image.meta.slot_kind() {
                SlotKind::PermitEntry => self.snapshots.permit_entries.free(cell),
                SlotKind::Counter(kind) if kind.has_ring() => self.snapshots.rings.free(ring),
                SlotKind::Counter(_) => self.snapshots.cells.free(cell),
            }
        }
        self.snapshots.images.free(record_id - 1);
    }

    /// Copies what the payload refers to outside the slot. The counter is locked, so it does not
    /// change meanwhile.
    fn copy_payload(&self, meta: Meta, payload: Payload) -> Payload {
        let Some(cell) = payload.cell() else { return payload };
        let SnapshotState { cells, rings, permit_entries, .. } = &self.snapshots;
        match meta.slot_kind() {
            SlotKind::PermitEntry => {
                Payload::wide(permit_entries.alloc(&self.permit_entries.get(cell)))
            }
            SlotKind::Counter(kind)
                if kind.has_ring()
                    && let Some(ring) = payload.ring_id() =>
            {
                Payload::ring(rings.copy(&self.rings, ring))
            }
            SlotKind::Counter(_) => {
                let copy = cells.alloc();
                cells.write(copy, self.cells.read(cell));
                Payload::wide(copy)
            }
        }
    }
}
