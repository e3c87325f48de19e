//! The state machine: everything that decides a request and is replicated or saved.
//!
//! A standalone node, Raft replicas, the simulation, `log inspect` and policy tests must get the
//! same results from the same commands. They therefore all use [`State::apply`],
//! [`State::capture`], [`State::restore`] and [`State::hash`].
//!
//! A check may bypass `State` and use the table directly only if it has no [`RequestId`],
//! involves no [payment](crate::billing::payment), and [`State::has_outstanding_shares`] is false.
//!
//! # Lock order
//!
//! A command locks only the parts that it needs, in the order of the fields of [`State`], except
//! that the usage totals in [`Billing`] are locked last. The only other lock that a command takes
//! is the clock's, so callers may hold their own locks.

mod commands;
mod denied_retroactive;
pub mod headroom;
mod share_holders;
mod snapshot;
mod wall_time_steps;

#[cfg(test)]
mod tests;

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use core::hint::cold_path;
use core::num::NonZeroU64;
use core::ops::{Deref, DerefMut};

use super::batch::{CommandBatch, CommandDetails, GROWTH_BUDGET_INDEXES, Operands, Outcomes};
use super::billing::credits::Credits;
use super::billing::finality::Finality;
use super::billing::payment::{Statement, has_payment};
use super::billing::totals::SeriesId;
use super::billing::totals_store::Totals;
use super::billing::{Billing, BillingCommand};
use super::charge::{Charge, ChargeOn, LimitId};
use super::command::{Command, Outcome};
use super::decision::{Decision, Reading, Refusal, Verdict, readings_at};
use super::growth_budget::GrowthBudget;
use super::key::{Key, Seed};
use super::metered::{MemorySize, Metered, lock};
use super::numbering::{LimitIdEpoch, LimitNumbering};
use super::reservation::{Reservations, Step};
use super::rules::{self, RulesVersion, SharedRulesVersion};
use super::session::{LockedRequest, RequestId, Sessions};
use super::shares::{BatchWaits, QuotaShareHolder, ShareHolderCommand};
use super::store::effects::EffectsRecord;
use super::store::{Call, Store};
use super::sync::{ArcSwap, Mutex, SwapGuard};
use super::table::{DecisionClock, Lookahead, Pinned, SweepCursor, Table};
use super::time::{Nanos, Now, Timestamp};
use headroom::StateBudget;
use share_holders::ShareHolders;

pub use snapshot::{Capture, PendingHash, SavedParts, StateContents};
pub use wall_time_steps::{WallTimeStep, WallTimeSteps};

/// The number of table slots that one call to [`State::sweep`] visits.
const SWEEP_SLOTS: usize = 8192;

/// The maximum number of calls to [`Table::sweep`] in one sweep.
const SWEEP_STEPS_MAX: usize = 64;

/// Each of the table's pools keeps the memory budget divided by this free for new counters.
const SPARE_DIVISOR: u64 = 256;

/// A cap on the free memory that one pool keeps.
const SPARE_BYTES_MAX: u64 = 1 << 20;

/// The number of store pages that one call to [`State::sweep`] visits.
const SWEEP_PAGES: usize = 8;

/// The counter table, sessions, reservations, quota shares, billing data and Redis keys.
pub struct State {
    seed: Seed,
    rules_version: SharedRulesVersion,
    /// Replaced only by a restore or when the clock is set.
    table: ArcSwap<Table>,
    budget: StateBudget,
    share_holders: ShareHolders,
    sessions: Sessions,
    /// Boxed so that the locks share no cache line with the fields that checks read.
    reservations: Box<Metered<Reservations>>,
    billing: Billing,
    store: Box<Metered<Store>>,
    wall_time_steps: Box<Mutex<WallTimeSteps>>,
}

