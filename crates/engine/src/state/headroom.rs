//! Admission control that keeps the state within its memory budget.
//!
//! [`State::apply`] cannot refuse a command for lack of memory, because replicas would diverge. So
//! a standalone node admits a command before applying it, and a leader before proposing it. To
//! *admit* a command means to find memory for it, not to allow its request.
//!
//! Every demand for memory belongs to a [`DemandClass`], which is admitted until the state's usage
//! reaches the class's [ceiling](Headroom::ceiling). New customers have the lowest ceiling, so that
//! a flood of made-up keys leaves memory for known customers, bills and operators.
//!
//! | demand | admitted by |
//! | --- | --- |
//! | a command | [`Headroom::admit`], which classifies each part of the command |
//! | an operator's records | [`Headroom::admits`] |
//! | Redis keys | the store, under the size limit from [`Headroom::store_bytes_max`] |
//! | usage totals and idempotency keys | apply, under [`Headroom::growth_budget`] |
//!
//! Bytes outside the counter table count twice, because a snapshot may cause them to be copied. The
//! table counts twice only on a replica, which keeps using it while loading the leader's snapshot.
//!
//! For example, a standalone node has a budget of 1,000 MB, a table of 500 MB and 100 MB of
//! sessions, so its usage is 500 + 2 * 100 = 700 MB. If limits have 90 MB of unused reserves, 40 MB
//! fit above the ceiling for small growth, and the other 50 MB lower the ceilings. New counters
//! outside a reserve are then refused above 800 - 50 = 750 MB.

mod budget;
mod commands;
mod reserves;

use alloc::vec::Vec;
use core::num::NonZeroU64;
use core::ops::AddAssign;

use crate::charge::LimitId;
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::store::{Store, limit_for_new_keys, limit_for_small_growth_only};
use crate::table::{Footprint, Table};

use super::State;

pub use budget::{CustomerSize, SNAPSHOT_DIVISOR, StateBudget};
pub use reserves::{Reserve, Reserves};

/// A kind of demand for memory, in the order in which a filling state refuses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemandClass {
    /// Commands that pass without individual admission.
    Unchecked,
    /// New counters, new Redis keys, and totals of unknown customers.
    NewKey,
    /// Growth of counters and Redis values, idempotency keys, and the reservation or permit of a
    /// command that creates a counter.
    Growth,
    /// A permit for a counter that has few, and reservations on existing counters. Counters with
    /// thousands of permits cannot starve either.
    SmallGrowth,
    /// Counters within their limit's [`Reserve`].
    LimitReserve,
    /// Sessions and reservations within their reserve.
    SessionReserve,
    /// A few more bytes for a Redis value, such as a counter's next digit.
    RedisReserve,
    /// Totals of known customers, and their counters on limits that retain totals.
    Billed,
    /// An identity or an account.
    Identity,
    /// A grant of credits, or its revocation.
    Grant,
    /// An override, which may be what stops a flood.
    Override,
}

/// The memory that a class must leave free below its percentage of the budget.
#[derive(Clone, Copy)]
enum Withheld {
    /// The unused reserves of limits and of APIs' totals, or the billing reserve if that is larger.
    AllReserves,
    /// Enough for the totals to double, and for one more grant on each balance.
    BillingReserve,
    Nothing,
}

impl DemandClass {
    /// The table of ceilings: a percentage of the budget, and what is withheld from it.
    #[inline]
    const fn ceiling(self) -> (u64, Withheld) {
        match self {
            Self::Unchecked => (70, Withheld::AllReserves),
            Self::NewKey => (80, Withheld::AllReserves),
            Self::Growth => (90, Withheld::AllReserves),
            Self::SmallGrowth => (92, Withheld::AllReserves),
            Self::LimitReserve | Self::SessionReserve => (96, Withheld::BillingReserve),
            Self::RedisReserve => (98, Withheld::BillingReserve),
            Self::Billed => (98, Withheld::Nothing),
            Self::Identity | Self::Grant => (99, Withheld::Nothing),
            Self::Override => (100, Withheld::Nothing),
        }
    }

    /// Returns the class's ceiling as a percentage of the budget, while nothing is withheld.
    pub const fn percent(self) -> u64 {
        self.ceiling().0
    }
}

// The classes' own caps, as percentages of the budget.

/// The reserve for sessions and reservations.
const SESSION_RESERVE_PERCENT: u64 = 2;

