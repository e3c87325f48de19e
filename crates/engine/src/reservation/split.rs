//! What a reservation holds of split chains. It keeps all their links, because a later step may
//! reach any.
//!
//! The costs of a chain's holds add up to what the reservation was charged. Which link gets a
//! refund does not depend on them: another refund may have emptied the link that has paid for this
//! reservation.
//!
//! A *reservation* charges an estimate, and is *settled* once the cost is known
//! (`reservation/mod.rs`). A *hold* is one limit's part in a reservation (`reservation/hold.rs`). A
//! *chain* is a list of limits, its *links*, that pay in order, and a *split* chain may divide one
//! cost among them (`payment/mod.rs`).

use alloc::vec::Vec;

use crate::payment::{Payments, SplitChain, split_chains};
use crate::time::Now;
use crate::totals::Window;

use super::amount::Amount;
use super::hold::Hold;

/// The holds of one split chain.
pub(super) struct HeldChain {
    /// Where the holds are among those of the reservation, in the order of their ranks.
    indices: Vec<usize>,
}

impl HeldChain {
    pub(super) fn all(holds: &[Hold]) -> impl Iterator<Item = Self> + use<> {
        let chains = split_chains(holds.iter().map(|hold| &hold.charge));
        chains.into_iter().map(|indices| Self { indices })
    }

    /// The hold of its first link. All links have the same terms.
    pub(super) fn first<'h>(&self, holds: &'h [Hold]) -> &'h Hold {
        &holds[self.indices[0]]
    }

    /// The most units that the reservation could have in all.
    pub(super) fn units_max(&self, holds: &[Hold], payments: &Payments<'_>, now: Now) -> u64 {
        payments.available(&self.chain(holds), now).saturating_add(self.charged(holds))
    }

    /// Lowers the amounts to what all links have together, as far as the client allows it.
    pub(super) fn fit(
        &self,
        holds: &[Hold],
        amounts: &mut [Amount],
        payments: &Payments<'_>,
        now: Now,
    ) {
        let first = self.first(holds);
        first.fit_units(amounts, self.units_max(holds, payments, now) - first.charge.cost);
    }

    /// Refunds or charges, so that the chain has cost `units` in all.
    pub(super) fn settle(
        &self,
        holds: &mut [Hold],
        units: u64,
        payments: &mut Payments<'_>,
        now: Now,
    ) {
        let charged = self.charged(holds);
        let mut chain = self.chain(holds);
        if units > charged {
            let changes = payments.overrun(&mut chain, units - charged, now);
            for (&index, change) in self.indices.iter().zip(changes) {
                holds[index].charge.cost += change.units.unsigned_abs();
            }
        } else {
            payments.refund(&mut chain, charged - units, now);
            let mut rest = units;
            for &index in &self.indices {
                let cost = &mut holds[index].charge.cost;
                *cost = rest.min(*cost);
                rest -= *cost;
            }
            debug_assert_eq!(rest, 0, "the holds add up to the settled units");
        }

        for (&index, draws) in self.indices.iter().zip(chain.draws) {
            holds[index].keep_draws(draws);
        }
    }

    fn charged(&self, holds: &[Hold]) -> u64 {
        self.indices.iter().map(|index| holds[*index].charge.cost).sum()
    }

    fn chain(&self, holds: &[Hold]) -> SplitChain {
        let links = self.indices.iter().map(|index| &holds[*index]);
        let window = links.clone().find_map(|hold| Window::first(&hold.charge));
        let mut chain = SplitChain::new(links.clone().map(|hold| hold.charge).collect(), window);
        chain.is_reserved = true;
        chain.draws = links.map(|hold| hold.draws.clone()).collect();
        chain
    }
}
