//! Decides a request that has payments, together with its other limits: all or none. Its customers
//! must be locked.
//!
//! [Past use](crate::charge::ChargeOn::PastUse) is booked whatever the verdict.

use alloc::vec::Vec;

use crate::billing::holds::LargerQuota;
use crate::billing::totals::{Window, seconds_of};
use crate::charge::Charge;
use crate::decision::{Decision, Reading, Refusal, Verdict};
use crate::kinds::Fill;
use crate::table::Stamp;
use crate::time::Now;

use super::Payments;
use super::chains::{SplitChain, has_payment, split_chains};
use super::division::{Division, Purpose};
use super::drained::note_drained_chains;

impl Payments<'_> {
    /// Like [`Pinned::peek`](crate::table::Pinned::peek).
    pub(crate) fn peek<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if !has_payment(charges) {
            return self.pinned.peek(charges, stamp, readings);
        }

        let now = stamp.now();
        let mut division = Division::default();
        self.divide(charges, Purpose::Peek, now, &mut division)?;
        let mut decision = self.pinned.peek(&division.plain, &mut Stamp::at(now), readings)?;
        division.show(charges, readings);
        division.bind(&mut decision, charges, readings);
        Ok(decision)
    }

    /// Like [`Pinned::check`](crate::table::Pinned::check). It adds past use to the totals, and the
    /// caller adds the rest.
    #[inline]
    pub(crate) fn check<F: FnMut() -> Now>(
        &mut self,
        charges: &[Charge],
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if has_payment(charges) {
            // The clock is read only once, or a window could end between the division and the
            // charge.
            return self.decide(charges, Purpose::Check, stamp.now(), readings);
        }
        self.pinned.check(charges, stamp, readings)
    }

    /// Decides a request that has a payment, and charges its other limits. For [`Purpose::Hold`] it
    /// leaves the links as they are, and the caller adds the holds.
    pub(crate) fn decide(
        &mut self,
        charges: &[Charge],
        purpose: Purpose,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        let mut division = Division::default();
        self.divide(charges, purpose, now, &mut division)?;
        let has_past_use = charges.iter().any(|charge| charge.on.is_past_use());
        if has_past_use || purpose == Purpose::Hold {
            self.admit_later_bookings(charges, purpose, &division, now)?;
        }

        readings.clear();
        let mut decision = match *division.plain {
            [] => Decision::plain(Verdict::Allow, None, now),
            ref plain => self.pinned.check(plain, &mut Stamp::at(now), readings)?,
        };
        division.show(charges, readings);

        let has_holds = self.customers.iter().next().is_some();
        let is_booked = decision.verdict == Verdict::Allow && purpose == Purpose::Check;
        if decision.verdict == Verdict::Allow {
            show_parts_as_used(charges, &division, readings);
        }
        if is_booked {
            self.book_parts(charges, &division, readings, now);
        }
        if has_past_use {
            self.book_past_uses(charges, decision, readings);
        }
        if has_past_use || (is_booked && has_holds) {
            self.read_again(charges, now, readings);
        }
        if has_past_use && decision.verdict == Verdict::Deny {
            note_drained_chains(charges, readings);
        }

        division.bind(&mut decision, charges, readings);
        Ok(decision)
    }

    /// A booking makes counters even beyond the table's caps. So past use or a hold is refused here
    /// if it would need one now, and there is no capacity.
    fn admit_later_bookings(
        &self,
        charges: &[Charge],
        purpose: Purpose,
        division: &Division,
        now: Now,
    ) -> Result<(), Refusal> {
        let passes = division.links.iter().all(|link| link.reading.passes());
        for positions in split_chains(charges) {
            let links = positions.pick(charges);
            if links[0].on.is_past_use() || (purpose == Purpose::Hold && passes) {
                self.make_counters(&SplitChain::running(&links, now), links[0].cost, now)?;
            }
        }
        Ok(())
    }

    /// Books what the table has not: the parts of balances, and the quotas for open holds.
    #[inline]
    fn book_parts(
        &mut self,
        charges: &[Charge],
        division: &Division,
        readings: &[Reading],
        now: Now,
    ) {
        let books = self.books;
        let second = seconds_of(now.calendar());
        for link in &division.links {
            let charge = &charges[link.position];
            let reading = &readings[link.position];
            if !reading.pays() || charge.on.is_past_use() {
                continue;
            }

            let window = Window::at(charge, second);
            if charge.is_prepaid() {
                books.spend(self.transfer(charge, reading.cost, window, now), second);
            } else if reading.cost > 0 {
                let units = reading.limit();
                let larger = LargerQuota { key: charge.key, window, used: link.booked, units };
                self.customers.pass_on(larger);
            }
        }
    }

    fn book_past_uses(&mut self, charges: &[Charge], decision: Decision, readings: &mut [Reading]) {
        let now = decision.now;
        for positions in split_chains(charges).filter(|at| charges[at.first()].on.is_past_use()) {
            let links = positions.pick(charges);
            let changes = self.book(&SplitChain::running(&links, now), links[0].cost, now);
            for (position, change) in positions.zip(changes) {
                let is_shown = change.units > 0 || readings[position].pays();
                if decision.verdict == Verdict::Allow && is_shown {
                    let cost = change.units.unsigned_abs();
                    let effect = charges[position].effect;
                    readings[position] = Reading { cost, fits: true, effect, ..readings[position] };
                }
            }
        }
    }

    /// Shows the fill of the links now. The request is decided, so a link that cannot be read
    /// keeps its fill.
    pub(crate) fn read_again(&self, charges: &[Charge], now: Now, readings: &mut [Reading]) {
        let held = self.held(now);
        for (charge, reading) in charges.iter().zip(readings) {
            if charge.is_payment()
                && let Ok(mut after) = self.read(charge, now)
            {
                after.count_as_used(held.of(charge.key, now));
                reading.fill = after.fill;
            }
        }
    }
}

/// The links were read before the request, but its answer shows what is left after it.
#[inline]
fn show_parts_as_used(charges: &[Charge], division: &Division, readings: &mut [Reading]) {
    for payer in &division.links {
        if !readings[payer.position].pays() {
            continue;
        }

        let key = charges[payer.position].key;
        for link in division.links.iter().filter(|link| charges[link.position].key == key) {
            if let Fill::Window { used, .. } | Fill::Level { used } =
                &mut readings[link.position].fill
            {
                *used = used.saturating_add(payer.reading.cost);
            }
        }
    }
}
