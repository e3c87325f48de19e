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

use crate::allowance::{Allowance, TotalsHeadroom};
use crate::billing::adjustment::Adjusted;
use crate::chain::Payers;
use crate::charge::Charge;
use crate::time::{Nanos, Timestamp};

use super::{Done, GivenPermit, SessionError};

pub use saved::SavedTextIds;

/// The part of the state's maximum memory that ids may take.
const IDS_PERCENT: u64 = 16;

/// The part up to which ids may still grow while the memory is full.
const RESERVE_PERCENT: u64 = 1;

/// The bytes that an id takes in its two trees.
const ID_BYTES: u64 = 144;

/// The bytes that are counted for a [`Rare`].
const RARE_BYTES: u64 = 64;

/// The bytes that are counted for each entry of [`Rare::adjusted`].
const ADJUSTED_BYTES: u64 = 56;

/// The most ids that one call of [`TextIds::expire`] forgets.
const EXPIRIES_MAX: usize = 4096;

/// The most ids that one new id displaces.
const DISPLACED_MAX: usize = 4;

/// A caller sends all tries of a request within this time.
const TRIES_WITHIN: Nanos = Nanos::from_secs(60);

/// Indexes of [`TextIds::queues`].
const CHECKS: usize = 0;
const ADJUSTMENTS: usize = 1;

/// A keyed hash of principal, API and text.
type Name = [u8; 12];

/// An id that a caller has chosen, with all that replicas need to treat it alike. Every command has
/// a field for one, so it is kept as small as an id of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TextId {
    /// A keyed hash of principal, API and text.
    pub name: Name,
    /// A keyed hash of the request. It tells a repeat from another request with the same text.
    pub request: u32,
    /// For how many seconds it is remembered.
    pub lasts: u32,
    /// A keyed hash of the principal.
    pub owner: u16,
    /// Whether the request is an adjustment.
    pub is_adjustment: bool,
}

/// How long request ids are remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdLifetimes {
    /// The lifetime of the ids of checks, reports and reservations.
    pub requests: Nanos,
    /// The lifetime of the ids of adjustments.
    pub adjustments: Nanos,
}

impl Default for IdLifetimes {
    fn default() -> Self {
        Self { requests: Nanos::from_secs(600), adjustments: Nanos::from_secs(7 * 86_400) }
    }
}

/// What is remembered of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IdRecord {
    done_at: Timestamp,
    /// The time `done_at`, as a second of calendar time.
    done_on: u32,
    request: u32,
    lasts: u32,
    owner: u16,
    payers: Payers,
    repeats: u16,
    /// Whether the allow of its first try was taken back.
    is_revoked: bool,
    is_adjustment: bool,
    rare: Option<Box<Rare>>,
}

/// The fields that few requests need. They are boxed to keep a [`IdRecord`] small.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Rare {
    permit: Option<GivenPermit>,
    adjusted: Vec<Adjusted>,
}

impl IdRecord {
    fn new(id: TextId, done_at: Timestamp, done_on: u32) -> Self {
        let TextId { request, lasts, owner, is_adjustment, .. } = id;
        Self {
            done_at,
            done_on,
            request,
            lasts,
            owner,
            payers: Payers::default(),
            repeats: 0,
            is_revoked: false,
            is_adjustment,
            rare: None,
        }
    }

    /// Which of [`TextIds::queues`] lists this record.
    fn queue_index(&self) -> usize {
        if self.is_adjustment { ADJUSTMENTS } else { CHECKS }
    }

    fn ends_at(&self) -> Timestamp {
        self.done_at.after(Nanos::from_secs(self.lasts.into()))
    }

    fn done(&self) -> Done {
        let permit = self.rare.as_ref().and_then(|rare| rare.permit);
        Done {
            permit,
            payers: self.payers,
            at: self.done_at,
            on: self.done_on,
            repeats: self.repeats,
        }
    }

    fn bytes(&self) -> u64 {
        // Fixed numbers, because replicas that other compilers have built must displace the same
        // ids.
        ID_BYTES
            + self
                .rare
                .as_ref()
                .map_or(0, |rare| RARE_BYTES + ADJUSTED_BYTES * rare.adjusted.len() as u64)
    }

    fn hash(&self, name: Name) -> u64 {
        let name = name.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
        name.wrapping_mul(self.done_at.as_nanos() | 1) ^ u64::from(self.repeats)
    }
}

/// One principal's ids of one kind, by the time at which they end.
#[derive(Default)]
struct Queue {
    by_end: BTreeSet<(Timestamp, Name)>,
    bytes: u64,
}

