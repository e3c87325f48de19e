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
//! units count as used. For a split chain that choice is provisional: [`divide`] then finds the
//! payers without regard to holds, which only decide whether the request passes.

use alloc::vec::Vec;

use crate::billing::payment::{Positions, split_chains};
use crate::chain;
use crate::charge::{Charge, Effect};
use crate::decision::{self, Reading, Verdict};

use super::Part;

/// A link that is asked for some units, by its position among the charges. It may pay or deny.
struct AskedLink {
    position: usize,
    units: u64,
}

/// What a split chain does with a cost.
enum Split {
    /// These links pay, and let the request pass.
    Pay(Vec<AskedLink>),
    /// These links deny the request.
    Deny(Vec<AskedLink>),
    /// The one link that was chosen for the whole cost decides.
    KeepChoice,
}

/// Puts the links that neither pay nor deny on standby. A link that pays a part of the cost gets
/// that as the cost of its charge.
///
/// The fills of `readings` exclude held units, both on entry and on return. [`show_holds`] adds
/// them.
pub(super) fn choose(parts: &mut [Part], readings: &mut [Reading]) {
    if parts.iter().all(|part| part.charge.on.link().is_none()) {
        return;
    }

    let charges: Vec<Charge> = parts.iter().map(|part| part.charge).collect();
    let mut with_holds = readings.to_vec();
    for (part, reading) in parts.iter().zip(&mut with_holds).filter(|(part, _)| !part.is_waived) {
        reading.count_as_used(part.held.unwrap_or(0));
    }
    chain::choose(&charges, &mut with_holds);
    for ((part, chosen), reading) in parts.iter().zip(with_holds).zip(&mut *readings) {
        let asks_level = part.charge.is_credit();
        let asks_balance = part.charge.is_prepaid() && chosen.cost > 0;
        let spends_bought_units = (asks_level || asks_balance) && !chosen.is_on_standby();
        // A waived limit allows every request that gets no exact decision.
        let fits = part.is_waived || (chosen.fits && !spends_bought_units);
        *reading = Reading { fill: reading.fill, fits, ..chosen };
    }

    for links in split_chains(&charges) {
        let first_link = parts[links.first()];
        // Until the state has begun to use holds, `held` is `None`, and one link pays the whole
        // cost. After that, a link on which nothing is held has `Some(0)`.
        let holds_have_begun = first_link.held.is_some();
        if holds_have_begun && !first_link.is_waived {
            divide(links, parts, readings);
        }
        for position in links {
            if readings[position].pays() {
                let paid = if first_link.is_waived { 0 } else { parts[position].charge.cost };
                readings[position].cost = paid;
            }
        }
    }
}

/// Divides the cost of a [split chain](crate::billing::payment), for which one link was chosen.
/// That choice stands if nothing is to be divided.
fn divide(links: Positions, parts: &mut [Part], readings: &mut [Reading]) {
    let (asked, passes) = match plan_split(links, parts, readings) {
        Split::Pay(asked) => (asked, true),
        Split::Deny(asked) => (asked, false),
        Split::KeepChoice => return,
    };

    for position in links {
        readings[position].effect = Effect::Standby;
    }
    for &AskedLink { position, units } in &asked {
        // Each of several links shows only its own part. A lone link keeps the cost that it was
        // read with, unless it pays: then `choose` sets that cost.
        if asked.len() > 1 {
            readings[position].cost = units;
        }
        parts[position].charge.cost = units;
        readings[position].effect = parts[position].charge.effect;
        readings[position].fits = passes;
    }
}

/// Asks each link in turn for what it has left, until the cost is covered or a balance is needed.
fn plan_split(links: Positions, parts: &[Part], readings: &[Reading]) -> Split {
    let Charge { cost, on, .. } = parts[links.first()].charge;
    let mut uncovered = cost;
    let mut asked: Vec<AskedLink> = Vec::new();
    let mut needed_balance = None;
    for position in links {
        let units = uncovered.min(left_on(position, parts, readings));
        if units > 0 && parts[position].charge.is_prepaid() {
            needed_balance = Some(position);
            break;
        }
        if units > 0 {
            asked.push(AskedLink { position, units });
        }
        uncovered -= units;
    }

    let free = free_units(links, parts, readings);
    let is_shadowed = links.last().is_some_and(|last| parts[last].charge.effect == Effect::Shadow);

    // Past use is the cost of an earlier request. All of it is booked, whatever the verdict.
    if on.is_past_use()
        && let Some(last) = asked.last_mut()
    {
        last.units += uncovered;
        return if is_shadowed || free > 0 { Split::Pay(asked) } else { Split::Deny(asked) };
    }

    // Only the log may spend credits, so the balance denies.
    if let Some(balance) = needed_balance {
        return Split::Deny(vec![AskedLink { position: balance, units: cost }]);
    }

    // The links must cover the cost and, unless the chain never denies, leave enough for the holds.
    let is_covered = cost > 0 && uncovered == 0;
    if is_covered && (is_shadowed || free >= cost) {
        return Split::Pay(asked);
    }

    // If the request has to be denied and no link does so yet, the first one does.
    let needs_no_denial = cost == 0 || on.is_past_use() || is_shadowed;
    let is_denied_already = links.into_iter().any(|position| !readings[position].passes());
    if needs_no_denial || is_denied_already {
        Split::KeepChoice
    } else {
        Split::Deny(vec![AskedLink { position: links.first(), units: cost }])
    }
}

/// What all links have left together, less all that is held on them.
///
/// This cannot be computed link by link. Say that a plan has 30 units left, all held, and its
/// overage limit 100. This node admits 20, which the plan pays. Then 20 of the held units must come
/// from the overage limit, though `held` still has them on the plan: 10 + 100 - 30 = 80 are free.
fn free_units(links: Positions, parts: &[Part], readings: &[Reading]) -> u64 {
    let left =
        links.map(|position| left_on(position, parts, readings)).fold(0, u64::saturating_add);
    links.filter_map(|position| parts[position].held).fold(left, u64::saturating_sub)
}

/// What a link can still pay. Earlier chains of the same check may be for the same customer.
fn left_on(position: usize, parts: &[Part], readings: &[Reading]) -> u64 {
    let earlier = parts[..position].iter().zip(readings);
    earlier
        .filter(|(part, reading)| part.charge.key == parts[position].charge.key && reading.pays())
        .fold(readings[position].remaining(), |left, (part, _)| {
            left.saturating_sub(part.charge.cost)
        })
}

/// The position of the [binding](decision::binding) limit. Of the paying links of a split chain,
/// only the last can be that.
pub(super) fn binding(verdict: Verdict, parts: &[Part], readings: &[Reading]) -> Option<usize> {
    let mut candidates = readings.to_vec();
    for (position, part) in parts.iter().enumerate() {
        let chain = part.charge.on.split_chain();
        let mut later = parts.iter().zip(readings).skip(position + 1);
        if chain.is_some()
            && later.any(|(next, reading)| next.charge.on.split_chain() == chain && reading.pays())
        {
            candidates[position].effect = Effect::Standby;
        }
    }
    decision::binding(verdict, &candidates)
}

/// Counts held units as used in the readings of a decided request.
pub(super) fn show_holds(parts: &[Part], readings: &mut [Reading]) {
    for (part, reading) in parts.iter().zip(readings) {
        let fits = reading.fits;
        reading.count_as_used(part.held.unwrap_or(0));
        reading.fits = fits;
    }
}
