//! Applies idempotent commands and amendments, on behalf of [`State::apply`].
//!
//! A command with a [`RequestId`] takes effect once, however often the client sends it. The
//! [sessions](crate::session) store the completed requests and the permits issued to them.
//!
//! An *amendment* changes counters and usage totals after the fact. It is a
//! [report](crate::charge::ChargeOn::Report), an [adjustment](crate::billing::adjustment), a late
//! charge, or the revocation of an allow that never reached its caller. A *late charge* replicates
//! units that a node allowed during [local fallback](crate::local).

use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::batch::CommandDetails;
use crate::billing::adjustment::LimitAdjustment;
use crate::billing::payment::{Payments, has_payment};
use crate::billing::totals::to_epoch_secs;
use crate::billing::totals_store::saturating_signed;
use crate::billing::{AmendContext, targets_only_balances};
use crate::charge::{Amend, Charge};
use crate::command::{Outcome, replayed_decision};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::growth_budget::GrowthBudget;
use crate::kinds::CounterStorage;
use crate::metered::lock;
use crate::permit::{Permit, PermitId};
use crate::quota::Quota;
use crate::reservation::Step;
use crate::rules;
use crate::session::{
    CompletedRequest, IdempotencyKey, IdempotencyStats, IssuedPermit, LockedRequest, RequestId,
    SessionError,
};
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now, Timestamp};

use super::{State, denied_retroactive};

impl State {
    /// Returns the sessions, which the state hash does not cover.
    #[cfg(any(test, feature = "testing"))]
    pub fn saved_sessions(&self) -> (u64, Vec<crate::session::SavedSession>) {
        self.sessions.lock_all().snapshot()
    }

    /// Returns whether the request has completed. The lookup counts as a use of its session.
    pub fn is_completed(&self, id: RequestId, now: Timestamp) -> bool {
        self.sessions.lock(id).find(now).is_ok_and(|completed| completed.is_some())
    }

    /// Returns the stored result for `id`, without changing any state.
    pub fn completed_request(&self, id: RequestId) -> Option<CompletedRequest> {
        self.sessions.lock(id).peek()
    }

    /// Returns whether the idempotency key is stored with a different request.
    pub fn is_reused(&self, id: IdempotencyKey) -> bool {
        self.sessions.lock_keys().peek(id).is_err()
    }

    pub fn idempotency_stats(&self, now: Timestamp) -> IdempotencyStats {
        self.sessions.lock_keys().stats(now)
    }

    /// Decides a check that has a request id, and records what a retry must know: that the check was
    /// allowed, which links paid, and whether a denied attempt has paid a retroactive cost. Denials
    /// are not stored, so a denied check is decided again.
    #[inline(never)]
    pub(super) fn check_idempotent<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        request: &mut LockedRequest<'_>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        match begin_idempotent(request, clock.now(), &details.growth_budget) {
            Ok(None) => {}
            Ok(Some(completed)) => {
                return self.replay_check(charges, request, completed, pinned, clock, details);
            }
            Err(error) => {
                details.readings.clear();
                return Outcome::BadId(error);
            }
        }

        let charges = &denied_retroactive::unpaid_charges(charges, request);
        let outcome = self.check_without_id(charges, pinned, clock, details);
        let Outcome::Decided(decision) = &outcome else { return outcome };
        if decision.verdict == Verdict::Allow {
            mark_allowed(request, decision);
            request.record_payers(charges, &details.readings);
        } else if request.keys().is_some() || self.rules_version() >= rules::RETROACTIVE_IN_SESSIONS
        {
            denied_retroactive::record_denial(charges, request);
        }
        outcome
    }

    /// Responds to a check that has already been charged. A replay is not added to the usage
    /// totals.
    #[cold]
    fn replay_check<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        request: &mut LockedRequest<'_>,
        completed: CompletedRequest,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        let CommandDetails { readings, growth_budget, .. } = details;
        readings.clear();
        let charges = &denied_retroactive::unpaid_charges(charges, request);
        let payments = &mut self.billing.payments(pinned, growth_budget);
        if has_payment(charges) {
            payments.lock_payers(charges);
            clock.refresh();
        }
        let outcome = replay(payments, request, charges, completed, clock, readings);
        if let Outcome::Replayed(_) = outcome {
            request.record_replay();
        }
        outcome
    }

    /// Returns whether the request may need memory. A replay needs none unless its permit is gone.
    pub(super) fn needs_capacity(&self, id: RequestId, pinned: &Pinned<'_>, now: Now) -> bool {
        match self.sessions.lock(id).find(now.time) {
            Ok(None) => true,
            Ok(Some(completed)) => {
                completed.permit.is_some_and(|issued| !pinned.has_permit(issued.id, now))
            }
            // `apply` returns `BadId` for an invalid id, which needs no memory.
            Err(_) => false,
        }
    }
}

