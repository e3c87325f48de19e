//! Helpers that all check paths share: validating charges, computing their units, and initializing
//! their readings. Nothing here accesses a counter.

use crate::charge::{CHARGES_MAX, Charge, ChargeOn};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::kinds::{CounterStorage, Fill};
use crate::quota::Quota;
use crate::time::Now;

use super::slot::SlotId;

/// Returns the reading of a charge that fits. Callers override the fields that differ.
#[inline]
pub(super) fn reading(charge: &Charge, fill: Fill) -> Reading {
    let Charge { quota, cost, effect, on, .. } = *charge;
    Reading { quota, fill, cost, fits: true, is_drained: false, effect, max_delay: on.max_delay() }
}

/// Returns the reading of `charge` before any counter is read. It is final for a stateless limit.
#[inline]
pub(super) fn first_reading(charge: &Charge) -> Reading {
    let cost = required_units(charge, charge.cost);
    let is_stateless = charge.quota.storage() == CounterStorage::None;
    let fits = !is_stateless || charge.quota.fits(Fill::Stateless, cost);
    Reading { cost, fits, ..reading(charge, Fill::Stateless) }
}

#[inline(always)]
pub(super) fn decision(readings: &[Reading], now: Now) -> Decision {
    let passes = readings.iter().all(Reading::passes);
    let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
    Decision::plain(verdict, binding_index(verdict, readings), now)
}

/// Returns the units that must be available for `charge` to pass.
///
/// That is `cost`, except that a limit charged by reports needs at least one unit, and a
/// retroactive limit exactly one.
#[inline]
pub(super) fn required_units(charge: &Charge, cost: u64) -> u64 {
    match charge.on {
        ChargeOn::Report => cost.max(1),
        ChargeOn::Retroactive => 1,
        _ => cost,
    }
}

/// Returns the units that an allowed check charges: none if the limit is charged after serving.
#[inline]
pub(super) fn charged_units(charge: &Charge, cost: u64) -> u64 {
    if charge.on.is_charged_after_serving() { 0 } else { cost }
}

/// Returns the units required by all charges on the counter of `target`. Fails if those charges
/// have conflicting parameters.
///
/// A charge without a counter counts alone. So does a chain link, because it is not yet known which
/// other links will pay.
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
        // Links that share a counter may differ in chain and rank.
        if charge.on != target.on && !are_links {
            return Err(Refusal::ConflictingQuotas);
        }
        cost = if are_links { target.cost } else { cost.saturating_add(charge.cost) };
    }
    Ok(required_units(target, cost))
}

#[inline]
pub(super) fn check_charge_count(charges: &[Charge]) -> Result<(), Refusal> {
    let found = charges.len();
    if found <= CHARGES_MAX { Ok(()) } else { Err(Refusal::TooManyCharges { found }) }
}

/// Fails if a calendar charge is too old.
///
/// Such a charge carries the boundaries of two windows, say Monday and Tuesday. On Wednesday, the
/// node that resolved the charge must compute them again.
#[inline]
pub(super) fn check_window(charge: &Charge, now: Now) -> Result<(), Refusal> {
    match &charge.quota {
        Quota::Calendar(calendar) if calendar.is_stale(now) => Err(Refusal::WindowPassed),
        _ => Ok(()),
    }
}
