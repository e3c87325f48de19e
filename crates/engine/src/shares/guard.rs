//! Keeps commands in the log from spending units that share holders may have admitted.
//!
//! | a check or reservation would leave | result |
//! | --- | --- |
//! | all outstanding shares | applied as usual |
//! | less, but the shares of unconfirmed holders | the counter is suspended |
//! | less than that | the counter is suspended, and the command waits |
//! | less than that, after the wait | those shares are withheld, so the command is denied |
//!
//! *Withheld* units count as spent while a command is decided. Unpaid write-offs are withheld too.
//!
//! For example, three holders have shares of 100. A check that leaves 300 units proceeds. A check
//! that would leave 250 suspends the counter and waits for confirmations. It is then decided again,
//! and must leave 100 only for each holder that has still not confirmed.
//!
//! A command that sets a counter or returns units always suspends the counter and waits. Otherwise
//! it could overtake units that were admitted earlier but not yet flushed.

use alloc::vec::Vec;

use crate::charge::{Amend, Charge, Effect, PastCharge};
use crate::decision::{Reading, Refusal, Verdict};
use crate::kinds::{Fill, SUB_WINDOWS};
use crate::quota::Quota;
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now};

use super::outstanding::OutstandingSharesMap;
use super::registry::{ShareRegistry, ShareSuspension};
use super::step::{FlushWait, Lease};

/// The retry time for a denial that is due only to unconfirmed holders' shares.
const RETRY_AFTER: Nanos = Nanos::from_secs(1);

/// The commands of one batch that are waiting for flushes so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchWaits {
    flush_wait: Option<FlushWait>,
    /// Whether an amendment is among the waiting commands.
    has_amendment: bool,
}

