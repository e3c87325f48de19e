//! The running limiter behind all frontends: the state, the policy in force, the clock
//! and the counts for metrics. It opens no sockets and no files, and writes no log lines. `node`
//! starts it, and does these things for it.
//!
//! | folder | what it does |
//! | --- | --- |
//! | [`check`] | decides the requests of clients |
//! | [`operator`] | changes records: the policy, overrides, identities and principals |
//! | [`observe`] | tells people what happens |
//!
//! Each of them imports only those below it. Beside them stands what they share: the policy in
//! force (`loaded_policy.rs`), the cluster (`cluster.rs`), the [`budget`] of memory, the capacity
//! of each limit in the table (`headroom.rs`), and the state for Redis clients (`redis_state.rs`).
//!
//! A [`Service`] owns all of this, and hands out small parts that each do one job, such as
//! [`check::DeferredWrites`] or [`operator::Policies`]. They build on its [`Core`]. A function takes the
//! part that it needs, and the whole service only if it needs many.
//!
//! The doc of an error may begin with who must act on it: `Caller:`, `Operator:`, or `Us:` for the
//! developers.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

pub mod check;

pub mod operator;

pub mod observe;

mod loaded_policy;

mod cluster;

pub mod budget;

mod headroom;

mod redis_state;

mod outcome_counts;

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::{ArcSwap, Guard};
use tollkeeper_engine::batch::{Command, CommandBatch, CommandDetails, Operands};
use tollkeeper_engine::billing::finality::Finality;
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_platform::clock::{Clock, SystemClock};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::IdAllocationError;

use budget::{BudgetState, MemoryBudget};
use check::CheckContext;
use cluster::ClusterHandles;
use headroom::{RefusedKeys, cap_inline, cap_limits, configure_totals};
use observe::ObserveContext;
use operator::OperatorContext;

pub use budget::connections::{ConnectionGuard, Connections};
pub use check::InlineSpaces;
pub use check::auth_throttle::{TokenValidity, client_key};
pub use check::decide::Decider;
pub use check::direct::{DirectCheck, DirectChecks, DirectOutcome, DirectRequest};
pub use check::early_replies::UnconfirmedReplies;
pub use check::error::CheckError;
pub use check::idempotency::{BadChargeTime, REQUEST_ID_BYTES_MAX, RawIdempotencyKey};
pub use check::pipeline::RequestPipeline;
pub use check::redis_requests::StoreRequest;
pub use check::relay::run_wake_relay;
pub use check::request::{
    Attempt, Intent, ItemMut, ItemOutcome, ItemView, LogPosition, PartOutcome, RequestRate,
    Requests, ServiceView, WithRequest,
};
pub use check::request_batch::{RequestBatch, SharedDecider};
pub use cluster::{
    BatchReply, ChangeReply, ClusterControl, ClusterError, ClusterFuture, Consensus, GatedChange,
    InitCluster, NewCluster, NodeReason, Peers, Promotion, ReadinessError,
};
pub use headroom::{Capacity, FULL_FOR, LIMIT_KEYS_PERCENT, default_limit_keys_max};
pub use loaded_policy::LoadedPolicy;
pub use observe::audit::{AuditEntry, AuditLog, Author};
pub use observe::cluster_status::{ClusterCounts, ClusterStatus, MemberStatus};
pub use observe::denial_log::{
    AdviceTopic, Cause, Denial, DenialLog, DeniedBy, DueDenial, LogEvent,
};
pub use observe::unserved::{DISCONNECTED_EARLY, Unserved, UnservedCause, UnservedLine};
pub use observe::webhook_events::{WebhookCounts, WebhookEvent, WebhookEvents};
pub use operator::audit_text::in_doubt_text;
pub use operator::billing::credits::CreditDryRun;
pub use operator::billing::erasure::{EraseError, ErasedTotals};
pub use operator::billing::orphans::{OrphanedBalances, check_balances};
pub use operator::change_queue::{
    ChangeBatch, ChangeLock, ChangeQueue, NoCapacity, NotSaved, PendingSave,
};
pub use operator::for_tests::ForTestsError;
pub use operator::growth::{CapacityError, Growth};
pub use operator::legacy::NeedsUpgrade;
pub use operator::outage_override::{OutageOverrideError, OutageOverrides};
pub use operator::policies::{PreparedPolicy, Reloads, ReplaceError};
pub use operator::record_rules::RecordError;
pub use operator::records::{ChangeError, InvalidChange, OperatorState};
pub use operator::rows::{
    HashedIdentity, IdentityName, IdentityValue, LayerSelector, ROWS_MAX, Row, RowEffect, RowError,
    RowReport, RowsReport,
};
pub use operator::snapshots::{
    RequestSnapshot, SnapshotFailure, SnapshotReply, SnapshotReport, TakenSnapshot,
};
pub use operator::submit::{AppliedRow, RowsError};
pub use operator::write_offs::ForgiveError;
pub use outcome_counts::OutcomeCounts;
pub use redis_state::{RedisNode, RedisState};
pub use tollkeeper_redis::early::EarlyStore;
pub use tollkeeper_redis::limiters::RedisLimiter;

