//! How an account gets from its old calendar windows to new ones, after its anchor or zone has
//! changed.
//!
//! ```text
//! old day    |-----------|-----------|-----------|
//! new day          |-----------|-----------|-----------|
//! account    |-- last ---|short|-----------|-----------|
//!                   ^ the change
//! ```
//!
//! A [`Transition`] has only the last old window. All later ones follow from the values that the
//! account has now. So further changes within that window need no other record, and a record whose
//! change was never made has no effect.

use tollkeeper_engine::kinds::{Boundaries, Calendar, UNLIMITED};
use tollkeeper_engine::quota::{Quota, UNITS_MAX};

/// A counter cannot tell two windows apart if they open within so many seconds of each other. So a
/// window that would be shorter is joined with the next one.
const WINDOW_SECONDS_MIN: u32 = 20 * 3600;

/// A node may be so many seconds behind the one that has recorded a transition.
const LAG_SECONDS_MAX: u32 = 60;

/// A window that may be shorter or longer than its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProratedWindow {
    pub(crate) boundaries: Boundaries,
    /// The length at which it would have the whole quota.
    pub(crate) full_period_seconds: u32,
}

impl ProratedWindow {
    pub(crate) fn full(boundaries: Boundaries) -> Self {
        Self { boundaries, full_period_seconds: boundaries.ends_at - boundaries.opens_at }
    }

    /// Moves a quota to this window, and gives it its part of the units, rounded up.
    pub(crate) fn apply_to(self, quota: &mut Calendar) {
        let seconds = self.boundaries.ends_at - self.boundaries.opens_at;
        let units = match quota.units() {
            // A balance has no units to prorate.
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

/// The last window by an account's earlier values. No new window opens before its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transition {
    pub(crate) opens_at: u32,
    pub(crate) ends_at: u32,
    /// See [`ProratedWindow::full_period_seconds`].
    pub(crate) full_period_seconds: u32,
}

impl Transition {
    /// A transition that lets a window run to its end.
    pub(crate) fn after_window(window: ProratedWindow) -> Self {
        let Boundaries { opens_at, ends_at, .. } = window.boundaries;
        Self { opens_at, ends_at, full_period_seconds: window.full_period_seconds }
    }

    /// A transition whose last window is over, so that only its end counts.
    pub(crate) fn ended_at(second: u32) -> Self {
        Self { opens_at: second, ends_at: second, full_period_seconds: 0 }
    }

    /// Its text in a record: eight hexadecimal digits for each field.
    pub(crate) fn encode(self) -> String {
        format!("{:08x}{:08x}{:08x}", self.opens_at, self.ends_at, self.full_period_seconds)
    }

    /// Reads a record. One from the future does not count: the clock was wrong when it was made.
    pub(crate) fn decode(text: &[u8], now: u32) -> Option<Self> {
        let ([opens_at, ends_at, whole_seconds], []) = text.as_chunks() else { return None };
        let transition = Self {
            opens_at: from_hex(*opens_at),
            ends_at: from_hex(*ends_at),
            full_period_seconds: from_hex(*whole_seconds),
        };
        (transition.opens_at <= now.saturating_add(LAG_SECONDS_MAX)).then_some(transition)
    }

    /// Whether the account has another window than this regular one.
    pub(crate) fn displaces(self, regular: Boundaries) -> bool {
        regular.opens_at != self.ends_at
            && regular.opens_at.saturating_sub(self.ends_at) < WINDOW_SECONDS_MIN
    }

    /// The account's window at `now`, when the regular one is [displaced](Self::displaces).
    /// `regular_at` finds the regular window of a second.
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

/// Reads eight hexadecimal digits at once, because each check of the account does it.
fn from_hex(digits: [u8; 8]) -> u32 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let text = u64::from_be_bytes(digits);
    // Only letters have bit 6, and their low bits count from 1.
    let nibbles = (text & (0xF * ONES)) + 9 * ((text >> 6) & ONES);
    let bytes = (nibbles | (nibbles >> 4)) & 0x00FF_00FF_00FF_00FF;
    let halves = (bytes | (bytes >> 8)) & 0x0000_FFFF_0000_FFFF;
    (halves | (halves >> 16)) as u32
}
