//! How much memory the state may take, and which commands still get some.
//!
//! [`State::apply`] never refuses for want of memory, because replicas must agree. Whoever decides
//! asks [`Headroom::admit`] first: a single node before it applies a command, a leader before it proposes
//! one. The more a command has to do with customers that are known, the longer it gets memory:
//!
//! | up to this part of the maximum | there is memory for |
//! | --- | --- |
//! | [`NEW_PERCENT`] | new counters, new keys of Redis clients, and the totals of new customers |
//! | [`KNOWN_PERCENT`] | what grows: permits, reservations, wider rings, totals, values of Redis clients; records of operators |
//! | all | a limit within its reserve, and a store that has next to nothing |
//!
//! What the limits have not taken of their [reserves](super::reserves) is kept back: the first two
//! lines come so much earlier, as far as the last one has no room for it. So is what the APIs have not taken of
//! their reserves for totals.
//!
//! The count includes the copy that a snapshot may cause. Outside the table that is as much again. The
//! table of a replica also counts twice: it stays in use while the leader's snapshot is loaded.

use alloc::vec::Vec;
use core::array::from_fn;
use core::ops::AddAssign;

use crate::allowance::{Allowance, TotalsHeadroom};
use crate::charge::{Amend, Charge, LimitId};
use crate::command::Command;
use crate::decision::{Refusal, Verdict};
use crate::group::Operands;
use crate::kinds::CounterStorage;
use crate::reservation::{Reservations, Step};
use crate::session::{PERMIT_BYTES, RequestId};
use crate::store::Store;
use crate::sync::{AtomicU64, Ordering};
use crate::table::{Footprint, Pinned, Stamp, Table};
use crate::time::Now;

use super::reserves::{Reserve, Reserves};
use super::{State, lock};

/// Below this part of the maximum, commands need not be admitted one by one.
pub const TIGHT_PERCENT: u64 = 70;

/// From here on, new keys are refused.
pub const NEW_PERCENT: u64 = 80;

/// From here on, nothing grows but reserves.
pub const KNOWN_PERCENT: u64 = 90;

/// Until here, a counter with few permits gets another, and known customers get reservations. So
/// counters that take thousands of permits leave them some room.
const MODEST_PERCENT: u64 = 92;

/// The most for identities and overrides. Their customers need counters too.
const RECORDS_PERCENT: u64 = 50;

/// Beside 0.3.0 all APIs share the memory for totals. While those take less than this, new customers get
/// some, and while they take less than the second, known customers get more.
const OLD_TOTALS_PERCENTS: [u64; 2] = [40, 50];

/// The most for the reserves of all limits together.
const RESERVES_PERCENT: u64 = NEW_PERCENT / 2;

/// So much of them lies above all that anything else can take, and need not be kept back.
const RESERVES_ON_TOP_PERCENT: u64 = 100 - MODEST_PERCENT - 2 * STORE_RESERVE_PERCENT;

/// The reserve of reservations with sessions, and that of the keys of Redis clients.
const STORE_RESERVE_PERCENT: u64 = 2;

/// A snapshot of a single node may keep before-images of the maximum divided by this, on top of it.
pub const SNAPSHOT_DIVISOR: u64 = 6;

/// The maximum, and what counts against it from outside the state. All operations are relaxed: each
/// number is read by itself.
pub struct Budget {
    max: AtomicU64,
    /// Zero on a single node.
    replica_max: AtomicU64,
    held_elsewhere: [AtomicU64; 6],
    records: AtomicU64,
    reserves: Reserves,
    /// What the APIs have not taken of their reserves for totals.
    kept_for_totals: AtomicU64,
}