impl State {
    /// Applies an amendment, unless the request `id` has already completed.
    pub(super) fn amend_idempotent<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        id: Option<RequestId>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Result<Outcome, SessionError> {
        details.adjustments.clear();
        let Some(id) = id else {
            return Ok(self.amend(charges, amend, pinned, clock, details));
        };

        let now = clock.now();
        let mut request = self.sessions.lock(id);
        let completed = begin_idempotent(&mut request, now, &details.growth_budget)?;
        if completed.is_some() {
            request.record_replay();
            if let Some((keys, key)) = request.keys() {
                details.adjustments.extend_from_slice(keys.adjustments(key));
            }
            return Ok(Outcome::Replayed(replayed_decision(now, None, &[])));
        }

        // If the key may have been forgotten, the late charge could be a duplicate.
        if let Some((keys, key)) = request.keys()
            && let Amend::Late(admitted) = amend
            && keys.may_have_forgotten(key, now.calendar() - admitted.calendar)
        {
            return Err(SessionError::Forgotten);
        }

        let charges = &denied_retroactive::unpaid_charges(charges, &request);
        let outcome = self.amend(charges, amend, pinned, clock, details);
        if let Outcome::Amended(_) = outcome {
            request.mark_completed(None);
            if let Some((keys, key)) = request.keys() {
                keys.record_amendment(key, charges, &details.adjustments);
            }
        }
        Ok(outcome)
    }

