//! Applies commands that have [payments](crate::billing::payment), which the table of counters
//! cannot decide by itself. Each command locks only its own customers.
//!
//! For example, a check costs 10, the plan has 3 left and the balance 50. The plan pays 3 and the
//! balance 7. The table gets only plain charges, with the cost divided: here 3 on the plan. A
//! refund of 8 goes backwards: 7 to the balance, and 1 to the plan.
//!
//! See also [chains].
//!
//! [chains]: crate::chain

use alloc::borrow::Cow;
use alloc::vec::Vec;
use core::ops::DerefMut;

use crate::allowance::Allowance;
use crate::billing::adjustment::Adjusted;
use crate::billing::credits::Credits;
use crate::billing::holds::CustomerId;
use crate::billing::payment::{
    Division, Payments, Purpose, SplitChain, Statement, customer_of, has_payment, refund_groups,
};
use crate::billing::totals::SeriesId;
use crate::billing::totals_store::signed;
use crate::charge::{Amend, CHARGES_MAX, Charge};
use crate::command::Outcome;
use crate::decision::{Decision, Reading, Refusal};
use crate::group::Details;
use crate::key::Key;
use crate::kinds::CounterStorage;
use crate::quota::Kind;
use crate::table::{Pinned, Stamp};
use crate::time::Now;

use super::{State, lock};

impl State {
    /// Locks the prepaid balances for orders. A cluster changes them only as it applies its log.
    pub fn credits(&self) -> impl DerefMut<Target = Credits> {
        lock(&self.credits)
    }

    /// Whether reservations make [holds](crate::billing::holds). In a cluster they begin once all
    /// members know them, together with all else that data format 7 stores.
    #[inline]
    pub fn have_holds_begun(&self) -> bool {
        self.books.holds.have_begun()
    }

    /// Sets [`State::have_holds_begun`]. All nodes of a cluster must do that at the same entry.
    pub fn set_holds_begun(&self, have_begun: bool) {
        self.table().set_hashes_limits(!have_begun);
        self.books.holds.set_begun(have_begun);
        self.totals.set_format_7(have_begun);
    }

    /// What open holds would take from a link that a new request could otherwise have.
    pub fn held(&self, link: &Charge, pinned: &Pinned<'_>, now: Now) -> u64 {
        if self.totals.series_of(link.limit).is_none() {
            return 0;
        }
        let customer = customer_of(link, &self.totals);
        self.payments_of(customer, pinned).held(now).of(link.key, now)
    }

    /// The statement of a balance, if its key has had a [grant](crate::billing::credits::Grant).
    pub fn statement(&self, series: SeriesId, key: Key, now: Now) -> Option<Statement> {
        self.payments_of(CustomerId::of(series, key), &self.table().pin()).statement(key, now)
    }

