//! Token bucket as GCRA. The counter stores the *theoretical arrival time* (TAT): the time at which
//! the bucket is *refilled*, which means that all of its units are back. See ITU-T I.371 (virtual
//! scheduling). The emission interval is an exact ratio here.
//!
//! One unit takes `emission / ticks_per_ns` nanoseconds to come back. Time is counted in *ticks* of
//! `1 / ticks_per_ns` ns, so that one unit is a whole number of ticks and nothing is rounded. The
//! *backlog* is the number of ticks from now until the TAT.
//!
//! A [narrow] value is the TAT modulo 2^61 ticks, which is 8.1 years. It stands for the one TAT
//! that is at most [`NARROW_PAST`] ago. So in the first seven years it is simply the TAT.
//!
//! For example, at 10 units a second with a burst of 5, a unit comes back in 100 ms. A charge of 3
//! on a refilled bucket puts the TAT 300 ms ahead. Another 3 would put it 600 ms ahead, more than
//! the burst's 500 ms, so they fit only 100 ms later. The table's *horizon* (`table/maintenance.rs`)
//! keeps narrow values readable.
//!
//! See also [debt] and [fresh counters].
//!
//! [narrow]: crate::kinds#narrow-and-wide
//! [debt]: crate::kinds#debt
//! [fresh counters]: crate::kinds#fresh-counters

use crate::time::{Nanos, Now, Timestamp};

use super::{Cell, Fill, Generation, NarrowCharge, VALUE_BITS, WINDOW_MIN};

/// Ticks in a nanosecond for all narrow buckets, whatever their rate. So the sweep can tell when
/// one is refilled without knowing its quota.
///
/// With nine, all rates are exact whose interval is a whole number of ninths of a nanosecond. That
/// is nearly every rate that people write. A window in nanoseconds has so many factors of 2 and 5
/// that only factors of 3 can be missing. So 60 a minute, 90 a second and 450 an hour fit; 7 a
/// second needs the wide form.
pub(super) const NARROW_TICKS: u64 = 9;

const YEAR: u64 = 365 * 86_400 * 1_000_000_000;

/// The longest time that a narrow bucket may have been refilled when it is read. The table's
/// horizon ensures this.
pub(crate) const NARROW_PAST: Nanos = Nanos::new(7 * YEAR);

/// The most ticks of a narrow backlog once values wrap around. Up to the modulus, 44 days are left
/// for a thread that reads the value at an earlier time.
const NARROW_BACKLOG_MAX: u64 = YEAR * NARROW_TICKS;

const VALUE_MASK: u64 = (1 << VALUE_BITS) - 1;

/// The most ticks of a whole refill for a narrow bucket: about 100 days. Debt may double it.
const NARROW_SPAN_MAX: u64 = 100 * 86_400 * 1_000_000_000 * NARROW_TICKS;

/// The most ticks that a counter stores.
const BACKLOG_MAX: u128 = 1 << 120;

const _: () = assert!(NARROW_PAST.get() * NARROW_TICKS + NARROW_BACKLOG_MAX < VALUE_MASK);
const _: () = assert!(2 * NARROW_SPAN_MAX < NARROW_BACKLOG_MAX);

/// The quota of a token bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// Ticks until one unit is back.
    emission: u64,
    /// Ticks in a nanosecond: [`NARROW_TICKS`] if that is exact, otherwise the denominator of the
    /// exact ratio.
    ticks_per_ns: u64,
    /// The units of the refilled bucket.
    burst: u64,
    /// Ticks of a whole refill if the bucket is narrow, otherwise zero.
    narrow_span: u64,
    /// The generation in its two forms, as a hash and as a rate.
    hash: Generation,
    rate: Generation,
}

impl Bucket {
    /// The numbers are in the ranges that `Quota::bucket` checks.
    pub(crate) fn new(units: u64, window: Nanos, burst: u64) -> Self {
        let divisor = gcd(units, window.get());
        let emission = window.get() / divisor;
        let ticks_per_ns = units / divisor;
        let hash = Generation::hash(emission, ticks_per_ns, burst);

        if NARROW_TICKS.is_multiple_of(ticks_per_ns) {
            // This does not overflow: the factor is at most nine, and a window is below 2^55 ns.
            let emission = emission * (NARROW_TICKS / ticks_per_ns);
            let span = u128::from(emission) * u128::from(burst);
            let narrow_span = if span <= u128::from(NARROW_SPAN_MAX) { span as u64 } else { 0 };
            let rate = Generation::rate(emission, true);
            return Self { emission, ticks_per_ns: NARROW_TICKS, burst, narrow_span, hash, rate };
        }

        let rate = Generation::rate(emission, false);
        Self { emission, ticks_per_ns, burst, narrow_span: 0, hash, rate }
    }

    /// A bucket of one unit, with the rate by which a counter was last charged. `cell` is the
    /// counter if it is wide. `None`: its generation does not tell.
    pub(crate) fn from_counter(rate: Generation, cell: Option<Cell>) -> Option<Self> {
        let emission = rate.emission()?;
        let ticks_per_ns = Self::ticks_per_ns_of(cell);
        let narrow_span = if cell.is_none() { emission } else { 0 };
        Some(Self { emission, ticks_per_ns, burst: 1, narrow_span, hash: rate, rate })
    }

