//! Renders the state of `top` as lines of text. No I/O.

use console::{Alignment, Color, measure_text_width, pad_str, style, truncate_str};

use crate::admin::bodies::{LimitLoad, NodeRow, OffenderRow, Rates, StageReport, TopReport};
use crate::admin::humanize::{duration, rate, thousands};
use crate::cli::cluster::share_holders_text;
use crate::cli::text::{printable, table};
use crate::policy::padding;

use super::Query;

const KEY_HELP: &str = "←→ view  ↑↓ choose  enter open  esc back  m h d minute, hour, day  q quit";

const PROBLEM_LINES_MAX: usize = 6;

/// Indexed by height in eighths of a cell.
const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

struct ChartSeries {
    name: &'static str,
    colour: Color,
    rate: fn(&Rates) -> f32,
}

/// A label, two lines of bars and an axis.
const CHART_LINES: usize = 4;

const CHART_SERIES: [ChartSeries; 3] = [
    ChartSeries { name: "allowed", colour: Color::Green, rate: |rates| rates.allowed },
    ChartSeries { name: "denied", colour: Color::Red, rate: |rates| rates.denied },
    ChartSeries { name: "undecided", colour: Color::Yellow, rate: |rates| rates.undecided },
];

#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Tab {
    #[default]
    Denied,
    Nearest,
    Busiest,
    Limits,
    Nodes,
    Latency,
}

impl Tab {
    pub(super) const ALL: [Self; 6] =
        [Self::Denied, Self::Nearest, Self::Busiest, Self::Limits, Self::Nodes, Self::Latency];

    pub(super) fn next(self) -> Self {
        Self::ALL[(self as usize + 1) % Self::ALL.len()]
    }

    pub(super) fn previous(self) -> Self {
        Self::ALL[(self as usize + Self::ALL.len() - 1) % Self::ALL.len()]
    }

    fn title(self) -> &'static str {
        match self {
            Self::Denied => "Denied most",
            Self::Nearest => "Nearest to quota",
            Self::Busiest => "Busiest",
            Self::Limits => "Limits",
            Self::Nodes => "Nodes",
            Self::Latency => "Latency",
        }
    }
}

#[derive(Default)]
pub(super) struct Screen {
    pub(super) server: String,
    pub(super) query: Query,
    pub(super) report: TopReport,
    /// The usage of `query.subject`, as text.
    pub(super) usage: String,
    /// Why the last refresh failed. While this is set, `report` is stale.
    pub(super) last_error: Option<String>,
    pub(super) tab: Tab,
    pub(super) selected_row: usize,
}

impl Screen {
    /// Renders all tabs as plain text, for output that is not a terminal.
    pub(super) fn as_text(&self) -> String {
        let rates = CHART_SERIES.map(|ChartSeries { name, rate: rate_of, .. }| {
            format!("{} {name}/s", rate(rate_of(&self.report.rates)))
        });
        let head = [self.title(), rates.join(" · ")].into_iter().chain(self.shares_line());
        let head = head.chain(self.decision_lines()).chain(self.stage_lines());
        let head = head.chain(self.report.trouble.clone());
        let tables =
            Tab::ALL.map(|tab| format!("\n{}\n{}", tab.title(), self.table(tab).trim_end()));
        head.chain(tables).collect::<Vec<_>>().join("\n")
    }

    fn title(&self) -> String {
        let limit = if self.query.limit.is_empty() { "all limits" } else { &self.query.limit };
        format!("{} · {limit} · last {}", self.server, self.query.span.name())
    }

    /// Describes the use of quota shares, or returns `None` if the policy uses none.
    fn shares_line(&self) -> Option<String> {
        let memory = self.report.memory.as_ref()?;
        let holders = share_holders_text(&memory.holders, memory.write_offs);
        Some(format!("from memory {} of allowed · {holders}", memory.percent_text()))
    }

