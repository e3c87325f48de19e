//! Commands that change counters and [totals] after the fact: [reports], [adjustments], late
//! charges, and the revocation of an allow that its caller never got.
//!
//! A *late charge* brings units that a node has allowed without the log (`local/mod.rs`).
//!
//! See also [chains].
//!
//! [reports]: crate::charge::ChargeOn::Report
//! [adjustments]: crate::billing::adjustment
//! [totals]: crate::billing::totals::Total
//! [chains]: crate::chain

use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::billing::adjustment::Adjusted;
use crate::billing::payment::has_payment;
use crate::billing::totals_store::signed;
use crate::billing::{AmendContext, are_balances};
use crate::charge::{Amend, Charge};
use crate::command::{Outcome, allowed_before};
use crate::decision::Refusal;
use crate::group::Details;
use crate::kinds::CounterStorage;
use crate::reservation::Step;
use crate::session::{RequestId, SessionError, TextId};
use crate::table::{Pinned, Stamp};
use crate::time::{Nanos, Now};

use super::{State, denied_past_use, lock};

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
