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
//! Each of them imports only those below it. Beside them stands what they share: the policy in force
//! (`loaded_policy.rs`), the cluster (`cluster.rs`), the [`budget`] of memory, the room of
//! each limit in the table (`room.rs`), and the state for Redis clients (`redis_state.rs`).

pub mod check;

pub mod operator;

pub mod observe;

mod loaded_policy;

mod cluster;

pub mod budget;

mod room;

mod redis_state;

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::clock::{Clock, SystemClock};
use crate::engine::key::{KeySpace, Seed};
use crate::engine::state::State;
use crate::engine::time::Nanos;
use crate::metrics::cells::{Cells, Protocol};
use crate::policy::OutOfNumbers;

use check::hold::Holding;
use check::wrong_tokens::WrongTokens;
use cluster::Membership;
use observe::activity::Activity;
use room::{cap_inline, cap_limits};

pub use crate::redis::projects::RedisLimiter;
pub use budget::connections::{ConnectionGuard, Connections};
pub use check::batch::{Batch, SharedDecider};
pub use check::decide::{Decider, WithRequest};
pub use check::direct::{DirectCheck, DirectChecks, DirectOutcome};
pub use check::problem::Problem;
pub use check::redis_requests::StoreRequest;
pub use check::request::{
    Intent, ItemOutcome, LogPosition, PartOutcome, Requests, ServiceView, StatedRate,
};
pub use check::round::Round;
pub use check::wrong_tokens::{ShownToken, client_number};
pub use cluster::{
    ChangeReply, ClusterControl, ClusterError, ClusterFuture, Consensus, GroupReply, InitCluster,
    NewCluster, Peers, Promotion,
};
pub use loaded_policy::LoadedPolicy;
pub use observe::audit::{AuditLog, Author, Changed};
pub use observe::cluster_status::{ClusterCounts, ClusterStatus, MemberStatus};
pub use observe::denial_log::{
    AdviceTopic, Cause, Denial, DenialLog, DeniedBy, DueDenial, LogEvent,
};
pub use observe::notices::{Notice, Notices};
pub use observe::unserved::{Unserved, UnservedCause, UnservedLine};
pub use operator::admission::Growth;
pub use operator::audit_text::perhaps;
pub use operator::change_queue::{
    ChangeBatch, ChangeLock, ChangeQueue, NotSaved, PendingSave, QueueFull,
};
pub use operator::emergency::Emergencies;
pub use operator::operator_changes::{
    ChangeControl, ChangeError, OperatorState, PreparedPolicy, Reloads,
};
pub use operator::rows::{
    HashedIdentity, IdentityName, IdentityValue, ROWS_MAX, Row, RowEffect, RowReport, RowsReport,
};
pub use operator::submit::{RowMade, RowsError};
pub use redis_state::{RedisNode, RedisState};
pub use room::{FULL_FOR, LIMIT_KEYS_PERCENT, RefusedKeys, default_limit_keys_max};

/// The running limiter, which all frontends share.
pub struct Service {
    /// All that requests change.
    pub state: State,
    /// The policy in force, with overrides and identities. A frontend loads it once for a batch of
    /// requests. Operator changes replace it as a whole.
    pub policy: ArcSwap<LoadedPolicy>,
    /// What operator changes need besides the policy in force.
    pub control: ChangeControl,
    /// Operator changes that wait to be saved. It has a lock. Whoever also needs `control` must
    /// lock that first.
    pub change_queue: ChangeQueue,
    /// What an operator wants answered while the cluster has no majority.
    pub emergencies: Emergencies,
    /// Answers that wait for the turn of their request.
    pub holding: Holding,
    /// Denials that wait to be logged.
    pub denials: DenialLog,
    /// Keys for which their limits had no room.
    pub refused_keys: RefusedKeys,
    /// The budget of memory.
    memory: budget::MemoryBudget,
    /// Notices that wait to be delivered.
    pub notices: Notices,
    /// What operators see in the console.
    activity: Activity,
    /// Changes that wait to be logged.
    pub audit: AuditLog,
    /// Slows down clients that guess tokens.
    wrong_tokens: WrongTokens,
    /// The clock that decides requests.
    pub clock: Arc<Clock>,
    /// Counts for metrics.
    pub cells: Arc<Cells>,
    /// Identifies the counters: a service with another id has other counters.
    pub id: [u8; 16],
    /// Key spaces of inline limits.
    pub inline: InlineSpaces,
    /// What concerns limiters that were written for Redis.
    pub redis: Box<RedisState>,
    connections: [Arc<Connections>; Protocol::ALL.len()],
    cluster: Membership,
    /// Asks for a snapshot. Set if the node has a data directory.
    pub snapshots: OnceLock<RequestSnapshot>,
    draining: AtomicBool,
    /// When the service started, by the system's raw clock.
    started_at: u64,
}

