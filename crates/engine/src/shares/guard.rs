//! Makes the commands of the log leave headroom for what [shareholders] may have admitted.
//!
//! | after a check or a reservation, a counter would have | what happens |
//! | --- | --- |
//! | its margin left | nothing |
//! | less, but the shares of all shareholders that have not confirmed | it is closed |
//! | less | it is closed, and the command waits |
//! | less, and the command has waited long enough | their shares are set aside, so it is denied |
//!
//! A command that sets a counter or gives units back always closes it and waits. Otherwise it could
//! overtake units that were admitted before it, but are not flushed yet.
//!
//! For example, three shareholders have [shares] of 100. A check that leaves 300 units goes on. One
//! that would leave 250 closes the counter and waits for the shareholders to confirm. It is then
//! judged again, and must leave 100 only for each shareholder that still has not confirmed.
//!
//! The units that a counter owes for [write-offs] are set aside too: they count as used while the
//! command is decided.
//!
//! [shareholders]: crate::memory::Shareholder
//! [shares]: crate::memory::Share
//! [write-offs]: crate::memory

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

/// A request that is denied only for the share of a silent shareholder is told to wait this long.
const RETRY_AFTER: Nanos = Nanos::from_secs(1);

/// The commands of a group that wait so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchWaits {
    flush_wait: Option<FlushWait>,
    has_amendment: bool,
}

impl BatchWaits {
    /// What the next command waits for, given what it needs itself. Checks may overtake each other,
    /// but an amendment keeps its position among the commands around it.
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

/// How much of the cost of its charges a command takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CostMode {
    /// All or nothing, as a check does.
    WholeCost,
    /// Possibly less, as a reservation does.
    UpToCost,
}

/// How a command may go on.
#[derive(Default)]
pub(crate) struct GuardOutcome {
    /// The closing that shareholders must confirm before the command is applied.
    pub(crate) flush_wait: Option<FlushWait>,
    withheld: Vec<WithheldUnits>,
}

/// Units that a command must not take, although the counter does not contain them.
struct WithheldUnits {
    charge: Charge,
    /// The units of write-offs.
    written_off: u64,
    /// The shares of shareholders that have not confirmed the closing.
    unflushed: u64,
}

impl ShareRegistry {
    /// Prepares a check or a reservation, by the table at the top of this file. `readings` is
    /// scratch memory.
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

            // Close the counter only if the command would leave less than the shares that concern
            // this quota. The whole margin is no smaller, so it serves as a quick first test.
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

    /// Prepares an amendment. It waits until no shareholder can answer from memory without knowing
    /// of it.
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

    /// The wait for the shareholders that have yet to confirm a closing. `None`: none is worth
    /// waiting for.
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

    /// Performs an amendment by calling `perform`, which returns the outcome and whether the
    /// counters were amended.
    ///
    /// A counter that is set owes nothing for write-offs. A refund to a sliding window also looks
    /// in the sub-windows after that of its charge, where a flush may have put the units.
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
                // The counter is set already. If the table is too full for the mark, the counter
                // goes on owing, which never allows too much.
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
    /// Whether the command may go on as if there were no shareholders.
    pub(crate) fn is_unconstrained(&self) -> bool {
        self.flush_wait.is_none() && self.withheld.is_empty()
    }

    /// Calls `perform` while the counters contain the units that are set aside. So it decides,
    /// admits and reads as if they were used. Nothing else may change these counters meanwhile.
    pub(crate) fn with_units_withheld<R>(
        &self,
        pinned: &Pinned<'_>,
        now: Now,
        apply: impl FnOnce() -> R,
    ) -> Result<R, Refusal> {
        debug_assert!(self.flush_wait.is_none(), "a command that must wait is not performed");

        let decision_clock = &mut DecisionClock::at(now);
        let mut added = 0;
        let result = self.withheld.iter().try_for_each(|withheld| {
            // A bucket takes nothing back under another quota than its own.
            pinned.amend(&[withheld.charge], Amend::Add(0), decision_clock, &mut Vec::new())?;
            pinned.overrun(&withheld.charge, withheld.units(), decision_clock)?;
            added += 1;
            Ok(())
        });
        let result = result.map(|()| apply());

        // What was added is taken back even if a later counter was refused.
        for withheld in &self.withheld[..added] {
            let past = PastCharge { units: withheld.units(), at: now.time, window: None };
            pinned.refund(&withheld.charge, past.units, past, decision_clock);
        }
        result
    }

    /// Shortens the wait of windows that deny only because of a shareholder, which may answer at
    /// any moment.
    pub(crate) fn shorten_waits(&self, charges: &[Charge], readings: &mut [Reading]) {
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
