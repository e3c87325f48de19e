//! Turns a request into a reservation.
//!
//! A settlement names only amounts, so the reservation must know what each limit charges for one
//! unit of its meter. The request is therefore resolved with at least 1 of every meter, and each
//! cost is then divided by the amount.

use tollkeeper_engine::charge::{Charge, ChargeOn};
use tollkeeper_engine::reservation::{self, Amount, Meter, Step, Terms};
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::turn::Patience;

use crate::maxima::METERS_MAX;
use crate::text::document::REQUESTS;

use super::handle::Handle;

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
        let place = costs.iter().position(|(known, _)| known.as_ref() == name.as_ref());
        amounts[place.ok_or(name.as_ref())?].at_least = *least;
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
        let costs = amounts.iter().map(|of| of.amount.max(1)).collect();
        (Step::Reserve { amounts, terms: Vec::new(), lease }, costs)
    }

    /// Completes the step from the resolved request. Each charge then costs the least that the
    /// client accepts. So if the table denies these charges, it would deny the reservation too.
    pub fn complete_reservation(&self, step: &mut Step, charges: &mut [Charge], limits: &[u16]) {
        let Step::Reserve { amounts, terms, .. } = step else { return };
        terms.clear();
        for (charge, limit) in charges.iter_mut().zip(limits) {
            let limit = &self.limits[usize::from(*limit)];
            let wanted = amounts[usize::from(limit.meter)];
            let each = charge.cost / wanted.amount.max(1);
            terms.push(Terms { meter: limit.meter as u8, each, unsettled: limit.unsettled });
            charge.cost = each * wanted.at_least;
            // An estimate has not been used yet, so it must fit.
            if charge.on == ChargeOn::Debt {
                charge.on = ChargeOn::Allow;
            }
            // It does not wait itself, but its refund must not shorten the queue of those who do.
            if limit.delay.is_some() {
                charge.on = ChargeOn::Turn(Patience::NONE);
            }
        }
    }
}
