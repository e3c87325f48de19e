//! A simple reference model of each kind of limit, for comparison with the table. It shares no
//! arithmetic with the engine.

use alloc::vec::Vec;

use proptest::prelude::*;

use crate::charge::Amend;
use crate::decision::Retry;
use crate::kinds::{Boundaries, Period, UNLIMITED};
use crate::permit::PermitId;
use crate::quota::{Align, Quota, UNITS_MAX, WINDOW_MAX};
use crate::time::{Nanos, Now, SECOND, Timestamp, UtcTime};

/// The wall time at which cluster time is zero.
pub(super) const START_UTC: u64 = 1_700_000_000 * SECOND;

pub(super) const YEAR: u64 = 365 * 86_400 * SECOND;

/// The latest time in any test.
pub(super) const LAST: u64 = 70 * YEAR;

/// Times to begin at: early ones, those just before a narrow bucket's first horizon and before its
/// value wraps around, and any up to 30 years.
pub(super) fn starts() -> impl Strategy<Value = u64> {
    let before = |end: u64| end - 100 * SECOND..end;
    prop_oneof![1..1000 * SECOND, before(7 * YEAR), before((1 << 61) / 9), 1..30 * YEAR]
}

pub(super) fn moment(nanos: u64) -> Now {
    Now::new(Timestamp::from_nanos(nanos), UtcTime::from_nanos(START_UTC + nanos))
}

/// The quota of a limit, as a policy would state it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum QuotaSpec {
    Bucket {
        units: u64,
        window: u64,
        burst: u64,
    },
    Sliding {
        units: u64,
        window: u64,
    },
    Lockout {
        units: u64,
        window: u64,
        block: u64,
    },
    Fixed {
        units: u64,
        window: u64,
        align: Align,
    },
    /// Windows of `hours`, one after another, from a day before the start.
    Calendar {
        units: u64,
        hours: u64,
    },
    Concurrent {
        units: u64,
        lease: u64,
    },
    Level {
        units: u64,
    },
    Cap {
        units: u64,
    },
    Unlimited,
    /// No units at all.
    Blocked,
}

/// One kind of [`QuotaSpec`], or any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaKind {
    Bucket,
    Sliding,
    Lockout,
    Fixed,
    Calendar,
    Concurrent,
    Level,
    Cap,
    Any,
}

impl QuotaKind {
    pub(super) fn specs(self) -> BoxedStrategy<QuotaSpec> {
        let units =
            || prop_oneof![1..=20_u64, 1..=1_000_000_u64, 1..=100_000_000_u64, 1..=UNITS_MAX];
        let counted = move || prop_oneof![9 => units(), 1 => Just(UNLIMITED)];
        let window = || {
            prop_oneof![
                Just(SECOND),
                Just(60 * SECOND),
                Just(3600 * SECOND),
                Just(30 * 86_400 * SECOND),
                Just(WINDOW_MAX.get()),
                1_000_000..=10 * SECOND,
            ]
        };
        match self {
            Self::Bucket => (units(), window(), prop_oneof![1..=20_u64, 1..=UNITS_MAX])
                .prop_map(|(units, window, burst)| QuotaSpec::Bucket { units, window, burst })
                .boxed(),
            Self::Sliding => (units(), window())
                .prop_map(|(units, window)| QuotaSpec::Sliding { units, window })
                .boxed(),
            Self::Lockout => (units(), window(), window())
                .prop_map(|(units, window, block)| QuotaSpec::Lockout { units, window, block })
                .boxed(),
            Self::Fixed => {
                (counted(), window(), prop_oneof![Just(Align::Clock), Just(Align::First)])
                    .prop_map(|(units, window, align)| QuotaSpec::Fixed { units, window, align })
                    .boxed()
            }
            Self::Calendar => (counted(), prop_oneof![Just(24_u64), 23..=25_u64, 20..=48_u64])
                .prop_map(|(units, hours)| QuotaSpec::Calendar { units, hours })
                .boxed(),
            Self::Concurrent => (prop_oneof![1..=20_u64, units()], window())
                .prop_map(|(units, lease)| QuotaSpec::Concurrent { units, lease })
                .boxed(),
            Self::Level => counted().prop_map(|units| QuotaSpec::Level { units }).boxed(),
            Self::Cap => units().prop_map(|units| QuotaSpec::Cap { units }).boxed(),
            Self::Any => prop_oneof![
                Self::Bucket.specs(),
                Self::Sliding.specs(),
                Self::Lockout.specs(),
                Self::Fixed.specs(),
                Self::Calendar.specs(),
                Self::Concurrent.specs(),
                Self::Level.specs(),
                Self::Cap.specs(),
                Just(QuotaSpec::Unlimited),
                Just(QuotaSpec::Blocked),
            ]
            .boxed(),
        }
    }
}