/// Returns the growth budget that the leader set for a command batch.
///
/// The log format has no field for the budget, so it is encoded as a refusal at one of the
/// [`GROWTH_BUDGET_INDEXES`], which no command can occupy.
fn decode_growth_budget(refused: &[(u32, Refusal)]) -> GrowthBudget {
    for (index, totals) in GROWTH_BUDGET_INDEXES {
        if let Some(Refusal::TableFull { shortage, .. }) = refusal_at(refused, index) {
            let max_bytes = NonZeroU64::new(shortage.to_word());
            return GrowthBudget { totals, max_bytes, ..GrowthBudget::default() };
        }
    }
    GrowthBudget::default()
}

#[inline]
fn refusal_at(refused: &[(u32, Refusal)], index: usize) -> Option<Refusal> {
    if refused.is_empty() {
        return None;
    }
    cold_path();
    let found = refused.binary_search_by_key(&index, |(index, _)| *index as usize).ok()?;
    Some(refused[found].1)
}

impl State {
    /// Creates an empty state with capacity for `keys_max` counters. All keys and ids are derived
    /// from `seed`.
    pub fn new(keys_max: u64, seed: &Seed) -> Self {
        let rules_version = SharedRulesVersion::latest();
        Self {
            seed: *seed,
            table: ArcSwap::from_pointee(Table::new(keys_max, seed)),
            budget: StateBudget::unlimited(),
            share_holders: ShareHolders::new(),
            sessions: Sessions::new(seed),
            reservations: Box::new(Metered::new(Reservations::new(seed))),
            billing: Billing::new(seed, &rules_version),
            store: Box::new(Metered::new(Store::new(seed))),
            wall_time_steps: Box::default(),
            rules_version,
        }
    }

    pub fn seed(&self) -> &Seed {
        &self.seed
    }

    #[inline]
    pub fn rules_version(&self) -> RulesVersion {
        self.rules_version.get()
    }

    /// Switches to the rules of the next log entry, or of a restored snapshot. All replicas must
    /// call this at the same log entry.
    ///
    /// Below [`rules::BILLING`] the state follows `version`, also downwards. From there on its
    /// version only rises. Buckets are the exception: as in all releases, they follow `version`
    /// even if the state has a higher one.
    pub fn apply_rules_version(&self, version: RulesVersion) {
        let current = self.rules_version();
        let floor = if current >= rules::BILLING { current } else { rules::FIRST };
        self.rules_version.set(version.max(floor));
        self.table().set_keeps_units(version >= rules::UNITS);
    }

    /// Starts over with the rules of `version`, even if later rules have applied.
    pub fn reset_rules_version(&self, version: RulesVersion) {
        self.rules_version.set(version);
        self.apply_rules_version(version);
    }

    /// Returns the counter table. Hold the guard for at most one batch of requests.
    #[inline]
    pub fn table(&self) -> SwapGuard<Arc<Table>> {
        self.table.load()
    }

    /// Locks the reservations for reading.
    pub fn reservations(&self) -> impl Deref<Target = Reservations> {
        lock(&self.reservations)
    }

    /// Locks the store of Redis keys for reading.
    #[inline]
    pub fn store(&self) -> impl Deref<Target = Store> {
        lock(&self.store)
    }

    /// Locks the store of Redis keys, to change it without a log or to free expired keys.
    pub fn store_mut(&self) -> impl DerefMut<Target = Store> {
        lock(&self.store)
    }

    /// Applies one command. `pinned` must be a pin of [`State::table`].
    ///
    /// A request with a [`RequestId`] holds the lock for that id until it has been applied. A
    /// duplicate on another connection therefore waits, and is then recognized as a replay.
    #[inline]
    pub fn apply<F: FnMut() -> Now>(
        &self,
        command: Command,
        operands: Operands<'_>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        self.apply_next(&command, operands, &mut None, pinned, clock, details)
    }

