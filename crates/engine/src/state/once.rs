//! Commands with a request id. They take effect once, however often a client sends them.
//!
//! The [sessions](crate::session) remember which ids were done, and the [permits] that they got.
//!
//! [permits]: crate::permit::Permit

use alloc::vec::Vec;

use crate::allowance::Allowance;
use crate::billing::payment::{Payments, has_payment};
use crate::billing::totals::seconds_of;
use crate::charge::Charge;
use crate::command::{Outcome, allowed_before};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding};
use crate::group::Details;
use crate::metered::MeteredGuard;
use crate::permit::{Permit, PermitId};
use crate::quota::Quota;
use crate::session::{Done, GivenPermit, IdStats, RequestId, SessionError, Sessions, TextId};
use crate::table::{Pinned, Stamp};
use crate::time::{Now, Timestamp};

use super::{State, denied_past_use, lock};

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
