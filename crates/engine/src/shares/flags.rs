//! Expiring flags on counters, for suspensions and paid write-offs.
//!
//! A flag is stored in the counter table, as a bucket that refills one unit per nanosecond. The
//! flag is set until the bucket is full again, so a flag for 2 seconds is a charge of 2,000,000,000
//! units. Snapshots, hashes, the sweeper and the memory cap therefore need no special handling for
//! flags, which are accounted to the inline limits.

use crate::charge::{Charge, LimitId};
use crate::decision::Refusal;
use crate::key::Key;
use crate::quota::{Quota, UNITS_MAX, WINDOW_MIN};
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now, Timestamp};

/// A kind of flag. The discriminant is XORed into the counter's key to form the flag's key.
#[derive(Clone, Copy)]
#[repr(u64)]
pub(super) enum CounterFlag {
    /// The counter is near its limit, so holders must not admit from their shares of it.
    Suspended = 0xC105_ED5F_3B91_27A3,
    /// The counter has paid every write-off that ends no later than this flag.
    WriteOffsPaid = 0x9A1D_74E6_08CB_D215,
}

impl CounterFlag {
    #[inline]
    pub(super) fn key_for(self, counter: Key) -> Key {
        Key::from_words(counter.to_words().map(|word| word ^ self as u64))
    }
}

#[derive(Clone, Copy)]
pub(super) struct CounterFlags {
    /// Refills one unit per nanosecond, so the used units are the flag's remaining time.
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

    /// Returns `None` if the flag is not set.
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

    /// Keeps the flag set until at least `end`. Returns `true` if the flag was not set before.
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