    fn ticks_per_ns_of(cell: Option<Cell>) -> u64 {
        cell.map_or(NARROW_TICKS, |[.., ticks_per_ns]| ticks_per_ns)
    }

    /// Whether a counter, which is narrow or in this cell, is written in this bucket's ticks.
    pub(crate) fn has_same_ticks(&self, cell: Option<Cell>) -> bool {
        self.ticks_per_ns == Self::ticks_per_ns_of(cell)
    }

    /// The bucket's generation, as a rate if `as_rate`, and otherwise as a hash (`generation.rs`).
    #[inline]
    pub(crate) const fn generation(&self, as_rate: bool) -> Generation {
        if as_rate { self.rate } else { self.hash }
    }

    /// Converts a backlog of the bucket `past` so that it stands for the same units here, rounded
    /// up to a tick.
    pub(crate) fn convert_keeping_units(&self, past: &Self, backlog: u128) -> u128 {
        scaled(backlog, past.emission, self.emission)
    }

    /// A backlog that another quota has left, cut to one whole refill. It is in this bucket's
    /// ticks.
    pub(crate) fn convert_keeping_time(&self, backlog: u128) -> u128 {
        backlog.min(self.ticks(self.burst))
    }

    /// The units of the refilled bucket.
    pub const fn burst(&self) -> u64 {
        self.burst
    }

    /// The time of a whole refill.
    #[inline]
    pub fn refill_time(&self) -> Nanos {
        self.refilled_after(self.ticks(self.burst))
    }

    /// Units, and the window in which they come back. The rate is the given one, in the smallest
    /// numbers that a quota may have.
    pub fn rate(&self) -> (u64, Nanos) {
        let divisor = gcd(self.ticks_per_ns, self.emission);
        let units = self.ticks_per_ns / divisor;
        let window = self.emission / divisor;
        // The configured rate is a multiple of the reduced one. So the smallest multiple with a
        // valid window has no larger numbers than that.
        let times = WINDOW_MIN.get().div_ceil(window);
        (units * times, Nanos::new(window * times))
    }

    /// Decides one charge on a narrow counter. This is the fast version of `Quota::fits` and
    /// `Quota::charged`, with the same result. The bucket must be narrow, and `cost` at most
    /// `burst`.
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

    /// Whether this backlog is more than half of the burst.
    #[inline]
    pub(crate) fn is_over_half(&self, backlog: u128) -> bool {
        backlog > self.ticks(self.burst / 2)
    }

    /// Whether every state of this bucket fits the narrow form.
    #[inline]
    pub(crate) const fn is_narrow(&self) -> bool {
        self.narrow_span != 0
    }

