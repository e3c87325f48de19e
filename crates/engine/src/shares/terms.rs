//! Decides whether a [shareholder] may allow a check from memory. It never denies.
//!
//! For example, three shareholders have [shares] of 100 of a quota of 1,600. Each allows checks
//! while its table shows at least 300 left, and its own [pending] units stay within 100.
//!
//! Pending units reach the log in [flushes]. Near the limit, the log [marks] the counter as closed,
//! and its checks then use the log.
//!
//! [shareholder]: crate::memory::Shareholder
//! [shares]: crate::memory::Share
//! [pending]: crate::memory::PendingUnits
//! [flushes]: crate::memory
//! [marks]: crate::memory::flags

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::charge::{Charge, ChargeOn};
use crate::decision::{Decision, Reading, Verdict, binding_index};
use crate::kinds::{CounterStorage, Fill};
use crate::quota::Quota;
use crate::table::Pinned;
use crate::time::{Nanos, Now, Timestamp};

use super::flags::CounterFlag;
use super::outstanding::OutstandingSharesMap;
use super::pending::{Journal, PendingUnits};
use super::share::Share;

/// A shareholder may have new counters pending up to the limit's cap on counters divided by this.
const NEW_KEYS_DIVISOR: u64 = 64;

/// The most new counters that a shareholder may have pending.
const NEW_KEYS_MAX: u64 = 65_536;

/// The longest that a flush waits if it is not [urgent](Journal::is_urgent).
pub const FLUSH_DELAY_MAX: Nanos = Nanos::from_millis(100);

/// Units that count for less time would lose more than 1 % of their rate by that delay.
const LIFETIME_MIN: Nanos = Nanos::new(100 * FLUSH_DELAY_MAX.get());

/// What a shareholder may do as of one entry of the log.
pub struct ShareTerms {
    /// The time of that entry. Counters and marks are judged at this time: later entries may have
    /// changed what the node's own clock would find.
    pub applied_at: Now,
    /// The margins after that entry.
    pub outstanding: Arc<OutstandingSharesMap>,
    /// The shareholder's shares, in the order of their limits.
    pub shares: Arc<[Share]>,
    /// Checks use the log for this long before their window ends.
    pub window_end_margin: Nanos,
}

impl ShareTerms {
    /// Begins to load the cell and the mark that [`ShareTerms::admit`] will read for this charge.
    #[inline]
    pub fn prefetch(charge: &Charge, pending: &PendingUnits, pinned: &Pinned<'_>) {
        pending.prefetch(charge.key);
        pinned.prefetch(CounterFlag::Suspended.key_for(charge.key));
    }

    /// Allows a check at the node's time `now`, and records it in the journal. `readings` becomes
    /// one reading for each charge. `None`: the check must use the log, and nothing was recorded.
    ///
    /// The leader's clock shows at most `latest`. That may be much later than `now`, which goes
    /// back whenever the node applies an old entry.
    ///
    /// Take the mandate after the journal's lock, and the table after the mandate.
    pub fn admit(
        &self,
        charges: &[Charge],
        journal: &mut Journal<'_>,
        pinned: &Pinned<'_>,
        now: Now,
        latest: Timestamp,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision> {
        readings.clear();
        journal.with_rollback(|journal| {
            for charge in charges {
                let Charge { quota, cost, effect, on, .. } = *charge;
                if on != ChargeOn::Allow {
                    return None;
                }

                let fill = match quota.storage() {
                    CounterStorage::None => {
                        quota.fits(Fill::Stateless, cost).then_some(Fill::Stateless)?
                    }
                    _ => self.admit_one(charge, journal, pinned, now, latest)?,
                };

                readings.push(Reading {
                    quota,
                    fill,
                    cost,
                    fits: true,
                    is_drained: false,
                    effect,
                    max_delay: on.max_delay(),
                });
            }

            // This must come last: the table may be of an entry at which another shareholder has
            // joined.
            self.outstanding.is_current().then_some(())
        })?;

        let verdict = Verdict::Allow;
        Some(Decision::plain(verdict, binding_index(verdict, readings), now))
    }

    /// Admits one charge. A failed read gives `None`, which leaves the check to the log.
    /// Returns the fill of its counter at `now`, as far as this node knows.
    /// After `None`, the caller must take back what was added to the journal.
    #[inline]
    fn admit_one(
        &self,
        charge: &Charge,
        journal: &mut Journal<'_>,
        pinned: &Pinned<'_>,
        now: Now,
        latest: Timestamp,
    ) -> Option<Fill> {
        let outstanding = &*self.outstanding;
        let quota = &charge.quota;
        let applied_at = self.applied_at;

        let index = self.shares.binary_search_by_key(&charge.limit, |share| share.limit).ok()?;
        let share = &self.shares[index];
        if !share.applies_to(quota) {
            return None;
        }
        let pending = journal.add(charge, share.units)?;
        debug_assert!(pending <= share.units, "pending units must stay within the share");

        // Read the mark before the counter. In the other order, the log could use up the counter
        // and the mark could end between the two reads.
        if outstanding
            .flags
            .expires_at(CounterFlag::Suspended, charge.key, pinned, applied_at)
            .ok()?
            .is_some()
        {
            return None;
        }
        let written_off = outstanding.unpaid_write_off_units(charge, pinned, applied_at).ok()?;
        let fill = pinned.read(charge, applied_at).ok()?;
        let age = now.time.since(applied_at.time);

        let outstanding_units = outstanding.for_charge(charge)?.units;
        let leaves = |units: u64| quota.fits(fill, units.saturating_add(written_off));

        // For how many nanoseconds a flush would still put the units into the right window.
        let flushable_for = match (quota, fill) {
            (Quota::Calendar(calendar), _)
                if calendar.opened_at(applied_at) > applied_at.calendar() =>
            {
                0
            }
            // A flush counts it in the window for which it was resolved.
            (Quota::Calendar(calendar), _) if calendar.has_ended(applied_at) => 0,
            (_, Fill::Window { ends_after, .. }) => {
                let flushed_by = latest.max(now.time).after(self.window_end_margin);
                applied_at.time.after(ends_after).since(flushed_by).get()
            }
            _ => u64::MAX,
        };
        if !leaves(outstanding_units) || flushable_for == 0 {
            return None;
        }

        let is_short_lived = share.lifetime < LIFETIME_MIN;
        let window_ends_soon = flushable_for <= FLUSH_DELAY_MAX.get();
        let is_near_outstanding = || !leaves(outstanding_units.saturating_mul(2));
        journal.is_urgent |= is_short_lived || window_ends_soon || is_near_outstanding();

        // A fresh counter has nothing used, so the table may not have it yet.
        if fill.is_fresh() && charge.cost > 0 {
            // Flushes are never refused, so the table must have capacity for those of all
            // shareholders.
            let new_keys_max =
                (pinned.table().keys_max(charge.limit) / NEW_KEYS_DIVISOR).min(NEW_KEYS_MAX);
            journal.add_new_key(if pinned.table().is_tight() { 0 } else { new_keys_max })?;
            pinned
                .table()
                .check_capacity(charge.limit, new_keys_max * (outstanding.holder_count + 1))
                .ok()?;
        }
        Some(quota.with_units(quota.aged(fill, age), pending.saturating_add(written_off), now))
    }
}
