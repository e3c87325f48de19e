//! Applies idempotent commands and amendments. [`State::apply`] dispatches to these methods.
//!
//! # Idempotent commands
//!
//! Commands with a request id. They take effect once, however often a client sends them.
//!
//! The [sessions](crate::session) remember which ids were done, and the [permits] that they got.
//!
//! # Amendments
//!
//! Commands that change counters and [totals] after the fact: [reports], [adjustments], late
//! charges, and the revocation of an allow that its caller never got.
//!
//! A *late charge* brings units that a node has allowed without the log (`local/mod.rs`).
//!
//! See also [chains].
//!
//! [permits]: crate::permit::Permit
//! [reports]: crate::charge::ChargeOn::Report
//! [adjustments]: crate::billing::adjustment
//! [totals]: crate::billing::totals::Total
//! [chains]: crate::chain

use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::allowance::Allowance;
use crate::billing::adjustment::Adjusted;
use crate::billing::payment::{Payments, has_payment};
use crate::billing::totals::seconds_of;
use crate::billing::totals_store::signed;
use crate::billing::{AmendContext, are_balances};
use crate::charge::{Amend, Charge};
use crate::command::{Outcome, allowed_before};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding};
use crate::group::Details;
use crate::kinds::CounterStorage;
use crate::metered::{MeteredGuard, lock};
use crate::permit::{Permit, PermitId};
use crate::quota::Quota;
use crate::reservation::Step;
use crate::session::{Done, GivenPermit, IdStats, RequestId, SessionError, Sessions, TextId};
use crate::table::{Pinned, Stamp};
use crate::time::{Nanos, Now, Timestamp};

use super::{State, denied_past_use};

impl State {
    /// The sessions, which the hash leaves out.
    #[cfg(any(test, feature = "testing"))]
    pub fn saved_sessions(&self) -> (u64, Vec<crate::session::SavedSession>) {
        lock(&self.sessions).saved()
    }

    /// Whether the request with this id was done. That counts as a use of its session.
    pub fn is_done(&self, id: RequestId, now: Timestamp) -> bool {
        lock(&self.sessions).find(id, now).is_ok_and(|done| done.is_some())
    }

    /// What is remembered of the request with this id, if it was done. It changes nothing.
    pub fn done(&self, id: RequestId) -> Option<Done> {
        lock(&self.sessions).peek(id)
    }

    /// Whether another request has used this id. It changes nothing.
    pub fn is_reused(&self, id: TextId) -> bool {
        lock(&self.sessions).text_ids.peek(id).is_err()
    }

    /// Stats of the request ids that callers have chosen.
    pub fn id_stats(&self, now: Timestamp) -> IdStats {
        lock(&self.sessions).text_ids.stats(now)
    }

    /// Locks the sessions for a request with an id, and returns what they remember of it.
    pub(super) fn begin_once(
        &self,
        id: RequestId,
        now: Now,
        allowance: &Allowance,
    ) -> Result<(MeteredGuard<'_, Sessions>, Option<Done>), SessionError> {
        let mut sessions = lock(&self.sessions);
        let done = sessions.find(id, now.time)?;
        if done.is_none()
            && let RequestId::Text(id) = id
        {
            sessions.text_ids.free_capacity(id, seconds_of(now.calendar()), allowance)?;
        }
        Ok((sessions, done))
    }

    /// Decides a check with an id. The totals count it only if it was not done before.
    pub(super) fn check_once<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        id: RequestId,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Result<Outcome, SessionError> {
        let Details { readings, allowance, .. } = details;
        let (mut sessions, done) = self.begin_once(id, stamp.now(), allowance)?;
        let charges = &denied_past_use::unpaid(charges, id, &sessions);
        let payments = &mut self.billing.payments(pinned, allowance);
        if has_payment(charges) {
            payments.lock_payers(charges);
            stamp.renew();
        }
        let outcome = check(payments, &mut sessions, charges, id, done, stamp, readings);
        match &outcome {
            Outcome::Repeated(_) => sessions.note_repeat(id),
            Outcome::Decided(decision) if done.is_none() => {
                let remembers_past_use = matches!(id, RequestId::Text(_))
                    || self.billing.remembers_past_use_in_sessions();
                if decision.verdict == Verdict::Deny && remembers_past_use {
                    denied_past_use::note_denial(charges, id, &mut sessions);
                }
                self.billing.record_check(charges, readings, decision, allowance);
            }
            _ => {}
        }
        Ok(outcome)
    }

