//! Sliding windows, which admit at most N units in any interval of length W.
//!
//! Storing a timestamp per request would take memory proportional to N, and weighting two fixed
//! windows can over-admit. A counter is therefore a *ring* of [`SUB_WINDOWS`] counts. Units count
//! for as long as an interval of length W can touch both their sub-window and the present, so the
//! ring never understates usage.
//!
//! A sub-window has an *ordinal* (cluster time divided by its length), an *index* (its position in
//! the array) and a *step* (its distance from the ring's oldest sub-window). If the newest ordinal
//! is 100, the oldest is 25, and ordinal 80 has index 4 and step 55.
//!
//! A *lockout* is a sliding window with a *block*: a period during which no units return. The
//! charge that takes the last unit moves all units to the end of the block, so the counter needs no
//! other state.

use crate::sync::{AtomicU64, Ordering};
use crate::time::{Nanos, Now, Timestamp};

use super::{Fill, add_within_limit};

/// The length of a ring: 75 sub-windows that span the window, plus the current one.
pub const SUB_WINDOWS: usize = 76;

/// The window is enforced 0.2% longer than configured, so that the limit holds on the caller's
/// clock. Oscillator drift and our own slewing together stay below that.
const DRIFT_DIVISOR: u64 = 500;

/// The parameters of a sliding-window limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sliding {
    units: u64,
    window_ns: u64,
    /// The length of a sub-window. The whole ring is shorter than 65/64 of the window W, so units
    /// expire at most W/64 late.
    sub_ns: u64,
    block: Nanos,
}

impl Sliding {
    pub(crate) fn new(units: u64, window: Nanos, block: Nanos) -> Self {
        let window_ns = window.get();
        let enforced_ns = window_ns + window_ns.div_ceil(DRIFT_DIVISOR);
        Self { units, window_ns, sub_ns: enforced_ns.div_ceil(SUB_WINDOWS as u64 - 1), block }
    }

    pub const fn units(&self) -> u64 {
        self.units
    }

    pub const fn window(&self) -> Nanos {
        Nanos::new(self.window_ns)
    }

    /// Returns the length of the lockout that begins when the window is full, or 0 for none.
    pub const fn block(&self) -> Nanos {
        self.block
    }

    /// Returns how long a charge made at `at` counts.
    pub(super) fn charge_lifetime(&self, at: Timestamp) -> Nanos {
        Nanos::new(SUB_WINDOWS as u64 * self.sub_ns - at.as_nanos() % self.sub_ns)
    }

    pub(crate) const fn sub_window_length(&self) -> Nanos {
        Nanos::new(self.sub_ns)
    }

    /// Returns the ordinal of the sub-window that contains `at`.
    pub(crate) const fn sub_window(&self, at: Timestamp) -> u64 {
        at.as_nanos() / self.sub_ns
    }
}

/// An unpacked copy of a sliding-window counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    pub sub_ns: u64,
    /// The ordinal of the newest sub-window.
    pub newest: u64,
    /// Indexed by ordinal modulo [`SUB_WINDOWS`].
    pub counts: [u64; SUB_WINDOWS],
    pub total: u64,
}

/// A summary of a ring's unexpired units, for the state hash.
pub(crate) struct LiveUnits {
    pub(crate) total: u64,
    /// The units weighted by their sub-window, so that the hash also covers when they were charged.
    pub(crate) weighted: u64,
}

impl Ring {
    pub(crate) fn live(&self, now: Now) -> LiveUnits {
        let current = now.time.as_nanos() / self.sub_ns.max(1);
        let oldest = self.newest.max(current).saturating_sub(SUB_WINDOWS as u64 - 1);

        let mut weighted = 0_u64;
        let mut total = 0;
        for ordinal in oldest..=self.newest {
            let units = self.counts[index_of(ordinal)];
            weighted = weighted.wrapping_add(units.wrapping_mul(ordinal + 1));
            total += units;
        }
        LiveUnits { total, weighted }
    }
}

