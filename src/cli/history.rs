//! `tollkeeper history`: lists usage totals and denials, and erases a customer's history.
//!
//! Totals and denials are printed page by page, so an export of any length needs little memory.

mod gaps;
mod omissions;
mod period;
mod printer;
mod totals;

use std::collections::BTreeMap;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use crate::admin::bodies::{DenialList, DenialRow, EraseResponse, HistoryQuery, MissingNode};
use crate::clock::wall_now;
use crate::engine::cold_sort::ColdSort;
use crate::policy::{format_time, parse_time};

use super::explain::attributes_to_json;
use super::http::{AdminClient, AdminError};
use super::request::Attribute;
use super::text::{pluralize, printable};
use super::{CommandResult, EXIT_FAILED, fail, fail_with, print_lines, print_note};

use omissions::Omissions;
use period::parse_short_time;
use printer::{HistoryRow, Printer};
use totals::TotalsArgs;

const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The list was printed, but it lacks a node's denials or is not final.
const EXIT_INCOMPLETE: u8 = 1;

/// Show or erase customers' usage totals and denials
#[derive(Subcommand)]
pub(super) enum HistoryCommand {
    /// Show usage totals by customer and window, for limits with a retention period (`keep`)
    #[command(after_help = "Examples:
  tollkeeper history totals shop account=acme
  tollkeeper history totals shop --month 2026-11 --csv > november.csv
  tollkeeper history totals shop --ended-after 2026-11-15T00:00:00Z --json")]
    Totals(TotalsArgs),
    /// Show which customers were denied, by what, and when. Exits 1 if a node's denials are missing
    #[command(after_help = "Examples:
  tollkeeper history denials shop account=acme --from 10min
  tollkeeper history denials shop account=acme --from 14:03 --to 14:10")]
    Denials(ListArgs),
    /// Show how many customers and requests limits in shadow mode would have denied, and list the
    /// customers
    Shadow(ListArgs),
    /// Erase a customer's totals and denials, and remove the customer's name from balances
    ///
    /// The reasons of the customer's grants are also erased, but the units and grant ids remain.
    /// The erased data stays in backups, and in the log until it is compacted.
    Erase {
        #[command(flatten)]
        customer: CustomerArgs,
        /// Erase nothing if the customer has usage that is not final, and so cannot have been
        /// billed yet
        #[arg(long)]
        only_if_final: bool,
    },
}

#[derive(Args)]
pub(super) struct CustomerArgs {
    /// Name of the API
    api: String,
    /// Attributes of one customer, such as account=acme, or @hash=HASH
    #[arg(value_name = "NAME=VALUE")]
    attributes: Vec<Attribute>,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    customer: CustomerArgs,
    /// List only rows that extend to this time or later: 10min (ago), 14:03, '2026-11-30 14:03', a
    /// date, or 2026-11-30T14:03:00+01:00. Times without an offset are in UTC
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// List only rows that begin before this time
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// Print CSV, escaped so that spreadsheets treat names as text
    #[arg(long, conflicts_with = "json")]
    csv: bool,
}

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

/// The requests of one customer that one limit in shadow mode would have denied.
struct ShadowSum {
    key: Map<String, Value>,
    requests: u64,
    first: String,
    last: String,
}

impl ListArgs {
    /// Passes each page of denials to `on_page`, along with the names of the key attributes. Then
    /// prints and returns what is missing.
    fn for_each_page(
        &self,
        mut query: HistoryQuery,
        mut on_page: impl FnMut(&[String], Vec<DenialRow>) -> io::Result<()>,
    ) -> Result<Omissions, ListError> {
        let mut omissions = Omissions::default();
        loop {
            let (mut page, _): (DenialList, _) = self.customer.node.post_with_timeout(
                "/v1/history/denials",
                &query,
                PAGE_TIMEOUT,
            )?;
            omissions.add(&query, &mut page, wall_now());
            page.denials.cold_sort_by(|one, other| one.first.cmp(&other.first));
            on_page(&page.attributes, page.denials)?;

            query.after = page.next;
            if query.after.is_none() {
                for note in omissions.notes() {
                    print_note(&note);
                }
                return Ok(omissions);
            }
        }
    }

    fn list_denials(&self, query: HistoryQuery) -> Result<u8, ListError> {
        let mut printer =
            Printer::new(self, ["first", "last", "count", "by", "name", "policy_version"]);

        let omissions = self.for_each_page(query, |attributes, rows| {
            printer.print(attributes, rows.into_iter().map(denial_row).collect())
        })?;
        printer.finish(&omissions.empty_message("no denials"));
        Ok(exit_code(&omissions))
    }

