//! Buckets that delay a request in place of denying it.
//!
//! A request *waits for its turn*: it is charged now, and starts when its cost would fit. The
//! bucket's backlog then exceeds its burst, so later requests wait longer, and nobody who cannot
//! wait gets ahead of them. The queue is only that backlog.
//!
//! With several such buckets a request starts at the latest of its turns, and each is charged as of
//! that start. Charged at its arrival, a bucket would let requests that another one has held back
//! start together. All other limits count a request when it arrives.
//!
//! For example, an empty bucket refills a unit each second. Three requests of cost 1 that arrive
//! together wait 1, 2 and 3 s. With a maximum delay of 2 s, the third is denied.

use super::kinds::Fill;
use super::quota::Quota;
use super::time::Nanos;

/// The longest that a request may wait for its turn, in whole milliseconds. It takes three bytes,
/// so that charges and readings are no larger for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct MaxDelay([u8; 3]);

impl MaxDelay {
    /// The request cannot wait.
    pub const NONE: Self = Self([0; 3]);

    /// The longest delay that a limit may allow.
    pub const MAX: Nanos = Nanos::from_secs(600);

    /// Rounds `span` down to milliseconds, and caps it at [`MaxDelay::MAX`].
    pub fn new(span: Nanos) -> Self {
        let [low, middle, high, ..] = (span.min(Self::MAX).get() / 1_000_000).to_le_bytes();
        Self([low, middle, high])
    }

    /// The delay in milliseconds.
    pub const fn millis(self) -> u32 {
        let [low, middle, high] = self.0;
        u32::from_le_bytes([low, middle, high, 0])
    }

    /// The delay as a duration.
    pub const fn duration(self) -> Nanos {
        Nanos::from_millis(self.millis() as u64)
    }

    /// How long `cost` waits for its turn at a counter. `None`: too long, or the quota is no
    /// bucket.
    pub(super) fn delay_for(self, quota: &Quota, fill: Fill, cost: u64) -> Option<Nanos> {
        let Quota::Bucket(bucket) = quota else { return None };
        let Fill::Bucket { backlog } = fill else { return None };

        let wait = bucket.fits_after(backlog, cost);
        (cost <= bucket.burst() && wait <= self.duration()).then_some(wait)
    }
}

#[cfg(all(test, not(table_model)))]
mod tests;
