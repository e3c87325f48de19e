//! The limits of the quota share scenario. Their quotas and shares change with the policy version.

use tollkeeper_disk::LimitName;
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::kinds::{Boundaries, Period};
use tollkeeper_engine::quota::{Align, Quota};
use tollkeeper_engine::shares::Share;
use tollkeeper_engine::time::{Nanos, Now, SECOND};

use super::limits::{Bound, SEED};

const DAY: Nanos = Nanos::from_secs(86_400);

/// The cap on the counters of [`ShareLimit::Flooded`].
pub(super) const FLOODED_KEYS_MAX: u64 = 64;

pub(super) const BUCKET: Bound =
    Bound { burst: 32, units: 16, window_nanos: SECOND, is_per_window: false };

/// The quota of each tier, for sliding and fixed windows. The last is too small for a share.
const TIERS: [u64; 3] = [48, 480, 8];

/// The tier index that stands for an override, whose quota the policy does not list.
pub(super) const OVERRIDE: usize = TIERS.len();

/// A limit with `answer = "memory"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShareLimit {
    Bucket = 101,
    Sliding,
    Fixed,
    Calendar,
    /// A single counter for the units of the four limits above. It never denies.
    Total,
    /// Each charge is subtracted right after its check.
    Subtracted,
    /// Each charge is refunded, and the refund must find the charge's sub-window.
    Refunded,
    /// Gets more keys than it has capacity for.
    Flooded,
}

const ALL: [ShareLimit; 8] = [
    ShareLimit::Bucket,
    ShareLimit::Sliding,
    ShareLimit::Fixed,
    ShareLimit::Calendar,
    ShareLimit::Total,
    ShareLimit::Subtracted,
    ShareLimit::Refunded,
    ShareLimit::Flooded,
];

impl ShareLimit {
    pub(super) fn id(self) -> LimitId {
        LimitId(self as u16)
    }

    /// Returns the quota under `policy`. Every third policy doubles the quotas of the windows.
    fn quota(self, policy: u64, tier: usize, now: Now) -> Quota {
        let times = if policy % 3 == 2 { 2 } else { 1 };
        let units = TIERS.get(tier).map_or(20, |units| units * times);
        let opens_at = (now.calendar().as_nanos() / DAY.get() * 86_400) as u32;
        let day = Boundaries {
            opens_at,
            ends_at: opens_at + 86_400,
            next_ends_at: opens_at + 2 * 86_400,
        };
        let quota = match self {
            Self::Bucket => {
                Quota::bucket(BUCKET.units, Nanos::new(BUCKET.window_nanos), BUCKET.burst)
            }
            Self::Sliding => Quota::sliding(units, Nanos::from_millis(700)),
            Self::Fixed => Quota::fixed(units, Nanos::from_millis(900), Align::Clock),
            Self::Calendar => Quota::calendar(512 * times, Period::Day, day),
            Self::Total | Self::Subtracted | Self::Flooded => Quota::sliding(1 << 30, DAY),
            Self::Refunded => Quota::sliding(1 << 30, Nanos::from_secs(1)),
        };
        quota.unwrap()
    }

    pub(super) fn charge(
        self,
        (key, tier): (u64, usize),
        cost: u64,
        policy: u64,
        now: Now,
    ) -> Charge {
        let space = KeySpace::derive(&Seed::new(SEED), [&[self as u8][..]]);
        let key = if self == Self::Total { 0 } else { key };
        Charge::new(
            space.key_of_one(&key.to_le_bytes()),
            self.quota(policy, tier, now),
            cost,
            self.id(),
        )
    }
}

/// Returns the shares under `policy`. Every third policy decides two of the limits through the log.
pub(super) fn shares(policy: u64) -> Vec<Share> {
    let is_on_log = |share_limit: &ShareLimit| {
        policy.is_multiple_of(3) && matches!(share_limit, ShareLimit::Bucket | ShareLimit::Sliding)
    };
    let share = |share_limit: ShareLimit| {
        let quotas = [0, 1, 2].map(|tier| share_limit.quota(policy, tier, Now::default()));
        Share::for_limit(share_limit.id(), &quotas).unwrap()
    };
    ALL.into_iter().filter(|share_limit| !is_on_log(share_limit)).map(share).collect()
}

pub(super) fn names() -> impl Iterator<Item = LimitName> {
    ALL.into_iter().map(|share_limit| LimitName {
        id: share_limit.id(),
        kind: share_limit.quota(1, 0, Now::default()).kind(),
        api: "sim".to_owned(),
        name: format!("{share_limit:?}"),
        window: String::new(),
    })
}
