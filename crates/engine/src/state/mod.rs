//! The state: everything that decides a request, and is replicated or saved.
//!
//! A single node, Raft, the simulation, `log inspect` and the tests in policies all use the same
//! four methods: [`State::apply`], [`State::capture`], [`State::restore`] and [`State::hash`]. A
//! check may go straight to the table only if it has no id and no
//! [payment](crate::billing::payment), and [`State::has_margins`] is false.
//!
//! A command locks only the parts that it needs, in the order of the fields of [`State`]. No other
//! lock is taken meanwhile but the clock's, so callers may hold theirs.
//!
//! See also [totals] and [shares].
//!
//! [totals]: crate::billing::totals::Total
//! [shares]: crate::memory::Share

mod amendments;
mod contents;
mod denied_past_use;
mod hash;
pub mod headroom;
mod metered;
mod numbers;
mod once;
mod payments;
pub mod reserves;
mod shareholders;
mod skips;
mod totals;
mod upkeep;

#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::sync::Arc;
use core::ops::{Deref, DerefMut};

use super::allowance::Allowance;
use super::billing::credits::{Books, Credits, SavedCredits};
use super::billing::payment::has_payment;
use super::billing::totals::{Cause, Concerned, Gap, Note, Span, seconds_of};
use super::billing::totals_store::Totals;
use super::charge::Charge;
use super::command::{Command, Outcome};
use super::decision::{Decision, Refusal, Verdict};
use super::group::{ALLOWANCE_INDEXES, Details, Group, Operands, Outcomes};
use super::key::Seed;
use super::memory::{ShareholderCommand, Waits};
use super::reservation::{Reservations, Step};
use super::session::{RequestId, Sessions};
use super::store::effects::Record;
use super::store::{Call, Store};
use super::sync::{ArcSwap, Mutex, SwapGuard};
use super::table::{Lookahead, Pinned, Stamp, Table};
use super::time::Now;
use headroom::Budget;
use metered::{Lock, Metered};
use shareholders::Shareholders;

pub use contents::{Capture, Contents, Saved};
pub use hash::PendingHash;
pub use skips::{Skip, Skips};
pub use totals::Finality;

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
    credits: Box<Metered<Credits>>,
    /// The balances of `credits`, and the holds. They are locked by customer.
    books: Arc<Books>,
    store: Box<Metered<Store>>,
    skips: Box<Mutex<Skips>>,
    totals: Totals,
}

fn lock<L: Lock>(mutex: &L) -> L::Guard<'_> {
    mutex.locked()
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
        let credits = Credits::new(seed, SavedCredits::default());
        Self {
            seed: *seed,
            table: ArcSwap::from_pointee(Table::new(keys_max, seed)),
            budget: Budget::new(),
            shareholders: Shareholders::new(),
            sessions: Box::new(Metered::new(Sessions::new(seed))),
            reservations: Box::new(Metered::new(Reservations::new(seed))),
            books: credits.books(),
            credits: Box::new(Metered::new(credits)),
            store: Box::new(Metered::new(Store::new(seed))),
            skips: Box::default(),
            totals: Totals::new(),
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

    /// What the limits that keep totals were charged.
    #[inline]
    pub fn totals(&self) -> &Totals {
        &self.totals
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
        let Refusal::TableFull { limit: full_limit, .. } = refusal else { return };
        let second = seconds_of(now.calendar());
        let gap = Gap { cause: Cause::NoCapacity, span: Span::at(second) };
        // A key without a counter is likely to be made up, and gets no total for its gap.
        let allowance = if allowance.is_for_account { allowance } else { &Allowance::NONE };

        for charge in
            charges.iter().filter(|charge| full_limit.is_none_or(|full| full == charge.limit))
        {
            let was_served = matches!(command, Command::Amend { .. })
                || charge.on.is_past_use() && charge.cost > 0;
            if self.totals.is_strict(charge) && !was_served {
                // The request is denied, so nothing is missing.
                continue;
            }
            let concerned = Concerned::by(charge, second);
            if self.totals.series_of(charge.limit).is_some()
                && (concerned.total.is_some() || self.totals.marks_whole_limits())
            {
                self.totals.note_gap(concerned, gap, now, allowance);
            }
        }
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
            Command::Check { id: None, .. } if has_payment(charges) => {
                self.check_payments(charges, pinned, stamp, details)
            }
            Command::Check { id: None, .. } => {
                let checked = pinned.check(charges, stamp, readings);
                if self.totals.is_in_use()
                    && let Ok(decision) = &checked
                {
                    self.totals.count_check(charges, readings, decision, allowance);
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
            Command::Untie { permit, id } => {
                Outcome::Released(once::untie(pinned, &mut lock(&self.sessions), permit, id, stamp))
            }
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
                self.take_notes(calls, stamp.now(), allowance);
                Outcome::Accepted
            }
            Command::Open { owner } => {
                Outcome::Opened(lock(&self.sessions).open(owner, stamp.now().time))
            }
        }
    }

    /// Applies the encoded notes of a command, up to the first that is not valid.
    #[inline(never)]
    fn take_notes(&self, mut notes: &[u8], now: Now, allowance: &mut Allowance) {
        while let Some(note) = Note::decode(&mut notes) {
            self.totals.take_note(note, now, allowance);
            if let Note::Erase(key) = note
                && self.books.erases_names()
            {
                lock(&self.credits).erase(key, seconds_of(now.calendar()));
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
        let payments = &mut self.payments(pinned, allowance);
        let charges = &self.totals.in_current_windows(charges, stamp.now());
        let (outcome, receipt) =
            reservations.perform(step, charges, once, payments, stamp, readings);

        let verdict = match outcome {
            Outcome::Decided(Decision { verdict, .. }) => verdict,
            _ => Verdict::Allow,
        };
        let changes =
            reservations.take_changes().filter(|(charge, _)| self.totals.bills(charge, verdict));
        self.totals.count_reserved(changes, stamp.now(), allowance);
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
        let balances: u64 = lock(&self.credits).customers().values().sum();
        self.table().keys() + stored + balances + lock(&self.reservations).kept()
    }
}
