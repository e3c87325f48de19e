//! Chooses which links of a [fallback chain](crate::chain) pay in a local decision.
//!
//! Levels and prepaid balances hold purchased units, which no new window restores. A partitioned
//! node cannot know how many of them other nodes spend, and none may be spent twice. Such a link
//! therefore denies any request that it would have to pay for. Otherwise the log's rules apply.
//!
//! For example, a plan has 3 units left and a request costs 10. In a split chain, the plan pays 3
//! and the overage limit after it pays 7. If a balance follows the plan instead, the request is
//! denied.
//!
//! First, one link of each chain is chosen for the whole cost, with held units counted as used. For
//! a split chain that choice is provisional: `allocate` then picks the payers without regard to
//! holds, which decide only whether the request passes.

use alloc::vec::Vec;

use crate::billing::payment::{PositionSet, split_chains};
use crate::chain;
use crate::charge::{Charge, Effect};
use crate::decision::{self, Reading, Verdict};

use super::LocalCharge;

/// The units asked of the link at `position` among the charges.
struct LinkCost {
    position: usize,
    units: u64,
}

/// How a split chain divides a cost among its links.
enum SplitPlan {
    Pay(Vec<LinkCost>),
    Deny(Vec<LinkCost>),
    /// Keeps the link that `chain::choose_links` chose.
    KeepChoice,
}

/// Puts the links that neither pay nor deny on standby. A link that pays part of the cost gets that
/// part as its charge's cost.
///
/// The fills in `readings` exclude held units, before and after. `count_holds_as_used` adds them.
pub(super) fn choose_links(local_charges: &mut [LocalCharge], readings: &mut [Reading]) {
    if local_charges.iter().all(|local_charge| local_charge.charge.on.chain_position().is_none()) {
        return;
    }

    let charges: Vec<Charge> =
        local_charges.iter().map(|local_charge| local_charge.charge).collect();
    let mut with_holds = readings.to_vec();
    for (local_charge, reading) in local_charges
        .iter()
        .zip(&mut with_holds)
        .filter(|(local_charge, _)| !local_charge.fails_open)
    {
        reading.count_as_used(local_charge.held.unwrap_or(0));
    }
    chain::choose_links(&charges, &mut with_holds);
    for ((local_charge, chosen), reading) in
        local_charges.iter().zip(with_holds).zip(&mut *readings)
    {
        let needs_level = local_charge.charge.is_credit();
        let needs_balance = local_charge.charge.is_prepaid() && chosen.cost > 0;
        let spends_purchased_units = (needs_level || needs_balance) && !chosen.is_on_standby();
        let fits = local_charge.fails_open || (chosen.fits && !spends_purchased_units);
        *reading = Reading { fill: reading.fill, fits, ..chosen };
    }

    for links in split_chains(&charges) {
        let first_link = local_charges[links.first()];
        // Until holds are enabled, `held` is `None` and one link pays the whole cost. After that, a
        // link without holds has `Some(0)`.
        let holds_enabled = first_link.held.is_some();
        if holds_enabled && !first_link.fails_open {
            allocate(links, local_charges, readings);
        }
        for position in links {
            if readings[position].is_payer() {
                let paid =
                    if first_link.fails_open { 0 } else { local_charges[position].charge.cost };
                readings[position].cost = paid;
            }
        }
    }
}

/// Divides the cost of a split chain among its links. The provisional choice stands if there is
/// nothing to divide.
fn allocate(links: PositionSet, local_charges: &mut [LocalCharge], readings: &mut [Reading]) {
    let (link_costs, passes) = match plan_split(links, local_charges, readings) {
        SplitPlan::Pay(link_costs) => (link_costs, true),
        SplitPlan::Deny(link_costs) => (link_costs, false),
        SplitPlan::KeepChoice => return,
    };

    for position in links {
        readings[position].effect = Effect::Standby;
    }
    for &LinkCost { position, units } in &link_costs {
        // With several links, each reports only its own part. A single link keeps the cost that it
        // was read with, unless it pays, in which case `choose_links` sets the cost.
        if link_costs.len() > 1 {
            readings[position].cost = units;
        }
        local_charges[position].charge.cost = units;
        readings[position].effect = local_charges[position].charge.effect;
        readings[position].fits = passes;
    }
}

