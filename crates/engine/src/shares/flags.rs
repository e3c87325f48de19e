//! Marks on counters, which end by themselves.
//!
//! A mark is a bucket in the table, under a key that derives from the counter's. It ends when that
//! bucket is refilled. So snapshots, hashes, the sweeper and the cap on memory need to know nothing
//! of marks. They are counted with the inline limits.
//!
//! Marks say which counters are closed to [shareholders], and which have paid their [write-offs].
//! For example, a mark for 2 seconds is a charge of 2,000,000,000 units on a bucket that refills
//! one unit each nanosecond.
//!
//! [shareholders]: crate::memory::Shareholder
//! [write-offs]: crate::memory

use crate::charge::{Charge, LimitId};
use crate::decision::Refusal;
use crate::key::Key;
use crate::quota::{Quota, UNITS_MAX, WINDOW_MIN};
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now, Timestamp};

/// What a mark says. The number is mixed into its key.
#[derive(Clone, Copy)]
#[repr(u64)]
pub(super) enum CounterFlag {
    /// The counter is near its limit, so shareholders must not answer from memory for it.
    Suspended = 0xC105_ED5F_3B91_27A3,
    /// The counter owes nothing for write-offs that end no later than the mark.
    WriteOffsPaid = 0x9A1D_74E6_08CB_D215,
}

impl CounterFlag {
    /// The key of this mark on a counter.
    #[inline]
    pub(super) fn key_for(self, counter: Key) -> Key {
        Key::from_words(counter.to_words().map(|word| word ^ self as u64))
    }
}

/// Reads and sets marks.
#[derive(Clone, Copy)]
pub(super) struct CounterFlags {
    /// A bucket that refills one unit each nanosecond, so its used units are the time that a mark
    /// has left.
    quota: Quota,
}

impl CounterFlags {
    pub(super) fn new() -> Self {
        let quota = Quota::bucket(WINDOW_MIN.get(), WINDOW_MIN, UNITS_MAX / 2);
        Self { quota: quota.expect("a unit each nanosecond is a valid rate") }
    }

    fn charge(&self, flag: CounterFlag, key: Key) -> Charge {
        Charge::new(flag.key_for(key), self.quota, 0, LimitId::INLINE)
    }

    /// When the mark of a counter ends. `None`: it has none at `now`.
    #[inline]
    pub(super) fn expires_at(
        &self,
        flag: CounterFlag,
        key: Key,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<Option<Timestamp>, Refusal> {
        let fill = pinned.read(&self.charge(flag, key), now)?;
        let left = self.quota.refilled_after(fill).filter(|left| *left > Nanos::ZERO);
        Ok(left.map(|left| now.time.after(left)))
    }

    /// Makes a mark last until `end` at least. Returns whether it is new.
    pub(super) fn extend(
        &self,
        flag: CounterFlag,
        key: Key,
        end: Timestamp,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<bool, Refusal> {
        let old = self.expires_at(flag, key, pinned, now)?;
        let missing_nanos = end.since(old.unwrap_or(now.time)).get();
        if missing_nanos > 0 {
            pinned.overrun(&self.charge(flag, key), missing_nanos, &mut DecisionClock::at(now))?;
        }
        Ok(old.is_none())
    }
}