/// The reserve for Redis keys, which the store may fill however full the state is.
const REDIS_RESERVE_PERCENT: u64 = 2;

/// New identities stop once all records use this much, which leaves memory for their counters.
const IDENTITIES_PERCENT: u64 = 50;

/// Like [`IDENTITIES_PERCENT`], for overrides.
const OVERRIDES_PERCENT: u64 = 51;

/// Once records, credits and totals use this much, they are themselves the reason that memory is
/// full. Identities and grants then count as [`DemandClass::Growth`].
const BILLING_PERCENT: u64 = 70;

/// Bytes outside the table count once for themselves, and once for a snapshot's copy.
const HEAP_COPIES: u64 = 2;

/// Bytes that are in use or about to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryDemand {
    /// Bytes in the table's pools.
    pub pooled: Footprint,
    /// Bytes outside the table.
    pub heap: u64,
}

impl MemoryDemand {
    pub fn from_heap(heap: u64) -> Self {
        Self { heap, ..Self::default() }
    }
}

impl AddAssign for MemoryDemand {
    fn add_assign(&mut self, other: Self) {
        self.pooled = self.pooled + other.pooled;
        self.heap += other.heap;
    }
}

/// The state's memory usage at one moment, plus the demand that was admitted since.
pub struct Headroom<'s> {
    state: &'s State,
    max: u64,
    table_copies: u64,
    /// The state's usage, including `added`.
    needed: MemoryDemand,
    /// Demand that was admitted but is not in the state yet.
    added: MemoryDemand,
    /// The pools' allocations, including free space, on whichever node has allocated the most.
    allocated: Footprint,
    /// The number of counters admitted from each limit's reserve.
    from_reserves: Vec<(LimitId, u64)>,
}

impl State {
    /// Measures memory usage, without locking.
    pub fn headroom(&self, table: &Table) -> Headroom<'_> {
        let stores = self.sessions.bytes() + self.reservations.bytes() + self.store.bytes();
        let heap = stores + self.billing.bytes() + self.budget.record_bytes();
        Headroom {
            state: self,
            max: self.budget.max(),
            table_copies: self.budget.table_copies(),
            needed: MemoryDemand { pooled: table.needed(), heap },
            added: MemoryDemand::default(),
            allocated: table.allocated().max(self.budget.allocated_elsewhere()),
            from_reserves: Vec::new(),
        }
    }

    /// Updates [`Table::is_tight`] from a new measurement, and returns the measurement. Call this
    /// instead of [`State::headroom`] before adding to the state.
    pub fn refresh_headroom(&self, table: &Table) -> Headroom<'_> {
        let headroom = self.headroom(table);
        table.set_tight(!headroom.is_ample_with(MemoryDemand::default()));
        headroom
    }
}

