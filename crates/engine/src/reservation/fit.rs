//! Reduces a reservation's estimate to what the limits have available, and charges it.
//!
//! For example, a caller requests 4,000 tokens and accepts `at_least` 1,000. If a limit has 2,500
//! left, 2,500 are reserved. If the limit has 600 left, the request is denied.

use alloc::vec::Vec;

use crate::billing::payment::{AllocationPurpose, Payments, SplitChain, has_payment, split_chains};
use crate::billing::totals::to_epoch_secs;
use crate::chain::LINKS_MAX;
use crate::charge::{ChainPosition, Charge, ChargeOn, Effect};
use crate::decision::{Decision, Reading, Refusal, Verdict};
use crate::rules;
use crate::table::DecisionClock;
use crate::time::Now;

use super::amount::Amount;
use super::part::ReservedPart;

/// Reduces `amounts` to the free units of each enforced split chain, but not below their minimums.
/// `parts` has one entry for each charge.
pub(super) fn fit_chains(
    charges: &[Charge],
    parts: &[ReservedPart],
    amounts: &mut [Amount],
    payments: &Payments<'_>,
    now: Now,
) {
    if accepts_less(amounts) {
        for position_set in split_chains(charges) {
            let links = position_set.select(charges);
            if links.iter().any(|link| link.effect == Effect::Shadow) {
                continue;
            }
            let chain = SplitChain::for_reservation(&links, to_epoch_secs(now.calendar()));
            parts[position_set.first()].fit_units(amounts, payments.free_units(&chain, now));
        }
    }
}

/// Reduces `amounts` to fit the parts outside split chains, but not below their minimums. Returns
/// the remaining charge for each part.
pub(super) fn fitted_charges<F: FnMut() -> Now>(
    parts: &[&mut ReservedPart],
    amounts: &mut [Amount],
    payments: &mut Payments<'_>,
    clock: &mut DecisionClock<F>,
    readings: &mut Vec<Reading>,
) -> Result<Vec<Charge>, Refusal> {
    if accepts_less(amounts) {
        payments.peek(&missing_charges(parts, amounts), clock, readings)?;
        for (part, reading) in parts.iter().zip(&*readings) {
            if part.is_split() {
                continue;
            }
            match part
                .charge
                .on
                .chain_position()
                .and_then(|position| chain_amount_max(position, parts, readings))
            {
                Some(amount_max) => part.terms.fit(amounts, amount_max),
                None => part.fit_units(amounts, reading.remaining()),
            }
        }
    }
    Ok(missing_charges(parts, amounts))
}

fn accepts_less(amounts: &[Amount]) -> bool {
    amounts.iter().any(|requested| requested.at_least < requested.amount)
}

fn missing_charges(parts: &[&mut ReservedPart], amounts: &[Amount]) -> Vec<Charge> {
    parts.iter().map(|part| part.missing_charge(amounts)).collect()
}

/// Returns the largest amount that a fallback chain can pay without splitting. One link must pay
/// the whole amount, in each of its windows.
///
/// For example, a plan with 30 left today and 500 this month can pay 30. If its overage limit can
/// pay 80, the chain can pay 80.
fn chain_amount_max(
    position: ChainPosition,
    parts: &[&mut ReservedPart],
    readings: &[Reading],
) -> Option<u64> {
    let mut chain_max = None;
    for rank in 0..LINKS_MAX {
        let on = ChargeOn::Chain(ChainPosition { rank, ..position });
        let windows =
            parts.iter().zip(readings).filter(|(part, _)| !part.is_split() && part.charge.on == on);
        let link_max = windows.map(|(part, reading)| part.amount_max(reading)).min();
        chain_max = chain_max.max(link_max);
    }
    chain_max
}

/// Charges all parts or none. `charges` has one entry for each part. Parts that will become holds
/// are decided but not charged.
pub(super) fn charge<F: FnMut() -> Now>(
    parts: &mut [&mut ReservedPart],
    charges: &[Charge],
    payments: &mut Payments<'_>,
    clock: &mut DecisionClock<F>,
    readings: &mut Vec<Reading>,
) -> Result<Decision, Refusal> {
    let decision = if has_payment(charges) && payments.ledger.rules_version() >= rules::HOLDS {
        payments.decide(charges, AllocationPurpose::Hold, clock.now(), readings)?
    } else {
        payments.check(charges, clock, readings)?
    };

    if decision.verdict == Verdict::Allow {
        for ((part, charge), reading) in parts.iter_mut().zip(charges).zip(readings) {
            part.record_charge(charge.cost, reading, decision.now.time);
        }
    }
    Ok(decision)
}
