//! Takes checks that may wait for a permit from one attempt to the next.
//!
//! Every frontend follows section 6.10 of `SPEC.md`. A provisional denial puts a check into the node's
//! queue, and yields a ticket. Once the check is ready, its next attempt resumes the wait with that
//! ticket. A binary client sends each attempt itself, and `parking.rs` does so for other callers.
//!
//! An *attempt* takes the ordinary path, and differs from another check in three ways:
//!
//! - Its costs with `charge = "always"` are charged only if it is allowed. The last attempt submits
//!   them as written, and so does a check that arrives during an outage.
//! - Only the first attempt has the retroactive costs. Later attempts still need a free unit on those
//!   limits, so that a queue cannot drain into an exhausted quota.
//! - Its denial may be *provisional*. Such a denial is not counted, and the frontend must not send it
//!   as the result. The frontend passes each finished attempt to [`PermitWaits`].
//!
//! The table may have room that an attempt must not take, because the room is for an older waiter or
//! because no exact decision is possible. The attempt then gets the denial of a full counter, without
//! being applied.

use core::ops::Range;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_engine::batch::{Outcome, SubmitError};
use tollkeeper_engine::charge::{Charge, ChargeOn, Effect};
use tollkeeper_engine::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_policy::Handle;

use crate::{CheckError, LoadedPolicy, Service};

use super::deferred_writes::is_healthy;
use super::permit_queue::PermitWaiter;
use super::request::{ItemStage, ItemView, NextAttempt, Requests, Ticket, WaitStage};

/// The longest timeout of a client that counts. A silent client can hold up a permit for this long.
const TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The assumed timeout of a client that has not stated one.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);

/// At this many waiters, those that have lapsed are forgotten. A node queues far fewer.
const WAITERS_MAX: usize = 1024;

/// What ends a wait, besides the `delay` of the limits.
#[derive(Clone, Copy)]
pub enum WaitBound {
    /// The caller is parked in this process, and waits for at most this long in total.
    Parked(Nanos),
    /// The client is remote, and its check lapses if it is silent for its timeout.
    Remote { timeout: Option<Nanos> },
}

/// The waiting checks of one connection or parked call. Dropping this removes them from the queue.
#[derive(Default)]
pub struct PermitWaits {
    waiters: BTreeMap<Ticket, PermitWaiter>,
}

impl PermitWaits {
    /// Makes the unresolved check at `index` an attempt. `resumed` is the ticket from its last attempt.
    pub fn begin_attempt(
        &self,
        service: &Service,
        requests: &mut Requests,
        index: usize,
        resumed: Option<Ticket>,
        bound: WaitBound,
        now: Timestamp,
    ) {
        let (stage, ticket) = match resumed {
            None => (WaitStage::First, service.permit_queue().issue_ticket(now)),
            Some(ticket) if let Some(waiter) = self.waiters.get(&ticket) => {
                bound.renew(waiter);
                (waiter.stage(), ticket)
            }
            Some(Ticket::REFUSED) => (WaitStage::Last, Ticket::REFUSED),
            // A ticket from the future would never expire.
            Some(ticket) => {
                (WaitStage::Queued, ticket.min(service.permit_queue().issue_ticket(now)))
            }
        };
        requests.set_wait_stage(index, stage, ticket);
    }

    /// Queues or removes the check of a finished attempt. Returns a ticket if another attempt must follow.
    pub fn end_attempt(
        &mut self,
        service: &Arc<Service>,
        item: ItemView<'_>,
        loaded: &LoadedPolicy,
        bound: WaitBound,
    ) -> Option<Ticket> {
        let previous = self.waiters.remove(&item.ticket()?);
        if item.next_attempt().is_none() {
            previous?.finish(item, loaded);
            return None;
        }

        let max_wait = match bound {
            WaitBound::Parked(max_wait) => max_wait,
            WaitBound::Remote { .. } => Nanos::new(u64::MAX),
        };
        let Some(waiter) = PermitWaiter::enqueue(service, previous, item, loaded, max_wait) else {
            return Some(Ticket::REFUSED);
        };
        if self.waiters.len() >= WAITERS_MAX {
            self.waiters.retain(|_, waiter| waiter.is_queued());
        }
        bound.renew(&waiter);
        let ticket = waiter.ticket();
        self.waiters.insert(ticket, waiter);
        Some(ticket)
    }

