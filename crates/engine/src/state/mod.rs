//! The state: everything that decides a request, and is replicated or saved.
//!
//! A single node, Raft, the simulation, `log inspect` and the tests in policies all use the same
//! four methods: [`State::apply`], [`State::capture`], [`State::restore`] and [`State::hash`]. A
//! check may go straight to the table only if it has no id and no
//! [payment](crate::billing::payment), and [`State::has_margins`] is false.
//!
//! A command locks only the parts that it needs, in the order of the fields of [`State`]. No other
//! lock is taken meanwhile but the clock's, so callers may hold theirs. The exception to that order
//! is the totals in [`Billing`], which are locked last.
//!
//! See also [totals] and [shares].
//!
//! [totals]: crate::billing::totals::Total
//! [shares]: crate::memory::Share

mod commands;
mod denied_past_use;
pub mod headroom;
pub mod reserves;
mod shareholders;
mod skips;
mod snapshot;

#[cfg(test)]
mod tests;

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use core::ops::{Deref, DerefMut};

use super::allowance::Allowance;
use super::billing::Billing;
use super::billing::credits::Credits;
use super::billing::finality::Finality;
use super::billing::payment::{Statement, has_payment};
use super::billing::totals::SeriesId;
use super::billing::totals_store::Totals;
use super::charge::{Charge, LimitId};
use super::command::{Command, Outcome};
use super::decision::{Decision, Refusal, Verdict};
use super::group::{ALLOWANCE_INDEXES, Details, Group, Operands, Outcomes};
use super::key::{Key, Seed};
use super::memory::{Shareholder, ShareholderCommand, Waits};
use super::metered::{Measured, Metered, lock};
use super::numbering::{Edition, Numbering};
use super::reservation::{Reservations, Step};
use super::session::{RequestId, Sessions};
use super::store::effects::Record;
use super::store::{Call, Store};
use super::sync::{ArcSwap, Mutex, SwapGuard};
use super::table::{Lookahead, Pinned, Stamp, SweepCursor, Table};
use super::time::{Nanos, Now, Timestamp};
use headroom::Budget;
use shareholders::Shareholders;

pub use skips::{Skip, Skips};
pub use snapshot::{Capture, Contents, PendingHash, Saved};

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
    budget: Budget,
    shareholders: Shareholders,
    // Boxed, so that the locks share no cache line with what checks read.
    sessions: Box<Metered<Sessions>>,
    reservations: Box<Metered<Reservations>>,
    billing: Billing,
    store: Box<Metered<Store>>,
    skips: Box<Mutex<Skips>>,
}

/// The allowance that a leader has stated for a group. The log has no field for it, so it travels
/// as a refusal at one of the [`ALLOWANCE_INDEXES`], which no command has.
fn stated_allowance(refused: &impl Fn(usize) -> Option<Refusal>) -> Allowance {
    for (index, totals) in ALLOWANCE_INDEXES {
        if let Some(Refusal::TableFull { keys_max: max, .. }) = refused(index) {
            return Allowance { totals, max, is_for_account: false, may_be_for_account: false };
        }
    }
    Allowance::default()
}