    /// Describes the decision latency and the rate of each decision path. Empty if there were no
    /// checks.
    fn decision_lines(&self) -> Vec<String> {
        let answers = &self.report.answers;
        if answers.ways.is_empty() {
            return Vec::new();
        }

        let [p50, p99] = answers.percentiles();
        let mut times = vec![format!("median {p50}"), format!("99th percentile {p99}")];
        times.extend(answers.commit_p50_ns.map(|nanos| format!("log entry {}", duration(nanos))));
        times.extend(answers.caveat());

        let paths =
            answers.ways.iter().map(|row| format!("{} {}/s", row.title(), rate(row.checks)));
        vec![times.join(" · "), paths.collect::<Vec<_>>().join(" · ")]
    }

    /// Names the dominant stage of replication in each period. Empty on a standalone node.
    fn stage_lines(&self) -> Vec<String> {
        let Some(stages) = &self.report.stages else { return Vec::new() };
        let caveat = stages.caveat().map(|caveat| format!(" · {caveat}")).unwrap_or_default();
        let texts = stages.dominant_texts().into_iter();
        texts.map(|text| format!("dominant stage, {text}{caveat}")).collect()
    }

    /// Renders one frame of `height` lines, each at most `width` columns wide.
    pub(super) fn lines(&mut self, width: usize, height: usize) -> Vec<String> {
        let title = format!("{}  {}", style("Tollkeeper").bold(), printable(&self.title()));
        let mut lines =
            [vec![title], self.problem_lines(width), self.charts(width)].join(&String::new());
        lines.extend(self.shares_line());
        lines.extend(self.decision_lines().iter().flat_map(|line| wrap(line, width)));
        lines.extend(self.stage_lines());
        lines.push(String::new());

        if self.query.subject.is_some() {
            lines.extend(self.usage.lines().map(|line| printable(line).into_owned()));
        } else {
            let tabs = Tab::ALL.map(|tab| {
                if tab == self.tab {
                    style(tab.title()).cyan().bold().underlined().force_styling(true)
                } else {
                    style(tab.title())
                }
            });
            lines.extend([tabs.map(|tab| tab.to_string()).join("   "), String::new()]);
            lines.extend(self.rows(width, height.saturating_sub(lines.len() + 3)));
        }

        lines.resize(height.saturating_sub(2), String::new());
        lines.extend([String::new(), style(KEY_HELP).dim().to_string()]);
        lines.iter().take(height).map(|line| truncate_str(line, width, "").into()).collect()
    }

    fn problem_lines(&self, width: usize) -> Vec<String> {
        let old = self.last_error.iter().map(|reason| format!("these figures are stale: {reason}"));
        let all = old.chain(self.report.trouble.clone());
        let mut lines: Vec<_> = all.flat_map(|text| wrap(&printable(&text), width)).collect();
        if lines.len() > PROBLEM_LINES_MAX {
            let more = lines.drain(PROBLEM_LINES_MAX - 1..).len();
            lines.push(format!("{more} more lines: `tollkeeper top | cat` shows all"));
        }

        let lines: Vec<_> = lines.into_iter().map(|line| style(line).red().to_string()).collect();
        if lines.is_empty() { vec![style("no problems").green().to_string()] } else { lines }
    }

    fn charts(&self, width: usize) -> Vec<String> {
        const GAP: &str = "  ";
        let width = width.saturating_sub(2 * GAP.len()) / CHART_SERIES.len();
        let charts = CHART_SERIES.map(|chart_series| self.chart(chart_series, width));
        (0..CHART_LINES)
            .map(|line| charts.each_ref().map(|chart| &*chart[line]).join(GAP))
            .collect()
    }

