//! Decides a check that has payments, together with its other limits: all or none.
//!
//! A *chain* is a list of limits, its *links*, that pay in order, and a *split* chain may divide
//! one cost among them (`payment/mod.rs`). A *grant* is one lot of prepaid credits, and a *balance*
//! has the grants of one customer (`credits/balance.rs`).
//!
//! A *payment* is a charge on a split chain or a balance. The table knows neither, so it gets
//! *plain* charges in their place. A link that neither pays nor denies is on *standby*. A *debt* is
//! the cost of an earlier request, which is charged whatever the verdict.
//!
//! For example, a plan has 30 units left and a balance 100. For a cost of 50, the table gets a
//! charge of 30 on the plan. If it allows the check, the balance pays 20. For a cost of 140, the
//! table gets `DENIAL`, and neither link pays.

use alloc::vec::Vec;

use crate::charge::{Amend, Charge, ChargeOn, Effect};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding};
use crate::kinds::Cap;
use crate::quota::{Kind, Quota};
use crate::table::Stamp;
use crate::time::Now;
use crate::totals::{Window, seconds_of};

use super::{Payments, SplitChain, has_payment, pick, split_chains};

/// Makes the table deny a check, in place of a chain that lacks the units.
const DENIAL: Charge = Charge { quota: Quota::Blocked(Kind::Cap), cost: 1, ..Charge::BLANK };

/// A check whose costs are divided among the links. Each charge keeps its index.
pub(crate) struct Division {
    /// The check as the table can decide it. Only a link that pays has a counter there.
    pub(crate) plain: Vec<Charge>,
    /// The reading of each payment before the check.
    links: Vec<Option<Reading>>,
    /// The links on which a debt will be booked after the check, each with its index.
    debts: Vec<(usize, Charge)>,
}

impl Division {
    /// The plain charges, with the links that a debt needs a counter for.
    pub(crate) fn with_debts(mut self) -> Vec<Charge> {
        for (index, debt) in self.debts {
            self.plain[index] = debt;
        }
        self.plain
    }

    /// Turns the table's answer to the plain charges into the answer to the check.
    pub(crate) fn show(
        &self,
        charges: &[Charge],
        decision: Decision,
        readings: &mut [Reading],
    ) -> Decision {
        for ((plain, link), reading) in self.plain.iter().zip(&self.links).zip(&mut *readings) {
            let Some(link) = *link else { continue };
            *reading = if plain.on.link().is_some() {
                // The table has chosen among the links of a chain that does not split.
                Reading { effect: reading.effect, fits: reading.fits, ..link }
            } else {
                Reading { fits: link.fits && reading.fits, ..link }
            };
        }
        with_binding(decision, charges, readings)
    }

