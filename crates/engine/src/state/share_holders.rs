//! Applies commands while [quota shares](crate::shares) are outstanding.
//!
//! Share holders allow requests that the table does not show yet. A command on a limit with shares
//! must therefore leave capacity for those shares, or wait for the holders to flush.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::batch::{CommandDetails, Operands};
use crate::billing::payment::has_payment;
use crate::charge::{Amend, Charge, LimitId};
use crate::command::{Command, Outcome};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::growth_budget::GrowthBudget;
use crate::metered::lock;
use crate::shares::{
    CostMode, GuardOutcome, OutstandingSharesMap, ShareBound, ShareHolderCommand, ShareHolderId,
    ShareRegistry, StepOutcome,
};
use crate::sync::{ArcSwap, AtomicBool, AtomicU64, Mutex, Ordering};
use crate::table::{DecisionClock, LIMITS_MAX, Pinned};
use crate::time::Now;

use super::State;

/// The share registry, and summaries of it that threads read without locking.
///
/// Relaxed ordering is enough for the flags: only the thread that applies the log sets them, and
/// other threads can only clear them.
pub(super) struct ShareHolders {
    registry: Box<Mutex<ShareRegistry>>,
    outstanding: ArcSwap<OutstandingSharesMap>,
    /// Whether there is any share holder or write-off.
    has_outstanding: AtomicBool,
    /// A bitmap of the limits that have outstanding shares or write-offs.
    limits: Box<[AtomicU64]>,
}

