//! Copy-on-write for snapshots.
//!
//! A snapshot must show the table at one instant, but walks it while checks continue. Copying a
//! whole shard on its first change would stall checks, so single counters are copied instead. A
//! thread that changes a counter before the snapshot has read it first saves the old state, the
//! *before-image*.
//!
//! # Protocol
//!
//! 1. The snapshot stores its tag in each shard's `BeforeImageList`, and then as the table's
//!    *active snapshot*. This last store is the instant that the snapshot shows.
//! 2. A check reads the active snapshot once, while holding all its locks. If there is none, the
//!    whole check is before the instant. Otherwise the whole check is after it.
//! 3. A check after the instant pushes a before-image of each counter onto the shard's list, and
//!    tags the slot, before changing the counter. A new counter only gets the tag.
//! 4. The snapshot waits for an epoch, until every thread that may have seen no active snapshot has
//!    unpinned. From then on, every untagged slot still has its value from the instant.
//! 5. The snapshot reads the untagged slots shard by shard, and closes each shard's list
//!    afterwards, so later changes in that shard save nothing. After each step it also drains the
//!    lists of the remaining shards, so only one step's images occupy memory.
//!
//! If an image cannot be saved because there are too many, the snapshot is *void* and must be
//! discarded.
//!
//! # Why no check is split
//!
//! While a snapshot is taken, the active snapshot changes only from none to the tag. A thread that
//! has seen the tag changes a slot and unlocks it, with Release. The next thread locks that slot
//! with Acquire and then reads the active snapshot, so it sees the tag too. In every slot, the
//! changes before the instant therefore precede the changes after it.
//!
//! A single-CAS check does not read the active snapshot. It only does a Relaxed load of its shard's
//! list. That is enough: by the same Release and Acquire chain, a thread that has seen any change
//! from after the instant also sees the lists as open. A thread that has seen no such change may
//! charge as if before the instant, and the snapshot waits for that thread in step 4.

use alloc::boxed::Box;

use crate::key::Key;
use crate::sync::{AtomicU64, Ordering};

use super::Table;
use super::cells::CellPool;
use super::permit_entries::{NO_RECORD, PermitEntries, RecordId};
use super::pool::{Piece, Pool};
use super::rings::Rings;
use super::slot::{Meta, Payload, SlotKind, SnapshotTag};

/// A lock-free stack of one shard's before-images.
///
/// The low 32 bits are the pool index of the newest image plus one, or 0 if the list is empty. The
/// bits above are the snapshot's tag. A word of 0 means that the list is closed.
pub(super) struct BeforeImageList(AtomicU64);

const TAG_SHIFT: u32 = 32;

impl BeforeImageList {
    pub(super) fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    /// Returns the tag of the snapshot that has yet to read this shard, or `NONE`.
    #[inline]
    pub(super) fn tag(&self) -> SnapshotTag {
        // The module docs explain why Relaxed is enough. The only cost to a check is a read of its
        // shard's own cache line.
        SnapshotTag::new((self.0.load(Ordering::Relaxed) >> TAG_SHIFT) as u8)
    }

    /// Starts accepting images for the snapshot `tag`.
    pub(super) fn open(&self, tag: SnapshotTag) {
        debug_assert!(tag != SnapshotTag::NONE, "a snapshot has a tag");
        // Published by the Release store in `SnapshotState::set_active`, which follows.
        self.0.store(u64::from(tag.number()) << TAG_SHIFT, Ordering::Relaxed);
    }

    /// Stops accepting images, and returns the head of the list.
    pub(super) fn close(&self) -> RecordId {
        // Acquire pairs with the CAS in `push`, so the images are seen complete. A later `push`
        // finds no tag and fails.
        self.0.swap(0, Ordering::AcqRel) as RecordId
    }

