//! Lists each gap of an export once, so that the seller makes one decision per incident.
//!
//! Rows report the same incident with different spans, because a gap is clipped to each row's
//! window, and some gaps are recorded per customer. Gaps with the same cause are therefore merged
//! if they overlap or touch. `examples/billing/send_to_stripe.py` groups gaps in the same way.

use std::collections::BTreeMap;

use crate::admin::bodies::{GapRow, TotalRow};
use crate::cli::text::pluralize;
use crate::policy::parse_time;

const NANOS_PER_SEC: u64 = 1_000_000_000;

/// The gaps of all pages.
#[derive(Default)]
pub(super) struct GapList {
    gaps: BTreeMap<GapSpan, GapScope>,
    rows: u64,
}

/// The server's timestamps have a fixed width, so they sort by time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GapSpan {
    cause: String,
    from: String,
    to: String,
}

/// What a gap affects.
#[derive(Default)]
struct GapScope {
    /// The positions of the affected rows in the export. May have duplicates.
    rows: Vec<u64>,
    has_customers_without_row: bool,
    may_be_low: bool,
    may_be_high: bool,
}

impl GapList {
    pub(super) fn add_rows(&mut self, totals: &[TotalRow]) {
        for total in totals {
            self.add_row(&total.gaps);
        }
    }

    /// Adds a gap in which customers without a row may have been served.
    pub(super) fn add_without_row(&mut self, gap: &GapRow) {
        self.scope(gap).has_customers_without_row = true;
    }

    /// Returns one line for each gap, in time order.
    pub(super) fn into_lines(self) -> Vec<String> {
        let mut merged: Vec<(GapSpan, GapScope)> = Vec::new();
        for (span, scope) in self.gaps {
            match merged.last_mut() {
                Some((last, all)) if last.cause == span.cause && span.from <= last.to => {
                    last.to = span.to.max(std::mem::take(&mut last.to));
                    all.merge(scope);
                }
                _ => merged.push((span, scope)),
            }
        }
        merged.sort_by(|(one, _), (other, _)| one.from.cmp(&other.from));
        merged.into_iter().map(|(span, scope)| line(&span, scope)).collect()
    }

    fn add_row(&mut self, gaps: &[GapRow]) {
        let position = self.rows;
        self.rows += 1;
        for gap in gaps {
            self.scope(gap).rows.push(position);
        }
    }

    fn scope(&mut self, GapRow { from, to, cause, direction }: &GapRow) -> &mut GapScope {
        let span = GapSpan { cause: cause.clone(), from: from.clone(), to: to.clone() };
        let scope = self.gaps.entry(span).or_default();
        scope.may_be_low |= direction != "too_high";
        scope.may_be_high |= direction != "too_low";
        scope
    }
}

impl GapScope {
    fn merge(&mut self, other: Self) {
        self.rows.extend(other.rows);
        self.has_customers_without_row |= other.has_customers_without_row;
        self.may_be_low |= other.may_be_low;
        self.may_be_high |= other.may_be_high;
    }
}

fn line(GapSpan { cause, from, to }: &GapSpan, mut scope: GapScope) -> String {
    scope.rows.sort_unstable();
    scope.rows.dedup();
    let rows = pluralize(scope.rows.len() as u64, "row");

    let [start, end] = [from, to].map(|time| parse_time(time).map_or(0, |time| time.as_nanos()));
    let seconds = end.saturating_sub(start) / NANOS_PER_SEC;
    let direction = match (scope.may_be_low, scope.may_be_high) {
        (true, false) => "too_low",
        (false, true) => "too_high",
        _ => "both",
    };
    let others = if scope.has_customers_without_row {
        " · customers without a row may have been served"
    } else {
        ""
    };
    format!("gap from {from} to {to} ({cause}) · {seconds} s · {rows} · {direction}{others}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a gap between two minutes of one hour.
    fn gap(cause: &str, [from, to]: [u8; 2], direction: &str) -> GapRow {
        let [from, to] = [from, to].map(|minute| format!("2026-11-20T12:{minute:02}:00Z"));
        GapRow { from, to, cause: cause.to_owned(), direction: direction.to_owned() }
    }

    #[test]
    fn the_parts_of_a_gap_are_listed_once_and_each_row_counts_once() {
        let mut list = GapList::default();
        list.add_row(&[gap("node_lost", [10, 12], "both"), gap("in_doubt", [1, 2], "too_low")]);
        list.add_row(&[gap("node_lost", [12, 15], "both"), gap("node_lost", [30, 31], "both")]);
        list.add_row(&[gap("in_doubt", [2, 9], "too_high")]);
        list.add_row(&[gap("in_doubt", [3, 4], "too_low"), gap("in_doubt", [6, 7], "too_low")]);
        list.add_row(&[]);
        for _ in 0..2 {
            list.add_without_row(&gap("no_room", [11, 13], "too_low"));
        }

        let lines = list.into_lines().join("\n").replace("2026-11-20T", "");
        assert_eq!(
            lines,
            "gap from 12:01:00Z to 12:09:00Z (in_doubt) · 480 s · 3 rows · both\n\
             gap from 12:10:00Z to 12:15:00Z (node_lost) · 300 s · 2 rows · both\n\
             gap from 12:11:00Z to 12:13:00Z (no_room) · 120 s · 0 rows · too_low · customers \
             without a row may have been served\n\
             gap from 12:30:00Z to 12:31:00Z (node_lost) · 60 s · 1 row · both"
        );
    }
}
