//! One session's window of recent sequence numbers, which is unrelated to a quota's window.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::chain::Payers;
use crate::time::Timestamp;

use super::eviction::EvictionRank;
use super::{CompletedRequest, IssuedPermit, NEVER, NO_OWNER, PERMIT_BYTES, PERMITS_MAX, WINDOW};

/// An upper bound for a session without permits. Replicas of all releases must use the same value.
const SESSION_BYTES: u64 = 640;

/// A session in memory. [`SavedSession`](super::SavedSession) documents the shared fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SessionRecord {
    pub(super) owner: u64,
    pub(super) highest: u64,
    pub(super) completed: [u64; (WINDOW / 64) as usize],
    pub(super) used_at: Timestamp,
    pub(super) permits: BTreeMap<u64, IssuedPermit>,
    pub(super) payers: Vec<Payers>,
    pub(super) retroactive_charged: Option<Box<[u64; (WINDOW / 64) as usize]>>,
    /// The rank under which the session is indexed. It may be out of date.
    pub(super) rank: EvictionRank,
}

impl SessionRecord {
    pub(super) fn bytes(&self) -> u64 {
        // The smallest B-tree has room for eleven permits. `PERMIT_BYTES` assumes half-empty nodes,
        // so five extra permits cover that allocation.
        let permits = if self.permits.is_empty() { 0 } else { self.permits.len() as u64 + 5 };
        let lists =
            size_of_val(&*self.payers) + self.retroactive_charged.as_deref().map_or(0, size_of_val);
        SESSION_BYTES + permits * PERMIT_BYTES + lists as u64
    }

    fn forget(&mut self, number: u64) {
        let (word, bit) = completed_bit(number);
        self.completed[word] &= !(1 << bit);
        if let Some(retroactive_charged) = &mut self.retroactive_charged {
            retroactive_charged[word] &= !(1 << bit);
        }
    }

    /// Slides the window forward to include `number`, and forgets the numbers that leave it.
    fn advance_window(&mut self, number: u64) {
        if number <= self.highest {
            return;
        }

        if number - self.highest >= WINDOW {
            self.completed = [0; _];
            self.retroactive_charged = None;
        } else {
            for number in self.highest + 1..=number {
                self.forget(number);
            }
        }
        self.highest = number;

        let lowest = self.lowest();
        while self.permits.first_key_value().is_some_and(|(&number, _)| number < lowest) {
            self.permits.pop_first();
        }
    }

    /// Returns the lowest sequence number in the window.
    #[inline]
    pub(super) fn lowest(&self) -> u64 {
        self.highest.saturating_add(1).saturating_sub(WINDOW).max(1)
    }

    #[inline]
    pub(super) fn completed_request(&self, number: u64) -> Option<CompletedRequest> {
        self.is_completed(number).then(|| CompletedRequest {
            permit: self.permits.get(&number).copied(),
            payers: self.payers.get((number % WINDOW) as usize).copied().unwrap_or_default(),
            ..CompletedRequest::default()
        })
    }

    #[inline]
    pub(super) fn is_completed(&self, number: u64) -> bool {
        let (word, bit) = completed_bit(number);
        number <= self.highest && self.completed[word] >> bit & 1 == 1
    }

    pub(super) fn record_retroactive_charge(&mut self, number: u64) {
        self.advance_window(number);
        let (word, bit) = completed_bit(number);
        self.retroactive_charged.get_or_insert_default()[word] |= 1 << bit;
    }

    pub(super) fn has_retroactive_charge(&self, number: u64) -> bool {
        let (word, bit) = completed_bit(number);
        number <= self.highest
            && self.retroactive_charged.as_ref().is_some_and(|paid| paid[word] >> bit & 1 == 1)
    }

    /// The fast path of [`Self::mark_completed`] without a permit. Returns `false`, and changes
    /// nothing, if `number` is more than one above the highest, or if the session has permits or
    /// retroactive charges.
    #[inline(always)]
    pub(super) fn try_mark_completed(&mut self, number: u64) -> bool {
        let is_simple = number <= self.highest.saturating_add(1)
            && self.permits.is_empty()
            && self.retroactive_charged.is_none();
        if is_simple {
            let (word, bit) = completed_bit(number);
            self.completed[word] |= 1 << bit;
            self.highest = self.highest.max(number);
        }
        is_simple
    }

    /// Marks `number` as completed. It must not be below the window.
    pub(super) fn mark_completed(&mut self, number: u64, permit: Option<IssuedPermit>) {
        self.advance_window(number);
        let (word, bit) = completed_bit(number);
        self.completed[word] |= 1 << bit;

        if let Some(mut permit) = permit {
            if self.owner == NO_OWNER && permit.expires_at > self.used_at {
                permit.expires_at = NEVER;
            }
            self.permits.insert(number, permit);
            if self.permits.len() > PERMITS_MAX {
                self.permits.pop_first();
            }
        }
    }
}

/// Returns the word index and bit index of a sequence number.
#[inline]
const fn completed_bit(number: u64) -> (usize, u64) {
    let position = number % WINDOW;
    ((position / 64) as usize, position % 64)
}