    /// Draws one column per second, scaled to the highest visible rate.
    fn chart(&self, chart_series: ChartSeries, width: usize) -> [String; CHART_LINES] {
        let ChartSeries { name, colour, rate: rate_of } = chart_series;
        let now = format!("{}/s", rate(rate_of(&self.report.rates)));
        let label = format!("{} {}", style(name).fg(colour), style(now).bold());

        let history = &self.report.history;
        let seconds = history[history.len().saturating_sub(width)..].iter().map(rate_of);
        let max_rate = seconds.clone().fold(1.0, f32::max);

        // The bars are two cells high, which is 16 eighths.
        let eighths = seconds.map(|rate| (rate / max_rate * 16.0).ceil() as usize);
        let [upper, lower] = [8, 0].map(|below| {
            let cells = eighths.clone().map(|all| BARS[all.saturating_sub(below).min(8)]);
            format!("{:>width$}", String::from_iter(cells))
        });

        let [upper, lower, axis] =
            [upper, lower, "─".repeat(width)].map(|line| style(line).fg(colour).to_string());
        [pad_str(&label, width, Alignment::Left, Some("")).into(), upper, lower, axis]
    }

    /// Returns the heading and up to `count` rows of the current tab. Clamps the selection, and
    /// scrolls to keep it visible.
    fn rows(&mut self, width: usize, count: usize) -> Vec<String> {
        let table = self.table(self.tab);
        let mut rows = table.lines();
        let head = style(rows.next().unwrap_or_default()).dim().to_string();

        self.selected_row = self.selected_row.min(rows.clone().count().saturating_sub(1));
        let visible =
            rows.enumerate().skip((self.selected_row + 1).saturating_sub(count)).take(count);
        let visible = visible.map(|(index, row)| {
            if index == self.selected_row {
                style(format!("{row}{}", padding(row, width)))
                    .reverse()
                    .force_styling(true)
                    .to_string()
            } else {
                row.to_owned()
            }
        });
        core::iter::once(head).chain(visible).collect()
    }

    /// Formats a tab's table. Numbers come first, so that a narrow terminal truncates only long
    /// names.
    fn table(&self, tab: Tab) -> String {
        let TopReport { denied, nearest, busiest, limits, nodes, .. } = &self.report;
        let offender = |score, offender: &OffenderRow| {
            [score, offender.limit_title(), offender.hash.clone(), offender.name.clone()]
        };

        let caveat = self.report.busiest_caveat().map(|caveat| format!(" ({caveat})"));
        let caveat = caveat.unwrap_or_default();

        match tab {
            Tab::Denied if denied.is_empty() => "no key stands out".to_owned(),
            Tab::Busiest if busiest.is_empty() => format!("no key stands out{caveat}"),
            Tab::Nearest if nearest.is_empty() => {
                "no other key has passed half of its quota".to_owned()
            }
            Tab::Nodes if let Some(profile) = &self.report.alone => format!(
                "standalone node · version {} · {}% full · counters {}",
                printable(&profile.version),
                profile.percent_full(),
                thousands(profile.keys)
            ),
            Tab::Nodes if nodes.is_empty() => "standalone node".to_owned(),
            Tab::Denied => table_with_header(
                ["  denials", "limit", "@hash", "subject"],
                denied.iter().map(|row| offender(row.denials_text(), row)),
                &[0],
            ),
            Tab::Nearest => table_with_header(
                ["     used", "limit", "@hash", "subject"],
                nearest.iter().map(|row| offender(format!("{}%", row.score), row)),
                &[0],
            ),
            Tab::Busiest => table_with_header(
                ["  ~checks", "limit", "@hash", &format!("subject{caveat}")],
                busiest.iter().map(|row| offender(thousands(row.score), row)),
                &[0],
            ),
            Tab::Latency => stage_table(self.report.stages.as_ref()),
            Tab::Limits => table_with_header(
                ["allowed/s", "denied/s", "headroom", "counters", "limit", "quota"],
                limits.iter().map(limit_row),
                &[0, 1, 2, 3],
            ),
            Tab::Nodes => {
                let [version, full, keys, checks, lag, clock, log, free] = NodeRow::STAT_NAMES;
                table_with_header(
                    [
                        "node", "state", version, full, keys, checks, lag, clock, log, free,
                        "address",
                    ],
                    nodes.iter().map(node_row),
                    &[3, 4, 5, 6, 7, 8, 9],
                )
            }
        }
    }
}

