//! Deduplicates retries, so that a request is charged at most once.
//!
//! A client that gets no response cannot tell whether it was charged, so it retries with the same
//! [`RequestId`]. There are two kinds of id:
//!
//! - A binary protocol client opens a *session* and numbers its requests. The session needs only
//!   one bit for each of the last [`WINDOW`] sequence numbers. For example, if the highest is
//!   2,000, a retry of 977 is recognized and 976 is rejected as stale.
//! - Other clients send free-form text, which is stored as an [`IdempotencyKey`].
//!
//! Only charged requests are remembered, along with their permit and the chain links that paid. A
//! denied request is decided again. All timestamps are cluster time.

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

/// The number of recent sequence numbers that a session remembers.
pub const WINDOW: u64 = 1024;

/// The number of permits that a session remembers. The oldest request's permit is forgotten first.
pub const PERMITS_MAX: usize = 256;

/// Opening a session beyond this number evicts others.
pub const SESSIONS_MAX: usize = 10_000;

/// An eviction removes one in this many of an owner's sessions.
const EVICT_ONE_IN: usize = 8;

/// An upper bound on the memory use of one remembered permit.
pub(super) const PERMIT_BYTES: u64 = 96;

/// A session that has been idle for longer than this may be removed. At [`SESSIONS_MAX`], sessions
/// can be evicted earlier.
pub const IDLE_TIMEOUT: Nanos = Nanos::from_secs(600);

/// The owner of sessions from data format 2, which did not record owners. No client address maps to
/// this value.
pub const NO_OWNER: u64 = u64::MAX;

/// The recorded expiry of permits in sessions with [`NO_OWNER`].
///
/// Format 2 did not store the expiry, and never issued a second permit for a request. A node that
/// replays its log must agree with one that loads a snapshot, so neither records the real time.
pub const NEVER: Timestamp = Timestamp::from_nanos(u64::MAX);

/// An id that is the same for all attempts of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestId {
    Numbered {
        /// The id that [`Sessions::open`] returned.
        session: u64,
        /// Chosen by the client, starting at 1.
        sequence: u64,
    },
    Key(IdempotencyKey),
}

impl RequestId {
    #[cfg(any(test, feature = "testing"))]
    pub fn next_in_session(self) -> Self {
        let Self::Numbered { session, sequence } = self else { panic!("a text has no successor") };
        Self::Numbered { session, sequence: sequence + 1 }
    }
}

/// The reason that a request id was rejected. This attempt was not applied, but an earlier attempt
/// may have been.
///
/// The operator can remedy `NoCapacity` and `Forgotten`, and the caller the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("the session does not exist, or was idle for too long")]
    Unknown,
    #[error("the sequence number is too old; the lowest that is remembered is {lowest}")]
    Stale { lowest: u64 },
    #[error("this request id was used for another request; nothing was charged")]
    Reused,
    #[error("there is no memory for the id of another adjustment; nothing was changed")]
    NoCapacity,
    /// A deferred charge or a revocation is older than the remembered idempotency keys.
    #[error("the request id is no longer remembered")]
    Forgotten,
}

/// The replicated record of which requests have been charged.
pub struct Sessions {
    pub idempotency_keys: IdempotencyKeys,
    sessions: BTreeMap<u64, SessionRecord>,
    order: EvictionOrder,
    ids: KeySpace,
    /// The number of sessions ever opened. Session ids are keyed hashes of this number.
    opened: u64,
    /// The memory use of `sessions`.
    bytes: u64,
    /// [`SESSIONS_MAX`], except in tests.
    sessions_max: usize,
}

/// The stored result of a request, from which a retry is answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompletedRequest {
    /// `None` if the request got no permit, or the permit has been forgotten.
    pub permit: Option<IssuedPermit>,
    /// The links of the request's fallback chains that paid.
    pub payers: Payers,
    /// When the request first completed. Zero for a numbered request.
    pub completed_at: Timestamp,
    /// The same moment in calendar time, in Unix seconds. Zero for a numbered request.
    pub completed_second: u32,
    /// The number of retries that were allowed and not revoked. Zero for a numbered request.
    pub replays: u16,
}

/// The permit that a completed request received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IssuedPermit {
    pub id: PermitId,
    /// When the permit expires unless it is renewed or released. If it was released because its
    /// connections closed, the time of that release.
    pub expires_at: Timestamp,
    /// The number of responses that carried the permit. A response that tied the permit to a
    /// connection counts until that connection closes.
    pub references: u32,
}

impl IssuedPermit {
    pub fn new(permit: Permit, now: Timestamp) -> Self {
        Self { id: permit.id, expires_at: now.after(permit.expires_after), references: 1 }
    }
}