impl QuotaSpec {
    pub(super) fn quota(self, now: Now) -> Quota {
        match self {
            Self::Bucket { units, window, burst } => {
                Quota::bucket(units, Nanos::new(window), burst)
            }
            Self::Sliding { units, window } => Quota::sliding(units, Nanos::new(window)),
            Self::Lockout { units, window, block } => {
                Quota::lockout(units, Nanos::new(window), Nanos::new(block))
            }
            Self::Fixed { units, window, align } => Quota::fixed(units, Nanos::new(window), align),
            Self::Calendar { units, hours } => {
                let opens_at = calendar_opens(hours, now);
                let length = hours * 3600;
                let second = |seconds: u64| u32::try_from(seconds).unwrap();
                let at = Boundaries {
                    opens_at: second(opens_at),
                    ends_at: second(opens_at + length),
                    next_ends_at: second(opens_at + 2 * length),
                };
                Quota::calendar(units, Period::Day, at)
            }
            Self::Concurrent { units, lease } => Quota::concurrent(units, Nanos::new(lease)),
            Self::Level { units } => Quota::level(units),
            Self::Cap { units } => Quota::cap(units),
            Self::Unlimited => return Quota::Unlimited(crate::quota::Kind::Bucket),
            Self::Blocked => return Quota::Blocked(crate::quota::Kind::Bucket),
        }
        .unwrap()
    }

    pub(super) fn limit(self) -> u64 {
        match self {
            Self::Bucket { burst, .. } => burst,
            Self::Sliding { units, .. }
            | Self::Lockout { units, .. }
            | Self::Fixed { units, .. }
            | Self::Calendar { units, .. }
            | Self::Concurrent { units, .. }
            | Self::Level { units }
            | Self::Cap { units } => units,
            Self::Unlimited => UNLIMITED,
            Self::Blocked => 0,
        }
    }

    /// The same limit with another number of units. Whatever would make it another counter stays.
    pub(super) fn with_units(self, units: u64) -> Self {
        match self {
            Self::Bucket { .. } | Self::Unlimited | Self::Blocked => self,
            Self::Sliding { window, .. } => Self::Sliding { units, window },
            Self::Lockout { window, block, .. } => Self::Lockout { units, window, block },
            Self::Fixed { window, align, .. } => Self::Fixed { units, window, align },
            Self::Calendar { hours, .. } => Self::Calendar { units, hours },
            Self::Concurrent { lease, .. } => Self::Concurrent { units, lease },
            Self::Level { .. } => Self::Level { units },
            Self::Cap { .. } => Self::Cap { units },
        }
    }

    pub(super) fn has_counter(self) -> bool {
        !matches!(self, Self::Cap { .. } | Self::Unlimited | Self::Blocked)
    }
}

/// When the calendar window at `now` opened, in seconds since the epoch.
fn calendar_opens(hours: u64, now: Now) -> u64 {
    let origin = START_UTC / SECOND - 86_400;
    let length = hours * 3600;
    let since = now.utc.as_nanos() / SECOND - origin;
    origin + since / length * length
}

/// The length of a sliding window's sub-windows: 75 of them cover the window and a five-hundredth
/// more.
fn sub_window(window: u64) -> u64 {
    (window + window.div_ceil(500)).div_ceil(75)
}

/// The model of a permit entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct ModelPermitEntry {
    pub(super) id: PermitId,
    pub(super) units: u64,
    pub(super) expires_at: u64,
    pub(super) lease: u64,
}

/// One counter.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelCounter {
    /// A bucket's theoretical arrival time, in nanoseconds times units. On this scale every value
    /// is whole.
    tat: u128,
    /// The number of a window, or the second or nanosecond at which it opened.
    opened: u64,
    /// The units of a window or level.
    used: u64,
    /// The numbers of sub-windows and the units charged in each, oldest first.
    charged: Vec<(u64, u64)>,
    newest: u64,
    /// When the block of a lockout ends. Zero: there is none.
    blocked_until: u64,
    pub(super) leases: Vec<ModelPermitEntry>,
}

