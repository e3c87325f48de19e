//! Measures rows in interleaved rounds, and prints medians and ratios as Markdown.

use crate::common::spread;
use crate::rows::Row;

/// What one round measured of one row, by the titles of the columns.
pub(crate) type Sample = Vec<(String, f64)>;

/// Its title, the column, the row that is divided, and the row that divides it.
pub(crate) type Ratio = (&'static str, &'static str, &'static str, &'static str);

pub(crate) struct Stats<'a>(Vec<Measured<'a>>);

pub(crate) struct Measured<'a> {
    pub(crate) row: &'a Row<'a>,
    rounds: Vec<Sample>,
}

impl Measured<'_> {
    /// The median of the rounds. A round without this figure counts as worse than all others.
    pub(crate) fn median(&self, column: &str) -> Option<f64> {
        let values = self.values(column).map(|value| value.unwrap_or(f64::INFINITY));
        let [_, median, _] = spread(values);
        median.is_finite().then_some(median)
    }

    fn values(&self, column: &str) -> impl Iterator<Item = Option<f64>> {
        self.rounds.iter().map(move |sample| Some(sample.iter().find(|cell| cell.0 == column)?.1))
    }

    /// The ratio is computed in each round, and given as median, minimum and maximum.
    fn ratio(&self, base: &Self, column: &str) -> Option<String> {
        let pairs = self.values(column).zip(base.values(column));
        let ratios: Vec<f64> =
            pairs.map(|(value, base)| Some(value? / base?)).collect::<Option<_>>()?;
        let [min_ratio, median, greatest] = spread(ratios.into_iter());
        Some(format!("{median:.2} ({min_ratio:.2} to {greatest:.2})"))
    }
}

impl<'a> Stats<'a> {
    pub(crate) fn measure(
        rows: Vec<&'a Row<'a>>,
        rounds: u64,
        measure: impl Fn(&Row<'_>) -> Sample,
    ) -> Self {
        let mut all: Vec<_> = rows.iter().map(|row| Measured { row, rounds: Vec::new() }).collect();
        for round in 1..=rounds {
            for Measured { row, rounds: samples } in &mut all {
                let which = if row.is_against { " (--against)" } else { "" };
                eprintln!("round {round} of {rounds}: {}{which}", row.name);
                samples.push(measure(row));
            }
        }
        Self(all)
    }

    /// The rows without those of `--against`.
    pub(crate) fn rows(&self) -> impl Iterator<Item = &Measured<'a>> {
        self.0.iter().filter(|measured| !measured.row.is_against)
    }

    pub(crate) fn against(&self) -> impl Iterator<Item = &Measured<'a>> {
        self.0.iter().filter(|measured| measured.row.is_against)
    }

    pub(crate) fn print_medians(&self, title: &str, columns: &[&str]) {
        print_table(title, columns, self.rows().map(|measured| medians(measured, columns)));
    }

    /// Leaves out a ratio whose rows were not measured. `--against` gets a table of its own.
    pub(crate) fn print_ratios(&self, title: &str, ratios: &[Ratio]) {
        for (title, is_against) in [(title, false), ("The ratios of --against", true)] {
            let row = |id: &str| {
                let mut rows = self.0.iter().filter(|measured| measured.row.id == id);
                rows.find(|Measured { row, .. }| {
                    row.is_against == is_against || !row.is_tollkeeper()
                })
            };
            let lines = ratios.iter().filter_map(|&(name, column, id, base)| {
                Some(vec![name.to_owned(), row(id)?.ratio(row(base)?, column)?])
            });
            print_table(title, &["Median ratio (range)"], lines);
        }
    }

    /// Prints the figures of `--against`, and how the measured build compares.
    pub(crate) fn print_against(&self, columns: &[&str]) {
        print_table(
            "--against",
            columns,
            self.against().map(|measured| medians(measured, columns)),
        );
        let lines = self.against().filter_map(|base| {
            let measured = self.rows().find(|measured| measured.row.id == base.row.id)?;
            let ratios =
                columns.iter().map(|column| measured.ratio(base, column).unwrap_or_default());
            Some([measured.row.name.clone()].into_iter().chain(ratios).collect())
        });
        print_table("The measured build, divided by --against", columns, lines);
    }
}

/// The row's name, and its median in each column.
pub(crate) fn medians(measured: &Measured<'_>, columns: &[&str]) -> Vec<String> {
    let cells =
        columns.iter().map(|column| measured.median(column).map(number).unwrap_or_default());
    [measured.row.name.clone()].into_iter().chain(cells).collect()
}

/// Each line begins with its name, whose column has no title. A table without lines is left out.
pub(crate) fn print_table(title: &str, columns: &[&str], lines: impl Iterator<Item = Vec<String>>) {
    for (place, line) in lines.enumerate() {
        if place == 0 {
            println!("\n## {title}\n\n| | {} |", columns.join(" | "));
            println!("|{}", " --- |".repeat(columns.len() + 1));
        }
        println!("| {} |", line.join(" | "));
    }
}

/// With three significant digits: `7.24`, `80.7`, `15,400`.
pub(crate) fn number(value: f64) -> String {
    let value: f64 = format!("{value:.2e}").parse().expect("a number");
    let decimals = [100.0, 10.0].into_iter().filter(|bound| value < *bound).count();
    let mut text = format!("{value:.decimals$}");
    if decimals == 0 {
        for place in (1..text.len()).rev().skip(2).step_by(3) {
            text.insert(place, ',');
        }
    }
    text
}
