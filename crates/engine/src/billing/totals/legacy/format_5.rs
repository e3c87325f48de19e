//! The *old rules*: how 0.3.0 changes [totals]. A cluster follows these rules until its last node
//! is upgraded, and so does the replay of its log until then. Nothing here may change, or replicas
//! of the two versions would differ.
//!
//! In place of [gaps](crate::billing::totals::Gap), 0.3.0 marks a span of time. All totals of the
//! limit may be wrong in every window that the span touches.
//!
//! [totals]: crate::billing::totals::Total

use crate::billing::totals::{Customer, FINAL_AFTER, Series, Span, Total, Window, to_epoch_secs};
use crate::growth_budget::TotalsHeadroom;
use crate::time::Now;

/// Marks begin and end at multiples of this many seconds, as the windows of all zones do.
const MARK_STEP: u32 = 900;

/// The most marks of a limit. Beyond that the two oldest become one.
pub(in crate::billing::totals) const MARKS_MAX: usize = 4096;

impl Customer {
    /// Adds units to a window, or takes them off. A total gives back no more than it has. If it is
    /// final, the current window is corrected instead. Returns false if there is no memory for a
    /// new total.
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
    /// Marks a span that was found at `now`. It moves out of the windows that are final by then.
    pub(crate) fn mark_open_windows(&mut self, span: Span, now: u32) {
        let from = span.from.max(now.saturating_sub(FINAL_AFTER));
        self.mark(Span { from, to: span.to.max(from) });
    }

    /// Adds a mark, widened to whole steps, and merges it with the marks that it touches.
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
