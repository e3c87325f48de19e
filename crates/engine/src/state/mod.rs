//! The state: everything that decides a request, and is replicated or saved.
//!
//! A single node, Raft, the simulation, `log inspect` and the tests in policies all use the same
//! four methods: [`State::apply`], [`State::capture`], [`State::restore`] and [`State::hash`]. A
//! check may go straight to the table only if it has no id and no
//! [payment](crate::billing::payment), and [`State::has_outstanding_shares`] is false.
//!
//! A command locks only the parts that it needs, in the order of the fields of [`State`]. No other
//! lock is taken meanwhile but the clock's, so callers may hold theirs. The exception to that order
//! is the totals in [`Billing`], which are locked last.
//!
//! See also [totals] and [shares].
//!
//! [totals]: crate::billing::totals::Total
//! [shares]: crate::shares::Share

mod commands;
mod denied_retroactive;
pub mod headroom;
pub mod reserves;
mod share_holders;
mod snapshot;
mod wall_time_steps;

#[cfg(test)]
mod tests;

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use core::ops::{Deref, DerefMut};

use super::batch::{CommandBatch, CommandDetails, GROWTH_BUDGET_INDEXES, Operands, Outcomes};
use super::billing::Billing;
use super::billing::credits::Credits;
use super::billing::finality::Finality;
use super::billing::payment::{Statement, has_payment};
use super::billing::totals::SeriesId;
use super::billing::totals_store::Totals;
use super::charge::{Charge, LimitId};
use super::command::{Command, Outcome};
use super::decision::{Decision, Refusal, Verdict};
use super::growth_budget::GrowthBudget;
use super::key::{Key, Seed};
use super::metered::{MemorySize, Metered, lock};
use super::numbering::{LimitIdEpoch, LimitNumbering};
use super::reservation::{Reservations, Step};
use super::session::{RequestId, Sessions};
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

/// How many slots of the table one sweep looks at.
const SWEEP_SLOTS: usize = 8192;

/// The most calls of [`Table::sweep`] in one sweep.
const SWEEP_STEPS_MAX: usize = 64;

/// Each pool of the table keeps free memory for new counters: the maximum of the state divided by
/// this.
const SPARE_DIVISOR: u64 = 256;

/// The most free memory that a pool keeps.
const SPARE_BYTES_MAX: u64 = 1 << 20;

/// How many pages of the store one sweep looks at.
const SWEEP_PAGES: usize = 8;

/// The counters, shareholders, sessions, reservations, credits, totals and keys of Redis clients of
/// one instance.
pub struct State {
    seed: Seed,
    /// It is replaced only by a restore, and when the clock is set.
    table: ArcSwap<Table>,
    budget: StateBudget,
    share_holders: ShareHolders,
    // Boxed, so that the locks share no cache line with what checks read.
    sessions: Box<Metered<Sessions>>,
    reservations: Box<Metered<Reservations>>,
    billing: Billing,
    store: Box<Metered<Store>>,
    wall_time_steps: Box<Mutex<WallTimeSteps>>,
}

/// The allowance that a leader has stated for a group. The log has no field for it, so it travels
/// as a refusal at one of the [`GROWTH_BUDGET_INDEXES`], which no command has.
fn decode_growth_budget(refused: &impl Fn(usize) -> Option<Refusal>) -> GrowthBudget {
    for (index, totals) in GROWTH_BUDGET_INDEXES {
        if let Some(Refusal::TableFull { keys_max: max_bytes, .. }) = refused(index) {
            return GrowthBudget {
                totals,
                max_bytes,
                is_for_account: false,
                may_be_for_account: false,
            };
        }
    }
    GrowthBudget::default()
}