impl ModelCounter {
    /// The counter at `now`.
    pub(super) fn at(&self, spec: QuotaSpec, now: Now) -> Self {
        let mut model = self.clone();
        let nanos = now.time.as_nanos();
        match spec {
            QuotaSpec::Bucket { units, .. } => {
                model.tat = model.tat.max(u128::from(nanos) * u128::from(units));
            }
            QuotaSpec::Lockout { .. } if model.blocked_until > nanos => {}
            QuotaSpec::Lockout { window, .. } if model.blocked_until > 0 => {
                model = Self { newest: nanos / sub_window(window), ..Self::default() };
            }
            QuotaSpec::Sliding { window, .. } | QuotaSpec::Lockout { window, .. } => {
                model.newest = model.newest.max(nanos / sub_window(window));
                model.charged.retain(|(ordinal, _)| ordinal + 76 > model.newest);
            }
            QuotaSpec::Fixed { window, align: Align::Clock, .. } => {
                let ordinal = now.utc.as_nanos() / window;
                if ordinal > model.opened {
                    (model.opened, model.used) = (ordinal, 0);
                }
            }
            QuotaSpec::Fixed { window, align: Align::First, .. } => {
                if model.used == 0 || nanos >= model.opened + window {
                    (model.opened, model.used) = (nanos, 0);
                }
            }
            QuotaSpec::Calendar { hours, .. } => {
                let opens = calendar_opens(hours, now);
                if opens > model.opened {
                    (model.opened, model.used) = (opens, 0);
                }
            }
            QuotaSpec::Concurrent { .. } => {
                model.leases.retain(|entry| entry.expires_at > nanos);
            }
            QuotaSpec::Level { .. }
            | QuotaSpec::Cap { .. }
            | QuotaSpec::Unlimited
            | QuotaSpec::Blocked => {}
        }
        model
    }

    /// Units charged or held. None for a bucket.
    fn units(&self, spec: QuotaSpec) -> u128 {
        match spec {
            QuotaSpec::Sliding { .. } | QuotaSpec::Lockout { .. } => {
                self.charged.iter().map(|(_, units)| u128::from(*units)).sum()
            }
            QuotaSpec::Concurrent { .. } => self.leases.iter().map(|l| u128::from(l.units)).sum(),
            _ => self.used.into(),
        }
    }

    /// How far a bucket's arrival time is ahead, and how far it may be, on the bucket's own scale.
    fn backlog(&self, units: u64, window: u64, burst: u64, now: Now) -> (u128, u128) {
        let now = u128::from(now.time.as_nanos()) * u128::from(units);
        (self.tat - now, u128::from(burst) * u128::from(window))
    }

    pub(super) fn fits(&self, spec: QuotaSpec, cost: u64, now: Now) -> bool {
        match spec {
            QuotaSpec::Bucket { units, window, burst } => {
                let (backlog, span) = self.backlog(units, window, burst, now);
                backlog + u128::from(cost) * u128::from(window) <= span
            }
            QuotaSpec::Cap { units } => cost <= units,
            QuotaSpec::Level { .. } if cost == 0 => true,
            _ if spec.limit() == UNLIMITED => true,
            _ => self.units(spec) + u128::from(cost) <= u128::from(spec.limit()),
        }
    }

    /// The counter with `units` more, but at most `most` in all. It never gets fewer.
    fn with_more(mut self, spec: QuotaSpec, units: u64, max_units: u128, now: Now) -> Self {
        match spec {
            QuotaSpec::Bucket { units: rate, window, .. } => {
                let now = u128::from(now.time.as_nanos()) * u128::from(rate);
                let more = self.tat + u128::from(units) * u128::from(window);
                let deepest = now.saturating_add(max_units.saturating_mul(window.into()));
                self.tat = self.tat.max(more.min(deepest));
                return self;
            }
            QuotaSpec::Concurrent { .. }
            | QuotaSpec::Cap { .. }
            | QuotaSpec::Unlimited
            | QuotaSpec::Blocked => {
                return self;
            }
            _ => {}
        }
        let held = self.units(spec);
        let headroom = max_units.saturating_sub(held);
        let more = u64::try_from(headroom.min(units.into())).unwrap();
        match spec {
            QuotaSpec::Sliding { .. } | QuotaSpec::Lockout { .. } => {
                if more > 0 {
                    self.charged.push((self.newest, more));
                }
                let limit = u128::from(spec.limit());
                let is_full = more > 0 && held + u128::from(more) >= limit;
                if let QuotaSpec::Lockout { block, .. } = spec
                    && is_full
                    && (held < limit || self.blocked_until == 0)
                {
                    self.blocked_until = now.time.as_nanos() + block;
                }
            }
            _ => self.used += more,
        }
        self
    }

    pub(super) fn charged(self, spec: QuotaSpec, cost: u64, now: Now) -> Self {
        // The cost is known to fit, so nothing is cut.
        self.with_more(spec, cost, u128::MAX, now)
    }

    pub(super) fn saturated(self, spec: QuotaSpec, cost: u64, now: Now) -> Self {
        self.with_more(spec, cost, spec.limit().into(), now)
    }

