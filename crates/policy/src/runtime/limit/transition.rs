//! The transition between calendars when an account's anchor (billing day) or time zone changes.
//!
//! Switching at once would open a window that overlaps the current one, and grant a second quota.
//! Instead the current window runs to its end. One irregular window with a prorated quota then
//! leads to a boundary of the new calendar.
//!
//! ```text
//! old day    |-----------|-----------|-----------|
//! new day          |-----------|-----------|-----------|
//! account    |-- last ---|short|-----------|-----------|
//!                   ^ the change
//! ```
//!
//! A [`Transition`] records only the last old window. All later windows follow from the account's
//! current values. So further changes within that window need no other record, and a record has no
//! effect if its change was never made. Times are Unix seconds.

use tollkeeper_engine::kinds::{Boundaries, Calendar, UNLIMITED};
use tollkeeper_engine::quota::{Quota, UNITS_MAX};

/// A counter cannot distinguish windows that open less than this far apart, so a shorter window is
/// merged with the next one.
const WINDOW_SECONDS_MIN: u32 = 20 * 3600;

/// How far a node's time may lag behind that of the node that recorded a transition.
const LAG_SECONDS_MAX: u32 = 60;

/// A window whose quota is proportional to its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProratedWindow {
    pub(crate) boundaries: Boundaries,
    /// The length that would get the full quota.
    pub(crate) full_period_seconds: u32,
}

impl ProratedWindow {
    pub(crate) fn full(boundaries: Boundaries) -> Self {
        Self { boundaries, full_period_seconds: boundaries.ends_at - boundaries.opens_at }
    }

    /// Moves `quota` to this window and prorates its units, rounding up.
    pub(crate) fn apply_to(self, quota: &mut Calendar) {
        let seconds = self.boundaries.ends_at - self.boundaries.opens_at;
        let units = match quota.units() {
            // A prepaid balance has no units to prorate.
            0 => return quota.move_to(self.boundaries),
            UNLIMITED => UNLIMITED,
            units => {
                let product = u128::from(units) * u128::from(seconds);
                let part = product.div_ceil(self.full_period_seconds.max(1).into());
                part.min(UNITS_MAX.into()) as u64
            }
        };

        if let Ok(Quota::Calendar(prorated)) =
            Quota::calendar(units, quota.period(), self.boundaries)
        {
            *quota = prorated;
        }
    }
}

/// The account's last window under the old calendar. No new window opens before it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transition {
    pub(crate) opens_at: u32,
    pub(crate) ends_at: u32,
    pub(crate) full_period_seconds: u32,
}

impl Transition {
    /// Returns a transition that lets `window` run to its end.
    pub(crate) fn after_window(window: ProratedWindow) -> Self {
        let Boundaries { opens_at, ends_at, .. } = window.boundaries;
        Self { opens_at, ends_at, full_period_seconds: window.full_period_seconds }
    }

    /// Returns a transition whose last window ended at `second`.
    pub(crate) fn ended_at(second: u32) -> Self {
        Self { opens_at: second, ends_at: second, full_period_seconds: 0 }
    }

    /// Encodes each field as eight hexadecimal digits.
    pub(crate) fn encode(self) -> String {
        format!("{:08x}{:08x}{:08x}", self.opens_at, self.ends_at, self.full_period_seconds)
    }

    /// Decodes a record. A record from the future is ignored, because the clock was wrong when it
    /// was made.
    pub(crate) fn decode(text: &[u8], now: u32) -> Option<Self> {
        let ([opens_at, ends_at, full_period_seconds], []) = text.as_chunks() else { return None };
        let transition = Self {
            opens_at: from_hex(*opens_at),
            ends_at: from_hex(*ends_at),
            full_period_seconds: from_hex(*full_period_seconds),
        };
        (transition.opens_at <= now.saturating_add(LAG_SECONDS_MAX)).then_some(transition)
    }

    /// Returns whether `regular`, a window of the new calendar, cannot be used as it is.
    pub(crate) fn displaces(self, regular: Boundaries) -> bool {
        regular.opens_at != self.ends_at
            && regular.opens_at.saturating_sub(self.ends_at) < WINDOW_SECONDS_MIN
    }

    /// Returns the last old window until it ends, and then the irregular one. `regular_at` returns
    /// the new calendar's window at a given time.
    pub(crate) fn window_at(
        self,
        now: u32,
        mut regular_at: impl FnMut(u32) -> Option<Boundaries>,
    ) -> Option<ProratedWindow> {
        let Self { opens_at, ends_at, full_period_seconds } = self;
        let mut first = regular_at(ends_at)?;
        if first.ends_at - ends_at < WINDOW_SECONDS_MIN {
            first = regular_at(first.ends_at)?;
        }

        if now.max(opens_at) < ends_at {
            let boundaries = Boundaries { opens_at, ends_at, next_ends_at: first.ends_at };
            return Some(ProratedWindow { boundaries, full_period_seconds });
        }
        let boundaries = Boundaries { opens_at: ends_at, ..first };
        Some(ProratedWindow { boundaries, ..ProratedWindow::full(first) })
    }
}

/// Parses eight hexadecimal digits at once, because this runs on every check of the account. The
/// digits are not validated.
fn from_hex(digits: [u8; 8]) -> u32 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let text = u64::from_be_bytes(digits);
    // Only letters have bit 6 set, and their low nibble counts from 1.
    let nibbles = (text & (0xF * ONES)) + 9 * ((text >> 6) & ONES);
    let bytes = (nibbles | (nibbles >> 4)) & 0x00FF_00FF_00FF_00FF;
    let halves = (bytes | (bytes >> 8)) & 0x0000_FFFF_0000_FFFF;
    (halves | (halves >> 16)) as u32
}