impl Budget {
    /// No maximum.
    pub(super) fn new() -> Self {
        Self {
            max: AtomicU64::new(u64::MAX),
            replica_max: AtomicU64::new(0),
            held_elsewhere: Default::default(),
            records: AtomicU64::new(0),
            reserves: Reserves::default(),
            kept_for_totals: AtomicU64::new(0),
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
        1 + u64::from(self.replica_max().is_some())
    }

    /// Makes the table count twice. `own_max` is the maximum that this replica alone could have.
    pub fn count_as_replica(&self, own_max: u64) {
        self.replica_max.store(own_max, Ordering::Relaxed);
    }

    /// The maximum of this replica alone, if it is one.
    pub fn replica_max(&self) -> Option<u64> {
        Some(self.replica_max.load(Ordering::Relaxed)).filter(|max| *max > 0)
    }

    /// Notes the bytes of identities and overrides.
    pub fn set_records(&self, bytes: u64) {
        self.records.store(bytes, Ordering::Relaxed);
    }

    /// How many before-images of `table` a snapshot may keep at a time.
    pub(super) fn before_images_max(&self, table: &Table) -> u64 {
        let divisor = if self.replica_max().is_some() { 2 } else { SNAPSHOT_DIVISOR };
        self.max() / divisor / table.before_image_bytes()
    }
}

/// Memory that is taken, or about to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// In the table's pools.
    pub pooled: Footprint,
    /// Anywhere else.
    pub heap: u64,
}

impl Demand {
    /// So many bytes outside the table.
    pub fn of_heap(heap: u64) -> Self {
        Self { heap, ..Self::default() }
    }
}

impl AddAssign for Demand {
    fn add_assign(&mut self, other: Self) {
        (self.pooled, self.heap) = (self.pooled + other.pooled, self.heap + other.heap);
    }
}

/// The memory of the state at one moment, and what was admitted since.
pub struct Headroom<'s> {
    state: &'s State,
    max: u64,
    table_copies: u64,
    needed: Demand,
    /// The part of that in the pools which the table does not have yet.
    added: Footprint,
    held: Footprint,
    /// How many counters each limit was given from its reserve.
    from_reserves: Vec<(LimitId, u64)>,
}

impl State {
    /// The maximum of memory.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Sets the maximum, and the most that the pools of any other replica hold. Call it about once a
    /// second, because it also counts what the limits have left of their reserves.
    pub fn set_memory_max(&self, max: u64, held_elsewhere: Footprint) {
        self.budget.max.store(max, Ordering::Relaxed);
        for (to, bytes) in self.budget.held_elsewhere.iter().zip(held_elsewhere.0) {
            to.store(bytes, Ordering::Relaxed);
        }
        self.settle_reserves();
    }

    /// Keeps memory for these reserves, as far as the maximum allows.
    pub fn set_reserves(&self, reserves: Vec<Reserve>) {
        self.budget.reserves.replace(reserves);
        self.settle_reserves();
    }

    fn settle_reserves(&self) {
        let budget = &self.budget;
        budget.reserves.divide(budget.max() / 100 * RESERVES_PERCENT / budget.table_copies());
        budget.reserves.count_unused(&self.table());

        let head = self.totals.lock_head();
        let rooms = head.rooms(&Allowance { max: budget.max(), ..Allowance::default() });
        let unused =
            rooms.values().map(|headroom| headroom.reserve.saturating_sub(headroom.used)).sum();
        budget.kept_for_totals.store(unused, Ordering::Relaxed);
    }

