//! Remembers the results of requests that carry a free-form idempotency key.
//! `docs/guides/idempotency.md` is the user guide.
//!
//! A key is kept from its charge until its TTL ends. Keys may use a part of the memory budget,
//! which shrinks under memory pressure. When that part is full, the principal with the most keys of
//! checks loses its oldest, so a flood shortens only the sender's own retention. Keys of
//! [adjustments](crate::billing::adjustment) are never evicted: without capacity, the new
//! adjustment is refused.
//!
//! A key's *owner* is a 16-bit hash of its principal. Principals whose hashes collide can evict
//! each other's keys, but the keys stay distinct.
//!
//! An *attempt* is one transmission of a request. A *replay* is an attempt that is allowed without
//! a charge because an earlier attempt has paid. All timestamps are cluster time.

mod saved;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::billing::adjustment::LimitAdjustment;
use crate::chain::Payers;
use crate::charge::Charge;
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::time::{Nanos, Timestamp};

use super::{CompletedRequest, IssuedPermit, SessionError};

pub use saved::SavedIdempotencyKeys;

/// The percentage of the memory budget that keys may use.
const IDS_PERCENT: u64 = 16;

/// The percentage of the memory budget that keys may use even under memory pressure.
const RESERVE_PERCENT: u64 = 1;

/// The memory use of one key, in both of its B-trees.
const ID_BYTES: u64 = 144;

const EXTRAS_BYTES: u64 = 64;

const ADJUSTMENT_BYTES: u64 = 56;

/// Bounds the work of one call to `expire`.
const EXPIRIES_MAX: usize = 4096;

/// The maximum number of keys that are evicted to make room for one new key.
const EVICTIONS_MAX: usize = 4;

/// All attempts of one request are assumed to fall within this period.
const RETRY_PERIOD: Nanos = Nanos::from_secs(60);

// Indexes into `IdempotencyKeys::queues`.
const CHECKS: usize = 0;
const ADJUSTMENTS: usize = 1;

type KeyHash = [u8; 12];

/// A client's idempotency key in hashed form, with everything that replicas need to handle it
/// identically.
///
/// Every command has a field for a request id, so this type is kept compact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdempotencyKey {
    /// A keyed hash of the principal, the API and the key's text.
    pub hash: KeyHash,
    /// A keyed hash of the request, which detects reuse of the key for a different request.
    pub request_hash: u32,
    pub ttl_secs: u32,
    /// A keyed hash of the principal.
    pub owner: u16,
    pub is_adjustment: bool,
}

/// How long idempotency keys are remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyTtls {
    /// For checks, reports and reservations.
    pub requests: Nanos,
    pub adjustments: Nanos,
}

