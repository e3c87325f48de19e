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

use crate::allowance::Allowance;
use crate::billing::adjustment::Adjusted;
use crate::billing::payment::{has_payment, refund_groups};
use crate::billing::totals::{Window, seconds_of};
use crate::billing::totals_store::signed;
use crate::charge::{Amend, Charge, Link};
use crate::command::{Outcome, allowed_before};
use crate::decision::Refusal;
use crate::group::Details;
use crate::kinds::{CounterStorage, finite};
use crate::reservation::Step;
use crate::session::{RequestId, SessionError, TextId};
use crate::table::{Pinned, Stamp};
use crate::time::{Nanos, Now, WindowTime};

use super::payments::are_balances;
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
        let amended = match amend {
            Amend::Late(admitted) if self.totals.follows_chains_in_late_charges() => {
                self.charge_late(charges, admitted, pinned, stamp.now(), details)
            }
            Amend::Set(_) if are_balances(charges) => Err(Refusal::BalanceCannotBeSet),
            _ if has_payment(charges) && !matches!(amend, Amend::Set(_)) => {
                self.amend_payments(charges, amend, pinned, stamp.renew(), details)
            }
            _ => self.change_counters(charges, amend, pinned, stamp, details),
        };
        amended.map_or_else(Outcome::Refused, Outcome::Amended)
    }

    /// Amends counters in the table, and books the change in their totals. Returns how many
    /// counters it has amended.
    pub(super) fn change_counters<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        amend: Amend,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Result<usize, Refusal> {
        let Details { readings, adjusted, allowance, .. } = details;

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
        let mut changes = before.iter().zip(&*readings);
        for charge in charges {
            let total = if self.totals.is_in_use() {
                self.totals.count_amendment(charge, amend, skipped(now), now, allowance)
            } else {
                None
            };
            self.totals.note_refund(charge, total);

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
    pub(super) fn skipped_for(&self, amend: Amend, now: Now) -> Nanos {
        let Amend::Refund { charged_at, .. } = amend else { return Nanos::ZERO };
        self.skips().since(charged_at, now)
    }

    /// Charges what a node has admitted by itself. A later link of a chain pays only what still
    /// fits it. The rest goes to the totals of the first link, which comes with a cost of 0.
    #[inline(never)]
    fn charge_late(
        &self,
        charges: &[Charge],
        admitted: WindowTime,
        pinned: &Pinned<'_>,
        now: Now,
        details: &mut Details,
    ) -> Result<usize, Refusal> {
        let mut billed = charges.to_vec();
        for charge in &mut billed {
            let Some(Link { chain, rank, .. }) = charge.on.link() else { continue };
            let is_later_link = |other: &&Charge| {
                other.on.link().is_some_and(|link| link.chain == chain && link.rank > 0)
            };

            let mut excess = 0;
            for payer in charges.iter().filter(is_later_link) {
                let left = self.left_for(payer, admitted, pinned, now)?;
                let beyond = payer.cost.saturating_sub(left);
                if charge.on.split_chain().is_none() {
                    // The payers are the windows of one link.
                    excess = beyond.max(excess);
                } else if rank == 0 || payer.on == charge.on {
                    excess = beyond.saturating_add(excess);
                }
                if rank == 0 && Window::first(charge).is_none() {
                    // A quota of 0 has no windows of its own.
                    charge.quota = payer.quota;
                }
            }

            charge.cost = if rank == 0 { excess } else { charge.cost.saturating_sub(excess) };
        }

        // A counter takes the units only while their window runs. The totals take them in any case.
        let second = seconds_of(admitted.calendar);
        let mut counted = Vec::new();
        for charge in &billed {
            if charge.on.link().is_none_or(|link| link.rank > 0) {
                let cost = if is_running(charge, admitted, now) { charge.cost } else { 0 };
                let used = pinned.read(charge, now).ok().and_then(|fill| fill.used());
                let unreturned =
                    used.map_or(0, |used| self.totals.unreturned(charge, second, used));
                counted.push(Charge { cost: cost.saturating_sub(unreturned), ..*charge });
            }
        }
        let amend = Amend::Late(admitted);
        let (counters, _) =
            pinned.amend(&counted, amend, &mut Stamp::at(now), &mut details.readings)?;

        let allowance = Allowance { may_be_for_account: true, ..details.allowance };
        if self.totals.is_in_use() {
            for charge in &billed {
                self.totals.count_amendment(charge, amend, Nanos::ZERO, now, &allowance);
            }
            self.totals.note_overtaken(&billed, second, now, &allowance);
        }
        Ok(counters)
    }

    /// What is left of a charge's quota in the window of its admission.
    fn left_for(
        &self,
        charge: &Charge,
        admitted: WindowTime,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<u64, Refusal> {
        if finite(charge.quota.limit()).is_none() {
            return Ok(u64::MAX);
        }
        if is_running(charge, admitted, now) {
            return Ok(charge.quota.remaining(pinned.read(charge, now)?));
        }
        Ok(self.totals.left_at(charge, seconds_of(admitted.calendar), now))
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

        let mut reached = charges.to_vec();
        if self.revokes_only_reached_links() {
            reached.retain(|charge| !done.payers.ends_before(charge));
        }
        for paid in &refund_groups(&reached) {
            if done.payers.may_have_paid(&paid[0]) != Some(true) {
                continue;
            }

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

/// Whether the window in which a charge was admitted is still the current one.
fn is_running(charge: &Charge, admitted: WindowTime, now: Now) -> bool {
    let knows_window = Window::first(charge).is_none()
        || Window::counting(charge, seconds_of(admitted.calendar)).is_some();
    knows_window && charge.quota.window_at(admitted) == charge.quota.window_at(now.into())
}