    /// Prints the shadow denials summed by limit and customer, with the most denied customers
    /// first.
    fn list_shadow_denials(&self, query: HistoryQuery) -> Result<u8, ListError> {
        let mut limits = BTreeMap::<String, BTreeMap<String, ShadowSum>>::new();
        let mut columns = Vec::new();
        let omissions =
            self.for_each_page(HistoryQuery { shadow: true, ..query }, |attributes, rows| {
                columns = attributes.to_vec();
                for DenialRow { key, hash, name, first, last, count, .. } in rows {
                    let fresh = || ShadowSum {
                        key,
                        requests: 0,
                        first: first.clone(),
                        last: String::new(),
                    };
                    let sum = limits.entry(name).or_default().entry(hash).or_insert_with(fresh);
                    sum.requests = sum.requests.saturating_add(count);
                    sum.first = first.min(sum.first.clone());
                    sum.last = last.max(sum.last.clone());
                }
                Ok(())
            })?;

        let mut printer = Printer::new(self, ["limit", "requests", "first", "last"]);
        printer.print(&columns, Vec::new())?;
        for (limit, customers) in limits {
            let mut customers: Vec<_> = customers.into_iter().collect();
            customers.sort_by_key(|(_, sum)| core::cmp::Reverse(sum.requests));
            let requests =
                pluralize(customers.iter().map(|(_, sum)| sum.requests).sum(), "request");
            let summary = format!(
                "{limit} would have denied {requests} of {}",
                pluralize(customers.len() as u64, "customer")
            );

            let rows = customers.into_iter().map(|(hash, sum)| shadow_row(&limit, hash, sum));
            printer.print(&columns, rows.collect())?;
            if self.csv || self.customer.node.json {
                print_note(&summary)
            } else {
                print_lines(&mut io::stdout().lock(), &summary)?
            }
        }
        printer.finish(
            &omissions.empty_message("no limit in shadow mode would have denied a request"),
        );
        Ok(exit_code(&omissions))
    }

    /// Adds `--from` and `--to` to `query`, and prints how short forms were understood. The server
    /// rejects invalid times.
    fn with_period(&self, query: HistoryQuery) -> HistoryQuery {
        let now = wall_now();
        let expand = |flag: &str, text: &String, start| {
            if parse_time(text).is_some() {
                return text.clone();
            }
            let Some(time) = parse_short_time(text, start, now).map(format_time) else {
                print_note(&format!("{flag} also accepts 10min, 14:03 and '2026-11-30 14:03'"));
                return text.clone();
            };
            print_note(&format!("{flag} {text} is {time}"));
            time
        };

        let from = self.from.as_ref().map(|text| expand("--from", text, None));
        let start = from.as_deref().and_then(parse_time);
        let to = self.to.as_ref().map(|text| expand("--to", text, start));
        HistoryQuery { from, to, ..query }
    }

    /// Builds the query, passes it to `list` and reports any error.
    fn run(
        &self,
        list: impl FnOnce(&Self, HistoryQuery) -> Result<u8, ListError>,
    ) -> CommandResult {
        let query = self.with_period(self.customer.query()?);
        match list(self, query) {
            Ok(code) => Ok(code.into()),
            Err(ListError::Server(error)) => Err(error.print(&self.customer.node)),
            Err(ListError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                Ok(ExitCode::SUCCESS)
            }
            Err(ListError::Output(error)) => {
                Err(fail(&format!("cannot write to standard output: {error}")))
            }
        }
    }
}

impl CustomerArgs {
    fn query(&self) -> Result<HistoryQuery, ExitCode> {
        let attributes = attributes_to_json(&self.attributes).map_err(fail_with)?;
        Ok(HistoryQuery { api: self.api.clone(), attributes, ..HistoryQuery::default() })
    }

    fn erase(&self, only_if_final: bool) -> CommandResult {
        let query = HistoryQuery { only_if_final, ..self.query()? };
        let answer = self.node.post_with_timeout("/v1/history/erase", &query, PAGE_TIMEOUT);
        Ok(self.node.show_with_exit_code(answer, describe_erasure))
    }
}

fn exit_code(omissions: &Omissions) -> u8 {
    if omissions.has_missing_node() { EXIT_INCOMPLETE } else { 0 }
}

fn denial_row(denial: DenialRow) -> HistoryRow<6> {
    let DenialRow { key, hash, by, name, first, last, count, policy_version } = denial;
    let values =
        [first.into(), last.into(), count.into(), json!(by), name.into(), policy_version.into()];
    HistoryRow { key, hash, values }
}

fn shadow_row(limit: &str, hash: String, sum: ShadowSum) -> HistoryRow<4> {
    let ShadowSum { key, requests, first, last } = sum;
    HistoryRow { key, hash, values: [limit.into(), requests.into(), first.into(), last.into()] }
}

/// Returns a description of what was erased and what remains, and the exit code.
fn describe_erasure(erase_response: EraseResponse) -> (String, u8) {
    let totals = pluralize(erase_response.totals as u64, "total");
    let mut text =
        format!("erased {totals} and {} of denials", pluralize(erase_response.denials, "episode"));
    if let Some(account) = &erase_response.account {
        text += &format!(", with those of the account {}", printable(account));
    }
    if erase_response.units_not_final > 0 {
        let units = pluralize(erase_response.units_not_final, "unit");
        text += &format!(
            "\ndropped {units} not included in any final row, which will not be billed or credited"
        );
    }

    if erase_response.balances > 0 {
        let balances = pluralize(erase_response.balances as u64, "balance");
        text += &format!("\nremoved the name and the grants' reasons from {balances}");
        text += "; units and grant ids stay";
    }

    text += "\nidentities and overrides keep the name";
    text += "\nbackups still have the totals, and so do a cluster's snapshots and log until they are replaced";
    for MissingNode { node, why: reason } in &erase_response.missing {
        text += &format!("\nnode {node} may still have denials, because {reason}: run this again");
    }
    (text, if erase_response.missing.is_empty() { 0 } else { EXIT_FAILED })
}

impl HistoryCommand {
    pub(super) fn run(self) -> CommandResult {
        match self {
            Self::Totals(args) => args.run(),
            Self::Denials(args) => args.run(ListArgs::list_denials),
            Self::Shadow(args) => args.run(ListArgs::list_shadow_denials),
            Self::Erase { customer, only_if_final } => customer.erase(only_if_final),
        }
    }
}