impl Default for IdempotencyTtls {
    fn default() -> Self {
        Self { requests: Nanos::from_secs(600), adjustments: Nanos::from_secs(7 * 86_400) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct IdempotencyRecord {
    completed_at: Timestamp,
    /// `completed_at` in calendar time, in Unix seconds.
    completed_second: u32,
    request_hash: u32,
    ttl_secs: u32,
    owner: u16,
    payers: Payers,
    replays: u16,
    /// Whether the first attempt was revoked.
    is_revoked: bool,
    is_adjustment: bool,
    extras: Option<Box<RecordExtras>>,
}

/// Rarely used fields, boxed to keep records small.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RecordExtras {
    permit: Option<IssuedPermit>,
    adjustments: Vec<LimitAdjustment>,
}

impl IdempotencyRecord {
    fn new(id: IdempotencyKey, completed_at: Timestamp, completed_second: u32) -> Self {
        let IdempotencyKey { request_hash, ttl_secs, owner, is_adjustment, .. } = id;
        Self {
            completed_at,
            completed_second,
            request_hash,
            ttl_secs,
            owner,
            payers: Payers::default(),
            replays: 0,
            is_revoked: false,
            is_adjustment,
            extras: None,
        }
    }

    fn queue_index(&self) -> usize {
        if self.is_adjustment { ADJUSTMENTS } else { CHECKS }
    }

    fn expires_at(&self) -> Timestamp {
        self.completed_at.after(Nanos::from_secs(self.ttl_secs.into()))
    }

    fn completed_request(&self) -> CompletedRequest {
        let permit = self.extras.as_ref().and_then(|record_extras| record_extras.permit);
        CompletedRequest {
            permit,
            payers: self.payers,
            completed_at: self.completed_at,
            completed_second: self.completed_second,
            replays: self.replays,
        }
    }

    fn bytes(&self) -> u64 {
        // Constants instead of `size_of`, because replicas built by different compilers must evict
        // the same keys.
        ID_BYTES
            + self.extras.as_ref().map_or(0, |record_extras| {
                EXTRAS_BYTES + ADJUSTMENT_BYTES * record_extras.adjustments.len() as u64
            })
    }

    fn hash(&self, name: KeyHash) -> u64 {
        let name = name.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
        name.wrapping_mul(self.completed_at.as_nanos() | 1) ^ u64::from(self.replays)
    }
}

/// One owner's keys of checks or of adjustments.
#[derive(Default)]
struct ExpiryQueue {
    by_expiry: BTreeSet<(Timestamp, KeyHash)>,
    bytes: u64,
}

/// Statistics that show whether idempotency keys have enough memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdempotencyStats {
    pub ids: u64,
    pub bytes: u64,
    /// The number of keys evicted before their TTL ended, since startup.
    pub evicted: u64,
    /// The age of the last evicted key. `None` if no key was evicted in the last minute.
    pub evicted_after: Option<Nanos>,
}

/// The remembered keys, indexed for expiry and eviction.
#[derive(Default)]
pub struct IdempotencyKeys {
    saved: SavedIdempotencyKeys,
    /// Indexed by `CHECKS` or `ADJUSTMENTS`, then by owner. No queue is empty.
    queues: [BTreeMap<u16, ExpiryQueue>; 2],
    bytes: u64,
    hash: u64,
    /// The time of the current command, set by `find`.
    now: Timestamp,
    /// `now` in calendar time, in Unix seconds. Set by `ensure_capacity`, so only for a new key.
    second: u32,
    evicted: u64,
    /// When a key was last evicted, and that key's age.
    last_eviction: Option<(Timestamp, Nanos)>,
}

impl From<SavedIdempotencyKeys> for IdempotencyKeys {
    fn from(saved: SavedIdempotencyKeys) -> Self {
        let mut ids = Self::default();
        for (name, record) in saved.records() {
            ids.enqueue(*name, record);
        }
        Self { saved, ..ids }
    }
}

impl IdempotencyKeys {
    /// Returns an upper bound on memory use, which is the same on all platforms.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a checksum for comparing replicas, or 0 if there are no keys.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns a copy-on-write snapshot.
    pub fn snapshot(&self) -> SavedIdempotencyKeys {
        self.saved.clone()
    }

    pub fn stats(&self, now: Timestamp) -> IdempotencyStats {
        let queues = self.queues.iter().flat_map(BTreeMap::values);
        let recent = self.last_eviction.filter(|(at, _)| now.since(*at) < Nanos::from_secs(60));
        IdempotencyStats {
            ids: queues.map(|queue| queue.by_expiry.len() as u64).sum(),
            bytes: self.bytes,
            evicted: self.evicted,
            evicted_after: recent.map(|(_, evicted_after)| evicted_after),
        }
    }

    pub(super) fn find(
        &mut self,
        id: IdempotencyKey,
        now: Timestamp,
    ) -> Result<Option<CompletedRequest>, SessionError> {
        self.now = now;
        if self.saved.get(id.hash).is_some_and(|record| record.expires_at() <= now) {
            self.forget(id.hash);
        }
        self.peek(id)
    }