    /// Handles a remote client's request to go on waiting, or to leave if `timeout` is zero.
    ///
    /// Returns `None` if the check is not waiting. The future yields whether the check is ready for its
    /// next attempt, within half of the timeout.
    pub fn hold(
        &mut self,
        ticket: Ticket,
        timeout: Nanos,
    ) -> Option<impl Future<Output = bool> + Send + use<>> {
        if timeout == Nanos::ZERO {
            self.waiters.remove(&ticket);
        }
        let (waiter, timeout) = (self.waiters.get(&ticket)?, bounded(timeout));
        waiter.renew(timeout / 2 + timeout);
        Some(waiter.ready(timeout / 2))
    }

    pub(super) fn waiter(&self, ticket: Ticket) -> Option<&PermitWaiter> {
        self.waiters.get(&ticket)
    }
}

impl WaitBound {
    fn renew(self, waiter: &PermitWaiter) {
        if let Self::Remote { timeout } = self {
            waiter.renew(timeout.map_or(DEFAULT_TIMEOUT, bounded));
        }
    }
}

fn bounded(timeout: Nanos) -> Duration {
    Duration::from_nanos(timeout.get()).min(TIMEOUT_MAX)
}

/// Denies the resolved attempts that would overtake a waiter, or that wait through an outage.
#[cold]
pub(super) fn deny_out_of_turn(service: &Service, requests: &mut Requests, loaded: &LoadedPolicy) {
    let is_available = service.log().is_none_or(is_healthy);
    for index in 0..requests.len() {
        let item = requests.item(index);
        if !matches!(item.stage(), ItemStage::New)
            || !matches!(item.wait_stage(), Some(WaitStage::First | WaitStage::Queued))
        {
            continue;
        }
        if !is_available && !item.has_waited() {
            requests.restore_always_charges(index, loaded);
            continue;
        }
        if needs_exact_decision(service, item) {
            continue;
        }

        let keys = item.awaitable_charges(loaded).map(|(_, charge, _)| charge.key);
        let full: Vec<Key> =
            if is_available { service.permit_queue().contended(keys) } else { keys.collect() };
        if !full.is_empty()
            && let Some(handle) = item.handle(loaded)
            && let Some((decision, readings)) = denial(service, item.charges(), &full)
            && item.lacks_only_permits(handle, &readings)
        {
            requests.record_outcome(index, Outcome::Decided(decision), &readings);
        }
    }
}

/// Returns whether the attempt must be applied even if it is likely to be denied.
fn needs_exact_decision(service: &Service, item: ItemView<'_>) -> bool {
    let may_be_charged = match item.id() {
        // The client takes a new id after a provisional denial, so that denial must be exact.
        Some(RequestId::Numbered { .. }) => !item.is_id_optional(),
        // All attempts have this key, so a charge that this node has not seen yet is replayed later.
        Some(id) => service.state.completed_request(id).is_some(),
        None => false,
    };
    may_be_charged || item.charges().iter().any(Charge::counts_denials)
}

