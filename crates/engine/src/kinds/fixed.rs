//! Fixed windows, aligned to the clock or opened by the first charge.
//!
//! A counter stores the units used, and identifies its window by `opened`. With [`Align::Clock`]
//! that is the window's *ordinal* since the Unix epoch. With [`Align::First`] it is the cluster
//! time of the first charge, which needs too many bits for the
//! [narrow](crate::kinds#narrow-and-wide) form.
//!
//! The narrow form is the ordinal above the count. The wide form is
//! `[opened, count, window in ns, alignment]`.

use crate::time::{Nanos, Now};

use super::{Cell, Fill, UNLIMITED, VALUE_BITS, WindowState};

/// The narrow form covers Unix times below 2^62 nanoseconds, which is the year 2116.
const UTC_BITS: u32 = 62;

/// When a fixed window opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Align {
    /// At multiples of the window length since the Unix epoch.
    Clock = 1,
    /// At the first charge after the previous window has ended.
    First = 2,
}

/// The parameters of a fixed-window limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fixed {
    units: u64,
    window_ns: u64,
    align: Align,
    /// Cached, like `is_narrow`, because every check needs it.
    count_bits: u8,
    is_narrow: bool,
}

impl Fixed {
    /// Expects parameters that `Quota::fixed` has validated.
    pub(crate) fn new(units: u64, window: Nanos, align: Align) -> Self {
        let count_bits = Self::count_bits(window.get());
        let is_narrow = align == Align::Clock && (units == UNLIMITED || units < 1 << count_bits);
        Self { units, window_ns: window.get(), align, count_bits: count_bits as u8, is_narrow }
    }

    pub const fn units(&self) -> u64 {
        self.units
    }

    pub const fn window(&self) -> Nanos {
        Nanos::new(self.window_ns)
    }

    pub const fn align(&self) -> Align {
        self.align
    }

    /// Returns the bits of a narrow value that the ordinal leaves for the count. They depend only
    /// on the window's length, so counters stay valid when the units change.
    const fn count_bits(window_ns: u64) -> u32 {
        let ordinal_bits = UTC_BITS - window_ns.ilog2();
        VALUE_BITS - ordinal_bits
    }

    #[inline]
    pub(crate) fn is_narrow(&self) -> bool {
        self.is_narrow
    }

    #[inline(always)]
    pub(super) fn window_narrow(&self, value: u64, now: Now) -> WindowState {
        if matches!(self.align, Align::First) {
            // These counters are always wide, so a narrow value can only be a fresh counter.
            return self.unopened_window(now);
        }
        let count_bits = self.count_bits;
        let ordinal = value >> count_bits;
        let used = value & ((1 << count_bits) - 1);
        self.window_by_clock(ordinal, used, now)
    }

    /// Returns `None` if the result has no narrow form.
    #[inline(always)]
    pub(crate) fn charge_narrow(
        &self,
        value: u64,
        cost: u64,
        now: Now,
    ) -> Option<super::NarrowCharge> {
        self.window_narrow(value, now).charge(
            value,
            cost,
            self.units(),
            #[inline(always)]
            |used, opened| self.narrow(used, opened),
        )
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

    /// Returns the current clock-aligned window. If the clock has moved backwards, the counter
    /// stays in its later window, so that no quota is granted twice.
    #[inline]
    fn window_by_clock(&self, ordinal: u64, used: u64, now: Now) -> WindowState {
        let utc_ns = now.aligned().as_nanos();
        let current = utc_ns / self.window_ns;
        let (opened, used) = if ordinal < current { (current, 0) } else { (ordinal, used) };
        debug_assert!(opened >= ordinal, "a counter never returns to an earlier window");

        let ends_at = (opened + 1).saturating_mul(self.window_ns);
        WindowState { used, opened, ends_after: Nanos::new(ends_at - utc_ns) }
    }

    fn unopened_window(&self, now: Now) -> WindowState {
        WindowState { used: 0, opened: now.time.as_nanos(), ends_after: Nanos::ZERO }
    }

    /// Returns the time left in an unused window after its first charge.
    pub(super) fn ends_after_charge(&self, ends_after: Nanos) -> Nanos {
        match self.align {
            Align::Clock => ends_after,
            Align::First => self.window(),
        }
    }

    #[inline]
    pub(super) fn narrow(&self, used: u64, opened: u64) -> Option<u64> {
        let count_bits = u32::from(self.count_bits);
        let fits = self.is_narrow() && used < 1 << count_bits;
        (fits && opened < 1 << (VALUE_BITS - count_bits)).then_some((opened << count_bits) | used)
    }

    pub(super) fn wide(&self, used: u64, opened: u64) -> Cell {
        [opened, used, self.window_ns, self.align as u64]
    }

    /// Moves a counter from a future window to the current one, keeping its usage, after the clock
    /// has been set back.
    pub(crate) fn rewind_narrow(value: u64, window: Nanos, now: Now) -> u64 {
        let count_bits = Self::count_bits(window.get());
        let ordinal = (value >> count_bits).min(now.aligned().as_nanos() / window.get());
        ordinal << count_bits | value & ((1 << count_bits) - 1)
    }

    pub(crate) fn rewind_wide(cell: Cell, now: Now) -> Cell {
        let [opened, used, window_ns, align] = cell;
        if align != Align::Clock as u64 {
            return cell;
        }
        [opened.min(now.aligned().as_nanos() / window_ns.max(1)), used, window_ns, align]
    }

    pub(crate) fn narrow_is_fresh(value: u64, window: Nanos, now: Now) -> bool {
        let ordinal = value >> Self::count_bits(window.get());
        ordinal < now.aligned().as_nanos() / window.get()
    }

    pub(crate) fn wide_is_fresh(cell: Cell, now: Now) -> bool {
        let [opened, _, window_ns, align] = cell;
        if align == Align::Clock as u64 {
            opened < now.aligned().as_nanos() / window_ns.max(1)
        } else {
            opened.saturating_add(window_ns) <= now.time.as_nanos()
        }
    }
}