impl State {
    /// An empty state with capacity for `keys_max` counters. All keys and ids derive from `seed`.
    pub fn new(keys_max: u64, seed: &Seed) -> Self {
        Self {
            seed: *seed,
            table: ArcSwap::from_pointee(Table::new(keys_max, seed)),
            budget: StateBudget::new(),
            share_holders: ShareHolders::new(),
            sessions: Box::new(Metered::new(Sessions::new(seed))),
            reservations: Box::new(Metered::new(Reservations::new(seed))),
            billing: Billing::new(seed),
            store: Box::new(Metered::new(Store::new(seed))),
            wall_time_steps: Box::default(),
        }
    }

    /// The seed from which all keys derive.
    pub fn seed(&self) -> &Seed {
        &self.seed
    }

    /// The table of counters. Keep it for one batch of requests, not longer.
    #[inline]
    pub fn table(&self) -> SwapGuard<Arc<Table>> {
        self.table.load()
    }

    /// Locks the reservations, to read them.
    pub fn reservations(&self) -> impl Deref<Target = Reservations> {
        lock(&self.reservations)
    }

    /// Locks the keys of Redis clients, to read them.
    #[inline]
    pub fn store(&self) -> impl Deref<Target = Store> {
        lock(&self.store)
    }

    /// Locks the keys of Redis clients, to change them without a log or to free expired ones.
    pub fn store_mut(&self) -> impl DerefMut<Target = Store> {
        lock(&self.store)
    }

    /// Applies a command. `pinned` must be of [`State::table`].
    ///
    /// A request with an id keeps the sessions locked until it is applied. If the client has sent
    /// it on another connection too, that one waits and is then recognized.
    #[inline(always)]
    pub fn apply<F: FnMut() -> Now>(
        &self,
        command: Command,
        operands: Operands<'_>,
        pinned: &Pinned<'_>,
        decision_clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        if self.share_holders.affects(&command, operands.charges) {
            return self.apply_with_shares(
                command,
                operands,
                pinned,
                &mut || decision_clock.refresh(),
                details,
            );
        }

        self.apply_unguarded(command, operands, pinned, decision_clock, details)
    }

    /// Applies a command without regard to what nodes answer from memory.
    fn apply_unguarded<F: FnMut() -> Now>(
        &self,
        command: Command,
        Operands { charges, step, payload }: Operands<'_>,
        pinned: &Pinned<'_>,
        decision_clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        let CommandDetails { readings, receipt, growth_budget, .. } = details;
        readings.clear();
        *receipt = None;

        match command {
            Command::Check { id: None, .. } if has_payment(charges) => self
                .billing
                .check_payments(charges, pinned, decision_clock, readings, growth_budget)
                .map_or_else(Outcome::Refused, Outcome::Decided),
            Command::Check { id: None, .. } => {
                let checked = pinned.check(charges, decision_clock, readings);
                if let Ok(decision) = &checked {
                    self.billing.record_check(charges, readings, decision, growth_budget);
                }
                checked.map_or_else(Outcome::Refused, Outcome::Decided)
            }
            Command::Check { id: Some(id), .. } => self
                .check_idempotent(charges, id, pinned, decision_clock, details)
                .unwrap_or_else(Outcome::BadId),
            Command::Amend { amend, id, .. } => self
                .amend_idempotent(charges, amend, id, pinned, decision_clock, details)
                .unwrap_or_else(Outcome::BadId),
            Command::Revoke { id, is_replay, .. } => {
                self.revoke(charges, id, is_replay, pinned, decision_clock.now(), details)
            }
            Command::Reservation { id, .. } => self.apply_reservation_step(
                step.expect("it has a step"),
                charges,
                id,
                pinned,
                decision_clock,
                details,
            ),
            Command::Release(permit) => Outcome::Released(pinned.release(permit, decision_clock)),
            Command::ReleaseOnClose { permit, id } => {
                Outcome::Released(commands::release_on_close(
                    pinned,
                    &mut lock(&self.sessions),
                    permit,
                    id,
                    decision_clock,
                ))
            }
            Command::Renew(permit, lease) => pinned
                .renew(permit, lease, decision_clock)
                .map_or_else(Outcome::BadLease, Outcome::Renewed),
            Command::Call { .. } | Command::Evaluate { .. } | Command::Effects { .. } => {
                self.apply_to_store(command, payload, decision_clock.now(), details)
            }
            Command::ShareHolder { holder, sequence, step, .. } => {
                let command = ShareHolderCommand { holder, sequence, step };
                self.with_share_holder_billing(
                    holder,
                    charges,
                    decision_clock.now(),
                    growth_budget,
                    || self.share_holders.apply(command, charges, pinned, decision_clock.now()),
                )
            }
            Command::TotalsEvents { .. } => {
                self.billing.apply_events(payload, decision_clock.now(), growth_budget);
                Outcome::Accepted
            }
            Command::OpenSession { owner } => {
                Outcome::SessionOpened(lock(&self.sessions).open(owner, decision_clock.now().time))
            }
        }
    }

