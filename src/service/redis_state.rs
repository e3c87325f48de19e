//! What the service knows about limiters that were written for Redis: their projects, how busy each
//! is, and where their clients find the nodes. Their counters are in [`crate::engine::store`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use serde::{Deserialize, Serialize};

use crate::engine::charge::LimitId;
use crate::engine::store::PROJECTS_MAX;
use crate::engine::table::LIMITS_MAX;
use crate::policy::AllowedScripts;

/// The name of each project, and its packages. Logs and snapshots store the index, so add new
/// projects at the end.
const PROJECTS: [(&str, &[&str]); 8] = [
    ("counters", &[]),
    ("express-rate-limit", &["rate-limit-redis"]),
    ("rate-limiter-flexible", &["rate-limiter-flexible"]),
    ("fastify-rate-limit", &["@fastify/rate-limit"]),
    ("nestjs-throttler", &["@nest-lab/throttler-storage-redis", "nestjs-throttler-storage-redis"]),
    ("limits", &["limits"]),
    ("traefik", &["traefik"]),
    ("spring-cloud-gateway", &["spring-cloud-gateway"]),
];

/// In lists of offenders, projects are limits with numbers from here on. No policy has those.
const FIRST_LIMIT: u16 = 0xff00;

const _: () = assert!(PROJECTS.len() <= PROJECTS_MAX && LIMITS_MAX <= FIRST_LIMIT as usize);

/// A limiter that was written for Redis. The first one stands for all that send plain commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RedisLimiter(u8);

impl RedisLimiter {
    /// All projects.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..PROJECTS.len() as u8).map(Self)
    }

    /// The project with this number. An unknown number, from a later version, gives the first
    /// project.
    pub fn of_number(number: u8) -> Self {
        Self::all().nth(number.into()).unwrap_or_default()
    }

    /// The project to which a package belongs.
    pub fn of_package(package: &str) -> Option<Self> {
        Self::all().find(|project| PROJECTS[usize::from(project.0)].1.contains(&package))
    }

    /// The reverse of [`RedisLimiter::limit`].
    pub fn of_limit(limit: LimitId) -> Option<Self> {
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
        PROJECTS[usize::from(self.0)].0
    }
}

/// Where Redis clients reach a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RedisNode {
    /// The node's number.
    pub number: u64,
    /// Its name or address. Empty: the one that the client has dialled.
    pub host: String,
    /// Its port.
    pub port: u16,
}

/// The service's state for Redis clients.
pub struct RedisState {
    /// The store's memory limit in bytes. Each request carries it, so all nodes apply the same
    /// limit.
    pub bytes_max: AtomicU64,
    /// The Lua scripts that the clients of this node may load and run. Unset: all.
    pub scripts: OnceLock<AllowedScripts>,
    /// This node, once its port is open.
    pub own: OnceLock<RedisNode>,
    /// The other nodes that answered when they were last asked.
    pub(super) others: Mutex<Vec<RedisNode>>,
    pub(super) requests: [[AtomicU64; 3]; PROJECTS.len()],
}

impl RedisState {
    pub(super) fn new() -> Self {
        let (scripts, own, others, requests) = Default::default();
        Self { bytes_max: AtomicU64::new(u64::MAX), scripts, own, others, requests }
    }

    /// Three counts of a project's requests on this node: allowed or only counted, denied, and
    /// undecided.
    pub fn requests(&self, project: RedisLimiter) -> [u64; 3] {
        self.requests[usize::from(project.0)].each_ref().map(|count| count.load(Ordering::Relaxed))
    }
}
