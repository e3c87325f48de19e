//! How much memory the state may take, and which commands still get some.
//!
//! [`State::apply`] never refuses for want of memory, because replicas must agree. Whoever decides
//! asks [`Headroom::admit`] first: a single node before it applies a command, a leader before it
//! proposes one. To *admit* here means to find memory for a command, not to allow its request. As
//! memory fills, new customers are refused first, so that known ones go on:
//!
//! | use up to | constant | there is memory for |
//! | --- | --- | --- |
//! | 70 % | [`TIGHT_PERCENT`] | commands without admitting them one by one |
//! | 80 % | [`NEW_PERCENT`] | new counters, new Redis keys, the totals of new customers |
//! | 90 % | [`KNOWN_PERCENT`] | growth of counters and Redis values; request ids |
//! | 92 % | `SMALL_GROWTH_PERCENT` | counters with few permits; reservations on existing counters |
//! | 96 % | `RESERVED_PERCENT` | counters and sessions within their reserves |
//! | 100 % | | totals, grants and operators' changes (`headroom/money.rs`) |
//!
//! A *reserve* is memory that is kept for one use. The top 8 % are for reserves: 2 % for sessions
//! with reservations, 2 % for Redis keys, and 4 % for the limits (`reserves.rs`). Unused reserves
//! of limits beyond those 4 % lower the first four thresholds. So do the APIs' unused reserves for
//! [totals].
//!
//! All bytes outside the table of counters count twice, because a snapshot may cause a copy. The
//! table counts twice only on a replica, where it stays in use while the leader's snapshot loads.
//!
//! For example, a single node has a maximum of 1,000 MB, a table of 500 MB and 100 MB of sessions.
//! It uses 500 + 2 * 100 = 700 MB. If the limits have 90 MB of unused reserves, 40 MB fit on top
//! and 50 MB are kept back. So new counters outside a reserve are refused above 800 - 50 = 750 MB.
//!
//! [totals]: crate::billing::totals::Total

mod billing;
mod legacy;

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
use crate::store::Store;
use crate::sync::{AtomicU64, Ordering};
use crate::table::{DecisionClock, Footprint, Pinned, Table};
use crate::time::Now;

use super::State;
use super::reserves::{Reserve, Reserves};

pub use billing::{CustomerSize, OperatorRecord};

/// How often a byte outside the table counts: once for itself, once for a snapshot's copy.
const HEAP_COPIES: u64 = 2;

/// How many tables a replica may have: its own, and one that it loads from the leader's snapshot.
const REPLICA_TABLE_COPIES: u64 = 2;

/// Below this part of the maximum, commands need not be admitted one by one.
pub const TIGHT_PERCENT: u64 = 70;

/// From this percentage of the maximum on, new keys are refused.
pub const NEW_PERCENT: u64 = 80;

/// Up to this percentage, existing counters and Redis values may grow.
pub const KNOWN_PERCENT: u64 = 90;

/// Up to this percentage, a counter with few permits gets another, and known customers get
/// reservations. So counters that take thousands of permits leave them some headroom.
const SMALL_GROWTH_PERCENT: u64 = 92;

/// Up to this percentage, less the claim of money, counters and sessions get their reserves.
const RESERVED_PERCENT: u64 = SMALL_GROWTH_PERCENT + RESERVES_ONLY_PERCENT;

/// By how much the free pieces of pools may exceed that percentage.
const LAST_BLOCKS_BYTES: u64 = 128 << 10;

/// The percentage that the reserves of all limits may take together.
const RESERVES_PERCENT: u64 = NEW_PERCENT / 2;

/// The percentage that only the reserves of limits can take, so they need not be kept back as far
/// as they fit into it. The factor counts the two reserves of [`STORE_RESERVE_PERCENT`].
const RESERVES_ONLY_PERCENT: u64 = 100 - SMALL_GROWTH_PERCENT - 2 * STORE_RESERVE_PERCENT;

/// The reserve of reservations with sessions, and that of the keys of Redis clients.
const STORE_RESERVE_PERCENT: u64 = 2;

/// On a single node, the old values that the table saves for a running snapshot may take the
/// maximum divided by this, on top of the maximum.
pub const SNAPSHOT_DIVISOR: u64 = 6;

/// Like [`SNAPSHOT_DIVISOR`], for a replica.
const REPLICA_SNAPSHOT_DIVISOR: u64 = 2;