    /// Makes, prolongs, settles or cancels a reservation, and books the changes in the totals.
    fn apply_reservation_step<F: FnMut() -> Now>(
        &self,
        step: &Step,
        charges: &[Charge],
        id: Option<RequestId>,
        pinned: &Pinned<'_>,
        decision_clock: &mut DecisionClock<F>,
        details: &mut CommandDetails,
    ) -> Outcome {
        let CommandDetails { readings, growth_budget, .. } = details;
        let mut sessions = match id {
            Some(id @ RequestId::Key(_)) => {
                match self.begin_idempotent(id, decision_clock.now(), growth_budget) {
                    Ok((sessions, _)) => Some(sessions),
                    Err(error) => return Outcome::BadId(error),
                }
            }
            Some(RequestId::Numbered { .. }) => Some(lock(&self.sessions)),
            None => None,
        };
        let once = id.zip(sessions.as_deref_mut());

        let mut reservations = lock(&self.reservations);
        let payments = &mut self.billing.payments(pinned, growth_budget);
        let charges = &self.billing.in_current_windows(charges, decision_clock.now());
        let (outcome, receipt) =
            reservations.apply(step, charges, once, payments, decision_clock, readings);

        let verdict = match outcome {
            Outcome::Decided(Decision { verdict, .. }) => verdict,
            _ => Verdict::Allow,
        };
        self.billing.settle(
            reservations.drain_changes(),
            verdict,
            decision_clock.now(),
            growth_budget,
        );
        details.receipt = receipt;
        outcome
    }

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
            // Calls are of data format 3, and are ignored once a record of effects was applied.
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

    /// Applies a single command at a given time.
    pub fn apply_at(
        &self,
        command: Command,
        operands: Operands<'_>,
        now: Now,
        details: &mut CommandDetails,
    ) -> Outcome {
        self.apply(command, operands, &self.table().pin(), &mut DecisionClock::at(now), details)
    }

    /// Applies all commands of a group at one time. `refused` returns why the leader has refused a
    /// command, given by its index. The outcomes go to `outcomes`, if the caller wants them.
    pub fn apply_batch(
        &self,
        batch: &CommandBatch,
        now: Now,
        refused: impl Fn(usize) -> Option<Refusal>,
        mut outcomes: Option<&mut Outcomes>,
        details: &mut CommandDetails,
    ) {
        let table = self.table();
        let decision_clock = &mut DecisionClock::at(now);
        let pinned = table.pin();

        if let Some(outcomes) = &mut outcomes {
            outcomes.now = now;
            outcomes.reserve(batch);
        }
        details.waits = BatchWaits::default();
        details.growth_budget = decode_growth_budget(&refused);

        let mut ahead = Lookahead::default();
        let mut charges_end = 0;
        for (index, (command, operands)) in batch.iter().enumerate() {
            charges_end += operands.charges.len();
            pinned.look_ahead(&batch.charges, charges_end, &mut ahead, now);

            if let Some(refusal) = refused(index)
                && command.id().is_none_or(|id| self.needs_capacity(id, &pinned, now))
            {
                self.record_refusal(
                    command,
                    operands.charges,
                    refusal,
                    now,
                    &details.growth_budget,
                );
                details.growth_budget.is_for_account = false;
                if let Some(outcomes) = &mut outcomes {
                    outcomes.push(Outcome::Refused(refusal), &[]);
                }
                continue;
            }

            let outcome = self.apply(command, operands, &pinned, decision_clock, details);
            // A note sets this flag, and it applies only to the command after the notes.
            details.growth_budget.is_for_account &= matches!(command, Command::TotalsEvents { .. });
            if let Some(outcomes) = &mut outcomes {
                outcomes.push_applied(outcome, details);
            }
        }
    }