impl BatchWaits {
    /// Records the wait that the next command needs, and returns the wait that it must observe.
    ///
    /// Checks may overtake each other, but an amendment keeps its position relative to the commands
    /// around it.
    pub(crate) fn push(
        &mut self,
        needed: Option<FlushWait>,
        is_amendment: bool,
    ) -> Option<FlushWait> {
        let earlier = self.flush_wait.filter(|_| is_amendment || self.has_amendment);
        let flush_wait = needed.or(earlier)?;
        self.flush_wait = Some(flush_wait.merge(self.flush_wait));
        self.has_amendment |= is_amendment;
        Some(flush_wait)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CostMode {
    /// The command takes its whole cost or nothing.
    WholeCost,
    /// The command may take less than its cost, as a reservation can.
    UpToCost,
}

/// The constraints on applying one command.
#[derive(Default)]
pub(crate) struct GuardOutcome {
    /// If set, the command must not be applied yet.
    pub(crate) flush_wait: Option<FlushWait>,
    withheld: Vec<WithheldUnits>,
}

/// Units of one counter that the command must treat as spent.
struct WithheldUnits {
    charge: Charge,
    written_off: u64,
    /// The shares of holders that have not confirmed the counter's suspension.
    unflushed: u64,
}

impl ShareRegistry {
    /// Returns the constraints on a check or reservation, following the table in the module
    /// documentation. `readings` is scratch space.
    pub(crate) fn guard_charges(
        &mut self,
        charges: &[Charge],
        cost_mode: CostMode,
        outstanding: &OutstandingSharesMap,
        pinned: &Pinned<'_>,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<GuardOutcome, Refusal> {
        for charge in charges {
            outstanding.charge_write_offs(charge, pinned, now)?;
        }
        let may_pass = outstanding.peek(charges, pinned, now, readings)?.verdict == Verdict::Allow;
        let may_take = may_pass || cost_mode == CostMode::UpToCost;

        let mut guard_outcome = GuardOutcome::default();
        for (index, (charge, reading)) in charges.iter().zip(readings).enumerate() {
            let Some(limit_shares) = outstanding.for_charge(charge) else { continue };
            if charges[..index].iter().any(|earlier| earlier.key == charge.key) {
                continue;
            }

            let takes = may_take && reading.cost > 0 && charge.effect == Effect::Enforce;
            let leaves = |units: u64| reading.remaining() >= reading.cost.saturating_add(units);
            let applies_to_quota = |share: &u64| *share <= outstanding.share_max(&charge.quota);

            // Only the shares that apply to this quota matter. The sum of all shares is an upper
            // bound, and serves as a cheap first test.
            let mut unflushed = 0;
            if takes
                && !leaves(limit_shares.units)
                && let units @ 1.. =
                    limit_shares.shares.iter().copied().filter(applies_to_quota).sum()
                && !leaves(units)
            {
                let suspension = self.suspend(charge.key, outstanding, pinned, now)?;
                let shares = self
                    .unconfirmed(suspension.number)
                    .map(|share_holder| share_holder.share(charge.limit));
                let unconfirmed_units = shares.filter(applies_to_quota).sum();
                if !leaves(unconfirmed_units) {
                    unflushed = unconfirmed_units;
                }
                if unflushed > 0
                    && let Some(flush_wait) = self.flush_wait(suspension, Lease::wait_max, now)
                {
                    guard_outcome.flush_wait = Some(flush_wait.merge(guard_outcome.flush_wait));
                }
            }

            let written_off = outstanding.unpaid_write_off_units(charge, pinned, now)?;
            if unflushed > 0 || written_off > 0 {
                guard_outcome.withheld.push(WithheldUnits {
                    charge: *charge,
                    written_off,
                    unflushed,
                });
            }
        }
        Ok(guard_outcome)
    }

    /// Returns the constraints on an amendment. Unless it only adds units, an amendment suspends
    /// its counters, and waits until each holder has confirmed or its lease has ended.
    pub(crate) fn guard_amendment(
        &mut self,
        charges: &[Charge],
        amend: Amend,
        outstanding: &OutstandingSharesMap,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<GuardOutcome, Refusal> {
        let mut guard_outcome = GuardOutcome::default();
        for charge in charges {
            outstanding.charge_write_offs(charge, pinned, now)?;
            if outstanding.for_charge(charge).is_some_and(|limit_shares| limit_shares.units > 0)
                && !matches!(amend, Amend::Add(_) | Amend::AddCost | Amend::Late(_))
                && let suspension = self.suspend(charge.key, outstanding, pinned, now)?
                && let Some(flush_wait) = self.flush_wait(suspension, |lease| lease.0, now)
            {
                guard_outcome.flush_wait = Some(flush_wait.merge(guard_outcome.flush_wait));
            }
        }
        Ok(guard_outcome)
    }

    /// Returns the remaining wait for holders to confirm `suspension`. `None` if the wait is over,
    /// or no holder with a valid lease is unconfirmed.
    fn flush_wait(
        &self,
        suspension: ShareSuspension,
        wait_max: fn(Lease) -> Nanos,
        now: Now,
    ) -> Option<FlushWait> {
        let awaited = self
            .unconfirmed(suspension.number)
            .filter(|share_holder| !share_holder.is_lease_expired(now.time));
        let end =
            awaited.map(|share_holder| suspension.at.after(wait_max(share_holder.lease))).max()?;
        (end > now.time)
            .then(|| FlushWait { suspension: suspension.number, wait_max: end.since(now.time) })
    }

    /// Runs `apply`, which returns its outcome and whether it amended the counters, and then
    /// corrects for shares.
    ///
    /// A counter that is set no longer owes any write-offs. A refund to a sliding window continues
    /// into later sub-windows, because a flush may have charged the units up to a lease after their
    /// admission.
    pub(crate) fn amend<T>(
        &self,
        charges: &[Charge],
        amend: Amend,
        outstanding: &OutstandingSharesMap,
        pinned: &Pinned<'_>,
        now: Now,
        apply: impl FnOnce() -> (T, bool),
    ) -> Result<T, Refusal> {
        let used = |charge: &Charge| pinned.read(charge, now).map(|fill| fill.used().unwrap_or(0));
        let shared = || charges.iter().filter(|charge| outstanding.for_charge(charge).is_some());
        let before: Vec<u64> = shared().map(used).collect::<Result<_, _>>()?;

        let (outcome, is_amended) = apply();
        if !is_amended {
            return Ok(outcome);
        }

        let lease = self.longest_lease();
        for (charge, before) in shared().zip(before) {
            match (amend, charge.quota) {
                // If the table has no room for the flag, the counter keeps owing the write-offs,
                // which errs on the safe side.
                (Amend::Set(_), _) => _ = outstanding.mark_paid(charge, pinned, now),
                (Amend::Refund { units, charged_at, .. }, Quota::Sliding(sliding)) => {
                    let first = sliding.sub_window(charged_at);
                    let last = sliding.sub_window(charged_at.after(lease).min(now.time));
                    let has_expired = sliding.sub_window(now.time) >= first + SUB_WINDOWS as u64;
                    if has_expired {
                        continue;
                    }

                    for later in first + 1..=last {
                        let refunded = before.saturating_sub(used(charge)?);
                        let units = units.saturating_sub(refunded);
                        let offset =
                            Nanos::new((later - first) * sliding.sub_window_length().get());
                        let past = PastCharge { units, at: charged_at.after(offset), window: None };
                        pinned.refund(charge, units, past, &mut DecisionClock::at(now));
                    }
                }
                _ => {}
            }
        }
        Ok(outcome)
    }
}

impl GuardOutcome {
    /// Returns whether the command can proceed as if there were no share holders.
    pub(crate) fn is_unconstrained(&self) -> bool {
        self.flush_wait.is_none() && self.withheld.is_empty()
    }

    /// Runs `apply` with the withheld units temporarily charged to their counters. Nothing else may
    /// modify those counters meanwhile.
    pub(crate) fn with_units_withheld<R>(
        &self,
        pinned: &Pinned<'_>,
        now: Now,
        apply: impl FnOnce() -> R,
    ) -> Result<R, Refusal> {
        debug_assert!(self.flush_wait.is_none(), "a command that must wait is not applied");

        let clock = &mut DecisionClock::at(now);
        let mut added = 0;
        let result = self.withheld.iter().try_for_each(|withheld| {
            // Convert the counter to this quota first. A bucket accepts a refund only under its own
            // quota.
            pinned.amend(&[withheld.charge], Amend::Add(0), clock, &mut Vec::new())?;
            pinned.overrun(&withheld.charge, withheld.units(), clock)?;
            added += 1;
            Ok(())
        });
        let result = result.map(|()| apply());

        // Undo the added units even if a later counter was refused.
        for withheld in &self.withheld[..added] {
            let past = PastCharge { units: withheld.units(), at: now.time, window: None };
            pinned.refund(&withheld.charge, past.units, past, clock);
        }
        result
    }

    /// Caps the retry time of each window that denied only because of unconfirmed holders, which
    /// may flush at any moment.
    pub(crate) fn cap_retry_after(&self, charges: &[Charge], readings: &mut [Reading]) {
        for (charge, reading) in charges.iter().zip(readings).filter(|(_, reading)| !reading.fits) {
            let withheld = self.withheld.iter().find(|withheld| withheld.charge.key == charge.key);
            if let Fill::Window { used, ends_after: wait, .. }
            | Fill::Sliding { used, fits_after: wait, .. } = &mut reading.fill
                && let Some(WithheldUnits { unflushed: unflushed @ 1.., .. }) = withheld
                && used.saturating_sub(*unflushed).saturating_add(reading.cost)
                    <= charge.quota.limit()
            {
                *wait = RETRY_AFTER.min(*wait);
            }
        }
    }
}

impl WithheldUnits {
    fn units(&self) -> u64 {
        self.written_off.saturating_add(self.unflushed)
    }
}
