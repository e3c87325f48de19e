//! Delaying a request instead of denying it (traffic shaping).
//!
//! A bucket with a maximum delay admits a request that will fit within that delay. The request is
//! charged immediately, and starts when its cost would have fit. The bucket's backlog then exceeds
//! its burst, and is the only queue: later requests wait longer, and a request that cannot wait
//! cannot overtake them.
//!
//! For example, three requests of cost 1 that arrive together at an empty bucket of 1 unit per
//! second wait 1, 2 and 3 s. With a maximum delay of 2 s, the third is denied.
//!
//! A request on several such buckets waits for the longest delay, and each bucket is charged as of
//! that start. If it were charged as of the arrival, requests that another bucket has delayed could
//! start together. All other limits count a request on arrival.

use super::kinds::Fill;
use super::quota::Quota;
use super::time::Nanos;

/// The longest delay that a limit may impose, in milliseconds. Packed into three bytes, so that it
/// does not enlarge charges and readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct MaxDelay([u8; 3]);

impl MaxDelay {
    /// The request cannot be delayed.
    pub const NONE: Self = Self([0; 3]);

    pub const MAX: Nanos = Nanos::from_secs(600);

    /// Rounds `span` down to whole milliseconds, and caps it at [`Self::MAX`].
    #[inline]
    pub fn new(span: Nanos) -> Self {
        let [low, middle, high, ..] = (span.min(Self::MAX).get() / 1_000_000).to_le_bytes();
        Self([low, middle, high])
    }

    pub const fn millis(self) -> u32 {
        let [low, middle, high] = self.0;
        u32::from_le_bytes([low, middle, high, 0])
    }

    pub const fn duration(self) -> Nanos {
        Nanos::from_millis(self.millis() as u64)
    }

    /// Returns the delay until `cost` fits. Returns `None` if the delay is too long, the cost
    /// exceeds the burst, or the quota is not a bucket.
    pub(super) fn delay_for(self, quota: &Quota, fill: Fill, cost: u64) -> Option<Nanos> {
        let Quota::Bucket(bucket) = quota else { return None };
        let Fill::Bucket { backlog } = fill else { return None };

        let wait = bucket.fits_after(backlog, cost);
        (cost <= bucket.burst() && wait <= self.duration()).then_some(wait)
    }
}

#[cfg(all(test, not(table_model)))]
mod tests;
