//! Totals as release 0.3.0 (format 5) computes them.
//!
//! A cluster replays the entries of that release by these rules. Do not change them, or replicas
//! that start from different snapshots will diverge.
//!
//! Format 5 has *marks* instead of gaps. A mark has no cause, and affects all of a limit's totals
//! in every window that it overlaps.

use crate::billing::totals::{Customer, FINAL_AFTER, Series, Span, Total, Window, to_epoch_secs};
use crate::growth_budget::TotalsHeadroom;
use crate::time::Now;

/// Marks are rounded outwards to multiples of this many seconds. Window boundaries in every time
/// zone are such multiples.
const MARK_STEP: u32 = 900;

/// The number of marks per series above which the oldest two are merged.
pub(in crate::billing::totals) const MARKS_MAX: usize = 4096;

impl Customer {
    /// Adds `units` to `window`, or to the current window if `window` is final. A refund is capped
    /// at the window's total. Returns false if there is no capacity for a new total.
    pub(crate) fn add_as_format_5(
        &mut self,
        window: Window,
        units: i64,
        at: Now,
        headroom: TotalsHeadroom,
    ) -> bool {
        let now = to_epoch_secs(at.calendar());
        let searched = self.totals.binary_search_by_key(&window, |total| total.window);
        let refundable = searched.map_or(0, |index| self.totals[index].units.max(0));
        let units = units.max(-refundable);
        if units == 0 {
            return true;
        }

        if now.saturating_sub(window.ends_at) >= FINAL_AFTER {
            let current = self.totals.iter_mut().rfind(|total| total.window.contains(now));
            let sum = current.map_or(&mut self.pending_corrections, |total| &mut total.units);
            *sum = sum.saturating_add(units);
            return true;
        }

        let index = match searched {
            Ok(index) => index,
            Err(_) if headroom == TotalsHeadroom::None => return false,
            Err(index) => {
                let units = core::mem::take(&mut self.pending_corrections);
                self.insert(index, Total { window, units }, at.time);
                index
            }
        };
        self.totals[index].units = self.totals[index].units.saturating_add(units);
        true
    }
}

impl Series {
    /// Marks `span`, moved forward if necessary so that no final total is affected.
    pub(crate) fn mark_open_windows(&mut self, span: Span, now: u32) {
        let from = span.from.max(now.saturating_sub(FINAL_AFTER));
        self.mark(Span { from, to: span.to.max(from) });
    }

    pub(crate) fn mark(&mut self, Span { from, to }: Span) {
        let last = (to - to % MARK_STEP).saturating_add(MARK_STEP - 1);
        let mut span = Span { from: from - from % MARK_STEP, to: last };

        let first = self.marks.partition_point(|known| known.to.saturating_add(1) < span.from);
        let end = self.marks.partition_point(|known| known.from.saturating_sub(1) <= span.to);
        span = self.marks.drain(first..end.max(first)).fold(span, Span::union);
        self.marks.insert(first, span);

        if self.marks.len() > MARKS_MAX {
            let oldest = self.marks.remove(0);
            self.marks[0].from = oldest.from;
        }
    }
}
