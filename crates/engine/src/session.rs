//! Sessions: remember which requests were done, so that a client can safely send them again.
//!
//! A request id is a session and a sequence number in it. For each session this remembers the
//! highest number seen, and which of the numbers just below it were done. Lower numbers are
//! forgotten. If a check was given a [permit], that is remembered too, and so are the links that
//! paid for it.
//!
//! Callers that have no session choose a text as their id. `text_ids` remembers those.
//!
//! For example, if the highest number is 2,000, a repeat of 977 is recognized, and 976 is refused
//! as stale. A session's *name* is the number that its client sends. Its *owner* stands for whoever
//! opened it. Every `Timestamp` is cluster time.
//!
//! See also [chains].
//!
//! [permit]: crate::permit::Permit
//! [chains]: crate::chain

mod eviction;
mod idempotency_keys;
mod record;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::chain::Payers;
use super::charge::Charge;
use super::decision::Reading;
use super::key::{KeySpace, Seed};
use super::permit::{Permit, PermitId};
use super::time::{Nanos, Timestamp};

use eviction::{EvictionOrder, EvictionRank};
use record::SessionRecord;

pub use idempotency_keys::{
    IdempotencyKey, IdempotencyKeys, IdempotencyStats, IdempotencyTtls, SavedIdempotencyKeys,
};

/// How many numbers of a session are remembered: the highest and those just below it.
pub const WINDOW: u64 = 1024;

/// How many permits of a session are remembered. One more replaces the permit of the oldest
/// request.
pub const PERMITS_MAX: usize = 256;

/// The most sessions at the same time.
pub const SESSIONS_MAX: usize = 10_000;

/// At [`SESSIONS_MAX`], the owner with the most sessions loses one in this many.
const EVICT_ONE_IN: usize = 8;

/// The most bytes of a permit that a session remembers.
pub(super) const PERMIT_BYTES: u64 = 96;

/// A session may be forgotten if it had no request for this time. If there are too many sessions,
/// the owner that has the most loses some earlier.
pub const IDLE_TIMEOUT: Nanos = Nanos::from_secs(600);

/// The owner of the sessions that were opened in data format 2, which recorded none. No address has
/// this number.
pub const NO_OWNER: u64 = u64::MAX;

/// When the permits of a session with [`NO_OWNER`] end, as far as the session knows. Format 2 did
/// not record the time, and gave no request a second permit. A node that replays its log must agree
/// with one that loads its snapshot, so neither learns the time.
pub const NEVER: Timestamp = Timestamp::from_nanos(u64::MAX);

/// Identifies a request, however often it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestId {
    /// By its sequence number in a session.
    Numbered {
        /// The session, as [`Sessions::open`] named it.
        session: u64,
        /// The client's own number for the request, from 1.
        sequence: u64,
    },
    /// By a text that its caller has chosen.
    Key(IdempotencyKey),
}

impl RequestId {
    /// The next id of the same session.
    #[cfg(any(test, feature = "testing"))]
    pub fn next_in_session(self) -> Self {
        let Self::Numbered { session, sequence } = self else { panic!("a text has no successor") };
        Self::Numbered { session, sequence: sequence + 1 }
    }
}

/// Why a request id cannot be used. The request was not done now. Whether it was done before is
/// unknown. "Caller" or "Operator" before a cause says who can remedy it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// Caller: the session does not exist, or was idle for too long.
    #[error("the session does not exist, or was idle for too long")]
    Unknown,
    /// Caller: the number is too far below the highest one.
    #[error("the sequence number is too old; the lowest that is remembered is {lowest}")]
    Stale {
        /// The lowest number that is still remembered.
        lowest: u64,
    },
    /// Caller: another request has used this text.
    #[error("this request id was used for another request; nothing was charged")]
    Reused,
    /// Operator: the ids of adjustments have taken their memory.
    #[error("there is no memory for the id of another adjustment; nothing was changed")]
    NoCapacity,
    /// Operator: a correction is older than the ids that are remembered.
    #[error("the request id is no longer remembered")]
    Forgotten,
}

/// All sessions of an instance.
pub struct Sessions {
    /// The ids that callers have chosen.
    pub idempotency_keys: IdempotencyKeys,
    sessions: BTreeMap<u64, SessionRecord>,
    order: EvictionOrder,
    ids: KeySpace,
    opened: u64,
    /// The bytes of all sessions.
    bytes: u64,
    /// [`SESSIONS_MAX`], or fewer in tests.
    sessions_max: usize,
}

/// What is remembered of a request that was done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompletedRequest {
    /// The permit that it was given, if that is still remembered.
    pub permit: Option<IssuedPermit>,
    /// The links that paid, if it had chains.
    pub payers: Payers,
    /// When the request was first done. Only text ids record `at`, `on` and `repeats`.
    pub completed_at: Timestamp,
    /// When the request was first done, as a second of calendar time.
    pub completed_second: u32,
    /// How many repeats were allowed since, and not taken back.
    pub replays: u16,
}

