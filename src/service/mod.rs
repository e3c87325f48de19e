//! The running limiter behind all frontends: the state, the policy in force, the clock
//! and the counts for metrics. It opens no sockets and no files, and writes no log lines. `node`
//! starts it, and does these things for it.
//!
//! A request passes through it in four steps:
//!
//! 1. **Collect** (`request.rs`). The frontend parses what it has read from a connection, and adds
//!    each request to [`Requests`].
//! 2. **Resolve** (`request/resolve.rs`). The policy says which counters each request charges, and
//!    how many units.
//! 3. **Decide** (`decide.rs`). A [`Decider`] charges the table, and counts the result. In a
//!    cluster, requests that change counters go through the replicated log (`consensus.rs`). They
//!    are sent as one group, which every node performs. A [`Round`] waits until this node has
//!    performed it (`round.rs`).
//! 4. **Answer** (`request/outcome.rs`). The frontend reads each [`ItemOutcome`], or the
//!    [`Problem`] that prevented a decision, and writes it in its protocol.
//!
//! The binary frontend does these steps itself. All others use a [`Batch`] (`batch.rs`), which does
//! steps 2 and 3 in one call. It can also hold the answer to a delayed request (`hold.rs`).
//!
//! Operators can change the policy, overrides and identities at run time (`operator_changes.rs`).
//! They ask in rows (`rows.rs`), which are admitted (`admission.rs`) and submitted (`submit.rs`).
//! The changes wait in a queue until they are on disk (`change_queue.rs`). In a cluster,
//! [`ClusterControl`] makes them on all nodes, and adds and removes nodes (`cluster_control.rs`).
//!
//! [`activity`] tells operators what is going on, and `notices.rs` tells other programs.

mod request;

mod decide;

mod direct;

mod consensus;

mod round;

mod batch;

mod hold;

mod problem;

mod room;

mod gate;

pub mod budget;

mod loaded_policy;

mod record_rules;

mod operator_changes;

mod admission;

mod rows;

mod submit;

mod change_queue;

mod cluster_control;

mod clock_repair;

mod emergency;

mod redis_state;

mod redis;

mod redis_requests;

pub mod activity;

mod notices;

mod denial_log;

mod audit;

mod audit_text;

mod connections;

mod unserved;

mod wrong_tokens;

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

pub use crate::redis::projects::RedisLimiter;
pub use admission::Growth;
pub use audit::{AuditLog, Author, Changed};
pub use audit_text::perhaps;
pub use batch::{Batch, SharedDecider};
pub use change_queue::{ChangeBatch, ChangeLock, ChangeQueue, NotSaved, PendingSave, QueueFull};
pub use cluster_control::{
    ChangeReply, ClusterControl, ClusterCounts, ClusterFuture, ClusterStatus, InitCluster,
    MemberStatus, NewCluster, Promotion,
};
pub use connections::{ConnectionGuard, Connections};
pub use consensus::{Consensus, GroupReply};
pub use decide::{Decider, WithRequest};
pub use denial_log::{AdviceTopic, Cause, Denial, DenialLog, DeniedBy, DueDenial, LogEvent};
pub use direct::{DirectCheck, DirectChecks, DirectOutcome};
pub use emergency::Emergencies;
pub use loaded_policy::LoadedPolicy;
pub use notices::{Notice, Notices};
pub use operator_changes::{ChangeControl, ChangeError, OperatorState, PreparedPolicy, Reloads};
pub use problem::Problem;
pub use redis_requests::StoreRequest;
pub use redis_state::{RedisNode, RedisState};
pub use request::{
    Intent, ItemOutcome, LogPosition, PartOutcome, Requests, ServiceView, StatedRate,
};
pub use room::{FULL_FOR, LIMIT_KEYS_PERCENT, RefusedKeys, default_limit_keys_max};
use room::{cap_inline, cap_limits};
pub use round::Round;
pub use rows::{
    HashedIdentity, IdentityName, IdentityValue, ROWS_MAX, Row, RowEffect, RowReport, RowsReport,
};
pub use submit::{RowMade, RowsError};

pub use unserved::{Unserved, UnservedCause, UnservedLine};
use wrong_tokens::WrongTokens;
pub use wrong_tokens::{ShownToken, client_number};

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
    pub holding: hold::Holding,
    /// Denials that wait to be logged.
    pub denials: DenialLog,
    /// Keys for which their limits had no room.
    pub refused_keys: RefusedKeys,
    /// The budget of memory.
    memory: budget::MemoryBudget,
    /// Notices that wait to be delivered.
    pub notices: Notices,
    /// What operators see in the console.
    activity: activity::Activity,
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
    /// The cluster's log, if this node is in a cluster. Set before any frontend opens.
    pub consensus: OnceLock<Arc<dyn Consensus>>,
    /// Commands for the cluster, if this node is in one. Set before any frontend opens.
    pub cluster_control: OnceLock<Arc<dyn ClusterControl>>,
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
            activity: activity::Activity::default(),
            audit: AuditLog::default(),
            wrong_tokens: WrongTokens::new(),
            clock,
            cells: Cells::new(),
            id,
            inline: InlineSpaces::derive(&seed),
            redis: Box::new(RedisState::new()),
            connections: Protocol::ALL.map(|_| Connections::new(connections_max)),
            consensus: OnceLock::new(),
            cluster_control: OnceLock::new(),
            snapshots: OnceLock::new(),
            holding: hold::Holding::default(),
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
}

#[cfg(any(test, fuzzing))]
pub(crate) mod tests;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