    /// How many counters, keys, balances and reservations [`State::hash`] reads.
    pub fn size(&self) -> u64 {
        let stored: u64 = lock(&self.store).size().keys.iter().sum();
        let balances = self.billing.balance_count();
        self.table().keys() + stored + balances + lock(&self.reservations).retained_count()
    }
}

// The work that time brings, and that no command asks for.
//
// [`State::expire`] changes later decisions, so all replicas call it at the same entry of the log.
// [`State::sweep`] only frees memory, so each node calls it when it likes.
impl State {
    /// Ends [write-offs](crate::shares), request ids, reservations and totals that are due. It may
    /// leave some for the next call, and returns whether [grants](crate::billing::credits::Grant)
    /// are among those: their notices should not wait.
    pub fn expire<F: FnMut() -> Now>(&self, decision_clock: &mut DecisionClock<F>) -> bool {
        self.table().advance_to(decision_clock.now());
        self.share_holders.expire(decision_clock.now());
        if self.sessions.bytes() > 0 {
            lock(&self.sessions).idempotency_keys.expire(decision_clock.now().time);
        }

        let mut reservations = lock(&self.reservations);
        if reservations.is_due(decision_clock.now().time) {
            let table = self.table();
            let pinned = table.pin();
            reservations
                .expire(&mut self.billing.payments(&pinned, &GrowthBudget::NONE), decision_clock);
            self.billing.settle_expired(reservations.drain_changes(), decision_clock.now());
        }
        self.billing.maintain_totals(decision_clock.now(), &|key| reservations.is_held(key));
        drop(reservations);

        self.billing.maintain_credits(decision_clock.now())
    }

    /// Frees some counters and keys that equal [fresh](crate::kinds#fresh-counters) ones, which
    /// changes no decision. `time` returns a time before which nothing is decided any more.
    pub fn sweep(&self, cursor: &mut SweepCursor, time: impl FnOnce() -> Now) {
        // Take the stores before the time. Whoever replaces them sets the time first, so the new
        // ones are never judged by the old time, which may be later.
        let table = self.table();
        let mut store = lock(&self.store);
        let now = time();

        store.sweep(now.time, SWEEP_PAGES);
        let retired = store.take_retired();
        // Large values take long to free, so unlock the store first.
        drop(store);
        drop(retired);

        let mut slots = 0;
        // One step stays within a shard, so small shards take several.
        for _ in 0..SWEEP_STEPS_MAX {
            slots += table.sweep(cursor, now, SWEEP_SLOTS - slots);
            if slots >= SWEEP_SLOTS {
                break;
            }
        }

        table.shrink((self.budget.max() / SPARE_DIVISOR).min(SPARE_BYTES_MAX));
    }

    /// Frees some keys that Redis clients have cleared. Returns whether there is more to do.
    pub fn free_cleared(&self) -> bool {
        lock(&self.store).free_cleared()
    }
}

// Skips of wall time (`skips.rs`).
impl State {
    /// Locks the skips of wall time, to read them.
    pub fn wall_time_steps(&self) -> impl Deref<Target = WallTimeSteps> {
        lock(&self.wall_time_steps)
    }

    /// Notes the time, to learn when wall time skips. A cluster calls this after each entry, and a
    /// single node several times a second.
    pub fn observe_time(&self, now: Now) {
        let registry = self.share_registry();
        lock(&self.wall_time_steps).observe(now, registry.longest_lease());
        self.billing.sync_share_holders(registry.holders(), now);
    }