/// Wraps `text` at spaces. A word longer than `width` is not split.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if measure_text_width(line) + measure_text_width(word) < width => {
                line.extend([" ", word]);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

fn table_with_header<const N: usize>(
    head: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
    numbers: &[usize],
) -> String {
    table(&core::iter::once(head.map(str::to_lowercase)).chain(rows).collect::<Vec<_>>(), numbers)
}

fn stage_table(stages: Option<&StageReport>) -> String {
    let Some(stages) = stages else {
        return "only a cluster reports stages".to_owned();
    };
    let [recent, average] = StageReport::PERIODS;
    let rows = stages.rows.iter().map(|row| {
        let [recent, average] = row.durations();
        [recent, average, row.title()]
    });
    table_with_header([recent, average, "stage"], rows, &[0, 1])
}

fn limit_row(limit: &LimitLoad) -> [String; 6] {
    let LimitLoad { name, quota, mode, keys, load } = limit.clone();
    let quota = if mode == "enforce" { quota } else { format!("{quota} ({mode})") };
    [
        rate(load.rates.allowed),
        rate(load.rates.denied),
        limit.headroom_text(),
        thousands(keys),
        name,
        quota,
    ]
}

fn node_row(node: &NodeRow) -> [String; 11] {
    let [version, full, keys, checks, lag, clock, log, free] = node.stats();
    [
        node.node.to_string(),
        node.state.clone(),
        version,
        full,
        keys,
        checks,
        lag,
        clock,
        log,
        free,
        node.peer.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use crate::admin::bodies::ShareReport;

    use super::*;

    #[test]
    fn answers_from_memory_have_a_line_if_the_policy_has_them() {
        let mut screen = Screen::default();
        assert!(!screen.as_text().contains("memory"));
        for (percent, text) in [(Some(99.7), "99%"), (Some(100.0), "100%"), (None, "–")] {
            screen.report.memory =
                Some(ShareReport { percent, holders: vec![1, 3], write_offs: 2 });
            let line = format!("from memory {text} of allowed · holders 1, 3 · write-offs 2");
            assert_eq!(screen.as_text().lines().nth(2), Some(&*line));
            assert!(screen.lines(80, 24).contains(&line));
        }
    }

    #[test]
    fn problems_that_do_not_fit_are_announced() {
        let mut screen = Screen::default();
        screen.report.trouble = (1..=PROBLEM_LINES_MAX).map(|at| format!("problem {at}")).collect();
        assert!(screen.problem_lines(80)[5].contains("problem 6"));
        screen.report.trouble.push("problem 7".to_owned());
        assert!(screen.problem_lines(80)[5].contains("2 more lines"));
        assert!(screen.as_text().contains("problem 7"));
    }

    #[test]
    fn the_lines_fill_any_terminal_and_show_the_chosen_row() {
        let offender =
            |at| OffenderRow { name: format!("客户 {at} \x1b[2J"), ..Default::default() };
        let mut screen = Screen { selected_row: 99, ..Screen::default() };
        screen.report.denied = (0..20).map(offender).collect();
        screen.report.trouble = vec!["the disk is nearly full; ".repeat(3)];
        screen.report.history = vec![Rates { allowed: 3.5, ..Rates::default() }; 60];
        for (width, height) in (0..100).step_by(3).flat_map(|w| (0..40).map(move |h| (w, h))) {
            let lines = screen.lines(width, height);
            assert_eq!(lines.len(), height);
            assert!(lines.iter().all(|line| measure_text_width(line) <= width), "{lines:?}");
            assert!(!lines.concat().contains("\x1b[2J"), "a subject controls the terminal");
            assert!(width < 80 || height < 16 || lines.concat().contains("客户 19"), "{lines:?}");
        }
    }
}
