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

use crate::allowance::{Allowance, TotalsHeadroom};
use crate::billing::credits::Balance;
use crate::billing::totals::{ApiMemory, Customer, Window, seconds_of};
use crate::chain::are_linked;
use crate::charge::{Amend, Charge};
use crate::command::Command;
use crate::decision::Refusal;
use crate::state::State;
use crate::sync::Ordering;
use crate::time::Now;

use super::{Demand, HEAP_COPIES, Headroom, KNOWN_PERCENT, REPLICA_TABLE_COPIES};

const TOTALS_PERCENT: u64 = 98;
const GRANTS_PERCENT: u64 = 99;

/// The percentage that identities and overrides may take. Their customers need counters too.
const RECORDS_PERCENT: u64 = 50;

/// The percentage that overrides may take beyond [`RECORDS_PERCENT`].
const OVERRIDES_PERCENT: u64 = 1;

/// Grants and identities come before reserves while they take at most this percentage together with
/// the totals. Beyond that, they are themselves the reason why the memory is full.
const MONEY_PERCENT: u64 = 70;

/// The largest percentage that is kept free for grants.
const GRANTS_CLAIM_PERCENT: u64 = 10;

/// If all customers together need at most this percentage, each gets its counters and totals. New
/// keys stop at 80 %, of which the reserves of limits may keep back 36 %, and those of totals 12.5
/// %.
const SURE_PERCENT: u64 = 30;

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
        (each * 100).div_ceil(SURE_PERCENT).saturating_mul(customers.into())
    }
}

impl State {
    /// Counts what must stay free for money. Call it when the
    /// [kept limits](crate::billing::totals::KeptLimit) have changed.
    pub fn settle_claim(&self) {
        let budget = &self.budget;
        let allowance = Allowance { max: budget.max(), ..Allowance::default() };
        let head = self.totals.lock_head();
        let apis = head.memory_by_api(&allowance);
        let unused = apis.values().map(|memory| memory.reserve.saturating_sub(memory.used)).sum();
        budget.unused_totals_reserves.store(unused, Ordering::Relaxed);

        let balances_max = self.credits.bytes() / (Balance::BYTES + Balance::GRANT_BYTES);
        let for_grants =
            (balances_max * Balance::GRANT_BYTES).min(allowance.part(GRANTS_CLAIM_PERCENT));
        // Each API's capacity includes the memory that none has taken yet.
        let free = ApiMemory::of_all(&allowance).saturating_sub(self.totals.bytes()).max(unused);
        let for_totals = apis.values().map(ApiMemory::claim).sum::<u64>().min(free);
        budget.claim.store(for_totals + for_grants, Ordering::Relaxed);

        let mut ample = u64::MAX;
        if !apis.is_empty() {
            let strict = self.totals.strict_series().filter_map(|id| head.series.get(&id));
            for memory in strict.filter_map(|series| apis.get(&*series.api)) {
                let left = memory.for_strangers(TotalsHeadroom::Any).saturating_sub(memory.used);
                // The other half is for commands that pass between two looks at the memory.
                ample = ample.min(self.totals.bytes() + left / 2);
            }
        }
        budget.ample_totals.store(ample, Ordering::Relaxed);
    }
}

