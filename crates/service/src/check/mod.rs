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
//!    and a [`Round`](super::Round) waits until this node has performed it (`round.rs`). A
//!    [`Decider`](super::Decider) performs the rest (`decide.rs`), and counts all outcomes
//!    (`counting.rs`). If no exact decision comes in time, the node decides by itself (`local.rs`),
//!    and tells the log afterwards (`corrections.rs` and `arrears.rs`).
//! 4. **Answer** (`request/outcome.rs`). The frontend reads each
//!    [`ItemOutcome`](super::ItemOutcome), or the [`Problem`](super::Problem) that prevented a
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

mod way;

pub(super) mod decide;

mod counting;

pub(super) mod direct;

mod local;

mod local_state;

mod answered;

mod corrections;

mod arrears;

pub(super) mod retries;

mod consensus;

pub(super) mod relay;

pub(super) mod round;

pub(super) mod batch;

mod parking;

mod parking_slots;

pub(super) mod problem;

mod gate;

mod billing;

mod denial_spans;

mod samples;

mod redis;

pub(super) mod redis_requests;

pub(super) mod early_replies;

pub(super) mod wrong_tokens;

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_engine::session::IdLifetimes;
use tollkeeper_engine::time::Nanos;

use super::Service;

use local_state::LocalState;
use parking_slots::ParkingSlots;
use wrong_tokens::WrongTokens;

pub use arrears::{Arrears, keep_correcting};
pub use billing::absences::Absences;
pub use billing::standing::Standings;
pub use local::LocalAnswers;
pub use retries::Retries;

/// What the service keeps for checks, besides the state.
pub(super) struct CheckPart {
    inline: InlineSpaces,
    wrong_tokens: WrongTokens,
    local: LocalState,
    /// The answers that wait for the turn of their request.
    parked: Mutex<ParkingSlots>,
    /// The longest that the HTTP port parks an answer.
    http_park_max: OnceLock<Nanos>,
    /// Hashes the request ids that callers choose.
    id_space: KeySpace,
    id_lifetimes: OnceLock<IdLifetimes>,
    /// The members that this node missed at its last look.
    missed: Mutex<BTreeMap<u64, billing::absences::Missed>>,
    leave: billing::standing::Leave,
}

impl CheckPart {
    pub(super) fn new(seed: &Seed) -> Self {
        Self {
            inline: InlineSpaces::derive(seed),
            wrong_tokens: WrongTokens::new(),
            local: LocalState::new(),
            parked: Mutex::default(),
            http_park_max: OnceLock::new(),
            id_space: KeySpace::derive(seed, [&b"request id"[..]]),
            id_lifetimes: OnceLock::new(),
            missed: Mutex::default(),
            leave: billing::standing::Leave::default(),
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
    pub fn retries(&self) -> Retries<'_> {
        Retries {
            core: &self.core,
            id_space: &self.check.id_space,
            id_lifetimes: &self.check.id_lifetimes,
        }
    }

    /// What this node answers by itself.
    pub fn local_answers(&self) -> LocalAnswers<'_> {
        LocalAnswers {
            core: &self.core,
            local: &self.check.local,
            leave: &self.check.leave,
            emergencies: self.emergencies(),
        }
    }

    /// What this node owes the log.
    #[inline]
    pub fn arrears(&self) -> Arrears<'_> {
        Arrears { core: &self.core, local: &self.check.local }
    }

    /// Whether the nodes serve, have stopped or leave.
    pub fn standings(&self) -> Standings<'_> {
        Standings { core: &self.core, arrears: self.arrears(), leave: &self.check.leave }
    }

    /// The members that are away.
    pub fn absences(&self) -> Absences<'_> {
        Absences {
            core: &self.core,
            arrears: self.arrears(),
            standings: self.standings(),
            missed: &self.check.missed,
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
