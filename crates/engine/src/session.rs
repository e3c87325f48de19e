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
//!
//! # Locks
//!
//! The client libraries number every check, so one mutex would serialize all workers of a
//! standalone node. Sessions are therefore sharded, and a numbered request locks only its session's
//! shard. Idempotency keys share one mutex, because they are evicted in one global order.
//!
//! The lock order is the directory, the idempotency keys, and then the shards in ascending order.

mod eviction;
mod idempotency_keys;
mod locked;
mod record;
mod shard;

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::chain::Payers;
use super::key::{KeySpace, Seed};
use super::metered::{MemorySize, Metered, MeteredGuard, lock};
use super::permit::{Permit, PermitId};
use super::sync::{AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};
use super::time::{Nanos, Timestamp};
use eviction::{EvictionOrder, EvictionRank};
use record::SessionRecord;
use shard::SessionShard;

pub use idempotency_keys::{
    IdempotencyKey, IdempotencyKeys, IdempotencyStats, IdempotencyTtls, SavedIdempotencyKeys,
};
pub use locked::LockedRequest;

/// The number of recent sequence numbers that a session remembers.
pub const WINDOW: u64 = 1024;

/// The number of permits that a session remembers. The oldest request's permit is forgotten first.
pub const PERMITS_MAX: usize = 256;

/// Opening a session beyond this number evicts others.
pub const SESSIONS_MAX: usize = 10_000;

/// The number of locks that the sessions are spread over. It is small in loom models, which track
/// every lock.
const SHARDS: usize = if cfg!(table_model) { 1 } else { 64 };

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
    /// The locks are boxed, so that they share no cache line with the fields that checks read.
    directory: Box<Mutex<Directory>>,
    idempotency_keys: Box<Metered<IdempotencyKeys>>,
    shards: Box<[Mutex<SessionShard>]>,
    ids: KeySpace,
    /// The memory use of the sessions. Relaxed ordering is enough, because it publishes no data.
    bytes: AtomicU64,
    /// [`SESSIONS_MAX`], except in tests.
    sessions_max: usize,
}

/// The data for opening and evicting sessions, which checks do not need.
#[derive(Default)]
struct Directory {
    order: EvictionOrder,
    count: usize,
    /// The number of sessions ever opened. Session ids are keyed hashes of this number.
    opened: u64,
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
            directory: Box::default(),
            idempotency_keys: Box::new(Metered::new(IdempotencyKeys::default())),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            ids: KeySpace::derive(seed, [&b"session"[..]]),
            bytes: AtomicU64::new(0),
            sessions_max: SESSIONS_MAX,
        }
    }

    /// Returns an upper bound on memory use, including idempotency keys. The result is the same on
    /// all platforms.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) + self.idempotency_keys.bytes()
    }

    /// Locks the data of one request.
    #[inline(always)]
    pub fn lock(&self, id: RequestId) -> LockedRequest<'_> {
        match id {
            RequestId::Numbered { session, sequence } => LockedRequest::numbered(
                self.lock_shard(shard_of(session)),
                &self.bytes,
                session,
                sequence,
            ),
            RequestId::Key(key) => LockedRequest::with_key(self.lock_keys(), key),
        }
    }

    /// Like [`Self::lock`], but stores the lock in `previous`. Consecutive requests of one session
    /// then share one lock and one lookup.
    #[inline]
    pub(crate) fn lock_next<'s, 'p>(
        &'s self,
        previous: &'p mut Option<LockedRequest<'s>>,
        id: &RequestId,
    ) -> &'p mut LockedRequest<'s> {
        if !previous.as_mut().is_some_and(|request| request.try_advance_to(id)) {
            core::hint::cold_path();
            self.relock(previous, *id);
        }
        previous.as_mut().expect("a request was just locked")
    }

    #[inline(never)]
    fn relock<'s>(&'s self, previous: &mut Option<LockedRequest<'s>>, id: RequestId) {
        // Unlock first, because the next request may need the same lock.
        *previous = None;
        *previous = Some(self.lock(id));
    }

    pub(crate) fn lock_keys(&self) -> MeteredGuard<'_, IdempotencyKeys> {
        lock(&self.idempotency_keys)
    }

    /// Waits for all commands that have a request id, and blocks new ones until the result is
    /// dropped.
    pub fn lock_all(&self) -> LockedSessions<'_> {
        self.lock_all_with(lock(&self.directory))
    }

    fn lock_all_with<'s>(&'s self, directory: MutexGuard<'s, Directory>) -> LockedSessions<'s> {
        let keys = self.lock_keys();
        let shards = (0..SHARDS).map(|shard| self.lock_shard(shard)).collect();
        LockedSessions { sessions: self, directory, keys, shards }
    }

    #[inline]
    fn lock_shard(&self, shard: usize) -> MutexGuard<'_, SessionShard> {
        self.shards[shard].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a session and returns its id, evicting others if necessary. `owner` identifies the
    /// requester, for example by its address.
    pub fn open(&self, owner: u64, now: Timestamp) -> u64 {
        let mut directory = lock(&self.directory);
        if directory.count >= self.sessions_max {
            let mut all = self.lock_all_with(directory);
            all.evict(now);
            directory = all.unlock_requests();
        }

        // Wraps, because a snapshot can set the count to any value.
        directory.opened = directory.opened.wrapping_add(1);
        let id = self.ids.key_of_one(&directory.opened.to_le_bytes()).low;
        let session = SavedSession {
            id,
            owner,
            highest: 0,
            used_at: now,
            completed: [0; _],
            permits: Vec::new(),
            payers: Vec::new(),
            retroactive_charged: None,
        };
        self.insert(&mut directory, &mut self.lock_shard(shard_of(id)), session);
        id
    }

    fn insert(&self, directory: &mut Directory, shard: &mut SessionShard, saved: SavedSession) {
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

        // A snapshot from a peer may contain an id twice.
        self.remove(directory, shard, id);
        directory.order.insert(owner, rank);
        directory.count += 1;
        self.bytes.fetch_add(session.bytes(), Ordering::Relaxed);
        shard.insert(id, session);
    }

    fn remove(&self, directory: &mut Directory, shard: &mut SessionShard, id: u64) {
        if let Some(session) = shard.remove(id) {
            self.bytes.fetch_sub(session.bytes(), Ordering::Relaxed);
            directory.order.remove(session.owner, session.rank);
            directory.count -= 1;
        }
    }
}

