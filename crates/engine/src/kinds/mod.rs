//! The arithmetic of each kind of limit, as pure functions.
//!
//! A [`Quota`] holds a limit's parameters, and travels with each charge. A [`Fill`] is a counter's
//! usage at one instant, independent of how the counter is stored. A decision decodes the counter
//! into a fill, tests and charges the fill, and encodes the result.
//!
//! # Narrow and wide
//!
//! A *narrow* counter is a value of [`VALUE_BITS`] bits. It shares the slot's atomic word with the
//! table's flags, so one compare-and-swap updates it. Any other counter is *wide*, and is stored
//! outside the slot: as a [`Cell`], a [`Ring`] of sub-windows, or a heap of permits.
//!
//! No value is rounded or clamped to fit the narrow form. All arithmetic is on integers, and a rate
//! is the exact ratio of units to window.
//!
//! # Fresh counters
//!
//! A counter is *fresh* if none of its charges count any more. A fresh counter is equivalent to a
//! missing one, so it can be reclaimed.
//!
//! # Debt
//!
//! *Debt* is usage beyond a quota or balance. It results from an *overrun*: a cost that has already
//! been incurred, and so cannot be denied.

mod amendments;
mod bucket;
mod calendar;
mod cap;
mod concurrent;
mod fixed;
mod generation;
mod level;
mod numbers;
pub mod quota;
mod remaining;
mod sliding;

pub(crate) use bucket::NARROW_PAST;
pub use bucket::{Bucket, gcd};
pub use calendar::{Boundaries, Calendar, Period};
pub use cap::Cap;
pub use concurrent::Concurrent;
pub use fixed::Fixed;
pub(crate) use generation::Generation;
pub use level::Level;
pub use numbers::{NextUnit, Numbers};
pub(crate) use remaining::FractionLeft;
pub use sliding::{PackedRing, Ring, SUB_WINDOWS, Sliding};

use quota::Quota;

use super::time::{Nanos, Now};

/// The width of a narrow value. The table uses the other bits of the state word.
pub const VALUE_BITS: u32 = 61;

/// The shortest window, lease or lockout.
pub const WINDOW_MIN: Nanos = Nanos::new(1_000_000);

/// The number of units of a quota that counts usage but never denies.
pub const UNLIMITED: u64 = u64::MAX;

/// The usage at which an overrun saturates: 128 times the largest quota.
pub(crate) const USED_MAX: u64 = 1 << 60;

/// An amendment can raise usage to at most this multiple of the quota. Only an overrun, a late
/// charge or setting a level can exceed that.
pub(crate) const DEBT_FACTOR: u64 = 2;

/// Returns `None` for [`UNLIMITED`].
pub fn finite(units: u64) -> Option<u64> {
    (units != UNLIMITED).then_some(units)
}

/// The wide form of a counter. Each kind defines the meaning of the words.
pub type Cell = [u64; 4];

/// A counter's usage at one instant. Durations are relative to that instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Fill {
    Bucket {
        /// The time until the bucket is full, in the bucket's ticks.
        backlog: u128,
    },
    /// A fixed or calendar window.
    Window {
        used: u64,
        /// Identifies the window: its ordinal if clock-aligned, its start in nanoseconds of cluster
        /// time if opened by the first charge, or its start in Unix seconds for a calendar.
        opened: u64,
        /// 0 if the next charge opens the window.
        ends_after: Nanos,
    },
    /// A sliding window, read for a particular cost.
    Sliding {
        used: u64,
        /// The time until that cost fits. 0 if it fits now, or never will.
        fits_after: Nanos,
        /// The time until one more unit is available. 0 if all are.
        next_unit_after: Nanos,
        refilled_after: Nanos,
    },
    Permits {
        used: u64,
        /// The time until the first permit expires, unless it is renewed.
        expires_after: Option<Nanos>,
    },
    Level {
        used: u64,
    },
    /// The quota has no counter.
    Stateless,
    /// A blocked quota whose block expires. The table never returns this variant; see
    /// [`timed_block`](crate::timed_block).
    Blocked {
        ends_after: Nanos,
    },
}

