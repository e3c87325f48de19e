//! Renders a report as text. The HTML page reuses the tables and caveats.

use tollkeeper_admin::humanize::{or_dash, table, thousands};
use tollkeeper_policy::printable;

use crate::advice::indented;
use crate::humanize::{percentage, pluralize};
use crate::omissions::Omission;
use crate::report::{BaselineComparison, Report};

/// Longer customer names are truncated.
const NAME_CHARS_MAX: usize = 80;

pub(crate) struct Table<const N: usize> {
    /// The first row holds the headings.
    pub(crate) rows: Vec<[String; N]>,
    pub(crate) number_columns: &'static [usize],
    /// How many rows were cut off by `--top`.
    pub(crate) omitted_rows: usize,
}

impl<const N: usize> Table<N> {
    fn new(
        headings: [&str; N],
        number_columns: &'static [usize],
        all: impl ExactSizeIterator<Item = [String; N]>,
        top: usize,
    ) -> Self {
        let omitted_rows = all.len().saturating_sub(top);
        Self {
            rows: [headings.map(str::to_owned)].into_iter().chain(all.take(top)).collect(),
            number_columns,
            omitted_rows,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }

    fn text(&self) -> String {
        if self.is_empty() {
            return String::new();
        }

        let mut text = format!("\n{}", table(&self.rows, self.number_columns));
        if self.omitted_rows > 0 {
            text += &format!("… and {} more; raise --top to show them\n", self.omitted_rows);
        }
        text
    }
}

/// Formats a count of denials, as in `3 → 10 (2 in shadow)`.
fn denials(denied: u64, before: Option<u64>, would_deny: u64) -> String {
    let before = before.map_or(String::new(), |before| format!("{} → ", thousands(before)));
    let shadow = if would_deny > 0 {
        format!(" ({} in shadow)", thousands(would_deny))
    } else {
        String::new()
    };
    format!("{before}{}{shadow}", thousands(denied))
}

pub(crate) fn limits(report: &Report) -> Table<5> {
    let rows = report.limits.iter().map(|row| {
        [
            row.name.clone(),
            or_dash(row.quota.as_ref()),
            thousands(row.requests),
            denials(row.denied, row.denied_before, row.would_deny),
            format!(
                "{} of {}",
                thousands(row.customers_denied as u64),
                thousands(row.customers as u64)
            ),
        ]
    });

    Table::new(
        ["limit", "quota", "requests", "denied", "customers hit"],
        &[2, 3, 4],
        rows,
        usize::MAX,
    )
}

pub(crate) fn never_applied(report: &Report, top: usize) -> Table<3> {
    let rows = report.never_applied.iter().map(|row| {
        [format!("{} {}", row.kind, row.name), thousands(row.skipped), row.cause.clone()]
    });

    Table::new(["never applied", "skipped", "likely cause"], &[1], rows, top)
}

pub(crate) fn customers(report: &Report, top: usize) -> Table<6> {
    let rows = report.denied_customers.iter().map(|row| {
        let mut name: String = row.customer.chars().take(NAME_CHARS_MAX).collect();
        if name.len() < row.customer.len() {
            name.push('…');
        }
        let denied = denials(row.denied, row.denied_before, row.would_deny);
        [
            name,
            thousands(row.requests),
            denied,
            row.limits.join(", "),
            row.first.clone(),
            row.last.clone(),
        ]
    });

    Table::new(["customer", "requests", "denied", "by", "first", "last"], &[1, 2], rows, top)
}

pub(crate) fn endpoints(report: &Report, top: usize) -> Table<2> {
    let rows = report
        .uncovered_endpoints
        .iter()
        .map(|row| [row.endpoint.clone(), thousands(row.requests)]);

    Table::new(["no limit covers", "requests"], &[1], rows, top)
}

pub(crate) fn suggestions(report: &Report) -> Table<7> {
    let rows = report.suggestions.iter().map(|row| {
        let tier = or_dash(row.tier.as_ref());
        let customers = thousands(row.customers as u64);
        [
            row.limit.clone(),
            tier,
            customers,
            row.quota.clone(),
            row.nobody.quota.clone(),
            row.one_in_1000.quota.clone(),
            row.one_in_100.quota.clone(),
        ]
    });

    let headings =
        ["limit", "tier", "customers", "now", "denies nobody", "touches 0.1 %", "touches 1 %"];
    Table::new(headings, &[2], rows, if report.shows_suggestions { usize::MAX } else { 0 })
}

pub(crate) fn change_summary(report: &Report, comparison: &BaselineComparison) -> String {
    match comparison {
        BaselineComparison { newly_denied: 0, newly_allowed: 0, .. } => {
            "Both policies make the same decision for every request.".to_owned()
        }
        BaselineComparison { denied, newly_denied, newly_allowed, .. } => format!(
            "The old policy denies {}. The new one denies {} that the old one allowed ({}), and \
             allows {} that the old one denied.",
            thousands(*denied),
            pluralize(*newly_denied, "request"),
            percentage(*newly_denied, report.requests),
            thousands(*newly_allowed)
        ),
    }
}

/// Returns everything that limits how far the result can be trusted. Each caveat is a sentence,
/// which may be followed by indented lines.
pub fn caveats(report: &Report) -> Vec<String> {
    let mut all: Vec<String> = report.omissions.iter().map(describe_omission).collect();
    if let Some([min_denied, max_denied]) = report.denied_range {
        all.push(format!(
            "The logs have only whole-second timestamps, so the true number of denials may be \
             anywhere from {} to {}.",
            thousands(min_denied),
            thousands(max_denied)
        ));
    }
    if !report.advice.is_empty() {
        all.push(format!("To log the missing fields:{}", indented(&report.advice)));
    }

    all.extend(report.notes.iter().map(|note| printable(note).into_owned()));
    for (missing, requests) in &report.incomplete {
        if report.omissions.iter().all(|omission| omission.lacks != *missing) {
            let lines = pluralize(*requests, "line");
            all.push(format!("A limit needs a valid `{missing}`, which is missing in {lines}."));
        }
    }
    all.extend(skipped_lines(report));
    all
}

fn describe_omission(Omission { lacks: missing, limits, effect }: &Omission) -> String {
    match &limits[..] {
        [] => format!("The logs lack `{missing}`. {effect}"),
        _ => format!(
            "The logs lack `{missing}`, so the replay cannot evaluate the limit `{}`. {effect}",
            limits.join("` or `")
        ),
    }
}

fn skipped_lines(report: &Report) -> Vec<String> {
    let mut caveats = Vec::new();
    let unread = report.unreadable - report.harmless;
    if unread > 0 {
        let examples = report.unreadable_lines.iter().filter(|line| !line.harmless);
        let lines: Vec<String> =
            examples.map(|line| printable(&line.to_string()).into_owned()).collect();
        caveats.push(format!(
            "{} cannot be read, and {} skipped:{}",
            pluralize(unread, "line"),
            if unread == 1 { "is" } else { "are" },
            indented(&lines)
        ));
    }

    if report.harmless > 0 {
        let first = report.unreadable_lines.iter().find(|line| line.harmless);
        caveats.push(format!(
            "The server's own messages and malformed requests are skipped: {}.{}",
            pluralize(report.harmless, "line"),
            indented(first.map(|line| printable(&line.to_string()).into_owned()).as_slice())
        ));
    }
    caveats
}

/// Renders the whole report, listing at most `top` customers and endpoints.
pub fn render(report: &Report, top: usize) -> String {
    let Report { requests, allowed, denied, delayed, uncovered, api, from, to, .. } = report;
    let mut text = format!(
        "{} · {} allowed · {} denied ({}) · {} of {} denied\n{api} · {from} to {to}",
        pluralize(*requests, "request"),
        thousands(*allowed),
        thousands(*denied),
        percentage(*denied, *requests),
        thousands(report.customers_denied as u64),
        pluralize(report.customers as u64, "customer"),
    );
    for (count, label) in [(delayed, "delayed"), (uncovered, "covered by no limit")] {
        if *count > 0 {
            text += &format!(" · {} {label}", thousands(*count));
        }
    }
    if let Some(comparison) = &report.against {
        text += &format!("\n{}", change_summary(report, comparison));
    }
    text.push('\n');

    text.extend([
        limits(report).text(),
        customers(report, top).text(),
        endpoints(report, top).text(),
        never_applied(report, top).text(),
        suggestions(report).text(),
    ]);
    for caveat in caveats(report) {
        text += &format!("\n{caveat}");
    }
    text
}