impl ShareHolders {
    pub(super) fn new() -> Self {
        Self {
            registry: Box::default(),
            outstanding: ArcSwap::from_pointee(
                ShareRegistry::default().outstanding_shares(Some(ShareBound::STANDALONE)),
            ),
            has_outstanding: AtomicBool::new(false),
            limits: (0..LIMITS_MAX / 64).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    #[inline]
    fn has_outstanding(&self) -> bool {
        self.has_outstanding.load(Ordering::Relaxed)
    }

    #[inline]
    fn has_outstanding_for(&self, LimitId(limit): LimitId) -> bool {
        let word = self.limits.get(usize::from(limit / 64));
        word.is_some_and(|word| word.load(Ordering::Relaxed) >> (limit % 64) & 1 == 1)
    }

    /// Returns whether `command` may touch a counter with outstanding shares or write-offs.
    #[inline(always)]
    pub(super) fn affects(&self, command: &Command, charges: &[Charge]) -> bool {
        self.has_outstanding()
            && match command {
                Command::Check { .. } | Command::Amend { .. } => {
                    charges.iter().any(|charge| self.has_outstanding_for(charge.limit))
                }
                Command::Reservation { .. } => true,
                _ => false,
            }
    }

    /// Runs `change`, which modifies the registry or replaces the table, and republishes the
    /// outstanding shares. The old map is invalidated first, so that no thread uses it with the new
    /// table.
    pub(super) fn update(&self, change: impl FnOnce(&mut ShareRegistry)) {
        let mut registry = lock(&self.registry);
        self.outstanding.load().invalidate();
        change(&mut registry);
        self.publish(&registry);
    }

    fn publish(&self, registry: &ShareRegistry) {
        self.publish_with(registry, self.outstanding.load().bound());
    }

    fn publish_with(&self, registry: &ShareRegistry, bound: Option<ShareBound>) {
        let outstanding = registry.outstanding_shares(bound);
        let mut words = [0_u64; LIMITS_MAX / 64];
        for LimitId(limit) in outstanding.limits() {
            words[usize::from(limit / 64)] |= 1 << (limit % 64);
        }

        self.outstanding.swap(Arc::new(outstanding)).invalidate();
        for (published, word) in self.limits.iter().zip(words) {
            published.store(word, Ordering::Relaxed);
        }
        let has_outstanding = !registry.holders().is_empty() || words.iter().any(|word| *word != 0);
        self.has_outstanding.store(has_outstanding, Ordering::Relaxed);
    }

    #[inline(never)]
    pub(super) fn apply(
        &self,
        command: ShareHolderCommand,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Outcome {
        let mut registry = lock(&self.registry);
        let outcome = registry.apply(command, charges, &self.outstanding.load(), pinned, now);
        if outcome == StepOutcome::SharesChanged {
            self.publish(&registry);
        }

        match outcome {
            StepOutcome::FlushRequested(flush_wait) => Outcome::AwaitingFlush(flush_wait),
            StepOutcome::Ignored => Outcome::Ignored,
            _ => Outcome::Accepted,
        }
    }

    #[inline]
    pub(super) fn expire(&self, now: Now) {
        if self.has_outstanding()
            && let mut registry = lock(&self.registry)
            && registry.prune(now)
        {
            self.publish(&registry);
        }
    }
}

impl State {
    /// Locks the registry of share holders for reading.
    pub fn share_registry(&self) -> impl Deref<Target = ShareRegistry> {
        lock(&self.share_holders.registry)
    }

    pub fn outstanding_shares(&self) -> Arc<OutstandingSharesMap> {
        self.share_holders.outstanding.load_full()
    }

    /// Sets the cap on shares per limit. All replicas must call this at the same log entry.
    pub fn set_share_bound(&self, bound: Option<ShareBound>) {
        self.share_holders.publish_with(&self.share_registry(), bound);
    }

    /// Returns whether there is any share holder or write-off.
    #[inline]
    pub fn has_outstanding_shares(&self) -> bool {
        self.share_holders.has_outstanding()
    }

    /// Returns whether any of the charged limits has a share holder or a write-off.
    #[inline]
    pub fn has_outstanding_shares_for(&self, charges: &[Charge]) -> bool {
        self.has_outstanding_shares()
            && charges.iter().any(|charge| self.share_holders.has_outstanding_for(charge.limit))
    }

    /// Writes off all share holders, because a different instance is taking over this state.
    pub fn write_off_share_holders(&self, now: Now) {
        self.share_holders.update(|registry| registry.write_off_all(now));
    }

    /// Runs `apply`, which applies a share holder's command, and updates the usage totals with the
    /// resulting write-off, or with `charges` if the command was accepted.
    pub(super) fn with_share_holder_billing(
        &self,
        share_holder: ShareHolderId,
        charges: &[Charge],
        now: Now,
        growth_budget: &GrowthBudget,
        apply: impl FnOnce() -> Outcome,
    ) -> Outcome {
        if !self.totals().is_in_use() {
            return apply();
        }

        let registry = self.share_registry();
        let before = registry.holders().iter().find(|known| known.id == share_holder).cloned();
        let written_off = registry.written_off();
        drop(registry);

        let outcome = apply();
        let is_written_off = self.share_registry().written_off() > written_off;

        if is_written_off && let Some(lost) = before {
            self.billing.record_write_off(&lost, now, growth_budget);
        } else if outcome == Outcome::Accepted {
            self.billing.record_flush(charges, now, growth_budget);
        }
        outcome
    }

    /// Like [`Pinned::peek`], but counts written-off units as used.
    ///
    /// # Errors
    ///
    /// See [`Refusal`].
    #[inline]
    pub fn peek<F: FnMut() -> Now>(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        if has_payment(charges) {
            return self.peek_payments(charges, pinned, clock.now(), readings);
        }

        if self.has_outstanding_shares_for(charges)
            && let outstanding = self.share_holders.outstanding.load()
            && outstanding.has_write_off(charges)
        {
            let decision = outstanding.peek(charges, pinned, clock.now(), readings)?;
            if decision.verdict == Verdict::Allow {
                return Ok(decision);
            }

            // A concurrent command may have been withholding the written-off units in the counter,
            // so that they counted twice. Locking the registry excludes such commands.
            let _registry = self.share_registry();
            return outstanding.peek(charges, pinned, clock.now(), readings);
        }
        pinned.peek(charges, clock, readings)
    }

    #[inline(never)]
    fn peek_payments(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        self.billing.peek_payments(charges, pinned, now, readings, |plain, readings| {
            self.peek(plain, pinned, &mut DecisionClock::at(now), readings)
        })
    }

    /// Applies a command for which [`ShareHolders::affects`] is true.
    ///
    /// Checks that are far from their limits take a fast path, because an overloaded cluster sends
    /// many of them through the log.
    #[inline(never)]
    pub(super) fn apply_with_shares(
        &self,
        command: Command,
        operands: Operands<'_>,
        pinned: &Pinned<'_>,
        time: &mut dyn FnMut() -> Now,
        details: &mut CommandDetails,
    ) -> Outcome {
        let charges = operands.charges;
        if let Command::Check { id: None, .. } = command
            && let outstanding = self.share_holders.outstanding.load()
            && !outstanding.has_write_off(charges)
            && details.waits.push(None, false).is_none()
            && let now = time()
            && outstanding.has_headroom_after(charges, pinned, now)
        {
            debug_assert!(
                lock(&self.share_holders.registry)
                    .guard_charges(
                        charges,
                        CostMode::WholeCost,
                        &outstanding,
                        pinned,
                        now,
                        &mut Vec::new()
                    )
                    .is_ok_and(|guard_outcome| guard_outcome.is_unconstrained()),
                "the fast path must agree with the guard"
            );
            return self.apply_unguarded(
                &command,
                operands,
                &mut None,
                pinned,
                &mut DecisionClock::at(now),
                details,
            );
        }

        self.apply_guarded(command, operands, pinned, time, details)
            .unwrap_or_else(Outcome::Refused)
    }

    /// Applies a command under the registry lock, withholding the units that share holders may have
    /// allowed. The command may instead have to wait for the holders to flush.
    #[inline(never)]
    fn apply_guarded(
        &self,
        command: Command,
        operands: Operands<'_>,
        pinned: &Pinned<'_>,
        time: &mut dyn FnMut() -> Now,
        details: &mut CommandDetails,
    ) -> Result<Outcome, Refusal> {
        let Operands { charges, step, .. } = operands;
        let mut registry = lock(&self.share_holders.registry);
        let outstanding = self.share_holders.outstanding.load();
        let now = time();
        let clock = &mut DecisionClock::at(now);
        let mut apply = |details: &mut CommandDetails| {
            self.apply_unguarded(&command, operands, &mut None, pinned, clock, details)
        };

        let readings = &mut details.readings;
        let guard_outcome = if command.id().is_some_and(|id| self.is_completed(id, now.time)) {
            Ok(GuardOutcome::default())
        } else if let Command::Amend { amend, .. } = command {
            registry.guard_amendment(charges, amend, &outstanding, pinned, now)
        } else if let Some(step) = step {
            let requested_charges =
                lock(&self.reservations).max_charges(step, charges, pinned, now);
            if !self.has_outstanding_shares_for(&requested_charges) {
                return Ok(apply(details));
            }
            registry.guard_charges(
                &requested_charges,
                CostMode::UpToCost,
                &outstanding,
                pinned,
                now,
                readings,
            )
        } else {
            let plain = self.plain_charges(charges, pinned, now);
            registry.guard_charges(&plain, CostMode::WholeCost, &outstanding, pinned, now, readings)
        };

        // A command that is refused or must wait has to leave `details` empty.
        details.readings.clear();
        details.receipt = None;
        let guard_outcome = guard_outcome?;
        let is_amendment = matches!(command, Command::Amend { .. });
        if let Some(flush_wait) = details.waits.push(guard_outcome.flush_wait, is_amendment) {
            return Ok(Outcome::AwaitingFlush(flush_wait));
        }

        if let Command::Amend { amend, .. } = command {
            let outcome = registry.amend(charges, amend, &outstanding, pinned, now, || {
                let outcome = apply(details);
                (outcome, matches!(outcome, Outcome::Amended(_)))
            })?;
            if matches!((amend, outcome), (Amend::Refund { .. }, Outcome::Amended(_))) {
                // The registry may have refunded more units, so read the counters again.
                pinned.amend(
                    charges,
                    Amend::Add(0),
                    &mut DecisionClock::at(now),
                    &mut details.readings,
                )?;
            }
            return Ok(outcome);
        }

        let mut outcome = guard_outcome.with_units_withheld(pinned, now, || apply(details))?;
        if let Outcome::Decided(decision) = &mut outcome {
            guard_outcome.cap_retry_after(charges, &mut details.readings);
            decision.binding = binding_index(decision.verdict, &details.readings);
        }
        Ok(outcome)
    }
}