    /// Returns the stored result, even if it has expired.
    ///
    /// # Errors
    ///
    /// Fails if the key was used for a different request.
    pub fn peek(&self, id: IdempotencyKey) -> Result<Option<CompletedRequest>, SessionError> {
        match self.saved.get(id.hash) {
            Some(record) if record.request_hash != id.request_hash => Err(SessionError::Reused),
            record => Ok(record.map(IdempotencyRecord::completed_request)),
        }
    }

    /// Returns what the adjustment with this key changed.
    pub fn adjustments(&self, id: IdempotencyKey) -> &[LimitAdjustment] {
        let record_extras = self.saved.get(id.hash).and_then(|record| record.extras.as_ref());
        record_extras.map_or(&[], |record_extras| &record_extras.adjustments)
    }

    /// Returns whether an attempt of a request that is `age` old may have completed and since been
    /// forgotten.
    pub fn may_have_forgotten(&self, id: IdempotencyKey, age: Nanos) -> bool {
        let earlier_attempts = RETRY_PERIOD.min(Nanos::from_secs(u64::from(id.ttl_secs) / 2));
        let forgotten = self.saved.forgotten_through.get(&id.owner);
        forgotten
            .is_some_and(|completed_at| completed_at.after(age).after(earlier_attempts) >= self.now)
    }

    /// Makes room for a new key, evicting others if necessary. `second` is the request's calendar
    /// time.
    ///
    /// # Errors
    ///
    /// Fails if the key belongs to an adjustment, and its owner has too many such keys.
    pub fn ensure_capacity(
        &mut self,
        id: IdempotencyKey,
        second: u32,
        growth_budget: &GrowthBudget,
    ) -> Result<(), SessionError> {
        self.second = second;
        let mut capacity = growth_budget.percent_of_max(IDS_PERCENT);
        if growth_budget.totals >= TotalsHeadroom::BillingOnly {
            capacity = capacity.min(self.bytes.max(growth_budget.percent_of_max(RESERVE_PERCENT)));
        }

        if id.is_adjustment {
            let queues = &self.queues[ADJUSTMENTS];
            let total_bytes: u64 = queues.values().map(|queue| queue.bytes).sum();
            let owner_bytes = queues.get(&id.owner).map_or(0, |queue| queue.bytes);
            // Adjustments may use half of the capacity. An owner is refused once it uses as much as
            // remains of that half, which leaves room for other owners.
            if owner_bytes + total_bytes >= capacity / 2 {
                return Err(SessionError::NoCapacity);
            }
        }

        self.expire_some(self.now, EVICTIONS_MAX);
        for _ in 0..EVICTIONS_MAX {
            if self.bytes + ID_BYTES > capacity
                && let Some(longest) = self.queues[CHECKS].values().max_by_key(|queue| queue.bytes)
                && let Some(&(_, oldest)) = longest.by_expiry.first()
                && let Some(record) = self.forget(oldest)
            {
                self.evicted += 1;
                self.last_eviction = Some((self.now, self.now.since(record.completed_at)));
            }
        }
        Ok(())
    }

    pub(super) fn mark_completed(&mut self, id: IdempotencyKey, permit: Option<IssuedPermit>) {
        let mut record = self
            .remove(id.hash)
            .unwrap_or_else(|| IdempotencyRecord::new(id, self.now, self.second));
        if permit.is_some() {
            record.extras.get_or_insert_default().permit = permit;
        }
        self.insert(id.hash, record);
    }

    pub(super) fn record_replay(&mut self, id: IdempotencyKey) {
        self.update(id, |record| record.replays = record.replays.saturating_add(1));
    }

    pub(super) fn record_payers(&mut self, id: IdempotencyKey, payers: Payers) {
        self.update(id, |record| record.payers = payers);
    }

    /// Records what an [amendment](crate::charge::Amend) changed, for its replays.
    pub fn record_amendment(
        &mut self,
        id: IdempotencyKey,
        charges: &[Charge],
        limit_adjustment: &[LimitAdjustment],
    ) {
        self.update(id, |record| {
            record.payers = Payers::from_charges(charges.iter());
            if !limit_adjustment.is_empty() {
                record.extras.get_or_insert_default().adjustments = limit_adjustment.to_vec();
            }
        });
    }

