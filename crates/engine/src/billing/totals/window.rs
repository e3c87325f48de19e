//! The calendar window of a [total].
//!
//! A charge knows the window in which the policy made it and the next one, and no others.
//!
//! [total]: crate::billing::totals::Total

use crate::charge::Charge;
use crate::quota::Quota;

/// A node whose clock is ahead may resolve a charge for a window that opens up to this many seconds
/// later.
const AHEAD_MAX: u32 = 12 * 3600;

/// A calendar window, in seconds since the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    /// Its first second.
    pub opens_at: u32,
    /// The first second after it.
    pub ends_at: u32,
}

impl Window {
    /// The window in which a calendar charge was resolved.
    #[inline]
    pub fn resolved_for(charge: &Charge) -> Option<Self> {
        Self::at(charge, 0)
    }

    /// The window in which a calendar charge was resolved, or the next one if `second` is after it.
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

    /// The window that has counted a charge which was made at `second`. `None`: the charge does not
    /// know it.
    pub fn charged_at(charge: &Charge, second: u32) -> Option<Self> {
        let window = Self::at(charge, second)?;
        let earliest = window.opens_at.saturating_sub(AHEAD_MAX);
        (earliest..window.ends_at).contains(&second).then_some(window)
    }

    /// Whether a second lies in it.
    pub fn contains(self, second: u32) -> bool {
        (self.opens_at..self.ends_at).contains(&second)
    }
}
