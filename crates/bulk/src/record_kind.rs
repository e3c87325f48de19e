//! The interface that lets one import and one export handle identities, overrides and grants.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::LazyLock;

use serde_json::Value;
use tollkeeper_admin::bodies::BatchReport;
use tollkeeper_policy::did_you_mean;

use crate::columns::Columns;
use crate::dates::{DateError, DateOrder};
use crate::rows::Row;
use crate::server::{Batch, BatchClient, ServerError};
use crate::values::Ambiguity;

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("`{0}` is missing")]
    Missing(&'static str),
    #[error("`{0}` is empty")]
    Empty(String),
    #[error("`{0}` is given twice")]
    Duplicate(String),
    #[error("the API is missing: write the limit as API.LIMIT, or add a column `api`")]
    NoApi,
    #[error("the row's API does not match `--api {0}`")]
    ApiMismatch(String),
    #[error("the key is missing; for all keys, write `*` in a column `key`")]
    NoKey,
    #[error("`key` must be `*`, or pairs such as `team=t9 route=\"GET /v1/a\"`")]
    Key,
    #[error("`key` is `*`, but the row also names a subject")]
    WildcardWithSubject,
    #[error("`{0}` is `*`; for all keys, write that in a column `key`")]
    WildcardInAttribute(String),
    #[error("`@hash` is from another cluster; name the subject instead")]
    ForeignHash,
    #[error("`layer` must be empty or a number, as written by an export")]
    Layer,
    #[error("the customer is missing: fill a column for each attribute in the limit's `per`")]
    NoCustomer,
    #[error(
        "a row without `amount` revokes its id for any customer: give the amount, or omit the \
         customer"
    )]
    CustomerWithoutAmount,
    #[error("`{0}` must be a whole number without separators, such as 5000")]
    Number(&'static str),
    #[error("`revoked` must be yes, no or empty; true, false, t, f, 1 and 0 work too")]
    Revoked,
    #[error("`{0}`: {1}; write the date as YYYY-MM-DD, such as 2030-03-04")]
    Date(String, DateError),
}

#[derive(Debug, thiserror::Error)]
pub enum SurplusError {
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error(
        "--replace is not supported for credits, which are customers' money: mark rows as \
         `revoked`"
    )]
    Credits,
}

/// A kind of record that can be imported and exported.
pub trait RecordKind {
    /// The collection's path in the admin API.
    const PATH: &str;
    /// The name of one record in messages.
    const NOUN: &str;
    /// The columns that an import accepts, besides attributes.
    const COLUMNS: &[&str];
    /// The columns that every export has.
    const EXPORTED: &[&str];
    /// The columns that can follow `EXPORTED`. An export includes them up to the last one that any
    /// row uses.
    const OPTIONAL: &[&str];
    /// Columns whose names often mean something else in other systems' files. Except in an export,
    /// `--ignore-others` skips them, or rejects the file if they have a non-zero number. A policy
    /// attribute of the same name takes precedence.
    const AMBIGUOUS: &[&str] = &[];

