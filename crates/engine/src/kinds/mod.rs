//! The arithmetic of each kind of limit, one file each: the [`Fill`] of a counter at some time,
//! whether a cost fits, and what the counter is afterwards. A [`Quota`] is any one of the kinds.
//!
//! # Narrow and wide
//!
//! A counter is stored in one of two forms. *Narrow*: a value of [`VALUE_BITS`] bits, which shares
//! the slot's atomic word with the table's flags. *Wide*: memory outside the slot, for what does
//! not fit exactly: a [`Cell`] of numbers, a ring of sub-windows, or a heap of permits. No number
//! is ever rounded or cut to fit.
//!
//! All arithmetic is on integers. A rate is the exact ratio of units to window, not a rounded
//! interval.
//!
//! # Fresh counters
//!
//! A counter is *fresh* if nothing that was charged on it counts any more. It then equals a missing
//! one.
//!
//! # Debt
//!
//! *Debt* is the units that were used beyond a quota or a balance. It comes from an *overrun*: a
//! cost that was used already, and so cannot be denied.

mod amendments;
mod bucket;
mod calendar;
mod cap;
mod concurrent;
mod fixed;
mod generation;
mod level;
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
pub(crate) use remaining::FractionLeft;
pub use remaining::NextUnit;
pub use sliding::{PackedRing, Ring, SUB_WINDOWS, Sliding};

use quota::Quota;

use super::time::{Nanos, Now};

/// Bits of a narrow value. The other three bits of the 64-bit word are the table's flags.
pub const VALUE_BITS: u32 = 61;

/// The shortest window.
pub const WINDOW_MIN: Nanos = Nanos::new(1_000_000);

/// The units of a limit that counts and never denies.
pub const UNLIMITED: u64 = u64::MAX;

/// An overrun takes no counter beyond this many units. That is 128 times the largest quota.
pub(crate) const USED_MAX: u64 = 1 << 60;

/// An amendment takes a counter to at most this many times its quota: the quota itself, and as much
/// again in debt. Only an overrun, a [late charge](crate::charge::Amend::Late), or setting a level
/// goes further.
pub(crate) const DEBT_FACTOR: u64 = 2;

/// A number of units as people and JSON read it: `None` if there is no limit.
pub fn finite(units: u64) -> Option<u64> {
    (units != UNLIMITED).then_some(units)
}

/// The wide form of a counter that is a few numbers. Each kind gives the four words its own
/// meaning.
pub type Cell = [u64; 4];

/// How much of a counter is used at one time, however it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fill {
    /// A bucket. It stores how far its theoretical arrival time is ahead of now, in ticks of its
    /// quota.
    Bucket {
        /// Ticks until the bucket is refilled. Zero: it is refilled.
        backlog: u128,
    },
    /// A fixed or calendar window.
    Window {
        /// Units charged in the window.
        used: u64,
        /// Which window: its number since the epoch, or the time at which it opened.
        opened: u64,
        /// Time until it ends. Zero if the next charge will open it.
        ends_after: Nanos,
    },
    /// A sliding window, as a check with a certain cost sees it.
    Sliding {
        /// Units that count now.
        used: u64,
        /// Time until this cost fits. Zero if it fits now, or never will.
        fits_after: Nanos,
        /// Time until one more unit fits. Zero if all units do.
        next_unit_after: Nanos,
        /// Time until nothing counts any more.
        refilled_after: Nanos,
    },
    /// Permits of a concurrency limit.
    Permits {
        /// Units in use.
        used: u64,
        /// Time until the first permit expires if nobody renews it.
        expires_after: Option<Nanos>,
    },
    /// A level.
    Level {
        /// Units used now.
        used: u64,
    },
    /// There is no counter: a cap, or a limit that allows or denies everything to this caller.
    Stateless,
}

/// What a quota needs to store for each counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterStorage {
    /// A few numbers, in a narrow value or a [`Cell`]. A [`Fill`] has all of them.
    Numbers,
    /// A [`Ring`].
    Ring,
    /// A heap of permits.
    Permits,
    /// Nothing: there is no counter.
    None,
}

/// A decided charge on a narrow counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NarrowCharge {
    /// The counter's value after the charge. Unchanged if the cost is zero or does not fit.
    pub(crate) value: u64,
    /// The fill of the counter then.
    pub(crate) fill: Fill,
    /// Whether the cost fits.
    pub(crate) fits: bool,
}

/// A fixed or calendar window at some time: the fields of [`Fill::Window`].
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

    /// Decides a charge of `cost` on a window of `units`. `value` is the window's narrow form.
    /// `narrow` makes the narrow form from the units used and the opening. `None`: the result has
    /// no narrow form.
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

/// The units used after a charge, if it fits.
#[inline]
fn add_within_limit(used: u64, cost: u64, units: u64) -> Option<u64> {
    let used_after = used.saturating_add(cost);
    (units == UNLIMITED || used_after <= units).then_some(used_after)
}

impl Quota {
    /// What counters of this quota store.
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

