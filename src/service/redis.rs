//! What the service knows about limiters that were written for Redis: their projects, how busy each
//! is, and where their clients find the nodes. Their counters are in [`crate::engine::store`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};

use serde::{Deserialize, Serialize};

use crate::engine::charge::LimitId;
use crate::engine::key::Key;
use crate::engine::store::{Call, CallOutcome, PAGES, PROJECTS_MAX, Program, StoreEntry};
use crate::engine::table::LIMITS_MAX;
use crate::policy::Subject;

use super::activity::{Answer, Question, Recorder};
use super::{Author, Service};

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
    /// This node, once its port is open.
    pub own: OnceLock<RedisNode>,
    /// The other nodes that answered when they were last asked.
    others: Mutex<Vec<RedisNode>>,
    requests: [[AtomicU64; 3]; PROJECTS.len()],
}

impl RedisState {
    pub(super) fn new() -> Self {
        let (own, others, requests) = Default::default();
        Self { bytes_max: AtomicU64::new(u64::MAX), own, others, requests }
    }

    /// Three counts of a project's requests on this node: allowed or only counted, denied, and
    /// undecided.
    pub fn requests(&self, project: RedisLimiter) -> [u64; 3] {
        self.requests[usize::from(project.0)].each_ref().map(|count| count.load(Ordering::Relaxed))
    }
}

impl Service {
    /// The number of this node. One that runs alone has number 0.
    pub fn node(&self) -> u64 {
        self.consensus.get().map_or(0, |log| log.node())
    }

    /// Asks the other nodes where Redis clients reach them.
    pub async fn find_redis_nodes(&self) {
        let Some(cluster) = self.cluster_control.get() else { return };
        let answers = cluster.ask_others(Question::RedisNode).await.unwrap_or_default();
        let found = answers.into_iter().filter_map(|(number, answer)| match answer? {
            Answer::RedisNode(node) => Some(RedisNode { number, ..node? }),
            _ => None,
        });
        *self.redis.others.lock().unwrap_or_else(PoisonError::into_inner) = found.collect();
    }

    /// The nodes that Redis clients can use. The leader comes first, or else this node. Empty if
    /// this node is cut off, so that its clients ask another one.
    pub fn redis_nodes(&self) -> Vec<RedisNode> {
        let mut nodes = self.redis.others.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let log = self.consensus.get();
        if !nodes.is_empty() || log.is_none_or(|log| log.is_in_contact()) {
            nodes.extend(self.redis.own.get().cloned());
        }
        let leader = log.and_then(|log| log.other_leader());
        nodes.sort_by_key(|node| (Some(node.number) != leader, node.number != self.node()));
        nodes
    }

    /// The `count` keys with the highest usage, among those that `is_meant` accepts. It reads all
    /// keys, but holds the store's lock only to fetch each page.
    pub fn fullest_keys(
        &self,
        count: usize,
        is_meant: impl Fn(Key, &StoreEntry) -> bool,
    ) -> Vec<(Key, StoreEntry)> {
        let (table, now) = (self.table.load_full(), self.clock.now().time);
        let mut found: Vec<(Key, StoreEntry)> = Vec::new();
        for page in (0..PAGES).map_while(|index| table.store().page(index)) {
            for (key, entry) in
                page.iter().filter(|(key, of)| of.is_live(now) && is_meant(**key, of))
            {
                let is_before = |(_, other): &(Key, StoreEntry)| other.used(now) >= entry.used(now);
                if found.len() < count || !found.last().is_some_and(is_before) {
                    found.insert(found.partition_point(is_before), (*key, entry.clone()));
                    found.truncate(count);
                }
            }
        }
        found
    }

    /// Counts calls for the metrics. `called` is empty if they got no decision.
    pub(super) fn count_calls(
        &self,
        calls: &[u8],
        called: &[CallOutcome],
        author: Option<&Author>,
    ) {
        for (index, call) in Call::all(calls).enumerate() {
            let called = called.get(index).filter(|called| called.reply.is_ok());
            if call.program.counts_request() {
                let is_denied = |of: &CallOutcome| of.usage.is_some_and(|usage| usage.is_denied);
                let requests =
                    &self.redis.requests[usize::from(RedisLimiter::of_number(call.project).0)];
                requests[called.map_or(2, |of| is_denied(of).into())]
                    .fetch_add(1, Ordering::Relaxed);
            }
            if let (Program::Delete | Program::Clear, Some(author)) = (call.program, author)
                && called.is_none_or(|called| called.reply != Ok(0.into()))
            {
                let what = match call.program {
                    Program::Clear => "all keys of Redis clients, or those with one prefix",
                    _ => "key of a Redis client",
                };
                let after =
                    called.map_or("unknown, because the cluster did not answer", |_| "unused");
                self.audit.push_counters(author, || [what, "used", after].map(str::to_owned));
            }
        }
    }

    /// Notes the keys of calls that were denied, or are over half of their quotas.
    pub(super) fn note_offenders(
        &self,
        calls: &[u8],
        called: &[CallOutcome],
        offenders: &mut Recorder,
    ) {
        for (call, called) in Call::all(calls).zip(called) {
            if let Some(usage) = called.usage.filter(|of| of.is_denied || of.used > of.quota / 2) {
                let name = call.names[usize::from(call.program == Program::SlidingWindow)];
                let key = self.table.load().store().key(name);
                let limit = RedisLimiter::of_number(call.project).limit();
                offenders.note_redis_key(&Subject::of_name(limit, key, name), usage);
            }
        }
    }
}
