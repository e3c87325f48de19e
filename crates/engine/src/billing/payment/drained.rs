//! Finds the split chains that the retroactive cost of a denied request has
//! [drained](Reading::is_drained).

use crate::charge::{Charge, Effect};
use crate::decision::Reading;

use super::chains::split_chains;

/// Chooses the link of each drained chain that the response shows, and puts the others on standby.
///
/// A plan is preferred to a balance, because a plan recovers in the next window, while a balance
/// needs a grant. The fills in `readings` must already include the retroactive cost and the held
/// units.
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
        // A check with a retroactive cost needs one unit.
        readings[decider] = Reading {
            cost: 1,
            fits: true,
            is_drained: true,
            effect: Effect::Enforce,
            ..readings[decider]
        };
    }
}
