//! Fixed windows: at most N units in each window, and one window follows another.
//!
//! A counter stores the units used in a window, and which window that is. If windows are aligned to
//! the clock, it stores the window's number since the epoch. If the first charge opens a window, it
//! stores the time of that charge. This takes more bits than a [narrow] value has, so such counters
//! are always wide.
//!
//! So `opened` is a window's number (its *ordinal*) with `Align::Clock`, and nanoseconds of cluster
//! time with `Align::First`.
//!
//! See also [fresh counters].
//!
//! [narrow]: crate::kinds#narrow-and-wide
//! [fresh counters]: crate::kinds#fresh-counters

use crate::time::{Nanos, Now};

use super::{Cell, Fill, UNLIMITED, VALUE_BITS, WindowState};

/// Bits of the latest wall time, in nanoseconds, for which narrow counters work: the year 2116.
const UTC_BITS: u32 = 62;

/// Where fixed windows begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Align {
    /// At whole multiples of the window's length since the epoch, in wall time.
    Clock = 1,
    /// At the first charge of a key after its last window ended.
    First = 2,
}

/// The quota of a fixed window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fixed {
    units: u64,
    window_ns: u64,
    align: Align,
    /// [`Fixed::count_bits`] and [`Fixed::is_narrow`], which every check needs.
    count_bits: u8,
    is_narrow: bool,
}

impl Fixed {
    /// The caller, `Quota::fixed`, has checked that `units` is in `1..=UNITS_MAX` or unlimited, and
    /// `window` in `WINDOW_MIN..=WINDOW_MAX`.
    pub(crate) fn new(units: u64, window: Nanos, align: Align) -> Self {
        let count_bits = Self::count_bits(window.get());
        let is_narrow = align == Align::Clock && (units == UNLIMITED || units < 1 << count_bits);
        Self { units, window_ns: window.get(), align, count_bits: count_bits as u8, is_narrow }
    }

    /// Units allowed in each window. With [`UNLIMITED`], the limit counts but never denies.
    pub const fn units(&self) -> u64 {
        self.units
    }

    /// The window's length.
    pub const fn window(&self) -> Nanos {
        Nanos::new(self.window_ns)
    }

    /// Where windows begin.
    pub const fn align(&self) -> Align {
        self.align
    }

    /// How many bits of a narrow value hold the units used. This depends on the window's length
    /// alone, not on N. So N can change and the counters stay valid.
    const fn count_bits(window_ns: u64) -> u32 {
        let ordinal_bits = UTC_BITS - window_ns.ilog2();
        VALUE_BITS - ordinal_bits
    }

    /// Whether every state of this window fits the narrow form.
    #[inline]
    pub(crate) fn is_narrow(&self) -> bool {
        self.is_narrow
    }

    #[inline(always)]
    pub(super) fn window_narrow(&self, value: u64, now: Now) -> WindowState {
        if matches!(self.align, Align::First) {
            // These counters are always wide. Only a fresh one has a narrow value.
            return self.unopened_window(now);
        }
        let count_bits = self.count_bits;
        let ordinal = value >> count_bits;
        let used = value & ((1 << count_bits) - 1);
        self.window_by_clock(ordinal, used, now)
    }

    pub(super) fn fill_wide(&self, cell: Cell, now: Now) -> Fill {
        let [opened, used, ..] = cell;
        if matches!(self.align, Align::Clock) {
            return self.window_by_clock(opened, used, now).fill();
        }

        let ends_at = opened.saturating_add(self.window_ns);
        let now_ns = now.time.as_nanos();
        if now_ns >= ends_at || used == 0 {
            return self.unopened_window(now).fill();
        }
        Fill::Window { used, opened, ends_after: Nanos::new(ends_at - now_ns) }
    }

    /// The current window, if windows are aligned to the clock. If the clock has gone back, the
    /// latest window stays open. So no window admits its units twice.
    #[inline(always)]
    fn window_by_clock(&self, ordinal: u64, used: u64, now: Now) -> WindowState {
        let utc_ns = now.aligned().as_nanos();
        let current = utc_ns / self.window_ns;
        let (opened, used) = if ordinal < current { (current, 0) } else { (ordinal, used) };
        debug_assert!(opened >= ordinal, "a counter never returns to an earlier window");

        let ends_at = (opened + 1).saturating_mul(self.window_ns);
        WindowState { used, opened, ends_after: Nanos::new(ends_at - utc_ns) }
    }

    /// An unused window, which the next charge will open.
    fn unopened_window(&self, now: Now) -> WindowState {
        WindowState { used: 0, opened: now.time.as_nanos(), ends_after: Nanos::ZERO }
    }

    /// Time until the window ends, if the next charge is the first in it.
    pub(super) fn ends_after_charge(&self, ends_after: Nanos) -> Nanos {
        match self.align {
            Align::Clock => ends_after,
            Align::First => self.window(),
        }
    }

    #[inline(always)]
    pub(super) fn narrow(&self, used: u64, opened: u64) -> Option<u64> {
        let count_bits = u32::from(self.count_bits);
        let fits = self.is_narrow() && used < 1 << count_bits;
        (fits && opened < 1 << (VALUE_BITS - count_bits)).then_some((opened << count_bits) | used)
    }

    pub(super) fn wide(&self, used: u64, opened: u64) -> Cell {
        [opened, used, self.window_ns, self.align as u64]
    }

    /// Moves a narrow counter to the window at `now`, if its own is later.
    pub(crate) fn rewind_narrow(value: u64, window: Nanos, now: Now) -> u64 {
        let count_bits = Self::count_bits(window.get());
        let ordinal = (value >> count_bits).min(now.aligned().as_nanos() / window.get());
        ordinal << count_bits | value & ((1 << count_bits) - 1)
    }

    /// Moves a wide counter to the window at `now`, if its own is later.
    pub(crate) fn rewind_wide(cell: Cell, now: Now) -> Cell {
        let [opened, used, window_ns, align] = cell;
        if align != Align::Clock as u64 {
            return cell;
        }
        [opened.min(now.aligned().as_nanos() / window_ns.max(1)), used, window_ns, align]
    }

    /// Whether a narrow counter's window, which has this length, has ended at `now`.
    pub(crate) fn narrow_is_fresh(value: u64, window: Nanos, now: Now) -> bool {
        let ordinal = value >> Self::count_bits(window.get());
        ordinal < now.aligned().as_nanos() / window.get()
    }

    /// Whether a wide counter's window has ended at `now`.
    pub(crate) fn wide_is_fresh(cell: Cell, now: Now) -> bool {
        let [opened, _, window_ns, align] = cell;
        if align == Align::Clock as u64 {
            opened < now.aligned().as_nanos() / window_ns.max(1)
        } else {
            opened.saturating_add(window_ns) <= now.time.as_nanos()
        }
    }
}