impl Headroom<'_> {
    /// Whether operators may add records of one kind that take `bytes`.
    pub fn takes_records(&self, kind: OperatorRecord, bytes: u64) -> bool {
        let more = Demand::of_heap(bytes);
        let records = self.state.budget.records.load(Ordering::Relaxed).saturating_add(bytes);
        let money = records + self.state.credits.bytes() + self.state.totals.bytes();
        let bytes_max = if money <= self.percent(MONEY_PERCENT) / HEAP_COPIES {
            self.percent(GRANTS_PERCENT)
        } else {
            self.unreserved(KNOWN_PERCENT)
        };

        match kind {
            OperatorRecord::Grant => self.fits(more, bytes_max),
            OperatorRecord::Identity => {
                records <= self.percent(RECORDS_PERCENT) / HEAP_COPIES && self.fits(more, bytes_max)
            }
            OperatorRecord::Override => {
                records <= self.percent(RECORDS_PERCENT + OVERRIDES_PERCENT) / HEAP_COPIES
                    && self.fits(more, self.max)
            }
        }
    }

    /// By how many bytes the memory as a whole lets the totals of known customers grow.
    pub fn free_for_totals(&self) -> u64 {
        self.percent(TOTALS_PERCENT).saturating_sub(self.used()) / HEAP_COPIES
    }

    /// What floods must leave free.
    pub(super) fn claim(&self) -> u64 {
        HEAP_COPIES * self.state.budget.claim.load(Ordering::Relaxed)
    }

    /// Whether every strict limit has memory for new totals, even if all of `more` is totals.
    pub(super) fn has_ample_totals(&self, more: Demand) -> bool {
        let bytes = self.state.totals.bytes() + self.added.heap + more.heap;
        bytes < self.state.budget.ample_totals.load(Ordering::Relaxed)
    }

    /// Whether a new counter fits because a known customer's bill depends on it.
    pub(super) fn takes_billed_counter(
        &self,
        counter: Demand,
        charge: &Charge,
        charges: &[Charge],
    ) -> bool {
        self.state.totals.series_of(charge.limit).is_some()
            && self.fits(counter, self.percent(TOTALS_PERCENT))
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
    ) -> Result<Demand, Refusal> {
        let totals = &self.state.totals;
        let second = seconds_of(now.calendar());
        if !totals.is_strict(charge)
            || !may_be_billed(command, charge)
            || chain_of(charge, charges).any(|link| totals.has_total_at(link, second))
        {
            return Ok(Demand::default());
        }

        let allowance = self.allowance();
        let Some(mut memory) = totals.memory_of(charge.limit, &allowance) else {
            return Ok(Demand::default());
        };
        // A report or an adjustment is for a request that was already served, so it may use the
        // capacity that is reserved for known customers.
        let was_served = matches!(
            command,
            Command::Amend { amend, .. } if amend == Amend::AddCost || amend.is_adjustment()
        );
        let needed = if was_served || self.is_known(charge, charges) {
            TotalsHeadroom::Known
        } else {
            // Commands that were admitted, and are not applied yet, may be those of strangers too.
            memory.used += self.added.heap;
            TotalsHeadroom::Any
        };
        if memory.left(allowance.totals) > needed {
            return Err(Refusal::TableFull { limit: Some(charge.limit), keys_max: 0 });
        }

        let first = Customer::bytes_with(1);
        Ok(Demand::of_heap(if totals.has_totals(charge.key) {
            Customer::growth_max(first)
        } else {
            first
        }))
    }

    /// Whether the customer of a charge has a recorded account, totals or a balance.
    fn is_known(&self, charge: &Charge, charges: &[Charge]) -> bool {
        self.is_for_account
            || chain_of(charge, charges).any(|link| {
                self.state.totals.has_totals(link.key)
                    || link.is_prepaid() && self.state.credits().balance(link.key).is_some()
            })
    }
}

/// A charge, and the other links of its chain.
fn chain_of<'c>(charge: &'c Charge, charges: &'c [Charge]) -> impl Iterator<Item = &'c Charge> {
    charges.iter().filter(move |other| other.key == charge.key || are_linked(other, charge))
}

/// Whether a command, or the request that it lets pass, may add to the total of a charge.
fn may_be_billed(command: Command, charge: &Charge) -> bool {
    let may_cost = match command {
        Command::Check { .. } => charge.cost > 0 || charge.on.is_afterwards(),
        Command::Amend { amend: Amend::Set(_), .. } => false,
        _ => true,
    };
    may_cost && Window::first(charge).is_some()
}
