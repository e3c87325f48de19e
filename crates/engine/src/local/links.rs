//! Which links of a chain pay in a [local answer](crate::local).
//!
//! A node that is cut off cannot know how much of a level the others use, and bought units must not
//! be spent twice. So a level or a balance that would pay denies the request. Otherwise the rules
//! are those of the log: a split chain divides the cost, and [holds](crate::holds) decide who
//! passes, but never who pays.

use alloc::vec::Vec;

use crate::chain;
use crate::charge::{Charge, Effect};
use crate::decision::{self, Reading, Verdict};
use crate::payment::{Positions, split_chains};

use super::Part;

/// A link that is asked for some units, by its position among the charges.
struct Payer {
    position: usize,
    units: u64,
}

/// Puts the links that neither pay nor deny on standby. A link that pays a part of the cost gets
/// that as the cost of its charge. The fills of `readings` have no held units.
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
        let is_bought = part.charge.is_credit() || part.charge.is_prepaid() && chosen.cost > 0;
        let spends = is_bought && !chosen.is_on_standby();
        let fits = part.is_waived || chosen.fits && !spends;
        *reading = Reading { fill: reading.fill, fits, ..chosen };
    }

    for links in split_chains(&charges) {
        let first_link = parts[links.first()];
        if first_link.held.is_some() && !first_link.is_waived {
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

/// Divides the cost of a [split chain](crate::payment), for which one link was chosen. That choice
/// stands if nothing is to be divided.
fn divide(links: Positions, parts: &mut [Part], readings: &mut [Reading]) {
    let first_link = parts[links.first()].charge;
    let mut rest = first_link.cost;
    let mut payers: Vec<Payer> = Vec::new();
    let mut needed_balance = None;
    for position in links {
        let units = rest.min(left_on(position, parts, readings));
        if units > 0 && parts[position].charge.is_prepaid() {
            needed_balance = Some(position);
            break;
        }
        if units > 0 {
            payers.push(Payer { position, units });
        }
        rest -= units;
    }

    // Private units push holds on to later links, so only the sums say what is free.
    let left =
        links.map(|position| left_on(position, parts, readings)).fold(0, u64::saturating_add);
    let free = links.filter_map(|position| parts[position].held).fold(left, u64::saturating_sub);
    let is_shadowed = links.last().is_some_and(|last| parts[last].charge.effect == Effect::Shadow);
    let is_denied = links.into_iter().any(|position| !readings[position].passes());
    let passes = if let Some(last) = payers.last_mut().filter(|_| first_link.on.is_past_use()) {
        // Past use is booked whatever the verdict.
        last.units += rest;
        is_shadowed || free > 0
    } else if let Some(balance) = needed_balance {
        // Only the log may spend credits, so the balance denies.
        payers = vec![Payer { position: balance, units: first_link.cost }];
        false
    } else if first_link.cost > 0 && rest == 0 && (is_shadowed || free >= first_link.cost) {
        true
    } else if first_link.cost == 0 || first_link.on.is_past_use() || is_shadowed || is_denied {
        return;
    } else {
        // Too few units are free, and no link denies yet. So the first one does.
        payers = vec![Payer { position: links.first(), units: first_link.cost }];
        false
    };

    for position in links {
        readings[position].effect = Effect::Standby;
    }
    for &Payer { position, units } in &payers {
        if payers.len() > 1 {
            readings[position].cost = units;
        }
        parts[position].charge.cost = units;
        readings[position].effect = parts[position].charge.effect;
        readings[position].fits = passes;
    }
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

/// The binding limit. Of the paying links of a split chain, only the last can be that.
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
