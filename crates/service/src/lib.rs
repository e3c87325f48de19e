//! The running rate limiter behind all frontends: the state, the current policy, the clock and the
//! metric counters.
//!
//! This crate opens no sockets or files and writes no log lines. The `node` crate starts the
//! service and does the I/O.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`check`] | decides clients' requests |
//! | [`operator`] | changes records: the policy, overrides, identities and principals |
//! | [`observe`] | reports to operators |
//!
//! Each of these modules imports only those below it. They share the current policy
//! (`loaded_policy.rs`), the interface to the cluster (`cluster.rs`), the memory [`budget`], each
//! limit's capacity in the table (`headroom.rs`) and the state for Redis clients
//! (`redis_state.rs`).
//!
//! A [`Service`] owns all data, and provides small views that build on its [`Core`], such as
//! [`check::DeferredWrites`] and [`operator::Policies`]. A function should take the view that it
//! needs, and the whole service only if it needs many.
//!
//! The documentation of an error may start with who must act on it: `Caller:`, `Operator:`, or
//! `Us:` for Tollkeeper's developers.
//!
//! # Locks
//!
//! All threads share one [`Service`]:
//!
//! | data | synchronization | who waits |
//! | --- | --- | --- |
//! | counter table | atomic words with a lock bit | One narrow counter, such as a bucket, takes one compare-and-swap. Sliding windows, permits and multi-counter checks may lock briefly; see [`tollkeeper_engine::table`] |
//! | current policy | atomic pointer swap | nobody |
//! | clock | mutex, cached per thread | a thread refreshing its cache: about once a second, and after each log entry |
//! | sessions | 64 shard mutexes | numbered requests whose sessions are in the same shard. A command batch keeps the lock for consecutive checks of one session |
//! | free-form idempotency keys | mutex | requests with such a key |
//! | reservations | mutex | each reservation step. Running sums avoid scans under the lock |
//! | Redis store, evaluator | mutex each | Redis commands and scripts, except `CL.THROTTLE`. Slow ones have a dedicated thread. With early replies, workers use the leader's evaluator, and the Raft thread only try-locks it. Cleared keys are freed 1,000 at a time |
//! | operator changes, their write queue, audit log | mutex each | changes to overrides, identities, principals and counters |
//! | share holder registry | mutex | applying commands on limits with `answer = "memory"` |
//! | units admitted from shares | atomic cells; a journal mutex per thread | a worker, while a flush drains its journal |
//! | credits, holds | 1,024 page mutexes each for customers and balances; one mutex for the grant indexes | payments on the same page |
//! | usage totals | 1,024 page mutexes | charges on limits with `keep`. While a snapshot shares a page, a write copies one customer |
//! | local fallback counters | mutex | requests decided locally |
//! | parking slots | mutex | checks on limits with `delay`, if the node may park responses |
//! | permit queue | mutex, taken before that of the parking slots | checks that wait for a permit, or arrive while others wait |
//! | proposals | mutex | every batch that goes through the log |
//! | metrics | single-writer atomic cells | nobody |
//! | policy coverage, samples of the busiest keys | mutex; one per worker | no check: sampled checks only try-lock |
//! | denial log, webhook events, watchers' lines | bounded queues | nobody |
//!
//! The lock order is the caller's locks, then those that `State` takes: share holders, sessions,
//! reservations, credits, customers, the store, wall-time steps, totals.
//!
//! Each worker also has two mutexes of its own. HTTP, Envoy and Redis workers lock their
//! [`SharedDecider`] several times per batch, without contention. A batch with offenders or denials
//! locks the worker's mailbox twice, to take and return a tally; only the collector competes for
//! it.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the unit tests' helpers, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

pub mod check;

pub mod operator;

pub mod observe;

mod loaded_policy;

mod cluster;

pub mod budget;

mod policy_history;

mod headroom;

mod redis_discovery;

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
use headroom::{RefusedKeys, cap_inline, cap_limits, configure_billing};
use observe::ObserveContext;
use operator::OperatorContext;

pub use budget::connections::{ConnectionGuard, Connections};
pub use check::InlineSpaces;
pub use check::auth_throttle::{TokenValidity, client_key};
pub use check::batch::Batch;
pub use check::batch_driver::{BatchDriver, MustWait, PendingReads, Reordering};
pub use check::decide::Decider;
pub use check::early_replies::UnconfirmedReplies;
pub use check::error::CheckError;
pub use check::idempotency::{BadChargeTime, REQUEST_ID_BYTES_MAX, RawIdempotencyKey};
pub use check::permit_queue::PermitQueue;
pub use check::permit_waits::{PermitWaits, WaitBound};
pub use check::redis_requests::StoreRequest;
pub use check::relay::run_wake_relay;
pub use check::request::{
    Attempt, Intent, Item, ItemOutcome, ItemView, LogPosition, PackedValues, PartOutcome,
    RequestRate, Requests, ServiceView, Ticket,
};
pub use check::request_batch::{RequestBatch, SharedDecider};
pub use cluster::{
    BatchReply, ChangeReply, ClusterControl, ClusterError, ClusterFuture, Consensus, InitCluster,
    NewCluster, NodeError, Peers, Promotion, ReadinessError,
};
pub use headroom::{Capacity, FULL_FOR, LIMIT_KEYS_PERCENT, default_limit_keys_max};
pub use loaded_policy::LoadedPolicy;
pub use observe::audit::{AuditEntry, AuditLog, Author};
pub use observe::cluster_status::{ClusterCounts, ClusterStatus, MemberStatus, PriorityTransfer};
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
pub use policy_history::{
    PolicyConflict, PolicyHistory, PolicyMetadata, PolicySubmission, StoredPolicy,
};
pub use redis_discovery::{DiscoveryClient, DiscoveryMode, LIBRARY_NAME_BYTES_MAX};
pub use redis_state::{RedisNode, RedisState, RoleChange};
pub use tollkeeper_redis::early::EarlyReplyStore;
pub use tollkeeper_redis::limiters::RedisLimiter;

