//! What the [shareholders] and [write-offs] mean for each limit, in a form that all threads read.
//!
//! For example, three shareholders have a [`Share`] of 100 each, so the margin of the limit is 300.
//! If one is lost, the margin falls to 200, and there is a write-off of 100. A counter owes the
//! units of a write-off until that ends, or a [mark] says that it has paid.
//!
//! [shareholders]: crate::memory::Shareholder
//! [write-offs]: crate::memory
//! [mark]: crate::memory::flags

use alloc::vec::Vec;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, LimitId, PastCharge};
use crate::decision::{Decision, Reading, Refusal, Verdict, binding_index};
use crate::kinds::CounterStorage;
use crate::quota::Quota;
use crate::sync::{AtomicBool, Ordering};
use crate::table::{DecisionClock, Pinned};
use crate::time::{Nanos, Now};

use super::flags::{CounterFlag, CounterFlags};
use super::share::Share;
use super::write_off::{ShareBound, WRITE_OFFS_MAX, WriteOff};

/// The margins and write-offs of all limits. When they change, new ones replace these.
///
/// A limit's *margin* is the sum of all shareholders' shares of it.
pub struct OutstandingSharesMap {
    /// The margin of each limit, indexed by the limit's number.
    limits: Vec<OutstandingShares>,
    /// How many shareholders there are.
    pub(super) holder_count: u64,
    pub(super) bound: Option<ShareBound>,
    pub(super) flags: CounterFlags,
    is_current: AtomicBool,
}

/// What one limit leaves to shareholders.
#[derive(Clone, Default)]
pub(super) struct OutstandingShares {
    /// The sum of the shares of all shareholders.
    pub(super) units: u64,
    /// The units of each of those shares.
    pub(super) shares: Vec<u64>,
    pub(super) write_offs: Vec<WriteOff>,
}

impl OutstandingSharesMap {
    pub(super) fn new(
        limits: Vec<OutstandingShares>,
        holder_count: u64,
        bound: Option<ShareBound>,
    ) -> Self {
        Self {
            limits,
            holder_count,
            bound,
            flags: CounterFlags::new(),
            is_current: AtomicBool::new(true),
        }
    }

