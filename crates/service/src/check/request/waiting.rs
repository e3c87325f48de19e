//! What waiting for a permit means for one item. No I/O.
//!
//! A check that may wait is decided in several *attempts*, which take the ordinary path. An attempt
//! differs from another check in three ways:
//!
//! - Its costs with `charge = "always"` are charged only if it is allowed. The last attempt submits
//!   them as written, and so does a check that arrives during an outage.
//! - Only the first attempt has the retroactive costs. Later attempts still need a free unit on those
//!   limits, so that a queue cannot drain into an exhausted quota.
//! - Its denial may be *provisional*. Such a denial is not counted, and the frontend must not send it
//!   as the result. The frontend passes each finished attempt to [`PermitWaits`](crate::PermitWaits).

use core::ops::Range;

use tollkeeper_engine::batch::Outcome;
use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::decision::{Reading, Verdict};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_policy::Handle;

use crate::{CheckError, LoadedPolicy};

use super::{Item, ItemStage, ItemView, NextAttempt, Requests, WaitStage};

/// The cluster time at which a check arrived, in nanoseconds, made unique. It orders the waiters, and
/// tells any node how long the check has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

impl Ticket {
    /// The ticket of a check that could not join the queue. Its next attempt is the last.
    pub const REFUSED: Self = Self(0);

    /// Returns how long the check has waited at `now`.
    pub(in crate::check) fn age(self, now: Timestamp) -> Option<Nanos> {
        (self != Self::REFUSED).then(|| now.since(Timestamp::from_nanos(self.0)))
    }
}

impl Requests {
    /// Makes the check at `index` an attempt of the check with `ticket`. Call this before the check is
    /// resolved.
    pub(in crate::check) fn set_wait_stage(
        &mut self,
        index: usize,
        stage: WaitStage,
        ticket: Ticket,
    ) {
        self.items[index].set_wait_stage(stage);
        self.tickets.retain(|(other, _)| *other < index);
        self.tickets.push((index, ticket));
    }

    /// Returns whether any item is an attempt of a check that may wait.
    #[inline]
    pub fn has_attempts(&self) -> bool {
        !self.tickets.is_empty()
    }

    /// Marks the denials at `indexes` that do not end their checks.
    #[cold]
    pub(in crate::check) fn mark_provisional_denials(
        &mut self,
        indexes: Range<usize>,
        loaded: &LoadedPolicy,
    ) {
        for index in indexes {
            if let Some(next) = self.item(index).find_next_attempt(loaded) {
                self.items[index].mark_provisional(next);
            }
        }
    }

    /// Restores the costs with `charge = "always"` of an attempt that may fall back. If there are any, the
    /// check does not wait, because its denial charges them.
    pub(in crate::check) fn restore_always_charges(&mut self, index: usize, loaded: &LoadedPolicy) {
        let item = self.item(index);
        let Some(handle) = item.wait_stage().and(item.handle(loaded)) else { return };
        let item = &mut self.items[index];
        for charge in &mut self.charges[item.charges.clone()] {
            if charge.on == ChargeOn::Allow && counts_denials(handle, charge) {
                charge.on = ChargeOn::Always;
                item.clear_wait_stage();
            }
        }
    }

    /// Prepares the items from `first` on for another attempt. The earlier items stay finished.
    pub(in crate::check) fn restart(&mut self, first: usize) {
        if let [item] = &self.items[first..]
            && let Some(resolved) = item.resolved()
        {
            self.charges.truncate(item.charges.start);
            self.limits.truncate(resolved.limits().start);
        }
        // Other items came with their charges, or have none.
        self.items[first..]
            .iter_mut()
            .filter(|item| !item.parts().is_empty())
            .for_each(Item::restart);
        (self.restarted_from, self.resolved_len) = (first, first);
        self.calendar_time = None;
        self.fallback_charges.clear();
        if first == 0 {
            self.outcomes.clear();
            self.applied.clear();
        }
    }
}

impl<'a> ItemView<'a> {
    /// Returns the ticket of a check that may wait.
    pub fn ticket(self) -> Option<Ticket> {
        let tickets = &self.requests.tickets;
        let position = tickets.binary_search_by_key(&self.index, |(index, _)| *index).ok()?;
        Some(tickets[position].1)
    }

