//! Token buckets, implemented with the generic cell rate algorithm (GCRA; see virtual scheduling in
//! ITU-T I.371).
//!
//! A counter is a *theoretical arrival time* (TAT): the time at which the bucket is full again. The
//! *backlog* is how far the TAT is in the future. A charge adds one emission interval per unit, and
//! fits if the backlog stays within the burst.
//!
//! For example, at 10 units per second with a burst of 5, a charge of 3 on a full bucket leaves a
//! backlog of 300 ms. Another 3 would make it 600 ms, more than the burst's 500 ms, so they fit
//! only 100 ms later.
//!
//! Rounding the emission interval to nanoseconds would change the rate. Time is therefore measured
//! in *ticks* of `1 / ticks_per_ns` nanoseconds, chosen so that the interval is a whole number.
//!
//! A [narrow](crate::kinds#narrow-and-wide) value is the TAT modulo 2^61 ticks, which wraps every
//! 8.1 years. It denotes the one TAT that is at most `NARROW_PAST` ago. The table's horizon
//! (`table/maintenance.rs`) keeps all values within that range.

use crate::time::{Nanos, Now, Timestamp};

use super::{Cell, Fill, Generation, NarrowCharge, NextUnit, Numbers, VALUE_BITS, WINDOW_MIN};

/// Ticks per nanosecond in the narrow form. The same for all rates, so that the sweeper can
/// recognize a full bucket without its quota.
///
/// A window in nanoseconds has many factors of 2 and 5, so common rates lack only factors of 3.
/// With ninths, 60 per minute, 90 per second and 450 per hour are exact. 7 per second needs the
/// wide form.
pub(super) const NARROW_TICKS: u64 = 9;

const YEAR: u64 = 365 * 86_400 * 1_000_000_000;

/// How far in the past a narrow TAT may be when it is read. The table's horizon enforces this.
pub(crate) const NARROW_PAST: Nanos = Nanos::new(7 * YEAR);

/// The largest narrow backlog once values wrap around, in ticks. This leaves 44 days of the modulus
/// as a margin for a thread that reads the value with an earlier time.
const NARROW_BACKLOG_MAX: u64 = YEAR * NARROW_TICKS;

const VALUE_MASK: u64 = (1 << VALUE_BITS) - 1;

/// The largest burst of a narrow bucket, in ticks: 100 days of refill. Debt can double it.
const NARROW_SPAN_MAX: u64 = 100 * 86_400 * 1_000_000_000 * NARROW_TICKS;

/// The backlog at which overruns and conversions saturate.
const BACKLOG_MAX: u128 = 1 << 120;

const _: () = assert!(NARROW_PAST.get() * NARROW_TICKS + NARROW_BACKLOG_MAX < VALUE_MASK);
const _: () = assert!(2 * NARROW_SPAN_MAX < NARROW_BACKLOG_MAX);

/// The parameters of a token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// The emission interval: the ticks in which one unit refills.
    emission: u64,
    /// `NARROW_TICKS` if that is exact, and otherwise the denominator of the emission interval in
    /// nanoseconds.
    ticks_per_ns: u64,
    burst: u64,
    /// The burst in ticks, or 0 if the bucket needs the wide form.
    narrow_span: u64,
    hash: Generation,
    rate: Generation,
}

impl Bucket {
    /// Expects parameters that `Quota::bucket` has validated.
    pub(crate) fn new(units: u64, window: Nanos, burst: u64) -> Self {
        let divisor = gcd(units, window.get());
        let emission = window.get() / divisor;
        let ticks_per_ns = units / divisor;
        let hash = Generation::hash(emission, ticks_per_ns, burst);

        if NARROW_TICKS.is_multiple_of(ticks_per_ns) {
            // Cannot overflow: the factor is at most 9, and a window is below 2^55 ns.
            let emission = emission * (NARROW_TICKS / ticks_per_ns);
            let span = u128::from(emission) * u128::from(burst);
            let narrow_span = if span <= u128::from(NARROW_SPAN_MAX) { span as u64 } else { 0 };
            let rate = Generation::rate(emission, true);
            return Self { emission, ticks_per_ns: NARROW_TICKS, burst, narrow_span, hash, rate };
        }

        let rate = Generation::rate(emission, false);
        Self { emission, ticks_per_ns, burst, narrow_span: 0, hash, rate }
    }