/// A permit that a request was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IssuedPermit {
    /// The id by which clients renew and release the permit.
    pub id: PermitId,
    /// When it ends if nobody renews or releases it. If it was given back because its connections
    /// have closed: when that happened.
    pub expires_at: Timestamp,
    /// How many answers named it. An answer that tied it to a connection counts until that closes.
    pub references: u32,
}

impl IssuedPermit {
    /// A permit that a request was given at `now`.
    pub fn new(permit: Permit, now: Timestamp) -> Self {
        Self { id: permit.id, expires_at: now.after(permit.expires_after), references: 1 }
    }
}

/// A session as snapshots store it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedSession {
    /// The name that [`Sessions::open`] has returned.
    pub id: u64,
    /// Who opened it, as [`Sessions::open`] was told.
    pub owner: u64,
    /// The highest number seen.
    pub highest: u64,
    /// The time of its last request.
    pub used_at: Timestamp,
    /// One bit for each number that was done, at the number modulo [`WINDOW`].
    pub completed: [u64; (WINDOW / 64) as usize],
    /// The permits that were given, by request number.
    pub permits: Vec<(u64, IssuedPermit)>,
    /// The payers of each number, at the number modulo [`WINDOW`]. Empty while only first links
    /// have paid.
    pub payers: Vec<Payers>,
    /// Like `done`, for the denied requests whose past use was charged. `None`: there was none yet.
    pub retroactive_charged: Option<Box<[u64; (WINDOW / 64) as usize]>>,
}

impl Sessions {
    /// No sessions yet. Their names derive from `seed`, so that nobody can guess another client's.
    pub fn new(seed: &Seed) -> Self {
        Self {
            idempotency_keys: IdempotencyKeys::default(),
            sessions: BTreeMap::new(),
            order: EvictionOrder::default(),
            ids: KeySpace::derive(seed, [&b"session"[..]]),
            opened: 0,
            bytes: 0,
            sessions_max: SESSIONS_MAX,
        }
    }

    /// An upper bound of the memory that sessions and text ids take. All machines count the same.
    pub fn bytes(&self) -> u64 {
        self.bytes + self.idempotency_keys.bytes()
    }

