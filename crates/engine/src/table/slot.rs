//! One slot of the table, 32 bytes: the state word that checks compare and swap, a word that says
//! what the slot is for, and the key.
//!
//! ```text
//! state  63 LOCKED   62 MOVING   61 WIDE   60..0 value, or number of the wide cell
//!        LOCKED and MOVING together: there is no counter, see the constants of [`Word`]
//! meta   63..56 fingerprint   55..40 limit   39..8 a bucket's generation, or in 31..16 a window
//!        number   7..4 snapshot tag   3..0 what the slot stores, never zero
//! key    two words, written once, between claim and publication
//! ```
//!
//! An insert first *claims* a vacant slot by writing `meta`. Then it writes the key, and
//! *publishes* it by writing the state word. Within one array a slot keeps its key forever. So a
//! compare-and-swap that comes late can fail, but it can never charge another key. These are all
//! changes of a state word:
//!
//! ```text
//! UNPUBLISHED --publish--> live, LOCKED       live <--charge--> live
//! UNPUBLISHED --cancel---> CANCELLED          live, DEAD <--lock, unlock--> LOCKED
//! live --move--> MOVING --> MOVED             live --sweep--> DEAD --charge--> live
//! CANCELLED --move--> CANCELLED_RETIRED       DEAD --move--> MOVED
//! ```
//!
//! See also [narrow and wide counters], [generations] and [rings].
//!
//! [narrow and wide counters]: crate::kinds#narrow-and-wide
//! [generations]: crate::kinds::generation
//! [rings]: crate::kinds::Ring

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

/// The part of a state word that holds the counter: a narrow value, or the location of the wide
/// form. Zero is a fresh counter, which only a locked slot can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Payload(u64);

impl Payload {
    pub(super) const FRESH: Self = Self(0);

    /// The payload with this word, as [`Payload::word`] returned it.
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

    /// The counter in the cell with this number, or the [stake](crate::permit::Permit) of a permit
    /// in the record with this number.
    pub(super) const fn wide(number: u32) -> Self {
        Self(WIDE | number as u64)
    }

    /// The counter in this ring.
    pub(super) const fn ring(id: RingId) -> Self {
        Self(WIDE | (id.width() as u64) << 32 | id.number as u64)
    }

    #[inline]
    pub(super) const fn is_wide(self) -> bool {
        self.0 & WIDE != 0
    }

    /// The number of the cell or record, if the counter is wide.
    #[inline]
    pub(super) const fn cell(self) -> Option<u32> {
        if self.is_wide() { Some(self.0 as u32) } else { None }
    }

    /// The ring, if the counter is wide.
    pub(super) const fn ring_id(self) -> Option<RingId> {
        if self.is_wide() { Some(RingId::new(self.0 as u32, (self.0 >> 32) as u8)) } else { None }
    }

    /// The narrow value. Call this only for a narrow counter.
    #[inline]
    pub(super) const fn value(self) -> u64 {
        self.0
    }

    #[inline]
    pub(super) const fn is_fresh(self) -> bool {
        self.0 == 0
    }
}

/// The state word of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Word(u64);

impl Word {
    /// An insert has claimed the slot but not yet published its key. Vacant slots have this word
    /// too.
    pub(super) const UNPUBLISHED: Self = Self(0);
    /// The counter is fresh. The slot still belongs to its key, which may come back.
    pub(super) const DEAD: Self = Self(SPECIAL | 1);
    /// The counter is in the next array.
    pub(super) const MOVED: Self = Self(SPECIAL | 2);
    /// Another thread cancelled the insert before it published its key. The slot never has a key.
    pub(super) const CANCELLED: Self = Self(SPECIAL | 3);
    /// Cancelled, and already counted as retired by the move to the next array.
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

    /// The value of a live narrow counter. One comparison tells what [`Word::state`] would say.
    #[inline]
    pub(super) const fn narrow_live(self) -> Option<Payload> {
        if self.0.wrapping_sub(1) < WIDE - 1 { Some(Payload(self.0)) } else { None }
    }

    /// Where a live wide counter is.
    #[inline]
    pub(super) const fn wide_live(self) -> Option<Payload> {
        if self.0 & (SPECIAL | WIDE) == WIDE { Some(Payload(self.0)) } else { None }
    }

    /// Whether the slot has a key: it is neither unpublished nor cancelled. All words between those
    /// two have one, so one comparison is enough.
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

/// A decoded state word. The constants of [`Word`] explain the states without a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WordState {
    Unpublished,
    /// Any thread may charge the counter by a swap, or lock it.
    Live(Payload),
    /// Only the lock's owner may read or change the counter.
    Locked,
    /// The counter is frozen, and is being copied to the next array.
    Moving(Payload),
    Dead,
    Moved,
    Cancelled,
}

/// What a slot stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotKind {
    /// A counter of this kind.
    Counter(Kind),
    /// A stake of a permit. Its key derives from the permit's id, its payload is the record's
    /// number.
    PermitEntry,
}

