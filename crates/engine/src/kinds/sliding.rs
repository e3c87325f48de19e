//! Sliding window: at most N units in *any* window of length W, wherever it begins.
//!
//! Time is cut into sub-windows, and the counter stores the units charged in each. A charge counts
//! as long as some window of length W could contain both its sub-window and the present. So the sum
//! of the counts is never less than what any window of length W holds.
//!
//! The limit is promised for W on the caller's clock. It is enforced over W · (1 + 1/500) of
//! cluster time, because the error of the oscillator and our own slewing of the clock together are
//! less than 1/500.
//!
//! A *lockout* is a sliding window with a block. The charge that takes the last unit moves all
//! units to the time at which the block ends, so the counter needs no other state.
//!
//! A *block* is a time in which no unit comes back. The counts form a *ring*, in which a sub-window
//! has three numbers: its `ordinal` since the instance began, its `index` in memory, and its `step`
//! from the oldest. If the newest ordinal is 100, the oldest is 25, and ordinal 80 has index 4 and
//! step 55.

use crate::sync::{AtomicU64, Ordering};
use crate::time::{Nanos, Now, Timestamp};

use super::{Fill, add_within_limit};

/// How many sub-windows count at the same time: the current one, and those before it that may share
/// a window with it.
pub const SUB_WINDOWS: usize = 76;

/// W is made longer by this fraction: one five-hundredth.
const DRIFT_DIVISOR: u64 = 500;

/// The quota of a sliding window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sliding {
    units: u64,
    window_ns: u64,
    /// The length of a sub-window. `SUB_WINDOWS - 1` of them cover W · (1 + 1/500). All
    /// `SUB_WINDOWS` are shorter than W · 65 / 64, so a charge stops counting at most W / 64 after
    /// W has passed.
    sub_ns: u64,
    /// Zero: there is no block.
    block: Nanos,
}

impl Sliding {
    /// The numbers are in the ranges that `Quota::lockout` checks.
    pub(crate) fn new(units: u64, window: Nanos, block: Nanos) -> Self {
        let window_ns = window.get();
        let enforced_ns = window_ns + window_ns.div_ceil(DRIFT_DIVISOR);
        Self { units, window_ns, sub_ns: enforced_ns.div_ceil(SUB_WINDOWS as u64 - 1), block }
    }

    /// Units allowed in any window.
    pub const fn units(&self) -> u64 {
        self.units
    }

    /// The window's length.
    pub const fn window(&self) -> Nanos {
        Nanos::new(self.window_ns)
    }

    /// How long nothing is left after the last unit was taken. Zero: there is no block.
    pub const fn block(&self) -> Nanos {
        self.block
    }

    /// For how long a charge at this time counts.
    pub(super) fn charge_lifetime(&self, at: Timestamp) -> Nanos {
        Nanos::new(SUB_WINDOWS as u64 * self.sub_ns - at.as_nanos() % self.sub_ns)
    }

    /// The length of a sub-window.
    pub(crate) const fn sub_window_length(&self) -> Nanos {
        Nanos::new(self.sub_ns)
    }

    /// The number of the sub-window that counts a charge at this time.
    pub(crate) const fn sub_window(&self, at: Timestamp) -> u64 {
        at.as_nanos() / self.sub_ns
    }
}

/// A copy of a counter: the units charged in each sub-window that may still count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ring {
    /// Length of a sub-window.
    pub sub_ns: u64,
    /// The number of the newest sub-window, counted since the instance began.
    pub newest: u64,
    /// The units of sub-window `o` are at `o % SUB_WINDOWS`.
    pub counts: [u64; SUB_WINDOWS],
    /// The sum of all counts.
    pub total: u64,
}

/// Two sums of the units that still count in a [`Ring`].
pub(crate) struct LiveUnits {
    pub(crate) total: u64,
    /// Each unit is weighted by its sub-window, so that a hash also shows when it was charged.
    pub(crate) weighted: u64,
}

impl Ring {
    /// Sums up the units that still count at `now`.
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

/// Words before the counts: the newest sub-window, the sum, the length of a sub-window, and the
/// first sub-window that holds anything.
const HEAD: usize = 4;
const NEWEST: usize = 0;
const TOTAL: usize = 1;
const SUB_NS: usize = 2;
const FIRST: usize = 3;

/// The length of a blocked counter's sub-windows, so that the block ends on time. No quota has
/// sub-windows as short as this.
const BLOCKED_SUB_NS: u64 = 1;

/// A counter in place: words that only the thread that has locked its slot touches. Each count has
/// `bits` bits. Counts are read and written in place, since a decision needs few of them. All
/// operations are relaxed, because the slot's lock orders them.
#[derive(Clone, Copy)]
pub struct PackedRing<'w> {
    words: &'w [AtomicU64],
    bits: u32,
}

