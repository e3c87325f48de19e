//! Keeps memory free for *money*: [totals](crate::billing::totals),
//! [grants](crate::billing::credits::Grant) and operators' changes. They are refused last.
//!
//! Callers can *flood* the memory with counters, request ids and Redis keys, by making up keys. All
//! of those stop early enough to leave the *claim* free: enough memory for the totals to double,
//! and for one more grant on each balance.
//!
//! | use up to | there is memory for |
//! | --- | --- |
//! | 98 % | the totals of known customers, and their counters on kept limits |
//! | 99 % | grants and identities |
//! | 100 % | overrides, one of which may stop the flood |

use crate::billing::totals::Window;
use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::decision::Refusal;
use crate::sync::Ordering;
use crate::time::Now;

use super::{HEAP_COPIES, Headroom, KNOWN_PERCENT, MemoryDemand, REPLICA_TABLE_COPIES};

const TOTALS_PERCENT: u64 = 98;
const GRANTS_PERCENT: u64 = 99;

/// The percentage that identities and overrides may take. Their customers need counters too.
const RECORDS_PERCENT: u64 = 50;

/// The percentage that overrides may take beyond [`RECORDS_PERCENT`].
const OVERRIDES_PERCENT: u64 = 1;

/// Grants and identities come before reserves while they take at most this percentage together with
/// the totals. Beyond that, they are themselves the reason why the memory is full.
const BILLING_PERCENT: u64 = 70;

/// If all customers together need at most this percentage, each gets its counters and totals. New
/// keys stop at 80 %, of which the reserves of limits may keep back 36 %, and those of totals 12.5
/// %.
const GUARANTEED_PERCENT: u64 = 30;

/// What an operator adds to the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorRecord {
    /// An identity or an account.
    Identity,
    /// A grant of credits, or its revocation.
    Grant,
    /// An override.
    Override,
}

/// The bytes that one customer takes, without copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CustomerSize {
    /// Its counters.
    pub counters: u64,
    /// Its totals, balances and identities.
    pub heap: u64,
}

impl CustomerSize {
    /// A maximum of the state that is enough for so many customers, also on a replica.
    pub fn state_bytes(self, customers: u32) -> u64 {
        let each = REPLICA_TABLE_COPIES * self.counters + HEAP_COPIES * self.heap;
        (each * 100).div_ceil(GUARANTEED_PERCENT).saturating_mul(customers.into())
    }
}

impl Headroom<'_> {
    /// Whether operators may add records of one kind that take `bytes`.
    pub fn admits_records(&self, kind: OperatorRecord, bytes: u64) -> bool {
        let more = MemoryDemand::from_heap(bytes);
        let record_bytes =
            self.state.budget.record_bytes.load(Ordering::Relaxed).saturating_add(bytes);
        let money = record_bytes + self.state.billing.bytes();
        let bytes_max = if money <= self.percent_of_max(BILLING_PERCENT) / HEAP_COPIES {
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

    /// By how many bytes the memory as a whole lets the totals of known customers grow.
    pub fn free_for_totals(&self) -> u64 {
        self.percent_of_max(TOTALS_PERCENT).saturating_sub(self.used()) / HEAP_COPIES
    }

    /// What floods must leave free.
    pub(super) fn billing_reserve(&self) -> u64 {
        HEAP_COPIES * self.state.budget.billing_reserve.load(Ordering::Relaxed)
    }

    /// Whether every strict limit has memory for new totals, even if all of `more` is totals.
    pub(super) fn has_ample_totals(&self, more: MemoryDemand) -> bool {
        let bytes = self.state.billing.totals_bytes() + self.added.heap + more.heap;
        bytes < self.state.budget.ample_totals_threshold.load(Ordering::Relaxed)
    }

    /// Whether a new counter fits because a known customer's bill depends on it.
    pub(super) fn admits_billed_counter(
        &self,
        counter: MemoryDemand,
        charge: &Charge,
        charges: &[Charge],
    ) -> bool {
        self.state.billing.keeps_totals(charge.limit)
            && self.fits(counter, self.percent_of_max(TOTALS_PERCENT))
            && self.is_known(charge, charges)
    }

    /// What a new total takes, if a charge needs one on a strict limit
    /// (`billing/totals_store/mod.rs`). A customer who has a total in this window gets those of the
    /// whole chain.
    ///
    /// # Errors
    /// There is no memory for it.
    pub(super) fn admit_total(
        &self,
        command: Command,
        charge: &Charge,
        charges: &[Charge],
        now: Now,
    ) -> Result<MemoryDemand, Refusal> {
        let billing = &self.state.billing;
        if !billing.is_strict(charge)
            || !may_be_billed(command, charge)
            || billing.has_current_total(charge, charges, now)
        {
            return Ok(MemoryDemand::default());
        }

        // A report or an adjustment is for a request that was already served, so it may use the
        // capacity that is reserved for known customers.
        let was_served = matches!(
            command,
            Command::Amend { amend, .. } if amend == Amend::AddCost || amend.is_adjustment()
        );
        let is_known = || was_served || self.is_known(charge, charges);
        billing
            .admit_total(charge, &self.growth_budget(), self.added.heap, is_known)
            .map(MemoryDemand::from_heap)
    }

    /// Whether the customer of a charge has a recorded account, totals or a balance.
    fn is_known(&self, charge: &Charge, charges: &[Charge]) -> bool {
        self.is_for_account || self.state.billing.knows_customer(charge, charges)
    }
}

/// Whether a command, or the request that it lets pass, may add to the total of a charge.
fn may_be_billed(command: Command, charge: &Charge) -> bool {
    let may_cost = match command {
        Command::Check { .. } => charge.cost > 0 || charge.on.is_charged_after_serving(),
        Command::Amend { amend: Amend::Set(_), .. } => false,
        _ => true,
    };
    may_cost && Window::resolved_for(charge).is_some()
}