    /// Like [`State::apply`], for one of a run of checks. Appends the outcome to `outcomes`, unless
    /// nobody reads it. Returns whether the outcome is a new decision.
    ///
    /// `previous` keeps the lock of the check's session for the next check. Drop it before calling any
    /// other method.
    #[expect(clippy::too_many_arguments, reason = "a struct would keep them out of registers")]
    #[inline(always)]
    pub fn apply_check<'s, F: FnMut() -> Now>(
        &'s self,
        charges: &[Charge],
        id: Option<&RequestId>,
        previous: &mut Option<LockedRequest<'s>>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
        mut outcomes: Option<&mut Outcomes>,
    ) -> bool {
        let CommandDetails { readings, growth_budget, .. } = details;
        let (count, now) = (charges.len(), clock.as_now());
        let is_decided = match &mut outcomes {
            Some(outcomes) => outcomes
                .try_push_check(
                    count,
                    clock,
                    #[inline(always)]
                    |readings| {
                        self.try_apply_check(
                            charges,
                            id,
                            previous,
                            pinned,
                            now,
                            growth_budget,
                            readings,
                        )
                    },
                )
                .is_some(),
            None => {
                let readings = readings_at(readings, 0, count);
                self.try_apply_check(charges, id, previous, pinned, now, growth_budget, readings)
                    .is_some()
            }
        };
        if is_decided {
            return true;
        }

        cold_path();
        let command = &Command::Check { charges: count as u16, id: id.copied() };
        let operands = Operands { charges, ..Operands::default() };
        let outcome = self.apply_next(command, operands, previous, pinned, clock, details);
        if let Some(outcomes) = outcomes {
            outcomes.push_applied(outcome, details);
        }
        matches!(outcome, Outcome::Decided(_))
    }

    /// Applies a check that is new, has no quota shares, and need not wait for a counter. `None` means
    /// that nothing was charged.
    #[expect(clippy::too_many_arguments, reason = "a struct would keep them out of registers")]
    #[inline(always)]
    fn try_apply_check<'s>(
        &'s self,
        charges: &[Charge],
        id: Option<&RequestId>,
        previous: &mut Option<LockedRequest<'s>>,
        pinned: &Pinned<'_>,
        now: &Now,
        growth_budget: &GrowthBudget,
        readings: &mut [Reading],
    ) -> Option<Verdict> {
        let command = &Command::Check { charges: 0, id: None };
        if self.share_holders.affects(command, charges) {
            return None;
        }
        match id {
            None if previous.is_none() => {
                self.try_check(charges, pinned, now, growth_budget, readings)
            }
            // A retry of such a check needs to know only whether the check was allowed.
            Some(id) if charges.iter().all(|charge| matches!(charge.on, ChargeOn::Allow)) => {
                self.sessions.lock_next(previous, id).try_check_once(
                    now.time,
                    #[inline(always)]
                    || self.try_check(charges, pinned, now, growth_budget, readings),
                )
            }
            _ => None,
        }
    }

    /// Like [`State::apply`], but a check leaves the lock for its request id in `previous`. The
    /// next command reuses that lock if it is a check of the same session that no quota share
    /// affects, and otherwise releases it first.
    #[inline(never)]
    fn apply_next<'s, F: FnMut() -> Now>(
        &'s self,
        command: &Command,
        operands: Operands<'_>,
        previous: &mut Option<LockedRequest<'s>>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        if self.share_holders.affects(command, operands.charges) {
            cold_path();
            *previous = None;
            return self.apply_with_shares(
                *command,
                operands,
                pinned,
                &mut || clock.refresh(),
                details,
            );
        }

        self.apply_unguarded(command, operands, previous, pinned, clock, details)
    }

    /// Applies a command without regard to quota shares.
    #[inline(always)]
    fn apply_unguarded<'s, F: FnMut() -> Now>(
        &'s self,
        command: &Command,
        operands: Operands<'_>,
        previous: &mut Option<LockedRequest<'s>>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        details.receipt = None;
        match command {
            Command::Check { id: None, .. } => {
                *previous = None;
                self.check_without_id(operands.charges, pinned, clock, details)
            }
            Command::Check { id: Some(id), .. } => {
                let request = self.sessions.lock_next(previous, id);
                self.check_idempotent(operands.charges, request, pinned, clock, details)
            }
            _ => {
                *previous = None;
                self.apply_other(*command, operands, pinned, clock, details)
            }
        }
    }

    /// Decides and books a check, without deduplication.
    #[inline(always)]
    fn check_without_id<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        let CommandDetails { readings, growth_budget, .. } = details;
        let checked = if has_payment(charges) {
            readings.clear();
            self.billing.check_payments(charges, pinned, clock, readings, growth_budget)
        } else {
            pinned.check(charges, clock, readings).inspect(|Decision { verdict, now, .. }| {
                self.billing.record_check(charges, readings, *verdict, now, growth_budget)
            })
        };
        checked.map_or_else(Outcome::Refused, Outcome::Decided)
    }

    /// Decides and books a check without waiting for a counter. `None` means that nothing has changed.
    #[inline(always)]
    fn try_check(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: &Now,
        growth_budget: &GrowthBudget,
        readings: &mut [Reading],
    ) -> Option<Verdict> {
        let verdict = pinned.try_check(charges, now, readings)?;
        self.billing.record_check(charges, readings, verdict, now, growth_budget);
        Some(verdict)
    }

    /// Applies a command that is not a check. It is not inlined, to keep the loop over checks
    /// small.
    #[inline(never)]
    fn apply_other<F: FnMut() -> Now>(
        &self,
        command: Command,
        Operands { charges, step, payload }: Operands<'_>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        let CommandDetails { readings, growth_budget, .. } = details;
        readings.clear();

        match command {
            Command::Check { .. } => unreachable!("checks are applied by the caller"),
            Command::Amend { amend, id, .. } => self
                .amend_idempotent(charges, amend, id, pinned, clock, details)
                .unwrap_or_else(Outcome::BadId),
            Command::Revoke { id, is_replay, .. } => {
                self.revoke(charges, id, is_replay, pinned, clock.now(), details)
            }
            Command::Reservation { id, .. } => self.apply_reservation_step(
                step.expect("it has a step"),
                charges,
                id,
                pinned,
                clock,
                details,
            ),
            Command::Release(permit) => Outcome::Released(pinned.release(permit, clock)),
            Command::ReleaseOnClose { permit, id } => Outcome::Released(
                commands::release_on_close(pinned, &mut self.sessions.lock(id), permit, clock),
            ),
            Command::Renew(permit, lease) => {
                pinned.renew(permit, lease, clock).map_or_else(Outcome::BadLease, Outcome::Renewed)
            }
            Command::Call { .. } | Command::Evaluate { .. } | Command::Effects { .. } => {
                self.apply_to_store(command, payload, clock.now(), details)
            }
            Command::ShareHolder { holder, sequence, step, .. } => {
                let command = ShareHolderCommand { holder, sequence, step };
                self.with_share_holder_billing(holder, charges, clock.now(), growth_budget, || {
                    self.share_holders.apply(command, charges, pinned, clock.now())
                })
            }
            Command::TotalsEvents { .. } => {
                self.billing.apply_events(payload, clock.now(), growth_budget);
                Outcome::Accepted
            }
            Command::OpenSession { owner } => {
                Outcome::SessionOpened(self.sessions.open(owner, clock.now().time))
            }
        }
    }

    /// Creates, extends, settles or cancels a reservation, and posts the changes to the usage
    /// totals.
    fn apply_reservation_step<F: FnMut() -> Now>(
        &self,
        step: &Step,
        charges: &[Charge],
        id: Option<RequestId>,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        let CommandDetails { readings, growth_budget, .. } = details;
        let mut request = id.map(|id| self.sessions.lock(id));
        if let Some(request) = &mut request
            && let RequestId::Key(_) = request.id()
            && let Err(error) = commands::begin_idempotent(request, clock.now(), growth_budget)
        {
            return Outcome::BadId(error);
        }
        let mut reservations = lock(&self.reservations);
        let payments = &mut self.billing.payments(pinned, growth_budget);
        let charges = &self.totals().in_current_windows(charges, clock.now());
        let (outcome, receipt) =
            reservations.apply(step, charges, request.as_mut(), payments, clock, readings);

        let verdict = match outcome {
            Outcome::Decided(Decision { verdict, .. }) => verdict,
            _ => Verdict::Allow,
        };
        self.billing.settle(reservations.drain_changes(), verdict, clock.now(), growth_budget);
        details.receipt = receipt;
        outcome
    }

    /// Applies a command to the store of Redis keys.
    #[inline(never)]
    fn apply_to_store(
        &self,
        command: Command,
        bytes: &[u8],
        now: Now,
        details: &mut CommandDetails,
    ) -> Outcome {
        let mut store = lock(&self.store);
        let last_applied = store.serials().applied;
        match (command, EffectsRecord::decode(bytes)) {
            // Calls belong to data format 3, and are ignored once any effects record has been
            // applied.
            (Command::Call { bytes_max, .. }, _) if last_applied == 0 => {
                details.call_outcomes = Call::decode_all(bytes)
                    .map(|call| store.apply_call(&call, now, bytes_max))
                    .collect();
            }
            (Command::Effects { .. }, Some(record)) if store.apply(&record, now.time) => {
                record.reply.clone_into(&mut details.reply);
            }
            _ => return Outcome::Ignored,
        }
        Outcome::StoreApplied(store.last_clear())
    }

    /// Applies one command at a fixed time.
    pub fn apply_at(
        &self,
        command: Command,
        operands: Operands<'_>,
        now: Now,
        details: &mut CommandDetails,
    ) -> Outcome {
        self.apply(command, operands, &self.table().pin(), &mut DecisionClock::at(now), details)
    }

    /// Applies all commands of a batch in order, at the same time `now`.
    ///
    /// `refused` has the leader's refusals, sorted by the index of their command. Pass `None` for
    /// `outcomes` to discard them.
    pub fn apply_batch(
        &self,
        batch: &CommandBatch,
        now: Now,
        refused: &[(u32, Refusal)],
        mut outcomes: Option<&mut Outcomes>,
        details: &mut CommandDetails,
    ) {
        let table = self.table();
        let clock = &mut DecisionClock::at(now);
        let pinned = table.pin();

        if let Some(outcomes) = &mut outcomes {
            outcomes.now = now;
            outcomes.reserve(batch);
        }
        details.waits = BatchWaits::default();
        details.growth_budget = decode_growth_budget(refused);

        self.billing.totals().prefetch_totals(&batch.charges);
        let mut ahead = Lookahead::default();
        let mut charges_end = 0;
        let mut previous = None;
        for (index, (command, operands)) in batch.iter_ref().enumerate() {
            charges_end += operands.charges.len();
            pinned.look_ahead(&batch.charges, charges_end, &mut ahead, now);

            if let Some(refusal) = refusal_at(refused, index) {
                previous = None;
                if command.id().is_none_or(|id| self.needs_capacity(id, &pinned, now)) {
                    let budget = &mut details.growth_budget;
                    self.record_refusal(*command, operands.charges, refusal, now, budget);
                    budget.is_for_account = false;
                    if let Some(outcomes) = &mut outcomes {
                        outcomes.push(Outcome::Refused(refusal), &[]);
                    }
                    continue;
                }
            }

            if let Command::Check { id, .. } = command {
                let (charges, outcomes) = (operands.charges, outcomes.as_deref_mut());
                self.apply_check(
                    charges,
                    id.as_ref(),
                    &mut previous,
                    &pinned,
                    clock,
                    details,
                    outcomes,
                );
            } else {
                let outcome =
                    self.apply_next(command, operands, &mut previous, &pinned, clock, details);
                if let Some(outcomes) = &mut outcomes {
                    outcomes.push_applied(outcome, details);
                }
            }
            // A totals event sets this flag, which applies only to the first command after the
            // events.
            details.growth_budget.is_for_account &= matches!(command, Command::TotalsEvents { .. });
        }
    }

    /// Returns the number of counters, Redis keys, balances and reservations that [`State::hash`]
    /// reads.
    pub fn size(&self) -> u64 {
        let stored: u64 = lock(&self.store).size().keys.iter().sum();
        let balances = self.billing.balance_count();
        self.table().keys() + stored + balances + lock(&self.reservations).retained_count()
    }
}

