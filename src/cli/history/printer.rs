//! Prints history rows page by page, as a table, CSV or JSON lines.

use std::io::{self, Write};

use serde_json::{Map, Value};

use crate::bulk::write_cell;
use crate::cli::{print_lines, print_note, text};
use crate::policy::{display_width, padding};

use super::ListArgs;

/// Columns that follow the attributes in CSV. A table shows them below their row.
const LAST_COLUMNS: [&str; 4] = ["carried", "gaps", "estimated", "direction"];

pub(super) struct HistoryRow<const N: usize> {
    /// The customer's attributes. Empty if only the hash is known.
    pub(super) key: Map<String, Value>,
    pub(super) hash: String,
    pub(super) values: [Value; N],
}

pub(super) struct Printer<'a, const N: usize> {
    args: &'a ListArgs,
    columns: [&'static str; N],
    /// The attributes that have their own CSV column. `None` before the first page.
    attributes: Option<Vec<String>>,
    rows: u64,
}

/// Formats a value for a cell. An array must be a list of gaps, each printed as `CAUSE FROM/TO`.
fn cell_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(gaps) => {
            let gap = |gap: &Value| {
                format!(
                    "{} {}/{}",
                    cell_text(&gap["cause"]),
                    cell_text(&gap["from"]),
                    cell_text(&gap["to"])
                )
            };
            gaps.iter().map(gap).collect::<Vec<_>>().join("; ")
        }
        other => other.to_string(),
    }
}

fn key_text(key: &Map<String, Value>) -> String {
    key.iter()
        .map(|(name, value)| format!("{name}={}", cell_text(value)))
        .collect::<Vec<_>>()
        .join(" ")
}

fn customer_name<const N: usize>(row: &HistoryRow<N>) -> String {
    if row.key.is_empty() {
        format!("@hash={}", row.hash)
    } else {
        text::printable(&key_text(&row.key)).into_owned()
    }
}

impl<'a, const N: usize> Printer<'a, N> {
    pub(super) fn new(args: &'a ListArgs, columns: [&'static str; N]) -> Self {
        Self { args, columns, attributes: None, rows: 0 }
    }

    /// Prints one page, preceded by the CSV header if it is the first.
    pub(super) fn print(
        &mut self,
        attributes: &[String],
        rows: Vec<HistoryRow<N>>,
    ) -> io::Result<()> {
        let mut out = io::BufWriter::new(io::stdout().lock());
        if self.attributes.is_none() && self.args.csv {
            let named: String = attributes.iter().map(|name| format!(",key.{name}")).collect();
            let (first, last) = self.columns.split_at(self.leading_column_count());
            let last: String = last.iter().map(|name| format!(",{name}")).collect();
            writeln!(out, "{},hash,key{named}{last}", first.join(","))?;
        }
        self.attributes.get_or_insert_with(|| attributes.to_vec());
        self.rows += rows.len() as u64;

        if self.args.customer.node.json {
            for row in rows {
                writeln!(out, "{}", text::printable(&self.json_line(row)))?;
            }
        } else if self.args.csv {
            for row in &rows {
                writeln!(out, "{}", self.csv_line(row))?;
            }
        } else if !rows.is_empty() {
            print_lines(&mut out, self.table(&rows).trim_end())?;
        }
        out.flush()
    }

    /// Returns the number of columns before `LAST_COLUMNS`. In CSV, the customer's columns go
    /// between the two groups.
    fn leading_column_count(&self) -> usize {
        self.columns.iter().take_while(|column| !LAST_COLUMNS.contains(column)).count()
    }

    fn json_line(&self, HistoryRow { key, hash, values }: HistoryRow<N>) -> String {
        let fields = self
            .columns
            .into_iter()
            .zip(values)
            .chain([("hash", hash.into()), ("key", key.into())]);
        Value::Object(fields.map(|(name, value)| (name.to_owned(), value)).collect()).to_string()
    }

    fn csv_line(&self, HistoryRow { key, hash, values }: &HistoryRow<N>) -> String {
        let mut line = String::new();
        let (first, last) = values.split_at(self.leading_column_count());
        for (column, value) in self.columns.iter().zip(first) {
            match value.as_str() {
                // Timestamps are not escaped, so that a spreadsheet can parse them.
                Some(text) if !matches!(*column, "from" | "to" | "first" | "last") => {
                    write_cell(text, &mut line)
                }
                _ => line.push_str(&cell_text(value)),
            }
            line.push(',');
        }

        write_cell(hash, &mut line);
        let named = self
            .attributes
            .iter()
            .flatten()
            .map(|name| key.get(name).map_or(String::new(), cell_text));
        for text in [key_text(key)].into_iter().chain(named) {
            line.push(',');
            write_cell(&text, &mut line);
        }

        for value in last {
            line.push(',');
            match value {
                Value::Number(_) => line.push_str(&cell_text(value)),
                _ => write_cell(&cell_text(value), &mut line),
            }
        }
        line
    }

    /// Formats a nonempty page as a table without ids. The customer comes last, because names vary
    /// most in length.
    fn table(&self, rows: &[HistoryRow<N>]) -> String {
        let mut cells = vec![self.columns.map(str::to_uppercase)];
        let mut customers = vec!["CUSTOMER".to_owned()];
        for row in rows {
            cells.push(row.values.each_ref().map(cell_text));
            customers.push(customer_name(row) + &self.extra_lines(row));
        }

        for (index, column) in self.columns.iter().enumerate() {
            if *column == "id" || LAST_COLUMNS.contains(column) {
                for line in &mut cells {
                    line[index].clear();
                }
            }
        }

        let numbers: Vec<usize> =
            (0..N).filter(|index| rows[0].values[*index].is_number()).collect();
        let table = text::table(&cells, &numbers);
        let width = table.lines().map(display_width).max().unwrap_or_default();
        table
            .lines()
            .zip(customers)
            .map(|(line, name)| format!("{line}{}  {name}\n", padding(line, width)))
            .collect()
    }

    /// Returns an indented line for each of `LAST_COLUMNS` that is neither empty nor zero.
    fn extra_lines(&self, row: &HistoryRow<N>) -> String {
        let last = self
            .columns
            .iter()
            .zip(row.values.iter().map(cell_text))
            .skip(self.leading_column_count());
        let notable = last.filter(|(_, text)| !["", "0"].contains(&text.as_str()));
        notable.map(|(column, text)| format!("\n  {column}: {text}")).collect()
    }

    /// Prints the message `empty_message` if the output is a table without rows.
    pub(super) fn finish(&self, empty_message: &str) {
        if self.rows == 0 && !self.args.csv && !self.args.customer.node.json {
            print_note(empty_message);
        }
    }
}
