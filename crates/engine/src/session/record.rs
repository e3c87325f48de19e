//! What one session remembers of its requests. Its *window* is the last [`WINDOW`] sequence
//! numbers, up to the highest that it has seen. It has nothing to do with the window of a quota.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::chain::Payers;
use crate::time::Timestamp;

use super::order::EvictionRank;
use super::{Done, GivenPermit, NEVER, NO_OWNER, PERMIT_BYTES, PERMITS_MAX, WINDOW};

/// The most bytes of a session without permits, in trees that are half empty.
const SESSION_BYTES: u64 = 640;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SessionRecord {
    pub(super) owner: u64,
    pub(super) highest: u64,
    /// One bit for each number that was done, at the number modulo [`WINDOW`].
    pub(super) done: [u64; (WINDOW / 64) as usize],
    pub(super) used_at: Timestamp,
    pub(super) permits: BTreeMap<u64, GivenPermit>,
    /// See [`SavedSession::payers`](super::SavedSession::payers).
    pub(super) payers: Vec<Payers>,
    /// See [`SavedSession::charged_past_uses`](super::SavedSession::charged_past_uses).
    pub(super) charged_past_uses: Option<Box<[u64; (WINDOW / 64) as usize]>>,
    /// The rank under which [`EvictionOrder`](super::order::EvictionOrder) lists the session. It
    /// may be outdated.
    pub(super) rank: EvictionRank,
}

impl SessionRecord {
    pub(super) fn bytes(&self) -> u64 {
        // Even the smallest tree allocates space for eleven permits. `PERMIT_BYTES` allows for
        // half-empty nodes, so five more than the first permit cover that space.
        let permits = if self.permits.is_empty() { 0 } else { self.permits.len() as u64 + 5 };
        let lists =
            size_of_val(&*self.payers) + self.charged_past_uses.as_deref().map_or(0, size_of_val);
        SESSION_BYTES + permits * PERMIT_BYTES + lists as u64
    }

    fn forget(&mut self, number: u64) {
        let (word, bit) = done_bit(number);
        self.done[word] &= !(1 << bit);
        if let Some(charged_past_uses) = &mut self.charged_past_uses {
            charged_past_uses[word] &= !(1 << bit);
        }
    }

    /// Moves the window up to `number`. Numbers that leave the window are forgotten.
    fn advance_window(&mut self, number: u64) {
        if number <= self.highest {
            return;
        }

        if number - self.highest >= WINDOW {
            self.done = [0; _];
            self.charged_past_uses = None;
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

    /// The lowest number that is still remembered. Clients number their requests from 1.
    pub(super) fn lowest(&self) -> u64 {
        self.highest.saturating_add(1).saturating_sub(WINDOW).max(1)
    }

    pub(super) fn done(&self, number: u64) -> Option<Done> {
        self.is_done(number).then(|| Done {
            permit: self.permits.get(&number).copied(),
            payers: self.payers.get((number % WINDOW) as usize).copied().unwrap_or_default(),
            ..Done::default()
        })
    }

    fn is_done(&self, number: u64) -> bool {
        let (word, bit) = done_bit(number);
        number <= self.highest && self.done[word] >> bit & 1 == 1
    }

    pub(super) fn note_charged_past_use(&mut self, number: u64) {
        self.advance_window(number);
        let (word, bit) = done_bit(number);
        self.charged_past_uses.get_or_insert_default()[word] |= 1 << bit;
    }

    pub(super) fn has_charged_past_use(&self, number: u64) -> bool {
        let (word, bit) = done_bit(number);
        number <= self.highest
            && self.charged_past_uses.as_ref().is_some_and(|paid| paid[word] >> bit & 1 == 1)
    }

    /// Marks a number that is in the window, or above it, as done.
    pub(super) fn mark_done(&mut self, number: u64, permit: Option<GivenPermit>) {
        self.advance_window(number);
        let (word, bit) = done_bit(number);
        self.done[word] |= 1 << bit;

        if let Some(mut permit) = permit {
            if self.owner == NO_OWNER && permit.ends_at > self.used_at {
                permit.ends_at = NEVER;
            }
            self.permits.insert(number, permit);
            if self.permits.len() > PERMITS_MAX {
                self.permits.pop_first();
            }
        }
    }
}

/// The word and the bit of [`SessionRecord::done`] that stand for a sequence number.
const fn done_bit(number: u64) -> (usize, u64) {
    let position = number % WINDOW;
    ((position / 64) as usize, position % 64)
}
