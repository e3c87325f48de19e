//! The callers' ledger, and the rules for comparing it with the server's totals.
//!
//! A caller knows only that its request was decided between call and response. If a window ends in
//! that interval, the units may be in either row. Each row is therefore checked alone, and also
//! summed with the adjacent rows that share such a request.
//!
//! A correction to a final row is expected as `carried` units in the row during which the
//! correction arrived.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use serde::Deserialize;

use super::totals::{Gap, Row, Totals, timestamp};

/// A stretch of the server's wall time. It ends just before `to`.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(super) struct Span {
    #[serde(deserialize_with = "timestamp")]
    pub(super) from: Timestamp,
    #[serde(deserialize_with = "timestamp")]
    pub(super) to: Timestamp,
}

impl Span {
    pub(super) fn overlaps(self, other: Self) -> bool {
        self.from < other.to && other.from < self.to
    }

    pub(super) fn contains(self, other: Self) -> bool {
        self.from <= other.from && other.to <= self.to
    }
}

/// What a caller was told in the end.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CallerOutcome {
    /// The request was allowed or acknowledged.
    Yes,
    No,
    /// The response was lost, and the caller had no id with which to retry. The guarantee does not
    /// cover this case.
    Nothing,
}

/// One request with all its repeats.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) customer: &'static str,
    /// The limit, or the first link of its chain.
    pub(super) limit: &'static str,
    pub(super) units: i64,
    pub(super) outcome: CallerOutcome,
    /// From the first call to the last answer.
    pub(super) sent: Span,
    /// The units belong to a window of this time. For a settlement or refund, it is that of the charge.
    pub(super) posted: Span,
    /// Whether it may reach the log after the row of its charge is final.
    pub(super) is_late: bool,
    /// Whether an answer said that it passed without the log.
    pub(super) failed_open: bool,
    /// The answers, to explain a failure. It is empty if all were exact.
    pub(super) trace: String,
}

impl Entry {
    pub(super) fn new(customer: &'static str, limit: &'static str, units: i64, sent: Span) -> Self {
        Self {
            customer,
            limit,
            units,
            outcome: CallerOutcome::Yes,
            sent,
            posted: sent,
            is_late: false,
            failed_open: false,
            trace: String::new(),
        }
    }

    /// What this may add to the rows of a span that it overlaps, if they have no gap.
    fn share_of(&self, span: Span) -> RangeInclusive<i64> {
        let is_inside = span.contains(self.posted);
        match self.outcome {
            CallerOutcome::Yes if is_inside => self.units..=self.units,
            CallerOutcome::No if is_inside || !self.is_late => 0..=0,
            // One row has the charge, and a later one its refund.
            CallerOutcome::No => -self.units.abs()..=self.units.abs(),
            CallerOutcome::Yes | CallerOutcome::Nothing => self.units.min(0)..=self.units.max(0),
        }
    }
}

/// All that callers were told.
#[derive(Default)]
pub(crate) struct Ledger {
    pub(super) entries: Vec<Entry>,
}

impl Ledger {
    /// Describes each difference that no gap explains.
    pub(crate) fn differences(&self, totals: &Totals) -> Vec<String> {
        let mut keys = BTreeSet::new();
        keys.extend(self.entries.iter().map(|entry| (entry.customer, entry.limit)));
        keys.extend(totals.rows.iter().map(|row| (row.customer(), row.chain())));

        let mut differences = Vec::new();
        for key in keys {
            let (customer, limit) = key;
            let entries = self.entries.iter().filter(|entry| (entry.customer, entry.limit) == key);
            let rows = totals.rows.iter().filter(|row| (row.customer(), row.chain()) == key);
            let account = Account {
                entries: entries.collect(),
                rows: rows.collect(),
                page_gaps: totals.gaps_of(limit),
            };
            for difference in account.differences() {
                differences.push(format!("{customer} {limit} {difference}"));
            }
        }
        differences
    }

    pub(super) fn count(&self, is_counted: impl Fn(&Entry) -> bool) -> usize {
        self.entries.iter().filter(|entry| is_counted(entry)).count()
    }
}

/// One customer at one limit or chain.
struct Account<'a> {
    entries: Vec<&'a Entry>,
    rows: Vec<&'a Row>,
    page_gaps: Vec<&'a Gap>,
}