/// Gives a waiting check that got `error` a denial instead, unless its caller can do better with the
/// error. Returns whether the check now has an outcome.
#[cold]
pub(super) fn deny_undecided(
    service: &Service,
    requests: &mut Requests,
    index: usize,
    loaded: &LoadedPolicy,
    error: CheckError,
) -> bool {
    let item = requests.item(index);
    let may_pass = match error {
        CheckError::Undecided(_) if !item.is_last_attempt() => return false,
        CheckError::Undecided(cause) => cause != SubmitError::DeadlineExceeded,
        // The table would show room at once, so further attempts would poll the log.
        CheckError::Refused(Refusal::TableFull { .. }) => false,
        _ => return false,
    };
    let full = item.awaited_keys(loaded);
    let Some((decision, readings)) = denial(service, item.charges(), &full) else { return false };

    if !may_pass {
        requests.item_mut(index).set_wait_stage(WaitStage::Last);
    }
    requests.record_outcome(index, Outcome::Decided(decision), &readings);
    true
}

/// Reads the counters of `charges`, and treats those in `full` as having no room.
fn denial(service: &Service, charges: &[Charge], full: &[Key]) -> Option<(Decision, Vec<Reading>)> {
    let (table, mut readings) = (service.state.table(), Vec::new());
    let clock = &mut service.clock.decision_clock();
    let Decision { now, .. } =
        service.state.peek(charges, &table.pin(), clock, &mut readings).ok()?;
    for (charge, reading) in charges.iter().zip(&mut readings) {
        reading.fits &= !full.contains(&charge.key);
    }
    let binding = binding_index(Verdict::Deny, &readings);
    Some((Decision::plain(Verdict::Deny, binding, now), readings))
}

impl Requests {
    /// Marks the denials at `indexes` that do not end their checks.
    #[cold]
    pub(super) fn mark_provisional_denials(
        &mut self,
        indexes: Range<usize>,
        loaded: &LoadedPolicy,
    ) {
        for index in indexes {
            if let Some(next) = self.item(index).find_next_attempt(loaded) {
                self.item_mut(index).mark_provisional(next);
            }
        }
    }

    /// Restores the costs with `charge = "always"` of an attempt that may fall back. If there are any, the
    /// check does not wait, because its denial charges them.
    pub(super) fn restore_always_charges(&mut self, index: usize, loaded: &LoadedPolicy) {
        let item = self.item(index);
        let Some(handle) = item.wait_stage().and(item.handle(loaded)) else { return };
        let is_deferred =
            |charge: &Charge| charge.on == ChargeOn::Allow && counts_denials(handle, charge);
        if item.charges().iter().any(is_deferred) {
            self.item_mut(index).clear_wait_stage();
            let deferred = self.charges_mut(index).iter_mut().filter(|charge| is_deferred(charge));
            deferred.for_each(|charge| charge.on = ChargeOn::Always);
        }
    }
}

impl<'a> ItemView<'a> {
    /// Returns whether the check has had a provisional denial.
    pub fn has_waited(self) -> bool {
        self.wait_stage().is_some_and(|stage| stage != WaitStage::First)
    }

    /// Returns whether another attempt follows this one, which must therefore not be counted.
    pub(super) fn is_provisional(self) -> bool {
        self.next_attempt().is_some()
            || self.has_waited()
                && matches!(self.stage(), ItemStage::Failed(CheckError::StaleHandle(_)))
    }

    /// Returns whether the check would be charged twice if this attempt's outcome stayed unknown. The
    /// check goes on waiting in that case, and has no id to make its next attempt a replay.
    pub(super) fn needs_late_outcome(self) -> bool {
        self.has_waited() && self.id().is_none() && matches!(self.stage(), ItemStage::Submitted(_))
    }

    /// Returns the charges that the check may wait for, each with its position and its limit's `delay`.
    pub(super) fn awaitable_charges(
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
    pub(super) fn is_waiting(self, loaded: &'a LoadedPolicy) -> bool {
        self.has_waited() && !self.awaited_keys(loaded).is_empty()
    }

    /// Returns the counters that a waiting check needs permits of. If a policy change has removed the
    /// `delay`, these are the counters of all its concurrency limits.
    pub(super) fn awaited_keys(self, loaded: &'a LoadedPolicy) -> Vec<Key> {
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
    pub(super) fn lacks_only_permits(self, handle: &Handle, readings: &[Reading]) -> bool {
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