impl State {
    /// An empty state with capacity for `keys_max` counters. All keys and ids derive from `seed`.
    pub fn new(keys_max: u64, seed: &Seed) -> Self {
        Self {
            seed: *seed,
            table: ArcSwap::from_pointee(Table::new(keys_max, seed)),
            budget: Budget::new(),
            shareholders: Shareholders::new(),
            sessions: Box::new(Metered::new(Sessions::new(seed))),
            reservations: Box::new(Metered::new(Reservations::new(seed))),
            billing: Billing::new(seed),
            store: Box::new(Metered::new(Store::new(seed))),
            skips: Box::default(),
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
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Outcome {
        if self.shareholders.is_concerned(&command, operands.charges) {
            return self.apply_beside_shareholders(
                command,
                operands,
                pinned,
                &mut || stamp.renew(),
                details,
            );
        }

        self.apply_directly(command, operands, pinned, stamp, details)
    }

    /// Applies a command without regard to what nodes answer from memory.
    fn apply_directly<F: FnMut() -> Now>(
        &self,
        command: Command,
        Operands { charges, step, calls }: Operands<'_>,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Outcome {
        let Details { readings, receipt, allowance, .. } = details;
        readings.clear();
        *receipt = None;

        match command {
            Command::Check { id: None, .. } if has_payment(charges) => self
                .billing
                .check_payments(charges, pinned, stamp, readings, allowance)
                .map_or_else(Outcome::Refused, Outcome::Decided),
            Command::Check { id: None, .. } => {
                let checked = pinned.check(charges, stamp, readings);
                if let Ok(decision) = &checked {
                    self.billing.record_check(charges, readings, decision, allowance);
                }
                checked.map_or_else(Outcome::Refused, Outcome::Decided)
            }
            Command::Check { id: Some(id), .. } => {
                self.check_once(charges, id, pinned, stamp, details).unwrap_or_else(Outcome::BadId)
            }
            Command::Amend { amend, id, .. } => self
                .amend_once(charges, amend, id, pinned, stamp, details)
                .unwrap_or_else(Outcome::BadId),
            Command::Revoke { id, is_repeat, .. } => {
                self.revoke(charges, id, is_repeat, pinned, stamp.now(), details)
            }
            Command::Reservation { id, .. } => {
                self.take_step(step.expect("it has a step"), charges, id, pinned, stamp, details)
            }
            Command::Release(permit) => Outcome::Released(pinned.release(permit, stamp)),
            Command::Untie { permit, id } => Outcome::Released(commands::untie(
                pinned,
                &mut lock(&self.sessions),
                permit,
                id,
                stamp,
            )),
            Command::Renew(permit, lease) => {
                pinned.renew(permit, lease, stamp).map_or_else(Outcome::BadLease, Outcome::Renewed)
            }
            Command::Call { .. } | Command::Evaluate { .. } | Command::Effects { .. } => {
                self.apply_to_store(command, calls, stamp.now(), details)
            }
            Command::Shareholder { shareholder, number, step, .. } => {
                let command = ShareholderCommand { shareholder, number, step };
                self.counting_shareholder(shareholder, charges, stamp.now(), allowance, || {
                    self.shareholders.perform(command, charges, pinned, stamp.now())
                })
            }
            Command::Notes { .. } => {
                self.billing.take_notes(calls, stamp.now(), allowance);
                Outcome::Accepted
            }
            Command::Open { owner } => {
                Outcome::Opened(lock(&self.sessions).open(owner, stamp.now().time))
            }
        }
    }

    /// Makes, prolongs, settles or cancels a reservation, and books the changes in the totals.
    fn take_step<F: FnMut() -> Now>(
        &self,
        step: &Step,
        charges: &[Charge],
        id: Option<RequestId>,
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        details: &mut Details,
    ) -> Outcome {
        let Details { readings, allowance, .. } = details;
        let mut sessions = match id {
            Some(id @ RequestId::Text(_)) => match self.begin_once(id, stamp.now(), allowance) {
                Ok((sessions, _)) => Some(sessions),
                Err(error) => return Outcome::BadId(error),
            },
            Some(RequestId::Numbered { .. }) => Some(lock(&self.sessions)),
            None => None,
        };
        let once = id.zip(sessions.as_deref_mut());

        let mut reservations = lock(&self.reservations);
        let payments = &mut self.billing.payments(pinned, allowance);
        let charges = &self.billing.in_current_windows(charges, stamp.now());
        let (outcome, receipt) =
            reservations.perform(step, charges, once, payments, stamp, readings);

        let verdict = match outcome {
            Outcome::Decided(Decision { verdict, .. }) => verdict,
            _ => Verdict::Allow,
        };
        self.billing.settle(reservations.take_changes(), verdict, stamp.now(), allowance);
        details.receipt = receipt;
        outcome
    }

    #[inline(never)]
    fn apply_to_store(
        &self,
        command: Command,
        bytes: &[u8],
        now: Now,
        details: &mut Details,
    ) -> Outcome {
        let mut store = lock(&self.store);
        let last_applied = store.serials().applied;
        match (command, Record::decode(bytes)) {
            // Calls are of data format 3, and are ignored once a record of effects was applied.
            (Command::Call { bytes_max, .. }, _) if last_applied == 0 => {
                details.called =
                    Call::all(bytes).map(|call| store.perform(&call, now, bytes_max)).collect();
            }
            (Command::Effects { .. }, Some(record)) if store.apply(&record, now.time) => {
                record.answer.clone_into(&mut details.answer);
            }
            _ => return Outcome::Ignored,
        }
        Outcome::Called(store.last_clear())
    }

    /// Applies a single command at a given time.
    pub fn apply_at(
        &self,
        command: Command,
        operands: Operands<'_>,
        now: Now,
        details: &mut Details,
    ) -> Outcome {
        self.apply(command, operands, &self.table().pin(), &mut Stamp::at(now), details)
    }

    /// Applies all commands of a group at one time. `refused` returns why the leader has refused a
    /// command, given by its index. The outcomes go to `outcomes`, if the caller wants them.
    pub fn apply_group(
        &self,
        group: &Group,
        now: Now,
        refused: impl Fn(usize) -> Option<Refusal>,
        mut outcomes: Option<&mut Outcomes>,
        details: &mut Details,
    ) {
        let table = self.table();
        let stamp = &mut Stamp::at(now);
        let pinned = table.pin();

        if let Some(outcomes) = &mut outcomes {
            outcomes.now = now;
            outcomes.reserve(group);
        }
        details.waits = Waits::default();
        details.allowance = stated_allowance(&refused);

        let mut ahead = Lookahead::default();
        let mut charges_end = 0;
        for (index, (command, operands)) in group.iter().enumerate() {
            charges_end += operands.charges.len();
            pinned.look_ahead(&group.charges, charges_end, &mut ahead, now);

            if let Some(refusal) = refused(index)
                && command.id().is_none_or(|id| self.needs_capacity(id, &pinned, now))
            {
                self.note_refusal(command, operands.charges, refusal, now, &details.allowance);
                details.allowance.is_for_account = false;
                if let Some(outcomes) = &mut outcomes {
                    outcomes.push(Outcome::Refused(refusal), &[]);
                }
                continue;
            }

            let outcome = self.apply(command, operands, &pinned, stamp, details);
            // A note sets this flag, and it applies only to the command after the notes.
            details.allowance.is_for_account &= matches!(command, Command::Notes { .. });
            if let Some(outcomes) = &mut outcomes {
                outcomes.push_applied(outcome, details);
            }
        }
    }

    /// How many counters, keys, balances and reservations [`State::hash`] reads.
    pub fn size(&self) -> u64 {
        let stored: u64 = lock(&self.store).size().keys.iter().sum();
        let balances = self.billing.balance_count();
        self.table().keys() + stored + balances + lock(&self.reservations).kept()
    }
}

// The work that time brings, and that no command asks for.
//
// [`State::expire`] changes later decisions, so all replicas call it at the same entry of the log.
// [`State::sweep`] only frees memory, so each node calls it when it likes.
impl State {
    /// Ends [write-offs](crate::memory), request ids, reservations and totals that are due. It may
    /// leave some for the next call, and returns whether [grants](crate::billing::credits::Grant)
    /// are among those: their notices should not wait.
    pub fn expire<F: FnMut() -> Now>(&self, stamp: &mut Stamp<F>) -> bool {
        self.table().reach(stamp.now());
        self.shareholders.expire(stamp.now());
        if self.sessions.bytes() > 0 {
            lock(&self.sessions).text_ids.expire(stamp.now().time);
        }

        let mut reservations = lock(&self.reservations);
        if reservations.is_due(stamp.now().time) {
            let table = self.table();
            let pinned = table.pin();
            reservations.expire(&mut self.billing.payments(&pinned, &Allowance::NONE), stamp);
            self.billing.settle_expired(reservations.take_changes(), stamp.now());
        }
        self.billing.maintain_totals(stamp.now(), &|key| reservations.is_held(key));
        drop(reservations);

        self.billing.maintain_credits(stamp.now())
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
    pub fn skips(&self) -> impl Deref<Target = Skips> {
        lock(&self.skips)
    }

    /// Notes the time, to learn when wall time skips. A cluster calls this after each entry, and a
    /// single node several times a second.
    pub fn note_time(&self, now: Now) {
        let registry = self.registry();
        lock(&self.skips).note(now, registry.longest_lease());
        self.billing.follow_shareholders(registry.shareholders(), now);
    }

    /// Adds a skip without moving a clock.
    #[cfg(test)]
    pub(crate) fn push_skip(&self, skip: Skip) {
        lock(&self.skips).push(skip);
    }

    /// Lets refunds ignore skips until the time is noted, as all nodes do while one has older
    /// rules.
    pub fn forget_skips(&self) {
        *lock(&self.skips) = Skips::default();
    }

    /// Marks that all nodes keep skips from `at` on, by a skip of no length if there is none yet.
    pub fn begin_skips(&self, at: Timestamp) {
        let mut skips = lock(&self.skips);
        if skips.all().is_empty() {
            skips.push(Skip { at, span: Nanos::ZERO });
        }
    }
}

// What the state needs before the number of a limit can pass to another (`numbering.rs`).
impl State {
    /// The limits that reservations or shareholders may still charge. They must keep their numbers.
    pub fn limits_in_use(&self) -> BTreeSet<LimitId> {
        let mut limits: BTreeSet<LimitId> = self.reservations().limits().collect();
        let registry = self.registry();
        limits.extend(
            registry.shareholders().iter().flat_map(Shareholder::shares).map(|share| share.limit),
        );
        limits
    }

    /// Drops the [write-offs](crate::memory) of the limits that have lost their numbers after an
    /// edition. All nodes of a cluster must do that at the same entry.
    pub fn drop_write_offs(&self, numbering: &Numbering, since: Edition) {
        self.shareholders
            .change(|registry| registry.renumber(|limit| numbering.current(limit, since)));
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
    pub fn have_holds_begun(&self) -> bool {
        self.billing.have_holds_begun()
    }

    /// Sets [`State::have_holds_begun`]. All nodes of a cluster must do that at the same entry.
    pub fn set_holds_begun(&self, have_begun: bool) {
        self.table().set_hashes_limits(!have_begun);
        self.billing.set_holds_begun(have_begun);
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
        let reservations = self.reservations().saved();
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
    pub fn note_refusal(
        &self,
        command: Command,
        charges: &[Charge],
        refusal: Refusal,
        now: Now,
        allowance: &Allowance,
    ) {
        let is_amendment = matches!(command, Command::Amend { .. });
        self.billing.note_refusal(charges, refusal, is_amendment, now, allowance);
    }
}

impl Measured for Sessions {
    fn measure(&self) -> u64 {
        self.bytes()
    }
}

impl Measured for Reservations {
    fn measure(&self) -> u64 {
        self.bytes()
    }
}

impl Measured for Store {
    fn measure(&self) -> u64 {
        self.bytes()
    }
}