    /// What the chains that are divided already may take from the counter of a charge. The parts of
    /// one check may be for the same customer.
    fn taken_from(&self, charge: &Charge, charges: &[Charge]) -> u64 {
        let on_same_key = charges
            .iter()
            .zip(&self.links)
            .filter(|(other, _)| other.key == charge.key && !other.on.is_debt());
        let paying = on_same_key.filter_map(|(_, link)| link.filter(Reading::pays));
        paying.fold(0, |sum, link| sum.saturating_add(link.cost))
    }
}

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
        let division = self.divide(charges, now)?;
        let decision = self.pinned.peek(&division.plain, &mut Stamp::at(now), readings)?;
        Ok(division.show(charges, decision, readings))
    }

    /// Like [`Pinned::check`](crate::table::Pinned::check). It books a debt in the totals, and the
    /// caller books the rest.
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
            return self.pay(charges, stamp.now(), readings);
        }
        self.pinned.check(charges, stamp, readings)
    }

    /// Divides the costs, lets the table decide, and then charges the balances and the debts.
    fn pay(
        &mut self,
        charges: &[Charge],
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        let second = seconds_of(now.calendar());
        let division = self.divide(charges, now)?;
        for (_, debt) in &division.debts {
            // Without a counter, the link would look unused for good.
            self.pinned.amend(&[*debt], Amend::Add(0), &mut Stamp::at(now), readings)?;
        }

        let decision = self.pinned.check(&division.plain, &mut Stamp::at(now), readings)?;
        // Only `readings` is needed here. The binding limit is chosen at the end.
        division.show(charges, decision, readings);

        self.draws.clear();
        for (charge, reading) in charges.iter().zip(&*readings) {
            if decision.verdict == Verdict::Allow
                && charge.is_prepaid()
                && reading.pays()
                && !charge.on.is_debt()
            {
                let (_, drawn) = self.draws.push_mut((charge.key, Vec::new()));
                let window = Window::at(charge, second);
                self.credits.spend(charge.key, reading.cost, window, second, drawn);
            }
        }

        if charges.iter().any(|charge| charge.on.is_debt()) {
            self.book_debts(charges, decision, readings);
        }

        // The readings of payments are from before the check, but the answer shows what is left.
        // The check is charged by now, so a link that cannot be read keeps its earlier fill.
        for (charge, reading) in charges.iter().zip(&mut *readings) {
            if charge.is_payment()
                && let Ok(after) = self.read(charge, now)
            {
                reading.fill = after.fill;
            }
        }
        Ok(with_binding(decision, charges, readings))
    }

    /// Charges the costs of earlier requests as overruns.
    fn book_debts(&mut self, charges: &[Charge], decision: Decision, readings: &mut [Reading]) {
        for indices in split_chains(charges) {
            let first = &charges[indices[0]];
            if !first.on.is_debt() {
                continue;
            }

            let mut chain = running_chain(charges, &indices, decision.now);
            let changes = self.overrun(&mut chain, first.cost, decision.now);

            for (index, change) in indices.into_iter().zip(changes) {
                if decision.verdict == Verdict::Allow && change.units > 0 {
                    let cost = change.units.unsigned_abs();
                    readings[index] =
                        Reading { cost, fits: true, effect: Effect::Enforce, ..readings[index] };
                }
            }
        }
    }

    /// Finds what each link would pay now.
    pub(crate) fn divide(&self, charges: &[Charge], now: Now) -> Result<Division, Refusal> {
        let mut division = Division {
            plain: charges.to_vec(),
            links: vec![None; charges.len()],
            debts: Vec::new(),
        };
        for indices in split_chains(charges) {
            self.divide_chain(charges, &indices, now, &mut division)?;
            if charges[indices[0]].on.is_debt() {
                self.divide_debt(charges, &indices, now, &mut division);
            }
        }

        // To the table, a balance outside a split chain is a cap of the units that it has left.
        for (index, charge) in charges.iter().enumerate() {
            if charge.is_prepaid() && charge.on.split_chain().is_none() {
                let reading = self.read(charge, now)?;
                let left = reading.remaining().saturating_sub(division.taken_from(charge, charges));
                division.plain[index].quota = Quota::Cap(Cap::new(left));
                division.links[index] = Some(reading);
            }
        }
        Ok(division)
    }

    /// Finds the links of a chain that need a counter for their part of a debt.
    fn divide_debt(
        &self,
        charges: &[Charge],
        indices: &[usize],
        now: Now,
        division: &mut Division,
    ) {
        let chain = running_chain(charges, indices, now);
        let parts = self.parts_of_overrun(&chain, chain.links[0].cost, now);
        for ((&index, link), cost) in indices.iter().zip(chain.links).zip(parts) {
            if cost > 0 && !link.is_prepaid() {
                let debt = Charge { cost, effect: Effect::Shadow, on: ChargeOn::Debt, ..link };
                division.debts.push((index, debt));
            }
        }
    }

    /// Divides the cost of one split chain: each link pays what it has left, in order.
    fn divide_chain(
        &self,
        charges: &[Charge],
        indices: &[usize],
        now: Now,
        division: &mut Division,
    ) -> Result<(), Refusal> {
        let first = &charges[indices[0]];
        // A debt is booked whatever the verdict, so its check only asks whether anything is left.
        let needed = if first.on.is_debt() { 1 } else { first.cost };

        let mut missing = needed;
        let mut links = Vec::with_capacity(indices.len());
        for charge in indices.iter().map(|index| &charges[*index]) {
            let reading = self.read(&Charge { cost: needed, ..*charge }, now)?;
            let left = reading.remaining().saturating_sub(division.taken_from(charge, charges));
            let part = missing.min(left);
            missing -= part;
            debug_assert!(missing == 0 || part == left, "a link is emptied before the next pays");
            links.push(match part {
                0 => Reading { effect: Effect::Standby, ..reading },
                _ => Reading { cost: part, fits: true, ..reading },
            });
        }

        if missing > 0 {
            deny(&mut links, needed);
        } else if needed == 0 {
            // No link pays, so the answer shows the one that would pay next.
            let next = links.iter().position(|link| link.remaining() > 0).unwrap_or(0);
            links[next] = Reading { effect: Effect::Enforce, fits: true, ..links[next] };
        }

        for (&index, link) in indices.iter().zip(links) {
            let charge = charges[index];
            division.links[index] = Some(link);
            division.plain[index] = plain_charge(charge, &link);
        }
        Ok(())
    }
}

/// What the table gets in place of a link's charge. `link` has the part that this link pays.
#[inline]
fn plain_charge(charge: Charge, link: &Reading) -> Charge {
    if link.is_on_standby() {
        return Charge::BLANK;
    }
    if !link.fits {
        return DENIAL;
    }
    if link.cost == 0 || charge.is_prepaid() || charge.on.is_debt() {
        return Charge::BLANK;
    }
    Charge { cost: link.cost, on: ChargeOn::Allow, ..charge }
}

/// Chooses the binding limit of a decision. Of the paying links of a chain, only the last can bind:
/// a link that the check has emptied holds nobody back while a later one pays.
fn with_binding(decision: Decision, charges: &[Charge], readings: &[Reading]) -> Decision {
    let mut deciding = readings.to_vec();
    for indices in split_chains(charges) {
        for index in indices.into_iter().rev().filter(|index| readings[*index].pays()).skip(1) {
            deciding[index].effect = Effect::Standby;
        }
    }
    Decision { binding: binding(decision.verdict, &deciding), ..decision }
}

/// The chain of these links in the window that runs at `now`.
fn running_chain(charges: &[Charge], indices: &[usize], now: Now) -> SplitChain {
    let links = pick(charges, indices);
    let window = links.iter().find_map(|link| Window::at(link, seconds_of(now.calendar())));
    SplitChain::new(links, window)
}

/// Chooses the link that denies, and puts the others on standby. The chosen one tells the caller
/// best what would help: the next window, a grant, or nothing.
fn deny(links: &mut [Reading], cost: u64) {
    let mut in_next_window = 0_u64;
    for link in links.iter_mut() {
        *link = Reading { cost, fits: false, effect: Effect::Standby, ..*link };
        let available = if is_balance(link) { link.remaining() } else { link.limit() };
        in_next_window = in_next_window.saturating_add(available);
    }

    let renewed =
        links.iter().position(|link| !is_balance(link) && link.remaining() < link.limit());
    let decider = match renewed.filter(|_| cost <= in_next_window) {
        Some(index) => {
            links[index].cost = cost.min(links[index].limit());
            index
        }
        None => links.iter().position(is_balance).unwrap_or(0),
    };
    links[decider].effect = Effect::Enforce;
}

fn is_balance(link: &Reading) -> bool {
    matches!(link.quota, Quota::Prepaid(_))
}
