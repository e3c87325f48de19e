//! The horizon: the time until which the table's [narrow] buckets can be read.
//!
//! A narrow bucket stores only the low bits of the time at which it is refilled. That is
//! unambiguous as long as none has been refilled for more than [`NARROW_PAST`], seven years. The
//! *sweep* (`sweep.rs`) usually removes refilled buckets far sooner, but it skips busy slots, and
//! time may jump, as after years without power. So the horizon moves only after a walk
//! over all slots that waits for the busy ones, and so misses no refilled bucket.
//!
//! The sweep takes that walk every four years, while checks go on. Only after a jump must a check
//! take it, or wait for it. It changes no decision, so each replica moves its horizon when it
//! likes.
//!
//! For example, a new table's horizon is year 7 of cluster time. In year 4 it is `NEAR`. The walk
//! removes the buckets that were refilled a day before (`LAG`), and sets the horizon to year 11
//! less that day.
//!
//! [narrow]: crate::kinds#narrow-and-wide

use crate::decision::Refusal;
use crate::kinds::{Bucket, NARROW_PAST};
use crate::quota::Kind;
use crate::sync::{AtomicBool, AtomicU64, Ordering, SpinWait};
use crate::time::{Nanos, Now, Timestamp};

use super::locked::LockedCounter;
use super::slot::{Payload, Slot, SlotKind, Word, WordState};
use super::{Pinned, Table};

/// The sweep moves the horizon when it is nearer than this.
const NEAR: Nanos = Nanos::from_secs(3 * 365 * 86_400);

/// The walk leaves buckets that were in use this long ago. No other thread's time is so far behind.
const LAG: Nanos = Nanos::from_secs(86_400);

pub(super) struct Horizon {
    /// The first cluster time at which narrow buckets cannot be read.
    nanos: AtomicU64,
    /// A lock, taken by the thread that moves the horizon.
    is_moving: AtomicBool,
}

impl Horizon {
    pub(super) fn new() -> Self {
        Self { nanos: AtomicU64::new(NARROW_PAST.get()), is_moving: AtomicBool::new(false) }
    }

    #[inline]
    fn get(&self) -> Timestamp {
        // Acquire pairs with the release in `move_horizon`: the buckets that it has removed are
        // gone.
        Timestamp::from_nanos(self.nanos.load(Ordering::Acquire))
    }
}

impl Table {
    /// Refuses a time at which buckets cannot be read yet.
    #[inline]
    pub(super) fn within_horizon(&self, now: Now) -> Result<(), Refusal> {
        if now.time < self.horizon.get() { Ok(()) } else { Err(Refusal::HorizonPassed) }
    }

    /// Makes `now` a time at which buckets can be read. If `now` has passed the horizon, this walks
    /// the whole table, so the caller must hold no counter's lock. Every later change of a counter
    /// must have a time `t > now - LAG`, where `LAG` is one day.
    #[inline]
    pub fn reach(&self, now: Now) {
        if self.within_horizon(now).is_err() {
            self.move_horizon(now.time, Nanos::ZERO);
        }
    }

    /// Moves the horizon if it is near.
    pub(super) fn keep_horizon_far(&self, now: Now) {
        if now.time.after(NEAR) >= self.horizon.get() {
            self.move_horizon(now.time, NEAR);
        }
    }

    /// Tells a table that was just loaded at which time its counters were saved. The caller
    /// guarantees that all loaded buckets could be read at `time`. So the horizon may advance to
    /// `time` without a walk.
    pub fn loaded_at(&mut self, time: Timestamp) {
        let horizon = time.max(self.horizon.get());
        self.horizon.nanos.store(horizon.as_nanos(), Ordering::Relaxed);
        self.keep_horizon_far(Now { time, ..Now::default() });
    }

    /// Whether a narrow bucket of this table is refilled at `time`, however long ago that is. Ask
    /// after its word was read.
    #[inline]
    pub(super) fn is_refilled_at(&self, bucket: Payload, time: Timestamp) -> bool {
        Bucket::narrow_is_refilled(bucket.value(), self.horizon.get(), time)
    }

    /// Removes the refilled buckets and moves the horizon, unless another thread has meanwhile
    /// moved it more than `ahead` beyond `time`.
    #[cold]
    fn move_horizon(&self, time: Timestamp, ahead: Nanos) {
        let mut backoff = SpinWait::new();
        // One thread at a time: a second one would judge new counters by the old horizon.
        while self.horizon.is_moving.swap(true, Ordering::Acquire) {
            backoff.wait();
        }

        if time.after(ahead) >= self.horizon.get() {
            let until = Timestamp::from_nanos(time.as_nanos().saturating_sub(LAG.get()));
            self.for_each_slot(|pinned, slot| pinned.remove_if_refilled(slot, until));
            self.horizon.nanos.store(until.after(NARROW_PAST).as_nanos(), Ordering::Release);
        }

        self.horizon.is_moving.store(false, Ordering::Release);
    }
}

impl Pinned<'_> {
    /// Removes the slot's counter if it is a narrow bucket that is refilled at `time`. Returns
    /// `false` if another thread is changing or moving the counter, so that `for_each_slot` tries
    /// the slot again. `true`: the slot is done, whether or not its counter was removed.
    fn remove_if_refilled(&self, slot: &Slot, time: Timestamp) -> bool {
        let word = slot.word();
        if matches!(word.state(), WordState::Locked | WordState::Moving(_)) {
            return false;
        }
        let Some(payload) = word.narrow_live() else { return true };
        let is_bucket = slot.meta().contents() == SlotKind::Counter(Kind::Bucket);
        if !is_bucket || !self.table.is_refilled_at(payload, time) {
            return true;
        }

        if !slot.swap(word, Word::locked(payload)) {
            return false;
        }
        let mut locked = LockedCounter::new(slot, payload);
        self.save_before_change(&mut locked, slot.key(), self.active_snapshot());
        locked.payload = Payload::FRESH;
        self.unlock(&locked, slot.key());
        true
    }
}