    /// Whether the request with this id may take memory. One that was done before takes none,
    /// unless it has lost its permit.
    pub(super) fn needs_capacity(&self, id: RequestId, pinned: &Pinned<'_>, now: Now) -> bool {
        match lock(&self.sessions).find(id, now.time) {
            Ok(None) => true,
            Ok(Some(done)) => done.permit.is_some_and(|given| !pinned.has_permit(given.id, now)),
            // `apply` answers an unusable id with `BadId`, which takes no memory.
            Err(_) => false,
        }
    }
}

impl State {
    /// Performs an amendment, unless the request with its id was done.
    pub(super) fn amend_once<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        id: Option<RequestId>,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Result<Outcome, SessionError> {
        details.adjusted.clear();
        let Some(id) = id else { return Ok(self.amend(charges, amend, pinned, stamp, details)) };

        let now = stamp.now();
        let (mut sessions, done) = self.begin_once(id, now, &details.allowance)?;
        if done.is_some() {
            sessions.note_repeat(id);
            if let RequestId::Text(id) = id {
                details.adjusted.extend_from_slice(sessions.text_ids.adjusted(id));
            }
            return Ok(Outcome::Repeated(allowed_before(now, None, &[])));
        }

        // An id that may have been forgotten cannot show that a late charge is no repeat.
        if let RequestId::Text(id) = id
            && let Amend::Late(admitted) = amend
            && sessions.text_ids.may_have_forgotten(id, now.calendar() - admitted.calendar)
        {
            return Err(SessionError::Forgotten);
        }

        let charges = &denied_past_use::unpaid(charges, id, &sessions);
        let outcome = self.amend(charges, amend, pinned, stamp, details);
        if let Outcome::Amended(_) = outcome {
            sessions.mark_done(id, None);
            if let RequestId::Text(id) = id {
                sessions.text_ids.note_amended(id, charges, &details.adjusted);
            }
        }
        Ok(outcome)
    }

    /// Performs an amendment without regard to its id. Late charges and payments have their own
    /// rules.
    fn amend<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Outcome {
        let Details { readings, adjusted, allowance, .. } = details;
        let context = &mut AmendContext { pinned, allowance, readings, adjusted };
        let amended = match amend {
            Amend::Late(admitted) if self.billing.follows_chains_in_late_charges() => {
                self.billing.charge_late(charges, admitted, stamp.now(), context)
            }
            Amend::Set(_) if are_balances(charges) => Err(Refusal::BalanceCannotBeSet),
            _ if has_payment(charges) && !matches!(amend, Amend::Set(_)) => {
                let now = stamp.renew();
                let skipped = || self.skipped_for(amend, now);
                self.billing.amend_payments(
                    charges,
                    amend,
                    now,
                    context,
                    skipped,
                    |plain, context| {
                        self.change_counters(plain, amend, &mut Stamp::at(now), context)
                    },
                )
            }
            _ => self.change_counters(charges, amend, stamp, context),
        };
        amended.map_or_else(Outcome::Refused, Outcome::Amended)
    }