/// The maximum, and what counts against it from outside the state. All operations are relaxed: each
/// number is read by itself.
pub struct StateBudget {
    max: AtomicU64,
    /// The maximum that this replica alone could have. It is zero on a single node.
    replica_max: AtomicU64,
    /// For each pool of the table, the most bytes that any other replica has allocated.
    allocated_elsewhere: [AtomicU64; Footprint::POOLS],
    /// The bytes of identities and overrides.
    record_bytes: AtomicU64,
    reserves: Reserves,
    /// What the APIs have not taken of their reserves for totals.
    unused_totals_reserves: AtomicU64,
    /// The bytes of the [claim of money](billing). It includes `unused_totals_reserves`.
    billing_reserve: AtomicU64,
    /// While all totals have fewer bytes than this, every strict limit has memory for more.
    ample_totals_threshold: AtomicU64,
}

impl StateBudget {
    /// A budget without a maximum.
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

    /// The most bytes of the state.
    pub fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    /// The memory that each limit is sure of.
    pub fn reserves(&self) -> &Reserves {
        &self.reserves
    }

    fn table_copies(&self) -> u64 {
        if self.replica_max().is_some() { REPLICA_TABLE_COPIES } else { 1 }
    }

    /// Makes the table count twice. `own_max` is the maximum that this replica alone could have.
    pub fn set_replica_max(&self, own_max: u64) {
        self.replica_max.store(own_max, Ordering::Relaxed);
    }

    /// The maximum of this replica alone, if it is one.
    pub fn replica_max(&self) -> Option<u64> {
        Some(self.replica_max.load(Ordering::Relaxed)).filter(|max| *max > 0)
    }

    /// Notes the bytes of identities and overrides.
    pub fn set_record_bytes(&self, bytes: u64) {
        self.record_bytes.store(bytes, Ordering::Relaxed);
    }

    /// How many before-images of `table` a snapshot may keep at a time.
    pub(super) fn before_images_max(&self, table: &Table) -> u64 {
        let divisor =
            if self.replica_max().is_some() { REPLICA_SNAPSHOT_DIVISOR } else { SNAPSHOT_DIVISOR };
        self.max() / divisor / table.before_image_bytes()
    }
}

/// Memory that is taken, or about to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryDemand {
    /// The bytes in the table's pools.
    pub pooled: Footprint,
    /// The bytes anywhere else.
    pub heap: u64,
}

impl MemoryDemand {
    /// A demand for bytes outside the table only.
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

/// The memory of the state at one moment, and what was admitted since.
pub struct Headroom<'s> {
    state: &'s State,
    max: u64,
    table_copies: u64,
    /// What the state uses, together with what was admitted.
    needed: MemoryDemand,
    /// The part of `needed` that the state does not have yet.
    added: MemoryDemand,
    /// What the pools have allocated with their free pieces, here or on the replica that has
    /// allocated the most.
    allocated: Footprint,
    /// How many counters each limit was given from its reserve.
    from_reserves: Vec<(LimitId, u64)>,
    /// Whether the next command is for an account that an operator has recorded.
    pub is_for_account: bool,
}

/// A part of a command for which there is no memory.
#[derive(Clone, Copy)]
struct Shortfall {
    /// The limit whose counter does not fit. `None`: the memory is wanted outside the table.
    limit: Option<LimitId>,
    is_new_counter: bool,
}

impl State {
    /// The maximum of memory, and the reserves within it.
    pub fn budget(&self) -> &StateBudget {
        &self.budget
    }

    /// Sets the maximum, and the most that the pools of any other replica have allocated. Call it
    /// about once a second, because it also counts what the limits have left of their reserves.
    pub fn set_memory_max(&self, max: u64, allocated_elsewhere: Footprint) {
        self.budget.max.store(max, Ordering::Relaxed);
        for (pool, bytes) in
            self.budget.allocated_elsewhere.iter().zip(allocated_elsewhere.to_words())
        {
            pool.store(bytes, Ordering::Relaxed);
        }
        self.rebalance_reserves();
    }

    /// Keeps memory for these reserves, as far as the maximum allows.
    pub fn set_reserves(&self, reserves: Vec<Reserve>) {
        self.budget.reserves.replace(reserves);
        self.rebalance_reserves();
    }

    /// Divides the memory among the reserves again, and counts how much of them is unused.
    fn rebalance_reserves(&self) {
        let budget = &self.budget;
        budget.reserves.allocate(budget.max() / 100 * RESERVES_PERCENT / budget.table_copies());
        budget.reserves.update_unused(&self.table());
        self.update_billing_reserve();
    }

    /// Counts what must stay free for money. Call it when the
    /// [kept limits](crate::billing::totals::RetainedLimit) have changed.
    pub fn update_billing_reserve(&self) {
        let budget = &self.budget;
        self.billing.compute_claim(budget.max(), |claim| {
            budget.unused_totals_reserves.store(claim.unused_reserves, Ordering::Relaxed);
            budget.billing_reserve.store(claim.bytes, Ordering::Relaxed);
            budget.ample_totals_threshold.store(claim.ample_totals, Ordering::Relaxed);
        });
    }