    /// Reconstructs the rate under which a counter was written, with a burst of 1. `cell` is `None`
    /// for a narrow counter. Returns `None` if the generation is a hash.
    pub(crate) fn from_counter(rate: Generation, cell: Option<Cell>) -> Option<Self> {
        let emission = rate.emission()?;
        let ticks_per_ns = Self::ticks_per_ns_of(cell);
        let narrow_span = if cell.is_none() { emission } else { 0 };
        Some(Self { emission, ticks_per_ns, burst: 1, narrow_span, hash: rate, rate })
    }

    fn ticks_per_ns_of(cell: Option<Cell>) -> u64 {
        cell.map_or(NARROW_TICKS, |[.., ticks_per_ns]| ticks_per_ns)
    }

    /// Whether a counter was written in this bucket's ticks. `cell` is `None` for a narrow counter.
    pub(crate) fn has_same_ticks(&self, cell: Option<Cell>) -> bool {
        self.ticks_per_ns == Self::ticks_per_ns_of(cell)
    }

    #[inline]
    pub(crate) const fn generation(&self, as_rate: bool) -> Generation {
        if as_rate { self.rate } else { self.hash }
    }

    /// Converts a backlog under `past` to this bucket's rate, preserving the units used. Rounds up
    /// to a tick.
    pub(crate) fn convert_keeping_units(&self, past: &Self, backlog: u128) -> u128 {
        scaled(backlog, past.emission, self.emission)
    }

    /// Caps a backlog that another quota has left at an empty bucket. `backlog` must already be in
    /// this bucket's ticks.
    pub(crate) fn convert_keeping_time(&self, backlog: u128) -> u128 {
        backlog.min(self.ticks(self.burst))
    }

    pub const fn burst(&self) -> u64 {
        self.burst
    }

    /// Returns the time that an empty bucket takes to refill.
    #[inline]
    pub fn refill_time(&self) -> Nanos {
        self.refilled_after(self.ticks(self.burst))
    }

    /// Returns the rate as units per window: in lowest terms, but scaled up to a window of at least
    /// [`WINDOW_MIN`].
    pub fn rate(&self) -> (u64, Nanos) {
        let divisor = gcd(self.ticks_per_ns, self.emission);
        let units = self.ticks_per_ns / divisor;
        let window = self.emission / divisor;
        // The configured rate is a multiple of the reduced one, so the smallest multiple with a
        // valid window is also in range.
        let times = WINDOW_MIN.get().div_ceil(window);
        (units * times, Nanos::new(window * times))
    }

    /// Charges `cost` if it fits: the fast path of `Quota::fits` and `Quota::charged`. The bucket
    /// must be narrow, and `cost` at most the burst.
    #[inline]
    pub(crate) fn charge_narrow(&self, value: u64, cost: u64, now: Now) -> NarrowCharge {
        debug_assert!(self.is_narrow() && cost <= self.burst, "the ticks must fit 64 bits");

        let backlog = backlog_narrow(value, now.time);
        let charged = backlog + cost * self.emission;
        let fits = charged <= self.narrow_span;
        debug_assert!(
            !fits || u128::from(charged) <= self.ticks(self.burst),
            "an allowed charge stays within the burst"
        );

        let (value, backlog) =
            if fits { (narrow_value(charged, now), charged) } else { (value, backlog) };
        NarrowCharge { value, fill: Fill::Bucket { backlog: backlog.into() }, fits }
    }

    /// Whether more than half of the burst is used.
    #[inline]
    pub(crate) fn is_over_half(&self, backlog: u128) -> bool {
        backlog > self.ticks(self.burst / 2)
    }

    #[inline]
    pub(crate) const fn is_narrow(&self) -> bool {
        self.narrow_span != 0
    }

    #[inline]
    pub(super) fn fill_narrow(&self, value: u64, now: Now) -> Fill {
        let backlog = if value == 0 { 0 } else { backlog_narrow(value, now.time) };
        self.rescaled(backlog.into(), NARROW_TICKS)
    }

    pub(super) fn fill_wide(&self, cell: Cell, now: Now) -> Fill {
        let [tat_ns, tat_ns_high, tat_ticks, ticks_per_ns] = cell;
        let tat_ns = (u128::from(tat_ns_high) << 64) | u128::from(tat_ns);
        let ahead_ns = tat_ns.saturating_sub(u128::from(now.time.as_nanos()));
        if ahead_ns == 0 {
            // The bucket is full, or will be within this nanosecond.
            let ticks = if tat_ns < u128::from(now.time.as_nanos()) { 0 } else { tat_ticks };
            return self.rescaled(u128::from(ticks), ticks_per_ns);
        }
        self.rescaled(ahead_ns * u128::from(ticks_per_ns) + u128::from(tat_ticks), ticks_per_ns)
    }