    /// Applies an amendment without deduplication.
    fn amend<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        let CommandDetails { readings, adjustments, growth_budget, .. } = details;
        let context = &mut AmendContext { pinned, growth_budget, readings, adjusted: adjustments };
        let amended = match amend {
            Amend::Late(admitted) if self.rules_version() >= rules::LATE_CHAINS => {
                self.billing.charge_late(charges, admitted, clock.now(), context)
            }
            Amend::Set(_) if targets_only_balances(charges) => Err(Refusal::BalanceCannotBeSet),
            _ if has_payment(charges) && !matches!(amend, Amend::Set(_)) => {
                let wall_step = |now| self.wall_step_since_charge(amend, now);
                self.billing.amend_payments(
                    charges,
                    amend,
                    clock,
                    context,
                    wall_step,
                    |plain, now, context| {
                        self.amend_counters(plain, amend, &mut DecisionClock::at(now), context)
                    },
                )
            }
            _ => self.amend_counters(charges, amend, clock, context),
        };
        amended.map_or_else(Outcome::Refused, Outcome::Amended)
    }

    /// Amends counters in the table, and posts the changes to their usage totals. Returns the
    /// number of counters amended.
    fn amend_counters<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        clock: &mut DecisionClock<F>,
        context: &mut AmendContext<'_>,
    ) -> Result<usize, Refusal> {
        let AmendContext { pinned, growth_budget, readings, adjusted: adjustments } = context;

        // No reservation may be refunded between setting the counters and recording that they were
        // set.
        let locked_for_set = matches!(amend, Amend::Set(_)).then(|| lock(&self.reservations));
        let wall_step = &|now| self.wall_step_since_charge(amend, now);
        let mut before = Vec::new();
        let (counters, now) =
            pinned.amend_with_wall_step(charges, amend, wall_step, clock, readings, &mut before)?;
        if let Some(mut reservations) = locked_for_set {
            reservations.record_counters_set(charges);
        }

        // There are readings only for the charges whose counters store units.
        let mut changes = before.iter().zip(readings.iter());
        for charge in charges {
            let posting =
                self.billing.record_amendment(charge, amend, || wall_step(now), now, growth_budget);

            let has_units =
                matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring);
            let counter = if has_units { changes.next() } else { None };
            if amend.is_adjustment() && (counter.is_some() || posting.is_some()) {
                adjustments.push(LimitAdjustment {
                    key: charge.key.short(),
                    used_delta: counter.map_or(0, |(before, after)| {
                        saturating_signed(after.used()) - saturating_signed(before.used())
                    }),
                    remaining: counter.map_or(0, |(_, after)| after.remaining()),
                    posting,
                });
            }
        }
        Ok(counters)
    }

    /// Returns how far wall time has stepped forward since the charge that `amend` refunds.
    fn wall_step_since_charge(&self, amend: Amend, now: Now) -> Nanos {
        let Amend::Refund { charged_at, .. } = amend else { return Nanos::ZERO };
        self.wall_time_steps().since(charged_at, now)
    }

    /// Applies [`Command::Revoke`](crate::command::Command::Revoke), which undoes the request that
    /// was charged under `id`.
    #[inline(never)]
    pub(super) fn revoke(
        &self,
        charges: &[Charge],
        id: IdempotencyKey,
        is_replay: bool,
        pinned: &Pinned<'_>,
        now: Now,
        details: &mut CommandDetails,
    ) -> Outcome {
        let mut keys = self.sessions.lock_keys();
        let completed = match keys.revoke(id, is_replay) {
            Ok(Some(completed)) => completed,
            Ok(None) => return Outcome::Amended(0),
            Err(error) => return Outcome::BadId(error),
        };

        let clock = &mut DecisionClock::at(now);
        if let Some(issued) = completed.permit {
            pinned.release(issued.id, clock);
        }
        let reservation =
            lock(&self.reservations).id_for_request(RequestId::Key(id), completed.completed_at);
        // The outcome is ignored, because the request may not have made a reservation.
        self.apply_reservation_step(&Step::Cancel(reservation), &[], None, pinned, clock, details);
        details.receipt = None;

        for paid in &self.billing.refunds_for_revocation(charges, completed.payers) {
            let charged_second = NonZeroU32::new(completed.completed_second);
            let (units, version) = (paid[0].cost, self.rules_version());
            let refund = Amend::correction(units, completed.completed_at, charged_second, version);
            if let refused @ Outcome::Refused(_) = self.amend(paid, refund, pinned, clock, details)
            {
                return refused;
            }
        }
        details.adjustments.clear();
        Outcome::Amended(charges.len())
    }
}

/// Looks up a request. Secures memory for a new idempotency key.
#[inline(always)]
pub(super) fn begin_idempotent(
    request: &mut LockedRequest<'_>,
    now: Now,
    growth_budget: &GrowthBudget,
) -> Result<Option<CompletedRequest>, SessionError> {
    let completed = request.find(now.time)?;
    if completed.is_none()
        && let Some((keys, key)) = request.keys()
    {
        keys.ensure_capacity(key, to_epoch_secs(now.calendar()), growth_budget)?;
    }
    Ok(completed)
}

