//! Turns a request into a reservation.
//!
//! A settlement names only amounts, so the reservation must know what each limit charges for one
//! unit of its meter. The request is therefore resolved with at least 1 of every meter, and each
//! cost is then divided by the amount.

use tollkeeper_engine::charge::{Charge, ChargeOn, Sharing};
use tollkeeper_engine::reservation::{self, Amount, Meter, Step, Terms, WeightedPart, Weights};
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::turn::MaxDelay;

use crate::maxima::METERS_MAX;
use crate::text::document::REQUESTS;

use super::charge::Context;
use super::handle::Handle;
use super::request::Request;

const _: () = assert!(METERS_MAX <= reservation::METERS_MAX);

/// The amounts of a prolongation or a settlement. A meter that is not in `at_least` is granted whole
/// or not at all.
///
/// # Errors
/// The first name in `at_least` that is not in `costs`.
pub fn follow_up_amounts<'n, N: AsRef<str>>(
    costs: &[(N, u64)],
    at_least: &'n [(N, u64)],
) -> Result<Vec<Amount>, &'n str> {
    let amount =
        |(name, cost): &(N, u64)| Amount::exactly(Meter::named(name.as_ref().as_bytes()), *cost);
    let mut amounts: Vec<Amount> = costs.iter().map(amount).collect();
    for (name, least) in at_least {
        let position = costs.iter().position(|(known, _)| known.as_ref() == name.as_ref());
        amounts[position.ok_or(name.as_ref())?].at_least = *least;
    }
    Ok(amounts)
}

impl Handle {
    /// The `at_least` of [`Handle::begin_reservation`], from the amounts that a client has named.
    ///
    /// # Errors
    /// As [`Handle::by_meter`].
    pub fn minimums<'n>(&self, named: &'n [(impl AsRef<str>, u64)]) -> Result<Vec<u64>, &'n str> {
        self.by_meter(vec![u64::MAX; self.meters.len()], named)
    }

    /// Begins a reservation of a request's costs. Returns its step, and the costs with which the
    /// request must be resolved. Like `costs`, `at_least` is indexed by meter. It may be shorter.
    pub fn begin_reservation(
        &self,
        costs: &[u64],
        at_least: &[u64],
        lease: Option<Nanos>,
    ) -> (Step, Vec<u64>) {
        let amounts = self.meters.iter().enumerate().map(|(index, name)| {
            let amount = costs.get(index).copied().unwrap_or((&**name == REQUESTS).into());
            let at_least = at_least.get(index).map_or(amount, |least| amount.min(*least));
            Amount { meter: Meter::named(name.as_bytes()), amount, at_least }
        });
        let amounts: Vec<Amount> = amounts.collect();
        let costs = amounts.iter().map(|reserved| reserved.amount.max(1)).collect();
        (Step::Reserve { amounts, terms: Vec::new(), lease }, costs)
    }

    /// The weights at which the limit with this index charges a request.
    pub fn weights(&self, limit: u16, request: &Request<'_>, context: &Context<'_>) -> Weights {
        let facts = self.subject_facts(request, context);
        let parts = self.limits[usize::from(limit)].parts.iter();
        let parts =
            parts.map(|part| WeightedPart { meter: part.meter as u8, weight: part.weight(&facts) });
        Weights::new(parts.collect())
    }

    /// Completes the step from the resolved request. Each charge then costs the least that the
    /// client accepts. So if the table denies these charges, it would deny the reservation too.
    ///
    /// `weights_at` gives the [`Handle::weights`] for a position in `limits`. Only sums need it.
    pub fn complete_reservation(
        &self,
        step: &mut Step,
        charges: &mut [Charge],
        limits: &[u16],
        weights_at: impl Fn(usize) -> Weights,
    ) {
        let Step::Reserve { amounts, terms, .. } = step else { return };
        terms.clear();
        for (position, (charge, limit)) in charges.iter_mut().zip(limits).enumerate() {
            let limit = &self.limits[usize::from(*limit)];
            let mut new = Terms::plain(limit.meter as u8, 0, limit.unsettled);
            if limit.has_weights() {
                new.weights = weights_at(position);
            }
            new.each = charge.cost / new.amount(amounts, |wanted| wanted.amount.max(1)).max(1);
            charge.cost = new.each * new.amount(amounts, |wanted| wanted.at_least);
            terms.push(new);
            // An estimate has not been used yet, so it must fit.
            if charge.on == ChargeOn::Debt {
                charge.on = ChargeOn::Allow;
            } else if charge.on.is_debt() {
                *charge = charge.sharing(Sharing::Split);
            }
            // It does not wait itself, but its refund must not shorten the queue of those who do.
            if limit.delay.is_some() {
                charge.on = ChargeOn::Turn(MaxDelay::NONE);
            }
        }
    }
}