impl State {
    /// Expires the write-offs, idempotency keys, reservations, totals and grants that are due.
    ///
    /// Expiry changes later decisions, so all replicas must call this at the same log entry. Some
    /// work may be left for the next call. Returns true if that includes
    /// [grants](crate::billing::credits::Grant), whose webhook events should not be delayed.
    pub fn expire<F: FnMut() -> Now>(&self, clock: &mut DecisionClock<F>) -> bool {
        self.table().advance_to(clock.now());
        self.share_holders.expire(clock.now());
        if self.sessions.bytes() > 0 {
            self.sessions.lock_keys().expire(clock.now().time);
        }

        let mut reservations = lock(&self.reservations);
        if reservations.is_due(clock.now().time) {
            let table = self.table();
            let pinned = table.pin();
            reservations.expire(&mut self.billing.payments(&pinned, &GrowthBudget::NONE), clock);
            self.billing.settle_expired(reservations.drain_changes(), clock.now());
        }
        self.billing.maintain_totals(clock.now(), &|key| reservations.is_held(key));
        drop(reservations);

        self.billing.maintain_credits(clock.now())
    }

    /// Frees a bounded number of expired Redis keys, and of counters that equal fresh ones.
    ///
    /// Sweeping changes no decision, so each node may sweep whenever it likes. `time` must return a
    /// lower bound on the times of all future decisions.
    pub fn sweep(&self, cursor: &mut SweepCursor, time: impl FnOnce() -> Now) {
        self.sweep_with(cursor, time, |_, _| {});
    }

