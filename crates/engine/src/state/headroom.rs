//! Admission control that keeps the state within its memory budget.
//!
//! [`State::apply`] cannot refuse a command for lack of memory, because replicas would diverge. So
//! a standalone node calls [`Headroom::admit`] before applying a command, and a leader before
//! proposing one. To *admit* a command means to find memory for it, not to allow its request. As
//! memory fills, new customers are refused first, so that known customers are still served:
//!
//! | usage up to | constant | what is admitted |
//! | --- | --- | --- |
//! | 70% | [`TIGHT_PERCENT`] | all commands, without individual admission |
//! | 80% | [`NEW_PERCENT`] | new counters, new Redis keys, totals of new customers |
//! | 90% | [`KNOWN_PERCENT`] | growth of counters and Redis values; idempotency keys |
//! | 92% | `SMALL_GROWTH_PERCENT` | counters with few permits; reservations on existing counters |
//! | 96% | `RESERVED_PERCENT` | counters and sessions within their reserves |
//! | 98% | | Redis keys within their reserve; small growth of Redis values |
//! | 100% | | totals, grants and operators' changes (`headroom/billing.rs`) |
//!
//! A *reserve* is memory that is set aside for one purpose. The top 8% holds reserves: 2% for
//! sessions and reservations, 2% for Redis keys, and 4% for limits ([`crate::state::reserves`]).
//! Unused limit reserves beyond that 4% lower the first four thresholds, as do the APIs' unused
//! reserves for usage totals.
//!
//! Bytes outside the counter table count twice, because a snapshot may cause them to be copied. The
//! table counts twice only on a replica, which keeps using it while loading the leader's snapshot.
//!
//! For example, a standalone node has a budget of 1,000 MB, a table of 500 MB and 100 MB of
//! sessions, so its usage is 500 + 2 * 100 = 700 MB. If limits have 90 MB of unused reserves, 40 MB
//! fit at the top and the other 50 MB lower the thresholds. New counters outside a reserve are then
//! refused above 800 - 50 = 750 MB.

mod billing;

use alloc::vec::Vec;
use core::array::from_fn;
use core::ops::AddAssign;

use crate::batch::Operands;
use crate::charge::{Amend, Charge, LimitId};
use crate::command::Command;
use crate::decision::{Refusal, Verdict};
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::kinds::CounterStorage;
use crate::metered::lock;
use crate::reservation::{Reservations, Step};
use crate::session::{PERMIT_BYTES, RequestId};
use crate::store::{Store, limit_for_small_growth_only};
use crate::sync::{AtomicU64, Ordering};
use crate::table::{DecisionClock, Footprint, Pinned, Table};
use crate::time::Now;

use super::State;
use super::reserves::{Reserve, Reserves};

pub use billing::{CustomerSize, OperatorRecord};

/// Bytes outside the table count once for themselves, and once for a snapshot's copy.
const HEAP_COPIES: u64 = 2;

/// A replica may hold its own table and one that it is loading from the leader's snapshot.
const REPLICA_TABLE_COPIES: u64 = 2;

/// Below this percentage of the budget, commands need not be admitted individually.
pub const TIGHT_PERCENT: u64 = 70;

/// Above this percentage of the budget, new keys are refused.
pub const NEW_PERCENT: u64 = 80;

/// Existing counters and Redis values may grow up to this percentage of the budget.
pub const KNOWN_PERCENT: u64 = 90;

/// Up to this percentage, a counter with few permits may add one, and known customers may make
/// reservations. Counters with thousands of permits therefore cannot starve either.
const SMALL_GROWTH_PERCENT: u64 = 92;

/// Counters and sessions may use their reserves up to this percentage, minus the billing reserve.
const RESERVED_PERCENT: u64 = SMALL_GROWTH_PERCENT + RESERVES_ONLY_PERCENT;

/// How far the free space in the pools may exceed `RESERVED_PERCENT`.
const LAST_BLOCKS_BYTES: u64 = 128 << 10;

/// A cap on the combined reserves of all limits.
const RESERVES_PERCENT: u64 = NEW_PERCENT / 2;

/// The part of the budget that only limit reserves can use. Unused reserves that fit here do not
/// lower the thresholds. The factor 2 counts both reserves of `STORE_RESERVE_PERCENT`.
const RESERVES_ONLY_PERCENT: u64 = 100 - SMALL_GROWTH_PERCENT - 2 * STORE_RESERVE_PERCENT;

/// The size of two reserves: one for sessions and reservations, and one for Redis keys.
const STORE_RESERVE_PERCENT: u64 = 2;