/// Takes what each link has left, in order, until the cost is covered or a balance is needed.
fn plan_split(
    links: PositionSet,
    local_charges: &[LocalCharge],
    readings: &[Reading],
) -> SplitPlan {
    let Charge { cost, on, .. } = local_charges[links.first()].charge;
    let mut uncovered = cost;
    let mut link_costs: Vec<LinkCost> = Vec::new();
    let mut needed_balance = None;
    for position in links {
        let units = uncovered.min(remaining_on(position, local_charges, readings));
        if units > 0 && local_charges[position].charge.is_prepaid() {
            needed_balance = Some(position);
            break;
        }
        if units > 0 {
            link_costs.push(LinkCost { position, units });
        }
        uncovered -= units;
    }

    let free = free_units(links, local_charges, readings);
    let is_shadowed =
        links.last().is_some_and(|last| local_charges[last].charge.effect == Effect::Shadow);

    // A retroactive cost belongs to an earlier request, so all of it is booked whatever the
    // verdict.
    if on.is_retroactive()
        && let Some(last) = link_costs.last_mut()
    {
        last.units += uncovered;
        return if is_shadowed || free > 0 {
            SplitPlan::Pay(link_costs)
        } else {
            SplitPlan::Deny(link_costs)
        };
    }

    // Only the log may spend credits.
    if let Some(balance) = needed_balance {
        return SplitPlan::Deny(vec![LinkCost { position: balance, units: cost }]);
    }

    // The links must cover the cost and, except in shadow mode, leave enough for the holds.
    let is_covered = cost > 0 && uncovered == 0;
    if is_covered && (is_shadowed || free >= cost) {
        return SplitPlan::Pay(link_costs);
    }

    // If the request must be denied and no link denies it yet, the first link does.
    let needs_no_denial = cost == 0 || on.is_retroactive() || is_shadowed;
    let is_denied_already = links.into_iter().any(|position| !readings[position].passes());
    if needs_no_denial || is_denied_already {
        SplitPlan::KeepChoice
    } else {
        SplitPlan::Deny(vec![LinkCost { position: links.first(), units: cost }])
    }
}

/// Returns the units left in the whole chain, minus all holds.
///
/// This cannot be computed per link. Suppose that a plan has 30 units left, all held, and its
/// overage limit has 100. If this node admits 20, the plan pays them, and 20 of the held units must
/// now come from the overage limit, although `held` still has them on the plan. That leaves 10 +
/// 100 - 30 = 80.
fn free_units(links: PositionSet, local_charges: &[LocalCharge], readings: &[Reading]) -> u64 {
    let left = links
        .map(|position| remaining_on(position, local_charges, readings))
        .fold(0, u64::saturating_add);
    links.filter_map(|position| local_charges[position].held).fold(left, u64::saturating_sub)
}

/// Returns the units left on a link after the request's earlier chains, which may charge the same
/// key.
fn remaining_on(position: usize, local_charges: &[LocalCharge], readings: &[Reading]) -> u64 {
    let earlier = local_charges[..position].iter().zip(readings);
    earlier
        .filter(|(local_charge, reading)| {
            local_charge.charge.key == local_charges[position].charge.key && reading.is_payer()
        })
        .fold(readings[position].remaining(), |left, (local_charge, _)| {
            left.saturating_sub(local_charge.charge.cost)
        })
}

/// Returns the index of the binding limit. Of a split chain's payers, only the last is a candidate.
pub(super) fn binding_index(
    verdict: Verdict,
    local_charges: &[LocalCharge],
    readings: &[Reading],
) -> Option<usize> {
    let mut candidates = readings.to_vec();
    for (position, local_charge) in local_charges.iter().enumerate() {
        let chain = local_charge.charge.on.split_chain();
        let mut later = local_charges.iter().zip(readings).skip(position + 1);
        if chain.is_some()
            && later
                .any(|(next, reading)| next.charge.on.split_chain() == chain && reading.is_payer())
        {
            candidates[position].effect = Effect::Standby;
        }
    }
    decision::binding_index(verdict, &candidates)
}

/// Includes held units in the reported usage, without changing the decision.
pub(super) fn count_holds_as_used(local_charges: &[LocalCharge], readings: &mut [Reading]) {
    for (local_charge, reading) in local_charges.iter().zip(readings) {
        let fits = reading.fits;
        reading.count_as_used(local_charge.held.unwrap_or(0));
        reading.fits = fits;
    }
}