/// A session as stored in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedSession {
    pub id: u64,
    pub owner: u64,
    /// The highest recorded sequence number, or 0 if there is none.
    pub highest: u64,
    /// The time of the last request.
    pub used_at: Timestamp,
    /// A bitmap indexed by sequence number modulo [`WINDOW`].
    pub completed: [u64; (WINDOW / 64) as usize],
    /// Sequence numbers with their permits.
    pub permits: Vec<(u64, IssuedPermit)>,
    /// Indexed by sequence number modulo [`WINDOW`]. Empty as long as only first links have paid.
    pub payers: Vec<Payers>,
    /// Denied requests whose retroactive costs were charged, indexed like `completed`. `None` if
    /// there have been none.
    pub retroactive_charged: Option<Box<[u64; (WINDOW / 64) as usize]>>,
}

impl Sessions {
    /// Creates an empty set. Session ids are derived from `seed`, so that clients cannot guess each
    /// other's.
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

    /// Returns an upper bound on memory use, including idempotency keys. The result is the same on
    /// all platforms.
    pub fn bytes(&self) -> u64 {
        self.bytes + self.idempotency_keys.bytes()
    }

    /// Returns whether remembering another permit would use more memory.
    pub(super) fn grows_by_permit(&self, session: u64) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.permits.len() < PERMITS_MAX)
    }

    /// Returns the number of sessions ever opened, and the current sessions.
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

    /// Loads sessions from a snapshot. `opened` must be at least the number of sessions ever
    /// opened, so that no id is issued twice.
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

        // A snapshot from a peer may contain an id twice.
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

    /// Opens a session and returns its id, evicting others if necessary. `owner` identifies the
    /// requester, for example by its address.
    pub fn open(&mut self, owner: u64, now: Timestamp) -> u64 {
        if self.sessions.len() >= self.sessions_max {
            self.evict(now);
        }

        // Wraps, because a snapshot can set the count to any value.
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

    /// Removes all idle sessions. If there are none, evicts an eighth of the sessions of the owner
    /// with the most, so that an owner that opens too many loses only its own.
    ///
    /// All nodes must evict the same sessions, including nodes of other versions.
    fn evict(&mut self, now: Timestamp) {
        while let Some(name) = self.order.find_idle(IDLE_TIMEOUT, now) {
            self.remove_or_rerank(name);
        }
        if self.sessions.len() < self.sessions_max {
            return;
        }

        // Ties between owners are broken by the rank of their first session, so correcting a stale
        // rank can change the choice of owner.
        let (owner, sessions) = loop {
            let Some((owner, sessions)) = self.order.owner_with_most_sessions() else { return };
            let first = self.order.next_victim(owner);
            if first.is_none_or(|first| self.remove_or_rerank(first)) {
                break (owner, sessions);
            }
        };

        // The previous loop has already evicted one session.
        for _ in 1..sessions.div_ceil(EVICT_ONE_IN) {
            while let Some(first) = self.order.next_victim(owner) {
                if self.remove_or_rerank(first) {
                    break;
                }
            }
        }
    }

    /// Removes the session and returns `true` if its rank is current. Otherwise corrects the rank
    /// and returns `false`, and the caller must choose again.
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

    /// Returns the stored result, or `None` if the request has not completed. Marks the session as
    /// used.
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

    /// Looks up a result without changing any state, so a replica may call it outside the log.
    /// Returns `None` for an invalid id too.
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

    /// Records that the request was charged. Call [`Self::find`] first.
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

    /// Records that a denied request's [retroactive](crate::charge::ChargeOn::Retroactive) costs
    /// were charged, so that a retry does not pay them again. Call [`Self::find`] first.
    pub fn record_retroactive_charge(&mut self, session: u64, sequence: u64) {
        let Some(session) = self.sessions.get_mut(&session) else { return };
        self.bytes -= session.bytes();
        session.record_retroactive_charge(sequence);
        self.bytes += session.bytes();
    }

    /// Returns whether an earlier, denied attempt has paid the retroactive costs. Call
    /// [`Self::find`] first.
    pub fn has_retroactive_charge(&self, session: u64, sequence: u64) -> bool {
        self.sessions.get(&session).is_some_and(|session| session.has_retroactive_charge(sequence))
    }

    pub fn record_replay(&mut self, id: RequestId) {
        if let RequestId::Key(id) = id {
            self.idempotency_keys.record_replay(id);
        }
    }

    /// Records which links of the request's fallback chains paid, so that a replay reports the same
    /// links.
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
