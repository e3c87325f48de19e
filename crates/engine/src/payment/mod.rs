//! Payments: charges on split chains and prepaid balances. The table knows neither.
//!
//! A *chain* is a list of limits, its *links*, that pay in order: a plan and then credits, for
//! example. In a *split* chain, several links may each pay a part of one cost. An *overrun* is a
//! cost that was used already, and so cannot be denied.
//!
//! | what happens | who pays |
//! | --- | --- |
//! | a check | each link what it has, in order, if all together have enough |
//! | an overrun | the same, and the rest is debt of the last link that can have debt |
//! | a refund | the last link that has paid for this key in that window, and then the one before |
//!
//! So the first link has min(used, quota) and the next one the next units, in whatever order
//! requests, estimates and settlements came.
//!
//! `check` turns a check into plain charges for the table, and `correction` has overruns and
//! refunds. All run under the lock of the credits, so no link changes between being read and being
//! charged. What a link has paid in a window is in its totals, which every link has.
//!
//! A *total* is what one key, a *customer*, has used of a limit in one calendar window
//! (`totals/mod.rs`). A *grant* is one lot of prepaid credits, and a *balance* has the grants of
//! one customer (`credits/balance.rs`).

mod check;
mod correction;

#[cfg(test)]
mod tests;

use alloc::vec::Vec;

use crate::allowance::Allowance;
use crate::billing::Totals;
use crate::charge::Charge;
use crate::credits::{Credits, Draw};
use crate::decision::{Reading, Refusal};
use crate::key::Key;
use crate::kinds::{Calendar, CounterStorage, Fill};
use crate::quota::Quota;
use crate::table::Pinned;
use crate::time::Now;
use crate::totals::seconds_of;
use crate::turn::MaxDelay;

pub(crate) use correction::SplitChain;

/// Whether the table cannot decide these charges by itself.
#[inline(always)]
pub fn has_payment(charges: &[Charge]) -> bool {
    charges.iter().any(Charge::is_payment)
}

/// Divides charges into what can be refunded by itself: whole split chains, and single charges.
pub fn refund_groups(charges: &[Charge]) -> Vec<Vec<Charge>> {
    let single = charges.iter().filter(|charge| charge.on.split_chain().is_none());
    let chains = split_chains(charges).into_iter().map(|indices| pick(charges, &indices));
    single.map(|charge| vec![*charge]).chain(chains).collect()
}

/// For each split chain, the indices of its links in `charges`, in the order of their ranks.
pub(crate) fn split_chains<'c>(charges: impl IntoIterator<Item = &'c Charge>) -> Vec<Vec<usize>> {
    let mut links = Vec::new();
    for (index, charge) in charges.into_iter().enumerate() {
        if let Some(chain) = charge.on.split_chain() {
            links.push((chain, index));
        }
    }

    links.sort_unstable();
    let chains = links.chunk_by(|(one, _), (other, _)| one == other);
    chains.map(|chain| chain.iter().map(|(_, index)| *index).collect()).collect()
}

fn pick(charges: &[Charge], indices: &[usize]) -> Vec<Charge> {
    indices.iter().map(|index| charges[*index]).collect()
}

/// All that the payments of one command read and change.
pub(crate) struct Payments<'a> {
    pub(crate) pinned: &'a Pinned<'a>,
    credits: &'a mut Credits,
    totals: &'a Totals,
    allowance: Allowance,
    /// The grants that have paid for the last check, by the keys of their balances.
    draws: Vec<(Key, Vec<Draw>)>,
}

impl<'a> Payments<'a> {
    pub(crate) fn new(
        pinned: &'a Pinned<'a>,
        credits: &'a mut Credits,
        totals: &'a Totals,
        allowance: &Allowance,
    ) -> Self {
        Self { pinned, credits, totals, allowance: *allowance, draws: Vec::new() }
    }

    /// Takes the grants by which a balance has paid for the last check.
    pub(crate) fn take_draws(&mut self, key: Key) -> Vec<Draw> {
        self.draws.extract_if(.., |(known, _)| *known == key).flat_map(|(_, draws)| draws).collect()
    }

    /// Reads one link by itself. A balance reads as a level whose quota is its running grants.
    pub(crate) fn read(&self, charge: &Charge, now: Now) -> Result<Reading, Refusal> {
        let Charge { key, mut quota, cost, effect, .. } = *charge;
        let fill = match quota {
            Quota::Prepaid(windows) => {
                let balance = self.credits.balances().get(key);
                let ledger = balance
                    .map(|balance| balance.running(seconds_of(now.calendar())))
                    .unwrap_or_default();
                quota = Quota::Prepaid(Calendar::new(
                    ledger.granted,
                    windows.period(),
                    windows.boundaries(),
                ));
                Fill::Level { used: ledger.used }
            }
            _ if quota.storage() == CounterStorage::None => Fill::Stateless,
            _ => self.pinned.read(charge, now)?,
        };

        Ok(Reading {
            quota,
            fill,
            cost,
            fits: quota.fits(fill, cost),
            effect,
            max_delay: MaxDelay::NONE,
        })
    }
}
