//! Keeps a node within its memory budget (`--max-memory`).
//!
//! A [`MemoryPlan`] sets memory aside for the process itself, connections, Raft and snapshots. The
//! remainder is the maximum size of the *state*, which is everything that requests and operators
//! create. The engine's [`Headroom`] enforces that maximum, and gives each limit a *reserve*:
//! capacity for counters that no other limit can take.
//!
//! [`MemoryBudget`] lowers the maximum at run time in two cases:
//!
//! - Another member has less memory. Every replica must be able to hold the whole state.
//! - The process has *untracked* memory, which the accounting does not explain. An example is freed
//!   memory that the allocator cannot return to the OS.

pub(super) mod connections;
mod sizing;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};

use tollkeeper_engine::state::headroom::{DemandClass, Headroom, MemoryDemand, SNAPSHOT_DIVISOR};
use tollkeeper_engine::table::Footprint;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{LoadErrors, Policy, Source};

use super::observe::activity::{MemberBudget, PeerRequest, PeerResponse};
use super::{Core, RedisState, Service, lock};

use connections::ConnectionMemory;

pub use sizing::memory_for_customers;

/// The memory of a process with a policy, metrics and an empty table.
const PROCESS_BYTES: u64 = 12_000_000;

/// The part of [`PROCESS_BYTES`] for the policy. A policy of this size is accepted even if the
/// state is full.
const POLICY_BYTES: u64 = 6_000_000;

/// The stack and buffers of one frontend thread.
const THREAD_BYTES: u64 = 300_000;

/// The memory of an idle Raft node. Nearly all of it is openraft's histograms.
const RAFT_BYTES: u64 = 28_000_000;

/// Resident memory is sampled more often once new keys have only this percentage of the state's
/// maximum left.
const WATCH_PERCENT: u64 = 30;

/// The smallest state budget that a node can run with.
pub const STATE_BYTES_MIN: u64 = 2_000_000;

/// The division of a node's memory budget. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    pub total: u64,
    /// Memory that does not depend on load: the process, its threads, `fallback_counters`,
    /// `log_cache`, and Raft with its queues.
    pub fixed: u64,
    pub fallback_counters: u64,
    /// The cache of recent Raft log entries.
    pub log_cache: u64,
    /// The base cost of open client connections.
    pub connections: u64,
    /// The pool that connections borrow from for large requests and responses. The admin port has a
    /// second pool of this size.
    pub buffers: u64,
    /// The remainder, for counters, operators' records and all other state.
    pub state: u64,
    pub is_cluster: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    SingleNode,
    Cluster,
}

impl MemoryPlan {
    /// Divides `total` bytes for a node with `threads` frontend threads.
    pub fn new(total: u64, threads: u64, topology: Topology) -> Self {
        let is_cluster = topology == Topology::Cluster;
        let fraction =
            |divisor: u64, mebibytes_max: u64| (total / divisor).min(mebibytes_max << 20);
        let log_cache = if is_cluster { fraction(32, 64) } else { 0 };
        let raft = if is_cluster { RAFT_BYTES + fraction(16, 256) } else { 0 };
        let fallback_counters = fraction(128, 64);
        let fixed = PROCESS_BYTES + threads * THREAD_BYTES + fallback_counters + log_cache + raft;
        let connections = total / 8;
        let buffers = fraction(24, 1024);

        let left = total.saturating_sub(fixed + connections + 2 * buffers);
        // A replica needs no extra memory for snapshots, because its state is counted twice.
        let state = if is_cluster { left } else { left - left / (SNAPSHOT_DIVISOR + 1) };
        Self { total, fixed, fallback_counters, log_cache, connections, buffers, state, is_cluster }
    }

    /// Returns the smallest plan, in whole megabytes, that leaves [`STATE_BYTES_MIN`] for the
    /// state.
    pub fn minimum(threads: u64, topology: Topology) -> Self {
        let mut plan = Self::new(0, threads, topology);
        while plan.state < STATE_BYTES_MIN {
            plan = Self::new(plan.total + 1_000_000, threads, topology);
        }
        plan
    }
}

#[derive(Default)]
pub(super) struct BudgetState {
    /// Unset in tests and CLI commands, which have no budget.
    local: OnceLock<LocalBudget>,
    observed: Mutex<ObservedMemory>,
}