/// Stats that tell an operator whether the ids have enough memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdStats {
    /// How many ids are remembered.
    pub ids: u64,
    /// An upper bound of the memory that they take.
    pub bytes: u64,
    /// How many ids were displaced since the start.
    pub displaced: u64,
    /// If an id was displaced in the last minute: how long it had been remembered.
    pub lasted: Option<Nanos>,
}

/// All text ids of an instance.
#[derive(Default)]
pub struct TextIds {
    saved: SavedTextIds,
    /// The queues of [`CHECKS`] and of [`ADJUSTMENTS`], each by owner. No queue is empty.
    queues: [BTreeMap<u16, Queue>; 2],
    bytes: u64,
    hash: u64,
    /// The time of the last [`TextIds::find`], which is that of the request being applied.
    now: Timestamp,
    /// The time `now` as a second of calendar time. It is set only if the request has a new id.
    second: u32,
    displaced: u64,
    /// When an id was last displaced, and how long it had been remembered.
    last_displaced: Option<(Timestamp, Nanos)>,
}

impl From<SavedTextIds> for TextIds {
    fn from(saved: SavedTextIds) -> Self {
        let mut ids = Self::default();
        for (name, record) in saved.records() {
            ids.enqueue(*name, record);
        }
        Self { saved, ..ids }
    }
}

impl TextIds {
    /// An upper bound of the memory that the ids take. All machines count the same.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A hash by which replicas compare their ids. Zero if there are none.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// All ids, for a snapshot. It copies none of them.
    pub fn saved(&self) -> SavedTextIds {
        self.saved.clone()
    }

    /// Counts the ids that are remembered, and those that were displaced.
    pub fn stats(&self, now: Timestamp) -> IdStats {
        let queues = self.queues.iter().flat_map(BTreeMap::values);
        let recent = self.last_displaced.filter(|(at, _)| now.since(*at) < Nanos::from_secs(60));
        IdStats {
            ids: queues.map(|queue| queue.by_end.len() as u64).sum(),
            bytes: self.bytes,
            displaced: self.displaced,
            lasted: recent.map(|(_, lasted)| lasted),
        }
    }

    pub(super) fn find(
        &mut self,
        id: TextId,
        now: Timestamp,
    ) -> Result<Option<Done>, SessionError> {
        self.now = now;
        if self.saved.get(id.name).is_some_and(|record| record.ends_at() <= now) {
            self.forget(id.name);
        }
        self.peek(id)
    }

    /// What is remembered of a request. It changes nothing.
    ///
    /// # Errors
    /// Another request has used the id.
    pub fn peek(&self, id: TextId) -> Result<Option<Done>, SessionError> {
        match self.saved.get(id.name) {
            Some(record) if record.request != id.request => Err(SessionError::Reused),
            record => Ok(record.map(IdRecord::done)),
        }
    }

    /// What an adjustment has changed when it was first done.
    pub fn adjusted(&self, id: TextId) -> &[Adjusted] {
        let rare = self.saved.get(id.name).and_then(|record| record.rare.as_ref());
        rare.map_or(&[], |rare| &rare.adjusted)
    }

    /// Whether a try of a request that came `age` ago may have been done, and forgotten since.
    pub fn may_have_forgotten(&self, id: TextId, age: Nanos) -> bool {
        let earlier_tries = TRIES_WITHIN.min(Nanos::from_secs(u64::from(id.lasts) / 2));
        let forgotten = self.saved.forgotten_through.get(&id.owner);
        forgotten.is_some_and(|done_at| done_at.after(age).after(earlier_tries) >= self.now)
    }