/// A snapshot that was written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotReport {
    /// Path of the file.
    pub file: String,
    /// The number of counters in it, including those of permits.
    pub counters: u64,
    /// Size of the file.
    pub bytes: u64,
    /// How long it took to write.
    pub seconds: f64,
}

/// A snapshot that was written, and the bytes of its file.
pub struct TakenSnapshot {
    /// What was written.
    pub report: SnapshotReport,
    /// The file's bytes. They stay readable when a later snapshot replaces the file.
    pub bytes: Box<dyn Deref<Target = [u8]> + Send>,
}

impl AsRef<[u8]> for TakenSnapshot {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Resolves to a snapshot, or to the reason why none was written.
pub type SnapshotReply = oneshot::Receiver<Result<TakenSnapshot, String>>;

/// Asks for a snapshot now.
pub type RequestSnapshot = Box<dyn Fn() -> SnapshotReply + Send + Sync>;

/// Key spaces of inline limits, which clients define in their requests. No policy uses these
/// spaces, so no client can change a counter of the policy.
pub struct InlineSpaces {
    /// Buckets.
    pub bucket: KeySpace,
    /// Sliding windows. The key contains the length.
    pub sliding: KeySpace,
    /// Fixed windows. The key contains length and alignment.
    pub fixed: KeySpace,
    /// Concurrency limits.
    pub concurrent: KeySpace,
    /// Levels.
    pub level: KeySpace,
}

impl InlineSpaces {
    fn derive(seed: &Seed) -> Self {
        let space = |kind: &str| KeySpace::derive(seed, [&b"inline"[..], kind.as_bytes()]);
        Self {
            bucket: space("bucket"),
            sliding: space("sliding"),
            fixed: space("fixed"),
            concurrent: space("concurrent"),
            level: space("level"),
        }
    }
}

impl Service {
    /// A service with an empty table, under the policy of `loaded`.
    ///
    /// # Errors
    /// If the policy has more limits, APIs or classes than there are numbers for.
    pub fn new(
        keys_max: u64,
        connections_max: u64,
        id: [u8; 16],
        seed: &Seed,
        clock: Arc<Clock>,
        loaded: LoadedPolicy,
    ) -> Result<Arc<Self>, OutOfNumbers> {
        Self::with_state(State::new(keys_max, seed), connections_max, id, clock, loaded)
    }

    /// A service with this state, under the policy of `loaded`.
    ///
    /// # Errors
    /// As [`Service::new`].
    pub fn with_state(
        state: State,
        connections_max: u64,
        id: [u8; 16],
        clock: Arc<Clock>,
        mut loaded: LoadedPolicy,
    ) -> Result<Arc<Self>, OutOfNumbers> {
        let (table, seed) = (state.table(), *state.seed());
        cap_inline(&table);
        // The counters of a restored table refer to limits by number. So the first policy must keep
        // the numbers that it was compiled with.
        let control = ChangeControl::begin(&mut loaded)?;
        cap_limits(&table, &loaded.policy);
        Ok(Arc::new(Self {
            state,
            policy: ArcSwap::from_pointee(loaded),
            control,
            change_queue: ChangeQueue::default(),
            emergencies: Emergencies::default(),
            denials: DenialLog::new(),
            refused_keys: RefusedKeys::new(),
            memory: budget::MemoryBudget::default(),
            notices: Notices::new(&seed),
            activity: Activity::default(),
            audit: AuditLog::default(),
            wrong_tokens: WrongTokens::new(),
            clock,
            cells: Cells::new(),
            id,
            inline: InlineSpaces::derive(&seed),
            redis: Box::new(RedisState::new()),
            connections: Protocol::ALL.map(|_| Connections::new(connections_max)),
            cluster: Membership::default(),
            snapshots: OnceLock::new(),
            holding: Holding::default(),
            draining: AtomicBool::new(false),
            started_at: SystemClock::raw(),
        }))
    }

    /// The open connections of the frontend that speaks `protocol`.
    pub fn connections(&self, protocol: Protocol) -> &Arc<Connections> {
        &self.connections[protocol as usize]
    }

    /// How long the service has run. Its own clock may be much older: a node that joins a cluster takes
    /// over the cluster's time.
    pub fn uptime(&self) -> Nanos {
        Nanos::new(SystemClock::raw().saturating_sub(self.started_at))
    }

    /// Tells the frontends to take no new work, because the node is stopping.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Whether [`Service::drain`] was called.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Whether the node takes new work, and can decide it.
    pub fn is_ready(&self) -> bool {
        !self.is_draining() && self.peers().problem().is_none()
    }
}

#[cfg(any(test, fuzzing))]
pub(crate) mod tests;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
