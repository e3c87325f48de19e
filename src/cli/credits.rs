//! `tollkeeper credits`: grants, revokes and shows prepaid credits through the admin API.

use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::admin::bodies::{
    BalancesDeleted, CreditBreakdown, CreditList, CreditReceipt, CreditStatement,
};
use crate::bulk::Grants;
use crate::policy::HASH;

use super::bulk::{ExportArgs, ImportArgs};
use super::explain::attributes_to_json;
use super::http::{AdminClient, EXIT_NOT_FOUND};
use super::overrides::format_key;
use super::pages::{Page, Paging, more_hint};
use super::request::Attribute;
use super::text::{pluralize, printable, table};
use super::{fail_with, warn};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Manage the credit balances of limits with `prepaid = true`
///
/// Requires the `credits` permission.
#[derive(Subcommand)]
pub(super) enum CreditsCommand {
    /// Grant credits to a customer
    ///
    /// Grants are idempotent: repeating one changes nothing, and also exits 0. Exits 2 if the id
    /// belongs to a grant with a different customer, amount or expiry, and on any other error.
    #[command(after_help = "Examples:
  tollkeeper credits grant shop.credits account=acme 5000 --id order-4711 --expires 2028-01-01")]
    Grant(GrantArgs),
    /// Revoke all or part of a grant's remaining credits
    ///
    /// Revocations are idempotent. If no grant has the id yet, the revocation applies to a later
    /// grant with that id. Exits 0 on success and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper credits revoke shop.credits --id order-4711
  tollkeeper credits revoke shop.credits --id order-4711 --refunded 2000")]
    Revoke(RevokeArgs),
    /// Show a customer's statement. Exits 1 if the customer has never had a grant
    #[command(after_help = "Examples:
  tollkeeper credits show shop.credits account=acme")]
    Show(StatementArgs),
    /// List the balances of all customers
    List(BalancesArgs),
    /// Import grants from CSV or JSON lines
    ///
    /// The required columns are limit (API.LIMIT), id, amount, and either key (NAME=VALUE ...) or
    /// one column per attribute. The optional columns are expires, reason, used, revoked, refunded,
    /// debt and api.
    ///
    /// The whole file is validated before anything changes, and importing it again is safe.
    /// --replace is not supported. Exits 0 on success and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper credits import orders.csv --dry-run")]
    Import(ImportArgs),
    /// Export all grants and their usage as CSV or JSON lines
    Export(ExportArgs),
    /// Delete all balances and grant ids of a limit, so that it can be removed from the policy.
    /// Requires the `admin` permission
    GiveUp(DeleteBalancesArgs),
}

