//! Determines which usage totals are final.
//!
//! A total can still change after its window has ended. Take Monday's total on a limit whose
//! `final_after` is one hour. The window *ends* at midnight, but late charges and refunds still
//! reach it. At 01:00 the window is *closed*, and only reservations made on Monday can change the
//! total. Once those are gone too, the total is *final*.

use alloc::collections::BTreeMap;

use crate::billing::totals::{SavedTotals, Series, SeriesId, Window, to_epoch_secs};
use crate::key::Key;
use crate::time::{Now, Timestamp};

/// Seconds since the Unix epoch, according to [`Now::calendar`].
type CalendarSecond = u32;

/// A point-in-time view of which totals are final.
///
/// Obtain the view before reading the totals, so that a total that it reports as final cannot
/// change in between.
pub struct Finality {
    /// The metadata of the totals, such as each limit's [`Series`] and `last_applied_second`. Its
    /// `pages` are empty.
    pub head: SavedTotals,
    /// The totals of ended windows that have a reservation, each with the time when its last
    /// reservation is gone.
    reserved: BTreeMap<(Key, Window), (ReservedTotal, CalendarSecond)>,
}

/// A total that the settlement of a reservation can still change.
#[derive(Clone, Copy)]
pub struct ReservedTotal {
    pub key: Key,
    pub window: Window,
    /// Set only for a link of a hold, whose total may not exist yet.
    pub series: Option<SeriesId>,
}

/// Converts a cluster time that is not in the past to calendar seconds, rounding up.
fn calendar_second_of(time: Timestamp, now: Now) -> CalendarSecond {
    to_epoch_secs(now.calendar()).saturating_add(time.since(now.time).as_secs_ceil() as u32)
}

impl Finality {
    /// Creates the view. `reserved_totals` yields each total that a reservation can change, with
    /// the time when that reservation is gone. It must be read after `head`.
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
                known.series = known.series.or(total.series);
                *latest = second.max(*latest);
            }
        }
        Self { head, reserved }
    }

    /// Returns whether the total's units will never change again.
    pub fn is_final(&self, series: &Series, key: Key, window: Window) -> bool {
        let is_closed = window.ends_at <= series.closed_through(self.head.last_applied_second);
        is_closed && !self.reserved.contains_key(&(key, window))
    }

    /// Returns the totals of ended windows that are waiting for reservations. Each comes with the
    /// latest end of its wait, unless a reservation is extended.
    pub fn reserved(&self) -> impl Iterator<Item = (ReservedTotal, CalendarSecond)> {
        self.reserved.values().copied()
    }
}
