//! Settings, locks and statistics that all Redis connections share. The clients' keys are in
//! [`tollkeeper_engine::store`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;
use tollkeeper_policy::AllowedScripts;
use tollkeeper_redis::evaluator::Evaluator;
use tollkeeper_redis::limiters::RedisLimiter;

use crate::OutcomeCounts;
use crate::redis_discovery::DiscoveryClients;

/// The address at which Redis clients can reach a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RedisNode {
    /// The Raft node id.
    pub number: u64,
    /// The host name or address. Empty means the host that the client connected to.
    pub host: String,
    pub port: u16,
}

/// A reason why this node, which is now a follower, may have clients that take it for the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleChange {
    Demotion,
    /// Some clients reconnect to a restarted master without discovering the nodes again.
    Restart,
}

pub struct RedisState {
    /// The memory limit for Redis clients' keys. Each request carries the limit, so that all nodes
    /// apply the same one.
    pub bytes_max: AtomicU64,
    /// The Lua scripts that this node's clients may load and run. If unset, all scripts are
    /// allowed.
    pub scripts: OnceLock<AllowedScripts>,
    /// Set once this node's Redis port is open.
    pub local_node: OnceLock<RedisNode>,
    /// The other nodes that responded to the latest query.
    pub(super) others: Mutex<Vec<RedisNode>>,
    /// The other nodes that responded that they have no address for Redis clients.
    pub(super) others_without_address: Mutex<Vec<u64>>,
    /// Empty unless early replies are enabled.
    pub(super) discovery_clients: Mutex<DiscoveryClients>,
    role_changes: AtomicU64,
    /// The value of `role_changes` after the last demotion.
    last_demotion: AtomicU64,
    /// Used only on a standalone node.
    pub(super) evaluator: Mutex<Evaluator>,
    /// A long-running command holds this for writing, so that other workers wait asynchronously
    /// instead of blocking on `evaluator`.
    pub(super) evaluator_lock: Arc<RwLock<()>>,
    requests: [RequestCells; RedisLimiter::COUNT],
}

#[derive(Default)]
pub(super) struct RequestCells {
    pub(super) allowed: AtomicU64,
    pub(super) denied: AtomicU64,
    pub(super) undecided: AtomicU64,
}

impl RedisState {
    pub(super) fn new() -> Self {
        Self {
            bytes_max: AtomicU64::new(u64::MAX),
            evaluator: Mutex::new(Evaluator::standalone()),
            evaluator_lock: Arc::default(),
            scripts: OnceLock::new(),
            local_node: OnceLock::new(),
            others: Mutex::default(),
            others_without_address: Mutex::default(),
            discovery_clients: Mutex::default(),
            role_changes: AtomicU64::new(0),
            last_demotion: AtomicU64::new(0),
            requests: Default::default(),
        }
    }

    /// Makes the connections that are now open check whether their clients should move to the
    /// leader. Only one task may call this.
    pub fn record_role_change(&self, change: RoleChange) {
        let count = self.role_changes() + 1;
        if change == RoleChange::Demotion {
            self.last_demotion.store(count, Ordering::Relaxed);
        }
        // `Release` pairs with the `Acquire` in `role_changes`.
        self.role_changes.store(count, Ordering::Release);
    }

    /// Returns how many role changes have been recorded.
    #[inline]
    pub fn role_changes(&self) -> u64 {
        self.role_changes.load(Ordering::Acquire)
    }

    /// Returns whether there was a demotion after the first `role_changes` changes.
    pub fn was_demoted_after(&self, role_changes: u64) -> bool {
        self.last_demotion.load(Ordering::Relaxed) > role_changes
    }

    #[inline]
    pub(super) fn cells(&self, limiter: RedisLimiter) -> &RequestCells {
        &self.requests[usize::from(limiter.number())]
    }

    /// Returns this node's request counts for one rate-limiting library. Requests that only record
    /// usage count as allowed.
    pub fn requests(&self, limiter: RedisLimiter) -> OutcomeCounts {
        let cells = self.cells(limiter);
        OutcomeCounts {
            allowed: cells.allowed.load(Ordering::Relaxed),
            denied: cells.denied.load(Ordering::Relaxed),
            undecided: cells.undecided.load(Ordering::Relaxed),
        }
    }
}