    /// Empties the list and returns its head. The list stays open.
    pub(super) fn drain(&self) -> RecordId {
        // Checks read this cache line, so avoid writing to it if the list is empty.
        if self.0.load(Ordering::Relaxed) as RecordId == NO_RECORD {
            return NO_RECORD;
        }
        // Acquire pairs with the CAS in `push`.
        self.0.fetch_and(!u64::from(RecordId::MAX), Ordering::AcqRel) as RecordId
    }

    /// Pushes an image. Returns `false` if the snapshot `tag` has already read this shard.
    fn push(&self, tag: SnapshotTag, record_id: RecordId, images: &Pool<ImageRecord>) -> bool {
        let mut word = self.0.load(Ordering::Relaxed);
        while word >> TAG_SHIFT == u64::from(tag.number()) {
            // The record is private to this thread until the CAS below publishes it.
            images.piece(record_id - 1).0[NEXT]
                .store(word & u64::from(RecordId::MAX), Ordering::Relaxed);
            let to = u64::from(tag.number()) << TAG_SHIFT | u64::from(record_id);
            // Release pairs with the Acquire in `close` and `drain`. The tag is part of the
            // compared word, so an image cannot end up in another snapshot's list.
            match self.0.compare_exchange(word, to, Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(current) => word = current,
            }
        }
        false
    }
}

/// The stored form of a before-image. A wide payload refers to a copy that the image owns.
struct ImageRecord([AtomicU64; 5]);

/// The size of a before-image, excluding the copy of a wide payload.
pub(super) const IMAGE_BYTES: u64 = size_of::<ImageRecord>() as u64;

/// Set in `SnapshotState::changes` once an image could not be saved.
const IS_VOID: u64 = 1 << 63;

const NEXT: usize = 0;
const KEY_HIGH: usize = 1;
const KEY_LOW: usize = 2;
const META: usize = 3;
const PAYLOAD: usize = 4;

// SAFETY: A record consists of atomic integers, so all-zero bytes are valid and there is nothing to
// drop.
unsafe impl Piece for ImageRecord {
    const FIRST_BLOCK: u32 = if cfg!(table_model) { 4 } else { 64 };

    #[cfg(table_model)]
    fn blank() -> Self {
        Self(core::array::from_fn(|_| AtomicU64::new(0)))
    }

    fn link(&self) -> &AtomicU64 {
        &self.0[NEXT]
    }

    /// Does nothing, because every word is written after allocation.
    fn clear(&self) {}
}

/// A counter's state at the start of a snapshot.
pub(super) struct BeforeImage {
    pub(super) key: Key,
    pub(super) meta: Meta,
    pub(super) payload: Payload,
}

/// The state that a running snapshot shares with the threads that change the table.
pub(super) struct SnapshotState {
    /// The pools are boxed to keep `Table` small enough to move on the stack. Checks rarely use
    /// them.
    images: Box<Pool<ImageRecord>>,
    /// Copies have their own pools. In the table's pools, new counters would take the pieces that a
    /// snapshot frees, so every snapshot would allocate more memory.
    pub(super) cells: Box<CellPool>,
    pub(super) rings: Box<Rings>,
    pub(super) permit_entries: Box<PermitEntries>,
    /// The tag of the active snapshot, or 0.
    active: AtomicU64,
    /// The number of images saved for the active snapshot, including those already read.
    changes: AtomicU64,
    /// The cap on `changes`, above which the snapshot is void. It rises as images are read.
    changes_max: AtomicU64,
    /// 1 while a snapshot exists. There is at most one at a time.
    pub(super) busy: AtomicU64,
    /// A bit for each tag that a slot may still carry. Only the thread that set `busy` accesses
    /// this.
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

    /// Returns the active snapshot's tag, or `NONE`. Call this once per check, after locking all
    /// its counters.
    #[inline]
    pub(super) fn active(&self) -> SnapshotTag {
        // Acquire pairs with the store in `set_active`, so a thread that sees the tag here also
        // sees it in the shards' lists.
        SnapshotTag::new(self.active.load(Ordering::Acquire) as u8)
    }