    /// Whether a session would take more memory to remember another permit.
    pub(super) fn grows_by_permit(&self, session: u64) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.permits.len() < PERMITS_MAX)
    }

    /// How many sessions were ever opened, and those that are remembered.
    pub fn snapshot(&self) -> (u64, Vec<SavedSession>) {
        let saved = self.sessions.iter().map(|(&id, session)| SavedSession {
            id,
            owner: session.owner,
            highest: session.highest,
            used_at: session.used_at,
            completed: session.completed,
            permits: session.permits.iter().map(|(&number, &permit)| (number, permit)).collect(),
            payers: session.payers.clone(),
            retroactive_charged: session.retroactive_charged.clone(),
        });
        (self.opened, saved.collect())
    }

    /// Loads the sessions of a snapshot. `opened` must be at least the number of sessions ever
    /// opened, so that no name is given twice.
    pub fn restore(&mut self, opened: u64, saved: impl IntoIterator<Item = SavedSession>) {
        self.opened = opened;
        for saved in saved.into_iter().take(self.sessions_max) {
            self.insert(saved);
        }
    }

    fn insert(&mut self, saved: SavedSession) {
        let SavedSession {
            id,
            owner,
            highest,
            used_at,
            completed,
            permits,
            payers,
            retroactive_charged,
        } = saved;
        let permits = permits.into_iter().take(PERMITS_MAX).collect();
        let rank = EvictionRank { has_requests: highest > 0, used_at, id };

        // A snapshot that another node has sent may have a name twice.
        self.remove(id);
        self.order.insert(owner, rank);
        let session = SessionRecord {
            owner,
            highest,
            completed,
            used_at,
            permits,
            payers,
            retroactive_charged,
            rank,
        };
        self.bytes += session.bytes();
        self.sessions.insert(id, session);
    }

    fn remove(&mut self, name: u64) {
        if let Some(session) = self.sessions.remove(&name) {
            self.bytes -= session.bytes();
            self.order.remove(session.owner, session.rank);
        }
    }

    /// Opens a session, and returns its name. `owner` is a number for whoever asked, such as the
    /// address of a client.
    pub fn open(&mut self, owner: u64, now: Timestamp) -> u64 {
        if self.sessions.len() >= self.sessions_max {
            self.evict(now);
        }

        // The count wraps around, because a snapshot may have set it to any value.
        self.opened = self.opened.wrapping_add(1);
        let id = self.ids.key_of_one(&self.opened.to_le_bytes()).low;
        self.insert(SavedSession {
            id,
            owner,
            highest: 0,
            used_at: now,
            completed: [0; _],
            permits: Vec::new(),
            payers: Vec::new(),
            retroactive_charged: None,
        });
        id
    }

    /// Removes the sessions that are idle. If none is, removes an eighth of those that belong to
    /// the owner with the most. So whoever opens too many only loses sessions of its own.
    ///
    /// All nodes of a cluster must remove the same sessions, also nodes of other versions.
    fn evict(&mut self, now: Timestamp) {
        while let Some(name) = self.order.find_idle(IDLE_TIMEOUT, now) {
            self.remove_or_rerank(name);
        }
        if self.sessions.len() < self.sessions_max {
            return;
        }

        // Among owners with equally many sessions, the rank of the first session decides. If that
        // rank was outdated, another owner may come first now.
        let (owner, sessions) = loop {
            let Some((owner, sessions)) = self.order.owner_with_most_sessions() else { return };
            let first = self.order.next_victim(owner);
            if first.is_none_or(|first| self.remove_or_rerank(first)) {
                break (owner, sessions);
            }
        };

        // The loop above has removed the first session of the eighth.
        for _ in 1..sessions.div_ceil(EVICT_ONE_IN) {
            while let Some(first) = self.order.next_victim(owner) {
                if self.remove_or_rerank(first) {
                    break;
                }
            }
        }
    }

    /// Removes a session, or corrects its rank in the order if that is outdated. `true`: the
    /// session is gone. `false`: it only moved back, so the caller must pick a session again.
    fn remove_or_rerank(&mut self, id: u64) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else { return true };
        let rank = EvictionRank { has_requests: session.highest > 0, used_at: session.used_at, id };
        if rank == session.rank {
            self.remove(id);
            return true;
        }

        self.order.remove(session.owner, session.rank);
        self.order.insert(session.owner, rank);
        session.rank = rank;
        false
    }

    /// What is remembered of a request. `None`: it was not done.
    ///
    /// # Errors
    /// See [`SessionError`].
    pub fn find(
        &mut self,
        id: RequestId,
        now: Timestamp,
    ) -> Result<Option<CompletedRequest>, SessionError> {
        let (name, sequence) = match id {
            RequestId::Numbered { session, sequence } => (session, sequence),
            RequestId::Key(id) => return self.idempotency_keys.find(id, now),
        };
        let session = self.sessions.get_mut(&name).ok_or(SessionError::Unknown)?;
        session.used_at = session.used_at.max(now);

        let lowest = session.lowest();
        if sequence < lowest {
            return Err(SessionError::Stale { lowest });
        }
        Ok(session.completed_request(sequence))
    }

    /// Like [`Sessions::find`], but it does not count as a use of the session. So a replica may ask
    /// it outside the log.
    pub fn peek(&self, id: RequestId) -> Option<CompletedRequest> {
        match id {
            RequestId::Numbered { session, sequence } => {
                let session = self.sessions.get(&session)?;
                if sequence < session.lowest() {
                    return None;
                }
                session.completed_request(sequence)
            }
            RequestId::Key(id) => self.idempotency_keys.peek(id).ok()?,
        }
    }

    /// Remembers that a request was done, and the permit that it was given. Call [`Sessions::find`]
    /// for it first.
    pub fn mark_completed(&mut self, id: RequestId, permit: Option<IssuedPermit>) {
        match id {
            RequestId::Numbered { session, sequence } => {
                let Some(session) = self.sessions.get_mut(&session) else { return };
                self.bytes -= session.bytes();
                session.mark_completed(sequence, permit);
                self.bytes += session.bytes();
            }
            RequestId::Key(id) => self.idempotency_keys.mark_completed(id, permit),
        }
    }

    /// Remembers that a denied request was charged its
    /// [past use](crate::charge::ChargeOn::Retroactive). Call [`Sessions::find`] for it first.
    pub fn record_retroactive_charge(&mut self, session: u64, sequence: u64) {
        let Some(session) = self.sessions.get_mut(&session) else { return };
        self.bytes -= session.bytes();
        session.record_retroactive_charge(sequence);
        self.bytes += session.bytes();
    }

    /// Whether an earlier try of a request was denied, and charged its past use. Call
    /// [`Sessions::find`] for it first.
    pub fn has_retroactive_charge(&self, session: u64, sequence: u64) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.has_retroactive_charge(sequence))
    }

    /// Notes that a request was allowed again.
    pub fn record_replay(&mut self, id: RequestId) {
        if let RequestId::Key(id) = id {
            self.idempotency_keys.record_replay(id);
        }
    }

    /// Remembers which links have paid for a request that is done.
    #[inline]
    pub fn record_payers(&mut self, id: RequestId, charges: &[Charge], readings: &[Reading]) {
        if charges.iter().all(|charge| charge.on.chain_position().is_none()) {
            return;
        }

        let payers = Payers::from_readings(charges, readings);
        let (name, sequence) = match id {
            RequestId::Numbered { session, sequence } => (session, sequence),
            RequestId::Key(id) => return self.idempotency_keys.record_payers(id, payers),
        };
        if let Some(session) = self.sessions.get_mut(&name)
            && (payers != Payers::default() || !session.payers.is_empty())
        {
            self.bytes -= session.bytes();
            session.payers.resize(WINDOW as usize, Payers::default());
            session.payers[(sequence % WINDOW) as usize] = payers;
            self.bytes += session.bytes();
        }
    }
}

#[cfg(test)]
mod tests;
