//! `tollkeeper identity`: records which account an API key or session belongs to.
//!
//! After `identity put api_key=k1 account=a7 tier=pro`, checks with the key `k1` are charged to the
//! account `a7`, under the quotas of the tier `pro`. An account can also have attributes, such as
//! `billing_day=15`. In the help, an *anchor* is the day on which a calendar window starts.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::admin::bodies::{
    ACCOUNT_ATTRIBUTES, AccountReport, BatchReport, IdentityList, IdentityRequest, IdentityRow,
    PutResponse, RemoveResponse,
};
use crate::bulk::Identities;
use crate::policy::ACCOUNT;

use super::argument_error::ArgumentError;
use super::bulk::{ExportArgs, ImportArgs};
use super::confirmation::warn_if_unconfirmed;
use super::fail_with;
use super::http::{AdminClient, EXIT_NOT_FOUND};
use super::pages::{Paging, more_hint};
use super::request::Attribute;
use super::text::{or_dash, printable, table};

/// Identities, unlike overrides, have no author.
const NO_AUTHOR: &str = "";

#[derive(Debug, thiserror::Error)]
enum IdentityArgsError {
    #[error("an account is required, as in `api_key=KEY account=acme`")]
    NoAccount,
    #[error("`{0}`: {1}")]
    InvalidArgument(String, ArgumentError),
    #[error("`{0}` is a second identity; specify only one")]
    MultipleIdentities(String),
    #[error(
        "missing identity: expected name=value, such as api_key=k1, or {other} for an account's \
         tier"
    )]
    Missing { other: &'static str },
}

/// Map API keys and sessions to accounts, and manage account tiers and attributes
#[derive(Subcommand)]
pub(super) enum IdentityCommand {
    /// Map an API key or session to an account, or set an account's tier and attributes
    ///
    /// The tier applies to all of the account's keys, as do attributes that the policy declares
    /// with `account = true`. An empty value removes an attribute.
    ///
    /// Changes take effect on the next check, but a calendar window that the account has already
    /// used keeps its anchor and time zone until it ends. Records survive a restart if the server
    /// has a data directory (`serve --data`), and are replicated to all nodes of a cluster.
    ///
    /// Exits 0 once the change is recorded, and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper identity put api_key=@key.txt account=a7 tier=pro
  tollkeeper identity put studio session=s1 account=a7
  tollkeeper identity put account=a7 tier=free
  tollkeeper identity put account=a7 billing_day=15 zone=Europe/Berlin")]
    Put(IdentityArgs),
    /// Show the account and tier of an API key or session, or an account's tier (account=…). Exits
    /// 1 if there is no such record
    Get(IdentityArgs),
    /// List all identities. Only hashes of their values are stored
    List(List),
    /// Remove an identity, or an account's tier (account=…). Exits 1 if there is no such record
    Remove(IdentityArgs),
    /// Import identities from CSV or JSON lines
    ///
    /// The columns are an identity attribute (such as api_key), account, and optionally tier, api
    /// and account attributes. An export from the same cluster is also accepted. The whole file is
    /// validated before anything changes, and the import is idempotent.
    ///
    /// Exits 0 on success, and 2 on an error.
    #[command(after_help = "Examples:
  printf 'api_key,account,tier\\nk1,a7,pro\\n' | tollkeeper identity import -
  tollkeeper identity import keys.csv --ignore name,email --dry-run
  tollkeeper identity import billing.csv --column account=customer_id,tier=plan --ignore-others
  tollkeeper identity import keys.jsonl --replace")]
    Import(ImportArgs),
    /// Export all identities and tiers as CSV or JSON lines, with hashes instead of keys
    Export(ExportArgs),
}