    /// Begins or ends a snapshot. A snapshot shows the table at the instant of this store.
    pub(super) fn set_active(&self, active: SnapshotTag) {
        // Release pairs with the load in `active`.
        self.active.store(active.number().into(), Ordering::Release);
    }

    pub(super) fn reset_changes(&self, changes_max: u64) {
        // Both stores are published by the Release store in `set_active`, which follows.
        self.changes.store(0, Ordering::Relaxed);
        self.changes_max.store(changes_max, Ordering::Relaxed);
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed) & !IS_VOID
    }

    /// Records that `images` images were read and freed, so that as many new ones may be saved.
    pub(super) fn record_read(&self, images: u64) {
        // Only the snapshot's thread writes this value, so no read-modify-write is needed.
        let changes_max = self.changes_max.load(Ordering::Relaxed);
        self.changes_max.store(changes_max.saturating_add(images), Ordering::Relaxed);
    }

    /// Returns whether the snapshot is void.
    pub(super) fn has_too_many_changes(&self) -> bool {
        self.changes.load(Ordering::Relaxed) & IS_VOID != 0
    }

    pub(super) fn bytes(&self) -> u64 {
        self.images.bytes() + self.cells.bytes() + self.rings.bytes() + self.permit_entries.bytes()
    }
}

impl Table {
    /// Saves a copy of `image` for the snapshot `tag`. The caller must hold the counter's lock.
    ///
    /// Returns `false` if the snapshot has already read the shard, or is void.
    pub(super) fn save_before_image(&self, tag: SnapshotTag, image: &BeforeImage) -> bool {
        let shard = self.shard(image.key);
        if shard.before_images.tag() != tag || self.snapshots.has_too_many_changes() {
            return false;
        }

        // Relaxed is enough, because the caller's unlock follows with Release. A snapshot that
        // reads the changed counter therefore also sees `IS_VOID`.
        let SnapshotState { changes, changes_max, .. } = &self.snapshots;
        if changes.fetch_add(1, Ordering::Relaxed) >= changes_max.load(Ordering::Relaxed) {
            changes.fetch_or(IS_VOID, Ordering::Relaxed);
            return false;
        }

        let payload = self.copy_payload(image.meta, image.payload);
        let record_id = self.snapshots.images.alloc() + 1;
        let words = &self.snapshots.images.piece(record_id - 1).0;
        // The CAS in `push` publishes these stores.
        words[KEY_HIGH].store(image.key.high, Ordering::Relaxed);
        words[KEY_LOW].store(image.key.low, Ordering::Relaxed);
        words[META].store(image.meta.word(), Ordering::Relaxed);
        words[PAYLOAD].store(payload.word(), Ordering::Relaxed);

        // The snapshot may have finished the shard since the tag was tested above. It then saw the
        // unchanged counter, because the caller holds the lock and has not changed the counter yet.
        let pushed = shard.before_images.push(tag, record_id, &self.snapshots.images);
        if !pushed {
            self.free_before_image(record_id);
        }
        pushed
    }

    /// Returns an image and the id of the next record in its list.
    pub(super) fn before_image(&self, record_id: RecordId) -> (BeforeImage, RecordId) {
        let words = &self.snapshots.images.piece(record_id - 1).0;
        // The Acquire in `close` or `drain` has made the image visible.
        let load = |word: usize| words[word].load(Ordering::Relaxed);
        let key = Key { high: load(KEY_HIGH), low: load(KEY_LOW) };
        let meta = Meta::from_word(load(META));
        let payload = Payload::from_word(load(PAYLOAD));
        (BeforeImage { key, meta, payload }, load(NEXT) as RecordId)
    }

    /// Frees an image and the copy that it owns.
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

    /// Copies a wide payload into the snapshot's pools. A narrow payload is returned as is. The
    /// counter must be locked.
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
