//! Turns a request into a reservation.
//!
//! A settlement names only amounts, so the reservation must know what each limit charges for one
//! unit of its meter. The request is therefore resolved with at least 1 of every meter, and each
//! cost is then divided by the amount.
//!
//! For example, an estimate of 500 tokens that is charged 1,000 units shows a price of 2. A
//! settlement of 300 tokens then costs 600.

use tollkeeper_engine::charge::{Charge, ChargeOn, Sharing};
use tollkeeper_engine::quota::{Quota, UNITS_MAX};
use tollkeeper_engine::reservation::{self, Amount, Meter, Step, Terms, WeightedPart, Weights};
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::turn::MaxDelay;

use crate::maxima::METERS_MAX;
use crate::text::document::REQUESTS;

use super::charge::Context;
use super::handle::Handle;
use super::limit::Limit;
use super::limits::Limits;
use super::meters::Meters;
use super::request::Request;
use super::scratch::Scratch;

const _: () = assert!(METERS_MAX <= reservation::METERS_MAX);

/// What a reservation must know of one limit, and cannot read from its charge.
#[derive(Default)]
pub struct Price {
    weights: Weights,
    /// The units for each unit of the meter, if the charge does not show them.
    each: Option<u64>,
    /// Whether the limit says `block`, and not just a quota of 0.
    is_blocked: bool,
}

/// Whether a [`Price`] has more than weights. A check costs nothing on a chain that counts reports,
/// but a reservation holds its estimate there.
fn depends_on_route(limit: &Limit, charge: &Charge) -> bool {
    if limit.charging.counts_reports() {
        return limit.chain.is_split;
    }
    limit.retention.keep.is_some() && matches!(charge.quota, Quota::Blocked(_))
}

/// The amounts of a prolongation or a settlement. A meter that is not in `at_least` is reserved
/// whole or not at all.
///
/// # Errors
/// The first name in `at_least` that is not in `costs`.
pub fn follow_up_amounts<'n, N: AsRef<str>>(
    costs: &[(N, u64)],
    at_least: &'n [(N, u64)],
) -> Result<Vec<Amount>, &'n str> {
    let mut amounts = Vec::with_capacity(costs.len());
    for (name, cost) in costs {
        amounts.push(Amount::exactly(Meter::named(name.as_ref().as_bytes()), *cost));
    }

    for (name, least) in at_least {
        let position = costs.iter().position(|(known, _)| known.as_ref() == name.as_ref());
        amounts[position.ok_or(name.as_ref())?].at_least = *least;
    }
    Ok(amounts)
}

impl Handle {
    /// The price of a request at the limit with this index, which has made `charge` of it.
    pub fn price(
        &self,
        limit: u16,
        charge: &Charge,
        request: &Request<'_>,
        context: &Context<'_>,
    ) -> Price {
        let limit = &self.limits[usize::from(limit)];
        let facts = self.subject_facts(request, context);
        let parts = limit.pricing.summands.iter();
        let parts =
            parts.map(|part| WeightedPart { meter: part.meter as u8, weight: part.weight(&facts) });
        let mut price = Price { weights: Weights::new(parts.collect()), ..Price::default() };

        if depends_on_route(limit, charge) {
            let mut scratch = Scratch::default();
            let facts = self.facts(request, context, &mut scratch.route).unwrap_or(facts);
            price.each =
                Some(limit.pricing.costs.find(&facts).ok().flatten().copied().unwrap_or(1));
            price.is_blocked = limit.is_blocked(charge, &facts, context);
        }
        price
    }
}

impl Limits {
    /// Completes the step from the resolved request. Each charge then costs the least that the
    /// client accepts. So if the table denies these charges, it would deny the reservation too.
    ///
    /// `price_at` gives the [`Handle::price`] for a position in `limits`. Few limits need it.
    pub fn complete_reservation(
        &self,
        step: &mut Step,
        charges: &mut [Charge],
        limits: &[u16],
        price_at: impl Fn(usize, &Charge) -> Price,
    ) {
        let Step::Reserve { amounts, terms, .. } = step else { return };
        terms.clear();
        for (position, (charge, limit)) in charges.iter_mut().zip(limits).enumerate() {
            let limit = &self[usize::from(*limit)];
            let needs_price = limit.pricing.has_weights() || depends_on_route(limit, charge);
            let Price { weights, each, is_blocked } =
                if needs_price { price_at(position, charge) } else { Price::default() };

            let mut limit_terms = Terms {
                weights,
                ..Terms::plain(limit.pricing.meter as u8, 0, limit.charging.unsettled)
            };
            let resolved_amount = limit_terms.amount(amounts, |wanted| wanted.amount.max(1));
            limit_terms.each = each.unwrap_or(charge.cost / resolved_amount.max(1));
            let least_amount = limit_terms.amount(amounts, |wanted| wanted.at_least);
            charge.cost = limit_terms.each.saturating_mul(least_amount).min(UNITS_MAX);

            // Even an estimate of 0 needs a limit that could pay its settlement.
            let is_empty_link = limit.chain.is_link() && matches!(charge.quota, Quota::Blocked(_));
            if limit_terms.each > 0 && (charge.is_payment() || is_empty_link || is_blocked) {
                charge.cost = charge.cost.max(1);
            }
            terms.push(limit_terms);

            // An estimate has not been used yet, so it must fit.
            if charge.on == ChargeOn::PastUse {
                charge.on = ChargeOn::Allow;
            } else if charge.on.is_past_use() {
                *charge = charge.sharing(Sharing::Split);
            }
            // A reservation is never delayed. It still takes a turn, so that its refund does not
            // shorten the queue of the requests that are.
            if limit.charging.delay.is_some() {
                charge.on = ChargeOn::Turn(MaxDelay::NONE);
            }
        }
    }
}

impl Meters {
    /// Begins a reservation of a request's costs. Returns its step, and the costs with which the
    /// request must be resolved. Like `costs`, `at_least` is indexed by meter. It may be shorter.
    pub fn begin_reservation(
        &self,
        costs: &[u64],
        at_least: &[u64],
        lease: Option<Nanos>,
    ) -> (Step, Vec<u64>) {
        let amounts = self.iter().enumerate().map(|(index, name)| {
            let amount = costs.get(index).copied().unwrap_or((&**name == REQUESTS).into());
            let at_least = at_least.get(index).map_or(amount, |least| amount.min(*least));
            Amount { meter: Meter::named(name.as_bytes()), amount, at_least }
        });
        let amounts: Vec<Amount> = amounts.collect();

        let costs = amounts.iter().map(|reserved| reserved.amount.max(1)).collect();
        (Step::Reserve { amounts, terms: Vec::new(), lease }, costs)
    }
}