#[derive(Args)]
pub(super) struct IdentityArgs {
    /// Identity, as name=value. To hide the value from other users of this machine, use `@FILE` to
    /// read it from a file, or `@-` for standard input. `put` also takes account=… and optionally
    /// tier=…. Specify the API first if several APIs use the attribute
    #[arg(value_name = "[API] NAME=VALUE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
pub(super) struct List {
    /// List only this API's identities
    api: Option<String>,
    /// List accounts that have a tier, instead of identities
    #[arg(long)]
    accounts: bool,
    /// List account attributes instead of identities
    #[arg(long, conflicts_with = "accounts")]
    attributes: bool,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    node: AdminClient,
}

impl IdentityCommand {
    pub(super) fn run(self) -> ExitCode {
        let result = match self {
            Self::Put(identity) => identity.put(),
            Self::Get(identity) => identity.get(),
            Self::List(List { api, accounts, attributes, paging, node }) => {
                // Two reserved values of the `attribute` filter select account records.
                let filter = if accounts {
                    Some(ACCOUNT)
                } else if attributes {
                    Some(ACCOUNT_ATTRIBUTES)
                } else {
                    None
                };
                let select = [("api", api.as_deref()), ("attribute", filter)];
                Ok(node.show(paging.read(&node, &select), |all| list_text(&all)))
            }
            Self::Import(import) => Ok(import.run::<Identities>(NO_AUTHOR)),
            Self::Export(export) => Ok(export.run::<Identities>()),
            Self::Remove(identity) => identity.remove(),
        };
        result.unwrap_or_else(fail_with)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ParseMode {
    /// The arguments may also include a tier and further pairs.
    Put,
    /// The arguments name one identity or account, to show or remove.
    Find,
}

impl IdentityArgs {
    /// Parses the arguments into a request, which takes the account, the tier and the first other
    /// `NAME=VALUE` pair. Any further pairs are returned separately.
    ///
    /// A pair may be an identity (`api_key=k1`) or an account attribute (`billing_day=15`). The
    /// server distinguishes them by its policy.
    fn parse_body(
        &self,
        parse_mode: ParseMode,
    ) -> Result<(IdentityRequest, Vec<Attribute>), IdentityArgsError> {
        let is_put = parse_mode == ParseMode::Put;
        let mut body = IdentityRequest::default();
        let mut extra_pairs = Vec::new();

        let mut words = self.words.as_slice();
        if let [api, rest @ ..] = words
            && !api.contains('=')
        {
            body.api = Some(api.clone());
            words = rest;
        }

        for word in words {
            let Attribute { name, value } = word
                .parse()
                .map_err(|error| IdentityArgsError::InvalidArgument(word.clone(), error))?;
            match &*name {
                "account" => body.account = Some(value),
                "tier" if is_put => body.tier = Some(value),
                _ if body.value.is_none() => {
                    body.attribute = Some(name);
                    body.value = Some(value);
                }
                _ if is_put => extra_pairs.push(Attribute { name, value }),
                _ => return Err(IdentityArgsError::MultipleIdentities(word.clone())),
            }
        }

        let is_about_account = match parse_mode {
            ParseMode::Put => body.account.is_some() && body.tier.is_some(),
            ParseMode::Find => body.account.is_some(),
        };
        if body.value.is_none() && !is_about_account {
            let other = if is_put { "account=… tier=…" } else { "account=…" };
            return Err(IdentityArgsError::Missing { other });
        }
        Ok((body, extra_pairs))
    }

    fn put(self) -> Result<ExitCode, IdentityArgsError> {
        let (body, extra_pairs) = self.parse_body(ParseMode::Put)?;
        if !extra_pairs.is_empty() && body.account.is_none() {
            return Err(IdentityArgsError::NoAccount);
        }

        // In a batch row, an empty value such as `billing_day=` removes the attribute.
        let removes_attribute = body.value.as_deref() == Some("");
        if !extra_pairs.is_empty() || removes_attribute {
            return Ok(self.put_all(body, extra_pairs));
        }

        let answer = self.node.post("/v1/identities", &body);
        warn_if_unconfirmed(&answer);
        Ok(self.node.show(answer, |PutResponse::<AccountReport> { api, before, note }| {
            let was = before.map(|before| match body.value {
                Some(_) => format!("; the account was {}", printable(&before.account)),
                None => format!("; the tier was {}", before.tier.unwrap_or_default()),
            });
            let was = was.unwrap_or_default();
            let note = note.map(|note| format!("; {note}"));
            format!("recorded in {}{was}{}", api.unwrap_or_default(), note.unwrap_or_default())
        }))
    }

    /// Records an account's identities, attributes and tier in one atomic batch.
    fn put_all(&self, body: IdentityRequest, extra_pairs: Vec<Attribute>) -> ExitCode {
        let IdentityRequest { api, attribute, value, account, tier } = body;
        let common = IdentityRow { api, account, ..IdentityRow::default() };

        let mut rows = vec![IdentityRow { attribute, value, ..common.clone() }];
        for Attribute { name, value } in extra_pairs {
            rows.push(IdentityRow { attribute: Some(name), value: Some(value), ..common.clone() });
        }
        if tier.is_some() {
            rows.push(IdentityRow { tier, ..common });
        }

        let answer = self.node.post("/v1/identities/batch", &json!({ "rows": rows }));
        warn_if_unconfirmed(&answer);
        self.node.show(answer, |report: BatchReport| {
            with_notes("recorded", report.rows.into_iter().filter_map(|row| row.warning))
        })
    }

    fn remove(self) -> Result<ExitCode, IdentityArgsError> {
        let (body, _) = self.parse_body(ParseMode::Find)?;
        let answer = self.node.post("/v1/identities/remove", &body);
        warn_if_unconfirmed(&answer);
        Ok(self.node.show_with_exit_code(
            answer,
            |response: RemoveResponse<Option<AccountReport>>| match response.removed {
                Some(_) => (with_notes("removed", response.note), 0),
                None => ("no such record".to_owned(), EXIT_NOT_FOUND),
            },
        ))
    }

    fn get(self) -> Result<ExitCode, IdentityArgsError> {
        let (body, _) = self.parse_body(ParseMode::Find)?;
        let answer = self.node.post("/v1/identities/find", &body);
        Ok(self.node.show_with_exit_code(answer, |found: IdentityList| {
            (list_text(&found), if found.identities.is_empty() { EXIT_NOT_FOUND } else { 0 })
        }))
    }
}

fn with_notes(summary: &str, notes: impl IntoIterator<Item = String>) -> String {
    notes.into_iter().fold(summary.to_owned(), |text, note| format!("{text}; {note}"))
}

fn list_text(IdentityList { identities, all, next }: &IdentityList) -> String {
    if identities.is_empty() {
        return "no identities recorded".to_owned();
    }

    let mut rows = vec![["api", "identity", "account", "tier"].map(str::to_owned)];
    rows.extend(identities.iter().map(|identity| {
        let name = match &identity.value {
            Some(value) => format!("{}={value}", identity.attribute),
            None => format!("{} {}", identity.attribute, identity.hash),
        };
        [identity.api.clone(), name, identity.account.clone(), or_dash(identity.tier.as_ref())]
    }));
    table(&rows, &[]) + &more_hint(identities.len(), *all, next.as_deref())
}