impl Account<'_> {
    fn differences(&self) -> Vec<String> {
        let windows = self.windows();
        let mut differences = Vec::new();
        for first in 0..windows.len() {
            for last in first..windows.len() {
                if let Some(difference) = self.compare(&windows[first..=last]) {
                    differences.push(difference);
                    break;
                }
                let end = Span { from: windows[last].to, to: windows[last].to };
                if !self.entries.iter().any(|entry| entry.posted.overlaps(end)) {
                    break;
                }
            }
        }
        differences
    }

    /// Divides all time into the rows' windows and the stretches without a row.
    fn windows(&self) -> Vec<Span> {
        let mut edges = vec![Timestamp::MIN, Timestamp::MAX];
        edges.extend(self.rows.iter().flat_map(|row| [row.window.from, row.window.to]));
        edges.sort_unstable();
        edges.dedup();

        let windows: Vec<Span> =
            edges.windows(2).map(|pair| Span { from: pair[0], to: pair[1] }).collect();
        for row in &self.rows {
            assert!(windows.contains(&row.window), "another window overlaps {row:?}");
        }
        windows
    }

    fn rows_in(&self, span: Span) -> impl Iterator<Item = &&Row> {
        self.rows.iter().filter(move |row| span.contains(row.window))
    }

    /// A gap of the page counts only where there is no row.
    fn gaps_in(&self, window: Span) -> Vec<&Gap> {
        if self.rows_in(window).next().is_some() {
            return self.rows_in(window).flat_map(|row| &row.gaps).collect();
        }
        self.page_gaps.iter().copied().filter(|gap| gap.span.overlaps(window)).collect()
    }

    /// Compares the sum of neighbouring windows with the ledger.
    fn compare(&self, windows: &[Span]) -> Option<String> {
        let span = Span { from: windows[0].from, to: windows[windows.len() - 1].to };
        let gaps: Vec<&Gap> = windows.iter().flat_map(|window| self.gaps_in(*window)).collect();
        let units: i64 = self.rows_in(span).map(|row| row.units).sum();
        let carried: i64 = self.rows_in(span).map(|row| row.carried).sum();

        let entries = self.entries.iter().copied().filter(|entry| entry.posted.overlaps(span));
        let expected_units = expected(entries.clone(), span, &gaps);
        let late = expected(entries.clone().filter(|entry| entry.is_late), span, &gaps);
        // Over several windows, a late entry may have been in time for its own.
        if expected_units.contains(&units) && (windows.len() > 1 || late.contains(&carried)) {
            return None;
        }

        let mut text = format!(
            "{span:?}: billed {units}, told {expected_units:?}; carried {carried}, late {late:?}; {gaps:?}"
        );
        for entry in entries.filter(|entry| !entry.trace.is_empty()).take(20) {
            text += &format!("\n    {} units at {:?}: {}", entry.units, entry.sent, entry.trace);
        }
        Some(text)
    }
}

/// The minimum and maximum units that the rows of a span may have for these entries.
fn expected<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    span: Span,
    gaps: &[&Gap],
) -> RangeInclusive<i64> {
    let mut min_units = 0;
    let mut max_units = 0;
    for entry in entries {
        let share = entry.share_of(span);
        let slack_unless = |direction: &str| {
            let mut excuses = gaps.iter().filter(|gap| gap.direction != direction);
            if excuses.any(|gap| gap.span.overlaps(entry.sent)) { entry.units.abs() } else { 0 }
        };
        min_units += share.start() - slack_unless("too_high");
        max_units += share.end() + slack_unless("too_low");
    }
    min_units..=max_units
}

#[test]
fn the_judge_excuses_only_what_a_gap_or_the_end_of_a_window_explains() {
    use serde_json::{Value, json};

    let at = |second| Timestamp::from_second(second).unwrap();
    let entry =
        |units, from, to| Entry::new("ada", "plan", units, Span { from: at(from), to: at(to) });
    let denied = Entry { outcome: CallerOutcome::No, ..entry(50, 30, 31) };
    let ledger =
        Ledger { entries: vec![entry(5, 10, 11), denied, entry(3, 99, 101), entry(7, 150, 151)] };
    let gap = |from| json!({ "limit": "plan.day", "from": at(from).to_string(), "to": at(from + 5).to_string(), "cause": "off" });
    let row = |from, units: i64, gaps: &[Value]| {
        json!({
            "id": "", "limit": "plan.day", "key": { "account": "ada" }, "units": units,
            "from": at(from).to_string(), "to": at(from + 100).to_string(),
            "final": true, "complete": gaps.is_empty(), "gaps": gaps,
        })
    };
    let accepts = |rows: &[Value], gaps: &[Value]| {
        let totals = serde_json::from_value(json!({ "totals": rows, "gaps": gaps })).unwrap();
        ledger.differences(&totals).is_empty()
    };

    assert!(accepts(&[row(0, 8, &[]), row(100, 7, &[])], &[]));
    assert!(accepts(&[row(0, 5, &[]), row(100, 10, &[])], &[]));
    assert!(!accepts(&[row(0, 8, &[]), row(100, 10, &[])], &[]));
    assert!(!accepts(&[row(0, 5, &[]), row(100, 7, &[])], &[]));
    assert!(!accepts(&[row(0, 58, &[gap(10)]), row(100, 7, &[])], &[gap(30)]));
    assert!(accepts(&[row(0, 58, &[gap(30)]), row(100, 7, &[])], &[]));
    let mut too_low = gap(30);
    too_low["direction"] = json!("too_low");
    assert!(!accepts(&[row(0, 58, &[too_low]), row(100, 7, &[])], &[]));
    assert!(!accepts(&[row(0, 8, &[])], &[]));
    assert!(accepts(&[row(0, 8, &[])], &[gap(150)]));
}