/// The number of [`SlotKind::PermitEntry`], after those of the kinds.
const PERMIT_ENTRY: u64 = 8;

const _: () = assert!((Kind::Cap as u64) < PERMIT_ENTRY && PERMIT_ENTRY <= CONTENTS);

/// What a slot belongs to: a key, and what the slot stores. A key that is used for two kinds of
/// limits has two slots. So no slot is ever read as another kind than it was written, whatever keys
/// come from a log, a file or another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SlotId {
    pub(super) key: Key,
    /// The fingerprint and the contents, in the same bits as in [`Meta`].
    meta_bits: u64,
}

impl SlotId {
    /// The counter that this charge is on.
    #[inline(always)]
    pub(super) const fn for_charge(charge: &Charge) -> Self {
        Self::counter(charge.key, charge.quota.kind())
    }

    #[inline]
    pub(super) const fn counter(key: Key, kind: Kind) -> Self {
        Self { key, meta_bits: fingerprint(key) | kind as u64 }
    }

    /// A stake of a permit.
    pub(super) const fn permit_entry(key: Key) -> Self {
        Self { key, meta_bits: fingerprint(key) | PERMIT_ENTRY }
    }
}

/// What a slot is for. The insert writes it when it claims the slot. Later only the limit, a
/// bucket's generation and the snapshot tag change, and only under the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta(u64);

/// The last snapshot for which this counter was saved before a change, or during which it was
/// inserted: [`SnapshotTag::NONE`], or one of a few numbers that snapshots use in turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SnapshotTag(u8);

const TAG_BITS: u32 = 4;
const TAG_SHIFT: u32 = 4;
const TAG: u64 = ((1 << TAG_BITS) - 1) << TAG_SHIFT;

impl SnapshotTag {
    /// No snapshot.
    pub(super) const NONE: Self = Self(0);
    /// Snapshots have the tags `1..=MAX`.
    pub(super) const MAX: u8 = (1 << TAG_BITS) - 1;

    /// The tag with this number, of which only the lowest bits count.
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
    /// No key has the slot yet.
    pub(super) const VACANT: Self = Self(0);
    /// No key can get the slot any more: the array is being moved, and new keys go to the next one.
    pub(super) const SEALED: Self = Self(u64::MAX);

    /// The window number of a slot whose counter is always wide, or has no window.
    pub(super) const NO_WINDOW: u16 = u16::MAX;

    const fn new(key: Key, limit: LimitId, detail: u32, contents: u64) -> Self {
        let detail = (detail as u64) << DETAIL_SHIFT;
        Self(fingerprint(key) | (limit.0 as u64) << LIMIT_SHIFT | detail | contents)
    }

    /// A bucket, last charged by the quota of this generation.
    pub(super) const fn bucket(key: Key, limit: LimitId, generation: Generation) -> Self {
        Self::new(key, limit, generation.0, Kind::Bucket as u64)
    }

    /// A counter of another kind, and the number of its window's length.
    pub(super) const fn counter(key: Key, kind: Kind, limit: LimitId, window: u16) -> Self {
        Self::new(key, limit, (window as u32) << 8, kind as u64)
    }

    /// A stake of a permit.
    pub(super) const fn permit_entry(key: Key, limit: LimitId) -> Self {
        Self::new(key, limit, 0, PERMIT_ENTRY)
    }

    /// Whether the slot may belong to `id`. If so, compare the keys too.
    #[inline]
    pub(super) const fn may_match(self, id: SlotId) -> bool {
        self.0 & (FINGERPRINT | CONTENTS) == id.meta_bits
    }

    /// What the slot belongs to, if it has this key.
    pub(super) const fn slot_id(self, key: Key) -> SlotId {
        SlotId { key, meta_bits: self.0 & (FINGERPRINT | CONTENTS) }
    }

    pub(super) const fn limit(self) -> LimitId {
        LimitId((self.0 >> LIMIT_SHIFT) as u16)
    }

    /// The number of the window's length in the table's [`super::count::WindowLengths`]. Not for buckets.
    pub(super) const fn window(self) -> u16 {
        (self.0 >> 16) as u16
    }

    /// Tells by which quota a bucket was last charged.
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

    /// Everything but the tag, for a before-image.
    pub(super) const fn word(self) -> u64 {
        self.0 & !TAG
    }

    /// The meta with this word, as [`Meta::word`] returned it.
    pub(super) const fn from_word(word: u64) -> Self {
        Self(word)
    }

    const fn with_limit(self, limit: LimitId) -> Self {
        Self(self.0 & !LIMIT | (limit.0 as u64) << LIMIT_SHIFT)
    }

    const fn with_generation(self, generation: Generation) -> Self {
        Self(self.0 & !DETAIL | (generation.0 as u64) << DETAIL_SHIFT)
    }

