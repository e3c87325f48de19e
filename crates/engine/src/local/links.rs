//! Which links of a [chain] pay in a [local answer](crate::local), which a node gives by itself
//! while it is cut off from its cluster.
//!
//! Two kinds of link have *bought units*, which no new window brings back: a
//! [level](crate::quota::Quota::Level) and a prepaid [balance](crate::billing::credits::Balance).
//! The node cannot know how many of those the other nodes spend, and none must be spent twice. So
//! such a link denies a request that it would have to pay. Otherwise the rules are those of the
//! log.
//!
//! For example, a plan has 3 units left, and a request costs 10. In a [split
//! chain](crate::billing::payment), the plan pays 3 and an overage limit after it pays 7. If a
//! balance comes after the plan instead, the request is denied.
//!
//! First, one link of each chain is chosen for the whole cost, and [held](crate::billing::holds)
//! units count as used. For a split chain that choice is provisional: [`allocate`] then finds the
//! payers without regard to holds, which only decide whether the request passes.

use alloc::vec::Vec;

use crate::billing::payment::{PositionSet, split_chains};
use crate::chain;
use crate::charge::{Charge, Effect};
use crate::decision::{self, Reading, Verdict};

use super::LocalCharge;

/// A link that is asked for some units, by its position among the charges. It may pay or deny.
struct LinkCost {
    position: usize,
    units: u64,
}

/// What a split chain does with a cost.
enum SplitPlan {
    /// These links pay, and let the request pass.
    Pay(Vec<LinkCost>),
    /// These links deny the request.
    Deny(Vec<LinkCost>),
    /// The one link that was chosen for the whole cost decides.
    KeepChoice,
}

/// Puts the links that neither pay nor deny on standby. A link that pays a part of the cost gets
/// that as the cost of its charge.
///
/// The fills of `readings` exclude held units, both on entry and on return. [`count_holds_as_used`] adds
/// them.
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
        let spends_bought_units = (needs_level || needs_balance) && !chosen.is_on_standby();
        // A waived limit allows every request that gets no exact decision.
        let fits = local_charge.fails_open || (chosen.fits && !spends_bought_units);
        *reading = Reading { fill: reading.fill, fits, ..chosen };
    }

    for links in split_chains(&charges) {
        let first_link = local_charges[links.first()];
        // Until the state has begun to use holds, `held` is `None`, and one link pays the whole
        // cost. After that, a link on which nothing is held has `Some(0)`.
        let holds_have_begun = first_link.held.is_some();
        if holds_have_begun && !first_link.fails_open {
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

/// Divides the cost of a [split chain](crate::billing::payment), for which one link was chosen.
/// That choice stands if nothing is to be divided.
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
        // Each of several links shows only its own part. A lone link keeps the cost that it was
        // read with, unless it pays: then `choose` sets that cost.
        if link_costs.len() > 1 {
            readings[position].cost = units;
        }
        local_charges[position].charge.cost = units;
        readings[position].effect = local_charges[position].charge.effect;
        readings[position].fits = passes;
    }
}

/// Asks each link in turn for what it has left, until the cost is covered or a balance is needed.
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

    // Past use is the cost of an earlier request. All of it is booked, whatever the verdict.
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

    // Only the log may spend credits, so the balance denies.
    if let Some(balance) = needed_balance {
        return SplitPlan::Deny(vec![LinkCost { position: balance, units: cost }]);
    }

    // The links must cover the cost and, unless the chain never denies, leave enough for the holds.
    let is_covered = cost > 0 && uncovered == 0;
    if is_covered && (is_shadowed || free >= cost) {
        return SplitPlan::Pay(link_costs);
    }

    // If the request has to be denied and no link does so yet, the first one does.
    let needs_no_denial = cost == 0 || on.is_retroactive() || is_shadowed;
    let is_denied_already = links.into_iter().any(|position| !readings[position].passes());
    if needs_no_denial || is_denied_already {
        SplitPlan::KeepChoice
    } else {
        SplitPlan::Deny(vec![LinkCost { position: links.first(), units: cost }])
    }
}

/// What all links have left together, less all that is held on them.
///
/// This cannot be computed link by link. Say that a plan has 30 units left, all held, and its
/// overage limit 100. This node admits 20, which the plan pays. Then 20 of the held units must come
/// from the overage limit, though `held` still has them on the plan: 10 + 100 - 30 = 80 are free.
fn free_units(links: PositionSet, local_charges: &[LocalCharge], readings: &[Reading]) -> u64 {
    let left = links
        .map(|position| remaining_on(position, local_charges, readings))
        .fold(0, u64::saturating_add);
    links.filter_map(|position| local_charges[position].held).fold(left, u64::saturating_sub)
}

/// What a link can still pay. Earlier chains of the same check may be for the same customer.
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

/// The position of the [binding](decision::binding_index) limit. Of the paying links of a split chain,
/// only the last can be that.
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

/// Counts held units as used in the readings of a decided request.
pub(super) fn count_holds_as_used(local_charges: &[LocalCharge], readings: &mut [Reading]) {
    for (local_charge, reading) in local_charges.iter().zip(readings) {
        let fits = reading.fits;
        reading.count_as_used(local_charge.held.unwrap_or(0));
        reading.fits = fits;
    }
}