/// The storage that a quota's counter needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterStorage {
    /// A narrow value or a [`Cell`].
    Numbers,
    Ring,
    Permits,
    None,
}

/// The result of charging a narrow counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NarrowCharge {
    /// The value to store. Unchanged if the cost is 0 or does not fit.
    pub(crate) value: u64,
    pub(crate) fill: Fill,
    pub(crate) fits: bool,
}

/// The fields of [`Fill::Window`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WindowState {
    used: u64,
    opened: u64,
    ends_after: Nanos,
}

impl WindowState {
    #[inline]
    fn fill(self) -> Fill {
        let Self { used, opened, ends_after } = self;
        Fill::Window { used, opened, ends_after }
    }

    /// Charges `cost` if it fits within `units`. `value` is the window's narrow form, and `narrow`
    /// encodes `(used, opened)`. Returns `None` if the result needs the wide form.
    #[inline(always)]
    fn charge(
        self,
        value: u64,
        cost: u64,
        units: u64,
        narrow: impl FnOnce(u64, u64) -> Option<u64>,
    ) -> Option<NarrowCharge> {
        let Some(used) = add_within_limit(self.used, cost, units) else {
            return Some(NarrowCharge { value, fill: self.fill(), fits: false });
        };

        let charged = narrow(used, self.opened)?;
        let value = if cost == 0 { value } else { charged };
        Some(NarrowCharge { value, fill: Self { used, ..self }.fill(), fits: true })
    }
}

const MISMATCH: &str = "a fill of another kind than its quota";

/// Returns the new usage, or `None` if it would exceed `units`.
#[inline]
fn add_within_limit(used: u64, cost: u64, units: u64) -> Option<u64> {
    let used_after = used.saturating_add(cost);
    (units == UNLIMITED || used_after <= units).then_some(used_after)
}

impl Quota {
    #[inline]
    pub const fn storage(&self) -> CounterStorage {
        match self {
            Self::Bucket(_) | Self::Fixed(_) | Self::Calendar(_) | Self::Level(_) => {
                CounterStorage::Numbers
            }
            Self::Sliding(_) => CounterStorage::Ring,
            Self::Concurrent(_) => CounterStorage::Permits,
            Self::Cap(_) | Self::Prepaid(_) | Self::Unlimited(_) | Self::Blocked(_) => {
                CounterStorage::None
            }
        }
    }

    /// Whether the quota's counters are rings or cells from their first charge on.
    #[inline]
    pub(crate) fn is_wide(&self) -> bool {
        // Three tests are cheaper than a jump table.
        if let Self::Bucket(bucket) = self {
            !bucket.is_narrow()
        } else if let Self::Calendar(calendar) = self {
            !calendar.is_narrow()
        } else {
            matches!(self, Self::Sliding(_)) || self.is_wide_fixed()
        }
    }

    #[inline(never)]
    fn is_wide_fixed(&self) -> bool {
        matches!(self, Self::Fixed(fixed) if !fixed.is_narrow())
    }

    /// Decodes a narrow value. A value of 0 gives the fill of a fresh counter, for every kind.
    #[inline]
    pub(crate) fn fill_narrow(&self, value: u64, now: Now) -> Fill {
        match self {
            Self::Bucket(bucket) => bucket.fill_narrow(value, now),
            Self::Fixed(fixed) => fixed.window_narrow(value, now).fill(),
            Self::Calendar(calendar) => calendar.window_narrow(value, now).fill(),
            Self::Level(_) => Fill::Level { used: value },
            Self::Concurrent(_) => Fill::Permits { used: 0, expires_after: None },
            Self::Sliding(_) => Fill::EMPTY_SLIDING,
            Self::Cap(_) | Self::Prepaid(_) | Self::Unlimited(_) | Self::Blocked(_) => {
                Fill::Stateless
            }
        }
    }