/// One node's rate limiter, shared by all frontends. Dereferences to [`Core`].
///
/// Methods such as [`Service::deferred_writes`] return *views*. A view has one purpose, borrows
/// only the data that it needs, and is cheap to create and copy.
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
    /// Creates a service from existing state, such as a restored snapshot.
    ///
    /// `connections_max` applies to each protocol separately.
    ///
    /// # Errors
    ///
    /// Fails if the policy has more limits, APIs or classes than there are ids.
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

        // Restored counters refer to limits by id, so the first policy must keep the ids that it
        // was compiled with.
        let operator = OperatorContext::new(&mut loaded)?;
        cap_limits(&state, &loaded.policy);
        configure_billing(&state, &loaded.policy, loaded.loaded_at, |limit| {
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

    /// Returns the id of this set of counters. A service with a different id has different
    /// counters.
    pub fn id(&self) -> [u8; 16] {
        self.id
    }

    pub fn redis(&self) -> &RedisState {
        &self.redis
    }

    pub fn connections(&self, protocol: Protocol) -> &Arc<Connections> {
        &self.connections[protocol as usize]
    }

    pub fn memory(&self) -> MemoryBudget<'_> {
        MemoryBudget { core: &self.core, budget: &self.budget, redis: &self.redis }
    }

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

/// The state, policy, clock and cluster handles that nearly all views of a [`Service`] need. The
/// core depends on no view.
pub struct Core {
    state: State,
    policy: ArcSwap<LoadedPolicy>,
    clock: Arc<Clock>,
    cluster: ClusterHandles,
    draining: AtomicBool,
    /// A reading of the raw monotonic clock, in nanoseconds.
    started_at: u64,
}

impl Core {
    #[inline]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the current policy for brief use.
    #[inline]
    pub fn loaded(&self) -> Guard<Arc<LoadedPolicy>> {
        self.policy.load()
    }

    /// Returns the current policy for callers that hold it for longer, such as across an await.
    pub fn loaded_arc(&self) -> Arc<LoadedPolicy> {
        self.policy.load_full()
    }

    #[inline]
    pub fn clock(&self) -> &Arc<Clock> {
        &self.clock
    }

    #[inline]
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// Returns the calendar time in Unix seconds, by which prepaid credits expire.
    pub fn credits_time(&self) -> u32 {
        to_epoch_secs(self.now().calendar())
    }

    /// Returns the time since the service started. Cluster time is no substitute, because a joining
    /// node adopts the cluster's time.
    pub fn uptime(&self) -> Nanos {
        Nanos::new(SystemClock::raw().saturating_sub(self.started_at))
    }

    /// Tells the frontends to accept no new work, because the node is shutting down.
    pub fn drain(&self) {
        // Pairs with the `Acquire` load in `is_draining`.
        self.draining.store(true, Ordering::Release);
    }

    #[inline]
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Whether the node accepts new requests and is able to decide them.
    pub fn is_ready(&self) -> bool {
        !self.is_draining() && self.peers().unready_reason().is_none()
    }

    /// Returns this node's view of the memory available for totals and idempotency keys.
    fn growth_budget(&self) -> GrowthBudget {
        self.state.headroom(&self.state.table()).growth_budget()
    }

    /// Determines which usage totals are final. In a cluster, this depends on the time of the last
    /// log entry.
    pub fn finality(&self) -> Finality {
        if !self.is_in_cluster() {
            self.state.expire(&mut self.clock.decision_clock());
        }
        self.state.finality(self.now())
    }

    /// Reads a counter from this node's table without charging it. Returns `None` if the engine
    /// rejects the charge.
    pub fn read_counter(&self, charge: Charge, now: Now) -> Option<Reading> {
        let table = self.state.table();
        let mut readings = Vec::new();
        let _ =
            self.state.peek(&[charge], &table.pin(), &mut DecisionClock::at(now), &mut readings);
        let mut reading = readings.pop()?;
        if !charge.is_payment() {
            // The limit may belong to a fallback chain, and is read here without that chain.
            reading.count_as_used(self.state.held(&charge, &table.pin(), now));
        }
        Some(reading)
    }

    /// Applies commands that have no operands, directly or through the Raft log, and discards their
    /// outcomes.
    pub fn execute_without_reply<F: FnMut() -> Now>(
        &self,
        commands: Vec<Command>,
        clock: &mut DecisionClock<F>,
    ) {
        if let Some(consensus) = self.log() {
            let batch = CommandBatch { commands, ..CommandBatch::default() };
            return consensus.submit_without_reply(&batch, self.policy.load().policy.log_version());
        }

        let table = self.state.table();
        let details = &mut CommandDetails::default();
        for command in commands {
            self.state.apply(command, Operands::default(), &table.pin(), clock, details);
        }
    }
}

/// Locks `mutex`, ignoring poisoning. Release builds abort on panic, so they never see a poisoned
/// lock.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(any(test, feature = "testing"))]
pub mod tests;

#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