    /// Amends counters in the table, and books the change in their totals. Returns how many
    /// counters it has amended.
    fn change_counters<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        stamp: &mut Stamp<F>,
        context: &mut AmendContext<'_>,
    ) -> Result<usize, Refusal> {
        let AmendContext { pinned, allowance, readings, adjusted } = context;

        // No reservation may be refunded between the two steps of a set.
        let locked_for_set = matches!(amend, Amend::Set(_)).then(|| lock(&self.reservations));
        let skipped = &|now| self.skipped_for(amend, now);
        let mut before = Vec::new();
        let (counters, now) =
            pinned.amend_after_skips(charges, amend, skipped, stamp, readings, &mut before)?;
        if let Some(mut reservations) = locked_for_set {
            reservations.note_set(charges);
        }

        // Only the charges whose counters have units have readings.
        let mut changes = before.iter().zip(readings.iter());
        for charge in charges {
            let total =
                self.billing.record_amendment(charge, amend, || skipped(now), now, allowance);

            let has_units =
                matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring);
            let counter = if has_units { changes.next() } else { None };
            if amend.is_adjustment() && (counter.is_some() || total.is_some()) {
                adjusted.push(Adjusted {
                    key: charge.key.short(),
                    quota: counter
                        .map_or(0, |(before, after)| signed(after.used()) - signed(before.used())),
                    remaining: counter.map_or(0, |(_, after)| after.remaining()),
                    total,
                });
            }
        }
        Ok(counters)
    }

    /// How far wall time has skipped since the charge of a refund.
    fn skipped_for(&self, amend: Amend, now: Now) -> Nanos {
        let Amend::Refund { charged_at, .. } = amend else { return Nanos::ZERO };
        self.skips().since(charged_at, now)
    }

    /// Performs [`Command::Revoke`](crate::command::Command::Revoke).
    #[inline(never)]
    pub(super) fn revoke(
        &self,
        charges: &[Charge],
        id: TextId,
        is_repeat: bool,
        pinned: &Pinned<'_>,
        now: Now,
        details: &mut Details,
    ) -> Outcome {
        let mut sessions = lock(&self.sessions);
        let done = match sessions.text_ids.revoke(id, is_repeat) {
            Ok(Some(done)) => done,
            Ok(None) => return Outcome::Amended(0),
            Err(error) => return Outcome::BadId(error),
        };

        let stamp = &mut Stamp::at(now);
        if let Some(given) = done.permit {
            pinned.release(given.id, stamp);
        }
        let reservation = lock(&self.reservations).id_of(RequestId::Text(id), done.at);
        // The outcome is ignored, because the request need not have made a reservation.
        self.take_step(&Step::Cancel(reservation), &[], None, pinned, stamp, details);
        details.receipt = None;

        for paid in &self.billing.refunds_for_revocation(charges, done.payers) {
            let charged_on = NonZeroU32::new(done.on);
            let refund = Amend::Refund { units: paid[0].cost, charged_at: done.at, charged_on };
            if let refused @ Outcome::Refused(_) = self.amend(paid, refund, pinned, stamp, details)
            {
                return refused;
            }
        }
        details.adjusted.clear();
        Outcome::Amended(charges.len())
    }
}

/// Decides a check that is charged only once, however often the client sends it. A denial is not
/// remembered, so the check is decided again.
///
/// If the check was charged before, it is allowed again, with the counters as they are now. If it
/// was given a permit, that matters too:
///
/// | the permit | the check gets |
/// | --- | --- |
/// | is in use | the same permit, renewed for as long as it was first given |
/// | ended with its lease or its connections | a new one if there is capacity, else a denial |
/// | was released | none, because the client is done: an old frame has arrived late |
fn check<F: FnMut() -> Now>(
    payments: &mut Payments<'_>,
    sessions: &mut Sessions,
    charges: &[Charge],
    id: RequestId,
    done: Option<Done>,
    stamp: &mut Stamp<F>,
    readings: &mut Vec<Reading>,
) -> Outcome {
    let Some(Done { permit: given, payers, .. }) = done else {
        return match payments.check(charges, stamp, readings) {
            Ok(decision) => {
                if decision.verdict == Verdict::Allow {
                    mark_allowed(sessions, id, &decision);
                    sessions.note_payers(id, charges, readings);
                }
                Outcome::Decided(decision)
            }
            Err(refusal) => Outcome::Refused(refusal),
        };
    };

    let pinned = payments.pinned;
    let renewed = given.and_then(|given| Some((given, renew_whole(pinned, given.id, stamp)?)));
    // If the permit is gone, another thread may have removed it at a later time than this one
    // knows.
    let now = if renewed.is_some() { stamp.now() } else { stamp.renew() };
    if let Err(refusal) = payments.peek(charges, &mut Stamp::at(now), readings) {
        return Outcome::Refused(refusal);
    }

    // The request has passed all of its limits, however full they are now.
    for reading in readings.iter_mut() {
        reading.fits = true;
    }
    payers.apply_to(charges, readings);

    if let Some((given, permit)) = renewed {
        let answers = given.answers.saturating_add(1);
        let given = GivenPermit { answers, ..GivenPermit::new(permit, now.time) };
        sessions.mark_done(id, Some(given));
        return Outcome::Repeated(allowed_before(now, Some(permit), readings));
    }

    // A permit that is gone before its end was released by the client.
    if given.is_some_and(|given| given.ends_at > now.time) {
        return Outcome::Repeated(allowed_before(now, None, readings));
    }

    match decide_permit_again(pinned, charges, now, readings) {
        Ok(decision) if decision.verdict == Verdict::Allow => {
            mark_allowed(sessions, id, &decision);
            Outcome::Repeated(allowed_before(now, decision.permit, readings))
        }
        Ok(denial) => Outcome::Decided(denial),
        Err(refusal) => Outcome::Refused(refusal),
    }
}

