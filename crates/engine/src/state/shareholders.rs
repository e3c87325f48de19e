//! Applies commands so that they leave the units that [shareholders] may have allowed already.
//!
//! See also [shares] and [write-offs].
//!
//! [shareholders]: crate::memory::Shareholder
//! [shares]: crate::memory::Share
//! [write-offs]: crate::memory

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::allowance::Allowance;
use crate::billing::payment::has_payment;
use crate::charge::{Amend, Charge, LimitId};
use crate::command::{Command, Outcome};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding};
use crate::group::{Details, Operands};
use crate::memory::{
    Bound, Margins, Passage, Registry, ShareholderCommand, ShareholderId, StepOutcome, Taking,
};
use crate::metered::lock;
use crate::sync::{ArcSwap, AtomicBool, AtomicU64, Mutex, Ordering};
use crate::table::{LIMITS_MAX, Pinned, Stamp};
use crate::time::Now;

use super::State;

/// The registry, and what threads read of it without its lock. The flags are relaxed: they change
/// only on the thread that applies the log, or to false.
pub(super) struct Shareholders {
    registry: Box<Mutex<Registry>>,
    margins: ArcSwap<Margins>,
    /// Whether there is any shareholder or write-off.
    has_margins: AtomicBool,
    /// One bit for each limit that has a margin or a write-off.
    limits: Box<[AtomicU64]>,
}