    /// Converts a row to records. An empty result means that the row is skipped.
    fn parse_row(row: Row<'_>, scope: &Scope) -> Result<Vec<Record>, RecordError>;

    /// Calls `write` for each record with a sort key and the cells of `EXPORTED`, followed by those
    /// of `OPTIONAL`.
    fn export(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        write: &mut dyn FnMut(u64, &[Value]),
    ) -> Result<(), ServerError>;

    /// Finds the server's records that a file with these `columns` could contain but does not.
    /// `is_in_file` takes a record's id.
    fn find_surplus(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        columns: &BTreeSet<&str>,
        is_in_file: &dyn Fn(&str) -> bool,
    ) -> Result<Surplus, SurplusError>;
}

/// A record parsed from a row.
pub struct Record {
    /// The record as a row of a batch request.
    pub(crate) json: String,
    /// Rows with the same id conflict if this digest differs.
    pub(crate) content_digest: u64,
    /// A digest of the account's tier, if the row sets one.
    pub(crate) tier_digest: Option<u64>,
    /// Set if the row is a grant.
    pub(crate) debt: Option<RowDebt>,
    pub(crate) ambiguity: Option<Ambiguity>,
    pub(crate) date_order: Option<DateOrder>,
}

/// What a grant's row says about its customer's debt.
#[derive(Clone, Copy)]
pub(crate) struct RowDebt {
    /// A digest of the limit and key as written, for servers that do not report the customer.
    pub(crate) written_customer: u64,
    /// The `debt` cell, or 0 if it is empty.
    pub(crate) units: u64,
    /// Whether `used` exceeds `amount`, which also creates debt.
    pub(crate) is_overdrawn: bool,
    pub(crate) is_revoked: bool,
}

/// The context for interpreting rows, from the policy and the command line.
pub struct Scope {
    /// The API named by `--api`, or `None` for all APIs.
    pub(crate) api: Option<String>,
    /// The attributes that a row may name, by API.
    pub(crate) attributes: BTreeMap<String, BTreeSet<String>>,
    /// The attributes that belong to accounts.
    pub(crate) account_attributes: BTreeSet<String>,
    /// The account attributes that anchor a calendar window.
    pub(crate) anchor_attributes: BTreeSet<String>,
    /// Whether a row without an account, identity or key is skipped instead of rejected.
    pub(crate) skips_incomplete: bool,
    /// Identifies the cluster's hash seed.
    pub(crate) seed_fingerprint: String,
    /// The default for the `who` column.
    pub(crate) author: String,
}

/// The records and account tiers that the server has and the file lacks.
#[derive(Default)]
pub struct Surplus {
    pub records: Removals,
    pub tiers: Removals,
}

#[derive(Default)]
pub struct Removals {
    /// The batch rows that perform the removals, as JSON.
    pub rows: Vec<String>,
    /// How many of the server's records were compared with the file.
    pub(crate) compared: usize,
}

impl Scope {
    /// Queries the server with an empty dry run. Fails if `api` is unknown.
    pub(crate) fn fetch(
        server: &mut BatchClient<'_>,
        api: Option<&str>,
        author: &str,
    ) -> Result<Self, ServerError> {
        let BatchReport { attributes, account_attributes, anchor_attributes, origin, .. } =
            server.dry_run(&Batch::default())?;
        if let Some(api) = api.filter(|api| !attributes.contains_key(*api)) {
            let apis: Vec<&str> = attributes.keys().map(String::as_str).collect();
            let help = did_you_mean(api, apis.iter().copied());
            let help = help.unwrap_or_else(|| format!("choose from {}", apis.join(", ")));
            return Err(ServerError::UnknownApi { api: api.to_owned(), help });
        }
        Ok(Self {
            api: api.map(str::to_owned),
            attributes,
            account_attributes,
            anchor_attributes,
            skips_incomplete: false,
            seed_fingerprint: origin,
            author: author.to_owned(),
        })
    }

    /// Returns the attributes of the selected APIs.
    pub(crate) fn attribute_names(&self) -> BTreeSet<&String> {
        let is_selected = |api: &String| self.api.as_ref().is_none_or(|only| only == api);
        self.attributes
            .iter()
            .filter(|(api, _)| is_selected(api))
            .flat_map(|(_, all)| all)
            .collect()
    }

    /// Returns the columns that a file of `K` has by default.
    pub(crate) fn columns<K: RecordKind>(&self) -> Columns {
        let names = self.attribute_names().into_iter().cloned();
        let attributes = names.filter(|name| !K::COLUMNS.contains(&name.as_str())).collect();
        Columns { fixed: K::COLUMNS, exported: K::EXPORTED, attributes, ..Columns::default() }
    }

    pub(crate) fn has_attribute(&self, name: &str) -> bool {
        let is_selected = |api: &String| self.api.as_ref().is_none_or(|only| only == api);
        self.attributes.iter().any(|(api, all)| is_selected(api) && all.contains(name))
    }

    /// Returns the API of a row, which defaults to `--api` and must not contradict it.
    pub(crate) fn resolve_api(&self, named: Option<String>) -> Result<Option<String>, RecordError> {
        match (named, &self.api) {
            (Some(named), Some(only)) if named != *only => {
                Err(RecordError::ApiMismatch(only.clone()))
            }
            (named, only) => Ok(named.or_else(|| only.clone())),
        }
    }
}

/// Hashes `value`, so that millions of records can be tracked in little memory. The key is random
/// per process, so a file cannot be crafted to collide.
pub(crate) fn digest(value: impl Hash) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(value)
}

pub(crate) fn json(row: &impl serde::Serialize) -> String {
    serde_json::to_string(row).expect("the keys of all maps in a row are strings")
}