    /// Looks how much memory is used, without a lock. Also sets [`Table::is_tight`].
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
    /// The state whose memory this is.
    pub fn state(&self) -> &'s State {
        self.state
    }

    /// The bytes that count against the maximum.
    pub fn used(&self) -> u64 {
        self.used_with(MemoryDemand::default())
    }

    /// Like [`Headroom::used`], but without the free pieces of pools, which only counters of their
    /// kind can use again.
    pub fn needed(&self) -> u64 {
        self.table_copies * self.needed.pooled.total() + HEAP_COPIES * self.needed.heap
    }

    /// The bytes that make up `percent` percent of the maximum.
    pub fn percent_of_max(&self, percent: u64) -> u64 {
        self.max / 100 * percent
    }

    /// Like [`Headroom::percent_of_max`], less what is kept back for reserves or for money.
    pub fn unreserved(&self, percent: u64) -> u64 {
        let unused = self.table_copies * self.state.budget.reserves.unused();
        let kept_back = unused.saturating_sub(self.percent_of_max(RESERVES_ONLY_PERCENT));
        let for_totals =
            HEAP_COPIES * self.state.budget.unused_totals_reserves.load(Ordering::Relaxed);
        self.percent_of_max(percent)
            .saturating_sub(kept_back.saturating_add(for_totals).max(self.billing_reserve()))
    }

    /// The use up to which counters and sessions get their reserves.
    fn reserves_threshold(&self) -> u64 {
        self.percent_of_max(RESERVED_PERCENT).saturating_sub(self.billing_reserve())
    }

    /// Whether memory is not tight even with `more`.
    pub fn is_ample_with(&self, more: MemoryDemand) -> bool {
        self.used_with(more) <= self.unreserved(TIGHT_PERCENT) && self.has_ample_totals(more)
    }

    /// The memory for totals and request ids.
    pub fn growth_budget(&self) -> GrowthBudget {
        if self.state.billing.has_old_rules() {
            return self.growth_budget_as_format_5();
        }

        let used = self.used();
        let totals = if used < self.unreserved(NEW_PERCENT) {
            TotalsHeadroom::Any
        } else if used < self.unreserved(KNOWN_PERCENT) {
            TotalsHeadroom::Known
        } else {
            self.headroom_when_full()
        };
        GrowthBudget {
            totals,
            max_bytes: self.max,
            is_for_account: false,
            may_be_for_account: false,
        }
    }

    /// What remains for totals once not even known customers may grow.
    fn headroom_when_full(&self) -> TotalsHeadroom {
        if self.state.billing.prioritizes_billing_memory() && self.free_for_totals() > 0 {
            TotalsHeadroom::BillingOnly
        } else {
            TotalsHeadroom::None
        }
    }

    /// Counts memory that is about to be taken.
    pub fn add(&mut self, more: MemoryDemand) {
        self.needed += more;
        self.added += more;
    }

    /// The maximum for [`Command::Call`]. With it, the store takes new keys as long as the table
    /// does, and lets values grow for longer.
    pub fn store_bytes_max(&self) -> u64 {
        let store_bytes = self.state.store.bytes();
        let other_bytes = self.used().saturating_sub(HEAP_COPIES * store_bytes);
        let reserve = self.percent_of_max(STORE_RESERVE_PERCENT);
        let up_to = |percent| {
            self.unreserved(percent).saturating_sub(other_bytes).max(reserve) / HEAP_COPIES
        };

        let for_new_keys = Store::size_within(up_to(NEW_PERCENT).max(store_bytes));
        // The store gives new keys seven eighths of its maximum.
        (for_new_keys / 7 * 8).min(Store::size_within(up_to(KNOWN_PERCENT)))
    }

    /// Counts and returns what a command may take. The caller must hold no lock of the state.
    ///
    /// # Errors
    /// There is no memory for the command, and its demand is not counted. Counters that it got from
    /// a reserve still count against that reserve for the life of this `Headroom`.
    pub fn admit(
        &mut self,
        command: Command,
        Operands { charges, step, .. }: Operands<'_>,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<MemoryDemand, Refusal> {
        // The units that each counter gets, if that is not the cost of its charge.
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

        // This threshold is only for the bytes outside the table; the counters were judged above. A
        // command with a new counter gets the lower one, which leaves memory to known keys.
        let percent = if has_new_counter { KNOWN_PERCENT } else { SMALL_GROWTH_PERCENT };
        if shortfall.is_none() && !self.admits_heap(heap, percent) {
            shortfall = Some(Shortfall { limit: None, is_new_counter: false });
        }
        let Some(Shortfall { limit, is_new_counter }) = shortfall else {
            self.add(demand);
            return Ok(demand);
        };

        // A refusal decides nothing, so the request may be let through although it is over a limit.
        // A denial takes no memory, so admit a command that will be denied. A check with a new key
        // needs no such care: it is tried again without the limit that is full.
        let is_reservation = step.is_some();
        let denial_charges_nothing = || !charges.iter().any(Charge::counts_denials);
        let prefers_denial = !is_new_counter || (is_reservation && denial_charges_nothing());
        if prefers_denial && self.is_denied(command, charges, step, pinned, now) {
            return Ok(MemoryDemand::default());
        }
        // A `keys_max` of 0 says that memory is lacking, and no cap on counters was reached.
        Err(Refusal::TableFull { limit, keys_max: 0 })
    }

    /// What a command takes outside the table: a permit that its session remembers, or a
    /// reservation.
    #[inline]
    fn heap_bytes(&self, command: Command, charges: &[Charge], step: Option<&Step>) -> u64 {
        let gets_permit = |charge: &Charge| charge.quota.storage() == CounterStorage::Permits;
        match (command, step) {
            (Command::Check { id: Some(RequestId::Numbered { session, .. }), .. }, _)
                if charges.iter().any(gets_permit)
                    && lock(&self.state.sessions).grows_by_permit(session) =>
            {
                PERMIT_BYTES
            }
            (Command::Reservation { .. }, Some(Step::Reserve { amounts, .. })) => {
                Reservations::bytes_of_new(amounts.len(), charges.len())
            }
            _ => 0,
        }
    }

    /// Whether sessions and reservations may take `more`. They get memory up to `percent` of the
    /// maximum, or for longer while they are within their reserve.
    #[inline]
    fn admits_heap(&self, more: MemoryDemand, percent: u64) -> bool {
        let stores = self.state.sessions.bytes() + self.state.reservations.bytes();
        let is_within_reserve = HEAP_COPIES * stores < self.percent_of_max(STORE_RESERVE_PERCENT);
        let bytes_max =
            if is_within_reserve { self.reserves_threshold() } else { self.unreserved(percent) };
        self.fits(more, bytes_max)
    }

    fn used_with(&self, more: MemoryDemand) -> u64 {
        self.bytes_of(self.needed.pooled + more.pooled, self.needed.heap + more.heap)
    }

    /// What counts against the maximum if the state needs these bytes: free pieces and copies count
    /// too.
    fn bytes_of(&self, pooled: Footprint, heap: u64) -> u64 {
        let copies = (self.table_copies - 1) * pooled.total() + HEAP_COPIES * heap;
        pooled.max(self.allocated).total().saturating_add(copies)
    }

    /// Whether `more` stays within `bytes_max`, or only takes free pieces.
    fn fits(&self, more: MemoryDemand, bytes_max: u64) -> bool {
        let used = self.used_with(more);
        used <= bytes_max || used == self.used()
    }

    /// Whether a new counter fits beside the reserves.
    fn admits_counter(&self, counter: MemoryDemand, table: &Table) -> bool {
        self.state.budget.reserves.update_unused(table);
        self.fits(counter, self.unreserved(NEW_PERCENT))
    }

    /// Whether the charge's counter may take `more` beside the reserves.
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
            && pinned.has_few_permits(charge, now)
    }

    /// Whether counters that need these bytes stay within [`Self::reserves_threshold`]. The rest of a
    /// pool's last block may lie beyond that, because it is taken whether they use it or not.
    fn fits_reserves(&self, pooled: Footprint) -> bool {
        let needed = self.table_copies * pooled.total() + HEAP_COPIES * self.needed.heap;
        let with_blocks = self.reserves_threshold().saturating_add(LAST_BLOCKS_BYTES);
        let used_max = with_blocks.min(self.max.saturating_sub(self.billing_reserve()));
        needed <= self.reserves_threshold() && self.bytes_of(pooled, self.needed.heap) <= used_max
    }

    /// Whether the charge's limit stays within its reserve with one more counter, and counts that.
    fn try_use_reserve(&mut self, more: MemoryDemand, charge: &Charge, table: &Table) -> bool {
        let Charge { limit, quota, .. } = *charge;
        let index = self.from_reserves.iter().position(|(other, _)| *other == limit);
        let keys = table.keys_of(limit) + index.map_or(0, |index| self.from_reserves[index].1) + 1;

        // Unlike `self.needed`, `needed_now` leaves out the memory that is counted in advance for
        // permits not given yet. That estimate jumps when a larger concurrency limit gives its
        // first permit, although the existing counters cannot take that many.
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

    /// Whether the table denies a check, or the least that a reservation accepts.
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
