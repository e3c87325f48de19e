//! Decides the requests of clients. It owns them from when a frontend has parsed them until it
//! reads their outcomes. It changes counters, but never the policy or an operator's records.
//!
//! A request passes through it in four steps:
//!
//! 1. **Collect** (`request.rs`). The frontend parses what it has read from a connection, and adds
//!    each request to [`Requests`](super::Requests).
//! 2. **Resolve** (`request/resolve.rs`). The policy says which counters each request charges, and
//!    how many units.
//! 3. **Decide**. `way.rs` chooses how each request is answered: by this node's table, from memory,
//!    or through the cluster's log. Requests for the log are sent as one group (`consensus.rs`),
//!    and a [`RequestPipeline`](super::RequestPipeline) waits until this node has performed it (`round.rs`). A
//!    [`Decider`](super::Decider) performs the rest (`decide.rs`), and counts all outcomes
//!    (`counting.rs`). If no exact decision comes in time, the node decides by itself (`local.rs`),
//!    and tells the log afterwards (`corrections.rs` and `arrears.rs`).
//! 4. **Answer** (`request/outcome.rs`). The frontend reads each
//!    [`ItemOutcome`](super::ItemOutcome), or the [`CheckError`](super::CheckError) that prevented a
//!    decision, and writes it in its protocol.
//!
//! The binary frontend does these steps itself. All others use a [`Batch`](super::Batch)
//! (`batch.rs`), which does steps 2 and 3 in one call. It can also park the answer to a delayed
//! request (`parking.rs`).
//!
//! Usage totals and other billing code are in `billing/`.
//!
//! Commands and scripts of Redis limiters have no policy, and go to the store
//! (`redis_requests.rs`). `redis.rs` counts them.

pub(super) mod request;

mod decision_path;

pub(super) mod decide;

mod counting;

pub(super) mod direct;

mod local_fallback;

mod local_state;

mod unreconciled;

mod reconciliation;

mod deferred_writes;

pub(super) mod idempotency;

mod consensus;

pub(super) mod relay;

pub(super) mod pipeline;

pub(super) mod request_batch;

mod parking;

mod parking_slots;

pub(super) mod error;

mod memory_gate;

mod billing;

mod denial_spans;

mod samples;

mod redis;

pub(super) mod redis_requests;

pub(super) mod early_replies;

pub(super) mod auth_throttle;

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::session::IdempotencyTtls;
use tollkeeper_engine::time::Nanos;

use super::Service;

use auth_throttle::AuthThrottle;
use local_state::LocalState;
use parking_slots::ParkingSlots;

pub use billing::absence_detector::AbsenceDetector;
pub use billing::member_sync::MemberSync;
pub use deferred_writes::{DeferredWrites, run_flusher};
pub use idempotency::Idempotency;
pub use local_fallback::FallbackDecider;

/// What the service keeps for checks, besides the state.
pub(super) struct CheckContext {
    inline: InlineSpaces,
    auth_throttle: AuthThrottle,
    local: LocalState,
    /// The answers that wait for the turn of their request.
    parked: Mutex<ParkingSlots>,
    /// The longest that the HTTP port parks an answer.
    http_park_max: OnceLock<Nanos>,
    /// Hashes the request ids that callers choose.
    idempotency_key_space: KeySpace,
    idempotency_ttls: OnceLock<IdempotencyTtls>,
    /// The members that this node missed at its last look.
    missing_members: Mutex<BTreeMap<u64, billing::absence_detector::MissingMember>>,
    leave_state: billing::member_sync::LeaveState,
}

impl CheckContext {
    pub(super) fn new(seed: &Seed) -> Self {
        Self {
            inline: InlineSpaces::derive(seed),
            auth_throttle: AuthThrottle::new(),
            local: LocalState::new(),
            parked: Mutex::default(),
            http_park_max: OnceLock::new(),
            idempotency_key_space: KeySpace::derive(seed, [&b"request id"[..]]),
            idempotency_ttls: OnceLock::new(),
            missing_members: Mutex::default(),
            leave_state: billing::member_sync::LeaveState::default(),
        }
    }
}

impl Service {
    /// The key spaces of inline limits.
    #[inline]
    pub fn inline(&self) -> &InlineSpaces {
        &self.check.inline
    }

    /// Sets the longest that the HTTP port parks an answer. Only the first call counts.
    pub fn set_http_park_max(&self, longest: Nanos) {
        let _ = self.check.http_park_max.set(longest);
    }

    /// Request ids, and the times of refunds.
    #[inline]
    pub fn idempotency(&self) -> Idempotency<'_> {
        Idempotency {
            core: &self.core,
            key_space: &self.check.idempotency_key_space,
            ttls: &self.check.idempotency_ttls,
        }
    }

    /// What this node answers by itself.
    pub fn local_fallback(&self) -> FallbackDecider<'_> {
        FallbackDecider {
            core: &self.core,
            local: &self.check.local,
            leave_state: &self.check.leave_state,
            outage_overrides: self.outage_overrides(),
        }
    }

    /// What this node owes the log.
    #[inline]
    pub fn deferred_writes(&self) -> DeferredWrites<'_> {
        DeferredWrites { core: &self.core, local: &self.check.local }
    }

    /// Whether the nodes serve, have stopped or leave.
    pub fn member_sync(&self) -> MemberSync<'_> {
        MemberSync {
            core: &self.core,
            deferred_writes: self.deferred_writes(),
            leave_state: &self.check.leave_state,
        }
    }

    /// The members that are away.
    pub fn absence_detector(&self) -> AbsenceDetector<'_> {
        AbsenceDetector {
            core: &self.core,
            deferred_writes: self.deferred_writes(),
            member_sync: self.member_sync(),
            missing: &self.check.missing_members,
        }
    }
}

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
