//! Takes client requests from the frontends to their outcomes.
//!
//! Every protocol needs the same decisions, metrics and billing, on a standalone node and in a
//! cluster. A frontend therefore only parses requests and writes responses, and this module does
//! the rest. It changes counters, but never the policy or operators' records.
//!
//! The requests of one socket read form a [`Batch`](crate::Batch), a state machine without I/O. It
//! takes each request through four steps:
//!
//! 1. **Collect** (`request.rs`). The frontend adds the requests to [`Requests`](crate::Requests).
//! 2. **Resolve** (`request/resolve.rs`). The policy turns each request into charges on counters.
//! 3. **Decide**. `decision_path.rs` selects this node's table, a quota share or the Raft log.
//!    Requests for the log form one command batch, and a
//!    [`BatchDriver`](crate::BatchDriver) waits until this node has applied it. A
//!    [`Decider`](crate::Decider) applies the other requests, and records all outcomes
//!    (`counting.rs`).
//! 4. **Respond** (`request/outcome.rs`). The frontend encodes each
//!    [`ItemOutcome`](crate::ItemOutcome) or [`CheckError`](crate::CheckError) in its protocol.
//!
//! Each step handles a *run* of ordinary checks in one loop, and passes any other request to a function
//! of its own. An ordinary check is one request that the policy's limits decide and charge. Only the
//! named methods of [`Item`](crate::Item) move a request from one stage to the next.
//!
//! If no exact decision arrives in time, the node decides locally (`local_fallback.rs`), and
//! updates the log afterwards (`reconciliation.rs` and `deferred_writes.rs`).
//!
//! A binary connection polls several batches at once, in [`PendingReads`](crate::PendingReads). The
//! other frontends await one [`RequestBatch`](crate::RequestBatch) at a time, which can park the
//! response to a delayed request (`parking.rs`).
//!
//! A check that waits for a permit takes these steps once per attempt (`permit_waits.rs`), and is in
//! `permit_queue.rs` in between.
//!
//! `billing/` maintains usage totals. Redis commands and scripts have no policy:
//! `redis_requests.rs` passes them to the store, and `redis.rs` counts them.

pub(super) mod batch;

pub(super) mod batch_driver;

pub(super) mod request_batch;

pub(super) mod request;

mod denial_shortcut;

mod decision_path;

pub(super) mod decide;

mod new_keys;

mod counting;

mod local_fallback;

mod local_state;

mod provisional_times;

mod unreconciled;

mod reconciliation;

mod deferred_writes;

pub(super) mod idempotency;

pub(super) mod relay;

mod parking;

mod parking_slots;

pub(super) mod permit_waits;

pub(super) mod permit_queue;

pub(super) mod error;

mod memory_gate;

mod billing;

mod denial_spans;

mod tail;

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
use permit_queue::{PermitQueue, PermitQueueState};

pub use billing::absence_detector::AbsenceDetector;
pub use billing::member_sync::MemberSync;
pub use billing::removal::{Removal, TimeOfDeathError};
pub use deferred_writes::{DeferredWrites, run_flusher};
pub use idempotency::Idempotency;
pub use local_fallback::FallbackDecider;

/// The state that all workers share for deciding requests. None of it is replicated.
pub(super) struct CheckContext {
    inline: InlineSpaces,
    auth_throttle: AuthThrottle,
    local: LocalState,
    /// The responses to delayed requests that are not due yet.
    parked: Mutex<ParkingSlots>,
    /// Never lock this while holding `parked`.
    permit_queue: PermitQueueState,
    /// The longest time for which the HTTP port parks a response.
    http_park_max: OnceLock<Nanos>,
    idempotency_key_space: KeySpace,
    idempotency_ttls: OnceLock<IdempotencyTtls>,
    /// The members that were missing at the absence detector's last tick.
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
            permit_queue: PermitQueueState::default(),
            http_park_max: OnceLock::new(),
            idempotency_key_space: KeySpace::derive(seed, [&b"request id"[..]]),
            idempotency_ttls: OnceLock::new(),
            missing_members: Mutex::default(),
            leave_state: billing::member_sync::LeaveState::default(),
        }
    }
}

impl Service {
    #[inline]
    pub fn inline(&self) -> &InlineSpaces {
        &self.check.inline
    }

    /// Sets the longest time for which the HTTP port parks a response. Only the first call has an
    /// effect.
    pub fn set_http_park_max(&self, longest: Nanos) {
        let _ = self.check.http_park_max.set(longest);
    }

    #[inline]
    pub fn idempotency(&self) -> Idempotency<'_> {
        Idempotency {
            core: &self.core,
            key_space: &self.check.idempotency_key_space,
            ttls: &self.check.idempotency_ttls,
        }
    }

    pub fn permit_queue(&self) -> PermitQueue<'_> {
        PermitQueue(self)
    }

    pub fn local_fallback(&self) -> FallbackDecider<'_> {
        FallbackDecider {
            core: &self.core,
            local: &self.check.local,
            leave_state: &self.check.leave_state,
            outage_overrides: self.outage_overrides(),
        }
    }

    #[inline]
    pub fn deferred_writes(&self) -> DeferredWrites<'_> {
        DeferredWrites { core: &self.core, local: &self.check.local }
    }

    pub fn member_sync(&self) -> MemberSync<'_> {
        MemberSync {
            core: &self.core,
            deferred_writes: self.deferred_writes(),
            leave_state: &self.check.leave_state,
        }
    }

    pub fn absence_detector(&self) -> AbsenceDetector<'_> {
        AbsenceDetector {
            core: &self.core,
            deferred_writes: self.deferred_writes(),
            member_sync: self.member_sync(),
            missing: &self.check.missing_members,
        }
    }

    /// Returns a handle for the removal of the member `node`.
    pub fn removal(&self, node: u64) -> Removal<'_> {
        Removal { core: &self.core, detector: self.absence_detector(), node }
    }
}

/// The key spaces of inline limits, which a request defines itself. They are separate from the
/// policy's key spaces, so a client cannot corrupt a policy's counter.
pub struct InlineSpaces {
    pub bucket: KeySpace,
    /// Keys include the window's length.
    pub sliding: KeySpace,
    /// Keys include the window's length and alignment.
    pub fixed: KeySpace,
    pub concurrent: KeySpace,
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