    /// Revokes one allowed attempt: a replay if `is_replay`, and otherwise the first attempt.
    ///
    /// If no allowed attempt remains, forgets the key and returns its result, which the caller must
    /// refund. Otherwise returns `None`, and the charge stays.
    ///
    /// # Errors
    ///
    /// Fails if the key has been forgotten, because it is then unknown whether a replay was
    /// allowed.
    pub fn revoke(
        &mut self,
        id: IdempotencyKey,
        is_replay: bool,
    ) -> Result<Option<CompletedRequest>, SessionError> {
        let completed = self.peek(id)?.ok_or(SessionError::Forgotten)?;
        let repeats = if is_replay {
            completed.replays.checked_sub(1).ok_or(SessionError::Forgotten)?
        } else {
            completed.replays
        };
        let is_revoked =
            !is_replay || self.saved.get(id.hash).is_some_and(|record| record.is_revoked);

        if repeats > 0 || !is_revoked {
            self.update(id, |record| {
                record.replays = repeats;
                record.is_revoked = is_revoked;
            });
            return Ok(None);
        }

        debug_assert_eq!(repeats, 0, "an id stays while an allowed repeat relies on its charge");
        self.remove(id.hash);
        Ok(Some(completed))
    }

    /// Forgets a bounded number of expired keys.
    pub fn expire(&mut self, now: Timestamp) {
        self.expire_some(now, EXPIRIES_MAX);
    }

    fn expire_some(&mut self, now: Timestamp, ids_max: usize) {
        let queues = self.queues.iter().flat_map(BTreeMap::values);
        let due = queues
            .flat_map(|queue| queue.by_expiry.iter().take_while(|(ends_at, _)| *ends_at <= now));
        let due: Vec<KeyHash> = due.map(|(_, name)| *name).take(ids_max).collect();
        for name in due {
            self.forget(name);
        }
    }

    /// Removes a key whose request stays charged. Unless the key belongs to an adjustment, advances
    /// its owner's `forgotten_through`.
    fn forget(&mut self, name: KeyHash) -> Option<IdempotencyRecord> {
        let record = self.remove(name)?;
        if !record.is_adjustment {
            let through = self.saved.forgotten_through.entry(record.owner).or_default();
            *through = record.completed_at.max(*through);
        }
        Some(record)
    }

    fn update(&mut self, id: IdempotencyKey, change: impl FnOnce(&mut IdempotencyRecord)) {
        if let Some(mut record) = self.remove(id.hash) {
            change(&mut record);
            self.insert(id.hash, record);
        }
    }

    fn insert(&mut self, name: KeyHash, record: IdempotencyRecord) {
        self.enqueue(name, &record);
        self.saved.insert(name, record);
    }

    /// Adds a record to its expiry queue, the byte counts and the hash.
    fn enqueue(&mut self, name: KeyHash, record: &IdempotencyRecord) {
        let queue = self.queues[record.queue_index()].entry(record.owner).or_default();
        let is_new = queue.by_expiry.insert((record.expires_at(), name));
        debug_assert!(is_new, "each record is queued once");

        queue.bytes += record.bytes();
        self.bytes += record.bytes();
        self.hash = self.hash.wrapping_add(record.hash(name));
    }

    fn remove(&mut self, name: KeyHash) -> Option<IdempotencyRecord> {
        let record = self.saved.remove(name)?;

        let queues = &mut self.queues[record.queue_index()];
        let queue = queues.get_mut(&record.owner).expect("each record is in its owner's queue");
        queue.by_expiry.remove(&(record.expires_at(), name));
        queue.bytes -= record.bytes();
        if queue.by_expiry.is_empty() {
            debug_assert_eq!(queue.bytes, 0, "an empty queue takes no bytes");
            queues.remove(&record.owner);
        }

        self.bytes -= record.bytes();
        self.hash = self.hash.wrapping_sub(record.hash(name));
        Some(record)
    }
}
