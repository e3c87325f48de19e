//! Finds the [split chains](crate::billing::payment) that the past use of a denied request has
//! [drained](Reading::is_drained).

use crate::charge::{Charge, Effect};
use crate::decision::Reading;

use super::chains::split_chains;

/// Chooses the link of each drained chain that the answer shows, and puts the others on
/// [standby](super::allocation). It prefers a plan, whose next window will help, to a balance, which
/// needs a [grant](crate::billing::credits::Grant). The fills of `readings` must have the past use
/// and the held units.
#[cold]
pub(crate) fn mark_drained_chains(charges: &[Charge], readings: &mut [Reading]) {
    for links in split_chains(charges) {
        let is_drained = links.into_iter().all(|position| {
            let charge = &charges[position];
            let reading = &readings[position];
            let has_allowed = charge.effect == Effect::Enforce && reading.passes();
            charge.counts_denials() && has_allowed && reading.remaining() == 0
        });
        if !is_drained {
            continue;
        }

        let with_units = links.filter(|position| readings[*position].limit() > 0);
        let Some(decider) = with_units.min_by_key(|position| charges[*position].is_prepaid())
        else {
            continue;
        };

        for position in links {
            readings[position].effect = Effect::Standby;
        }
        // A check of past use needs one unit.
        readings[decider] = Reading {
            cost: 1,
            fits: true,
            is_drained: true,
            effect: Effect::Enforce,
            ..readings[decider]
        };
    }
}
