//! The node's budget of memory: how `--max-memory` is divided, and how much of it the state may
//! take.
//!
//! [`MemoryPlan`] sets aside what the program, connections, a cluster's queues and a snapshot need. The
//! rest is the maximum of the state, to which
//! [`Headroom`](tollkeeper_engine::state::headroom::Headroom) keeps. Two things lower it while the
//! node runs: a member of the cluster that has less, and memory that the process occupies although
//! nothing counts it, such as what an allocator cannot give back.
//!
//! The *state* is all that requests and operators create. A limit's *reserve* is the capacity for
//! counters that no other limit can take (`headroom.rs`).

pub(super) mod connections;
mod sizing;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};

use tollkeeper_engine::state::headroom::{
    NEW_PERCENT, OperatorRecord, SNAPSHOT_DIVISOR, TIGHT_PERCENT,
};
use tollkeeper_engine::table::Footprint;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{LoadErrors, Policy, Source};

use super::observe::activity::{MemberBudget, PeerRequest, PeerResponse};
use super::{Core, RedisState, Service, lock};

use connections::ConnectionMemory;

pub use sizing::memory_for_customers;

/// What the program takes with its policy, its metrics and an empty table.
const PROGRAM_BYTES: u64 = 12_000_000;

/// The part of [`PROGRAM_BYTES`] for a policy. A policy of this size is accepted however full the
/// state is.
const POLICY_BYTES: u64 = 6_000_000;

/// What a thread of a frontend takes with its stack and its buffers.
const THREAD_BYTES: u64 = 300_000;

/// What Raft takes before it has done anything: nearly all of it is tables for openraft's
/// histograms.
const RAFT_BYTES: u64 = 28_000_000;

/// From this part of the state's capacity on, the process's memory is measured often.
const WATCH_PERCENT: u64 = 50;

/// The fewest bytes that a budget must give to the state.
pub const STATE_BYTES_MIN: u64 = 2_000_000;

/// How a budget is divided, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    /// The whole budget.
    pub total: u64,
    /// The program, its threads, private counters, and in a cluster Raft, its queues and the cache
    /// of the log.
    pub fixed: u64,
    /// The private counters of local answers.
    pub fallback_counters: u64,
    /// The recent entries of a cluster's log.
    pub log_cache: u64,
    /// The open connections of clients.
    pub connections: u64,
    /// What connections borrow for long requests and replies. The admin port may borrow as much
    /// again.
    pub buffers: u64,
    /// The counters, the records, and all else that requests and operators create.
    pub state: u64,
    /// Whether the plan is for a node of a cluster.
    pub is_cluster: bool,
}

/// Whether a node runs alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    /// It is in no cluster.
    SingleNode,
    /// It is in a cluster, and so needs memory for the log too.
    Cluster,
}

impl MemoryPlan {
    /// Divides `total` bytes for a node whose frontends have `threads` threads.
    pub fn new(total: u64, threads: u64, topology: Topology) -> Self {
        let is_cluster = topology == Topology::Cluster;
        // For example, `fraction(32, 64)` is a 32nd of the total, but at most 64 MiB.
        let fraction =
            |divisor: u64, mebibytes_max: u64| (total / divisor).min(mebibytes_max << 20);
        let log_cache = if is_cluster { fraction(32, 64) } else { 0 };
        let raft = if is_cluster { RAFT_BYTES + fraction(16, 256) } else { 0 };
        let fallback_counters = fraction(128, 64);
        let fixed = PROGRAM_BYTES + threads * THREAD_BYTES + fallback_counters + log_cache + raft;
        let connections = total / 8;
        let buffers = fraction(24, 1024);

        // `buffers` counts twice: once for clients, and once for the admin port.
        let left = total.saturating_sub(fixed + connections + 2 * buffers);
        // A replica's state counts twice, and that covers its snapshots.
        let state = if is_cluster { left } else { left - left / (SNAPSHOT_DIVISOR + 1) };
        Self { total, fixed, fallback_counters, log_cache, connections, buffers, state, is_cluster }
    }

    /// The smallest plan that works, in whole megabytes.
    pub fn minimum(threads: u64, topology: Topology) -> Self {
        let mut plan = Self::new(0, threads, topology);
        while plan.state < STATE_BYTES_MIN {
            plan = Self::new(plan.total + 1_000_000, threads, topology);
        }
        plan
    }
}

/// What the service knows of the budget.
#[derive(Default)]
pub(super) struct BudgetState {
    /// Unset in tests and in commands, which have no budget.
    local: OnceLock<LocalBudget>,
    observed: Mutex<ObservedMemory>,
}

struct LocalBudget {
    plan: MemoryPlan,
    source: String,
    /// The memory of the connections to all ports but the admin port.
    client_pool: Arc<ConnectionMemory>,
    admin_pool: Arc<ConnectionMemory>,
}