    #[inline(always)]
    pub(crate) fn fill_wide(&self, cell: Cell, now: Now) -> Fill {
        match self {
            Self::Bucket(bucket) => bucket.fill_wide(cell, now),
            Self::Fixed(fixed) => fixed.fill_wide(cell, now),
            Self::Calendar(calendar) => calendar.fill_wide(cell, now),
            Self::Level(_) => Fill::Level { used: cell[0] },
            _ => unreachable!("only numbers are kept in a cell"),
        }
    }

    /// Encodes `fill` as a narrow value, or returns `None` if it needs the wide form.
    #[inline]
    pub(crate) fn narrow(&self, fill: Fill, now: Now) -> Option<u64> {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => bucket.narrow(backlog, now),
            (Self::Fixed(fixed), Fill::Window { used, opened, .. }) => fixed.narrow(used, opened),
            (Self::Calendar(calendar), Fill::Window { used, opened, .. }) => {
                calendar.narrow(used, opened)
            }
            (Self::Level(_), Fill::Level { used }) => (used < 1 << VALUE_BITS).then_some(used),
            _ => unreachable!("{MISMATCH}"),
        }
    }

    #[inline]
    pub(crate) fn wide(&self, fill: Fill, now: Now) -> Cell {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => bucket.wide(backlog, now),
            (Self::Fixed(fixed), Fill::Window { used, opened, .. }) => fixed.wide(used, opened),
            (Self::Calendar(calendar), Fill::Window { used, opened, .. }) => {
                calendar.wide(used, opened)
            }
            (Self::Level(_), Fill::Level { used }) => [used, 0, 0, 0],
            _ => unreachable!("{MISMATCH}"),
        }
    }

    #[inline(always)]
    pub(crate) fn fits(&self, fill: Fill, cost: u64) -> bool {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => bucket.fits(backlog, cost),
            (Self::Concurrent(concurrent), Fill::Permits { used, .. }) => {
                concurrent.fits(used, cost)
            }
            (Self::Level(level), Fill::Level { used }) => level.fits(used, cost),
            (Self::Cap(cap), _) => cost <= cap.units(),
            (Self::Prepaid(_), _) => cost <= self.remaining(fill),
            (Self::Unlimited(_), _) => true,
            (Self::Blocked(_), _) => cost == 0,
            (_, Fill::Window { used, .. } | Fill::Sliding { used, .. }) => {
                let units = self.limit();
                units == UNLIMITED || used.saturating_add(cost) <= units
            }
            _ => unreachable!("{MISMATCH}"),
        }
    }

    /// Decides a charge on an existing narrow counter. Returns `None` if the result has no narrow
    /// form.
    ///
    /// Equivalent to `fill_narrow`, `fits`, `charged` and `narrow` in sequence, but dispatches on
    /// the kind only once.
    #[inline(always)]
    pub(crate) fn charge_narrow(&self, value: u64, cost: u64, now: Now) -> Option<NarrowCharge> {
        match self {
            Self::Bucket(bucket) if !bucket.is_narrow() => None,
            Self::Bucket(bucket) if (1..=bucket.burst()).contains(&cost) => {
                Some(bucket.charge_narrow(value, cost, now))
            }
            Self::Bucket(bucket) => {
                let fill = bucket.fill_narrow(value, now);
                let fits = self.fits(fill, cost);
                Some(NarrowCharge { value, fill, fits })
            }
            Self::Fixed(fixed) => fixed.charge_narrow(value, cost, now),
            Self::Calendar(calendar) => match calendar.add_narrow(value, cost, now) {
                None => calendar.charge_narrow(value, cost, now),
                added => added,
            },
            Self::Level(level) => {
                let fits = level.fits(value, cost);
                let more = if fits { cost } else { 0 };
                let value = value.checked_add(more).filter(|used| *used < 1 << VALUE_BITS)?;
                debug_assert!(more == 0 || value <= level.units(), "no charge exceeds a level");
                Some(NarrowCharge { value, fill: Fill::Level { used: value }, fits })
            }
            Self::Sliding(_)
            | Self::Concurrent(_)
            | Self::Cap(_)
            | Self::Prepaid(_)
            | Self::Unlimited(_)
            | Self::Blocked(_) => None,
        }
    }

    /// Returns `fill` with `cost` added, without checking that the cost fits.
    #[inline]
    pub fn charged(&self, fill: Fill, cost: u64) -> Fill {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Fill::Bucket { backlog: backlog + bucket.ticks(cost) }
            }
            _ => self.map_used(fill, |used| used.saturating_add(cost)),
        }
    }

    /// Charges a request that starts after `delay`. A bucket counts the charge from that start, and
    /// other kinds count it from now.
    pub(crate) fn charged_after(&self, fill: Fill, cost: u64, delay: Nanos) -> Fill {
        match (self, fill) {
            // If this bucket caused the delay, its backlog gives the start more exactly than
            // `delay`, which is rounded to nanoseconds.
            (Self::Bucket(bucket), Fill::Bucket { backlog })
                if delay > bucket.fits_after(backlog, cost) =>
            {
                Fill::Bucket { backlog: bucket.charged_after(backlog, cost, delay) }
            }
            _ => self.charged(fill, cost),
        }
    }

    /// Charges as much of `cost` as fits, as `charge = "always"` does for a denied request. Never
    /// creates or reduces debt.
    pub(crate) fn saturated(&self, fill: Fill, cost: u64) -> Fill {
        let limit = self.limit();
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Fill::Bucket { backlog: bucket.saturated(backlog, cost) }
            }
            _ => self.map_used(fill, |used| used.max(used.saturating_add(cost).min(limit))),
        }
    }

    /// Returns `fill` as if `units` had been charged at `now`, whether or not they fit.
    #[inline]
    pub fn with_units(&self, fill: Fill, units: u64, now: Now) -> Fill {
        if units == 0 {
            return fill;
        }
        match (self, fill) {
            (Self::Sliding(sliding), Fill::Sliding { used, fits_after, next_unit_after, .. }) => {
                let refilled_after = sliding.charge_lifetime(now.time);
                let next_unit_after = if used == 0 { refilled_after } else { next_unit_after };
                Fill::Sliding {
                    used: used.saturating_add(units),
                    fits_after,
                    next_unit_after,
                    refilled_after,
                }
            }
            _ => self.overrun(fill, units),
        }
    }

    /// Updates a fill that was read `age` ago, within the same window. Units that have since left a
    /// sliding window still count in the result.
    #[inline]
    pub(crate) fn aged(&self, fill: Fill, age: Nanos) -> Fill {
        let shortened = |span: Nanos| Nanos::new(span.get().saturating_sub(age.get()));
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Fill::Bucket { backlog: bucket.refilled(backlog, age) }
            }
            (_, Fill::Window { used, opened, ends_after }) => {
                Fill::Window { used, opened, ends_after: shortened(ends_after) }
            }
            (_, Fill::Sliding { used, fits_after, next_unit_after, refilled_after }) => {
                Fill::Sliding {
                    used,
                    fits_after: shortened(fits_after),
                    next_unit_after: shortened(next_unit_after),
                    refilled_after: shortened(refilled_after),
                }
            }
            _ => fill,
        }
    }

    /// Changes the usage of a window or level. The first unit opens an unopened window.
    fn map_used(&self, fill: Fill, change: impl FnOnce(u64) -> u64) -> Fill {
        match fill {
            Fill::Window { used, opened, ends_after } => {
                let ends_after = match self {
                    Self::Fixed(fixed) if used == 0 => fixed.ends_after_charge(ends_after),
                    _ => ends_after,
                };
                Fill::Window { used: change(used), opened, ends_after }
            }
            Fill::Level { used } => Fill::Level { used: change(used) },
            _ => unreachable!("{MISMATCH}"),
        }
    }
}