#[derive(Args)]
pub(super) struct GrantArgs {
    /// Name of the prepaid limit, as API.LIMIT
    limit: PrepaidName,
    /// The customer (a value for each attribute in the limit's `per`), followed by the number of
    /// units to grant
    #[arg(value_name = "NAME=VALUE ... AMOUNT", required = true)]
    words: Vec<String>,
    /// Grant id, such as an order number. Must be unique within the limit
    #[arg(long, value_name = "ID")]
    id: String,
    /// When unused credits expire, such as 2028-01-01 or 2028-01-01T12:00:00Z [default: never]
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
    /// Reason for the grant, shown in statements
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct RevokeArgs {
    /// Name of the prepaid limit, as API.LIMIT
    limit: PrepaidName,
    /// Id of the grant to revoke
    #[arg(long, value_name = "ID")]
    id: String,
    /// Cumulative number of units refunded so far, for a partial refund. The largest value ever
    /// given applies
    #[arg(long, value_name = "UNITS")]
    refunded: Option<u64>,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct StatementArgs {
    /// Name of the prepaid limit, as API.LIMIT
    limit: PrepaidName,
    /// The customer, as in `credits grant`, or @hash=HASH from `credits list` or a webhook event
    #[arg(value_name = "NAME=VALUE")]
    words: Vec<String>,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct BalancesArgs {
    /// List only the balances of this API or limit
    #[arg(value_name = "API|API.LIMIT")]
    only: Option<String>,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct DeleteBalancesArgs {
    /// Name of the prepaid limit, as API.LIMIT
    limit: PrepaidName,
    /// Confirm that all customers of the limit lose their credits
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: AdminClient,
}

/// The name of a prepaid limit, written `API.LIMIT`.
#[derive(Clone)]
struct PrepaidName {
    api: String,
    name: String,
}

#[derive(Debug, thiserror::Error)]
enum CreditsArgsError {
    #[error("write API.LIMIT, such as shop.credits")]
    Limit,
    #[error("the last argument must be the amount, a whole number such as 5000")]
    Amount,
    #[error("name the customer as NAME=VALUE, such as account=acme, and each attribute once")]
    Customer,
    #[error(
        "this permanently deletes the credits of all customers of the limit. Save them with \
         `tollkeeper credits export`, and confirm with --yes"
    )]
    Unconfirmed,
}

impl FromStr for PrepaidName {
    type Err = CreditsArgsError;

    fn from_str(text: &str) -> Result<Self, CreditsArgsError> {
        let (api, name) = text.split_once('.').ok_or(CreditsArgsError::Limit)?;
        Ok(Self { api: api.to_owned(), name: name.to_owned() })
    }
}

impl CreditsCommand {
    pub(super) fn run(self) -> ExitCode {
        let result = match self {
            Self::Grant(grant) => grant.run(),
            Self::Revoke(revoke) => Ok(revoke.run()),
            Self::Show(show) => show.run(),
            Self::List(list) => Ok(list.run()),
            Self::Import(import) => Ok(import.run::<Grants>("")),
            Self::Export(export) => Ok(export.run::<Grants>()),
            Self::GiveUp(give_up) => give_up.run(),
        };
        result.unwrap_or_else(fail_with)
    }
}

impl GrantArgs {
    fn run(self) -> Result<ExitCode, CreditsArgsError> {
        let (amount, customer) = self.words.split_last().ok_or(CreditsArgsError::Amount)?;
        let amount: u64 = amount.parse().map_err(|_| CreditsArgsError::Amount)?;
        let key = parse_customer_key(customer)?;

        let body = json!({
            "api": self.limit.api,
            "limit": self.limit.name,
            "key": key,
            "id": self.id,
            "amount": amount,
            "expires": self.expires,
            "reason": self.reason,
        });
        Ok(self.node.show(
            self.node.post_with_timeout("/v1/credits/grant", &body, IDLE_TIMEOUT),
            report_receipt,
        ))
    }
}

impl RevokeArgs {
    fn run(self) -> ExitCode {
        let mut body = json!({ "api": self.limit.api, "limit": self.limit.name, "id": self.id });
        if let Some(refunded) = self.refunded {
            body["refunded"] = refunded.into();
        }
        self.node.show(
            self.node.post_with_timeout("/v1/credits/revoke", &body, IDLE_TIMEOUT),
            report_receipt,
        )
    }
}

impl StatementArgs {
    fn run(self) -> Result<ExitCode, CreditsArgsError> {
        let key = parse_customer_key(&self.words)?;
        let body = json!({ "api": self.limit.api, "limit": self.limit.name, "key": key });
        let answer = self.node.post_with_timeout("/v1/credits/show", &body, IDLE_TIMEOUT);
        Ok(self.node.show_with_exit_code(answer, |statement: CreditStatement| {
            (
                statement_text(&statement),
                if statement.breakdown.granted == 0 { EXIT_NOT_FOUND } else { 0 },
            )
        }))
    }
}

impl BalancesArgs {
    fn run(self) -> ExitCode {
        let mut names = self.only.iter().flat_map(|only| only.splitn(2, '.'));
        let select = [("api", names.next()), ("limit_name", names.next())];
        self.node.show(self.paging.read(&self.node, &select), list_text)
    }
}

impl DeleteBalancesArgs {
    fn run(self) -> Result<ExitCode, CreditsArgsError> {
        if !self.yes {
            return Err(CreditsArgsError::Unconfirmed);
        }
        let body = json!({ "api": self.limit.api, "limit": self.limit.name });
        let answer = self.node.post_with_timeout("/v1/credits/give-up", &body, IDLE_TIMEOUT);
        Ok(self.node.show(answer, |dropped: BalancesDeleted| {
            format!("deleted {}", pluralize(dropped.customers, "balance"))
        }))
    }
}

impl Page for CreditList {
    const PATH: &str = "/v1/credits";

    fn count(&self) -> usize {
        self.statements.len()
    }

    fn next(&self) -> Option<&str> {
        self.next.as_deref()
    }

    fn append(&mut self, page: Self) {
        self.statements.extend(page.statements);
        self.voided.extend(page.voided);
        self.early_refunds.extend(page.early_refunds);
        self.all = page.all;
        self.next = page.next;
        self.warning = page.warning;
    }
}

/// Converts `NAME=VALUE` arguments to the admin API's `key` field. No arguments, or only `*`,
/// select the single balance of a limit without `per`.
fn parse_customer_key(words: &[String]) -> Result<Value, CreditsArgsError> {
    if words.iter().all(|word| word == "*") {
        return Ok(json!("*"));
    }
    let attributes: Option<Vec<Attribute>> = words.iter().map(|word| word.parse().ok()).collect();
    let key = attributes.and_then(|attributes| attributes_to_json(&attributes).ok());
    key.map(Value::Object).ok_or(CreditsArgsError::Customer)
}

/// Prints the receipt's warning, if any, and returns its message.
fn report_receipt(receipt: CreditReceipt) -> String {
    if let Some(warning) = &receipt.warning {
        warn(&format!("warning: {warning}"));
    }
    receipt.message
}

/// Returns the customer's attributes, or the key's hash if the server does not have them.
fn customer_text(statement: &CreditStatement) -> String {
    if statement.named { format_key(&statement.key) } else { format!("{HASH}={}", statement.hash) }
}

fn row(name: &str, breakdown: CreditBreakdown, more: [&str; 2]) -> [String; 9] {
    [
        name.to_owned(),
        breakdown.granted.to_string(),
        breakdown.used.to_string(),
        breakdown.expired.to_string(),
        breakdown.revoked.to_string(),
        breakdown.balance.to_string(),
        breakdown.reserved.to_string(),
        more[0].to_owned(),
        more[1].to_owned(),
    ]
}

fn heading(name: &str, more: [&str; 2]) -> [String; 9] {
    [name, "granted", "used", "expired", "revoked", "balance", "reserved", more[0], more[1]]
        .map(str::to_owned)
}

/// The indexes of the numeric cells in a `row`.
const NUMBER_COLUMNS: [usize; 6] = [1, 2, 3, 4, 5, 6];

fn statement_text(statement: &CreditStatement) -> String {
    let CreditStatement { api, limit, breakdown, debt, .. } = statement;
    let mut text = format!(
        "{api}.{limit} · {} · balance {}\n",
        printable(&customer_text(statement)),
        breakdown.balance
    );

    let mut rows = vec![heading("grant", ["expires", "reason"])];
    for grant in &statement.grants {
        rows.push(row(
            &grant.id,
            grant.breakdown,
            [grant.expires.as_deref().unwrap_or("never"), grant.reason.as_str()],
        ));
    }
    rows.push(row("(all)", *breakdown, ["", ""]));
    text.push_str(&if breakdown.granted == 0 {
        "no grants\n".to_owned()
    } else {
        table(&rows, &NUMBER_COLUMNS)
    });

    let listed =
        statement.grants.iter().map(|grant| grant.breakdown.granted).fold(0, u64::saturating_add);
    if listed < breakdown.granted {
        text.push_str("the sums include grants that ended more than 400 days ago\n");
    }
    if *debt > 0 {
        text.push_str(&format!("debt {debt}, which the next grant pays first\n"));
    }
    for gap in &statement.gaps {
        text.push_str(&format!("gap from {} to {}: {}\n", gap.from, gap.to, gap.cause));
    }
    text
}

fn list_text(list: CreditList) -> String {
    if let Some(warning) = &list.warning {
        warn(&format!("warning: {warning}"));
    }
    if list.statements.is_empty() {
        return "no balances".to_owned();
    }

    let mut rows = Vec::new();
    for statement in &list.statements {
        let limit = format!("{}.{}", statement.api, statement.limit);
        let gaps = statement.gaps.len().to_string();
        rows.push(row(
            &customer_text(statement),
            statement.breakdown,
            [limit.as_str(), gaps.as_str()],
        ));
    }

    rows.sort_unstable();
    rows.insert(0, heading("customer", ["limit", "gaps"]));
    table(&rows, &NUMBER_COLUMNS)
        + &more_hint(list.statements.len(), list.all, list.next.as_deref())
}
