//! The totals of one key.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::time::{Now, Timestamp};

use super::series::SeriesId;
use super::window::Window;
use super::{TotalsRoom, seconds_of};

/// A customer's list grows by so many totals at a time.
const GROWTH: usize = 4;

/// What one key was charged in one window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Total {
    /// The window.
    pub window: Window,
    /// It is negative if units of a final window were refunded in this one.
    pub units: i64,
}

/// One key of a kept limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Customer {
    /// Its limit.
    pub series: SeriesId,
    /// Which parts of the key `name` has, one bit each. `None`: no request has brought a name yet.
    pub shown: Option<u16>,
    /// Its name, in the encoding of the policy.
    pub name: Box<[u8]>,
    /// A correction of a final total, which waits for the customer's next window.
    pub carried: i64,
    /// The cluster time at which its last total was added.
    pub last_added_at: Timestamp,
    /// In the order of their windows.
    pub totals: Vec<Total>,
}

impl Customer {
    /// What a customer takes besides name and totals, with the free slots of its page.
    pub const BYTES: u64 = 208;

    /// What a total takes.
    pub const TOTAL_BYTES: u64 = size_of::<Total>() as u64;

    pub(crate) fn new(series: SeriesId) -> Self {
        let (name, last_added_at, totals) = Default::default();
        Self { series, shown: None, name, carried: 0, last_added_at, totals }
    }

    /// An upper bound of its memory. All machines count the same.
    pub fn bytes(&self) -> u64 {
        let totals = self.totals.len().next_multiple_of(GROWTH) as u64;
        Self::BYTES + self.name.len() as u64 + totals * Self::TOTAL_BYTES
    }

    /// Adds units to a window, or takes them off. A total gives back no more than it has. If it is final,
    /// the current window is corrected in its place. Returns false if there is no room for a new total.
    pub(crate) fn add(&mut self, window: Window, units: i64, at: Now, room: TotalsRoom) -> bool {
        let now = seconds_of(at.calendar());
        let found = self.totals.binary_search_by_key(&window, |total| total.window);
        let units = units.max(found.map_or(0, |place| -self.totals[place].units.max(0)));
        let place = match found {
            _ if units == 0 => return true,
            _ if window.is_final(now) => {
                let current = self.totals.iter_mut().rfind(|total| total.window.has(now));
                let sum = current.map_or(&mut self.carried, |total| &mut total.units);
                *sum = sum.saturating_add(units);
                return true;
            }
            Ok(place) => place,
            Err(_) if room == TotalsRoom::None => return false,
            Err(place) => {
                let length = self.totals.len();
                self.totals.reserve_exact((length + 1).next_multiple_of(GROWTH) - length);
                self.last_added_at = if place == length { at.time } else { self.last_added_at };
                let units = core::mem::take(&mut self.carried);
                self.totals.insert(place, Total { window, units });
                place
            }
        };
        self.totals[place].units = self.totals[place].units.saturating_add(units);
        true
    }

    /// The window of a charge. `earliest` is its second, or an earlier one if wall time has skipped.
    pub(crate) fn window_of(&self, charged_at: Timestamp, earliest: u32) -> Option<Window> {
        let mut windows = self.totals.iter().map(|total| total.window);
        match charged_at >= self.last_added_at {
            true => windows.next_back(),
            false => windows.rfind(|window| window.has(earliest)),
        }
    }

    /// Removes the totals whose windows ended before this second.
    pub(crate) fn forget_before(&mut self, second: u32) {
        self.totals.retain(|total| total.window.ends_at >= second);
        self.totals.shrink_to(self.totals.len().next_multiple_of(GROWTH));
    }
}
