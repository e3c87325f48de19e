//! The request ids that callers choose as text. `docs/guides/request-ids.md` explains them to
//! users.
//!
//! An id is remembered from its charge until its lifetime is over. If the memory for ids is full,
//! the principal with the most ids of checks loses its oldest one: that id is *displaced*. So a
//! principal's flood shortens only the lifetime of its own ids. The id of an [adjustment] is never
//! displaced. A new one is refused instead.
//!
//! A *principal* is the identity of a caller. An id keeps only a 16-bit hash of it, as its `owner`.
//! Principals with equal hashes share a queue, so they can displace each other's ids, but their ids
//! stay distinct. A *try* is one sending of a request, and a *repeat* is a try that is allowed
//! without a charge because an earlier one has paid. Every `Timestamp` is cluster time.
//!
//! [adjustment]: crate::billing::adjustment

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

/// The part of the state's maximum memory that ids may take.
const IDS_PERCENT: u64 = 16;

/// The part up to which ids may still grow while the memory is full.
const RESERVE_PERCENT: u64 = 1;

/// The bytes that an id takes in its two trees.
const ID_BYTES: u64 = 144;

/// The bytes that are counted for a [`RecordExtras`].
const EXTRAS_BYTES: u64 = 64;

/// The bytes that are counted for each entry of [`RecordExtras::adjustments`].
const ADJUSTMENT_BYTES: u64 = 56;

/// The most ids that one call of [`IdempotencyKeys::expire`] forgets.
const EXPIRIES_MAX: usize = 4096;

/// The most ids that one new id displaces.
const EVICTIONS_MAX: usize = 4;

/// A caller sends all tries of a request within this time.
const RETRY_PERIOD: Nanos = Nanos::from_secs(60);

/// Indexes of [`IdempotencyKeys::queues`].
const CHECKS: usize = 0;
const ADJUSTMENTS: usize = 1;

/// A keyed hash of principal, API and text.
type KeyHash = [u8; 12];

/// An id that a caller has chosen, with all that replicas need to treat it alike. Every command has
/// a field for one, so it is kept as small as an id of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdempotencyKey {
    /// A keyed hash of principal, API and text.
    pub hash: KeyHash,
    /// A keyed hash of the request. It tells a repeat from another request with the same text.
    pub request_hash: u32,
    /// For how many seconds it is remembered.
    pub ttl_secs: u32,
    /// A keyed hash of the principal.
    pub owner: u16,
    /// Whether the request is an adjustment.
    pub is_adjustment: bool,
}

/// How long request ids are remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyTtls {
    /// The lifetime of the ids of checks, reports and reservations.
    pub requests: Nanos,
    /// The lifetime of the ids of adjustments.
    pub adjustments: Nanos,
}

impl Default for IdempotencyTtls {
    fn default() -> Self {
        Self { requests: Nanos::from_secs(600), adjustments: Nanos::from_secs(7 * 86_400) }
    }
}

/// What is remembered of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IdempotencyRecord {
    completed_at: Timestamp,
    /// The time `done_at`, as a second of calendar time.
    completed_second: u32,
    request_hash: u32,
    ttl_secs: u32,
    owner: u16,
    payers: Payers,
    replays: u16,
    /// Whether the allow of its first try was taken back.
    is_revoked: bool,
    is_adjustment: bool,
    extras: Option<Box<RecordExtras>>,
}

/// The fields that few requests need. They are boxed to keep a [`IdempotencyRecord`] small.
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

    /// Which of [`IdempotencyKeys::queues`] lists this record.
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
        // Fixed numbers, because replicas that other compilers have built must displace the same
        // ids.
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

/// One principal's ids of one kind, by the time at which they end.
#[derive(Default)]
struct ExpiryQueue {
    by_expiry: BTreeSet<(Timestamp, KeyHash)>,
    bytes: u64,
}

/// Stats that tell an operator whether the ids have enough memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdempotencyStats {
    /// How many ids are remembered.
    pub ids: u64,
    /// An upper bound of the memory that they take.
    pub bytes: u64,
    /// How many ids were displaced since the start.
    pub evicted: u64,
    /// If an id was displaced in the last minute: how long it had been remembered.
    pub evicted_after: Option<Nanos>,
}

