//! Estimates how much it matters that a log has its times in whole seconds.
//!
//! Each request is also decided at two guesses for its real time, on counters of their own.

use crate::access_log::{Entries, Entry};
use crate::engine::charge::Charge;
use crate::engine::decision::Verdict;
use crate::engine::time::SECOND;

use super::ReplayError;
use super::counters::{Call, Counters};
use super::inputs::Log;

/// The denials of limits, by the logged times and by both guesses.
pub(super) struct DenialRange {
    denied: u64,
    /// For each guess its counters, and how many requests they have denied.
    guesses: [(Counters, u64); 2],
}

impl DenialRange {
    pub(super) fn new(counters: [Counters; 2]) -> Self {
        Self { denied: 0, guesses: counters.map(|counters| (counters, 0)) }
    }

    pub(super) fn prefetch(&self, charges: &[Charge]) {
        for (counters, _) in &self.guesses {
            counters.prefetch(charges);
        }
    }

    /// Decides a request at its two guessed times. `verdict` is the one at its logged time.
    pub(super) fn check(
        &mut self,
        starts: [u64; 2],
        call: &Call<'_>,
        verdict: Verdict,
    ) -> Result<(), ReplayError> {
        self.denied += u64::from(verdict == Verdict::Deny);
        for ((counters, denied), start) in self.guesses.iter_mut().zip(starts) {
            *denied += u64::from(counters.check(start, call)?.verdict == Verdict::Deny);
        }
        Ok(())
    }

    /// The fewest and the most denials, if they differ. `all_denied` includes those of rules.
    pub(super) fn bounds(&self, all_denied: u64) -> Option<[u64; 2]> {
        let [(_, spread), (_, together)] = self.guesses;
        let fewest = self.denied.min(spread).min(together);
        let most = self.denied.max(spread).max(together);

        let by_others = all_denied - self.denied;
        (fewest < most).then_some([by_others + fewest, by_others + most])
    }
}

/// Guesses when requests with a time in whole seconds really began. The first guess spreads those of
/// one second evenly, and the second lets those of two seconds come together. Usually the truth is
/// between them.
pub(super) struct Guesser<'s> {
    /// Reads ahead, to count the requests with one time.
    ahead: Entries<'s>,
    /// The start of the request that it has read but not counted.
    next: Option<u64>,
    start: u64,
    count: u64,
    index: u64,
}

impl<'s> Guesser<'s> {
    pub(super) fn new(log: &'s Log) -> Result<Self, ReplayError> {
        Ok(Self { ahead: log.sorted.entries()?, next: None, start: 0, count: 0, index: 0 })
    }

    /// Both guesses for the next request of the log.
    pub(super) fn starts(&mut self, entry: &Entry<'_>) -> Result<[u64; 2], ReplayError> {
        if self.index == self.count {
            self.start = entry.start;
            self.count = self.next.take().is_some().into();
            self.index = 0;
            while let Some(later) = self.ahead.next_entry()? {
                if later.start != self.start {
                    self.next = Some(later.start);
                    break;
                }
                self.count += 1;
            }
        }

        let grain = u64::from(entry.grain) * SECOND;
        let spread =
            (u128::from(grain) * u128::from(self.index) / u128::from(self.count.max(1))) as u64;
        let is_even = entry.start.checked_div(grain).is_some_and(|grains| grains % 2 == 0);
        self.index += 1;
        Ok([spread, if is_even { grain - 1 } else { 0 }].map(|later| entry.start + later))
    }
}
