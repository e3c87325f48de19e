//! `tollkeeper history`: what customers have used, and when they were denied. Lists are printed page by
//! page, so an export of any length needs little memory.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use crate::frontends::http::admin::bodies::{
    DenialList, DenialRow, Erased, HistoryQuery, MissingNode, TotalList, TotalRow,
};

use super::bulk::write_cell;
use super::explain::object;
use super::http::{AdminClient, AdminError};
use super::request::Attribute;
use super::text::{self, count};
use super::{FAILED, fail, print_lines};

/// How long one page may take.
const PAGE_TIME_MAX: Duration = Duration::from_secs(30);

/// Exit code of a list that is printed, but lacks the denials of some node.
const INCOMPLETE: u8 = 1;

/// Shows what customers have used and when they were denied, or erases that.
#[derive(Args)]
pub(super) struct HistoryCommand {
    #[command(subcommand)]
    command: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Show what limits with `keep` have charged, for each customer and window
    #[command(after_help = "Examples:
  tollkeeper history totals shop account=acme
  tollkeeper history totals shop --from 2026-11-01 --to 2026-12-01 --csv > november.csv")]
    Totals(ListArgs),
    /// Show who was denied, by what, and from when to when. Exits 1 if a node's denials are missing
    #[command(after_help = "Example:
  tollkeeper history denials shop account=acme --from 2026-11-30T13:00:00Z")]
    Denials(ListArgs),
    /// Show how many customers and requests limits in shadow mode would have denied, and which
    Shadow(ListArgs),
    /// Erase a customer's totals and denials. Backups, and the log until it is purged, still have them
    Erase(CustomerArgs),
}

