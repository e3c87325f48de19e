//! What a [`Series`] still takes after it has ended, because its limit was removed or renamed, has
//! another `per`, or has lost its `keep`.
//!
//! A late charge or a refund finds an existing total by its key, and corrects it. But a new total
//! finds its series by the number of its limit, and an ended series has no such number any more. So
//! it gets no new total. A correction that would need one leaves a gap in each series that it may
//! have been meant for.
//!
//! For example, a node that is cut off admits 5 units for a new customer at 10:00, and the limit is
//! removed at 10:05. The charge arrives at 10:10 and finds no total, so it leaves a [`Gap`] for
//! 10:00.

use crate::charge::Amend;
use crate::key::Key;
use crate::time::Now;
use crate::totals::{Cause, Direction, Gap, SavedTotals, Series, SeriesId, Span, seconds_of};

use super::{Totals, Units, lock};

impl Totals {
    /// Leaves a gap for a late charge or a refund that has found no total.
    #[cold]
    pub(super) fn note_missed_correction(&self, key: Key, amend: Amend, missed: Units, now: Now) {
        let Some(window) = missed.window.filter(|_| missed.units != 0) else { return };
        let (cause, time) = match amend {
            Amend::Late(admitted) => (Cause::Uncounted, admitted.calendar),
            _ if self.has_totals(key) => (Cause::InDoubt, now.calendar()),
            // None of the units that it refunds were billed.
            _ => return,
        };

        let span = Span::at(seconds_of(time)).moved_into(window);
        self.mark_ended_series(&mut lock(&self.head), Some(key), Gap { cause, span });
    }

    pub(super) fn has_series_that_ended_since(&self, second: u32) -> bool {
        self.records_gaps_of_ended_series()
            && lock(&self.head).series.values().any(|series| has_ended_since(series, second))
    }

    /// Records the gap of all customers of a limit in the series that it had before, with other
    /// keys.
    pub(super) fn mark_predecessors(&self, head: &mut SavedTotals, id: SeriesId, gap: Gap) {
        if !self.records_gaps_of_ended_series() {
            return;
        }

        let Some(present) = head.series.get(&id) else { return };
        let api = present.api.clone();
        let limit = present.limit.clone();
        for series in head.series.values_mut() {
            if has_ended_since(series, gap.span.from) && series.api == api && series.limit == limit
            {
                series.record.gaps.insert(gap);
            }
        }
    }

    /// Records the gap of a limit that is not kept: for the customer with `key`, who lacks the
    /// total, or for all customers if there is no key.
    pub(super) fn mark_ended_series(&self, head: &mut SavedTotals, key: Option<Key>, gap: Gap) {
        if !self.records_gaps_of_ended_series() {
            return;
        }

        let own_series = key.and_then(|key| self.with_customer(key, |customer| customer.series));
        let may_be_too_high = gap.cause.direction() != Direction::TooLow;
        for (id, series) in &mut head.series {
            let was_kept_then = has_ended_since(series, gap.span.from);
            let is_concerned = match own_series {
                // If the limit is kept again, its gap `not_kept` covers only missing units.
                Some(own) => own == *id && (was_kept_then || may_be_too_high),
                None => was_kept_then,
            };
            if !is_concerned {
                continue;
            }
            match key {
                Some(_) => series.record.refused.insert(gap),
                None => series.record.gaps.insert(gap),
            }
        }
    }
}

fn has_ended_since(series: &Series, second: u32) -> bool {
    series.ended_at.is_some_and(|ended_at| ended_at >= second)
}