impl Shareholders {
    pub(super) fn new() -> Self {
        Self {
            registry: Box::default(),
            margins: ArcSwap::from_pointee(Registry::default().margins(Some(Bound::WIDEST))),
            has_margins: AtomicBool::new(false),
            limits: (0..LIMITS_MAX / 64).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    #[inline(always)]
    fn has_margins(&self) -> bool {
        self.has_margins.load(Ordering::Relaxed)
    }

    #[inline(always)]
    fn has_margin(&self, LimitId(limit): LimitId) -> bool {
        let word = self.limits.get(usize::from(limit / 64));
        word.is_some_and(|word| word.load(Ordering::Relaxed) >> (limit % 64) & 1 == 1)
    }

    /// Whether a command may touch a counter with a margin.
    #[inline(always)]
    pub(super) fn is_concerned(&self, command: &Command, charges: &[Charge]) -> bool {
        self.has_margins()
            && match command {
                Command::Check { .. } | Command::Amend { .. } => {
                    charges.iter().any(|charge| self.has_margin(charge.limit))
                }
                Command::Reservation { .. } => true,
                _ => false,
            }
    }

    /// Runs `change`, which changes the registry or replaces the table, and then publishes new
    /// margins. The old margins are retired first, so that no thread uses them with the new table.
    pub(super) fn change(&self, change: impl FnOnce(&mut Registry)) {
        let mut registry = lock(&self.registry);
        self.margins.load().retire();
        change(&mut registry);
        self.renew(&registry);
    }

    fn renew(&self, registry: &Registry) {
        self.renew_with(registry, self.margins.load().bound());
    }

    /// Publishes the margins and the flags that follow from the registry.
    fn renew_with(&self, registry: &Registry, bound: Option<Bound>) {
        let margins = registry.margins(bound);
        let mut words = [0_u64; LIMITS_MAX / 64];
        for LimitId(limit) in margins.limits() {
            words[usize::from(limit / 64)] |= 1 << (limit % 64);
        }

        self.margins.swap(Arc::new(margins)).retire();
        for (published, word) in self.limits.iter().zip(words) {
            published.store(word, Ordering::Relaxed);
        }
        let has_margins =
            !registry.shareholders().is_empty() || words.iter().any(|word| *word != 0);
        self.has_margins.store(has_margins, Ordering::Relaxed);
    }

    #[inline(never)]
    pub(super) fn perform(
        &self,
        command: ShareholderCommand,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Outcome {
        let mut registry = lock(&self.registry);
        let outcome = registry.perform(command, charges, &self.margins.load(), pinned, now);
        if outcome == StepOutcome::Changed {
            self.renew(&registry);
        }

        match outcome {
            StepOutcome::Recalled(recall) => Outcome::Waiting(recall),
            StepOutcome::Ignored => Outcome::Ignored,
            _ => Outcome::Accepted,
        }
    }

    #[inline]
    pub(super) fn expire(&self, now: Now) {
        if self.has_margins()
            && let mut registry = lock(&self.registry)
            && registry.tidy(now)
        {
            self.renew(&registry);
        }
    }
}

impl State {
    /// Locks the registry of the nodes that answer from memory, to read it.
    pub fn registry(&self) -> impl Deref<Target = Registry> {
        lock(&self.shareholders.registry)
    }

    /// The margins that follow from the registry.
    pub fn margins(&self) -> Arc<Margins> {
        self.shareholders.margins.load_full()
    }

    /// Sets the bound on shares. All nodes of a cluster must do that at the same entry.
    pub fn set_bound(&self, bound: Option<Bound>) {
        self.shareholders.renew_with(&self.registry(), bound);
    }

    /// Whether there is any shareholder or write-off.
    #[inline(always)]
    pub fn has_margins(&self) -> bool {
        self.shareholders.has_margins()
    }

    /// Whether one of the charges is on a limit that has a shareholder or a write-off.
    #[inline(always)]
    pub fn has_margin(&self, charges: &[Charge]) -> bool {
        self.has_margins()
            && charges.iter().any(|charge| self.shareholders.has_margin(charge.limit))
    }

    /// Writes off all shareholders, because another instance goes on with this state.
    pub fn write_off_shareholders(&self, now: Now) {
        self.shareholders.change(|registry| registry.write_off_all(now));
    }

    /// Runs `perform`, a command of a shareholder, and updates the billing totals: they note a
    /// write-off, or count `charges` if the command took effect (`Accepted`).
    pub(super) fn counting_shareholder(
        &self,
        shareholder: ShareholderId,
        charges: &[Charge],
        now: Now,
        allowance: &Allowance,
        perform: impl FnOnce() -> Outcome,
    ) -> Outcome {
        if !self.billing.are_totals_in_use() {
            return perform();
        }

        let registry = self.registry();
        let before = registry.shareholders().iter().find(|known| known.id == shareholder).cloned();
        let written_off = registry.written_off();
        drop(registry);

        let outcome = perform();
        let is_written_off = self.registry().written_off() > written_off;

        if is_written_off && let Some(lost) = before {
            self.billing.record_write_off(&lost, now, allowance);
        } else if outcome == Outcome::Accepted {
            self.billing.record_flush(charges, now, allowance);
        }
        outcome
    }

    /// Like [`Pinned::peek`], but written-off units count as used.
    ///
    /// # Errors
    /// See [`Refusal`].
    #[inline]
    pub fn peek<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        stamp: &mut Stamp<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if has_payment(charges) {
            return self.peek_payments(charges, pinned, stamp.now(), readings);
        }

        if self.has_margin(charges)
            && let margins = self.shareholders.margins.load()
            && margins.has_write_off(charges)
        {
            let decision = margins.peek(charges, pinned, stamp.now(), readings)?;
            if decision.verdict == Verdict::Allow {
                return Ok(decision);
            }

            // A command may have set the written-off units aside in the counter just now, so that
            // they counted twice. No command does so while the registry is locked.
            let _registry = self.registry();
            return margins.peek(charges, pinned, stamp.now(), readings);
        }
        pinned.peek(charges, stamp, readings)
    }

    /// [`State::peek`] for a check with payments.
    #[inline(never)]
    fn peek_payments(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        self.billing.peek_payments(charges, pinned, now, readings, |plain, readings| {
            self.peek(plain, pinned, &mut Stamp::at(now), readings)
        })
    }

    /// Applies a command for which [`Shareholders::is_concerned`] holds. An overloaded cluster
    /// sends the log many checks that are far from their limits, so those take a short way.
    #[inline(never)]
    pub(super) fn apply_beside_shareholders(
        &self,
        command: Command,
        operands: Operands<'_>,
        pinned: &Pinned<'_>,
        time: &mut dyn FnMut() -> Now,
        details: &mut Details,
    ) -> Outcome {
        let charges = operands.charges;
        if let Command::Check { id: None, .. } = command
            && let margins = self.shareholders.margins.load()
            && !margins.has_write_off(charges)
            && details.waits.next(None, false).is_none()
            && let now = time()
            && margins.are_left_by(charges, pinned, now)
        {
            debug_assert!(
                lock(&self.shareholders.registry)
                    .guard_charges(
                        charges,
                        Taking::WholeCost,
                        &margins,
                        pinned,
                        now,
                        &mut Vec::new()
                    )
                    .is_ok_and(|passage| passage.is_free()),
                "the short way must agree with the guard"
            );
            return self.apply_directly(command, operands, pinned, &mut Stamp::at(now), details);
        }

        self.apply_guarded(command, operands, pinned, time, details)
            .unwrap_or_else(Outcome::Refused)
    }

    /// Applies a command under the registry's lock, so that it leaves what shareholders may have
    /// admitted. The command may have to wait for the shareholders instead.
    #[inline(never)]
    fn apply_guarded(
        &self,
        command: Command,
        operands: Operands<'_>,
        pinned: &Pinned<'_>,
        time: &mut dyn FnMut() -> Now,
        details: &mut Details,
    ) -> Result<Outcome, Refusal> {
        let Operands { charges, step, .. } = operands;
        let mut registry = lock(&self.shareholders.registry);
        let margins = self.shareholders.margins.load();
        let now = time();
        let stamp = &mut Stamp::at(now);
        let mut apply =
            |details: &mut Details| self.apply_directly(command, operands, pinned, stamp, details);

        let readings = &mut details.readings;
        let passage = if command.id().is_some_and(|id| self.is_done(id, now.time)) {
            Ok(Passage::default())
        } else if let Command::Amend { amend, .. } = command {
            registry.guard_amendment(charges, amend, &margins, pinned, now)
        } else if let Some(step) = step {
            let wanted = lock(&self.reservations).wanted(step, charges, pinned, now);
            if !self.has_margin(&wanted) {
                return Ok(apply(details));
            }
            registry.guard_charges(&wanted, Taking::UpToCost, &margins, pinned, now, readings)
        } else {
            let plain = self.plain_charges(charges, pinned, now);
            registry.guard_charges(&plain, Taking::WholeCost, &margins, pinned, now, readings)
        };

        // A command that is refused or waits must leave no details behind.
        details.readings.clear();
        details.receipt = None;
        let passage = passage?;
        let is_amendment = matches!(command, Command::Amend { .. });
        if let Some(recall) = details.waits.next(passage.recall, is_amendment) {
            return Ok(Outcome::Waiting(recall));
        }

        if let Command::Amend { amend, .. } = command {
            let outcome = registry.amend(charges, amend, &margins, pinned, now, || {
                let outcome = apply(details);
                (outcome, matches!(outcome, Outcome::Amended(_)))
            })?;
            if matches!((amend, outcome), (Amend::Refund { .. }, Outcome::Amended(_))) {
                // The registry may have refunded more, so read the counters again.
                pinned.amend(charges, Amend::Add(0), &mut Stamp::at(now), &mut details.readings)?;
            }
            return Ok(outcome);
        }

        let mut outcome = passage.with_units_aside(pinned, now, || apply(details))?;
        if let Outcome::Decided(decision) = &mut outcome {
            passage.shorten_waits(charges, &mut details.readings);
            decision.binding = binding(decision.verdict, &details.readings);
        }
        Ok(outcome)
    }
}