#[derive(Default)]
struct ObservedMemory {
    /// What the process occupies beyond all that is counted.
    untracked: u64,
    /// The last answer of each other member that has ever given one.
    members: BTreeMap<u64, MemberBudget>,
}

/// The budget and its use, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// This node's budget.
    pub budget: u64,
    /// Where the budget comes from, for people.
    pub source: String,
    /// What the state counts.
    pub used: u64,
    /// What the state occupies besides, until the table has shrunk. Only counters of the same kind
    /// can use it.
    pub idle: u64,
    /// From here on, only limits within their reserves get new keys.
    pub max: u64,
    /// The other member from which `max` comes.
    pub smallest_node: Option<u64>,
}

/// Operator: the budget has no memory for more records.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "there is no memory for more identities and overrides{}: {} of {} are used, and they may take \
     only five eighths; remove some, or raise {setting}",
    need_clause(*bytes),
    format_megabytes(*used),
    format_megabytes(*max)
)]
pub struct NoMemoryForRecords {
    bytes: u64,
    used: u64,
    max: u64,
    /// See [`MemoryStats::setting`].
    setting: String,
}

/// Says how much memory records of this size need, unless that is little.
fn need_clause(bytes: u64) -> String {
    if bytes < 1_000_000 {
        return String::new();
    }
    format!(", which need {}", format_megabytes(2 * bytes))
}

/// A size for people.
pub fn format_megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.saturating_add(500_000) / 1_000_000)
}

/// Keeps the state within the memory that this node and the other members have.
#[derive(Clone, Copy)]
pub struct MemoryBudget<'a> {
    pub(super) core: &'a Core,
    pub(super) budget: &'a BudgetState,
    pub(super) redis: &'a RedisState,
}

