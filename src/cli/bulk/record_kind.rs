//! What identities, overrides and grants have in common, so that one import and one export serve
//! all.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::LazyLock;

use serde_json::Value;

use crate::admin::bodies::BatchReport;
use crate::policy::did_you_mean;

use super::rows::Row;
use super::server::{Batch, BatchClient, ServerError};
use super::values::Ambiguity;

/// Why the cells of a row are no record.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum RecordError {
    #[error("`{0}` is missing")]
    Missing(&'static str),
    #[error("`{0}` is empty")]
    Empty(String),
    #[error("`{0}` is given twice")]
    Duplicate(String),
    #[error("the API is missing: write the limit as API.LIMIT, or add a column `api`")]
    NoApi,
    #[error("the row is not for `{0}`, which --api names")]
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
    #[error("`layer` must be empty, or a number as an export has it")]
    Layer,
    #[error("the customer is missing: fill a column for each attribute in the limit's `per`")]
    NoCustomer,
    #[error(
        "without `amount`, a row revokes its id whoever has it: give the amount, or leave out \
         the customer"
    )]
    CustomerWithoutAmount,
    #[error("`{0}` must be a whole number without separators, such as 5000")]
    Number(&'static str),
    #[error("`revoked` must be yes, no or empty; true, false, t, f, 1 and 0 work too")]
    Revoked,
}

/// Why `--replace` cannot find what to remove.
#[derive(Debug, thiserror::Error)]
pub(in crate::cli) enum SurplusError {
    #[error(transparent)]
    Server(#[from] ServerError),
    #[error("--replace is not for credits, which are customers' money: mark rows as `revoked`")]
    Credits,
}

/// A kind of record.
pub(in crate::cli) trait RecordKind {
    /// The route that lists the records.
    const PATH: &str;
    /// What one record is called.
    const NOUN: &str;
    /// The columns of a file, beside attributes.
    const COLUMNS: &[&str];
    /// The columns of an export.
    const EXPORTED: &[&str];
    /// Optional columns after [`Self::EXPORTED`], such as the `layer` of overrides. An export has
    /// them up to the last one in which some row has a value.
    const OPTIONAL: &[&str];
    /// Columns whose names often mean something else in other systems' files. `--ignore-others`
    /// skips them, and a policy attribute of the same name takes precedence, except in an export.
    const AMBIGUOUS: &[&str] = &[];

    /// The records in a row of a file.
    fn parse_row(row: Row<'_>, scope: &Scope) -> Result<Vec<Record>, RecordError>;

    /// Gives `write` each record of the server: the key by which the file is sorted, and a value
    /// for each column.
    fn export(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        write: &mut dyn FnMut(u64, &[Value]),
    ) -> Result<(), ServerError>;

    /// Finds the records of the server that a file with these columns could have, but lacks.
    fn find_surplus(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        columns: &BTreeSet<&str>,
        is_in_file: &dyn Fn(&str) -> bool,
    ) -> Result<Surplus, SurplusError>;
}

/// One record of a file.
pub(in crate::cli) struct Record {
    /// Its row in a batch.
    pub(super) json: String,
    /// A digest of what it says. Two rows for one record must agree in it.
    pub(super) content_digest: u64,
    /// A digest of the tier that it gives its account.
    pub(super) tier_digest: Option<u64>,
    pub(super) ambiguity: Option<Ambiguity>,
}

/// What a command is about.
pub(in crate::cli) struct Scope {
    /// The API that `--api` names. `None`: the command is about all APIs.
    pub(super) api: Option<String>,
    /// By API, the attributes that a row may name.
    pub(super) attributes: BTreeMap<String, BTreeSet<String>>,
    /// Those of them that accounts have.
    pub(super) account_attributes: BTreeSet<String>,
    /// Whether a row without an account or an identity is no error.
    pub(super) skips_incomplete: bool,
    /// Equal for servers that hash subjects alike.
    pub(super) seed_fingerprint: String,
    /// Who makes the changes.
    pub(super) author: String,
}

/// What the server has and the file lacks.
#[derive(Default)]
pub(in crate::cli) struct Surplus {
    /// Identities or overrides.
    pub(super) records: Removals,
    /// Tiers of accounts.
    pub(super) tiers: Removals,
}

/// Records to remove.
#[derive(Default)]
pub(super) struct Removals {
    /// Their rows in a batch.
    pub(super) rows: Vec<String>,
    /// How many records were compared with the file.
    pub(super) compared: usize,
}

impl Scope {
    /// Asks the server about its policy.
    pub(super) fn fetch(
        server: &mut BatchClient<'_>,
        api: Option<&str>,
        author: &str,
    ) -> Result<Self, ServerError> {
        let BatchReport { attributes, account_attributes, origin: seed_fingerprint, .. } =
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
            skips_incomplete: false,
            seed_fingerprint,
            author: author.to_owned(),
        })
    }

    /// The attributes of all APIs that the command is about.
    pub(super) fn attribute_names(&self) -> BTreeSet<&String> {
        let is_selected = |api: &String| self.api.as_ref().is_none_or(|only| only == api);
        self.attributes
            .iter()
            .filter(|(api, _)| is_selected(api))
            .flat_map(|(_, all)| all)
            .collect()
    }

    /// Whether [`Self::attribute_names`] contains `name`.
    pub(super) fn has_attribute(&self, name: &str) -> bool {
        let is_selected = |api: &String| self.api.as_ref().is_none_or(|only| only == api);
        self.attributes.iter().any(|(api, all)| is_selected(api) && all.contains(name))
    }

    /// The API of a row: the one that it has `named`, or else that of `--api`. They must not
    /// differ.
    pub(super) fn resolve_api(&self, named: Option<String>) -> Result<Option<String>, RecordError> {
        match (named, &self.api) {
            (Some(named), Some(only)) if named != *only => {
                Err(RecordError::ApiMismatch(only.clone()))
            }
            (named, only) => Ok(named.or_else(|| only.clone())),
        }
    }
}

/// Stands for a value in a map, so that a million of them take little memory. Each run has another
/// key, so no file can be made to collide.
pub(super) fn digest(value: impl Hash) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(value)
}

/// A row of a batch as JSON.
pub(super) fn json(row: &impl serde::Serialize) -> String {
    serde_json::to_string(row).expect("the keys of all maps in a row are text")
}
