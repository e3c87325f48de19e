//! The [projects](RedisLimiter) under which operators see the keys and requests of Redis clients.

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::store::PROJECTS_MAX;
use tollkeeper_engine::table::LIMITS_MAX;

struct LimiterInfo {
    name: &'static str,
    /// The packages whose scripts count for it.
    packages: &'static [&'static str],
}

/// All projects. Logs and snapshots store the index, so add new projects at the end.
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

/// In lists of offenders, projects are limits with numbers from here on. No policy has those.
const FIRST_LIMIT: u16 = 0xff00;

const _: () = assert!(LIMITERS.len() <= PROJECTS_MAX && LIMITS_MAX <= FIRST_LIMIT as usize);

/// A *project*: a limiter that was written for Redis, such as express-rate-limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedisLimiter(u8);

impl RedisLimiter {
    /// How many projects there are.
    pub const COUNT: usize = 9;

    /// Stands for all limiters that send plain commands, such as `INCR`.
    pub const COUNTERS: Self = Self(0);

    /// Stands for all scripts that are not known.
    pub const SCRIPTS: Self = Self(8);

    /// All projects.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..LIMITERS.len() as u8).map(Self)
    }

    /// The project with this number. An unknown number, from a later version, gives the first
    /// project.
    #[inline]
    pub fn from_number(number: u8) -> Self {
        Self::all().nth(number.into()).unwrap_or_default()
    }

    /// The project to which a package belongs.
    pub fn for_package(package: &str) -> Option<Self> {
        Self::all().find(|project| LIMITERS[usize::from(project.0)].packages.contains(&package))
    }

    /// The reverse of [`RedisLimiter::limit`].
    pub fn from_limit(limit: LimitId) -> Option<Self> {
        Self::all().find(|project| project.limit() == limit)
    }

    /// Its number in the store.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Its number among limits, for loads and offenders.
    pub fn limit(self) -> LimitId {
        LimitId(FIRST_LIMIT + u16::from(self.0))
    }

    /// Its name for operators.
    pub fn name(self) -> &'static str {
        LIMITERS[usize::from(self.0)].name
    }
}
