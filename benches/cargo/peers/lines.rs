//! Draws latency against request rate as a log-log SVG chart, with one panel for the median and one
//! for p99.

use crate::curve::{SATURATION, points};
use crate::stats::{Stats, number};
use crate::svg::{MARGIN, WIDTH, picture, text};

/// The title of each panel, and where it begins.
const PANELS: [(&str, f64); 2] = [("Median", 66.0), ("99th percentile", 490.0)];

const PANEL_WIDTH: f64 = 350.0;
const TOP: f64 = 66.0;
const BOTTOM: f64 = 326.0;

/// From the minimum of an axis to its maximum.
struct Axis([f64; 2]);

impl Axis {
    fn share(&self, value: f64) -> f64 {
        (value / self.0[0]).ln() / (self.0[1] / self.0[0]).ln()
    }

    /// The powers of ten on it, times each of these factors.
    fn ticks(&self, factors: &[f64]) -> impl Iterator<Item = f64> {
        let ticks =
            (0..9).flat_map(|power| factors.iter().map(move |factor| factor * 10_f64.powi(power)));
        ticks.filter(|tick| (self.0[0]..=self.0[1]).contains(tick))
    }
}

pub(crate) fn draw(stats: &Stats<'_>) -> String {
    let all: Vec<_> = stats.rows().flat_map(points).collect();
    let rates = all.iter().map(|(rate, _)| *rate as f64);
    let rates = rates.chain(stats.rows().filter_map(|entry| entry.median(SATURATION)));
    let rates = Axis([900.0, 1.1 * rates.fold(1000.0, f64::max)]);
    let powers = || all.iter().flat_map(|(_, latencies)| latencies.map(f64::log10));
    let powers = [powers().fold(2.0, f64::min).floor(), powers().fold(3.0, f64::max).ceil()];
    let latencies = Axis(powers.map(|power| 10_f64.powi(power as i32)));

    let mut body = String::new();
    for (panel, (title, left)) in PANELS.into_iter().enumerate() {
        let x = |rate: f64| left + PANEL_WIDTH * rates.share(rate);
        let y = |micros: f64| BOTTOM - (BOTTOM - TOP) * latencies.share(micros);
        body += &text("name", left, TOP - 12.0, title);
        body += &text("faint middle", left + PANEL_WIDTH / 2.0, BOTTOM + 36.0, "checks per second");
        for micros in latencies.ticks(&[1.0]) {
            body += &line("grid", "", &[(left, y(micros)), (left + PANEL_WIDTH, y(micros))]);
            let label = match micros < 1000.0 {
                true => format!("{micros} µs"),
                false => format!("{} ms", micros / 1000.0),
            };
            body += &text("faint end", left - 6.0, y(micros) + 4.0, &label);
        }
        for rate in rates.ticks(&[1.0, 3.0]) {
            body += &line("grid", "", &[(x(rate), TOP), (x(rate), BOTTOM)]);
            body += &text("faint middle", x(rate), BOTTOM + 18.0, &number(rate));
        }
        for entry in stats.rows() {
            let points = points(entry).into_iter();
            let points: Vec<_> =
                points.map(|(rate, entry)| (x(rate as f64), y(entry[panel]))).collect();
            body += &curve(entry.row.id, &points);
            if let Some(rate) = entry.median(SATURATION) {
                let ends = [(x(rate), TOP), (x(rate), BOTTOM)];
                body += &line(entry.row.id, "stroke-dasharray: 2 4", &ends);
            }
        }
    }
    for (place, entry) in stats.rows().enumerate() {
        let x = PANELS[place / 2].1;
        let y = BOTTOM + 62.0 + 22.0 * (place % 2) as f64;
        body += &curve(entry.row.id, &[(x, y - 4.0), (x + 24.0, y - 4.0)]);
        // The longest name fits only in the smaller font.
        body += &text("faint", x + 34.0, y, &entry.row.name);
    }
    body += &text("faint end", WIDTH - MARGIN, 26.0, "dotted lines: maximum throughput");
    picture("Latency from the scheduled send time (lower is better)", BOTTOM + 98.0, &body)
}

/// A line with a dot at each point, in the colour of the row with this id.
fn curve(id: &str, points: &[(f64, f64)]) -> String {
    let dots = points.iter().map(|(x, y)| {
        format!("<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" style=\"fill: var(--{id})\"/>")
    });
    dots.fold(line(id, "stroke-width: 2", points), |all, dot| all + &dot)
}

fn line(colour: &str, style: &str, points: &[(f64, f64)]) -> String {
    let points: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1} {y:.1}")).collect();
    format!("<path d=\"M{}\" style=\"stroke: var(--{colour}); {style}\"/>\n", points.join(" L"))
}
