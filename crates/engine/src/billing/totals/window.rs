//! The calendar window of a total. A charge carries only two windows: the one that it was resolved
//! for, and the next.

use crate::charge::Charge;
use crate::quota::Quota;

/// A node whose clock is ahead may resolve a charge for a window that opens up to this many seconds
/// later.
const AHEAD_MAX: u32 = 12 * 3600;

/// A calendar window in Unix seconds. `opens_at` is inclusive, and `ends_at` is exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    pub opens_at: u32,
    pub ends_at: u32,
}

impl Window {
    /// Returns the window that `charge` was resolved for, or `None` if its quota has no calendar.
    #[inline]
    pub fn resolved_for(charge: &Charge) -> Option<Self> {
        Self::at(charge, 0)
    }

    /// Returns the window that `charge` was resolved for, or the next window if that one has ended
    /// by `second`. Returns `None` if the quota has no calendar.
    #[inline]
    pub fn at(charge: &Charge, second: u32) -> Option<Self> {
        let (Quota::Calendar(calendar) | Quota::Prepaid(calendar)) = &charge.quota else {
            return None;
        };
        let known = calendar.boundaries();
        Some(if second < known.ends_at {
            Self { opens_at: known.opens_at, ends_at: known.ends_at }
        } else {
            Self { opens_at: known.ends_at, ends_at: known.next_ends_at }
        })
    }

    /// Returns the window that counted `charge` if it was made at `second`, or `None` if the charge
    /// does not carry that window.
    pub fn charged_at(charge: &Charge, second: u32) -> Option<Self> {
        let window = Self::at(charge, second)?;
        let earliest = window.opens_at.saturating_sub(AHEAD_MAX);
        (earliest..window.ends_at).contains(&second).then_some(window)
    }

    /// Returns the window of `charge` that contains `second`, if the charge carries that window.
    pub(crate) fn containing(charge: &Charge, second: u32) -> Option<Self> {
        Self::at(charge, second).filter(|window| window.contains(second))
    }

    pub fn contains(self, second: u32) -> bool {
        (self.opens_at..self.ends_at).contains(&second)
    }
}
