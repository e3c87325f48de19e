//! Detects that a bucket's parameters have changed since its counter was written.
//!
//! A counter stores a time, which converts to units only at the rate under which it was written.
//! Each bucket's slot therefore holds a 32-bit *generation*, and a check that finds a different
//! generation converts the counter first. There are two forms:
//!
//! - A *hash* of the rate and burst shows only that the quota was different. Inline buckets use
//!   this form, as do all buckets stored in data format 3.
//! - A *rate* encodes the ticks per unit, from which the units used can be computed. A narrow
//!   counter has 9 ticks per nanosecond, and a wide counter stores its own number.
//!
//! ```text
//! hash   31..24 zero   23..0 hash
//! rate   31 one   30 nine ticks per nanosecond   29..24 a   23..20 b   19..0 c
//!        a unit takes 2^a × 5^b × (2c + 1) ticks
//! ```
//!
//! For example, at one unit per second a unit takes 9 × 10^9 ticks, so a = 9, b = 9 and c = 4.
//!
//! The ticks per unit divide nine times the window. The encoding is therefore exact for all windows
//! of whole hours, of whole minutes up to 53 days, of whole seconds up to 64 hours, and of whole
//! milliseconds up to 233 s. For other windows it may overstate the units used by two parts per
//! million.

const HASH_BITS: u32 = 24;
const IS_RATE: u32 = 1 << 31;
const ODD_BITS: u32 = 21;

/// An upper bound on the emission interval of any valid quota, in ticks.
const EMISSION_MAX: u64 = 1 << 59;

/// Either a 24-bit hash of a bucket's parameters, or an encoding of its emission interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Generation(pub(crate) u32);

impl Generation {
    /// Computes a multiplicative hash (Knuth, The Art of Computer Programming, 6.4).
    pub(super) const fn hash(emission: u64, ticks_per_ns: u64, burst: u64) -> Self {
        const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;
        let mixed = emission.wrapping_mul(GOLDEN) ^ ticks_per_ns.rotate_left(32);
        let mixed = (mixed ^ mixed >> 29).wrapping_mul(GOLDEN) ^ burst;
        Self(((mixed ^ mixed >> 31).wrapping_mul(GOLDEN) >> (64 - HASH_BITS)) as u32)
    }

    /// Encodes an emission interval in ticks, which must not be 0.
    pub(super) fn rate(emission: u64, has_narrow_ticks: bool) -> Self {
        let mut twos = emission.trailing_zeros();
        let mut fives = 0;
        let mut odd = emission >> twos;
        // Divide out up to 15 factors of five, the most that four bits can count.
        for count in [8, 4, 2, 1] {
            if odd.is_multiple_of(5_u64.pow(count)) {
                odd /= 5_u64.pow(count);
                fives += count;
            }
        }

        let excess = (odd.ilog2() + 1).saturating_sub(ODD_BITS);
        if excess > 0 {
            // Round down, so that a backlog never converts to too few units.
            odd = (odd >> excess) - 1;
            twos += excess;
        }

        Self(
            IS_RATE
                | u32::from(has_narrow_ticks) << 30
                | twos << 24
                | fives << 20
                | odd as u32 >> 1,
        )
    }

    /// Returns the emission interval in ticks, or `None` for a hash.
    pub(crate) fn emission(self) -> Option<u64> {
        let twos = self.0 >> 24 & 63;
        let fives = self.0 >> 20 & 15;
        let odd = (self.0 & 0xf_ffff) * 2 + 1;
        let ticks = (u128::from(odd) * 5_u128.pow(fives)) << twos;
        self.is_rate().then_some(ticks.min(EMISSION_MAX.into()) as u64)
    }

    pub(crate) const fn is_rate(self) -> bool {
        self.0 & IS_RATE != 0
    }

    pub(crate) const fn is_valid(self) -> bool {
        self.is_rate() || self.0 >> HASH_BITS == 0
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kinds::Bucket;
    use crate::time::{Nanos, SECOND};

    proptest! {
        #[test]
        fn a_rate_is_exact_for_usual_windows(
            units in prop_oneof![1..100_u64, 1..=1_u64 << 53],
            window in prop_oneof![
                (1..=366 * 24_u64).prop_map(|hours| hours * 3600 * SECOND),
                (1..=53 * 1440_u64).prop_map(|minutes| minutes * 60 * SECOND),
                (1..=64 * 3600_u64).prop_map(|seconds| seconds * SECOND),
                (1..=233_000_u64).prop_map(|millis| millis * 1_000_000),
            ],
        ) {
            let bucket = Bucket::new(units, Nanos::new(window), 1);
            prop_assert_eq!(bucket.generation(true).emission().map(u128::from), Some(bucket.ticks(1)));
        }

        #[test]
        fn any_other_is_at_most_two_millionths_too_fast(emission in 1..EMISSION_MAX) {
            let read = Generation::rate(emission, false).emission().unwrap();
            prop_assert!((emission - emission / 500_000..=emission).contains(&read));
        }
    }
}
