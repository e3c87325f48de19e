//! The rate limiters that Redis clients' keys and requests are attributed to in metrics and
//! reports.

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::store::PROJECTS_MAX;
use tollkeeper_engine::table::LIMITS_MAX;

struct LimiterInfo {
    name: &'static str,
    /// The packages whose scripts are attributed to this limiter.
    packages: &'static [&'static str],
}

/// The log and snapshots store indexes into this array, so it is append-only.
const LIMITERS: [LimiterInfo; RedisLimiter::COUNT] = [
    LimiterInfo { name: "counters", packages: &[] },
    LimiterInfo { name: "express-rate-limit", packages: &["rate-limit-redis"] },
    LimiterInfo { name: "rate-limiter-flexible", packages: &["rate-limiter-flexible"] },
    LimiterInfo { name: "fastify-rate-limit", packages: &["@fastify/rate-limit"] },
    LimiterInfo {
        name: "nestjs-throttler",
        packages: &["@nest-lab/throttler-storage-redis", "nestjs-throttler-storage-redis"],
    },
    LimiterInfo { name: "limits", packages: &["limits"] },
    LimiterInfo { name: "traefik", packages: &["traefik"] },
    LimiterInfo { name: "spring-cloud-gateway", packages: &["spring-cloud-gateway"] },
    LimiterInfo { name: "scripts", packages: &[] },
];

/// The limit id of the first limiter. Policy limits always have lower ids.
const FIRST_LIMIT: u16 = 0xff00;

const _: () = assert!(LIMITERS.len() <= PROJECTS_MAX && LIMITS_MAX <= FIRST_LIMIT as usize);

/// A rate limiter written for Redis, such as express-rate-limit, or one of the catch-all groups
/// [`Self::COUNTERS`] and [`Self::SCRIPTS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedisLimiter(u8);

impl RedisLimiter {
    pub const COUNT: usize = 9;

    /// All limiters that send plain commands such as `INCR`.
    pub const COUNTERS: Self = Self(0);

    /// All scripts that are not [known](crate::known).
    pub const SCRIPTS: Self = Self(8);

    pub fn all() -> impl Iterator<Item = Self> {
        (0..LIMITERS.len() as u8).map(Self)
    }

    /// Returns the limiter with this number. A number from a later release maps to
    /// [`Self::COUNTERS`].
    #[inline]
    pub fn from_number(number: u8) -> Self {
        Self::all().nth(number.into()).unwrap_or_default()
    }

    pub fn for_package(package: &str) -> Option<Self> {
        Self::all().find(|limiter| LIMITERS[usize::from(limiter.0)].packages.contains(&package))
    }

    pub fn from_limit(limit: LimitId) -> Option<Self> {
        Self::all().find(|limiter| limiter.limit() == limit)
    }

    /// Returns the number that identifies this limiter in the store.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Returns the limit id that represents this limiter in load statistics and offender lists.
    pub fn limit(self) -> LimitId {
        LimitId(FIRST_LIMIT + u16::from(self.0))
    }

    pub fn name(self) -> &'static str {
        LIMITERS[usize::from(self.0)].name
    }
}