    /// Adds a skip without moving a clock.
    #[cfg(test)]
    pub(crate) fn push_skip(&self, wall_time_step: WallTimeStep) {
        lock(&self.wall_time_steps).push(wall_time_step);
    }

    /// Lets refunds ignore skips until the time is noted, as all nodes do while one has older
    /// rules.
    pub fn reset_wall_time_steps(&self) {
        *lock(&self.wall_time_steps) = WallTimeSteps::default();
    }

    /// Marks that all nodes keep skips from `at` on, by a skip of no length if there is none yet.
    pub fn enable_wall_time_steps(&self, at: Timestamp) {
        let mut steps = lock(&self.wall_time_steps);
        if steps.all().is_empty() {
            steps.push(WallTimeStep { at, size: Nanos::ZERO });
        }
    }
}

// What the state needs before the number of a limit can pass to another (`numbering.rs`).
impl State {
    /// The limits that reservations or shareholders may still charge. They must keep their numbers.
    pub fn limits_in_use(&self) -> BTreeSet<LimitId> {
        let mut limits: BTreeSet<LimitId> = self.reservations().limits().collect();
        let registry = self.share_registry();
        limits.extend(
            registry.holders().iter().flat_map(QuotaShareHolder::shares).map(|share| share.limit),
        );
        limits
    }

    /// Drops the [write-offs](crate::shares) of the limits that have lost their numbers after an
    /// edition. All nodes of a cluster must do that at the same entry.
    pub fn drop_write_offs(&self, numbering: &LimitNumbering, since: LimitIdEpoch) {
        self.share_holders
            .update(|registry| registry.renumber(|limit| numbering.current_id(limit, since)));
    }
}

// The billing operations that other crates call.
impl State {
    /// What the limits that keep totals were charged.
    #[inline]
    pub fn totals(&self) -> &Totals {
        self.billing.totals()
    }

    /// Locks the prepaid balances for orders. A cluster changes them only as it applies its log.
    pub fn credits(&self) -> impl DerefMut<Target = Credits> {
        self.billing.credits()
    }

    /// Whether reservations make [holds](crate::billing::holds). In a cluster they begin once all
    /// members know them, together with all else that data format 7 stores.
    #[inline]
    pub fn are_holds_enabled(&self) -> bool {
        self.billing.are_holds_enabled()
    }

    /// Sets [`State::are_holds_enabled`]. All nodes of a cluster must do that at the same entry.
    pub fn set_holds_enabled(&self, have_begun: bool) {
        self.table().set_hashes_limits(!have_begun);
        self.billing.set_holds_enabled(have_begun);
    }

    /// What open holds would take from a link that a new request could otherwise have.
    pub fn held(&self, link: &Charge, pinned: &Pinned<'_>, now: Now) -> u64 {
        self.billing.held(link, pinned, now)
    }

    /// The statement of a balance, if its key has had a [grant](crate::billing::credits::Grant).
    pub fn statement(&self, series: SeriesId, key: Key, now: Now) -> Option<Statement> {
        self.billing.statement(series, key, &self.table().pin(), now)
    }

    /// Looks which totals are final. `now` only serves to say when others will be.
    pub fn finality(&self, now: Now) -> Finality {
        let head = self.billing.totals().head();
        let reservations = self.reservations().snapshot();
        Finality::new(head, reservations.reserved_totals(), now)
    }

    /// The charges that the table would get for a check now, at the same indexes.
    pub fn plain_charges<'c>(
        &self,
        charges: &'c [Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Cow<'c, [Charge]> {
        self.billing.plain_charges(charges, pinned, now)
    }

    /// Notes that a command was refused. Its request may still pass, and no total has its units.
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

impl MemorySize for Sessions {
    fn memory_size(&self) -> u64 {
        self.bytes()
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
}