    /// Tells threads that still use these margins not to trust the table. Call it before the table
    /// changes under newer margins, or is replaced.
    pub fn invalidate(&self) {
        // Relaxed: a thread acquires what is written next, and asks after it has read the table.
        self.is_current.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Relaxed)
    }

    /// The bound on shares. `None`: a member of the cluster runs an older release, which has no
    /// bound.
    pub fn bound(&self) -> Option<ShareBound> {
        self.bound
    }

    /// The limits that have a margin or a write-off.
    pub fn limits(&self) -> impl Iterator<Item = LimitId> {
        (0..)
            .map(LimitId)
            .zip(&self.limits)
            .filter(|(_, limit_shares)| limit_shares.has_shares_or_write_offs())
            .map(|(limit, _)| limit)
    }

    /// What a charge's counter leaves to shareholders, if anything.
    #[inline]
    pub(super) fn for_charge(&self, charge: &Charge) -> Option<&OutstandingShares> {
        let counts_units = match &charge.quota {
            // The units of a lockout cannot be set aside: they could begin a block.
            Quota::Sliding(sliding) => sliding.block() == Nanos::ZERO,
            quota => quota.storage() == CounterStorage::Numbers,
        };
        self.limits
            .get(usize::from(charge.limit.0))
            .filter(|limit_shares| counts_units && limit_shares.has_shares_or_write_offs())
    }

    /// The largest share that concerns a quota.
    pub(super) fn share_max(&self, quota: &Quota) -> u64 {
        self.bound.map_or(u64::MAX, |_| Share::units_max(quota))
    }

    /// The written-off units that a charge's counter does not contain. Ask before the counter is
    /// read: a bucket pays before it gets its mark.
    ///
    /// # Errors
    /// See [`Refusal`].
    #[inline]
    pub fn unpaid_write_off_units(
        &self,
        charge: &Charge,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<u64, Refusal> {
        let write_offs =
            self.for_charge(charge).map_or(&[][..], |limit_shares| &limit_shares.write_offs);
        // A link may have write-offs from an earlier policy. They must not become overage.
        if charge.on.chain_position().is_some()
            || !write_offs.iter().any(|write_off| write_off.applies_to(&charge.quota, now))
        {
            return Ok(0);
        }

        let share_max = self.share_max(&charge.quota);
        let is_full = write_offs.len() == WRITE_OFFS_MAX;
        let counting = write_offs.iter().enumerate().filter(|(index, write_off)| {
            // In a full list, the first write-off may be the sum of several. So the second one
            // stands in for the size of its shares.
            let share = if *index == 0 && is_full { write_offs[1].units } else { write_off.units };
            share <= share_max && write_off.applies_to(&charge.quota, now)
        });

        let paid_through =
            self.flags.expires_at(CounterFlag::WriteOffsPaid, charge.key, pinned, now)?;
        let unpaid = counting.filter(|(_, write_off)| Some(write_off.ends_at()) > paid_through);
        Ok(unpaid.fold(0, |sum, (_, write_off)| sum.saturating_add(write_off.units)))
    }

    /// Notes that a counter owes nothing any more. Returns false if the mark cannot be set, which
    /// happens only on a single node whose table is full.
    pub(super) fn mark_paid(&self, charge: &Charge, pinned: &Pinned<'_>, now: Now) -> bool {
        let last = self.for_charge(charge).and_then(|limit_shares| limit_shares.write_offs.last());
        last.is_none_or(|last| {
            self.flags
                .extend(CounterFlag::WriteOffsPaid, charge.key, last.ends_at(), pinned, now)
                .is_ok()
        })
    }

    /// Whether one of the charges is on a limit with a write-off.
    pub fn has_write_off(&self, charges: &[Charge]) -> bool {
        charges
            .iter()
            .filter_map(|charge| self.for_charge(charge))
            .any(|limit_shares| !limit_shares.write_offs.is_empty())
    }

    /// Whether a plain check surely leaves all margins, so that the shareholders do not concern it.
    /// Write-offs are not looked at.
    #[inline]
    pub(crate) fn has_headroom_after(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
    ) -> bool {
        if charges.len() > CHARGES_MAX {
            return false;
        }

        for (index, charge) in charges.iter().enumerate() {
            let is_simple = charge.on == ChargeOn::Allow
                && charges[..index].iter().all(|other| other.key != charge.key);
            if !is_simple {
                return false;
            }

            let Ok(fill) = pinned.read(charge, now) else { return false };
            let needed = self
                .for_charge(charge)
                .map_or(0, |limit_shares| charge.cost.saturating_add(limit_shares.units));
            if charge.quota.remaining(fill) < needed {
                return false;
            }
        }
        true
    }

    /// Charges a bucket the written-off units that it owes. Other kinds withhold them instead.
    pub(super) fn charge_write_offs(
        &self,
        charge: &Charge,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<(), Refusal> {
        if let Quota::Bucket(_) = charge.quota
            && let written_off @ 1.. = self.unpaid_write_off_units(charge, pinned, now)?
        {
            // An override may be far smaller than a share, if there is no bound. A new quota leaves
            // no more debt either.
            let units = written_off.min(charge.quota.limit());
            let decision_clock = &mut DecisionClock::at(now);
            pinned.overrun(charge, units, decision_clock)?;
            if !self.mark_paid(charge, pinned, now) {
                // Without its mark, the bucket would pay again at its next use.
                let past = PastCharge { units, at: now.time, window: None };
                pinned.refund(charge, units, past, decision_clock);
            }
        }
        Ok(())
    }

    /// Like [`Pinned::peek`], but written-off units count as used.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn peek(
        &self,
        charges: &[Charge],
        pinned: &Pinned<'_>,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Result<Decision, Refusal> {
        let decision = pinned.peek(charges, &mut DecisionClock::at(now), readings)?;
        for (charge, reading) in charges.iter().zip(&mut *readings) {
            if let written_off @ 1.. = self.unpaid_write_off_units(charge, pinned, now)? {
                let cost = reading.cost.saturating_add(written_off);
                let fill = pinned.read(&Charge { cost, ..*charge }, now)?;
                reading.fill = charge.quota.with_units(fill, written_off, now);
                reading.fits = charge.fits(reading.fill, reading.cost);
            }
        }

        let passes = readings.iter().all(Reading::passes);
        let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
        let delay = if passes { decision.delay } else { Nanos::ZERO };
        Ok(Decision { verdict, binding: binding_index(verdict, readings), delay, ..decision })
    }
}

impl OutstandingShares {
    fn has_shares_or_write_offs(&self) -> bool {
        self.units > 0 || !self.write_offs.is_empty()
    }
}