impl<'w> PackedRing<'w> {
    /// How many words a counter takes whose counts have 16, 32 or 64 bits.
    pub(crate) const fn word_count(bits: u32) -> usize {
        HEAD + (SUB_WINDOWS * bits as usize).div_ceil(64)
    }

    /// The counter in these words.
    #[inline(always)]
    pub(crate) fn new(words: &'w [AtomicU64], bits: u32) -> Self {
        debug_assert_eq!(words.len(), Self::word_count(bits), "the words hold exactly one ring");
        Self { words, bits }
    }

    #[inline(always)]
    fn head(&self, word: usize) -> u64 {
        self.words[word].load(Ordering::Relaxed)
    }

    #[inline(always)]
    fn set_head(&self, word: usize, value: u64) {
        self.words[word].store(value, Ordering::Relaxed);
    }

    /// Makes this a fresh counter of a limit.
    pub(crate) fn clear(&self, sliding: &Sliding) {
        for word in self.words {
            word.store(0, Ordering::Relaxed);
        }
        self.set_head(SUB_NS, sliding.sub_ns);
    }

    /// The sum of all counts.
    #[inline(always)]
    pub(crate) fn total(&self) -> u64 {
        self.head(TOTAL)
    }

    /// The word and the shift of the count with this index.
    #[inline(always)]
    fn locate(&self, index: usize) -> (&'w AtomicU64, u32) {
        let bit = index * self.bits as usize;
        (&self.words[HEAD + bit / 64], (bit % 64) as u32)
    }

    #[inline(always)]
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

    /// A copy of the counter.
    pub(crate) fn read(&self) -> Ring {
        Ring {
            sub_ns: self.head(SUB_NS),
            newest: self.head(NEWEST),
            counts: core::array::from_fn(|index| self.count(index)),
            total: self.total(),
        }
    }

    /// Stores the counts of a copy, which must fit.
    pub(crate) fn write(&self, ring: &Ring) {
        self.set_head(NEWEST, ring.newest);
        self.set_head(TOTAL, ring.total);
        self.set_head(SUB_NS, ring.sub_ns);
        for (index, count) in ring.counts.iter().enumerate() {
            self.set_count(index, *count);
        }

        // `FIRST` is stored plus the ring's length, so that it is not below zero for a young ring.
        self.set_head(FIRST, ring.newest + 1);
        self.skip_empty();
    }

    /// The first sub-window that holds anything, counted from the oldest.
    #[inline(always)]
    fn first_nonempty(&self) -> usize {
        self.head(FIRST).saturating_sub(self.head(NEWEST) + 1) as usize
    }

    /// Moves `FIRST` to the first sub-window that holds something.
    fn skip_empty(&self) {
        let step = self.next_nonempty(self.first_nonempty(), SUB_WINDOWS);
        self.set_head(FIRST, self.head(NEWEST) + 1 + step as u64);
    }

