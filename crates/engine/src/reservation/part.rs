//! What a reservation was charged on each limit, and how that is corrected. [Split
//! chains](crate::billing::payment) and balances have [holds](crate::billing::holds) instead,
//! except in `legacy.rs`.
//!
//! For example, a stream reserves 100 tokens, and later 50 more. It settles at 80. The refund of 70
//! takes all 50 from the later charge, and 20 from the earlier one, as far as those still count.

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

/// A part remembers this many of its latest charges. Earlier ones cannot be refunded.
pub(super) const REFUNDABLE_MAX: usize = 8;

/// A part remembers this many of the first grants that have paid for it. The first
/// [grants](crate::billing::credits::Grant) to pay are also the first to expire.
pub(super) const DRAWS_MAX: usize = 2 * OPEN_GRANTS_MAX;

/// A *part* of a reservation: what it was charged on one limit.
#[derive(Clone, Debug)]
pub(super) struct ReservedPart {
    /// The counter and its quota. The cost is what the reservation has been charged so far.
    pub(super) charge: Charge,
    pub(super) terms: ReservationTerms,
    /// The charges from which units may come back, the oldest first.
    pub(super) refundable: Vec<PastCharge>,
    /// On a balance, the grants that have paid. See `legacy.rs`.
    pub(super) draws: Vec<Draw>,
}

impl ReservedPart {
    /// A part that has not been charged yet.
    pub(super) fn new(charge: &Charge, terms: ReservationTerms) -> Self {
        Self {
            charge: Charge { cost: 0, ..*charge },
            terms,
            refundable: Vec::new(),
            draws: Vec::new(),
        }
    }

    /// Whether it is a link of a [split chain](crate::billing::payment), which is settled as a
    /// whole.
    pub(super) fn is_split(&self) -> bool {
        self.charge.on.split_chain().is_some()
    }

    /// Makes all later steps stay with this link, if its chain does not split. A balance is then a
    /// split chain of one link.
    pub(super) fn leave_chain(&mut self) {
        self.charge = if self.charge.is_payment() {
            self.charge.with_sharing(CostSharing::Split)
        } else {
            self.charge.without_chain()
        };
    }

    /// Remembers the grants that have paid for the part, unless it has cost nothing.
    pub(super) fn store_draws(&mut self, mut draws: Vec<Draw>) {
        draws.truncate(if self.charge.cost == 0 { 0 } else { DRAWS_MAX });
        self.draws = draws;
    }

    /// Whether later steps need the part. They do not for concurrency limits, unlimited quotas,
    /// limits that are charged by report, shadow limits that would have denied the reservation, and
    /// links that do not pay, unless their chain splits.
    pub(super) fn is_needed_later(&self, reading: &Reading) -> bool {
        if self.is_split() {
            return true;
        }
        reading.is_payer()
            && self.charge.on != ChargeOn::Report
            && !matches!(self.charge.quota, Quota::Concurrent(_) | Quota::Unlimited(_))
    }

    /// What the limit charges for these amounts.
    pub(super) fn units(&self, amounts: &[Amount]) -> u64 {
        self.terms.units(amounts)
    }

    /// The charge that brings the part up to these amounts.
    pub(super) fn missing_charge(&self, amounts: &[Amount]) -> Charge {
        Charge { cost: self.units(amounts).saturating_sub(self.charge.cost), ..self.charge }
    }

    /// The largest amount of its meter that the limit has left. `u64::MAX` if it takes any.
    pub(super) fn amount_max(&self, reading: &Reading) -> u64 {
        self.amount_within(reading.remaining())
    }

    fn amount_within(&self, available: u64) -> u64 {
        let amount_max =
            available.saturating_add(self.charge.cost).checked_div(self.terms.unit_cost);
        amount_max.filter(|_| self.charge.effect == Effect::Enforce).unwrap_or(u64::MAX)
    }

    /// Lowers the amounts to the largest that cost at most `available` units more than the part has
    /// been charged, but not below what the client needs. A shadow limit lowers nothing.
    pub(super) fn fit_units(&self, amounts: &mut [Amount], available: u64) {
        self.terms.fit(amounts, self.amount_within(available));
    }

    /// Records a charge of an allowed check. A cap has no counter, so nothing is recorded for it,
    /// and each step compares the whole total with the cap.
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

        // Charges that stop counting at the same time share one entry.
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

    /// Refunds or charges, so that the part has cost `units` in all.
    ///
    /// # Errors
    /// The table has no capacity for the counter. The part is unchanged then.
    pub(super) fn settle<F: FnMut() -> Now>(
        &mut self,
        units: u64,
        pinned: &Pinned<'_>,
        decision_clock: &mut DecisionClock<F>,
    ) -> Result<(), Refusal> {
        if units > self.charge.cost {
            pinned.overrun(&self.charge, units - self.charge.cost, decision_clock)?;
        }

        // A stream uses its units in the order of the charges, so refunds begin with the latest.
        let mut unused = self.charge.cost.saturating_sub(units);
        for past in self.refundable.iter_mut().rev() {
            let units = unused.min(past.units);
            if units > 0 {
                pinned.refund(&self.charge, units, *past, decision_clock);
            }
            past.units -= units;
            unused -= units;
        }

        self.charge.cost = units;
        Ok(())
    }
}

/// Whether two charges stop counting at the same time.
fn expire_together(quota: &Quota, one: &PastCharge, other: &PastCharge) -> bool {
    match quota {
        Quota::Bucket(_) => one.at == other.at,
        Quota::Sliding(sliding) => sliding.sub_window(one.at) == sliding.sub_window(other.at),
        _ => one.window == other.window,
    }
}