/// Replays a `completed` check.
///
/// A replay is allowed without a charge, and reports the current state of the counters. If the
/// first attempt was issued a permit, the result depends on that permit:
///
/// | permit | result of the replay |
/// | --- | --- |
/// | still live | the same permit, renewed for its original lease |
/// | lease expired or connections closed | a new permit if there is capacity, else a denial |
/// | released by the client | no permit, because the replay is a delayed old frame |
fn replay<F: FnMut() -> Now>(
    payments: &mut Payments<'_>,
    request: &mut LockedRequest<'_>,
    charges: &[Charge],
    completed: CompletedRequest,
    clock: &mut DecisionClock<F>,
    readings: &mut Vec<Reading>,
) -> Outcome {
    let CompletedRequest { permit: issued, payers, .. } = completed;
    let pinned = payments.pinned;
    let renewed =
        issued.and_then(|issued| Some((issued, renew_if_intact(pinned, issued.id, clock)?)));
    // If the permit is gone, another thread may have removed it at a later time than this thread
    // last read.
    let now = if renewed.is_some() { clock.now() } else { clock.refresh() };
    if let Err(refusal) = payments.peek(charges, &mut DecisionClock::at(now), readings) {
        return Outcome::Refused(refusal);
    }

    // The request already passed all its limits, however full they are now.
    for reading in readings.iter_mut() {
        reading.fits = true;
    }
    payers.apply_to(charges, readings);

    if let Some((issued, permit)) = renewed {
        let references = issued.references.saturating_add(1);
        let issued = IssuedPermit { references, ..IssuedPermit::new(permit, now.time) };
        request.mark_completed(Some(issued));
        return Outcome::Replayed(replayed_decision(now, Some(permit), readings));
    }

    // A permit that disappeared before its expiry was released by the client.
    if issued.is_some_and(|issued| issued.expires_at > now.time) {
        return Outcome::Replayed(replayed_decision(now, None, readings));
    }

    match decide_permit_again(pinned, charges, now, readings) {
        Ok(decision) if decision.verdict == Verdict::Allow => {
            mark_allowed(request, &decision);
            Outcome::Replayed(replayed_decision(now, decision.permit, readings))
        }
        Ok(denial) => Outcome::Decided(denial),
        Err(refusal) => Outcome::Refused(refusal),
    }
}

#[inline]
fn mark_allowed(request: &mut LockedRequest<'_>, decision: &Decision) {
    let issued = decision.permit.map(|permit| IssuedPermit::new(permit, decision.now.time));
    request.mark_completed(issued);
}

/// Renews a permit for its original lease. If the lease has expired on any of the permit's limits,
/// releases the permit on the others and returns `None`.
fn renew_if_intact<F: FnMut() -> Now>(
    pinned: &Pinned<'_>,
    id: PermitId,
    clock: &mut DecisionClock<F>,
) -> Option<Permit> {
    // The only error is a lease that is out of range, and no lease is passed here.
    let expires_after = pinned.renew(id, None, clock).ok().flatten()?;
    if pinned.has_all_entries(id) {
        return Some(Permit { id, expires_after });
    }
    pinned.release(id, clock);
    None
}

fn is_concurrent(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Concurrent(_))
}

/// Decides only the concurrency limits of a replayed check, and issues a new permit if they allow
/// it. The other limits are already charged, and `readings` must hold their state at `now`.
fn decide_permit_again(
    pinned: &Pinned<'_>,
    charges: &[Charge],
    now: Now,
    readings: &mut [Reading],
) -> Result<Decision, Refusal> {
    let limits: Vec<Charge> =
        charges.iter().filter(|charge| is_concurrent(charge)).copied().collect();
    let mut decided = Vec::new();
    let decision = pinned.check(&limits, &mut DecisionClock::at(now), &mut decided)?;

    let concurrent = charges.iter().zip(&mut *readings).filter(|(charge, _)| is_concurrent(charge));
    for ((_, reading), decided) in concurrent.zip(decided) {
        *reading = decided;
    }
    Ok(Decision { binding: binding_index(decision.verdict, readings), ..decision })
}

/// Releases a permit whose connection has closed, unless another connection also holds it. Returns
/// the number of units released.
pub(super) fn release_on_close<F: FnMut() -> Now>(
    pinned: &Pinned<'_>,
    request: &mut LockedRequest<'_>,
    permit: PermitId,
    clock: &mut DecisionClock<F>,
) -> u64 {
    // If the id is no longer valid, no other connection is known to hold the permit.
    let completed = request.find(clock.now().time).ok().flatten();
    let issued =
        completed.and_then(|completed| completed.permit).filter(|issued| issued.id == permit);
    if let Some(issued) = issued
        && issued.references > 1
    {
        request.mark_completed(Some(IssuedPermit { references: issued.references - 1, ..issued }));
        return 0;
    }

    let units = pinned.release(permit, clock);
    if let Some(issued) = issued
        && units > 0
    {
        // Mark the permit as expired, so that a retry of the check gets a new one.
        request.mark_completed(Some(IssuedPermit { expires_at: clock.now().time, ..issued }));
    }
    units
}