impl MemoryBudget<'_> {
    /// Notes how much memory the process really has, files aside. Returns whether the state has
    /// taken half of its capacity, so that this should be done often.
    pub fn record_resident(self, resident: u64) -> bool {
        let Some(LocalBudget { plan, client_pool, admin_pool, .. }) = self.budget.local.get()
        else {
            return false;
        };
        self.core.state.budget().set_record_bytes(self.core.loaded().record_bytes());

        let table = self.core.state.table();
        // The old values of counters that have changed while a snapshot is written.
        let before_images = table.before_images_allocated();
        let connections = client_pool.bytes() + admin_pool.bytes();
        let counted =
            plan.fixed + connections + before_images + self.core.state.headroom(&table).used();

        let mut observed_memory = lock(&self.budget.observed);
        observed_memory.untracked = resident.saturating_sub(counted);
        self.update_state_max(&observed_memory);

        let headroom = self.core.state.headroom(&table);
        headroom.used() >= headroom.unreserved(WATCH_PERCENT)
    }

    /// Whether the process occupies memory that nothing counts, so that the state gets less.
    pub fn has_untracked(self) -> bool {
        lock(&self.budget.observed).untracked > 0
    }

    /// Asks the other members for their budgets. One that does not answer keeps its last one.
    /// Returns the maximum that each has planned for the state, or `None` if there is no cluster to
    /// ask.
    pub async fn fetch_member_budgets(self) -> Option<BTreeMap<u64, u64>> {
        let peer_responses = self.core.peers().query_peers(PeerRequest::Budget).await.ok()?;

        let mut observed_memory = lock(&self.budget.observed);
        observed_memory
            .members
            .retain(|node, _| peer_responses.iter().any(|(member, _)| member == node));
        for (node, peer_response) in peer_responses {
            if let Some(PeerResponse::Budget(budget)) = peer_response {
                observed_memory.members.insert(node, budget);
            } else if let Some(silent) = observed_memory.members.get_mut(&node) {
                // Forget the size of a silent member's table. Otherwise a past flood of keys would
                // count for as long as that member is down.
                silent.held = [0; _];
            }
        }

        self.update_state_max(&observed_memory);
        Some(observed_memory.members.iter().map(|(node, budget)| (*node, budget.planned)).collect())
    }

    /// Takes what [`MemoryBudget::fetch_member_budgets`] returned before a restart.
    pub fn restore_member_budgets(self, members: &BTreeMap<u64, u64>) {
        let mut observed_memory = lock(&self.budget.observed);
        let budget = |max| MemberBudget { planned: max, max, held: [0; _] };
        observed_memory.members = members.iter().map(|(node, max)| (*node, budget(*max))).collect();
        self.update_state_max(&observed_memory);
    }

    /// What this node tells the others.
    pub(super) fn local_budget(self) -> MemberBudget {
        let planned = self.planned_state();
        let max = planned.saturating_sub(lock(&self.budget.observed).untracked);
        MemberBudget { planned, max, held: self.core.state.table().allocated().to_words() }
    }

    /// The size up to which a call of a Redis client may fill the store.
    pub fn redis_bytes_max(self) -> u64 {
        let setting = self.redis.bytes_max.load(Ordering::Relaxed);
        setting.min(self.core.state.headroom(&self.core.state.table()).store_bytes_max())
    }

    /// Checks that there is memory for more records of one kind.
    ///
    /// # Errors
    /// There is none.
    pub fn check_record_capacity(
        self,
        kind: OperatorRecord,
        bytes: u64,
    ) -> Result<(), NoMemoryForRecords> {
        self.core.state.budget().set_record_bytes(self.core.loaded().record_bytes());
        if bytes == 0
            || self.core.state.headroom(&self.core.state.table()).admits_records(kind, bytes)
        {
            return Ok(());
        }
        let stats = self.stats();
        Err(NoMemoryForRecords {
            bytes,
            used: stats.used + stats.idle,
            max: stats.max,
            setting: stats.setting(),
        })
    }

    /// Compiles a new policy, unless a member has no memory for it beside the one in force. This
    /// blocks.
    ///
    /// # Errors
    /// What is wrong with the policy, or that it is too large.
    pub fn compile_policy(self, texts: &[(String, String)]) -> Result<Policy, LoadErrors> {
        let max = self.core.state.budget().max();
        let used = self.core.state.headroom(&self.core.state.table()).used();
        let free = max.saturating_sub(used);

        let sources: Vec<Source<'_>> =
            texts.iter().map(|(name, text)| Source { name, text }).collect();
        Policy::compile_within(&sources, self.core.state.seed(), free.saturating_add(POLICY_BYTES))
    }

    /// The budget and its use.
    pub fn stats(self) -> MemoryStats {
        let Some(local) = self.budget.local.get() else { return MemoryStats::default() };
        let headroom = self.core.state.headroom(&self.core.state.table());
        let observed_memory = lock(&self.budget.observed);
        let smallest = observed_memory.members.iter().min_by_key(|(_, budget)| budget.planned);

        MemoryStats {
            budget: local.plan.total,
            source: local.source.clone(),
            used: headroom.needed(),
            idle: headroom.used() - headroom.needed(),
            max: headroom.unreserved(NEW_PERCENT),
            smallest_node: smallest
                .filter(|(_, member)| member.planned < local.plan.state)
                .map(|(node, _)| *node),
        }
    }

    /// The alarm, if the state is near its maximum.
    pub fn alarm(self) -> Option<String> {
        let stats = self.stats();
        let used = stats.used + stats.idle;
        // What a past flood has left is no reason by itself: new counters of its kind can use it.
        let is_near = used > stats.max / NEW_PERCENT * TIGHT_PERCENT && stats.used > stats.idle;
        is_near.then(|| {
            format!(
                "memory is nearly full: counters and other state take {} of {}, and at that new \
                 keys get no exact decision: find out who makes up keys, or raise {}",
                format_megabytes(used),
                format_megabytes(stats.max),
                stats.setting()
            )
        })
    }

    fn planned_state(self) -> u64 {
        self.budget.local.get().map_or(u64::MAX, |local| local.plan.state)
    }

    /// Gives the state the smallest maximum and the largest footprint of any member, because every
    /// member must be able to store it.
    fn update_state_max(self, observed_memory: &ObservedMemory) {
        let mut max = self.planned_state().saturating_sub(observed_memory.untracked);
        let mut footprint = Footprint::default();
        for member in observed_memory.members.values() {
            max = max.min(member.max);
            footprint = Footprint::max(footprint, Footprint::from_words(member.held));
        }
        self.core.state.set_memory_max(max, footprint);
    }
}

impl Service {
    /// Puts a budget in force, before the ports open. `source` says where it comes from.
    pub fn set_budget(&self, plan: MemoryPlan, source: String, has_tls: bool) {
        let client_pool = ConnectionMemory::new(plan.connections, plan.buffers);
        let admin_pool = ConnectionMemory::new(u64::MAX, plan.buffers);
        for protocol in Protocol::ALL {
            let pool = if protocol == Protocol::Admin { &admin_pool } else { &client_pool };
            self.connections(protocol).set_memory_pool(pool, protocol, has_tls);
        }

        self.local_fallback().set_counter_bytes_max(plan.fallback_counters);
        if plan.is_cluster {
            self.state.budget().set_replica_max(plan.state);
        }

        // If a budget was set before, its plan stays.
        let _ = self.budget.local.set(LocalBudget { plan, source, client_pool, admin_pool });
        self.memory().update_state_max(&lock(&self.budget.observed));
    }
}

impl MemoryStats {
    /// The setting that an operator must raise.
    pub fn setting(&self) -> String {
        match self.smallest_node {
            Some(node) => format!("`--max-memory` at node {node}, which has the least"),
            None => "`--max-memory`".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests;