#[derive(Args)]
struct CustomerArgs {
    /// Name of the API
    api: String,
    /// Attributes of one customer, such as account=acme, or @hash=HASH
    #[arg(value_name = "NAME=VALUE")]
    attributes: Vec<Attribute>,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
struct ListArgs {
    #[command(flatten)]
    customer: CustomerArgs,
    /// Only what reaches this time or a later one: 2026-11-30T14:00:00Z, or a day in UTC
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// Only what begins before this time
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// Print CSV, in which a spreadsheet takes names as text
    #[arg(long, conflicts_with = "json")]
    csv: bool,
}

/// Why a list has ended early.
enum ListError {
    Server(AdminError),
    Output(io::Error),
}

impl From<AdminError> for ListError {
    fn from(error: AdminError) -> Self {
        Self::Server(error)
    }
}

impl From<io::Error> for ListError {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

/// One row of a list: a customer, and the values of the other columns.
struct Row<const N: usize> {
    key: Map<String, Value>,
    hash: String,
    values: [Value; N],
}

/// Prints rows as a table, as CSV or as lines of JSON.
struct Printer<'a, const N: usize> {
    args: &'a ListArgs,
    columns: [&'static str; N],
    /// The attributes that have columns in CSV. `None` before the first page.
    attributes: Option<Vec<String>>,
    rows: u64,
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn key_text(key: &Map<String, Value>) -> String {
    key.iter().map(|(name, value)| format!("{name}={}", plain(value))).collect::<Vec<_>>().join(" ")
}

/// Says something beside the list.
fn remark(text: &str) {
    let _ = print_lines(&mut io::stderr().lock(), text);
}

impl<'a, const N: usize> Printer<'a, N> {
    fn new(args: &'a ListArgs, columns: [&'static str; N]) -> Self {
        Self { args, columns, attributes: None, rows: 0 }
    }

    fn print(&mut self, attributes: &[String], rows: Vec<Row<N>>) -> io::Result<()> {
        let mut out = io::BufWriter::new(io::stdout().lock());
        if self.attributes.is_none() && self.args.csv {
            let named: String = attributes.iter().map(|name| format!(",key.{name}")).collect();
            writeln!(out, "{},hash,key{named}", self.columns.join(","))?;
        }
        self.attributes.get_or_insert_with(|| attributes.to_vec());
        self.rows += rows.len() as u64;
        if self.args.customer.node.json {
            rows.into_iter()
                .try_for_each(|row| writeln!(out, "{}", text::printable(&self.json_line(row))))?;
        } else if self.args.csv {
            rows.iter().try_for_each(|row| writeln!(out, "{}", self.csv_line(row)))?;
        } else if !rows.is_empty() {
            print_lines(&mut out, self.table(&rows).trim_end())?;
        }
        out.flush()
    }

    fn json_line(&self, Row { key, hash, values }: Row<N>) -> String {
        let fields = self
            .columns
            .into_iter()
            .zip(values)
            .chain([("hash", hash.into()), ("key", key.into())]);
        Value::Object(fields.map(|(name, value)| (name.to_owned(), value)).collect()).to_string()
    }

    fn csv_line(&self, Row { key, hash, values }: &Row<N>) -> String {
        let mut line = String::new();
        for (column, value) in self.columns.iter().zip(values) {
            match value.as_str() {
                // A spreadsheet may read times as times.
                Some(text) if !matches!(*column, "from" | "to" | "first" | "last") => {
                    write_cell(text, &mut line)
                }
                _ => line.push_str(&plain(value)),
            }
            line.push(',');
        }
        write_cell(hash, &mut line);
        let named =
            self.attributes.iter().flatten().map(|name| key.get(name).map_or(String::new(), plain));
        for text in [key_text(key)].into_iter().chain(named) {
            line.push(',');
            write_cell(&text, &mut line);
        }
        line
    }

    /// The customer comes last, because names differ most in length. Ids are left out.
    fn table(&self, rows: &[Row<N>]) -> String {
        let shown =
            |(column, cell): (&&str, String)| if *column == "id" { String::new() } else { cell };
        let mut cells: Vec<[String; N]> = Vec::new();
        for line in [self.columns.map(str::to_uppercase)]
            .into_iter()
            .chain(rows.iter().map(|row| row.values.each_ref().map(plain)))
        {
            let mut line = self.columns.iter().zip(line).map(shown);
            cells.push(core::array::from_fn(|_| line.next().unwrap_or_default()));
        }
        let is_number = |column: &usize| rows[0].values[*column].is_number();
        let table = text::table(&cells, &(0..N).filter(is_number).collect::<Vec<_>>());
        let width = table.lines().map(|line| line.chars().count()).max().unwrap_or_default();
        let name = |row: &Row<N>| match row.key.is_empty() {
            true => format!("@hash={}", row.hash),
            false => text::printable(&key_text(&row.key)).into_owned(),
        };
        let names = ["CUSTOMER".to_owned()].into_iter().chain(rows.iter().map(name));
        table.lines().zip(names).map(|(line, name)| format!("{line:width$}  {name}\n")).collect()
    }

    /// Says so if a table has had no rows.
    fn finish(&self, nothing: &str) {
        if self.rows == 0 && !self.args.csv && !self.args.customer.node.json {
            remark(nothing);
        }
    }
}

/// What limits in shadow mode would have denied one customer.
struct ShadowSum {
    key: Map<String, Value>,
    requests: u64,
    first: String,
    last: String,
}

impl ListArgs {
    fn totals(&self, mut query: HistoryQuery) -> Result<u8, ListError> {
        let mut printer = Printer::new(
            self,
            ["limit", "from", "to", "units", "meter", "final", "complete", "id"],
        );
        loop {
            let (page, _): (TotalList, _) =
                self.customer.node.post_within("/v1/history/totals", &query, PAGE_TIME_MAX)?;
            let row = |TotalRow {
                           id,
                           limit,
                           key,
                           hash,
                           from,
                           to,
                           meter,
                           units,
                           is_final,
                           is_complete,
                       }| {
                let values = [
                    limit.into(),
                    from.into(),
                    to.into(),
                    units.into(),
                    meter.into(),
                    is_final.into(),
                    is_complete.into(),
                    id.into(),
                ];
                Row { key, hash, values }
            };
            printer.print(&page.attributes, page.totals.into_iter().map(row).collect())?;
            query.after = page.next;
            if query.after.is_none() {
                printer.finish("no totals");
                return Ok(0);
            }
        }
    }

    /// Passes each page of episodes to `take`, and then says what they lack.
    fn walk(
        &self,
        mut query: HistoryQuery,
        mut take: impl FnMut(&[String], Vec<DenialRow>) -> io::Result<()>,
    ) -> Result<u8, ListError> {
        let mut missing: Vec<MissingNode> = Vec::new();
        loop {
            let (mut page, _): (DenialList, _) =
                self.customer.node.post_within("/v1/history/denials", &query, PAGE_TIME_MAX)?;
            page.denials.sort_by(|one, other| one.first.cmp(&other.first));
            take(&page.attributes, page.denials)?;
            page.missing.retain(|node| !missing.contains(node));
            missing.extend(page.missing);
            query.after = page.next;
            if query.after.is_some() {
                continue;
            }
            if page.dropped > 0 {
                let dropped = count(page.dropped, "denial");
                remark(&format!("dropped for lack of room: {dropped} of this API in these hours"));
            }
            if query.from.is_some_and(|from| from < page.since) {
                remark(&format!("denials are complete only since {}", page.since));
            }
            for MissingNode { node, why } in &missing {
                remark(&format!("the denials of node {node} are missing, because {why}"));
            }
            return Ok(if missing.is_empty() { 0 } else { INCOMPLETE });
        }
    }