    /// Returns whether the check has had a provisional denial.
    pub fn has_waited(self) -> bool {
        self.wait_stage().is_some_and(|stage| stage != WaitStage::First)
    }

    /// Returns whether another attempt follows this one, which must therefore not be counted.
    pub(in crate::check) fn is_provisional(self) -> bool {
        self.next_attempt().is_some()
            || self.has_waited()
                && matches!(self.stage(), ItemStage::Failed(CheckError::StaleHandle(_)))
    }

    /// Returns whether the check would be charged twice if this attempt's outcome stayed unknown. The
    /// check goes on waiting in that case, and has no id to make its next attempt a replay.
    pub(in crate::check) fn needs_late_outcome(self) -> bool {
        self.has_waited() && self.id().is_none() && matches!(self.stage(), ItemStage::Submitted(_))
    }

    /// Returns the charges that the check may wait for, each with its position and its limit's `delay`.
    pub(in crate::check) fn awaitable_charges(
        self,
        loaded: &'a LoadedPolicy,
    ) -> impl Iterator<Item = (usize, &'a Charge, Nanos)> {
        let handle = self.handle(loaded);
        self.charges().iter().enumerate().filter_map(move |(position, charge)| {
            Some((position, charge, handle?.permit_wait(charge)?))
        })
    }

    /// Returns whether the check is waiting, and so must not fall back. Local fallback counts no
    /// permits, and would admit the whole queue.
    pub(in crate::check) fn is_waiting(self, loaded: &'a LoadedPolicy) -> bool {
        self.has_waited() && !self.awaited_keys(loaded).is_empty()
    }

    /// Returns the counters that a waiting check needs permits of. If a policy change has removed the
    /// `delay`, these are the counters of all its concurrency limits.
    pub(in crate::check) fn awaited_keys(self, loaded: &'a LoadedPolicy) -> Vec<Key> {
        let keys: Vec<Key> =
            self.awaitable_charges(loaded).map(|(_, charge, _)| charge.key).collect();
        if !keys.is_empty() {
            return keys;
        }
        let needs_permit = |charge: &&Charge| {
            matches!(charge.quota, Quota::Concurrent(_))
                && charge.effect == Effect::Enforce
                && charge.cost > 0
        };
        self.charges().iter().filter(needs_permit).map(|charge| charge.key).collect()
    }

    /// Returns whether limits with `delay` deny the check, and no others do.
    pub(in crate::check) fn lacks_only_permits(
        self,
        handle: &Handle,
        readings: &[Reading],
    ) -> bool {
        let is_denying = |reading: &Reading| !reading.fits && reading.effect == Effect::Enforce;
        let charges = self.charges().iter().zip(readings);
        let mut denied = charges.filter(|(_, reading)| is_denying(reading)).peekable();
        denied.peek().is_some() && denied.all(|(charge, _)| handle.permit_wait(charge).is_some())
    }

    fn find_next_attempt(self, loaded: &'a LoadedPolicy) -> Option<NextAttempt> {
        let stage = self.wait_stage().filter(|stage| *stage != WaitStage::Last)?;
        let handle = self.handle(loaded)?;
        let Outcome::Decided(decision) = self.engine_outcome(self.counted_outcome()?) else {
            return None;
        };
        self.awaitable_charges(loaded).next().filter(|_| decision.verdict == Verdict::Deny)?;

        if stage == WaitStage::First && self.has_fallen_back() {
            return None;
        }
        if self.lacks_only_permits(handle, self.readings()) {
            return Some(NextAttempt::WhenPermitIsFree);
        }
        let has_unpaid = self.charges().iter().any(|charge| counts_denials(handle, charge));
        has_unpaid.then_some(NextAttempt::Now)
    }
}

/// Returns whether the policy gives the limit of `charge` the setting `charge = "always"`.
fn counts_denials(handle: &Handle, charge: &Charge) -> bool {
    handle.limit(charge.limit).is_some_and(|limit| limit.charging.is_always())
}