/// All text ids of an instance.
#[derive(Default)]
pub struct IdempotencyKeys {
    saved: SavedIdempotencyKeys,
    /// The queues of [`CHECKS`] and of [`ADJUSTMENTS`], each by owner. No queue is empty.
    queues: [BTreeMap<u16, ExpiryQueue>; 2],
    bytes: u64,
    hash: u64,
    /// The time of the last [`IdempotencyKeys::find`], which is that of the request being applied.
    now: Timestamp,
    /// The time `now` as a second of calendar time. It is set only if the request has a new id.
    second: u32,
    evicted: u64,
    /// When an id was last displaced, and how long it had been remembered.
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
    /// An upper bound of the memory that the ids take. All machines count the same.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A hash by which replicas compare their ids. Zero if there are none.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// All ids, for a snapshot. It copies none of them.
    pub fn snapshot(&self) -> SavedIdempotencyKeys {
        self.saved.clone()
    }

    /// Counts the ids that are remembered, and those that were displaced.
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

    /// What is remembered of a request. It changes nothing.
    ///
    /// # Errors
    /// Another request has used the id.
    pub fn peek(&self, id: IdempotencyKey) -> Result<Option<CompletedRequest>, SessionError> {
        match self.saved.get(id.hash) {
            Some(record) if record.request_hash != id.request_hash => Err(SessionError::Reused),
            record => Ok(record.map(IdempotencyRecord::completed_request)),
        }
    }

    /// What an adjustment has changed when it was first done.
    pub fn adjustments(&self, id: IdempotencyKey) -> &[LimitAdjustment] {
        let record_extras = self.saved.get(id.hash).and_then(|record| record.extras.as_ref());
        record_extras.map_or(&[], |record_extras| &record_extras.adjustments)
    }

    /// Whether a try of a request that came `age` ago may have been done, and forgotten since.
    pub fn may_have_forgotten(&self, id: IdempotencyKey, age: Nanos) -> bool {
        let earlier_attempts = RETRY_PERIOD.min(Nanos::from_secs(u64::from(id.ttl_secs) / 2));
        let forgotten = self.saved.forgotten_through.get(&id.owner);
        forgotten
            .is_some_and(|completed_at| completed_at.after(age).after(earlier_attempts) >= self.now)
    }

    /// Frees memory for a new id. `second` is the calendar time of its request.
    ///
    /// # Errors
    /// The id belongs to an adjustment, and its principal has too many ids of adjustments.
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
            // Adjustments may take half of the capacity. A principal stops when it has as much as
            // is left of that half, so some always remains for the others.
            let queues = &self.queues[ADJUSTMENTS];
            let total_bytes: u64 = queues.values().map(|queue| queue.bytes).sum();
            let owner_bytes = queues.get(&id.owner).map_or(0, |queue| queue.bytes);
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

    /// Remembers what an [amendment](crate::charge::Amend) with these charges has changed.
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

    /// Takes back one allow: that of a repeat if `is_repeat`, and otherwise that of the first try.
    /// If that was the only one, it forgets the id and returns what was done.
    ///
    /// # Errors
    /// The id is gone, so nobody knows whether a repeat was allowed.
    pub fn revoke(
        &mut self,
        id: IdempotencyKey,
        is_repeat: bool,
    ) -> Result<Option<CompletedRequest>, SessionError> {
        let completed = self.peek(id)?.ok_or(SessionError::Forgotten)?;
        let repeats = if is_repeat {
            completed.replays.checked_sub(1).ok_or(SessionError::Forgotten)?
        } else {
            completed.replays
        };
        let is_revoked =
            !is_repeat || self.saved.get(id.hash).is_some_and(|record| record.is_revoked);

        // The charge stays as long as the allow of a repeat or of the first try stands.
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

    /// Forgets ids whose time is over. It may leave some for the next call.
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

    /// Removes an id whose request stays charged.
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

    /// Adds a record to the queues and the sums.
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