    pub(super) fn amended(self, spec: QuotaSpec, amend: Amend, now: Now) -> Self {
        let limit = spec.limit();
        match (amend, spec) {
            (Amend::Set(0), QuotaSpec::Concurrent { .. }) => Self { leases: Vec::new(), ..self },
            (_, QuotaSpec::Concurrent { .. }) => self,
            (Amend::Add(units), _) => self.with_more(spec, units, 2 * u128::from(limit), now),
            (Amend::AddCost, _) => unreachable!("the model is told how many units to add"),
            (Amend::Refund { .. }, _) => unreachable!("the laws of reservations test refunds"),
            (Amend::Late(_), _) => unreachable!("the tests of local answers test late charges"),
            (Amend::Subtract(units), _) => self.with_fewer(spec, units, now),
            (Amend::Set(units), QuotaSpec::Level { .. }) => Self { used: units, ..self },
            (Amend::Set(units), QuotaSpec::Bucket { .. }) => {
                Self::default().at(spec, now).charged(spec, units.min(limit), now)
            }
            (Amend::Set(units), _) => {
                let (units, held) = (u128::from(units.min(limit)), self.units(spec));
                let narrow = |units: u128| u64::try_from(units).unwrap();
                if units >= held {
                    self.with_more(spec, narrow(units - held), u128::MAX, now)
                } else {
                    self.with_fewer(spec, narrow(held - units), now)
                }
            }
        }
    }

    fn with_fewer(mut self, spec: QuotaSpec, units: u64, now: Now) -> Self {
        match spec {
            QuotaSpec::Bucket { units: rate, window, .. } => {
                let now = u128::from(now.time.as_nanos()) * u128::from(rate);
                let fewer = u128::from(units) * u128::from(window);
                self.tat = self.tat.saturating_sub(fewer).max(now);
            }
            QuotaSpec::Sliding { .. } | QuotaSpec::Lockout { .. } => {
                let mut left = units;
                for (_, charged) in &mut self.charged {
                    let refunded = left.min(*charged);
                    *charged -= refunded;
                    left -= refunded;
                }
            }
            _ => self.used = self.used.saturating_sub(units),
        }
        self
    }

    /// A counter without charges equals a new one.
    pub(super) fn or_fresh(self, spec: QuotaSpec, now: Now) -> Self {
        let fresh = match spec {
            QuotaSpec::Bucket { units, .. } => {
                self.tat <= u128::from(now.time.as_nanos()) * u128::from(units)
            }
            _ => self.units(spec) == 0,
        };
        if fresh { Self::default() } else { self }
    }

    pub(super) fn remaining(&self, spec: QuotaSpec, now: Now) -> u64 {
        match spec {
            QuotaSpec::Bucket { units, window, burst } => {
                let (backlog, span) = self.backlog(units, window, burst, now);
                (span.saturating_sub(backlog) / u128::from(window)) as u64
            }
            _ if spec.limit() == UNLIMITED => UNLIMITED,
            QuotaSpec::Cap { units } => units,
            _ => u128::from(spec.limit()).saturating_sub(self.units(spec)) as u64,
        }
    }

    /// When a denied check of `cost` would pass.
    pub(super) fn retry(&self, spec: QuotaSpec, cost: u64, now: Now) -> Retry {
        if cost > spec.limit() {
            return Retry::Never;
        }
        let nanos = now.time.as_nanos();
        let after = |nanos: u64| Retry::After(Nanos::new(nanos));
        match spec {
            QuotaSpec::Bucket { units, window, burst } => {
                let (backlog, span) = self.backlog(units, window, burst, now);
                let over = (backlog + u128::from(cost) * u128::from(window)).saturating_sub(span);
                // A longer wait is reported as the longest there is, 584 years.
                after(u64::try_from(over.div_ceil(u128::from(units))).unwrap_or(u64::MAX))
            }
            QuotaSpec::Lockout { .. } if self.blocked_until > 0 => {
                after(self.blocked_until - nanos)
            }
            QuotaSpec::Sliding { units, window } | QuotaSpec::Lockout { units, window, .. } => {
                let mut left = self.units(spec);
                for (ordinal, charged) in &self.charged {
                    left -= u128::from(*charged);
                    if left + u128::from(cost) <= u128::from(units) {
                        return after((ordinal + 76) * sub_window(window) - nanos);
                    }
                }
                unreachable!("a cost within the limit fits once all is gone")
            }
            QuotaSpec::Fixed { window, align: Align::Clock, .. } => {
                after((self.opened + 1) * window - now.utc.as_nanos())
            }
            QuotaSpec::Fixed { window, align: Align::First, .. } => {
                after(self.opened + window - nanos)
            }
            QuotaSpec::Calendar { hours, .. } => {
                after((self.opened + hours * 3600) * SECOND - now.utc.as_nanos())
            }
            QuotaSpec::Concurrent { .. } => {
                let first = self.leases.iter().map(|entry| entry.expires_at).min();
                Retry::OnOthers(first.map(|first| Nanos::new(first - nanos)))
            }
            QuotaSpec::Level { .. } => Retry::OnOthers(None),
            QuotaSpec::Cap { .. } | QuotaSpec::Unlimited | QuotaSpec::Blocked => {
                unreachable!("it either fits or never does")
            }
        }
    }
}