impl Fill {
    pub(crate) const EMPTY_SLIDING: Self = Self::Sliding {
        used: 0,
        fits_after: Nanos::ZERO,
        next_unit_after: Nanos::ZERO,
        refilled_after: Nanos::ZERO,
    };

    /// Whether the fill equals that of a counter that was never charged.
    #[inline]
    pub fn is_fresh(self) -> bool {
        match self {
            Self::Bucket { backlog } => backlog == 0,
            Self::Window { used, .. } | Self::Sliding { used, .. } | Self::Level { used } => {
                used == 0
            }
            Self::Permits { used, .. } => used == 0,
            Self::Stateless | Self::Blocked { .. } => true,
        }
    }

    /// Returns the units used, or `None` for a bucket or a quota without a counter.
    pub fn used(self) -> Option<u64> {
        match self {
            Self::Window { used, .. } | Self::Sliding { used, .. } | Self::Level { used } => {
                Some(used)
            }
            Self::Permits { used, .. } => Some(used),
            Self::Bucket { .. } | Self::Stateless | Self::Blocked { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::quota::Align;
    use crate::time::{Timestamp, UtcTime};

    const MINUTE: u64 = 60;
    const DAY: u32 = 86_400;

    fn quotas() -> impl Strategy<Value = Quota> {
        let units = || prop_oneof![1..20_u64, Just(UNLIMITED), Just(1 << 53)];
        let window = || (1..3 * MINUTE).prop_map(Nanos::from_secs);
        let day = |units| {
            let opens_at = 19_000 * DAY;
            let (ends_at, next_ends_at) = (opens_at + DAY, opens_at + 2 * DAY);
            Quota::calendar(units, Period::Day, Boundaries { opens_at, ends_at, next_ends_at })
        };
        prop_oneof![
            (1..20_u64, window(), 1..20_u64).prop_map(|(n, window, b)| Quota::bucket(n, window, b)),
            (units(), window(), prop::sample::select(vec![Align::Clock, Align::First]))
                .prop_map(|(units, window, align)| Quota::fixed(units, window, align)),
            units().prop_map(day),
            units().prop_map(Quota::level),
        ]
        .prop_map(|quota| quota.expect("a quota"))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        /// The fast function gives the same result as its steps.
        #[test]
        fn charge_narrow_equals_its_steps(
            quota in quotas(),
            charges in prop::collection::vec((0..25_u64, 0..20_u64, any::<bool>()), 1..20),
        ) {
            let (mut value, mut seconds) = (0, 1_000_u64);
            for (cost, after, made) in charges {
                seconds += after;
                let utc = u64::from(19_000 * DAY + DAY - 1_100) + seconds;
                let now = Now::new(Timestamp::from_nanos(seconds * 1_000_000_000 + after), UtcTime::from_nanos(utc * 1_000_000_000 + after));
                let stands = quota.fill_narrow(value, now);
                let fits = quota.fits(stands, cost);
                let charged = quota.charged(stands, cost);
                let steps = match quota.narrow(charged, now) {
                    _ if !fits || cost == 0 => Some(NarrowCharge { value, fill: stands, fits }),
                    to => to.map(|value| NarrowCharge { value, fill: charged, fits }),
                };
                let Some(at_once) = quota.charge_narrow(value, cost, now) else {
                    let is_wide = quota.narrow(stands, now).is_none();
                    prop_assert!(is_wide || steps.is_none(), "no answer, expected {steps:?}");
                    continue;
                };
                prop_assert_eq!(Some(at_once), steps);
                if made {
                    value = at_once.value;
                }
            }
        }
    }
}