/// Session ids are keyed hashes, so they spread evenly.
#[inline]
fn shard_of(session: u64) -> usize {
    (session % SHARDS as u64) as usize
}

/// Exclusive access to all sessions and idempotency keys.
pub struct LockedSessions<'s> {
    sessions: &'s Sessions,
    directory: MutexGuard<'s, Directory>,
    pub(crate) keys: MeteredGuard<'s, IdempotencyKeys>,
    shards: Vec<MutexGuard<'s, SessionShard>>,
}

impl<'s> LockedSessions<'s> {
    fn unlock_requests(self) -> MutexGuard<'s, Directory> {
        self.directory
    }

    /// Returns the number of sessions ever opened, and the current sessions, sorted by id.
    pub fn snapshot(&self) -> (u64, Vec<SavedSession>) {
        let sessions = self.shards.iter().flat_map(|shard| shard.iter());
        let saved = sessions.map(|(id, session)| SavedSession {
            id,
            owner: session.owner,
            highest: session.highest,
            used_at: session.used_at,
            completed: session.completed,
            permits: session.permits.iter().map(|(&number, &permit)| (number, permit)).collect(),
            payers: session.payers.clone(),
            retroactive_charged: session.retroactive_charged.clone(),
        });
        let mut saved: Vec<_> = saved.collect();
        saved.sort_by_cached_key(|session| session.id);
        (self.directory.opened, saved)
    }

    /// Replaces the sessions with those of a snapshot. `opened` must be at least the number of
    /// sessions ever opened, so that no id is issued twice.
    pub fn restore(&mut self, opened: u64, saved: impl IntoIterator<Item = SavedSession>) {
        *self.directory = Directory { opened, ..Directory::default() };
        for shard in &mut self.shards {
            **shard = SessionShard::default();
        }
        self.sessions.bytes.store(0, Ordering::Relaxed);

        for saved in saved.into_iter().take(self.sessions.sessions_max) {
            self.sessions.insert(&mut self.directory, &mut self.shards[shard_of(saved.id)], saved);
        }
    }

    /// Removes all idle sessions. If there are none, evicts an eighth of the sessions of the owner
    /// with the most, so that an owner that opens too many loses only its own.
    ///
    /// All nodes must evict the same sessions, including nodes of other versions.
    fn evict(&mut self, now: Timestamp) {
        while let Some(id) = self.directory.order.find_idle(IDLE_TIMEOUT, now) {
            self.remove_or_rerank(id);
        }
        if self.directory.count < self.sessions.sessions_max {
            return;
        }

        // Ties between owners are broken by the rank of their first session, so correcting a stale
        // rank can change the choice of owner.
        let (owner, sessions) = loop {
            let order = &self.directory.order;
            let Some((owner, sessions)) = order.owner_with_most_sessions() else { return };
            if order.next_victim(owner).is_none_or(|first| self.remove_or_rerank(first)) {
                break (owner, sessions);
            }
        };

        // The previous loop has already evicted one session.
        for _ in 1..sessions.div_ceil(EVICT_ONE_IN) {
            while let Some(first) = self.directory.order.next_victim(owner) {
                if self.remove_or_rerank(first) {
                    break;
                }
            }
        }
    }

    /// Removes the session and returns `true` if its rank is current. Otherwise corrects the rank
    /// and returns `false`, and the caller must choose again.
    fn remove_or_rerank(&mut self, id: u64) -> bool {
        let shard = &mut self.shards[shard_of(id)];
        let Some(index) = shard.index_of(id) else { return true };
        let session = shard.at_mut(index);
        let rank = EvictionRank { has_requests: session.highest > 0, used_at: session.used_at, id };
        if rank == session.rank {
            self.sessions.remove(&mut self.directory, shard, id);
            return true;
        }

        self.directory.order.remove(session.owner, session.rank);
        self.directory.order.insert(session.owner, rank);
        session.rank = rank;
        false
    }
}

impl MemorySize for IdempotencyKeys {
    fn memory_size(&self) -> u64 {
        self.bytes()
    }
}

#[cfg(test)]
mod tests;