    /// Looks how much memory is used, without a lock. Also sets [`Table::is_tight`].
    pub fn headroom(&self, table: &Table) -> Headroom<'_> {
        let Budget { held_elsewhere, records, .. } = &self.budget;
        let stores = self.sessions.bytes() + self.reservations.bytes() + self.store.bytes();
        let elsewhere = Footprint(from_fn(|pool| held_elsewhere[pool].load(Ordering::Relaxed)));
        let headroom = Headroom {
            state: self,
            max: self.budget.max(),
            table_copies: self.budget.table_copies(),
            added: Footprint::default(),
            needed: Demand {
                pooled: table.needed(),
                heap: stores
                    + self.credits.bytes()
                    + self.totals.bytes()
                    + records.load(Ordering::Relaxed),
            },
            held: table.held().max(elsewhere),
            from_reserves: Vec::new(),
        };
        table.set_tight(!headroom.has_plenty(Demand::default()));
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
        self.used_with(Demand::default())
    }

    /// The same without the free pieces of pools, which only counters of their kind can use again.
    pub fn needed(&self) -> u64 {
        self.table_copies * self.needed.pooled.total() + 2 * self.needed.heap
    }

    /// So many percent of the maximum.
    pub fn percent(&self, percent: u64) -> u64 {
        self.max / 100 * percent
    }

    /// The same, less what is kept back for reserves.
    pub fn unreserved(&self, percent: u64) -> u64 {
        let unused = self.table_copies * self.state.budget.reserves.unused();
        let kept_back = unused.saturating_sub(self.percent(RESERVES_ON_TOP_PERCENT));
        let for_totals = 2 * self.state.budget.kept_for_totals.load(Ordering::Relaxed);
        self.percent(percent).saturating_sub(kept_back).saturating_sub(for_totals)
    }

    /// Whether memory is not tight even with `more`.
    pub fn has_plenty(&self, more: Demand) -> bool {
        self.used_with(more) <= self.unreserved(TIGHT_PERCENT)
    }

    /// Whether operators may add records of so many bytes.
    pub fn takes_records(&self, bytes: u64) -> bool {
        let records = self.state.budget.records.load(Ordering::Relaxed).saturating_add(bytes);
        records <= self.percent(RECORDS_PERCENT) / 2
            && self.fits(Demand::of_heap(bytes), self.unreserved(KNOWN_PERCENT))
    }

    /// The memory for totals and request ids.
    pub fn allowance(&self) -> Allowance {
        let has_old_rules = self.state.totals.has_old_rules();
        let totals = 2 * self.state.totals.bytes();
        let used = self.used();
        let fits = |own, all| {
            used < self.unreserved(all) && (!has_old_rules || totals < self.percent(own))
        };
        let totals = match OLD_TOTALS_PERCENTS {
            [new, _] if fits(new, NEW_PERCENT) => TotalsHeadroom::Any,
            [_, known] if fits(known, KNOWN_PERCENT) => TotalsHeadroom::Known,
            _ => TotalsHeadroom::None,
        };
        Allowance {
            totals,
            max: if has_old_rules { 0 } else { self.max },
            is_for_account: false,
            may_be_for_account: false,
        }
    }

    /// Counts memory that is about to be taken.
    pub fn add(&mut self, more: Demand) {
        self.needed += more;
        self.added = self.added + more.pooled;
    }

    /// The maximum for [`Command::Call`]. With it, the store takes new keys as long as the table does,
    /// and lets values grow for longer.
    pub fn store_bytes_max(&self) -> u64 {
        let own = self.state.store.bytes();
        let others = self.used().saturating_sub(2 * own);
        let reserve = self.percent(STORE_RESERVE_PERCENT);
        let up_to = |percent| self.unreserved(percent).saturating_sub(others).max(reserve) / 2;
        let for_new_keys = Store::size_within(up_to(NEW_PERCENT).max(own));
        (for_new_keys / 7 * 8).min(Store::size_within(up_to(KNOWN_PERCENT)))
    }

    /// Counts and returns what a command may take. The caller must hold no lock of the state.
    ///
    /// # Errors
    /// There is no memory for it. Nothing is counted then.
    pub fn admit(
        &mut self,
        command: Command,
        Operands { charges, step, .. }: Operands<'_>,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<Demand, Refusal> {
        let mut demand = Demand::default();
        let mut units = None;
        match (command, step) {
            (
                Command::Check { .. }
                | Command::Amend { amend: Amend::AddCost | Amend::Late(_), .. },
                _,
            ) => {}
            (Command::Amend { amend: Amend::Add(more) | Amend::Set(more), .. }, _) => {
                units = Some(more);
            }
            (_, Some(Step::Reserve { amounts, .. })) => {
                units = Some(amounts.iter().map(|of| of.amount).fold(1, u64::max));
                demand.heap = Reservations::bytes_of_new(amounts.len(), charges.len());
            }
            _ => return Ok(demand),
        }
        let gets_permit = |of: &Charge| of.quota.storage() == CounterStorage::Permits;
        if let Command::Check { id: Some(RequestId::Numbered { session, .. }), .. } = command
            && charges.iter().any(gets_permit)
            && lock(&self.state.sessions).grows_by_permit(session)
        {
            demand.heap = PERMIT_BYTES;
        }
        let heap = demand;
        let mut is_known = true;
        // The limit that finds no memory, and whether its counter is new.
        let mut lacking: Option<(Option<LimitId>, bool)> = None;
        let plain = self.state.plain_charges(charges, pinned, now);
        for (_, charge) in pinned.needing_capacity(&plain, now) {
            let (pooled, is_new) = pinned.demand(charge, units.unwrap_or(charge.cost), now);
            let own = Demand { pooled, heap: 0 };
            let fits = match is_new {
                true => self.takes_counter(own, pinned.table()),
                false => self.lets_grow(own, charge, pinned, now),
            } || self.take_from_reserve(own, charge, pinned.table());
            if !fits && lacking.is_none_or(|(_, was_new)| !was_new) {
                lacking = Some((Some(charge.limit), is_new));
            }
            demand += own;
            is_known &= !is_new;
        }
        let stores = self.state.sessions.bytes() + self.state.reservations.bytes();
        let most = match is_known {
            _ if 2 * stores < self.percent(STORE_RESERVE_PERCENT) => self.max,
            true => self.unreserved(MODEST_PERCENT),
            false => self.unreserved(KNOWN_PERCENT),
        };
        let lacking = lacking.or((!self.fits(heap, most)).then_some((None, false)));
        match lacking {
            // A refusal may let the request pass. A denial takes no memory, so let it be denied. Only a
            // check with a new key is tried again without the full limit.
            Some((_, is_new))
                if (!is_new || step.is_some() && !charges.iter().any(Charge::counts_denials))
                    && self.is_denied(command, charges, step, pinned, now) =>
            {
                Ok(Demand::default())
            }
            Some((limit, _)) => Err(Refusal::TableFull { limit, keys_max: 0 }),
            None => {
                self.add(demand);
                Ok(demand)
            }
        }
    }

    fn used_with(&self, more: Demand) -> u64 {
        self.bytes_of(self.needed.pooled + more.pooled, self.needed.heap + more.heap)
    }

    fn bytes_of(&self, pooled: Footprint, heap: u64) -> u64 {
        let copies = (self.table_copies - 1) * pooled.total() + 2 * heap;
        pooled.max(self.held).total().saturating_add(copies)
    }

    /// Whether `more` stays within `most` bytes, or only takes free pieces.
    fn fits(&self, more: Demand, most: u64) -> bool {
        let used = self.used_with(more);
        used <= most || used == self.used()
    }

    /// Whether a new counter fits beside the reserves.
    fn takes_counter(&self, counter: Demand, table: &Table) -> bool {
        self.state.budget.reserves.count_unused(table);
        self.fits(counter, self.unreserved(NEW_PERCENT))
    }

    /// Whether the charge's counter may take `more` beside the reserves.
    fn lets_grow(&self, more: Demand, charge: &Charge, pinned: &Pinned<'_>, now: Now) -> bool {
        self.fits(more, self.unreserved(KNOWN_PERCENT))
            || self.fits(more, self.unreserved(MODEST_PERCENT))
                && pinned.holds_few_permits(charge, now)
    }

    /// Whether the charge's limit stays within its reserve with one more counter, and counts that.
    fn take_from_reserve(&mut self, more: Demand, charge: &Charge, table: &Table) -> bool {
        let Charge { limit, quota, .. } = *charge;
        let at = self.from_reserves.iter().position(|(other, _)| *other == limit);
        let keys = table.keys_of(limit) + at.map_or(0, |at| self.from_reserves[at].1) + 1;
        // Without the permits that are charged in advance. They multiply when a larger limit gives its
        // first one, although the counters that exist cannot take them.
        let pooled = table.needed_now() + self.added + more.pooled;
        let fits = self.bytes_of(pooled, self.needed.heap) <= self.max
            && keys * Footprint::key_bytes(quota.kind(), quota.limit())
                <= self.state.budget.reserves.bytes_of(limit);
        match at {
            _ if !fits => {}
            Some(at) => self.from_reserves[at].1 += 1,
            None => self.from_reserves.push((limit, 1)),
        }
        fits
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
        let mut least = step.cloned();
        if let Some(Step::Reserve { amounts, .. }) = &mut least {
            for of in amounts.iter_mut() {
                of.amount = of.at_least.min(of.amount);
            }
        }
        let wanted =
            least.map(|step| lock(&self.state.reservations).wanted(&step, charges, pinned, now));
        let charges = &self.state.plain_charges(wanted.as_deref().unwrap_or(charges), pinned, now);
        let peeked = pinned.peek(charges, &mut Stamp::at(now), &mut Vec::new());
        !matches!(command, Command::Amend { .. })
            && peeked.is_ok_and(|decision| decision.verdict == Verdict::Deny)
    }
}

#[cfg(test)]
mod tests;