    fn denials(&self, query: HistoryQuery) -> Result<u8, ListError> {
        let mut printer =
            Printer::new(self, ["first", "last", "count", "by", "name", "policy_version"]);
        let row = |DenialRow { key, hash, by, name, first, last, count, policy_version }| {
            let values = [
                first.into(),
                last.into(),
                count.into(),
                json!(by),
                name.into(),
                policy_version.into(),
            ];
            Row { key, hash, values }
        };
        let code = self.walk(query, |attributes, rows| {
            printer.print(attributes, rows.into_iter().map(row).collect())
        })?;
        printer.finish("no denials");
        Ok(code)
    }

    fn shadow(&self, query: HistoryQuery) -> Result<u8, ListError> {
        let (mut limits, mut columns) =
            (BTreeMap::<String, BTreeMap<String, ShadowSum>>::new(), Vec::new());
        let code = self.walk(HistoryQuery { shadow: true, ..query }, |attributes, rows| {
            columns = attributes.to_vec();
            for DenialRow { key, hash, name, first, last, count, .. } in rows {
                let fresh =
                    || ShadowSum { key, requests: 0, first: first.clone(), last: String::new() };
                let sum = limits.entry(name).or_default().entry(hash).or_insert_with(fresh);
                sum.requests = sum.requests.saturating_add(count);
                (sum.first, sum.last) = (first.min(sum.first.clone()), last.max(sum.last.clone()));
            }
            Ok(())
        })?;
        let mut printer = Printer::new(self, ["limit", "requests", "first", "last"]);
        printer.print(&columns, Vec::new())?;
        for (limit, customers) in limits {
            let mut customers: Vec<_> = customers.into_iter().collect();
            customers.sort_by_key(|(_, sum)| core::cmp::Reverse(sum.requests));
            let requests = count(customers.iter().map(|(_, sum)| sum.requests).sum(), "request");
            let summary = format!(
                "{limit} would have denied {requests} of {}",
                count(customers.len() as u64, "customer")
            );
            let row = |(hash, ShadowSum { key, requests, first, last })| Row {
                key,
                hash,
                values: [limit.as_str().into(), requests.into(), first.into(), last.into()],
            };
            printer.print(&columns, customers.into_iter().map(row).collect())?;
            match self.csv || self.customer.node.json {
                true => remark(&summary),
                false => print_lines(&mut io::stdout().lock(), &summary)?,
            }
        }
        printer.finish("no limit in shadow mode would have denied a request");
        Ok(code)
    }

    fn run(&self, list: fn(&Self, HistoryQuery) -> Result<u8, ListError>) -> ExitCode {
        let query = match self.customer.query() {
            Ok(query) => HistoryQuery { from: self.from.clone(), to: self.to.clone(), ..query },
            Err(code) => return code,
        };
        match list(self, query) {
            Ok(code) => code.into(),
            Err(ListError::Server(error)) => error.print(&self.customer.node),
            Err(ListError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                ExitCode::SUCCESS
            }
            Err(ListError::Output(error)) => {
                fail(&format!("cannot write to standard output: {error}"))
            }
        }
    }
}

impl CustomerArgs {
    fn query(&self) -> Result<HistoryQuery, ExitCode> {
        let attributes = object(&self.attributes).map_err(|why| fail(&why))?;
        Ok(HistoryQuery { api: self.api.clone(), attributes, ..HistoryQuery::default() })
    }

    fn erase(&self) -> ExitCode {
        let query = match self.query() {
            Ok(query) => query,
            Err(code) => return code,
        };
        self.node.conclude(self.node.post_within("/v1/history/erase", &query, PAGE_TIME_MAX), |erased: Erased| {
            let mut text = format!(
                "erased {} and {} of denials\nbackups, older snapshots and the log until it is purged still have the totals",
                count(erased.totals as u64, "total"),
                count(erased.denials, "episode")
            );
            for MissingNode { node, why } in &erased.missing {
                text.push_str(&format!("\nnode {node} may still have denials, because {why}: run this again"));
            }
            (text, if erased.missing.is_empty() { 0 } else { FAILED })
        })
    }
}

impl HistoryCommand {
    pub(super) fn run(self) -> ExitCode {
        match self.command {
            Action::Totals(args) => args.run(ListArgs::totals),
            Action::Denials(args) => args.run(ListArgs::denials),
            Action::Shadow(args) => args.run(ListArgs::shadow),
            Action::Erase(args) => args.erase(),
        }
    }
}
