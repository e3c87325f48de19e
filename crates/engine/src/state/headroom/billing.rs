//! Memory admission for usage totals, grants and operators' records, which are refused last.
//!
//! Callers that make up keys can flood memory with counters, idempotency keys and Redis keys. All
//! of these are refused early enough to leave the *billing reserve* free: enough memory for the
//! totals to double, and for one more grant on each balance.
//!
//! | usage up to | what is admitted |
//! | --- | --- |
//! | 98% | totals of known customers, and their counters on limits that retain totals |
//! | 99% | grants and identities |
//! | 100% | overrides, because an override may be what stops the flood |

use crate::billing::totals::Window;
use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::decision::Refusal;
use crate::sync::Ordering;
use crate::time::Now;

use super::{HEAP_COPIES, Headroom, KNOWN_PERCENT, MemoryDemand, REPLICA_TABLE_COPIES};

const TOTALS_PERCENT: u64 = 98;
const GRANTS_PERCENT: u64 = 99;

/// A cap on identities and overrides, which leaves memory for their customers' counters.
const RECORDS_PERCENT: u64 = 50;

/// How far overrides may exceed `RECORDS_PERCENT`.
const OVERRIDES_PERCENT: u64 = 1;

/// Grants and identities take priority over reserves while they and the totals use at most this
/// percentage. Beyond it, they are themselves the reason that memory is full.
const BILLING_PERCENT: u64 = 70;

/// Every customer gets its counters and totals if all customers together need at most this
/// percentage. New keys stop at 80%, minus up to 36% for limit reserves and 12.5% for totals
/// reserves.
const GUARANTEED_PERCENT: u64 = 30;

/// A kind of record that an operator adds to the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorRecord {
    /// An identity or an account.
    Identity,
    /// A grant of credits, or its revocation.
    Grant,
    Override,
}

/// The bytes that one customer needs, excluding copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CustomerSize {
    pub counters: u64,
    /// Totals, balances and identities.
    pub heap: u64,
}

impl CustomerSize {
    /// Returns a memory budget that is enough for this many customers, even on a replica.
    pub fn state_bytes(self, customers: u32) -> u64 {
        let each = REPLICA_TABLE_COPIES * self.counters + HEAP_COPIES * self.heap;
        (each * 100).div_ceil(GUARANTEED_PERCENT).saturating_mul(customers.into())
    }
}

impl Headroom<'_> {
    pub fn admits_records(&self, kind: OperatorRecord, bytes: u64) -> bool {
        let more = MemoryDemand::from_heap(bytes);
        let record_bytes =
            self.state.budget.record_bytes.load(Ordering::Relaxed).saturating_add(bytes);
        let billing_bytes = record_bytes + self.state.billing.bytes();
        let bytes_max = if billing_bytes <= self.percent_of_max(BILLING_PERCENT) / HEAP_COPIES {
            self.percent_of_max(GRANTS_PERCENT)
        } else {
            self.unreserved(KNOWN_PERCENT)
        };

        match kind {
            OperatorRecord::Grant => self.fits(more, bytes_max),
            OperatorRecord::Identity => {
                record_bytes <= self.percent_of_max(RECORDS_PERCENT) / HEAP_COPIES
                    && self.fits(more, bytes_max)
            }
            OperatorRecord::Override => {
                record_bytes
                    <= self.percent_of_max(RECORDS_PERCENT + OVERRIDES_PERCENT) / HEAP_COPIES
                    && self.fits(more, self.max)
            }
        }
    }

    /// Returns by how many bytes the overall budget lets the totals of known customers grow.
    pub fn free_for_totals(&self) -> u64 {
        self.percent_of_max(TOTALS_PERCENT).saturating_sub(self.used()) / HEAP_COPIES
    }

    pub(super) fn billing_reserve(&self) -> u64 {
        HEAP_COPIES * self.state.budget.billing_reserve.load(Ordering::Relaxed)
    }

    /// Returns whether every strict limit has memory for new totals, even if all of `more` goes to
    /// totals.
    pub(super) fn has_ample_totals(&self, more: MemoryDemand) -> bool {
        let bytes = self.state.totals().bytes() + self.added.heap + more.heap;
        bytes < self.state.budget.ample_totals_threshold.load(Ordering::Relaxed)
    }

    /// Returns whether a new counter is admitted because a known customer's bill depends on it.
    pub(super) fn admits_billed_counter(
        &self,
        counter: MemoryDemand,
        charge: &Charge,
        charges: &[Charge],
    ) -> bool {
        self.state.totals().series_of(charge.limit).is_some()
            && self.fits(counter, self.percent_of_max(TOTALS_PERCENT))
            && self.is_known(charge, charges)
    }

    /// Returns the memory for a new total, if a charge on a strict limit needs one (see
    /// [`crate::billing::totals_store`]). A customer with a total in the current window is admitted
    /// for the totals of the whole chain.
    ///
    /// # Errors
    ///
    /// Fails if there is no memory for the total.
    pub(super) fn admit_total(
        &self,
        command: Command,
        charge: &Charge,
        charges: &[Charge],
        now: Now,
    ) -> Result<MemoryDemand, Refusal> {
        let billing = &self.state.billing;
        if !billing.totals().is_strict(charge)
            || !may_be_billed(command, charge)
            || billing.has_current_total(charge, charges, now)
        {
            return Ok(MemoryDemand::default());
        }

        // Reports and adjustments concern requests that were already served, so they may use the
        // capacity for known customers.
        let was_served = matches!(
            command,
            Command::Amend { amend, .. } if amend == Amend::AddCost || amend.is_adjustment()
        );
        let is_known = || was_served || self.is_known(charge, charges);
        billing
            .admit_total(charge, &self.growth_budget(), self.added.heap, is_known)
            .map(MemoryDemand::from_heap)
    }

    /// Returns whether the customer has a recorded account, totals or a balance.
    fn is_known(&self, charge: &Charge, charges: &[Charge]) -> bool {
        self.is_for_account || self.state.billing.knows_customer(charge, charges)
    }
}

/// Returns whether a command, or the request that it allows, may add to the total of `charge`.
fn may_be_billed(command: Command, charge: &Charge) -> bool {
    let may_cost = match command {
        Command::Check { .. } => charge.cost > 0 || charge.on.is_charged_after_serving(),
        Command::Amend { amend: Amend::Set(_), .. } => false,
        _ => true,
    };
    may_cost && Window::resolved_for(charge).is_some()
}