impl<'s> Headroom<'s> {
    pub fn state(&self) -> &'s State {
        self.state
    }

    /// Returns the usage up to which `class` is admitted.
    #[inline]
    pub fn ceiling(&self, class: DemandClass) -> u64 {
        let budget = &self.state.budget;
        let (percent, withheld) = class.ceiling();
        let withheld = match withheld {
            Withheld::AllReserves => {
                // No other class can take the memory between these two ceilings from the limits.
                let gap = DemandClass::LimitReserve.percent() - DemandClass::SmallGrowth.percent();
                let for_limits =
                    budget.unused_for_limits().saturating_sub(self.percent_of_max(gap));
                for_limits.saturating_add(budget.unused_for_totals()).max(budget.billing_reserve())
            }
            Withheld::BillingReserve => budget.billing_reserve(),
            Withheld::Nothing => 0,
        };
        self.percent_of_max(percent).saturating_sub(withheld)
    }

    /// Returns whether `class` is within its own cap, and `more` either stays within the class's
    /// ceiling or only reuses free space in the pools.
    pub fn admits(&self, class: DemandClass, more: MemoryDemand) -> bool {
        let State { budget, sessions, reservations, billing, .. } = self.state;
        let cap = |percent| self.percent_of_max(percent) / HEAP_COPIES;
        let records = budget.record_bytes().saturating_add(more.heap);
        let ceiling = match class {
            DemandClass::SessionReserve
                if sessions.bytes() + reservations.bytes() >= cap(SESSION_RESERVE_PERCENT) =>
            {
                return false;
            }
            DemandClass::Identity if records > cap(IDENTITIES_PERCENT) => return false,
            DemandClass::Override if records > cap(OVERRIDES_PERCENT) => return false,
            DemandClass::Identity | DemandClass::Grant
                if records + billing.bytes() > cap(BILLING_PERCENT) =>
            {
                self.ceiling(DemandClass::Growth)
            }
            _ => self.ceiling(class),
        };
        let used = self.used_with(more);
        used <= ceiling || used == self.used()
    }

    /// Returns by how much the usage may rise before it reaches the ceiling of `class`.
    pub fn available(&self, class: DemandClass) -> u64 {
        self.ceiling(class).saturating_sub(self.used())
    }

    /// Returns whether commands need no individual admission, even after adding `more`. That
    /// requires every strict limit to have memory for new totals, if all of `more` goes to totals.
    pub fn is_ample_with(&self, more: MemoryDemand) -> bool {
        let totals = self.state.totals().bytes() + self.added.heap + more.heap;
        self.used_with(more) <= self.ceiling(DemandClass::Unchecked)
            && totals < self.state.budget.ample_totals()
    }

    /// Returns how far usage totals and idempotency keys may grow.
    pub fn growth_budget(&self) -> GrowthBudget {
        let totals = if self.available(DemandClass::NewKey) > 0 {
            TotalsHeadroom::Any
        } else if self.available(DemandClass::Growth) > 0 {
            TotalsHeadroom::Known
        } else if self.free_for_totals() > 0 {
            TotalsHeadroom::BillingOnly
        } else {
            TotalsHeadroom::None
        };
        GrowthBudget { totals, max_bytes: NonZeroU64::new(self.max), ..GrowthBudget::default() }
    }

    /// Returns by how many bytes the totals of known customers may grow.
    pub fn free_for_totals(&self) -> u64 {
        self.available(DemandClass::Billed) / HEAP_COPIES
    }

    /// Converts the ceilings into the one size limit that a
    /// [`Command::Call`](crate::command::Command::Call) carries for the store.
    pub fn store_bytes_max(&self) -> u64 {
        let store = &self.state.store;
        let store_bytes = store.bytes();
        let other_bytes = self.used().saturating_sub(HEAP_COPIES * store_bytes);
        let reserve = self.percent_of_max(REDIS_RESERVE_PERCENT);
        let bytes_for =
            |class| self.ceiling(class).saturating_sub(other_bytes).max(reserve) / HEAP_COPIES;

        let for_new_keys = Store::size_within(bytes_for(DemandClass::NewKey).max(store_bytes));
        let for_growth = Store::size_within(bytes_for(DemandClass::Growth));
        let bytes_max = limit_for_new_keys(for_new_keys).min(for_growth);

        // Other data can grow after the store has filled, and push that limit far below the store's
        // size. Small growth continues then, but must not take the limits' reserves.
        if self.available(DemandClass::RedisReserve) > self.state.budget.unused_for_limits() {
            bytes_max.max(limit_for_small_growth_only(store.limited_bytes()))
        } else {
            bytes_max
        }
    }

    /// Accounts for memory that is about to be used.
    pub fn add(&mut self, more: MemoryDemand) {
        self.needed += more;
        self.added += more;
    }

    /// Returns the bytes that count against the budget.
    pub fn used(&self) -> u64 {
        self.usage_for(self.needed)
    }

    /// Like [`Headroom::used`], but excludes free space in the pools, which only counters of the
    /// same kind can reuse.
    pub fn needed(&self) -> u64 {
        self.table_copies * self.needed.pooled.total() + HEAP_COPIES * self.needed.heap
    }

    /// Returns a part of the budget, rounded down, or the whole budget.
    pub fn percent_of_max(&self, percent: u64) -> u64 {
        if percent == 100 { self.max } else { self.max / 100 * percent }
    }

    fn used_with(&self, mut more: MemoryDemand) -> u64 {
        more += self.needed;
        self.usage_for(more)
    }

    /// Returns what a state of this size counts, including copies and free space in the pools.
    fn usage_for(&self, MemoryDemand { pooled, heap }: MemoryDemand) -> u64 {
        let copies = (self.table_copies - 1) * pooled.total() + HEAP_COPIES * heap;
        pooled.max(self.allocated).total().saturating_add(copies)
    }
}

#[cfg(test)]
mod tests;