    #[inline]
    pub(super) fn payments<'a>(
        &'a self,
        pinned: &'a Pinned<'a>,
        allowance: &Allowance,
    ) -> Payments<'a> {
        Payments::new(pinned, &self.books, &self.totals, allowance)
    }

    /// Locks one customer for reading.
    fn payments_of<'a>(&'a self, customer: CustomerId, pinned: &'a Pinned<'a>) -> Payments<'a> {
        let mut payments = self.payments(pinned, &Allowance::NONE);
        payments.lock(core::iter::once(customer));
        payments
    }

    /// The charges that the table would get for a check now, at the same indexes.
    pub fn plain_charges<'c>(
        &self,
        charges: &'c [Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Cow<'c, [Charge]> {
        if !has_payment(charges) {
            return Cow::Borrowed(charges);
        }
        let mut payments = self.payments(pinned, &Allowance::NONE);
        payments.lock_payers(charges);
        // Callers only look ahead. If the cost cannot be divided, the check itself reports the
        // refusal when it is applied.
        payments.plain_charges(charges, now).map_or(Cow::Borrowed(charges), Cow::Owned)
    }

    /// [`State::peek`] for a check with payments.
    #[inline(never)]
    pub(super) fn peek_payments(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        let mut division = Division::default();
        let mut payments = self.payments(pinned, &Allowance::NONE);
        payments.lock_payers(charges);
        payments.divide(charges, Purpose::Peek, now, &mut division)?;
        // The other limits may need the registry, whose lock comes first.
        drop(payments);

        let mut decision = self.peek(&division.plain, pinned, &mut Stamp::at(now), readings)?;
        division.show(charges, readings);
        division.bind(&mut decision, charges, readings);
        Ok(decision)
    }

    /// Decides a check without an id.
    #[inline(never)]
    pub(super) fn check_payments<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Outcome {
        let Details { readings, allowance, .. } = details;
        let mut payments = self.payments(pinned, allowance);
        payments.lock_payers(charges);
        // Read the clock under the lock, so that no earlier owner of the lock had a later time.
        let checked = payments.decide(charges, Purpose::Check, stamp.renew(), readings);
        if let Ok(decision) = &checked {
            self.totals.count_check(charges, readings, decision, allowance);
        }
        checked.map_or_else(Outcome::Refused, Outcome::Decided)
    }

    /// Performs a report, an adjustment or a refund. Returns how many limits it has changed.
    #[inline(never)]
    pub(super) fn amend_payments(
        &self,
        charges: &[Charge],
        amend: Amend,
        pinned: &Pinned<'_>,
        now: Now,
        details: &mut Details,
    ) -> Result<usize, Refusal> {
        if charges.len() > CHARGES_MAX {
            return Err(Refusal::TooManyCharges { found: charges.len() });
        }
        let (payment_charges, others): (Vec<Charge>, Vec<Charge>) =
            charges.iter().partition(|charge| charge.is_payment());
        let mut payments = self.payments(pinned, &details.allowance);
        payments.lock_payers(charges);

        // Each group is the links of one chain, which are amended together.
        let chains = refund_groups(&payment_charges);
        let has_debtor =
            |links: &Vec<Charge>| links.iter().any(|link| payments.can_have_debt(link));
        // Added units may become debt, so each chain needs a link that can be overdrawn. A blocked
        // link cannot, nor can the balance of a customer who was never granted credits.
        if matches!(amend, Amend::Add(1..)) && !chains.iter().all(has_debtor) {
            return Err(Refusal::NoGrant);
        }

        for links in chains.iter().filter(|_| amend == Amend::AddCost) {
            payments.make_counters(&SplitChain::running(links, now), links[0].cost, now)?;
        }

        // The other charges go first, because only they can be refused.
        let mut changed =
            self.change_counters(&others, amend, pinned, &mut Stamp::at(now), details)?;

        for links in chains {
            let adjusted = self.amend_chain(links, amend, now, &mut payments);
            changed += adjusted.len();
            if amend.is_adjustment() {
                details.adjusted.extend(adjusted);
            }
        }

        // An amendment has a reading for each counter.
        let mut other_readings = core::mem::take(&mut details.readings).into_iter();
        for charge in charges {
            if !matches!(charge.quota.storage(), CounterStorage::Numbers | CounterStorage::Ring) {
                continue;
            }
            let reading = if charge.is_payment() {
                // The amendment is done, so it cannot be refused if a link is unreadable.
                payments.read_with_holds(charge, now).ok()
            } else {
                other_readings.next()
            };
            if let Some(reading) = reading {
                details.readings.push(reading);
            }
        }
        Ok(changed)
    }

    /// Amends one [split chain](crate::billing::payment). Returns an entry for each link that has
    /// changed, or for all links if none has.
    fn amend_chain(
        &self,
        links: Vec<Charge>,
        amend: Amend,
        now: Now,
        payments: &mut Payments<'_>,
    ) -> Vec<Adjusted> {
        let skipped = self.skipped_for(amend, now);
        let by_link =
            links.iter().filter_map(|link| self.totals.units_of(link, amend, skipped, now));
        // The links are amended in one window. `None` sorts first, so a link that finds the window
        // wins over one that does not, and a later window over an earlier one.
        let Some(added) = by_link.max_by_key(|added| added.window) else { return Vec::new() };
        let before: Vec<_> = links.iter().map(|link| payments.read(link, now)).collect();

        let chain = SplitChain::new(&links, added.window);
        let units = added.units.unsigned_abs();
        let changes = if added.units < 0 {
            payments.refund(&chain, units, now)
        } else if amend == Amend::AddCost {
            payments.book_served(&chain, units, now)
        } else {
            payments.book(&chain, units, now)
        };

        for (link, change) in chain.links.iter().zip(&changes) {
            self.totals.note_refund(link, change.total);
        }
        if let [_, middle, _] = changes[..] {
            self.totals.note_refund_after(&chain.links[0], middle.total);
        }

        let has_changed = changes.iter().any(|change| change.units != 0);
        let held = payments.held(now);
        let mut adjusted = Vec::new();
        for ((link, before), change) in chain.links.iter().zip(before).zip(changes) {
            let after = payments.read(link, now);
            if let Ok(before) = before
                && let Ok(mut after) = after
                && (change.units != 0 || !has_changed)
            {
                let used_change = signed(after.used()) - signed(before.used());
                after.count_as_used(held.of(link.key, now));
                let total = change.total.filter(|_| self.totals.is_listed(link.limit));
                adjusted.push(Adjusted {
                    key: link.key.short(),
                    quota: used_change,
                    remaining: after.remaining(),
                    total,
                });
            }
        }
        adjusted
    }
}

/// Whether a reset or a SET can only mean a balance. One that has other limits too leaves the
/// balance out.
pub(super) fn are_balances(charges: &[Charge]) -> bool {
    charges.iter().any(|charge| charge.quota.kind() == Kind::Prepaid)
        && charges.iter().all(|charge| charge.quota.storage() == CounterStorage::None)
}
