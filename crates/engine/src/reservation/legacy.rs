//! Reservations on split chains under data format 6: charge the estimate, and refund the rest.
//!
//! A reservation that was made before [holds were enabled](crate::rules::HOLDS)
//! follows these rules until it ends. Each link has a part. The parts' costs add up to the chain's
//! total charge, but do not determine which link gets a refund.

use alloc::vec::Vec;

use crate::billing::holds::ChainLinks;
use crate::billing::payment::{Payments, PositionSet, SplitChain, split_chains};
use crate::billing::totals::to_epoch_secs;
use crate::charge::Charge;
use crate::time::Now;

use super::amount::Amount;
use super::part::ReservedPart;

/// The parts of a reservation that form one split chain.
pub(super) struct ChargedChain {
    /// Indexes into the reservation's parts.
    positions: PositionSet,
    links: ChainLinks,
}

impl ChargedChain {
    pub(super) fn from_parts(parts: &[ReservedPart]) -> Vec<Self> {
        if !parts.iter().any(ReservedPart::is_split) {
            return Vec::new();
        }
        let charges: Vec<Charge> = parts.iter().map(|part| part.charge).collect();
        let chains = split_chains(&charges);
        chains
            .map(|position_set| Self {
                positions: position_set,
                links: position_set.select(&charges),
            })
            .collect()
    }

    /// Returns the first link's part, whose terms apply to the whole chain.
    pub(super) fn first<'p>(&self, parts: &'p [ReservedPart]) -> &'p ReservedPart {
        &parts[self.positions.first()]
    }

    /// Charges or refunds the difference, so that the chain has paid `units` in total.
    pub(super) fn settle(
        self,
        parts: &mut [ReservedPart],
        units: u64,
        payments: &mut Payments<'_>,
        now: Now,
    ) {
        let chain_parts = self.positions.map(|position| &parts[position]);
        payments.draws =
            Some(chain_parts.map(|part| (part.charge.key, part.draws.clone())).collect());

        let charged = self.charged();
        if units > charged {
            let changes = payments.book(&self.chain(now), units - charged, now);
            for (position, change) in self.positions.zip(changes) {
                parts[position].charge.cost += change.units.unsigned_abs();
            }
        } else {
            payments.refund(&self.chain(now), charged - units, now);
            let mut rest = units;
            for position in self.positions {
                let cost = &mut parts[position].charge.cost;
                *cost = rest.min(*cost);
                rest -= *cost;
            }
            debug_assert_eq!(rest, 0, "the parts add up to the settled units");
        }
        store_draws(parts, self.positions, payments);
    }

    fn units_max(&self, payments: &Payments<'_>, now: Now) -> u64 {
        payments.free_units(&self.chain(now), now).saturating_add(self.charged())
    }

    fn charged(&self) -> u64 {
        self.links.iter().map(|link| link.cost).sum()
    }

    fn chain(&self, now: Now) -> SplitChain<'_> {
        SplitChain::for_reservation(&self.links, to_epoch_secs(now.calendar()))
    }
}

/// Reduces `amounts` to what the chains can pay. Returns `false` if even the minimum does not fit.
pub(super) fn fit(
    parts: &[ReservedPart],
    amounts: &mut [Amount],
    payments: &Payments<'_>,
    now: Now,
) -> bool {
    let chains = ChargedChain::from_parts(parts);
    for chain in &chains {
        let first = chain.first(parts);
        first.fit_units(amounts, chain.units_max(payments, now) - first.charge.cost);
    }
    chains.iter().all(|chain| chain.first(parts).units(amounts) <= chain.units_max(payments, now))
}

/// Charges or refunds each chain, so that it has paid for exactly `amounts`.
pub(super) fn settle(
    parts: &mut [ReservedPart],
    amounts: &[Amount],
    payments: &mut Payments<'_>,
    now: Now,
) {
    for chain in ChargedChain::from_parts(parts) {
        let units = chain.first(parts).units(amounts);
        chain.settle(parts, units, payments, now);
    }
}

/// Moves the grant draws that `payments` has recorded into the parts at `positions`.
pub(super) fn store_draws(
    parts: &mut [ReservedPart],
    positions: impl Iterator<Item = usize>,
    payments: &mut Payments<'_>,
) {
    let mut draws = payments.draws.take().unwrap_or_default();
    for position in positions {
        let part = &mut parts[position];
        part.store_draws(draws.remove(&part.charge.key).unwrap_or_default());
    }
}