    /// The fill of a narrow counter. A `value` of 0 is a fresh one.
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
            // The bucket is refilled, or will be within this nanosecond.
            let ticks = if tat_ns < u128::from(now.time.as_nanos()) { 0 } else { tat_ticks };
            return self.rescaled(u128::from(ticks), ticks_per_ns);
        }
        self.rescaled(ahead_ns * u128::from(ticks_per_ns) + u128::from(tat_ticks), ticks_per_ns)
    }

    /// Converts a backlog from other ticks, after a change of quota. The bucket is refilled at the
    /// same time as before, rounded up to one of its own ticks.
    #[inline]
    fn rescaled(&self, backlog: u128, ticks_per_ns: u64) -> Fill {
        if ticks_per_ns == self.ticks_per_ns {
            return Fill::Bucket { backlog };
        }
        Fill::Bucket { backlog: scaled(backlog, ticks_per_ns, self.ticks_per_ns) }
    }

    /// The narrow value of a backlog. `None`: only the wide form can hold it.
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

    /// The wide form of a backlog: the TAT's whole nanoseconds (low and high word), its remaining
    /// ticks, and the ticks in a nanosecond.
    pub(super) fn wide(&self, backlog: u128, now: Now) -> Cell {
        let ticks_per_ns = u128::from(self.ticks_per_ns);
        let tat_ns = u128::from(now.time.as_nanos()) + backlog / ticks_per_ns;
        let tat_ticks = (backlog % ticks_per_ns) as u64;
        [tat_ns as u64, (tat_ns >> 64) as u64, tat_ticks, self.ticks_per_ns]
    }

    /// Ticks until `cost` units are back.
    #[inline]
    pub(super) fn ticks(&self, cost: u64) -> u128 {
        u128::from(self.emission) * u128::from(cost)
    }

    #[inline]
    pub(super) fn fits(&self, backlog: u128, cost: u64) -> bool {
        cost <= self.burst && backlog <= self.ticks(self.burst - cost)
    }

    pub(super) fn remaining(&self, backlog: u128) -> u64 {
        let free = self.ticks(self.burst).saturating_sub(backlog);
        // The result is at most `burst`, so no bit is lost.
        match u64::try_from(free) {
            Ok(free) => free / self.emission,
            Err(_) => (free / u128::from(self.emission)) as u64,
        }
    }

    /// The backlog after a charge that stops when the bucket is empty.
    pub(super) fn saturated(&self, backlog: u128, cost: u64) -> u128 {
        let empty = self.ticks(self.burst);
        backlog.max(backlog.saturating_add(self.ticks(cost)).min(empty))
    }

    /// The backlog after units were added that nobody could refuse. Debt is at most one burst.
    pub(super) fn with_debt(&self, backlog: u128, units: u64) -> u128 {
        let deepest = self.ticks(self.burst) * u128::from(super::DEBT_FACTOR);
        backlog.max(backlog.saturating_add(self.ticks(units)).min(deepest))
    }

    /// The backlog after `age` without a charge.
    pub(super) fn refilled(&self, backlog: u128, age: Nanos) -> u128 {
        backlog.saturating_sub(u128::from(age.get()) * u128::from(self.ticks_per_ns))
    }

    /// The backlog after a charge that counts from `delay` on.
    pub(super) fn charged_after(&self, backlog: u128, cost: u64, delay: Nanos) -> u128 {
        backlog.max(u128::from(delay.get()) * u128::from(self.ticks_per_ns)) + self.ticks(cost)
    }

    /// The backlog after an [overrun](crate::kinds#debt).
    pub(super) fn overrun(&self, backlog: u128, units: u64) -> u128 {
        backlog.max(backlog.saturating_add(self.ticks(units)).min(BACKLOG_MAX))
    }

    /// The ticks of a charge that count for certain after `age`. At worst, all that the bucket has
    /// refilled since belonged to this charge.
    pub(super) fn unrefilled_ticks(&self, units: u64, age: Nanos) -> u128 {
        self.refilled(self.ticks(units), age)
    }

    pub(crate) fn fits_after(&self, backlog: u128, cost: u64) -> Nanos {
        let allowed = self.ticks(self.burst.saturating_sub(cost));
        self.nanos_ceil(backlog.saturating_sub(allowed))
    }

    /// How long until one more unit fits. `None`: the bucket is refilled.
    pub(super) fn next_unit_after(&self, backlog: u128) -> Option<Nanos> {
        let remaining = self.remaining(backlog);
        (remaining < self.burst).then(|| self.fits_after(backlog, remaining + 1))
    }

    pub(super) fn refilled_after(&self, backlog: u128) -> Nanos {
        self.nanos_ceil(backlog)
    }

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

    /// Whether a narrow counter is refilled at `now`, whatever its quota.
    #[inline]
    pub(crate) fn narrow_is_fresh(value: u64, now: Now) -> bool {
        backlog_narrow(value, now.time) == 0
    }

    /// Whether a narrow counter that can be read at `horizon` is refilled at `time`, which may be
    /// any time.
    #[inline]
    pub(crate) fn narrow_is_refilled(value: u64, horizon: Timestamp, time: Timestamp) -> bool {
        let earliest = horizon.as_nanos().saturating_sub(NARROW_PAST.get());
        let after_earliest = value.wrapping_sub(earliest.wrapping_mul(NARROW_TICKS)) & VALUE_MASK;
        let passed = time.as_nanos().checked_sub(earliest);
        passed.is_some_and(|passed| after_earliest <= passed.saturating_mul(NARROW_TICKS))
    }

    /// Whether a wide counter is refilled at `now`, whatever its quota.
    pub(crate) fn wide_is_fresh(cell: Cell, now: Now) -> bool {
        let [tat_ns, tat_ns_high, tat_ticks, _] = cell;
        (tat_ns_high, tat_ns, tat_ticks) <= (0, now.time.as_nanos(), 0)
    }
}

/// The ticks from `time` until a narrow counter is refilled. Its value is not 0.
#[inline]
fn backlog_narrow(value: u64, time: Timestamp) -> u64 {
    let ahead = value.wrapping_sub(time.as_nanos().wrapping_mul(NARROW_TICKS)) & VALUE_MASK;
    let past = time.as_nanos().min(NARROW_PAST.get()) * NARROW_TICKS;
    // The highest values stand for a TAT in the past, so the bucket is refilled.
    if ahead + past > VALUE_MASK { 0 } else { ahead }
}

/// The narrow value of a backlog. 0 stands for a fresh counter, so once in eight years a bucket may
/// be refilled one tick late.
#[inline]
fn narrow_value(backlog: u64, now: Now) -> u64 {
    let tat = now.time.as_nanos().wrapping_mul(NARROW_TICKS).wrapping_add(backlog);
    (tat & VALUE_MASK).max(1)
}

/// A backlog times `to / from`, rounded up.
#[cold]
fn scaled(backlog: u128, from: u64, to: u64) -> u128 {
    let from = u128::from(from);
    let to = u128::from(to);
    let whole = backlog / from;
    let part = backlog % from;
    // What does not fit is 10^12 years or more, which is later than any time to come.
    whole.saturating_mul(to).saturating_add((part * to).div_ceil(from)).min(BACKLOG_MAX)
}

/// The greatest common divisor.
pub const fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}