    /// Whether the sweeper could tell when a narrow counter in this slot is fresh.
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

/// Eight bits of the key that choose neither the shard nor the home slot, shifted to their position
/// in [`Meta`].
#[inline]
const fn fingerprint(key: Key) -> u64 {
    key.low << 56
}

/// The place of one counter. It is *vacant* until an insert claims it, *live* while it has a
/// counter, and *dead* once that is removed.
///
/// Two slots share a cache line, and no slot lies in two.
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

    /// Makes the slot vacant again. No other thread may use it.
    pub(super) fn clear(&self) {
        for word in [&self.state, &self.meta, &self.key_high, &self.key_low] {
            // Relaxed: the array that takes the slot is published by a release, see
            // `Array::try_set_next`.
            word.store(0, Ordering::Relaxed);
        }
    }

    /// A word that the pool may use while no array has the slot.
    pub(super) fn first_word(&self) -> &AtomicU64 {
        &self.state
    }

    #[inline]
    pub(super) fn meta(&self) -> Meta {
        // Acquire pairs with the release in `seal`: a thread that sees a sealed slot also sees the
        // next array. For a claimed slot the order does not matter, since the key is read only
        // after a published state word.
        Meta(self.meta.load(Ordering::Acquire))
    }

    #[inline]
    pub(super) fn word(&self) -> Word {
        // Acquire pairs with the release in `publish`, `swap` and `unlock`: a thread that sees a
        // counter also sees its key and its wide form.
        Word(self.state.load(Ordering::Acquire))
    }

    /// Records with which limit the counter is counted from now on. The caller has locked the slot.
    pub(super) fn set_limit(&self, limit: LimitId) {
        self.update_meta(|meta| meta.with_limit(limit));
    }

    /// Records by which quota a bucket is charged from now on. The caller has locked the slot.
    pub(super) fn set_generation(&self, generation: Generation) {
        self.update_meta(|meta| meta.with_generation(generation));
    }

    /// Records for which snapshot the counter has been saved. The caller has locked the slot.
    pub(super) fn set_tag(&self, tag: SnapshotTag) {
        self.update_meta(|meta| meta.with_tag(tag));
    }

    fn update_meta(&self, change: impl FnOnce(Meta) -> Meta) {
        debug_assert!(matches!(self.word().state(), WordState::Locked), "the slot must be locked");

        // Only the lock's owner writes `meta`. Release pairs with the acquire in `meta`: a thread
        // that sees the change can no longer read the state word as it was before the lock.
        let meta = change(Meta(self.meta.load(Ordering::Relaxed)));
        self.meta.store(meta.0, Ordering::Release);
    }

    /// The key of a slot whose state word says that it has one. Relaxed: the acquire in
    /// [`Slot::word`] came first, and a published key never changes.
    #[inline]
    pub(super) fn key(&self) -> Key {
        Key {
            high: self.key_high.load(Ordering::Relaxed),
            low: self.key_low.load(Ordering::Relaxed),
        }
    }

    /// Claims a vacant slot for an insert. `false`: another insert or a `seal` was faster.
    pub(super) fn claim(&self, meta: Meta) -> bool {
        self.replace_vacant(meta)
    }

    /// Makes a vacant slot unusable. The caller has seen that the array has a next one.
    pub(super) fn seal(&self) -> bool {
        self.replace_vacant(Meta::SEALED)
    }

    fn replace_vacant(&self, meta: Meta) -> bool {
        let vacant = Meta::VACANT.0;
        // Release pairs with the acquire in `meta`: it passes on that there is a next array. On
        // failure nothing was read that matters.
        self.meta.compare_exchange(vacant, meta.0, Ordering::Release, Ordering::Relaxed).is_ok()
    }

    /// Gives a claimed slot its key and its counter. `false`: another thread has cancelled the
    /// insert.
    pub(super) fn publish(&self, key: Key, word: Word) -> bool {
        // Relaxed: the release of the swap below publishes the key.
        self.key_high.store(key.high, Ordering::Relaxed);
        self.key_low.store(key.low, Ordering::Relaxed);
        self.compare_and_swap(Word::UNPUBLISHED, word)
    }

    /// Replaces the state word if it still is `from`.
    #[inline]
    pub(super) fn compare_and_swap(&self, from: Word, to: Word) -> bool {
        // Release publishes what this thread wrote before (the key, the wide form) to the acquire
        // in `word`. Acquire lets a thread that takes a lock see what the last owner wrote to the
        // wide form.
        self.state.compare_exchange(from.0, to.0, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// Ends a lock. No other thread writes a locked word, so a store is enough.
    #[inline]
    pub(super) fn unlock(&self, to: Word) {
        debug_assert!(matches!(self.word().state(), WordState::Locked), "the slot must be locked");
        // Release pairs with the acquire in `word` and `swap`: the next owner sees all that this
        // one wrote.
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
