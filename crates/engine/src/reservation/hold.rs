//! What a reservation holds of one limit.

use alloc::vec::Vec;

use crate::charge::{Charge, ChargeOn, Effect, PastCharge};
use crate::decision::{Reading, Refusal};
use crate::kinds::{CounterStorage, Fill};
use crate::quota::{Quota, UNITS_MAX};
use crate::table::{Pinned, Stamp};
use crate::time::{Now, Timestamp};

use super::step::{Amount, Terms};

/// A hold remembers this many of its latest charges. Earlier ones cannot be refunded.
pub(super) const REFUNDABLE_MAX: usize = 8;

/// One limit's part in a reservation.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    /// The counter and its quota. The cost is what the reservation has been charged so far.
    pub(super) charge: Charge,
    pub(super) terms: Terms,
    /// The charges from which units may come back, the oldest first.
    pub(super) refundable: Vec<PastCharge>,
}

impl Hold {
    /// A hold that has not been charged yet.
    pub(super) fn new(charge: &Charge, terms: Terms) -> Self {
        Self { charge: Charge { cost: 0, ..*charge }, terms, refundable: Vec::new() }
    }

    /// Whether later steps need the hold. They do not for concurrency limits, unlimited quotas,
    /// limits that are charged by report, shadow limits that would have denied the reservation, and
    /// links that do not pay.
    pub(super) fn is_needed_later(&self, reading: &Reading) -> bool {
        reading.pays()
            && self.charge.on != ChargeOn::Report
            && !matches!(self.charge.quota, Quota::Concurrent(_) | Quota::Unlimited(_))
    }

    /// What the limit charges for these amounts.
    pub(super) fn units(&self, amounts: &[Amount]) -> u64 {
        let amount = amounts.get(usize::from(self.terms.meter)).map_or(0, |of| of.amount);
        amount.saturating_mul(self.terms.each).min(UNITS_MAX)
    }

    /// The charge that brings the hold up to these amounts.
    pub(super) fn missing_charge(&self, amounts: &[Amount]) -> Charge {
        Charge { cost: self.units(amounts).saturating_sub(self.charge.cost), ..self.charge }
    }

    /// The largest amount of its meter that the limit has left. `u64::MAX` if it takes any.
    pub(super) fn amount_max(&self, reading: &Reading) -> u64 {
        let most =
            reading.remaining().saturating_add(self.charge.cost).checked_div(self.terms.each);
        most.filter(|_| self.charge.effect == Effect::Enforce).unwrap_or(u64::MAX)
    }

    /// Lowers the amount of the limit's meter to `most`, but not below what the client needs.
    pub(super) fn fit(&self, amounts: &mut [Amount], most: u64) {
        if let Some(wanted) = amounts.get_mut(usize::from(self.terms.meter)) {
            wanted.amount = wanted.amount.min(most.max(wanted.at_least));
        }
    }

    /// Records a charge of an allowed check. A cap has no counter, so nothing is recorded for it,
    /// and each step compares the whole total with the cap.
    pub(super) fn note(&mut self, units: u64, reading: &Reading, at: Timestamp) {
        if units == 0 || !reading.pays() || reading.quota.storage() == CounterStorage::None {
            return;
        }
        self.charge.cost += units;
        let window = match reading.fill {
            Fill::Window { opened, .. } => Some(opened),
            _ => None,
        };
        let counts_alike = |last: &PastCharge| match &reading.quota {
            Quota::Bucket(_) => last.at == at,
            Quota::Sliding(sliding) => sliding.sub_window(last.at) == sliding.sub_window(at),
            _ => last.window == window,
        };
        match self.refundable.last_mut() {
            Some(last) if counts_alike(last) => last.units += units,
            _ => {
                if self.refundable.len() == REFUNDABLE_MAX {
                    self.refundable.remove(0);
                }
                self.refundable.reserve_exact(1);
                self.refundable.push(PastCharge { units, at, window });
            }
        }
    }

    /// Refunds or charges, so that the hold has cost `units` in all.
    ///
    /// # Errors
    /// The table has no room for the counter. The hold is unchanged then.
    pub(super) fn settle<F: FnMut() -> Now>(
        &mut self,
        units: u64,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
    ) -> Result<(), Refusal> {
        if units > self.charge.cost {
            pinned.overrun(&self.charge, units - self.charge.cost, stamp)?;
        }
        // A stream uses its units in the order of the charges, so refunds begin with the latest.
        let mut unused = self.charge.cost.saturating_sub(units);
        for past in self.refundable.iter_mut().rev() {
            let units = unused.min(past.units);
            if units > 0 {
                pinned.refund(&self.charge, units, *past, stamp);
            }
            past.units -= units;
            unused -= units;
        }
        self.charge.cost = units;
        Ok(())
    }
}
