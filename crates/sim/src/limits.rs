//! The limits of the basic scenario. Clients build their charges directly, without a policy.

use tollkeeper_disk::{InstanceIdentity, LimitName};
use tollkeeper_engine::charge::{Charge, ChargeOn, LimitId};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::quota::{Align, Kind, Quota};
use tollkeeper_engine::time::{Nanos, UtcTime};

/// The secret from which the cluster derives counter keys.
pub(super) const SEED: [u8; 16] = [5; 16];

pub(super) const CLUSTER: [u8; 16] = [9; 16];

pub(super) const IDENTITY: InstanceIdentity =
    InstanceIdentity { id: CLUSTER, seed: SEED, created_at: UtcTime::from_nanos(0) };

pub(super) const FIRST_POLICY: u64 = 1;

/// The number of keys of [`Limit::PerKey`].
pub(super) const KEYS: u64 = 40;

/// How many permits may be held at once.
pub(super) const PERMITS: u64 = 4;

pub(super) const LEASE: Nanos = Nanos::new(400_000_000);

pub(super) const QUEUES: [Limit; 2] = [Limit::Queue(2), Limit::Queue(3)];

const DAY: Nanos = Nanos::from_secs(86_400);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Limit {
    /// A bucket that all clients contend for.
    Hot,
    Sliding,
    /// A bucket so slow that it hardly refills during a run.
    DayBucket,
    Day,
    PerKey(u64),
    /// A bucket with this rate per second, which delays requests by up to a second.
    Queue(u64),
    /// The first charge of a multi-limit check. It never denies, and must always equal `TwinAfter`.
    TwinBefore,
    TwinAfter,
    /// Counts the units of some checks without an idempotency key, and never denies.
    Total,
    /// Counts the checks with an idempotency key.
    TotalById,
    Permits,
    /// A level for reservations.
    Budget,
    /// A level that only amendments raise.
    Amended,
}

/// The maximum that a limit may admit in an interval: `burst`, plus `units` per `window_nanos`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    pub(super) burst: u64,
    pub(super) units: u64,
    pub(super) window_nanos: u64,
    /// If true, the bound is `burst` alone, and covers only intervals of up to one window.
    pub(super) is_per_window: bool,
}

impl Limit {
    pub(super) fn quota(self) -> Quota {
        let second = Nanos::from_secs(1);
        let counts = || Quota::fixed(1 << 40, DAY, Align::First);
        let quota = match self {
            Self::Hot => Quota::bucket(20, second, 10),
            Self::Sliding => Quota::sliding(30, Nanos::from_secs(2)),
            Self::DayBucket => Quota::bucket(1000, DAY, 60),
            Self::Day => Quota::fixed(80, DAY, Align::First),
            Self::PerKey(_) => Quota::bucket(2, second, 3),
            Self::Queue(rate) => Quota::bucket(rate, second, rate - 1),
            Self::TwinBefore | Self::TwinAfter | Self::Total | Self::TotalById => counts(),
            Self::Budget | Self::Amended => Quota::level(1 << 40),
            Self::Permits => Quota::concurrent(PERMITS, LEASE),
        };
        quota.unwrap()
    }

    /// Returns the admission bound, or `None` if the limit does not limit a rate.
    pub(super) fn bound(self) -> Option<Bound> {
        let bucket = |units, window: Nanos, burst| Bound {
            burst,
            units,
            window_nanos: window.get(),
            is_per_window: false,
        };
        match self {
            Self::Hot => Some(bucket(20, Nanos::from_secs(1), 10)),
            Self::DayBucket => Some(bucket(1000, DAY, 60)),
            Self::PerKey(_) => Some(bucket(2, Nanos::from_secs(1), 3)),
            Self::Queue(rate) => Some(bucket(rate, Nanos::from_secs(1), rate - 1)),
            Self::Sliding => Some(Bound {
                burst: 30,
                units: 0,
                window_nanos: Nanos::from_secs(2).get(),
                is_per_window: true,
            }),
            // The window opens with the first charge, and outlasts the run.
            Self::Day => Some(bucket(0, DAY, 80)),
            Self::TwinBefore
            | Self::TwinAfter
            | Self::Total
            | Self::TotalById
            | Self::Permits
            | Self::Budget
            | Self::Amended => None,
        }
    }

    /// Returns the limit id and the key's value.
    fn number(self) -> (u16, u64) {
        match self {
            Self::Hot => (1, 0),
            Self::Sliding => (2, 0),
            Self::DayBucket => (3, 0),
            Self::Day => (4, 0),
            Self::PerKey(key) => (5, key),
            Self::Queue(rate) => (5, KEYS + rate),
            Self::TwinBefore => (6, 0),
            Self::TwinAfter => (7, 0),
            Self::Total => (8, 0),
            Self::TotalById => (9, 0),
            Self::Permits => (10, 0),
            Self::Budget => (11, 0),
            Self::Amended => (12, 0),
        }
    }

    pub(super) fn charge(self, cost: u64) -> Charge {
        let (number, value) = self.number();
        let space = KeySpace::derive(&Seed::new(SEED), [&number.to_le_bytes()[..]]);
        let key = space.key_of_one(&value.to_le_bytes());
        // Some checks use a slower quota. The bound holds only if the counter keeps its used units
        // across quota changes.
        let slower = Quota::bucket(14, Nanos::from_secs(1), 10).unwrap();
        let quota = if matches!(self, Self::Hot) && cost > 1 { slower } else { self.quota() };
        let on = match self {
            Self::Queue(_) => ChargeOn::Delay(MaxDelay::new(Nanos::from_secs(1))),
            _ => ChargeOn::Allow,
        };
        Charge { on, ..Charge::new(key, quota, cost, LimitId(number)) }
    }
}

/// Returns the limits' names, which a snapshot needs.
pub(super) fn names() -> Vec<LimitName> {
    let name = |number: u16, kind| LimitName {
        id: LimitId(number),
        kind,
        api: "sim".to_owned(),
        name: format!("limit-{number}"),
        window: format!("w{number}"),
    };
    let kinds = [
        Kind::Bucket,
        Kind::Sliding,
        Kind::Bucket,
        Kind::Fixed,
        Kind::Bucket,
        Kind::Fixed,
        Kind::Fixed,
        Kind::Fixed,
        Kind::Fixed,
        Kind::Concurrent,
        Kind::Level,
        Kind::Level,
    ];
    (1..).zip(kinds).map(|(number, kind)| name(number, kind)).collect()
}