    /// Whether the counters of this quota are rings or cells from their first charge on.
    #[inline]
    pub(crate) fn is_wide(&self) -> bool {
        match self {
            Self::Bucket(bucket) => !bucket.is_narrow(),
            Self::Fixed(fixed) => !fixed.is_narrow(),
            Self::Calendar(calendar) => !calendar.is_narrow(),
            Self::Sliding(_) => true,
            _ => false,
        }
    }

    /// The fill of a narrow counter at `now`. A `value` of 0 is a fresh counter.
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

    /// The fill of a wide counter at `now`.
    pub(crate) fn fill_wide(&self, cell: Cell, now: Now) -> Fill {
        match self {
            Self::Bucket(bucket) => bucket.fill_wide(cell, now),
            Self::Fixed(fixed) => fixed.fill_wide(cell, now),
            Self::Calendar(calendar) => calendar.fill_wide(cell, now),
            Self::Level(_) => Fill::Level { used: cell[0] },
            _ => unreachable!("only numbers are kept in a cell"),
        }
    }

    /// The narrow value of `fill` at `now`. `None`: only the wide form stores it exactly.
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

    /// The wide form of `fill` at `now`.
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

    /// Whether `cost` more units fit.
    #[inline]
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

    /// Decides a charge on a narrow counter. The result equals that of [`Quota::fill_narrow`],
    /// [`Quota::fits`], [`Quota::charged`] and [`Quota::narrow`] one after another, but the kind is
    /// looked up only once. The counter must exist. `None`: the result does not fit the narrow
    /// form, or this kind never does.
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
            Self::Fixed(fixed) => fixed.window_narrow(value, now).charge(
                value,
                cost,
                fixed.units(),
                #[inline(always)]
                |used, opened| fixed.narrow(used, opened),
            ),
            Self::Calendar(calendar) => calendar.window_narrow(value, now).charge(
                value,
                cost,
                calendar.units(),
                #[inline(always)]
                |used, opened| calendar.narrow(used, opened),
            ),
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

    /// The fill after a charge of `cost` units.
    #[inline]
    pub fn charged(&self, fill: Fill, cost: u64) -> Fill {
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Fill::Bucket { backlog: backlog + bucket.ticks(cost) }
            }
            _ => self.map_used(fill, |used| used.saturating_add(cost)),
        }
    }

    /// Like [`Quota::charged`], for a request that starts after `delay`. Only a bucket counts the
    /// charge from then on.
    pub(crate) fn charged_after(&self, fill: Fill, cost: u64, delay: Nanos) -> Fill {
        match (self, fill) {
            // If this bucket has set the delay itself, its backlog tells the start more exactly
            // than `delay`, which is rounded to nanoseconds.
            (Self::Bucket(bucket), Fill::Bucket { backlog })
                if delay > bucket.fits_after(backlog, cost) =>
            {
                Fill::Bucket { backlog: bucket.charged_after(backlog, cost, delay) }
            }
            _ => self.charged(fill, cost),
        }
    }

    /// The fill after a charge of `cost` that stops when nothing is left. This is what `charge =
    /// "always"` takes for a denied request. It never makes debt, and it leaves existing debt
    /// alone.
    pub(crate) fn saturated(&self, fill: Fill, cost: u64) -> Fill {
        let limit = self.limit();
        match (self, fill) {
            (Self::Bucket(bucket), Fill::Bucket { backlog }) => {
                Fill::Bucket { backlog: bucket.saturated(backlog, cost) }
            }
            _ => self.map_used(fill, |used| used.max(used.saturating_add(cost).min(limit))),
        }
    }

    /// The fill after `units` more, whether they fit or not. A sliding window counts them from
    /// `now` on.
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

    /// Brings a fill up to date that was read `age` ago, within the same window. Units that have
    /// left a sliding window since then still count in the result.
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

    /// The fill of a window or level with another number of units used. A window without charges
    /// opens with the first unit.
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
    /// A sliding window in which nothing counts.
    pub(crate) const EMPTY_SLIDING: Self = Self::Sliding {
        used: 0,
        fits_after: Nanos::ZERO,
        next_unit_after: Nanos::ZERO,
        refilled_after: Nanos::ZERO,
    };

    /// Whether nothing is charged. Such a counter may be removed, and no later decision changes.
    #[inline]
    pub fn is_fresh(self) -> bool {
        match self {
            Self::Bucket { backlog } => backlog == 0,
            Self::Window { used, .. } | Self::Sliding { used, .. } | Self::Level { used } => {
                used == 0
            }
            Self::Permits { used, .. } => used == 0,
            Self::Stateless => true,
        }
    }

    /// Units that are charged or in use. `None` for kinds that do not count units.
    pub fn used(self) -> Option<u64> {
        match self {
            Self::Window { used, .. } | Self::Sliding { used, .. } | Self::Level { used } => {
                Some(used)
            }
            Self::Permits { used, .. } => Some(used),
            Self::Bucket { .. } | Self::Stateless => None,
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