    /// The first sub-window from `step` on and before `end` that holds something, or else `end`.
    /// All three are counted from the oldest.
    fn next_nonempty(&self, mut step: usize, end: usize) -> usize {
        let oldest = self.oldest();
        while step < end {
            // The counts fill whole words, so no word reaches beyond the end of the ring.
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

    /// The indexes of the counts that hold something, among the oldest `end` sub-windows.
    fn nonempty_indexes(&self, end: usize) -> impl Iterator<Item = usize> {
        let oldest = self.oldest();
        let mut next = self.first_nonempty();
        core::iter::from_fn(move || {
            let step = self.next_nonempty(next, end);
            next = step + 1;
            (step < end).then(|| wrapped(oldest + step))
        })
    }

    /// How many of the oldest sub-windows no longer count at `now`. If `now` is before the newest
    /// charge, the time of that charge is used.
    fn expired_count(&self, now: Now) -> usize {
        let current = now.time.as_nanos() / self.head(SUB_NS);
        current.saturating_sub(self.head(NEWEST)).min(SUB_WINDOWS as u64) as usize
    }

    /// Units that count at `now`.
    pub(crate) fn used(&self, now: Now) -> u64 {
        let expired = self.expired_count(now);
        if expired == SUB_WINDOWS {
            return 0;
        }
        self.total() - self.nonempty_indexes(expired).map(|index| self.count(index)).sum::<u64>()
    }

    /// Removes what no longer counts at `now`. Call this before a change.
    pub(crate) fn advance(&self, sliding: &Sliding, now: Now) {
        if self.is_blocked() {
            if self.used(now) > 0 {
                // Units that are added to a block end with it.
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

    /// Charges `cost` units in the current sub-window. Its count must have enough bits for them.
    #[inline(always)]
    pub(crate) fn charge(&self, cost: u64) {
        let index = index_of(self.head(NEWEST));
        self.set_count(index, self.count(index).saturating_add(cost));
        if self.total() == 0 {
            self.set_head(FIRST, self.head(NEWEST) + SUB_WINDOWS as u64);
        }
        self.set_head(TOTAL, self.total().saturating_add(cost));
    }

    /// Whether `cost` more units fit at `now`. `None`: a block may be involved, or the counter was
    /// charged in a later sub-window.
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

    /// Makes a charge of one unit or more that [`PackedRing::fits`]. This is the fast version of
    /// [`PackedRing::advance`], [`PackedRing::charge`] and [`PackedRing::fill`], with the same result. `None`:
    /// the counts may need more bits, and nothing has changed.
    #[inline(always)]
    pub(crate) fn try_charge(&self, sliding: &Sliding, cost: u64, now: Now) -> Option<Fill> {
        if self.total().checked_add(cost)? > self.mask() {
            return None;
        }

        let current = sliding.sub_window(now.time);
        if current < self.head(FIRST) {
            // No sub-window that holds units has expired.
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

    /// Words in the cache lines that a charge at `now` needs. This reads none of them.
    #[inline(always)]
    pub(crate) fn words_to_charge(&self, sliding: &Sliding, now: Now) -> [&'w AtomicU64; 3] {
        let (count, _) = self.locate(index_of(sliding.sub_window(now.time)));
        [&self.words[0], &self.words[HEAD - 1], count]
    }

    /// Words in the cache lines that [`PackedRing::is_fresh`] needs. This reads none of them.
    pub(crate) fn words_to_sweep(&self) -> [&'w AtomicU64; 2] {
        [&self.words[NEWEST], &self.words[SUB_NS]]
    }

    /// Whether the units are those of a block.
    pub(crate) fn is_blocked(&self) -> bool {
        self.head(SUB_NS) == BLOCKED_SUB_NS
    }

    /// Begins a block: from now on all units count until it has passed.
    pub(crate) fn start_block(&self, block: Nanos, now: Now) {
        let ends_at = now.time.after(block).as_nanos();
        let newest = ends_at.saturating_sub(SUB_WINDOWS as u64);
        let total = self.total();
        let mut counts = [0; SUB_WINDOWS];
        counts[index_of(newest)] = total;
        self.write(&Ring { sub_ns: BLOCKED_SUB_NS, newest, counts, total });
    }

    /// Gives back up to `units`, the oldest first. Whichever charge was meant, the counts that stay
    /// are never less than what a later window really holds.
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

    /// Gives back up to `units` from the sub-window of an earlier charge, if that still counts. The
    /// ring must have advanced to `now`.
    pub(crate) fn refund(&self, sliding: &Sliding, units: u64, charged_at: Timestamp, now: Now) {
        // A block takes all units. If the charge is as old as a block is long, a whole block may
        // have begun and ended since.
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

    /// The index of the oldest sub-window.
    #[inline(always)]
    fn oldest(&self) -> usize {
        index_of(self.head(NEWEST) + 1)
    }

    /// How long after `now`, when `used` units count, until at most `left` count. Zero if that is
    /// already so.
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

    /// How long after `now` until nothing counts.
    fn empties_after(&self, now: Now) -> Nanos {
        let oldest = self.oldest();
        let last_holding = (0..SUB_WINDOWS).rfind(|step| self.count(wrapped(oldest + step)) > 0);
        last_holding.map_or(Nanos::ZERO, |step| self.ends_after(step, now))
    }

    /// How long after `now` until a sub-window, the `step`-th after the oldest, stops counting.
    /// This is when the sub-window `SUB_WINDOWS` after it begins.
    #[inline(always)]
    fn ends_after(&self, step: usize, now: Now) -> Nanos {
        let ordinal = self.head(NEWEST) + 1 + step as u64;
        let begins = ordinal.saturating_mul(self.head(SUB_NS));
        Nanos::new(begins.saturating_sub(now.time.as_nanos()))
    }

    /// The fill of the counter at `now`, for a check of `cost`.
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

    /// Whether nothing counts at `now`, whatever the quota.
    pub(crate) fn is_fresh(&self, now: Now) -> bool {
        if self.total() == 0 {
            return true;
        }
        let current = now.time.as_nanos() / self.head(SUB_NS);
        current >= self.head(NEWEST) + SUB_WINDOWS as u64
    }
}

/// The index of the count that belongs to the sub-window with this number.
#[inline(always)]
const fn index_of(ordinal: u64) -> usize {
    (ordinal % SUB_WINDOWS as u64) as usize
}

/// An index below `2 * SUB_WINDOWS`, wrapped to one below `SUB_WINDOWS`.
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
