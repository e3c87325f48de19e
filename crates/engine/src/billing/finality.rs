//! Which [totals] are final: their window is closed, and no [reservation] can change them any more.
//!
//! For example, take Monday's total of a limit whose `final_after` is one hour. Its window *ends*
//! at midnight, but late charges and refunds still reach it. At 01:00 the window is *closed*, and
//! only reservations that were made on Monday can change the total. It is *final* once those are
//! gone too.
//!
//! [totals]: crate::billing::totals::Total
//! [reservation]: crate::reservation

use alloc::collections::BTreeMap;

use crate::billing::totals::{SavedTotals, Series, SeriesId, Window, to_epoch_secs};
use crate::key::Key;
use crate::time::{Now, Timestamp};

/// Seconds since 1970, by [`Now::calendar`].
type CalendarSecond = u32;

/// Tells which totals were final at one instant. Take it before you read the totals: one that it
/// calls final cannot change in between.
pub struct Finality {
    /// What is stored about totals besides the customers, such as the [`Series`] of each limit, and
    /// `reached`, the second of the last command. Its `pages` are empty.
    pub head: SavedTotals,
    /// The totals of ended windows that reservations can change, each with the second at which the
    /// last of those reservations is gone.
    reserved: BTreeMap<(Key, Window), (ReservedTotal, CalendarSecond)>,
}

/// A total that waits for a reservation.
#[derive(Clone, Copy)]
pub struct ReservedTotal {
    /// Its customer.
    pub key: Key,
    /// Its window.
    pub window: Window,
    /// Its [series](crate::billing::totals::Series), if it is for a link of a hold. Such a total
    /// may not exist yet.
    pub series: Option<SeriesId>,
}

/// Converts a cluster time to the calendar. `now` has both clocks, so a time that is 90 seconds
/// ahead on one is as far ahead on the other.
fn calendar_second_of(time: Timestamp, now: Now) -> CalendarSecond {
    to_epoch_secs(now.calendar()).saturating_add(time.since(now.time).as_secs_ceil() as u32)
}

impl Finality {
    /// `reserved_totals` has each total that a reservation can change, with the time at which that
    /// reservation is gone. It must be read after `head`.
    pub(crate) fn new(
        head: SavedTotals,
        reserved_totals: impl Iterator<Item = (ReservedTotal, Timestamp)>,
        now: Now,
    ) -> Self {
        let mut reserved = BTreeMap::new();
        for (total @ ReservedTotal { key, window, .. }, gone_at) in reserved_totals {
            let has_ended = window.ends_at <= head.last_applied_second;
            if has_ended {
                let second = calendar_second_of(gone_at, now);
                let (known, latest) = reserved.entry((key, window)).or_insert((total, second));
                // Only a hold names the series, as its total may not exist yet.
                known.series = known.series.or(total.series);
                *latest = second.max(*latest);
            }
        }
        Self { head, reserved }
    }

    /// Whether the units of a total will never change again.
    pub fn is_final(&self, series: &Series, key: Key, window: Window) -> bool {
        let is_closed = window.ends_at <= series.closed_through(self.head.last_applied_second);
        is_closed && !self.reserved.contains_key(&(key, window))
    }

    /// The totals that wait for reservations, each with the second at which its wait ends at the
    /// latest, unless a reservation is prolonged.
    pub fn reserved(&self) -> impl Iterator<Item = (ReservedTotal, CalendarSecond)> {
        self.reserved.values().copied()
    }
}