/// On a standalone node, the before-images for a snapshot in progress may use the budget divided by
/// this, in addition to the budget.
pub const SNAPSHOT_DIVISOR: u64 = 6;

/// Like [`SNAPSHOT_DIVISOR`], for a replica.
const REPLICA_SNAPSHOT_DIVISOR: u64 = 2;

/// The memory budget of the state in bytes, and the outside usage that counts against it.
///
/// Relaxed ordering is enough, because each value is read independently.
pub struct StateBudget {
    max: AtomicU64,
    /// The budget that this replica could have on its own, or 0 on a standalone node.
    replica_max: AtomicU64,
    /// For each of the table's pools, the largest allocation on any other replica.
    allocated_elsewhere: [AtomicU64; Footprint::POOLS],
    /// The size of identities and overrides.
    record_bytes: AtomicU64,
    reserves: Reserves,
    /// The unused part of the APIs' reserves for usage totals.
    unused_totals_reserves: AtomicU64,
    /// Bytes kept free for totals and grants, including `unused_totals_reserves`.
    billing_reserve: AtomicU64,
    /// While the totals are smaller than this, every strict limit has memory for new totals.
    ample_totals_threshold: AtomicU64,
}

impl StateBudget {
    /// Creates an unlimited budget.
    pub(super) fn new() -> Self {
        Self {
            max: AtomicU64::new(u64::MAX),
            replica_max: AtomicU64::new(0),
            allocated_elsewhere: Default::default(),
            record_bytes: AtomicU64::new(0),
            reserves: Reserves::default(),
            unused_totals_reserves: AtomicU64::new(0),
            billing_reserve: AtomicU64::new(0),
            ample_totals_threshold: AtomicU64::new(u64::MAX),
        }
    }

    pub fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    pub fn reserves(&self) -> &Reserves {
        &self.reserves
    }

    fn table_copies(&self) -> u64 {
        if self.replica_max().is_some() { REPLICA_TABLE_COPIES } else { 1 }
    }

    /// Marks this node as a replica, whose table counts twice. `own_max` is the budget that the
    /// replica could have on its own.
    pub fn set_replica_max(&self, own_max: u64) {
        self.replica_max.store(own_max, Ordering::Relaxed);
    }

    /// Returns the budget that this replica could have on its own, or `None` on a standalone node.
    pub fn replica_max(&self) -> Option<u64> {
        Some(self.replica_max.load(Ordering::Relaxed)).filter(|max| *max > 0)
    }

    /// Sets the size of identities and overrides, which count against the budget.
    pub fn set_record_bytes(&self, bytes: u64) {
        self.record_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns how many before-images of `table` a snapshot may hold at once.
    pub(super) fn before_images_max(&self, table: &Table) -> u64 {
        let divisor =
            if self.replica_max().is_some() { REPLICA_SNAPSHOT_DIVISOR } else { SNAPSHOT_DIVISOR };
        self.max() / divisor / table.before_image_bytes()
    }
}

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
    /// Whether the next command is for an account that an operator has recorded.
    pub is_for_account: bool,
}

/// The part of a command for which there is no memory.
#[derive(Clone, Copy)]
struct Shortfall {
    /// The limit whose counter does not fit, or `None` if the demand is outside the table.
    limit: Option<LimitId>,
    is_new_counter: bool,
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
        for (pool, bytes) in
            self.budget.allocated_elsewhere.iter().zip(allocated_elsewhere.to_words())
        {
            pool.store(bytes, Ordering::Relaxed);
        }
        self.rebalance_reserves();
    }

    /// Replaces the limits' reserves, which are honoured as far as the budget allows.
    pub fn set_reserves(&self, reserves: Vec<Reserve>) {
        self.budget.reserves.replace(reserves);
        self.rebalance_reserves();
    }

    fn rebalance_reserves(&self) {
        let budget = &self.budget;
        budget.reserves.allocate(budget.max() / 100 * RESERVES_PERCENT / budget.table_copies());
        budget.reserves.update_unused(&self.table());
        self.update_billing_reserve();
    }

    /// Recomputes the memory to keep free for totals and grants. Call this whenever the [retained
    /// limits](crate::billing::totals::RetainedLimit) change.
    pub fn update_billing_reserve(&self) {
        let budget = &self.budget;
        self.billing.compute_claim(budget.max(), |claim| {
            budget.unused_totals_reserves.store(claim.unused_reserves, Ordering::Relaxed);
            budget.billing_reserve.store(claim.bytes, Ordering::Relaxed);
            budget.ample_totals_threshold.store(claim.ample_totals, Ordering::Relaxed);
        });
    }

    /// Measures memory usage without locking, and updates [`Table::is_tight`].
    pub fn headroom(&self, table: &Table) -> Headroom<'_> {
        let StateBudget { allocated_elsewhere, record_bytes, .. } = &self.budget;
        let stores = self.sessions.bytes() + self.reservations.bytes() + self.store.bytes();
        let elsewhere = Footprint::from_words(from_fn(|pool| {
            allocated_elsewhere[pool].load(Ordering::Relaxed)
        }));

        let headroom = Headroom {
            state: self,
            max: self.budget.max(),
            table_copies: self.budget.table_copies(),
            added: MemoryDemand::default(),
            needed: MemoryDemand {
                pooled: table.needed(),
                heap: stores + self.billing.bytes() + record_bytes.load(Ordering::Relaxed),
            },
            allocated: table.allocated().max(elsewhere),
            from_reserves: Vec::new(),
            is_for_account: false,
        };

        table.set_tight(!headroom.is_ample_with(MemoryDemand::default()));
        headroom
    }
}

