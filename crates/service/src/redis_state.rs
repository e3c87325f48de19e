//! What the service knows about limiters that were written for Redis: how busy each
//! project is, and where their clients find the nodes. Their counters are in
//! [`tollkeeper_engine::store`].
//!
//! A *project* is one rate-limiting library for Redis.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;
use tollkeeper_policy::AllowedScripts;
use tollkeeper_redis::evaluator::Evaluator;
use tollkeeper_redis::limiters::RedisLimiter;

use crate::OutcomeCounts;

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
    pub local_node: OnceLock<RedisNode>,
    /// The other nodes that answered when they were last asked.
    pub(super) others: Mutex<Vec<RedisNode>>,
    /// Used only by a node without a cluster.
    pub(super) evaluator: Mutex<Evaluator>,
    /// A long command has this for writing, so that no worker blocks on the evaluator meanwhile.
    pub(super) evaluator_lock: Arc<RwLock<()>>,
    requests: [RequestCells; RedisLimiter::COUNT],
}

/// Where threads add up the [`OutcomeCounts`] of one project.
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
            requests: Default::default(),
        }
    }

    #[inline]
    pub(super) fn cells(&self, project: RedisLimiter) -> &RequestCells {
        &self.requests[usize::from(project.number())]
    }

    /// A project's requests on this node. Those that only count something are among the allowed.
    pub fn requests(&self, project: RedisLimiter) -> OutcomeCounts {
        let cells = self.cells(project);
        OutcomeCounts {
            allowed: cells.allowed.load(Ordering::Relaxed),
            denied: cells.denied.load(Ordering::Relaxed),
            undecided: cells.undecided.load(Ordering::Relaxed),
        }
    }
}
