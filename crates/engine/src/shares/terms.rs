//! Decides checks from a node's quota shares, without waiting for the log.
//!
//! A share holder never denies. Any check that it cannot safely allow goes through the log.
//!
//! For example, three holders each have a share of 100 of a quota of 1,600. Each holder allows
//! checks while its table shows at least 300 units left and its own pending units stay within 100.
//! Flushes replicate the pending units. Near the limit, the log flags the counter as suspended, and
//! checks on that counter then go through the log.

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

/// A share holder may have at most the limit's key cap divided by this in unflushed new counters.
const NEW_KEYS_DIVISOR: u64 = 64;

/// The maximum number of unflushed new counters per share holder.
const NEW_KEYS_MAX: u64 = 65_536;

/// The maximum delay of a flush that is not [urgent](Journal::is_urgent).
pub const FLUSH_DELAY_MAX: Nanos = Nanos::from_millis(100);

/// Shares with a shorter lifetime are flushed urgently, because the delay would cost their limits
/// more than 1% of the rate.
const LIFETIME_MIN: Nanos = Nanos::new(100 * FLUSH_DELAY_MAX.get());

/// The conditions under which a share holder may allow checks, as of one log entry.
pub struct ShareTerms {
    /// The time of that entry. Counters and flags are evaluated at this time rather than on the
    /// node's own clock, because later entries may have changed them.
    pub applied_at: Now,
    /// The outstanding shares of all holders after that entry.
    pub outstanding: Arc<OutstandingSharesMap>,
    /// This node's shares, sorted by limit id.
    pub shares: Arc<[Share]>,
    /// Checks go through the log for this long before their window ends.
    pub window_end_margin: Nanos,
}

impl ShareTerms {
    /// Prefetches the pending units and the flag that [`ShareTerms::admit`] reads for `charge`.
    #[inline]
    pub fn prefetch(charge: &Charge, pending: &PendingUnits, pinned: &Pinned<'_>) {
        pending.prefetch(charge.key);
        pinned.prefetch(CounterFlag::Suspended.key_for(charge.key));
    }

    /// Allows a check from this node's shares, records its costs in `journal`, and fills `readings`
    /// with one reading per charge. Returns `None`, and records nothing, if the check must go
    /// through the log.
    ///
    /// `now` is this node's time, and `latest` is an upper bound on the leader's clock. The bound
    /// may be much later than `now`, which moves backwards whenever the node applies an old entry.
    ///
    /// The caller must first lock the journal, then load these terms, and then pin the table.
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

            // This test must come last: the table may already reflect an entry in which another
            // share holder joined.
            self.outstanding.is_current().then_some(())
        })?;

        let verdict = Verdict::Allow;
        Some(Decision::plain(verdict, binding_index(verdict, readings), now))
    }

    /// Adds one charge to the pending units, and returns this node's view of the counter at `now`.
    ///
    /// Returns `None` if the charge must go through the log, which includes any failed read. The
    /// caller must then roll back the journal.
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

        // Read the flag before the counter. Otherwise the log could exhaust the counter, and the
        // flag could expire, between the two reads.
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
        let has_capacity_for = |units: u64| quota.fits(fill, units.saturating_add(written_off));

        // Nanoseconds left in which a flush would still be applied within the counter's window.
        let flushable_for = match (quota, fill) {
            (Quota::Calendar(calendar), _)
                if calendar.opened_at(applied_at) > applied_at.calendar() =>
            {
                0
            }
            // A flush charges the window for which the check was resolved.
            (Quota::Calendar(calendar), _) if calendar.has_ended(applied_at) => 0,
            (_, Fill::Window { ends_after, .. }) => {
                let flushed_by = latest.max(now.time).after(self.window_end_margin);
                applied_at.time.after(ends_after).since(flushed_by).get()
            }
            _ => u64::MAX,
        };
        if !has_capacity_for(outstanding_units) || flushable_for == 0 {
            return None;
        }

        let is_short_lived = share.lifetime < LIFETIME_MIN;
        let window_ends_soon = flushable_for <= FLUSH_DELAY_MAX.get();
        let is_near_outstanding = || !has_capacity_for(outstanding_units.saturating_mul(2));
        journal.is_urgent |= is_short_lived || window_ends_soon || is_near_outstanding();

        // A fresh counter may not be in the table yet.
        if fill.is_fresh() && charge.cost > 0 {
            // A flush is never refused, so the table must have capacity for the new counters of all
            // share holders.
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