impl<'s> Headroom<'s> {
    pub fn state(&self) -> &'s State {
        self.state
    }

    /// Returns the bytes that count against the budget.
    pub fn used(&self) -> u64 {
        self.used_with(MemoryDemand::default())
    }

    /// Like [`Headroom::used`], but excludes free space in the pools, which only counters of the
    /// same kind can reuse.
    pub fn needed(&self) -> u64 {
        self.table_copies * self.needed.pooled.total() + HEAP_COPIES * self.needed.heap
    }

    pub fn percent_of_max(&self, percent: u64) -> u64 {
        self.max / 100 * percent
    }

    /// Returns `percent` of the budget, minus the memory withheld for reserves and billing.
    pub fn unreserved(&self, percent: u64) -> u64 {
        let unused = self.table_copies * self.state.budget.reserves.unused();
        let withheld = unused.saturating_sub(self.percent_of_max(RESERVES_ONLY_PERCENT));
        let for_totals =
            HEAP_COPIES * self.state.budget.unused_totals_reserves.load(Ordering::Relaxed);
        self.percent_of_max(percent)
            .saturating_sub(withheld.saturating_add(for_totals).max(self.billing_reserve()))
    }

    /// Returns the usage up to which counters and sessions may draw on their reserves.
    fn reserves_threshold(&self) -> u64 {
        self.percent_of_max(RESERVED_PERCENT).saturating_sub(self.billing_reserve())
    }

    /// Returns whether individual admission would still be unnecessary after adding `more`.
    pub fn is_ample_with(&self, more: MemoryDemand) -> bool {
        self.used_with(more) <= self.unreserved(TIGHT_PERCENT) && self.has_ample_totals(more)
    }

    /// Returns how far usage totals and idempotency keys may grow.
    pub fn growth_budget(&self) -> GrowthBudget {
        let used = self.used();
        let totals = if used < self.unreserved(NEW_PERCENT) {
            TotalsHeadroom::Any
        } else if used < self.unreserved(KNOWN_PERCENT) {
            TotalsHeadroom::Known
        } else if self.free_for_totals() > 0 {
            TotalsHeadroom::BillingOnly
        } else {
            TotalsHeadroom::None
        };
        GrowthBudget {
            totals,
            max_bytes: self.max,
            is_for_account: false,
            may_be_for_account: false,
        }
    }

    /// Accounts for memory that is about to be used.
    pub fn add(&mut self, more: MemoryDemand) {
        self.needed += more;
        self.added += more;
    }

    /// Returns the store's size limit for [`Command::Call`]. Under that limit the store accepts new
    /// keys for as long as the table does, and lets existing values grow for longer.
    pub fn store_bytes_max(&self) -> u64 {
        let store_bytes = self.state.store.bytes();
        let other_bytes = self.used().saturating_sub(HEAP_COPIES * store_bytes);
        let reserve = self.percent_of_max(STORE_RESERVE_PERCENT);
        let up_to = |percent| {
            self.unreserved(percent).saturating_sub(other_bytes).max(reserve) / HEAP_COPIES
        };

        let for_new_keys = Store::size_within(up_to(NEW_PERCENT).max(store_bytes));
        // The store accepts new keys up to seven eighths of its size limit.
        let bytes_max = (for_new_keys / 7 * 8).min(Store::size_within(up_to(KNOWN_PERCENT)));

        // Other data can grow after the store has filled, and push that limit far below the store's
        // size. Existing counters then draw on the reserve for Redis keys to gain a digit.
        let unused_reserves = self.table_copies * self.state.budget.reserves.unused();
        if self.used().saturating_add(unused_reserves) < self.reserves_threshold() + reserve {
            bytes_max.max(limit_for_small_growth_only(self.state.store.limited_bytes()))
        } else {
            bytes_max
        }
    }

    /// Admits a command, and returns the memory that it may add. The caller must not hold any of
    /// the state's locks.
    ///
    /// # Errors
    ///
    /// Fails if there is no memory for the command. Its demand is then not counted, but any
    /// counters that it drew from a reserve count against that reserve until this `Headroom` is
    /// dropped.
    pub fn admit(
        &mut self,
        command: Command,
        Operands { charges, step, .. }: Operands<'_>,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<MemoryDemand, Refusal> {
        // The units added to each counter, or `None` for the cost of each charge.
        let units = match (command, step) {
            (
                Command::Check { .. }
                | Command::Amend { amend: Amend::AddCost | Amend::Late(_), .. },
                _,
            ) => None,
            (Command::Amend { amend: Amend::Add(units) | Amend::Set(units), .. }, _) => Some(units),
            (_, Some(Step::Reserve { amounts, .. })) => {
                Some(amounts.iter().map(|meter| meter.amount).fold(1, u64::max))
            }
            _ => return Ok(MemoryDemand::default()),
        };
        let heap = MemoryDemand::from_heap(self.heap_bytes(command, charges, step));

        let mut demand = heap;
        let mut has_new_counter = false;
        let mut shortfall: Option<Shortfall> = None;
        let plain = self.state.plain_charges(charges, pinned, now);
        for (index, charge) in pinned.charges_needing_capacity(&plain, now) {
            demand += self.admit_total(command, &charges[index], charges, now)?;
            let table_growth = pinned.growth_for(charge, units.unwrap_or(charge.cost), now);
            let is_new_counter = table_growth.is_new_counter;
            let counter = MemoryDemand { pooled: table_growth.bytes, heap: 0 };
            let fits_unreserved = if is_new_counter {
                self.admits_billed_counter(counter, &charges[index], charges)
                    || self.admits_counter(counter, pinned.table())
            } else {
                self.admits_growth(counter, charge, pinned, now)
            };
            let fits = fits_unreserved || self.try_use_reserve(counter, charge, pinned.table());
            if !fits && shortfall.is_none_or(|earlier| !earlier.is_new_counter) {
                shortfall = Some(Shortfall { limit: Some(charge.limit), is_new_counter });
            }

            demand += counter;
            has_new_counter |= is_new_counter;
        }

        // This threshold applies only to bytes outside the table. A command that creates a counter
        // gets the lower threshold, which leaves memory for existing keys.
        let percent = if has_new_counter { KNOWN_PERCENT } else { SMALL_GROWTH_PERCENT };
        if shortfall.is_none() && !self.admits_heap(heap, percent) {
            shortfall = Some(Shortfall { limit: None, is_new_counter: false });
        }
        let Some(Shortfall { limit, is_new_counter }) = shortfall else {
            self.add(demand);
            return Ok(demand);
        };

        // After a refusal, a request may be served even though it is over a limit. A denial needs
        // no memory, so admit a command that will be denied. A check with a new key is exempt,
        // because it is retried without the limit that is full.
        let is_reservation = step.is_some();
        let denial_charges_nothing = || !charges.iter().any(Charge::counts_denials);
        let prefers_denial = !is_new_counter || (is_reservation && denial_charges_nothing());
        if prefers_denial && self.is_denied(command, charges, step, pinned, now) {
            return Ok(MemoryDemand::default());
        }
        // A `keys_max` of 0 means that memory ran out, rather than that a key cap was reached.
        Err(Refusal::TableFull { limit, keys_max: 0 })
    }

    /// Returns the bytes that a command adds outside the table, for a reservation or for a permit
    /// that its session stores.
    #[inline]
    fn heap_bytes(&self, command: Command, charges: &[Charge], step: Option<&Step>) -> u64 {
        let gets_permit = |charge: &Charge| charge.quota.storage() == CounterStorage::Permits;
        match (command, step) {
            (Command::Check { id: Some(id @ RequestId::Numbered { .. }), .. }, _)
                if charges.iter().any(gets_permit)
                    && self.state.sessions.lock(id).grows_by_permit() =>
            {
                PERMIT_BYTES
            }
            (Command::Reservation { .. }, Some(Step::Reserve { amounts, .. })) => {
                Reservations::bytes_of_new(amounts.len(), charges.len())
            }
            _ => 0,
        }
    }

    /// Returns whether sessions and reservations may grow by `more`. They may grow up to `percent`
    /// of the budget, and further while they are within their reserve.
    #[inline]
    fn admits_heap(&self, more: MemoryDemand, percent: u64) -> bool {
        let stores = self.state.sessions.bytes() + self.state.reservations.bytes();
        let is_within_reserve = HEAP_COPIES * stores < self.percent_of_max(STORE_RESERVE_PERCENT);
        let bytes_max =
            if is_within_reserve { self.reserves_threshold() } else { self.unreserved(percent) };
        self.fits(more, bytes_max)
    }

    fn used_with(&self, more: MemoryDemand) -> u64 {
        self.usage_for(self.needed.pooled + more.pooled, self.needed.heap + more.heap)
    }

    /// Returns what this demand counts against the budget, including copies and free pool space.
    fn usage_for(&self, pooled: Footprint, heap: u64) -> u64 {
        let copies = (self.table_copies - 1) * pooled.total() + HEAP_COPIES * heap;
        pooled.max(self.allocated).total().saturating_add(copies)
    }

    /// Returns whether `more` stays within `bytes_max`, or only reuses free pool space.
    fn fits(&self, more: MemoryDemand, bytes_max: u64) -> bool {
        let used = self.used_with(more);
        used <= bytes_max || used == self.used()
    }

    /// Returns whether a new counter fits without drawing on a reserve.
    fn admits_counter(&self, counter: MemoryDemand, table: &Table) -> bool {
        self.state.budget.reserves.update_unused(table);
        self.fits(counter, self.unreserved(NEW_PERCENT))
    }

    /// Returns whether an existing counter may grow by `more` without drawing on a reserve.
    fn admits_growth(
        &self,
        more: MemoryDemand,
        charge: &Charge,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> bool {
        if self.fits(more, self.unreserved(KNOWN_PERCENT)) {
            return true;
        }
        self.fits(more, self.unreserved(SMALL_GROWTH_PERCENT))
            && pinned.has_precharged_permit_left(charge, now)
    }

    /// Returns whether counters of this size stay within [`Self::reserves_threshold`]. The rest of
    /// a pool's last block may exceed the threshold, because it is allocated whether it is used or
    /// not.
    fn fits_reserves(&self, pooled: Footprint) -> bool {
        let needed = self.table_copies * pooled.total() + HEAP_COPIES * self.needed.heap;
        let with_blocks = self.reserves_threshold().saturating_add(LAST_BLOCKS_BYTES);
        let used_max = with_blocks.min(self.max.saturating_sub(self.billing_reserve()));
        needed <= self.reserves_threshold() && self.usage_for(pooled, self.needed.heap) <= used_max
    }

    /// Draws one counter from the reserve of the charge's limit. Returns false if it does not fit.
    fn try_use_reserve(&mut self, more: MemoryDemand, charge: &Charge, table: &Table) -> bool {
        let Charge { limit, quota, .. } = *charge;
        let index = self.from_reserves.iter().position(|(other, _)| *other == limit);
        let keys = table.keys_of(limit) + index.map_or(0, |index| self.from_reserves[index].1) + 1;

        // Unlike `self.needed`, `needed_now` excludes the memory that is counted in advance for
        // future permits. That estimate jumps when a larger concurrency limit issues its first
        // permit, even though existing counters cannot hold that many permits.
        let pooled = table.needed_now() + self.added.pooled + more.pooled;
        let fits = self.fits_reserves(pooled)
            && keys * Footprint::key_bytes(quota.kind(), quota.limit())
                <= self.state.budget.reserves.bytes_of(limit);
        if !fits {
            return false;
        }

        match index {
            Some(index) => self.from_reserves[index].1 += 1,
            None => self.from_reserves.push((limit, 1)),
        }
        true
    }

    /// Returns whether the table denies a check, or the smallest amount that a reservation accepts.
    fn is_denied(
        &self,
        command: Command,
        charges: &[Charge],
        step: Option<&Step>,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> bool {
        let mut smallest_step = step.cloned();
        if let Some(Step::Reserve { amounts, .. }) = &mut smallest_step {
            for meter in amounts.iter_mut() {
                meter.amount = meter.at_least.min(meter.amount);
            }
        }
        let requested_charges = smallest_step
            .map(|step| lock(&self.state.reservations).max_charges(&step, charges, pinned, now));

        let charges =
            &self.state.plain_charges(requested_charges.as_deref().unwrap_or(charges), pinned, now);
        let peeked = pinned.peek(charges, &mut DecisionClock::at(now), &mut Vec::new());
        !matches!(command, Command::Amend { .. })
            && peeked.is_ok_and(|decision| decision.verdict == Verdict::Deny)
    }
}

#[cfg(test)]
mod tests;