/// The number of header words. The next four constants are their indexes.
const HEAD: usize = 4;
const NEWEST: usize = 0;
const TOTAL: usize = 1;
const SUB_NS: usize = 2;
/// The header word with the ordinal of the oldest nonempty sub-window plus `SUB_WINDOWS`. The
/// offset keeps the value from being negative shortly after time 0.
const FIRST: usize = 3;

/// The sub-window length during a lockout, so that the lockout ends exactly on time. No quota has
/// sub-windows this short, so it also serves as the marker.
const BLOCKED_SUB_NS: u64 = 1;

/// A view of a ring in its stored form: a header, followed by counts of 16, 32 or 64 bits. Counts
/// are accessed in place, because a decision needs few of them.
///
/// The caller must hold the slot's lock, which orders all accesses, so they are `Relaxed`.
#[derive(Clone, Copy)]
pub struct PackedRing<'w> {
    words: &'w [AtomicU64],
    bits: u32,
}

impl<'w> PackedRing<'w> {
    pub(crate) const fn word_count(bits: u32) -> usize {
        HEAD + (SUB_WINDOWS * bits as usize).div_ceil(64)
    }

    #[inline]
    pub(crate) fn new(words: &'w [AtomicU64], bits: u32) -> Self {
        debug_assert_eq!(words.len(), Self::word_count(bits), "the words hold exactly one ring");
        Self { words, bits }
    }

    #[inline]
    fn head(&self, word: usize) -> u64 {
        self.words[word].load(Ordering::Relaxed)
    }

    #[inline]
    fn set_head(&self, word: usize, value: u64) {
        self.words[word].store(value, Ordering::Relaxed);
    }

    pub(crate) fn clear(&self, sliding: &Sliding) {
        for word in self.words {
            word.store(0, Ordering::Relaxed);
        }
        self.set_head(SUB_NS, sliding.sub_ns);
    }

    #[inline]
    pub(crate) fn total(&self) -> u64 {
        self.head(TOTAL)
    }

    /// Returns the word that holds the count at `index`, and the count's shift.
    #[inline]
    fn locate(&self, index: usize) -> (&'w AtomicU64, u32) {
        let bit = index * self.bits as usize;
        (&self.words[HEAD + bit / 64], (bit % 64) as u32)
    }

    #[inline]
    fn mask(&self) -> u64 {
        u64::MAX >> (64 - self.bits)
    }

    #[inline(always)]
    fn count(&self, index: usize) -> u64 {
        let (word, shift) = self.locate(index);
        word.load(Ordering::Relaxed) >> shift & self.mask()
    }