    /// Like [`State::sweep`], with the `on_visit` of [`Table::sweep_with`].
    pub fn sweep_with(
        &self,
        cursor: &mut SweepCursor,
        time: impl FnOnce() -> Now,
        mut on_visit: impl FnMut(LimitId, bool),
    ) {
        // Acquire the table and the store before reading the time. Code that replaces them sets the
        // time first, so new contents are never swept at the old time, which may be later.
        let table = self.table();
        let mut store = lock(&self.store);
        let now = time();

        store.sweep(now.time, SWEEP_PAGES);
        let retired = store.take_retired();
        // Large values are slow to free, so unlock the store first.
        drop(store);
        drop(retired);

        let mut slots = 0;
        // A step does not cross a shard boundary, so small shards need several steps.
        for _ in 0..SWEEP_STEPS_MAX {
            slots += table.sweep_with(cursor, now, SWEEP_SLOTS - slots, &mut on_visit);
            if slots >= SWEEP_SLOTS {
                break;
            }
        }

        table.shrink((self.budget.max() / SPARE_DIVISOR).min(SPARE_BYTES_MAX));
    }

    /// Frees some of the Redis keys that a clear has deleted. Returns true if more remain.
    pub fn free_cleared(&self) -> bool {
        lock(&self.store).free_cleared()
    }
}