struct LocalBudget {
    plan: MemoryPlan,
    /// Where the budget came from, in human-readable form.
    source: String,
    /// Shared by all ports except the admin port.
    client_pool: Arc<ConnectionMemory>,
    admin_pool: Arc<ConnectionMemory>,
}

#[derive(Default)]
struct ObservedMemory {
    /// Resident bytes that the accounting does not explain. They reduce the state's maximum.
    untracked: u64,
    /// The last budget that each other member reported, by Raft node id.
    members: BTreeMap<u64, MemberBudget>,
}

/// The state's memory usage, in bytes. All zero if the node has no budget.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// The budget of the whole process.
    pub budget: u64,
    /// Where the budget came from, in human-readable form.
    pub source: String,
    pub used: u64,
    /// Allocated but unused until the table shrinks. Only counters of the same kind can reuse this
    /// memory.
    pub idle: u64,
    /// The usage from which only limits within their reserves get new keys.
    pub max: u64,
    /// The member with the smallest budget, if that budget is smaller than this node's.
    pub smallest_node: Option<u64>,
}

/// The error for identities or overrides that do not fit in the memory budget.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not enough memory for more identities and overrides{}: {} of {} are used, and these records \
     may use at most five eighths; remove some, or raise {setting}",
    need_clause(*bytes),
    format_megabytes(*used),
    format_megabytes(*max)
)]
pub struct NoMemoryForRecords {
    bytes: u64,
    used: u64,
    max: u64,
    setting: String,
}

/// Returns the clause of the error message that says how much memory the records need. The clause
/// is empty for small sizes.
fn need_clause(bytes: u64) -> String {
    if bytes < 1_000_000 {
        return String::new();
    }
    format!(", which need {}", format_megabytes(2 * bytes))
}

/// Formats `bytes` as decimal megabytes, rounded to the nearest.
pub fn format_megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.saturating_add(500_000) / 1_000_000)
}

/// The part of the service that tracks the memory budget.
#[derive(Clone, Copy)]
pub struct MemoryBudget<'a> {
    pub(super) core: &'a Core,
    pub(super) budget: &'a BudgetState,
    pub(super) redis: &'a RedisState,
}