/// The running limiter, which all frontends share. It owns all data, and hands out its *parts*.
///
/// A part, such as [`Service::deferred_writes`], does one job and borrows only what that needs. It is cheap
/// to make and to copy. The service dereferences to its [`Core`].
pub struct Service {
    core: Core,
    check: CheckContext,
    operator: OperatorContext,
    observe: ObserveContext,
    budget: BudgetState,
    connections: [Arc<Connections>; Protocol::ALL.len()],
    refused_keys: RefusedKeys,
    redis: Box<RedisState>,
    id: [u8; 16],
}

impl Service {
    /// A service with this state, under the policy of `loaded`.
    ///
    /// # Errors
    /// If the policy has more limits, APIs or classes than there are numbers for.
    pub fn with_state(
        state: State,
        connections_max: u64,
        id: [u8; 16],
        clock: Arc<Clock>,
        mut loaded: LoadedPolicy,
    ) -> Result<Arc<Self>, IdAllocationError> {
        let table = state.table();
        let seed = *state.seed();
        cap_inline(&table);

        // The counters of a restored table refer to limits by number. So the first policy must keep
        // the numbers that it was compiled with.
        let operator = OperatorContext::new(&mut loaded)?;
        cap_limits(&state, &loaded.policy);
        state.credits().set_low_thresholds(loaded.policy.low_balance_thresholds());
        configure_totals(&state, &loaded.policy, loaded.loaded_at, |limit| {
            table.keys_of(limit) > 0
        });

        let core = Core {
            state,
            policy: ArcSwap::from_pointee(loaded),
            clock,
            cluster: ClusterHandles::default(),
            draining: AtomicBool::new(false),
            started_at: SystemClock::raw(),
        };
        Ok(Arc::new(Self {
            core,
            check: CheckContext::new(&seed),
            operator,
            observe: ObserveContext::new(&seed),
            budget: BudgetState::default(),
            connections: Protocol::ALL.map(|_| Connections::new(connections_max)),
            refused_keys: RefusedKeys::new(),
            redis: Box::new(RedisState::new()),
            id,
        }))
    }

    /// Identifies the counters: a service with another id has other counters.
    pub fn id(&self) -> [u8; 16] {
        self.id
    }

    /// What concerns limiters that were written for Redis.
    pub fn redis(&self) -> &RedisState {
        &self.redis
    }

    /// The open connections of the frontend that speaks `protocol`.
    pub fn connections(&self, protocol: Protocol) -> &Arc<Connections> {
        &self.connections[protocol as usize]
    }

    /// The budget of memory.
    pub fn memory(&self) -> MemoryBudget<'_> {
        MemoryBudget { core: &self.core, budget: &self.budget, redis: &self.redis }
    }

    /// The room for counters and totals.
    pub fn capacity(&self) -> Capacity<'_> {
        Capacity { core: &self.core, memory: self.memory(), refused_keys: &self.refused_keys }
    }
}

