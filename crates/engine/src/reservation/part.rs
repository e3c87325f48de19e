//! What a reservation has charged to one counter, and how much of that can be refunded.
//!
//! For example, a stream reserves 100 tokens, later 50 more, and settles at 80. The refund of 70
//! takes 50 from the later charge and 20 from the earlier one, to the extent that those units still
//! count against the limit.
//!
//! Split chains and balances use [holds](crate::billing::holds) instead, except in `legacy.rs`.

use alloc::vec::Vec;

use crate::billing::credits::{Draw, OPEN_GRANTS_MAX};
use crate::charge::{Charge, ChargeOn, CostSharing, Effect, PastCharge};
use crate::decision::{Reading, Refusal};
use crate::kinds::{CounterStorage, Fill};
use crate::quota::Quota;
use crate::table::{DecisionClock, Pinned};
use crate::time::{Now, Timestamp};

use super::amount::Amount;
use super::step::ReservationTerms;

/// A part remembers this many charges. Older ones are not refunded.
pub(super) const REFUNDABLE_MAX: usize = 8;

/// A part remembers at most this many of the grants that paid for it. It keeps the first to pay,
/// which are also the first to expire.
pub(super) const DRAWS_MAX: usize = 2 * OPEN_GRANTS_MAX;

/// A reservation's charges on one limit.
#[derive(Clone, Debug)]
pub(super) struct ReservedPart {
    /// The cost is the total charged so far.
    pub(super) charge: Charge,
    pub(super) terms: ReservationTerms,
    /// The charges that may still be refunded, oldest first.
    pub(super) refundable: Vec<PastCharge>,
    /// The grants that paid, for a prepaid limit under the legacy rules.
    pub(super) draws: Vec<Draw>,
}

impl ReservedPart {
    pub(super) fn new(charge: &Charge, terms: ReservationTerms) -> Self {
        Self {
            charge: Charge { cost: 0, ..*charge },
            terms,
            refundable: Vec::new(),
            draws: Vec::new(),
        }
    }

    /// Returns whether the part is a link of a split chain, which is settled as a whole.
    pub(super) fn is_split(&self) -> bool {
        self.charge.on.split_chain().is_some()
    }

    /// Pins later steps to this link, unless its chain splits. A balance becomes a split chain of
    /// one link.
    pub(super) fn leave_chain(&mut self) {
        self.charge = if self.charge.is_payment() {
            self.charge.with_sharing(CostSharing::Split)
        } else {
            self.charge.without_chain()
        };
    }

    pub(super) fn store_draws(&mut self, mut draws: Vec<Draw>) {
        draws.truncate(if self.charge.cost == 0 { 0 } else { DRAWS_MAX });
        self.draws = draws;
    }

    /// Returns whether later steps need this part.
    ///
    /// They do not need concurrency limits, unlimited quotas, limits that are charged by report,
    /// shadow limits that would have denied, or non-paying links of a chain that does not split.
    pub(super) fn is_needed_later(&self, reading: &Reading) -> bool {
        if self.is_split() {
            return true;
        }
        reading.is_payer()
            && self.charge.on != ChargeOn::Report
            && !matches!(self.charge.quota, Quota::Concurrent(_) | Quota::Unlimited(_))
    }

    pub(super) fn units(&self, amounts: &[Amount]) -> u64 {
        self.terms.units(amounts)
    }

    /// Returns the charge that raises this part to `amounts`.
    pub(super) fn missing_charge(&self, amounts: &[Amount]) -> Charge {
        Charge { cost: self.units(amounts).saturating_sub(self.charge.cost), ..self.charge }
    }

    /// Returns the largest total amount of the meter that fits, or `u64::MAX` if the limit does not
    /// constrain it.
    pub(super) fn amount_max(&self, reading: &Reading) -> u64 {
        self.amount_within(reading.remaining())
    }

    fn amount_within(&self, available: u64) -> u64 {
        let amount_max =
            available.saturating_add(self.charge.cost).checked_div(self.terms.unit_cost);
        amount_max.filter(|_| self.charge.effect == Effect::Enforce).unwrap_or(u64::MAX)
    }

    /// Reduces `amounts`, down to their minimums, so that this part needs at most `available` more
    /// units. A shadow limit reduces nothing.
    pub(super) fn fit_units(&self, amounts: &mut [Amount], available: u64) {
        self.terms.fit(amounts, self.amount_within(available));
    }

    /// Records an allowed charge. Nothing is recorded for a cap, which has no counter, so each step
    /// compares the whole total with the cap.
    pub(super) fn record_charge(&mut self, units: u64, reading: &Reading, at: Timestamp) {
        if self.charge.is_payment() {
            if reading.is_payer() {
                self.charge.cost += reading.cost.min(units);
            }
            return;
        }
        if units == 0 || !reading.is_payer() || reading.quota.storage() == CounterStorage::None {
            return;
        }
        self.charge.cost += units;

        let window = match reading.fill {
            Fill::Window { opened, .. } => Some(opened),
            _ => None,
        };
        let new = PastCharge { units, at, window };
        match self.refundable.last_mut() {
            Some(last) if expire_together(&reading.quota, last, &new) => last.units += units,
            _ => {
                if self.refundable.len() == REFUNDABLE_MAX {
                    self.refundable.remove(0);
                }
                self.refundable.reserve_exact(1);
                self.refundable.push(new);
            }
        }
        debug_assert!(self.refundable.len() <= REFUNDABLE_MAX, "a snapshot can hold the charges");
    }

    /// Makes `units` the total cost, by charging an overrun or refunding the difference.
    ///
    /// # Errors
    ///
    /// Fails if the table has no capacity for the counter. The part is then unchanged.
    pub(super) fn settle<F: FnMut() -> Now>(
        &mut self,
        units: u64,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
    ) -> Result<(), Refusal> {
        if units > self.charge.cost {
            pinned.overrun(&self.charge, units - self.charge.cost, clock)?;
        }

        // A stream uses units in the order in which they were charged, so the newest are refunded
        // first.
        let mut unused = self.charge.cost.saturating_sub(units);
        for past in self.refundable.iter_mut().rev() {
            let units = unused.min(past.units);
            if units > 0 {
                pinned.refund(&self.charge, units, *past, clock);
            }
            past.units -= units;
            unused -= units;
        }

        self.charge.cost = units;
        Ok(())
    }
}

/// Returns whether two charges stop counting at the same time, so that they can be merged.
fn expire_together(quota: &Quota, one: &PastCharge, other: &PastCharge) -> bool {
    match quota {
        Quota::Bucket(_) => one.at == other.at,
        Quota::Sliding(sliding) => sliding.sub_window(one.at) == sliding.sub_window(other.at),
        _ => one.window == other.window,
    }
}
