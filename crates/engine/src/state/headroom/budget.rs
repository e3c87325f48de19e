//! The state's memory budget, and the parts of it that are kept free for limits and for billing.
//!
//! These values are slow to compute or come from outside the state, so they are set periodically,
//! and admission only reads them.

use alloc::vec::Vec;
use core::num::NonZeroU64;

use crate::billing::credits::Balance;
use crate::billing::totals::ApiMemory;
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::state::State;
use crate::sync::{AtomicBool, AtomicU64, Ordering};
use crate::table::{Footprint, Table};

use super::reserves::{Reserve, Reserves};
use super::{DemandClass, HEAP_COPIES};

/// A replica may hold its own table and one that it is loading from the leader's snapshot.
const REPLICA_TABLE_COPIES: u64 = 2;

/// On a standalone node, the before-images for a snapshot in progress may use the budget divided by
/// this, in addition to the budget.
pub const SNAPSHOT_DIVISOR: u64 = 6;

/// Like [`SNAPSHOT_DIVISOR`], for a replica.
const REPLICA_SNAPSHOT_DIVISOR: u64 = 2;

/// A cap on the combined reserves of all limits.
const LIMIT_RESERVES_PERCENT: u64 = DemandClass::NewKey.percent() / 2;

/// A cap on the memory that is kept free for future grants.
const GRANTS_RESERVE_PERCENT: u64 = 10;

/// Every customer gets its counters and totals if all customers together need at most this
/// percentage. New keys stop at 80%, minus up to 36% for limit reserves and 12.5% for totals
/// reserves.
const GUARANTEED_PERCENT: u64 = 30;

/// The memory budget of the state in bytes, and the outside usage that counts against it.
///
/// Relaxed ordering is enough, because each value is read independently.
#[derive(Default)]
pub struct StateBudget {
    max: AtomicU64,
    is_replica: AtomicBool,
    replica_max: AtomicU64,
    /// For each of the table's pools, the largest allocation on any other replica.
    allocated_elsewhere: [AtomicU64; Footprint::POOLS],
    record_bytes: AtomicU64,
    reserves: Reserves,
    unused_for_totals: AtomicU64,
    billing_reserve: AtomicU64,
    ample_totals: AtomicU64,
}

impl StateBudget {
    pub(in crate::state) fn unlimited() -> Self {
        let [max, replica_max, ample_totals] = [u64::MAX; 3].map(AtomicU64::new);
        Self { max, replica_max, ample_totals, ..Self::default() }
    }

    pub fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    pub fn reserves(&self) -> &Reserves {
        &self.reserves
    }

    /// Marks this node as a replica, whose table counts twice, and sets [`Self::replica_max`].
    pub fn set_replica_max(&self, own_max: u64) {
        self.is_replica.store(true, Ordering::Relaxed);
        self.replica_max.store(own_max, Ordering::Relaxed);
    }

    /// Returns the budget that this replica could have on its own, which is unlimited until set.
    pub fn replica_max(&self) -> u64 {
        self.replica_max.load(Ordering::Relaxed)
    }