    /// Converts a backlog measured at `ticks_per_ns` to this bucket's ticks, after a change of
    /// quota. Preserves the TAT, rounded up to a tick.
    #[inline]
    fn rescaled(&self, backlog: u128, ticks_per_ns: u64) -> Fill {
        if ticks_per_ns == self.ticks_per_ns {
            return Fill::Bucket { backlog };
        }
        Fill::Bucket { backlog: scaled(backlog, ticks_per_ns, self.ticks_per_ns) }
    }

    #[inline]
    pub(super) fn narrow(&self, backlog: u128, now: Now) -> Option<u64> {
        let nanos = now.time.as_nanos();
        let backlog_max = if nanos < NARROW_PAST.get() {
            VALUE_MASK - nanos * NARROW_TICKS
        } else {
            NARROW_BACKLOG_MAX
        };
        let fits = self.is_narrow() && backlog <= backlog_max.into();
        fits.then(|| narrow_value(backlog as u64, now))
    }

    /// Encodes a backlog as `[TAT in ns (low), TAT in ns (high), remaining ticks, ticks per ns]`.
    pub(super) fn wide(&self, backlog: u128, now: Now) -> Cell {
        let ticks_per_ns = u128::from(self.ticks_per_ns);
        let tat_ns = u128::from(now.time.as_nanos()) + backlog / ticks_per_ns;
        let tat_ticks = (backlog % ticks_per_ns) as u64;
        [tat_ns as u64, (tat_ns >> 64) as u64, tat_ticks, self.ticks_per_ns]
    }

    #[inline]
    pub(super) fn ticks(&self, cost: u64) -> u128 {
        u128::from(self.emission) * u128::from(cost)
    }

    #[inline]
    pub(super) fn fits(&self, backlog: u128, cost: u64) -> bool {
        cost <= self.burst && backlog <= self.ticks(self.burst - cost)
    }

    #[inline(always)]
    pub(super) fn remaining(&self, backlog: u128) -> u64 {
        if let Ok(backlog) = u64::try_from(backlog)
            && self.is_narrow()
        {
            return self.narrow_span.saturating_sub(backlog) / self.emission;
        }
        let free = self.ticks(self.burst).saturating_sub(backlog);
        // The quotient is at most `burst`, so the cast cannot truncate.
        match u64::try_from(free) {
            Ok(free) => free / self.emission,
            Err(_) => (free / u128::from(self.emission)) as u64,
        }
    }

    /// Returns the numbers of a narrow bucket that is neither full nor in debt, in 64-bit arithmetic.
    #[inline(always)]
    pub(super) fn narrow_numbers(&self, backlog: u128) -> Option<Numbers> {
        if backlog.wrapping_sub(1) >= u128::from(self.narrow_span) {
            return None;
        }
        let backlog = backlog as u64;
        let free = self.narrow_span - backlog;
        let nanos = |ticks: u64| Nanos::new((ticks - 1) / NARROW_TICKS + 1);
        Some(Numbers {
            limit: self.burst,
            remaining: free / self.emission,
            next_unit: NextUnit::After(nanos(self.emission - free % self.emission)),
            refilled_after: Some(nanos(backlog)),
        })
    }

    /// Adds `cost`, but no further than an empty bucket.
    pub(super) fn saturated(&self, backlog: u128, cost: u64) -> u128 {
        let empty = self.ticks(self.burst);
        backlog.max(backlog.saturating_add(self.ticks(cost)).min(empty))
    }

    /// Adds `units`, but no further than `DEBT_FACTOR` times the burst.
    pub(super) fn with_debt(&self, backlog: u128, units: u64) -> u128 {
        let deepest = self.ticks(self.burst) * u128::from(super::DEBT_FACTOR);
        backlog.max(backlog.saturating_add(self.ticks(units)).min(deepest))
    }

    pub(super) fn refilled(&self, backlog: u128, age: Nanos) -> u128 {
        backlog.saturating_sub(u128::from(age.get()) * u128::from(self.ticks_per_ns))
    }