impl State {
    /// Locks the recorded wall time steps for reading.
    pub fn wall_time_steps(&self) -> impl Deref<Target = WallTimeSteps> {
        lock(&self.wall_time_steps)
    }

    /// Records a wall time step if one has occurred since the last call. A cluster calls this after
    /// each log entry, and a standalone node several times per second.
    pub fn observe_time(&self, now: Now) {
        let registry = self.share_registry();
        lock(&self.wall_time_steps).observe(now, registry.longest_lease());
        self.billing.sync_share_holders(registry.holders(), now);
    }

    /// Records a wall time step without moving a clock.
    #[cfg(test)]
    pub(crate) fn push_wall_time_step(&self, wall_time_step: WallTimeStep) {
        lock(&self.wall_time_steps).push(wall_time_step);
    }

    /// Makes refunds ignore wall time steps until the next [`State::observe_time`]. Entries before
    /// apply version 7 ignore steps.
    pub fn reset_wall_time_steps(&self) {
        *lock(&self.wall_time_steps) = WallTimeSteps::default();
    }

    /// Marks that all nodes track wall time steps from `at` onwards. The marker is a step of size
    /// zero, which is added only if there are no steps yet.
    pub fn enable_wall_time_steps(&self, at: Timestamp) {
        let mut steps = lock(&self.wall_time_steps);
        if steps.all().is_empty() {
            steps.push(WallTimeStep { at, size: Nanos::ZERO });
        }
    }
}