    /// Frees memory for a new id. `second` is the calendar time of its request.
    ///
    /// # Errors
    /// The id belongs to an adjustment, and its principal has too many ids of adjustments.
    pub fn free_capacity(
        &mut self,
        id: TextId,
        second: u32,
        allowance: &Allowance,
    ) -> Result<(), SessionError> {
        self.second = second;
        let mut capacity = allowance.part(IDS_PERCENT);
        if allowance.totals >= TotalsHeadroom::OnlyMoney {
            capacity = capacity.min(self.bytes.max(allowance.part(RESERVE_PERCENT)));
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

        self.expire_some(self.now, DISPLACED_MAX);
        for _ in 0..DISPLACED_MAX {
            if self.bytes + ID_BYTES > capacity
                && let Some(longest) = self.queues[CHECKS].values().max_by_key(|queue| queue.bytes)
                && let Some(&(_, oldest)) = longest.by_end.first()
                && let Some(record) = self.forget(oldest)
            {
                self.displaced += 1;
                self.last_displaced = Some((self.now, self.now.since(record.done_at)));
            }
        }
        Ok(())
    }

    pub(super) fn mark_done(&mut self, id: TextId, permit: Option<GivenPermit>) {
        let mut record =
            self.remove(id.name).unwrap_or_else(|| IdRecord::new(id, self.now, self.second));
        if permit.is_some() {
            record.rare.get_or_insert_default().permit = permit;
        }
        self.insert(id.name, record);
    }

    pub(super) fn note_repeat(&mut self, id: TextId) {
        self.change(id, |record| record.repeats = record.repeats.saturating_add(1));
    }

    pub(super) fn note_payers(&mut self, id: TextId, payers: Payers) {
        self.change(id, |record| record.payers = payers);
    }

    /// Remembers what an [amendment](crate::charge::Amend) with these charges has changed.
    pub fn note_amended(&mut self, id: TextId, charges: &[Charge], adjusted: &[Adjusted]) {
        self.change(id, |record| {
            record.payers = Payers::among(charges.iter());
            if !adjusted.is_empty() {
                record.rare.get_or_insert_default().adjusted = adjusted.to_vec();
            }
        });
    }

    /// Takes back one allow: that of a repeat if `is_repeat`, and otherwise that of the first try.
    /// If that was the only one, it forgets the id and returns what was done.
    ///
    /// # Errors
    /// The id is gone, so nobody knows whether a repeat was allowed.
    pub fn revoke(&mut self, id: TextId, is_repeat: bool) -> Result<Option<Done>, SessionError> {
        let done = self.peek(id)?.ok_or(SessionError::Forgotten)?;
        let repeats = if is_repeat {
            done.repeats.checked_sub(1).ok_or(SessionError::Forgotten)?
        } else {
            done.repeats
        };
        let is_revoked =
            !is_repeat || self.saved.get(id.name).is_some_and(|record| record.is_revoked);

        // The charge stays as long as the allow of a repeat or of the first try stands.
        if repeats > 0 || !is_revoked {
            self.change(id, |record| {
                record.repeats = repeats;
                record.is_revoked = is_revoked;
            });
            return Ok(None);
        }

        debug_assert_eq!(repeats, 0, "an id stays while an allowed repeat relies on its charge");
        self.remove(id.name);
        Ok(Some(done))
    }

    /// Forgets ids whose time is over. It may leave some for the next call.
    pub fn expire(&mut self, now: Timestamp) {
        self.expire_some(now, EXPIRIES_MAX);
    }

    fn expire_some(&mut self, now: Timestamp, ids_max: usize) {
        let queues = self.queues.iter().flat_map(BTreeMap::values);
        let due =
            queues.flat_map(|queue| queue.by_end.iter().take_while(|(ends_at, _)| *ends_at <= now));
        let due: Vec<Name> = due.map(|(_, name)| *name).take(ids_max).collect();
        for name in due {
            self.forget(name);
        }
    }

    /// Removes an id whose request stays charged.
    fn forget(&mut self, name: Name) -> Option<IdRecord> {
        let record = self.remove(name)?;
        if !record.is_adjustment {
            let through = self.saved.forgotten_through.entry(record.owner).or_default();
            *through = record.done_at.max(*through);
        }
        Some(record)
    }

    fn change(&mut self, id: TextId, change: impl FnOnce(&mut IdRecord)) {
        if let Some(mut record) = self.remove(id.name) {
            change(&mut record);
            self.insert(id.name, record);
        }
    }

    fn insert(&mut self, name: Name, record: IdRecord) {
        self.enqueue(name, &record);
        self.saved.insert(name, record);
    }

    /// Adds a record to the queues and the sums.
    fn enqueue(&mut self, name: Name, record: &IdRecord) {
        let queue = self.queues[record.queue_index()].entry(record.owner).or_default();
        let is_new = queue.by_end.insert((record.ends_at(), name));
        debug_assert!(is_new, "each record is queued once");

        queue.bytes += record.bytes();
        self.bytes += record.bytes();
        self.hash = self.hash.wrapping_add(record.hash(name));
    }

    fn remove(&mut self, name: Name) -> Option<IdRecord> {
        let record = self.saved.remove(name)?;

        let queues = &mut self.queues[record.queue_index()];
        let queue = queues.get_mut(&record.owner).expect("each record is in its owner's queue");
        queue.by_end.remove(&(record.ends_at(), name));
        queue.bytes -= record.bytes();
        if queue.by_end.is_empty() {
            debug_assert_eq!(queue.bytes, 0, "an empty queue takes no bytes");
            queues.remove(&record.owner);
        }

        self.bytes -= record.bytes();
        self.hash = self.hash.wrapping_sub(record.hash(name));
        Some(record)
    }
}
