//! Reads counters without charging them: for a peek, and for a check that is sure to be denied.
//!
//! [Narrow](crate::kinds#narrow-and-wide) counters are read without a lock. If one counter of a
//! check needs its lock, all of them are locked and read again.

use alloc::vec::Vec;

use crate::chain;
use crate::charge::Charge;
use crate::decision::{Decision, Reading, Refusal, Verdict};
use crate::kinds::{CounterStorage, Fill};
use crate::time::{Nanos, Now};

use super::charges::{decision, reading, total_cost, within_charges, within_window};
use super::slot::{SlotId, WordState};
use super::{Pinned, Stamp};

/// Why counters are read without being charged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadPurpose {
    /// A real check that is expected to be denied. It may remove permits that have expired, and
    /// convert buckets whose quota has changed.
    Check,
    /// A peek, which must change nothing: replicas that answer different peeks must stay equal.
    Peek,
}

impl Pinned<'_> {
    /// Says what [`Pinned::check`] would decide, and charges nothing. If no counter is locked for
    /// it, other threads may charge between two readings.
    ///
    /// # Errors
    /// See [`Refusal`]. A full table is no error here.
    pub fn peek<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        self.read_all(charges, stamp, readings, ReadPurpose::Peek)
    }

    /// The charges of a check that may need capacity now, each with its index. This leaves out only
    /// the links of a chain that would not pay. If the peek fails, the payers are unknown, so no
    /// charge is left out.
    pub fn needing_capacity<'c>(
        &self,
        charges: &'c [Charge],
        now: Now,
    ) -> impl Iterator<Item = (usize, &'c Charge)> + use<'c> {
        let mut readings = Vec::new();
        if chain::has_choice(charges)
            && self.peek(charges, &mut Stamp::at(now), &mut readings).is_err()
        {
            readings.clear();
        }

        let is_on_standby =
            move |index: usize| readings.get(index).is_some_and(Reading::is_on_standby);
        charges.iter().enumerate().filter(move |(index, _)| !is_on_standby(*index))
    }

    /// Reads all limits as of the same time and decides, without charging.
    ///
    /// `purpose` says whether counters may be brought up to date on the way.
    pub(super) fn read_all<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
        purpose: ReadPurpose,
    ) -> Result<Decision, Refusal> {
        self.table.within_horizon(stamp.now())?;
        within_charges(charges)?;

        if !self.read_unlocked(charges, stamp.now(), readings)? {
            self.read_locked(charges, stamp, readings, purpose)?;
        }
        if chain::has_choice(charges) {
            chain::choose(charges, readings);
        }

        let decision = decision(readings, stamp.now());
        let delay = if decision.verdict == Verdict::Allow {
            readings.iter().map(Reading::turn).max().unwrap_or_default()
        } else {
            Nanos::ZERO
        };
        Ok(Decision { delay, ..decision })
    }

    /// Reads all counters without a lock. Returns false if one of them must be locked to be read.
    fn read_unlocked(
        &self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<bool, Refusal> {
        readings.clear();
        for charge in charges {
            let cost = total_cost(charges, charge)?;
            let Some(fill) = self.fill_unlocked(charge, now)? else { return Ok(false) };
            let fits = charge.fits(fill, cost);
            readings.push(Reading { cost, fits, ..reading(charge, fill) });
        }
        Ok(true)
    }

    /// The fill of one counter at `now`, for a check of the charge's cost. It changes nothing.
    ///
    /// # Errors
    /// See [`Refusal`].
    #[inline]
    pub fn read(&self, charge: &Charge, now: Now) -> Result<Fill, Refusal> {
        self.table.within_horizon(now)?;
        if let Some(fill) = self.fill_unlocked(charge, now)? {
            return Ok(fill);
        }
        let Some(locked) = self.lock_existing(SlotId::of(charge)) else {
            return Ok(charge.quota.fill_narrow(0, now));
        };
        let fill = self.fill_after_catch_up(&locked, charge, charge.cost, now);
        self.unlock(&locked, charge.key);
        Ok(fill)
    }

    /// The fill of a counter at `now`. `None`: it must be locked to be read, because it is wide,
    /// its quota has changed, or another thread has locked it and may charge it at a later time.
    pub(super) fn fill_unlocked(&self, charge: &Charge, now: Now) -> Result<Option<Fill>, Refusal> {
        if charge.quota.storage() == CounterStorage::None {
            return Ok(Some(Fill::Stateless));
        }
        within_window(charge, now)?;

        let shard = self.table.shard(charge.key);
        let id = SlotId::of(charge);
        let mut search = shard.search(id, self.table.layout, &self.guard);
        while let Some(slot) = search.find() {
            let word = slot.word();
            match word.state() {
                WordState::Dead => break,
                // The counter is in the next array.
                WordState::Moved => search.follow(slot),
                // A value on the move is still the current one: nobody charges it before it has
                // arrived.
                WordState::Live(payload) | WordState::Moving(payload)
                    if !payload.is_wide() && !self.table.is_stale_word(slot, word, charge) =>
                {
                    return Ok(Some(charge.quota.fill_narrow(payload.value(), now)));
                }
                WordState::Live(_) | WordState::Moving(_) | WordState::Locked => return Ok(None),
                WordState::Unpublished | WordState::Cancelled => {
                    unreachable!("a search ends at slots that have a key")
                }
            }
        }

        // The key has no counter, so nothing is charged.
        Ok(Some(charge.quota.fill_narrow(0, now)))
    }
}
