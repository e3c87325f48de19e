//! The layout of a slot, and the atomic operations on it.
//!
//! A slot has 32 bytes: a state word that checks update by compare-and-swap, a metadata word, and
//! the key.
//!
//! ```text
//! state  63 LOCKED   62 MOVING   61 WIDE   60..0 narrow value, or location of the wide state
//!        LOCKED and MOVING together: no counter, see the constants of `Word`
//! meta   63..56 fingerprint   55..40 limit   39..8 a bucket's generation, or in 31..16 a
//!        window index   7..4 snapshot tag   3..0 slot kind, never zero
//! key    two words, written once, between claiming and publishing
//! ```
//!
//! An insert *claims* a vacant slot by writing `meta`, writes the key, and then *publishes* the
//! slot by writing the state word. A slot keeps its key for the lifetime of its array, so a delayed
//! compare-and-swap may fail, but can never charge another key. The state word has only these
//! transitions:
//!
//! ```text
//! UNPUBLISHED --publish--> live, LOCKED       live <--charge--> live
//! UNPUBLISHED --cancel---> CANCELLED          live, DEAD <--lock, unlock--> LOCKED
//! live --move--> MOVING --> MOVED             live --sweep--> DEAD --charge--> live
//! CANCELLED --move--> CANCELLED_RETIRED       DEAD --move--> MOVED
//! ```
//!
//! See [`crate::kinds`] for narrow and wide counters, generations and rings.

use crate::charge::{Charge, LimitId};
use crate::key::Key;
use crate::kinds::Generation;
use crate::quota::Kind;
use crate::sync::{AtomicU64, Ordering};

use super::rings::RingId;

const LOCKED: u64 = 1 << 63;
const MOVING: u64 = 1 << 62;
const WIDE: u64 = 1 << 61;
const SPECIAL: u64 = LOCKED | MOVING;

/// A counter's state: either a *narrow* value that is stored inline, or a reference to *wide* state
/// in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Payload(u64);

impl Payload {
    /// The state of a fresh counter. Only a locked slot can hold it, because a state word of 0
    /// means unpublished.
    pub(super) const FRESH: Self = Self(0);

    pub(super) const fn from_word(word: u64) -> Self {
        Self(word)
    }

    pub(super) const fn word(self) -> u64 {
        self.0
    }

    #[inline]
    pub(super) const fn narrow(value: u64) -> Self {
        debug_assert!(value < WIDE, "a narrow value leaves the flags alone");
        Self(value)
    }

    /// Refers to a cell or to a permit entry's record.
    pub(super) const fn wide(number: u32) -> Self {
        Self(WIDE | number as u64)
    }

    pub(super) const fn ring(id: RingId) -> Self {
        Self(WIDE | (id.width() as u64) << 32 | id.number as u64)
    }

    #[inline]
    pub(super) const fn is_wide(self) -> bool {
        self.0 & WIDE != 0
    }

    /// Returns the number of the cell or record, or `None` if the payload is narrow.
    #[inline]
    pub(super) const fn cell(self) -> Option<u32> {
        if self.is_wide() { Some(self.0 as u32) } else { None }
    }

    pub(super) const fn ring_id(self) -> Option<RingId> {
        if self.is_wide() { Some(RingId::new(self.0 as u32, (self.0 >> 32) as u8)) } else { None }
    }

    /// Returns the value of a narrow payload. Meaningless for a wide one.
    #[inline]
    pub(super) const fn value(self) -> u64 {
        self.0
    }

    #[inline]
    pub(super) const fn is_fresh(self) -> bool {
        self.0 == 0
    }
}

/// The value of a slot's state word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Word(u64);

impl Word {
    pub(super) const UNPUBLISHED: Self = Self(0);
    pub(super) const DEAD: Self = Self(SPECIAL | 1);
    pub(super) const MOVED: Self = Self(SPECIAL | 2);
    pub(super) const CANCELLED: Self = Self(SPECIAL | 3);
    /// A cancelled slot that a resize has counted as retired.
    pub(super) const CANCELLED_RETIRED: Self = Self(SPECIAL | 4);

    #[inline]
    pub(super) const fn live(payload: Payload) -> Self {
        debug_assert!(!payload.is_fresh(), "a fresh payload would read as unpublished");
        Self(payload.0)
    }

    pub(super) const fn locked(payload: Payload) -> Self {
        Self(LOCKED | payload.0)
    }

    pub(super) const fn moving(payload: Payload) -> Self {
        Self(MOVING | payload.0)
    }

    /// Returns the payload if the word is live and narrow. Faster than [`Word::state`].
    #[inline]
    pub(super) const fn narrow_live(self) -> Option<Payload> {
        if self.0.wrapping_sub(1) < WIDE - 1 { Some(Payload(self.0)) } else { None }
    }

