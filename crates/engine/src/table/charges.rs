//! What all [ways to decide a check](super::check) have in common: which charges are valid, how
//! many units each needs and takes, and how its [`Reading`] begins. Nothing here touches a counter.

use crate::charge::{CHARGES_MAX, Charge, ChargeOn};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::kinds::{CounterStorage, Fill};
use crate::quota::Quota;
use crate::time::Now;

use super::slot::SlotId;

/// The reading of a charge that fits. Callers override the fields that differ.
#[inline]
pub(super) fn reading(charge: &Charge, fill: Fill) -> Reading {
    let Charge { quota, cost, effect, on, .. } = *charge;
    Reading { quota, fill, cost, fits: true, is_drained: false, effect, max_delay: on.max_delay() }
}

/// The reading of a charge before its counter was read. If the limit keeps no counter, it is final.
#[inline]
pub(super) fn first_reading(charge: &Charge) -> Reading {
    let cost = required_units(charge, charge.cost);
    let is_stateless = charge.quota.storage() == CounterStorage::None;
    let fits = !is_stateless || charge.quota.fits(Fill::Stateless, cost);
    Reading { cost, fits, ..reading(charge, Fill::Stateless) }
}

pub(super) fn decision(readings: &[Reading], now: Now) -> Decision {
    let passes = readings.iter().all(Reading::passes);
    let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
    Decision::plain(verdict, binding_index(verdict, readings), now)
}

/// The units that must be left for a check of this cost to pass. That is the cost, but at least one
/// unit if reports charge the limit, and only one if it charges past use.
#[inline]
pub(super) fn required_units(charge: &Charge, cost: u64) -> u64 {
    match charge.on {
        ChargeOn::Report => cost.max(1),
        ChargeOn::Retroactive => 1,
        _ => cost,
    }
}

/// The units that a check of this cost takes: none from a limit that is charged afterwards.
#[inline]
pub(super) fn charged_units(charge: &Charge, cost: u64) -> u64 {
    if charge.on.is_charged_after_serving() { 0 } else { cost }
}

/// The units that all charges on the counter of `target` need together. A charge without a counter
/// counts alone. So does a link of a chain, until [`choose_links`](crate::chain::choose_links) knows which
/// other links pay.
pub(super) fn total_cost(charges: &[Charge], target: &Charge) -> Result<u64, Refusal> {
    if target.quota.storage() == CounterStorage::None {
        return Ok(required_units(target, target.cost));
    }

    let id = SlotId::for_charge(target);
    let shares_counter = |charge: &&Charge| {
        charge.quota.storage() != CounterStorage::None && SlotId::for_charge(charge) == id
    };

    let mut cost = 0_u64;
    for charge in charges.iter().filter(shares_counter) {
        let are_links =
            charge.on.chain_position().is_some() && target.on.chain_position().is_some();
        if charge.quota != target.quota || charge.effect != target.effect {
            return Err(Refusal::ConflictingQuotas);
        }
        // Links on one counter may differ in their chain and rank.
        if charge.on != target.on && !are_links {
            return Err(Refusal::ConflictingQuotas);
        }
        cost = if are_links { target.cost } else { cost.saturating_add(charge.cost) };
    }
    Ok(required_units(target, cost))
}

/// Refuses a check that has more than [`CHARGES_MAX`] charges.
#[inline]
pub(super) fn check_charge_count(charges: &[Charge]) -> Result<(), Refusal> {
    let found = charges.len();
    if found <= CHARGES_MAX { Ok(()) } else { Err(Refusal::TooManyCharges { found }) }
}

/// Refuses a calendar charge that is too old. It has the boundaries of two windows, such as Monday
/// and Tuesday. On Wednesday, its node must compute them again.
#[inline]
pub(super) fn check_window(charge: &Charge, now: Now) -> Result<(), Refusal> {
    match &charge.quota {
        Quota::Calendar(calendar) if calendar.is_stale(now) => Err(Refusal::WindowPassed),
        _ => Ok(()),
    }
}