    #[inline(always)]
    fn set_count(&self, index: usize, count: u64) {
        debug_assert!(count <= self.mask(), "the ring is wide enough for the count");
        let (word, shift) = self.locate(index);
        let others = word.load(Ordering::Relaxed) & !(self.mask() << shift);
        word.store(others | count << shift, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Ring {
        Ring {
            sub_ns: self.head(SUB_NS),
            newest: self.head(NEWEST),
            counts: core::array::from_fn(|index| self.count(index)),
            total: self.total(),
        }
    }

    /// Overwrites the ring. Each count must fit in `bits` bits.
    pub(crate) fn write(&self, ring: &Ring) {
        self.set_head(NEWEST, ring.newest);
        self.set_head(TOTAL, ring.total);
        self.set_head(SUB_NS, ring.sub_ns);
        for (index, count) in ring.counts.iter().enumerate() {
            self.set_count(index, *count);
        }

        self.set_head(FIRST, ring.newest + 1);
        self.skip_empty();
    }

    /// Returns the step of the oldest nonempty sub-window.
    #[inline]
    fn first_nonempty(&self) -> usize {
        self.head(FIRST).saturating_sub(self.head(NEWEST) + 1) as usize
    }

    /// Advances `FIRST` past sub-windows that have become empty.
    fn skip_empty(&self) {
        let step = self.next_nonempty(self.first_nonempty(), SUB_WINDOWS);
        self.set_head(FIRST, self.head(NEWEST) + 1 + step as u64);
    }

    /// Returns the first nonempty step in `step..end`, or `end`. Skips empty counts a word at a
    /// time.
    fn next_nonempty(&self, mut step: usize, end: usize) -> usize {
        let oldest = self.oldest();
        while step < end {
            // The counts fill whole words, so no word extends past the end of the ring.
            let (word, shift) = self.locate(wrapped(oldest + step));
            let rest = word.load(Ordering::Relaxed) >> shift;
            let empty_bits = rest.trailing_zeros().min(64 - shift);
            step += (empty_bits >> self.bits.ilog2()) as usize;
            if rest != 0 {
                break;
            }
        }
        step.min(end)
    }

    /// Returns the indexes of the nonzero counts among the oldest `end` sub-windows.
    fn nonempty_indexes(&self, end: usize) -> impl Iterator<Item = usize> {
        let oldest = self.oldest();
        let mut next = self.first_nonempty();
        core::iter::from_fn(move || {
            let step = self.next_nonempty(next, end);
            next = step + 1;
            (step < end).then(|| wrapped(oldest + step))
        })
    }

    /// Returns how many of the oldest sub-windows have expired by `now`. A time before the newest
    /// sub-window gives 0.
    fn expired_count(&self, now: Now) -> usize {
        let current = now.time.as_nanos() / self.head(SUB_NS);
        current.saturating_sub(self.head(NEWEST)).min(SUB_WINDOWS as u64) as usize
    }

    pub(crate) fn used(&self, now: Now) -> u64 {
        let expired = self.expired_count(now);
        if expired == SUB_WINDOWS {
            return 0;
        }
        self.total() - self.nonempty_indexes(expired).map(|index| self.count(index)).sum::<u64>()
    }

    /// Drops expired sub-windows and makes the current one the newest. Call it before any change.
    pub(crate) fn advance(&self, sliding: &Sliding, now: Now) {
        if self.is_blocked() {
            if self.used(now) > 0 {
                // Units charged during a lockout expire with the lockout.
                return;
            }
            self.clear(sliding);
        } else if self.total() > 0 {
            for index in self.nonempty_indexes(self.expired_count(now)) {
                self.set_head(TOTAL, self.total() - self.count(index));
                self.set_count(index, 0);
            }
            self.skip_empty();
        }

        let current = now.time.as_nanos() / self.head(SUB_NS);
        self.set_head(NEWEST, self.head(NEWEST).max(current));
    }

    /// Adds `cost` to the newest sub-window. The ring must have been advanced, and be wide enough.
    #[inline(always)]
    pub(crate) fn charge(&self, cost: u64) {
        let index = index_of(self.head(NEWEST));
        self.set_count(index, self.count(index).saturating_add(cost));
        if self.total() == 0 {
            self.set_head(FIRST, self.head(NEWEST) + SUB_WINDOWS as u64);
        }
        self.set_head(TOTAL, self.total().saturating_add(cost));
    }

    /// Whether `cost` fits. Returns `None` if a lockout may be involved, or if the ring was charged
    /// in a later sub-window.
    #[inline(always)]
    pub(crate) fn fits(&self, sliding: &Sliding, cost: u64, now: Now) -> Option<bool> {
        let current = sliding.sub_window(now.time);
        let has_block = sliding.block != Nanos::ZERO || self.head(SUB_NS) != sliding.sub_ns;
        if has_block || current < self.head(NEWEST) {
            return None;
        }

        let fits = |used| add_within_limit(used, cost, sliding.units).is_some();
        Some(fits(self.total()) || fits(self.used(now)))
    }

    /// Charges a nonzero cost that `fits` has accepted: the fast path of `advance`, `charge` and
    /// `fill`. Returns `None`, and changes nothing, if the counts may need more bits.
    #[inline(always)]
    pub(crate) fn try_charge(&self, sliding: &Sliding, cost: u64, now: Now) -> Option<Fill> {
        if self.total().checked_add(cost)? > self.mask() {
            return None;
        }

        let current = sliding.sub_window(now.time);
        if current < self.head(FIRST) {
            // No nonempty sub-window has expired.
            self.set_head(NEWEST, current);
        } else {
            self.advance(sliding, now);
        }
        self.charge(cost);

        let used = self.total();
        let left = sliding.units.saturating_sub(cost);
        Some(Fill::Sliding {
            used,
            fits_after: if used <= left {
                Nanos::ZERO
            } else {
                self.time_until_at_most(left, used, now)
            },
            next_unit_after: self.ends_after(self.first_nonempty(), now),
            refilled_after: self.ends_after(SUB_WINDOWS - 1, now),
        })
    }

    /// Returns the words to prefetch for a charge, without reading any.
    #[inline]
    pub(crate) fn words_to_charge(&self, sliding: &Sliding, now: Now) -> [&'w AtomicU64; 3] {
        let (count, _) = self.locate(index_of(sliding.sub_window(now.time)));
        [&self.words[0], &self.words[HEAD - 1], count]
    }

    /// Returns the words to prefetch for `is_fresh`, without reading any.
    pub(crate) fn words_to_sweep(&self) -> [&'w AtomicU64; 2] {
        [&self.words[NEWEST], &self.words[SUB_NS]]
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.head(SUB_NS) == BLOCKED_SUB_NS
    }

    /// Starts a lockout, by moving all units into a sub-window of 1 ns that expires after `block`.
    pub(crate) fn start_block(&self, block: Nanos, now: Now) {
        let ends_at = now.time.after(block).as_nanos();
        let newest = ends_at.saturating_sub(SUB_WINDOWS as u64);
        let total = self.total();
        let mut counts = [0; SUB_WINDOWS];
        counts[index_of(newest)] = total;
        self.write(&Ring { sub_ns: BLOCKED_SUB_NS, newest, counts, total });
    }

    /// Removes up to `units`, oldest first. Whichever charge was meant, the remaining counts never
    /// understate a later window's usage.
    pub(crate) fn subtract(&self, units: u64) {
        let total = self.total();
        let mut left = units.min(total);
        self.set_head(TOTAL, total - left);

        for step in self.first_nonempty()..SUB_WINDOWS {
            let index = wrapped(self.oldest() + step);
            let refunded = left.min(self.count(index));
            self.set_count(index, self.count(index) - refunded);
            left -= refunded;
            if left == 0 {
                return self.skip_empty();
            }
        }
    }

    /// Removes up to `units` from the sub-window of `charged_at`, if that sub-window still counts.
    /// The ring must have been advanced to `now`.
    pub(crate) fn refund(&self, sliding: &Sliding, units: u64, charged_at: Timestamp, now: Now) {
        // A lockout absorbs all units. If the charge is at least as old as a lockout is long, a
        // whole lockout may have passed since.
        let may_be_blocked =
            sliding.block != Nanos::ZERO && now.time.since(charged_at) >= sliding.block;
        let newest = self.head(NEWEST);
        let charged_in = sliding.sub_window(charged_at);
        let still_counts =
            newest.checked_sub(charged_in).is_some_and(|age| age < SUB_WINDOWS as u64);

        if still_counts && !self.is_blocked() && !may_be_blocked {
            let index = index_of(charged_in);
            let refunded = units.min(self.count(index));
            self.set_count(index, self.count(index) - refunded);
            self.set_head(TOTAL, self.total() - refunded);
            self.skip_empty();
        }
    }

    /// Returns the index of the oldest sub-window.
    #[inline]
    fn oldest(&self) -> usize {
        index_of(self.head(NEWEST) + 1)
    }

    /// Returns the time until usage falls from `used` to at most `left`.
    fn time_until_at_most(&self, left: u64, mut used: u64, now: Now) -> Nanos {
        let oldest = self.oldest();
        if used <= left {
            return Nanos::ZERO;
        }
        for step in self.expired_count(now).max(self.first_nonempty())..SUB_WINDOWS {
            used -= self.count(wrapped(oldest + step));
            if used <= left {
                return self.ends_after(step, now);
            }
        }
        Nanos::ZERO
    }

    fn empties_after(&self, now: Now) -> Nanos {
        let oldest = self.oldest();
        let last_nonempty = (0..SUB_WINDOWS).rfind(|step| self.count(wrapped(oldest + step)) > 0);
        last_nonempty.map_or(Nanos::ZERO, |step| self.ends_after(step, now))
    }

    /// Returns the time until the sub-window at `step` expires.
    #[inline(always)]
    fn ends_after(&self, step: usize, now: Now) -> Nanos {
        let ordinal = self.head(NEWEST) + 1 + step as u64;
        let begins = ordinal.saturating_mul(self.head(SUB_NS));
        Nanos::new(begins.saturating_sub(now.time.as_nanos()))
    }

    /// Returns the fill for a request of `cost` under a quota of `units`.
    pub(crate) fn fill(&self, units: u64, cost: u64, now: Now) -> Fill {
        let used = self.used(now);
        if used == 0 {
            return Fill::EMPTY_SLIDING;
        }

        let remaining = units.saturating_sub(used);
        Fill::Sliding {
            used,
            fits_after: self.time_until_at_most(units.saturating_sub(cost), used, now),
            next_unit_after: self.time_until_at_most(
                units.saturating_sub(remaining + 1),
                used,
                now,
            ),
            refilled_after: self.empties_after(now),
        }
    }

    pub(crate) fn is_fresh(&self, now: Now) -> bool {
        if self.total() == 0 {
            return true;
        }
        let current = now.time.as_nanos() / self.head(SUB_NS);
        current >= self.head(NEWEST) + SUB_WINDOWS as u64
    }
}

#[inline]
const fn index_of(ordinal: u64) -> usize {
    (ordinal % SUB_WINDOWS as u64) as usize
}

const fn wrapped(index: usize) -> usize {
    debug_assert!(index < 2 * SUB_WINDOWS, "an index wraps around at most once");
    if index >= SUB_WINDOWS { index - SUB_WINDOWS } else { index }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use alloc::vec::Vec;

    use proptest::prelude::*;

    use super::*;
    use crate::time::{SECOND, UtcTime};

    fn at(nanos: u64) -> Now {
        Now::new(Timestamp::from_nanos(nanos), UtcTime::from_nanos(nanos))
    }

    fn words(bits: u32) -> Vec<AtomicU64> {
        (0..PackedRing::word_count(bits)).map(|_| AtomicU64::new(0)).collect()
    }

    proptest! {
        /// The fast functions give the same results as their steps.
        #[test]
        fn try_charge_equals_its_steps(
            bits in prop::sample::select(&[16, 32, 64][..]),
            units in 1..60_u64,
            charges in prop::collection::vec((1..5_u64, 0..31_u32, any::<u64>()), 1..100),
        ) {
            let sliding = Sliding::new(units, Nanos::new(SECOND), Nanos::ZERO);
            let words = [words(bits), words(bits)];
            let [fast, steps] = [&words[0], &words[1]].map(|words| PackedRing::new(words, bits));
            fast.clear(&sliding);
            steps.clear(&sliding);
            let mut nanos = 0;
            for (cost, gap_bits, gap) in charges {
                nanos += gap % (2 << gap_bits);
                let now = at(nanos);
                let used = steps.read().live(now).total;
                prop_assert_eq!(steps.used(now), used);
                prop_assert_eq!(fast.fits(&sliding, cost, now), Some(used + cost <= units));
                if used + cost <= units {
                    steps.advance(&sliding, now);
                    steps.charge(cost);
                    let fill = steps.fill(units, cost, now);
                    prop_assert_eq!(fast.try_charge(&sliding, cost, now), Some(fill));
                    prop_assert_eq!(fast.read(), steps.read());
                }
            }
        }
    }
}