impl MemoryBudget<'_> {
    /// Records the process's anonymous resident bytes, and deducts untracked memory from the
    /// state's maximum. Returns `true` if memory is filling up, in which case the caller should
    /// sample more often.
    pub fn record_resident(self, resident: u64) -> bool {
        let Some(LocalBudget { plan, client_pool, admin_pool, .. }) = self.budget.local.get()
        else {
            return false;
        };
        self.core.state.budget().set_record_bytes(self.core.loaded().record_bytes());

        let table = self.core.state.table();
        // Before-images are the old values of counters that change while a snapshot is written.
        let before_images = table.before_images_allocated();
        let connections = client_pool.bytes() + admin_pool.bytes();
        let counted =
            plan.fixed + connections + before_images + self.core.state.headroom(&table).used();

        let mut observed_memory = lock(&self.budget.observed);
        observed_memory.untracked = resident.saturating_sub(counted);
        self.update_state_max(&observed_memory);

        let headroom = self.core.state.refresh_headroom(&table);
        headroom.available(DemandClass::NewKey) <= headroom.percent_of_max(WATCH_PERCENT)
    }

    pub fn has_untracked(self) -> bool {
        lock(&self.budget.observed).untracked > 0
    }

    /// Queries the other members for their budgets, and updates the state's maximum. A member that
    /// does not respond keeps its last known budget.
    ///
    /// Returns each member's planned state size, or `None` if there is no cluster to query.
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
                // Otherwise a past flood of keys would count for as long as the member is down.
                silent.held = [0; _];
            }
        }

        self.update_state_max(&observed_memory);
        Some(observed_memory.members.iter().map(|(node, budget)| (*node, budget.planned)).collect())
    }

    /// Restores what [`Self::fetch_member_budgets`] returned before a restart.
    pub fn restore_member_budgets(self, members: &BTreeMap<u64, u64>) {
        let mut observed_memory = lock(&self.budget.observed);
        let budget = |max| MemberBudget { planned: max, max, held: [0; _] };
        observed_memory.members = members.iter().map(|(node, max)| (*node, budget(*max))).collect();
        self.update_state_max(&observed_memory);
    }

    /// Returns the budget that this node reports to its peers.
    pub(super) fn local_budget(self) -> MemberBudget {
        let planned = self.planned_state();
        let max = planned.saturating_sub(lock(&self.budget.observed).untracked);
        MemberBudget { planned, max, held: self.core.state.table().allocated().to_words() }
    }

    /// Returns the memory that Redis clients' keys may use: the configured maximum, or less if the
    /// budget requires.
    pub fn redis_bytes_max(self) -> u64 {
        self.redis_bytes_within(&self.core.state.headroom(&self.core.state.table()))
    }

    /// Like [`Self::redis_bytes_max`], for a caller that is about to write. A flood of Redis keys
    /// then makes checks pass admission at once.
    pub(crate) fn refresh_redis_bytes_max(self) -> u64 {
        self.redis_bytes_within(&self.core.state.refresh_headroom(&self.core.state.table()))
    }

    fn redis_bytes_within(self, headroom: &Headroom<'_>) -> u64 {
        self.redis.bytes_max.load(Ordering::Relaxed).min(headroom.store_bytes_max())
    }

    /// Updates the size of the operators' records, and admits `bytes` more of them in `class`.
    pub fn admit_records(self, class: DemandClass, bytes: u64) -> Result<(), NoMemoryForRecords> {
        let state = &self.core.state;
        state.budget().set_record_bytes(self.core.loaded().record_bytes());
        let demand = MemoryDemand::from_heap(bytes);
        if bytes == 0 || state.refresh_headroom(&state.table()).admits(class, demand) {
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

    /// Compiles a policy from pairs of file name and text. This call blocks.
    ///
    /// # Errors
    ///
    /// Fails if the policy is invalid, or if some member has no memory for it beside the current
    /// policy.
    pub fn compile_policy(self, texts: &[(String, String)]) -> Result<Policy, LoadErrors> {
        let max = self.core.state.budget().max();
        let used = self.core.state.headroom(&self.core.state.table()).used();
        let free = max.saturating_sub(used);

        let sources: Vec<Source<'_>> =
            texts.iter().map(|(name, text)| Source { name, text }).collect();
        Policy::compile_within(&sources, self.core.state.seed(), free.saturating_add(POLICY_BYTES))
    }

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
            max: headroom.ceiling(DemandClass::NewKey),
            smallest_node: smallest
                .filter(|(_, member)| member.planned < local.plan.state)
                .map(|(node, _)| *node),
        }
    }

    /// Returns a warning for operators if the state is close to its maximum.
    pub fn alarm(self) -> Option<String> {
        let stats = self.stats();
        let used = stats.used + stats.idle;
        // Idle memory counts, but what a past flood left behind must not raise the alarm by itself,
        // because new counters of the same kind can reuse it.
        let threshold =
            stats.max / DemandClass::NewKey.percent() * DemandClass::Unchecked.percent();
        let is_near = used > threshold && stats.used > stats.idle;
        is_near.then(|| {
            format!(
                "memory is nearly full: counters and other state use {} of {}, and once it is \
                 full, new keys get no exact decision: check for a flood of unique keys, or \
                 raise {}",
                format_megabytes(used),
                format_megabytes(stats.max),
                stats.setting()
            )
        })
    }

    fn planned_state(self) -> u64 {
        self.budget.local.get().map_or(u64::MAX, |local| local.plan.state)
    }

    /// Applies the smallest maximum and the largest footprint of any member, because every member
    /// must be able to store the state.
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
    /// Applies `plan`. Call this once, before the ports open. `source` tells operators where the
    /// budget came from.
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

        let _ = self.budget.local.set(LocalBudget { plan, source, client_pool, admin_pool });
        self.memory().update_state_max(&lock(&self.budget.observed));
    }
}

impl MemoryStats {
    /// Names the setting that an operator must raise, for use in messages.
    pub fn setting(&self) -> String {
        match self.smallest_node {
            Some(node) => format!("`--max-memory` on node {node}, which has the lowest value"),
            None => "`--max-memory`".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests;
