//! `tollkeeper history totals`: lists the units that each customer has used, for billing.
//!
//! Each row is one [total](crate::engine::billing::totals), such as 5,000 tokens for one account in
//! November, and can be billed once it is *final*. A *gap* is an interval in which counting may
//! have been inexact. Its *direction* says whether the total may be too low, too high or either.
//! Rows go to standard output, and notes to standard error.

use clap::Args;
use serde_json::json;

use crate::admin::bodies::{GapRow, HistoryQuery, LimitGap, TotalList, TotalRow};
use crate::cli::text::pluralize;
use crate::cli::{CommandResult, print_note};

use super::gaps::GapList;
use super::printer::{HistoryRow, Printer};
use super::{EXIT_INCOMPLETE, ListArgs, ListError, PAGE_TIMEOUT};

const COLUMNS: [&str; 12] = [
    "limit",
    "from",
    "to",
    "units",
    "meter",
    "final",
    "complete",
    "id",
    "carried",
    "gaps",
    "estimated",
    "direction",
];

#[derive(Args)]
pub(in crate::cli) struct TotalsArgs {
    #[command(flatten)]
    list: ListArgs,
    /// List only rows whose last day is in this month, such as 2026-11. Exits 1 until all of them
    /// are final
    #[arg(long, value_name = "YYYY-MM", conflicts_with = "ended_after")]
    month: Option<String>,
    /// List only final rows that ended after this time, and print the time to pass in the next call
    #[arg(long, value_name = "TIME")]
    ended_after: Option<String>,
    /// List only this limit, or only one of its windows [default: all limits with `keep`]
    #[arg(long, value_name = "LIMIT[.WINDOW]")]
    limit: Option<String>,
}

impl TotalsArgs {
    pub(super) fn run(self) -> CommandResult {
        let Self { list, month, ended_after, limit } = self;
        list.run(|list, query| {
            print(list, HistoryQuery { month, ended_after, limit_name: limit, ..query })
        })
    }
}

/// Prints all pages and then the notes, and returns the exit code.
fn print(list: &ListArgs, mut query: HistoryQuery) -> Result<u8, ListError> {
    let mut printer = Printer::new(list, COLUMNS);
    let mut gaps = GapList::default();
    let mut gaps_without_row = Vec::new();
    let mut warnings = Vec::new();
    let mut estimated_rows = 0;
    let mut summary = GapSummary::default();
    let mut final_at = None;
    let mut expired_before = None;

    let (next_time, away) = loop {
        let (page, _): (TotalList, _) =
            list.customer.node.post_with_timeout("/v1/history/totals", &query, PAGE_TIMEOUT)?;
        estimated_rows += page.totals.iter().filter(|total| total.estimated > 0).count();
        summary.add(&page.totals);
        gaps.add_rows(&page.totals);
        printer.print(&page.attributes, page.totals.into_iter().map(row).collect())?;

        gaps_without_row.extend(page.gaps);
        final_at = final_at.or(page.final_at);
        expired_before = page.expired_before.or(expired_before);
        query.after = page.next;
        if query.after.is_none() {
            warnings.extend(page.warnings);
            break (page.next_ended_after, page.away);
        }
    };

    printer.finish("no totals");
    // Printed even when polling: the server warns a polling query only if usage may go unbilled.
    for warning in warnings {
        print_note(&format!("warning: {warning}"));
    }

    // Scripts that poll with `--ended-after --json` treat any unexpected note as an alarm.
    let is_polled = query.ended_after.is_some() && list.customer.node.json;
    if estimated_rows > 0 && !is_polled {
        let rows = pluralize(estimated_rows as u64, "row");
        print_note(&format!(
            "unsettled reservations are counted at their estimates in {rows}: see `estimated`"
        ));
    }
    if let Some(text) = summary.text().filter(|_| !is_polled) {
        print_note(&text);
    }

    if is_polled {
        print_gaps_for_poll(&gaps_without_row);
    } else {
        print_gaps(gaps, &gaps_without_row);
    }
    for (node, since) in away {
        print_note(&format!(
            "node {node} has been out of contact since {since}, so rows for that period may still \
             get gaps"
        ));
    }
    if let Some(time) = expired_before {
        print_note(&format!("older than `keep`, and not listed: rows that ended before {time}"));
    }
    if let Some(time) = next_time {
        print_note(&format!("next time: --ended-after {time}"));
    }

    let Some(final_at) = final_at else { return Ok(0) };
    print_note(&format!("the month is not final yet, so do not bill it: come back at {final_at}"));
    Ok(EXIT_INCOMPLETE)
}

fn print_gaps(mut gaps: GapList, without_row: &[LimitGap]) {
    for LimitGap { gap, .. } in without_row {
        gaps.add_without_row(gap);
    }
    for line in gaps.into_lines() {
        print_note(&line);
    }
}

/// Prints only the gaps that the rows cannot show. The text has no row count, because scripts
/// remember which notes they have seen.
fn print_gaps_for_poll(without_row: &[LimitGap]) {
    for LimitGap { limit, gap: GapRow { from, to, cause, .. } } in without_row {
        print_note(&format!(
            "{limit} has a gap from {from} to {to} ({cause}): customers without a row may have been served"
        ));
    }
}

/// Counts of the rows with gaps, by the direction in which their totals may be wrong.
#[derive(Default)]
struct GapSummary {
    rows: u64,
    too_low: u64,
    too_high: u64,
    both: u64,
}

impl GapSummary {
    fn add(&mut self, totals: &[TotalRow]) {
        self.rows += totals.len() as u64;
        for direction in totals.iter().filter_map(|total| total.direction.as_deref()) {
            match direction {
                "too_low" => self.too_low += 1,
                "too_high" => self.too_high += 1,
                _ => self.both += 1,
            }
        }
    }

    fn text(&self) -> Option<String> {
        let Self { too_low, too_high, both, .. } = self;
        let with_gaps = too_low + too_high + both;
        let rows = pluralize(self.rows, "row");
        (with_gaps > 0).then(|| {
            format!(
                "gaps in {with_gaps} of {rows}: {too_low} can only be too low, {too_high} only too \
                 high, and {both} either"
            )
        })
    }
}

fn row(total: TotalRow) -> HistoryRow<{ COLUMNS.len() }> {
    let values = [
        total.limit.into(),
        total.from.into(),
        total.to.into(),
        total.units.into(),
        total.meter.into(),
        total.is_final.into(),
        total.is_complete.into(),
        total.id.into(),
        total.carried.into(),
        json!(total.gaps),
        total.estimated.into(),
        total.direction.into(),
    ];
    HistoryRow { key: total.key, hash: total.hash, values }
}