impl State {
    /// Returns the limits that reservations or share holders may still charge. Their ids must not
    /// be reused.
    pub fn limits_in_use(&self) -> BTreeSet<LimitId> {
        let mut limits: BTreeSet<LimitId> = self.reservations().limits().collect();
        let registry = self.share_registry();
        limits.extend(
            registry.holders().iter().flat_map(QuotaShareHolder::shares).map(|share| share.limit),
        );
        limits
    }

    /// Drops the write-offs of limits that have lost their ids after the epoch `since`. All
    /// replicas must call this at the same log entry.
    pub fn drop_write_offs(&self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        self.share_holders
            .update(|registry| registry.renumber(|limit| numbering.current_id(limit, since)));
    }
}

impl State {
    /// Returns the usage totals, for reading.
    #[inline]
    pub fn totals(&self) -> &Totals {
        self.billing.totals()
    }

    #[cfg(test)]
    pub(crate) fn totals_writer(&self) -> &super::billing::totals_store::TotalsWriter {
        self.billing.totals_writer()
    }

    /// Locks the prepaid balances for reading.
    pub fn credits(&self) -> impl Deref<Target = Credits> {
        self.billing.credits()
    }

    /// Locks the prepaid balances, to apply an operator's [`CreditChange`]s or to drain their
    /// events. A cluster may change balances only while applying its log.
    ///
    /// [`CreditChange`]: crate::billing::credits::CreditChange
    pub fn credits_mut(&self) -> impl DerefMut<Target = Credits> {
        self.billing.credits()
    }

    /// Applies a billing command. All replicas must call this at the same log entry.
    pub fn apply_billing(&self, command: BillingCommand<'_>) {
        self.billing.apply(command);
    }

    /// Returns the units of the chain limit `link` that open holds make unavailable to a new
    /// request.
    pub fn held(&self, link: &Charge, pinned: &Pinned<'_>, now: Now) -> u64 {
        self.billing.held(link, pinned, now)
    }

    /// Returns the statement of a balance, or `None` if `key` has never had a
    /// [grant](crate::billing::credits::Grant).
    pub fn statement(&self, series: SeriesId, key: Key, now: Now) -> Option<Statement> {
        self.billing.statement(series, key, &self.table().pin(), now)
    }

    /// Determines which totals are final. `now` is used only to predict when the others will be.
    pub fn finality(&self, now: Now) -> Finality {
        let head = self.billing.totals().head();
        let reservations = self.reservations().snapshot();
        Finality::new(head, reservations.reserved_totals(), now)
    }

    /// Returns the charges that a check at `now` would make on the table, at the same indexes as
    /// `charges`.
    pub fn plain_charges<'c>(
        &self,
        charges: &'c [Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Cow<'c, [Charge]> {
        self.billing.plain_charges(charges, pinned, now)
    }

    /// Records that a command was refused. The request may still be served, with its units missing
    /// from the usage totals.
    #[cold]
    pub fn record_refusal(
        &self,
        command: Command,
        charges: &[Charge],
        refusal: Refusal,
        now: Now,
        growth_budget: &GrowthBudget,
    ) {
        let is_amendment = matches!(command, Command::Amend { .. });
        self.billing.record_refusal(charges, refusal, is_amendment, now, growth_budget);
    }
}

impl MemorySize for Reservations {
    fn memory_size(&self) -> u64 {
        self.bytes()
    }
}

impl MemorySize for Store {
    fn memory_size(&self) -> u64 {
        self.bytes()
    }

    fn limited_size(&self) -> u64 {
        self.size_in_bytes()
    }
}