    /// Returns the payload if the word is live and wide.
    #[inline]
    pub(super) const fn wide_live(self) -> Option<Payload> {
        if self.0 & (SPECIAL | WIDE) == WIDE { Some(Payload(self.0)) } else { None }
    }

    /// Returns whether the slot's key has been published. All such words lie between `UNPUBLISHED`
    /// and `CANCELLED`, so one comparison is enough.
    #[inline]
    pub(super) const fn has_key(self) -> bool {
        self.0.wrapping_sub(1) < Self::CANCELLED.0 - 1
    }

    #[inline]
    pub(super) fn state(self) -> WordState {
        match self.0 & SPECIAL {
            0 if self == Self::UNPUBLISHED => WordState::Unpublished,
            0 => WordState::Live(Payload(self.0)),
            LOCKED => WordState::Locked,
            MOVING => WordState::Moving(Payload(self.0 & !MOVING)),
            _ => match self {
                Self::DEAD => WordState::Dead,
                Self::MOVED => WordState::Moved,
                _ => WordState::Cancelled,
            },
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WordState {
    /// The slot is vacant, or claimed but without a key yet.
    Unpublished,
    /// Any thread may charge the counter by compare-and-swap, or lock it.
    Live(Payload),
    /// Only the lock holder may read or change the counter.
    Locked,
    /// The payload is frozen while it is copied to the next array.
    Moving(Payload),
    /// The counter is fresh. The slot keeps its key, and becomes live if the key is charged again.
    Dead,
    /// The search continues in the next array.
    Moved,
    /// Another thread cancelled a stalled insert. The slot never gets a key.
    Cancelled,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotKind {
    Counter(Kind),
    /// A permit entry. The key is derived from the permit's id, and the payload is a record id.
    PermitEntry,
}

/// The encoding of [`SlotKind::PermitEntry`], above those of all counter kinds.
const PERMIT_ENTRY: u64 = 8;

const _: () = assert!((Kind::Cap as u64) < PERMIT_ENTRY && PERMIT_ENTRY <= CONTENTS);

/// The identity of a slot: its key and its kind.
///
/// A key that is used with two kinds gets two slots. State is therefore never interpreted as the
/// wrong kind, whatever keys arrive from a log, a file or another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlotId {
    pub(super) key: Key,
    /// The fingerprint and kind, at their positions in [`Meta`].
    meta_bits: u64,
}

impl SlotId {
    #[inline]
    pub(super) const fn for_charge(charge: &Charge) -> Self {
        Self::counter(charge.key, charge.quota.kind())
    }

    #[inline]
    pub(super) const fn counter(key: Key, kind: Kind) -> Self {
        Self { key, meta_bits: fingerprint(key) | kind as u64 }
    }

    pub(super) const fn permit_entry(key: Key) -> Self {
        Self { key, meta_bits: fingerprint(key) | PERMIT_ENTRY }
    }
}

/// The value of a slot's metadata word. After the slot is claimed, only the limit, a bucket's
/// generation and the snapshot tag change, and only under the slot's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta(u64);

/// A small, reused number that identifies a snapshot.
///
/// A slot carries the tag of the last snapshot for which its before-image was saved, or during
/// which it was inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SnapshotTag(u8);

const TAG_BITS: u32 = 4;
const TAG_SHIFT: u32 = 4;
const TAG: u64 = ((1 << TAG_BITS) - 1) << TAG_SHIFT;

impl SnapshotTag {
    pub(super) const NONE: Self = Self(0);
    /// Snapshots use the tags `1..=MAX`.
    pub(super) const MAX: u8 = (1 << TAG_BITS) - 1;

    #[inline]
    pub(super) const fn new(number: u8) -> Self {
        Self(number & Self::MAX)
    }

    #[inline]
    pub(super) const fn number(self) -> u8 {
        self.0
    }
}

const FINGERPRINT: u64 = 0xff << 56;
const LIMIT_SHIFT: u32 = 40;
const LIMIT: u64 = 0xffff << LIMIT_SHIFT;
const CONTENTS: u64 = 0xf;

const DETAIL_SHIFT: u32 = 8;
const DETAIL: u64 = (u32::MAX as u64) << DETAIL_SHIFT;

impl Meta {
    pub(super) const VACANT: Self = Self(0);
    /// A slot that was vacant during a resize, and can no longer be claimed.
    pub(super) const SEALED: Self = Self(u64::MAX);

    /// The window index of a counter that has no window or is always wide.
    pub(super) const NO_WINDOW: u16 = u16::MAX;

    const fn new(key: Key, limit: LimitId, detail: u32, contents: u64) -> Self {
        let detail = (detail as u64) << DETAIL_SHIFT;
        Self(fingerprint(key) | (limit.0 as u64) << LIMIT_SHIFT | detail | contents)
    }

    pub(super) const fn bucket(key: Key, limit: LimitId, generation: Generation) -> Self {
        Self::new(key, limit, generation.0, Kind::Bucket as u64)
    }

    pub(super) const fn counter(key: Key, kind: Kind, limit: LimitId, window: u16) -> Self {
        Self::new(key, limit, (window as u32) << 8, kind as u64)
    }

    pub(super) const fn permit_entry(key: Key, limit: LimitId) -> Self {
        Self::new(key, limit, 0, PERMIT_ENTRY)
    }

    /// Returns whether the fingerprint and kind match. The key still has to be compared.
    #[inline]
    pub(super) const fn may_match(self, id: SlotId) -> bool {
        self.0 & (FINGERPRINT | CONTENTS) == id.meta_bits
    }

    pub(super) const fn slot_id(self, key: Key) -> SlotId {
        SlotId { key, meta_bits: self.0 & (FINGERPRINT | CONTENTS) }
    }

    pub(super) const fn limit(self) -> LimitId {
        LimitId((self.0 >> LIMIT_SHIFT) as u16)
    }

    /// Returns an index into the table's [`super::count::WindowLengths`]. Not meaningful for
    /// buckets.
    pub(super) const fn window(self) -> u16 {
        (self.0 >> 16) as u16
    }

    /// Returns the generation of the quota under which a bucket was last charged.
    #[inline]
    pub(super) const fn generation(self) -> Generation {
        Generation((self.0 >> DETAIL_SHIFT) as u32)
    }

    #[inline]
    pub(super) const fn tag(self) -> SnapshotTag {
        SnapshotTag::new(((self.0 & TAG) >> TAG_SHIFT) as u8)
    }

    const fn with_tag(self, tag: SnapshotTag) -> Self {
        Self(self.0 & !TAG | (tag.0 as u64) << TAG_SHIFT)
    }

    /// Returns the bits without the snapshot tag, for a before-image.
    pub(super) const fn word(self) -> u64 {
        self.0 & !TAG
    }

    pub(super) const fn from_word(word: u64) -> Self {
        Self(word)
    }

    const fn with_limit(self, limit: LimitId) -> Self {
        Self(self.0 & !LIMIT | (limit.0 as u64) << LIMIT_SHIFT)
    }

    const fn with_generation(self, generation: Generation) -> Self {
        Self(self.0 & !DETAIL | (generation.0 as u64) << DETAIL_SHIFT)
    }

    /// Returns whether the counter may use the narrow form. The sweeper needs the window's length
    /// to tell when a narrow window counter is fresh.
    pub(super) const fn can_be_narrow(self) -> bool {
        match self.slot_kind() {
            SlotKind::Counter(Kind::Fixed | Kind::Calendar) => self.window() != Self::NO_WINDOW,
            _ => true,
        }
    }

    pub(super) const fn slot_kind(self) -> SlotKind {
        SlotKind::Counter(match self.0 & CONTENTS {
            1 => Kind::Bucket,
            2 => Kind::Sliding,
            3 => Kind::Fixed,
            4 => Kind::Calendar,
            5 => Kind::Concurrent,
            6 => Kind::Level,
            _ => return SlotKind::PermitEntry,
        })
    }
}

/// Returns eight bits of the key that select neither the shard nor the home slot, at their position
/// in [`Meta`].
#[inline]
const fn fingerprint(key: Key) -> u64 {
    key.low << 56
}

/// The storage for one counter or permit entry. Two slots share a cache line, and none straddles
/// two lines.
#[repr(C, align(32))]
pub(super) struct Slot {
    state: AtomicU64,
    meta: AtomicU64,
    key_high: AtomicU64,
    key_low: AtomicU64,
}

impl Slot {
    #[cfg(table_model)]
    pub(super) fn vacant() -> Self {
        let zero = || AtomicU64::new(0);
        Self { state: zero(), meta: zero(), key_high: zero(), key_low: zero() }
    }

    /// Makes the slot vacant. The slot must not be part of an array.
    pub(super) fn clear(&self) {
        for word in [&self.state, &self.meta, &self.key_high, &self.key_low] {
            // The release in `Array::try_set_next` publishes the array that reuses the slot.
            word.store(0, Ordering::Relaxed);
        }
    }

    /// Returns a word that the pool may use while the slot is not part of an array.
    pub(super) fn first_word(&self) -> &AtomicU64 {
        &self.state
    }

    #[inline]
    pub(super) fn meta(&self) -> Meta {
        // Pairs with the releases in `replace_vacant` and `update_meta`. A thread that sees a
        // sealed slot also sees the next array. Claims need no ordering, because the state word
        // publishes the key.
        Meta(self.meta.load(Ordering::Acquire))
    }

    #[inline]
    pub(super) fn word(&self) -> Word {
        // Pairs with the releases in `compare_and_swap` and `unlock`. A thread that sees a counter
        // also sees its key and its wide state.
        Word(self.state.load(Ordering::Acquire))
    }

    pub(super) fn set_limit(&self, limit: LimitId) {
        self.update_meta(|meta| meta.with_limit(limit));
    }

    pub(super) fn set_generation(&self, generation: Generation) {
        self.update_meta(|meta| meta.with_generation(generation));
    }

    pub(super) fn set_tag(&self, tag: SnapshotTag) {
        self.update_meta(|meta| meta.with_tag(tag));
    }

    /// Changes the metadata. The caller must hold the slot's lock, and so is the only writer.
    fn update_meta(&self, change: impl FnOnce(Meta) -> Meta) {
        debug_assert!(matches!(self.word().state(), WordState::Locked), "the slot must be locked");

        let meta = change(Meta(self.meta.load(Ordering::Relaxed)));
        // Release pairs with the acquire in `meta`. A thread that sees this change can no longer
        // read the state word from before the lock was taken.
        self.meta.store(meta.0, Ordering::Release);
    }

    /// Returns the key. Valid only after [`Self::word`] has returned a word that has a key. That
    /// acquire orders these loads, and a published key never changes.
    #[inline]
    pub(super) fn key(&self) -> Key {
        Key {
            high: self.key_high.load(Ordering::Relaxed),
            low: self.key_low.load(Ordering::Relaxed),
        }
    }

    /// Claims a vacant slot for an insert. Returns `false` if the slot is already claimed or
    /// sealed.
    pub(super) fn claim(&self, meta: Meta) -> bool {
        self.replace_vacant(meta)
    }

    /// Prevents a vacant slot from being claimed. The caller must have seen that a next array
    /// exists.
    pub(super) fn seal(&self) -> bool {
        self.replace_vacant(Meta::SEALED)
    }

    fn replace_vacant(&self, meta: Meta) -> bool {
        let vacant = Meta::VACANT.0;
        // Release pairs with the acquire in `meta`, which makes the next array visible.
        self.meta.compare_exchange(vacant, meta.0, Ordering::Release, Ordering::Relaxed).is_ok()
    }

    /// Writes the key and first state of a claimed slot. Returns `false` if the insert was
    /// cancelled.
    pub(super) fn publish(&self, key: Key, word: Word) -> bool {
        // The release in `compare_and_swap` publishes the key.
        self.key_high.store(key.high, Ordering::Relaxed);
        self.key_low.store(key.low, Ordering::Relaxed);
        self.compare_and_swap(Word::UNPUBLISHED, word)
    }

    #[inline]
    pub(super) fn compare_and_swap(&self, from: Word, to: Word) -> bool {
        // Release publishes the key and wide state to the acquire in `word`. Acquire pairs with
        // `unlock`, so a new lock holder sees the previous holder's writes.
        self.state.compare_exchange(from.0, to.0, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// Releases the lock. Only the lock holder writes a locked word, so a plain store is enough.
    #[inline]
    pub(super) fn unlock(&self, to: Word) {
        debug_assert!(matches!(self.word().state(), WordState::Locked), "the slot must be locked");
        // Release pairs with the acquires in `word` and `compare_and_swap`.
        self.state.store(to.0, Ordering::Release);
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The short comparisons agree with `state`.
        #[test]
        fn a_word_is_its_state(word in words()) {
            let narrow = match word.state() {
                WordState::Live(payload) if !payload.is_wide() => Some(payload),
                _ => None,
            };
            prop_assert_eq!(word.narrow_live(), narrow);
            let wide = match word.state() {
                WordState::Live(payload) if payload.is_wide() => Some(payload),
                _ => None,
            };
            prop_assert_eq!(word.wide_live(), wide);
            let has_none = matches!(word.state(), WordState::Unpublished | WordState::Cancelled);
            prop_assert_eq!(word.has_key(), !has_none);
        }
    }

    fn words() -> impl Strategy<Value = Word> {
        use Word as W;
        let payload = || prop_oneof![1..4u64, 1..WIDE, WIDE..2 * WIDE].prop_map(Payload);
        prop_oneof![
            prop::sample::select(vec![
                W::UNPUBLISHED,
                W::DEAD,
                W::MOVED,
                W::CANCELLED,
                W::CANCELLED_RETIRED
            ]),
            payload().prop_map(Word::live),
            prop_oneof![Just(Payload::FRESH), payload()].prop_map(Word::locked),
            payload().prop_map(Word::moving),
        ]
    }
}