fn mark_allowed(sessions: &mut Sessions, id: RequestId, decision: &Decision) {
    let given = decision.permit.map(|permit| GivenPermit::new(permit, decision.now.time));
    sessions.mark_done(id, given);
}

/// Renews a permit for as long as it was first given. If the lease of one of its limits has ended,
/// the permit has ended: then this releases the others, and returns `None`.
fn renew_whole<F: FnMut() -> Now>(
    pinned: &Pinned<'_>,
    id: PermitId,
    stamp: &mut Stamp<F>,
) -> Option<Permit> {
    // Without a lease from the caller there is none that could be out of range.
    let expires_after = pinned.renew(id, None, stamp).ok().flatten()?;
    if pinned.has_all_stakes(id) {
        return Some(Permit { id, expires_after });
    }
    pinned.release(id, stamp);
    None
}

fn is_concurrent(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Concurrent(_))
}

/// Lets the concurrency limits of a check decide again, and gives it a new permit if they allow it.
/// The other limits were charged before; `readings` has them as of `now`.
fn decide_permit_again(
    pinned: &Pinned<'_>,
    charges: &[Charge],
    now: Now,
    readings: &mut [Reading],
) -> Result<Decision, Refusal> {
    let limits: Vec<Charge> =
        charges.iter().filter(|charge| is_concurrent(charge)).copied().collect();
    let mut decided = Vec::new();
    let decision = pinned.check(&limits, &mut Stamp::at(now), &mut decided)?;

    let concurrent = charges.iter().zip(&mut *readings).filter(|(charge, _)| is_concurrent(charge));
    for ((_, reading), decided) in concurrent.zip(decided) {
        *reading = decided;
    }
    Ok(Decision { binding: binding(decision.verdict, readings), ..decision })
}

/// Releases a permit whose connection has closed, unless another connection has it too. Returns how
/// many units were released.
pub(super) fn untie<F: FnMut() -> Now>(
    pinned: &Pinned<'_>,
    sessions: &mut Sessions,
    permit: PermitId,
    id: RequestId,
    stamp: &mut Stamp<F>,
) -> u64 {
    // If the id is no longer usable, no other connection is known to have the permit: release it.
    let done = sessions.find(id, stamp.now().time).ok().flatten();
    let given = done.and_then(|done| done.permit).filter(|given| given.id == permit);
    if let Some(given) = given
        && given.answers > 1
    {
        sessions.mark_done(id, Some(GivenPermit { answers: given.answers - 1, ..given }));
        return 0;
    }

    let units = pinned.release(permit, stamp);
    if let Some(given) = given
        && units > 0
    {
        // If the client sends the check again, it needs a new permit.
        sessions.mark_done(id, Some(GivenPermit { ends_at: stamp.now().time, ..given }));
    }
    units
}
