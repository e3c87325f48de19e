//! The limits that simulated clients are charged on, and the guarantee of each.

use tollkeeper_disk::{InstanceIdentity, LimitName};
use tollkeeper_engine::charge::{Charge, ChargeOn, LimitId};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::quota::{Align, Kind, Quota};
use tollkeeper_engine::time::{Nanos, UtcTime};

/// The secret from which the cluster derives its keys.
pub(super) const SEED: [u8; 16] = [5; 16];

pub(super) const CLUSTER: [u8; 16] = [9; 16];

pub(super) const IDENTITY: InstanceIdentity =
    InstanceIdentity { id: CLUSTER, seed: SEED, created_at: UtcTime::from_nanos(0) };

/// The version of the first policy.
pub(super) const FIRST_POLICY: u64 = 1;

/// How many keys [`Limit::PerKey`] has.
pub(super) const KEYS: u64 = 40;

/// How many permits may be held at once.
pub(super) const PERMITS: u64 = 4;

/// For how long a permit is given.
pub(super) const LEASE: Nanos = Nanos::new(400_000_000);

/// The buckets at which requests wait for their turn.
pub(super) const QUEUES: [Limit; 2] = [Limit::Queue(2), Limit::Queue(3)];

const DAY: Nanos = Nanos::from_secs(86_400);

/// A limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Limit {
    /// A bucket that all clients use: 20 a second, at most 10 at once.
    Hot,
    /// At most 30 in any two seconds.
    Sliding,
    /// A bucket that refills in a day, so next to nothing returns during a run.
    DayBucket,
    /// At most 80 in a day.
    Day,
    /// A bucket for each of a few keys.
    PerKey(u64),
    /// A bucket with so many units a second, at which requests may wait for a second.
    Queue(u64),
    /// The first charge of every check of several limits.
    TwinBefore,
    /// The last charge of the same checks.
    TwinAfter,
    /// Counts all units of some requests without an id.
    Total,
    /// Counts all units of the requests with an id.
    TotalById,
    /// Permits.
    Permits,
    /// A level for reservations.
    Budget,
    /// A level that only amendments raise. The key [`SUM_KEY`] of a Redis client counts the same.
    Amended,
}

/// The guarantee of a limit: an interval admits at most `burst`, plus `units` for each `window`
/// that passes in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    pub(super) burst: u64,
    pub(super) units: u64,
    pub(super) window_nanos: u64,
    /// Whether the guarantee is only about intervals of at most one window.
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
            // The window opens with the first charge, and a run is shorter than a day.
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
        // A slower quota for some checks. The bound holds only if the bucket keeps its units.
        let slower = Quota::bucket(14, Nanos::from_secs(1), 10).unwrap();
        let quota = if matches!(self, Self::Hot) && cost > 1 { slower } else { self.quota() };
        let on = match self {
            Self::Queue(_) => ChargeOn::Delay(MaxDelay::new(Nanos::from_secs(1))),
            _ => ChargeOn::Allow,
        };
        Charge { on, ..Charge::new(key, quota, cost, LimitId(number)) }
    }
}

/// The names of the limits, for snapshots.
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