    /// Charges `cost` as if the request arrived after `delay`.
    pub(super) fn charged_after(&self, backlog: u128, cost: u64, delay: Nanos) -> u128 {
        backlog.max(u128::from(delay.get()) * u128::from(self.ticks_per_ns)) + self.ticks(cost)
    }

    pub(super) fn overrun(&self, backlog: u128, units: u64) -> u128 {
        backlog.max(backlog.saturating_add(self.ticks(units)).min(BACKLOG_MAX))
    }

    /// Returns the ticks of a charge of `units` that certainly still count after `age`. Assumes the
    /// worst case, that all refill since then went to this charge.
    pub(super) fn unrefilled_ticks(&self, units: u64, age: Nanos) -> u128 {
        self.refilled(self.ticks(units), age)
    }

    #[inline]
    pub(crate) fn fits_after(&self, backlog: u128, cost: u64) -> Nanos {
        let allowed = self.ticks(self.burst.saturating_sub(cost));
        self.nanos_ceil(backlog.saturating_sub(allowed))
    }

    /// `remaining` must be the result of [`Self::remaining`].
    #[inline]
    pub(super) fn next_unit_after(&self, backlog: u128, remaining: u64) -> NextUnit {
        if remaining < self.burst {
            NextUnit::After(self.fits_after(backlog, remaining + 1))
        } else {
            NextUnit::All
        }
    }

    #[inline]
    pub(super) fn refilled_after(&self, backlog: u128) -> Nanos {
        self.nanos_ceil(backlog)
    }

    #[inline(always)]
    fn nanos_ceil(&self, ticks: u128) -> Nanos {
        let nanos = match u64::try_from(ticks) {
            Ok(ticks) => ticks.div_ceil(self.ticks_per_ns),
            Err(_) => {
                let nanos = ticks.div_ceil(u128::from(self.ticks_per_ns));
                u64::try_from(nanos).unwrap_or(u64::MAX)
            }
        };
        debug_assert!(
            nanos == u64::MAX || u128::from(nanos) * u128::from(self.ticks_per_ns) >= ticks,
            "a wait is never too short"
        );
        Nanos::new(nanos)
    }

    #[inline]
    pub(crate) fn narrow_is_fresh(value: u64, now: Now) -> bool {
        backlog_narrow(value, now.time) == 0
    }

    /// Whether a narrow counter is full at an arbitrary `time`. The value must be readable at
    /// `horizon`.
    #[inline]
    pub(crate) fn narrow_is_refilled(value: u64, horizon: Timestamp, time: Timestamp) -> bool {
        let earliest = horizon.as_nanos().saturating_sub(NARROW_PAST.get());
        let after_earliest = value.wrapping_sub(earliest.wrapping_mul(NARROW_TICKS)) & VALUE_MASK;
        let passed = time.as_nanos().checked_sub(earliest);
        passed.is_some_and(|passed| after_earliest <= passed.saturating_mul(NARROW_TICKS))
    }

    pub(crate) fn wide_is_fresh(cell: Cell, now: Now) -> bool {
        let [tat_ns, tat_ns_high, tat_ticks, _] = cell;
        (tat_ns_high, tat_ns, tat_ticks) <= (0, now.time.as_nanos(), 0)
    }
}

/// Returns the backlog of a nonzero narrow value.
#[inline]
fn backlog_narrow(value: u64, time: Timestamp) -> u64 {
    let ahead = value.wrapping_sub(time.as_nanos().wrapping_mul(NARROW_TICKS)) & VALUE_MASK;
    let past = time.as_nanos().min(NARROW_PAST.get()) * NARROW_TICKS;
    // The highest values denote a TAT in the past.
    if ahead + past > VALUE_MASK { 0 } else { ahead }
}

#[inline]
fn narrow_value(backlog: u64, now: Now) -> u64 {
    let tat = now.time.as_nanos().wrapping_mul(NARROW_TICKS).wrapping_add(backlog);
    // 0 is reserved for a fresh counter, so once in 8 years a bucket may refill one tick late.
    (tat & VALUE_MASK).max(1)
}

/// Returns `backlog * to / from`, rounded up and capped at `BACKLOG_MAX`.
#[cold]
fn scaled(backlog: u128, from: u64, to: u64) -> u128 {
    let from = u128::from(from);
    let to = u128::from(to);
    let whole = backlog / from;
    let part = backlog % from;
    // The cap is at least 10^12 years away, so it is unobservable.
    whole.saturating_mul(to).saturating_add((part * to).div_ceil(from)).min(BACKLOG_MAX)
}

pub const fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}
