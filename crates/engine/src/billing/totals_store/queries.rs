//! Reads the totals.

use crate::billing::totals::{SeriesId, Window, to_epoch_secs};
use crate::charge::Charge;
use crate::key::Key;
use crate::time::Now;

use super::{Totals, lock};

impl Totals {
    pub(crate) fn has_totals(&self, key: Key) -> bool {
        self.with_customer(key, |customer| customer.totals.is_empty()) == Some(false)
    }

    pub(super) fn series_of_total(&self, key: Key, window: Option<Window>) -> Option<SeriesId> {
        self.with_customer(key, |customer| customer.units(window?).map(|_| customer.series))?
    }

    /// Returns the quota that is left in the window containing `second`, according to its total, or
    /// `u64::MAX` if the limit is not retained.
    ///
    /// Returns 0 if the window is unknown or closed. A closed window's total omits the units that
    /// were carried out of it.
    pub(crate) fn remaining_at(&self, charge: &Charge, second: u32, now: Now) -> u64 {
        let Some(id) = self.series_of(charge.limit) else { return u64::MAX };
        let now = to_epoch_secs(now.calendar());
        let closed_through =
            lock(&self.head).series.get(&id).map(|series| series.closed_through(now));
        let window =
            self.window_at(charge, second).filter(|window| Some(window.ends_at) > closed_through);
        let Some(window) = window else { return 0 };

        let used = self.with_customer(charge.key, |customer| {
            customer.units(window).unwrap_or(0).saturating_sub(customer.carried(window))
        });
        charge.quota.limit().saturating_sub(used.unwrap_or(0).max(0).unsigned_abs())
    }

    /// Returns the units that `charge`'s key paid in `window`, net of refunds, or `None` if there
    /// is no such total.
    pub(crate) fn paid_in(&self, charge: &Charge, window: Window, now: Now) -> Option<u64> {
        let series = self.series_of_total(charge.key, Some(window))?;
        let closed_through =
            lock(&self.head).series.get(&series)?.closed_through(to_epoch_secs(now.calendar()));

        self.with_customer(charge.key, |customer| {
            let mut paid = customer.paid_in(window)?;
            if window.ends_at <= closed_through {
                for later in customer.metadata.iter().filter(|metadata| metadata.window > window) {
                    // Refunds carried by release 0.4.0 have no recorded origin, so they all count
                    // against this window.
                    let untraced = later.carried.saturating_sub(later.origins.traced);
                    paid = paid.saturating_add(untraced.min(0));
                }
            }
            Some(paid.max(0).unsigned_abs())
        })?
    }

    /// Returns the window that counts a charge made at `second`. The charge carries only two
    /// windows, so any other is looked up in the customer's totals.
    pub(super) fn window_at(&self, charge: &Charge, second: u32) -> Option<Window> {
        Window::charged_at(charge, second).or_else(|| self.stored_window_at(charge.key, second))
    }

    pub(super) fn stored_window_at(&self, key: Key, second: u32) -> Option<Window> {
        self.with_customer(key, |customer| customer.window_at(second))?
    }
}