    /// Sets the size of identities and overrides, which count against the budget.
    pub fn set_record_bytes(&self, bytes: u64) {
        self.record_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns how many before-images of `table` a snapshot may hold at once.
    pub(in crate::state) fn before_images_max(&self, table: &Table) -> u64 {
        let is_replica = self.is_replica.load(Ordering::Relaxed);
        let divisor = if is_replica { REPLICA_SNAPSHOT_DIVISOR } else { SNAPSHOT_DIVISOR };
        self.max() / divisor / table.before_image_bytes()
    }

    pub(super) fn table_copies(&self) -> u64 {
        if self.is_replica.load(Ordering::Relaxed) { REPLICA_TABLE_COPIES } else { 1 }
    }

    pub(super) fn allocated_elsewhere(&self) -> Footprint {
        let pools = self.allocated_elsewhere.each_ref();
        Footprint::from_words(pools.map(|bytes| bytes.load(Ordering::Relaxed)))
    }

    pub(super) fn record_bytes(&self) -> u64 {
        self.record_bytes.load(Ordering::Relaxed)
    }

    /// Returns the unused part of the limits' reserves, including copies.
    pub(super) fn unused_for_limits(&self) -> u64 {
        self.table_copies() * self.reserves.unused()
    }

    /// Returns the unused part of the APIs' reserves for totals, including copies.
    pub(super) fn unused_for_totals(&self) -> u64 {
        HEAP_COPIES * self.unused_for_totals.load(Ordering::Relaxed)
    }

    /// Returns the memory kept free for totals and grants, including [`Self::unused_for_totals`].
    pub(super) fn billing_reserve(&self) -> u64 {
        HEAP_COPIES * self.billing_reserve.load(Ordering::Relaxed)
    }

    /// Returns the size of all totals below which every strict limit has memory for new totals.
    pub(super) fn ample_totals(&self) -> u64 {
        self.ample_totals.load(Ordering::Relaxed)
    }
}

impl State {
    pub fn budget(&self) -> &StateBudget {
        &self.budget
    }

    /// Sets the budget in bytes, and the largest pool allocations on any other replica.
    ///
    /// Call this about once per second, because it also recomputes the unused reserves.
    pub fn set_memory_max(&self, max: u64, allocated_elsewhere: Footprint) {
        self.budget.max.store(max, Ordering::Relaxed);
        let pools = self.budget.allocated_elsewhere.iter().zip(allocated_elsewhere.to_words());
        pools.for_each(|(pool, bytes)| pool.store(bytes, Ordering::Relaxed));
        self.rebalance_reserves();
    }

    /// Replaces the limits' reserves, which are honoured as far as the budget allows.
    pub fn set_reserves(&self, reserves: Vec<Reserve>) {
        self.budget.reserves.replace(reserves);
        self.rebalance_reserves();
    }

    fn rebalance_reserves(&self) {
        let bytes = self.budget.max() / 100 * LIMIT_RESERVES_PERCENT / self.budget.table_copies();
        self.budget.reserves.allocate(bytes);
        self.budget.reserves.update_unused(&self.table());
        self.update_billing_reserve();
    }

    /// Recomputes the memory to keep free for totals and grants. Call this whenever the [retained
    /// limits](crate::billing::totals::RetainedLimit) change.
    pub fn update_billing_reserve(&self) {
        let (budget, totals) = (&self.budget, self.totals());
        let max_bytes = NonZeroU64::new(budget.max());
        let growth_budget = GrowthBudget { max_bytes, ..GrowthBudget::default() };
        // The head stays locked to the end, so that older results cannot overwrite newer ones.
        let head = totals.lock_head();
        let apis = head.memory_by_api(&growth_budget);
        let unused = apis.values().map(|memory| memory.reserve.saturating_sub(memory.used)).sum();

        let balances_max = self.billing.credit_bytes() / (Balance::BYTES + Balance::GRANT_BYTES);
        let for_grants = (balances_max * Balance::GRANT_BYTES)
            .min(growth_budget.percent_of_max(GRANTS_RESERVE_PERCENT));
        // Each API's capacity includes the same unclaimed memory, so the sum must be capped.
        let free = ApiMemory::total_capacity(&growth_budget).saturating_sub(totals.bytes());
        let for_totals = free.max(unused).min(apis.values().map(ApiMemory::billing_reserve).sum());

        let mut ample = u64::MAX;
        if !apis.is_empty() {
            for memory in
                totals.strict_series().filter_map(|id| apis.get(&*head.series.get(&id)?.api))
            {
                let threshold = memory.unknown_customer_threshold(TotalsHeadroom::Any);
                // The other half covers the commands that pass between two measurements.
                ample = ample.min(totals.bytes() + threshold.saturating_sub(memory.used) / 2);
            }
        }
        budget.unused_for_totals.store(unused, Ordering::Relaxed);
        budget.billing_reserve.store(for_totals + for_grants, Ordering::Relaxed);
        budget.ample_totals.store(ample, Ordering::Relaxed);
    }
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