impl Deref for Service {
    type Target = Core;

    #[inline]
    fn deref(&self) -> &Core {
        &self.core
    }
}

/// What nearly all parts of a [`Service`] need: the state, the policy in force, the clock and the
/// cluster. It knows none of those parts.
pub struct Core {
    state: State,
    /// Operator changes replace it as a whole.
    policy: ArcSwap<LoadedPolicy>,
    clock: Arc<Clock>,
    cluster: ClusterHandles,
    draining: AtomicBool,
    /// When the service started, by the system's raw clock.
    started_at: u64,
}

impl Core {
    /// All that requests change.
    #[inline]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The policy in force, with overrides and identities, for a short look.
    #[inline]
    pub fn loaded(&self) -> Guard<Arc<LoadedPolicy>> {
        self.policy.load()
    }

    /// As [`Core::loaded`], for a caller that keeps the policy while it waits.
    pub fn loaded_arc(&self) -> Arc<LoadedPolicy> {
        self.policy.load_full()
    }

    /// The clock that decides requests.
    #[inline]
    pub fn clock(&self) -> &Arc<Clock> {
        &self.clock
    }

    /// The time by [`Core::clock`].
    #[inline]
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// The second of the calendar by which grants expire.
    pub fn credits_time(&self) -> u32 {
        to_epoch_secs(self.now().calendar())
    }

    /// How long the service has run. Its own clock may be much older: a node that joins a cluster
    /// takes over the cluster's time.
    pub fn uptime(&self) -> Nanos {
        Nanos::new(SystemClock::raw().saturating_sub(self.started_at))
    }

    /// Tells the frontends to take no new work, because the node is stopping.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Whether [`Core::drain`] was called.
    #[inline]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Whether the node takes new work, and can decide it.
    pub fn is_ready(&self) -> bool {
        !self.is_draining() && self.peers().unready_reason().is_none()
    }

    /// The memory for totals and request ids, as this node sees it.
    fn growth_budget(&self) -> GrowthBudget {
        self.state.headroom(&self.state.table()).growth_budget()
    }

    /// Looks which totals are final. In a cluster that goes by the time of the last entry.
    pub fn finality(&self) -> Finality {
        if !self.is_in_cluster() {
            self.state.expire(&mut self.clock.decision_clock());
        }
        self.state.finality(self.now())
    }

    /// Reads a counter in this node's table, and charges nothing. `None`: the engine refuses.
    pub fn read_counter(&self, charge: Charge, now: Now) -> Option<Reading> {
        let table = self.state.table();
        let mut readings = Vec::new();
        let _ =
            self.state.peek(&[charge], &table.pin(), &mut DecisionClock::at(now), &mut readings);
        let mut reading = readings.pop()?;
        if !charge.is_payment() {
            // It may be a link that is read outside its chain.
            reading.count_as_used(self.state.held(&charge, &table.pin(), now));
        }
        Some(reading)
    }

    /// Performs commands without operands, whose outcomes nobody needs: at once, or through the
    /// cluster's log.
    pub fn execute_without_reply<F: FnMut() -> Now>(
        &self,
        commands: Vec<Command>,
        decision_clock: &mut DecisionClock<F>,
    ) {
        if let Some(consensus) = self.log() {
            let batch = CommandBatch { commands, ..CommandBatch::default() };
            return consensus.submit_without_reply(&batch, self.policy.load().policy.log_version());
        }

        let table = self.state.table();
        let details = &mut CommandDetails::default();
        for command in commands {
            self.state.apply(command, Operands::default(), &table.pin(), decision_clock, details);
        }
    }
}

/// Locks a mutex, also if a thread has panicked with it. In a release build a panic ends the
/// process, so no poisoned lock is met there.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(any(test, feature = "testing"))]
pub mod tests;

#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
