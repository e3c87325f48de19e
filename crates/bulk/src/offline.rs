//! Reads files of identities and overrides without a server, for `tollkeeper replay`.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use tollkeeper_admin::batches::{self, RowError};
use tollkeeper_admin::bodies::{IdentityRow, OverrideRow};
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::{self as policy, Account, Handle, Identity, OverrideRecords, Policy};

use crate::columns::Columns;
use crate::import::read_text;
use crate::problems::Problems;
use crate::record_kind::{RecordError, RecordKind, Scope};
use crate::rows::Rows;
use crate::values::FileAmbiguities;
use crate::{Encoding, Identities, Overrides};

#[derive(Debug, thiserror::Error)]
pub enum RecordsError {
    #[error("cannot read {0}: {1}")]
    Unreadable(String, io::Error),
    #[error("{}", .0.join("\n"))]
    Rows(Vec<String>),
}

enum RecordOrigin {
    SameCluster,
    /// The record's hash was made with another seed, so no request can match it.
    OtherCluster,
}

/// Passes each record in the file to `on_record`, and returns how many were skipped because their
/// hashes are from another cluster.
fn read_records<K: RecordKind, R: DeserializeOwned>(
    path: &Path,
    encoding: Encoding,
    scope: &Scope,
    warn: fn(&str),
    mut on_record: impl FnMut(R) -> Result<RecordOrigin, RowError>,
) -> Result<u64, RecordsError> {
    let name = path.display().to_string();
    let text = read_text(path, encoding, warn)
        .map_err(|error| RecordsError::Unreadable(name.clone(), error))?;

    // A file of identities may be meant for another policy, which has more attributes.
    let columns = Columns { ignores_others: scope.skips_incomplete, ..scope.columns::<K>() };

    let mut rows = Rows::new(&text, &columns);
    let mut problems = Problems::default();
    let mut foreign = 0;
    let mut ambiguities = FileAmbiguities::default();
    while let Some(row) = rows.next_row(&mut problems) {
        let line = row.line;
        let records = K::parse_row(row, scope).unwrap_or_else(|error| {
            match error {
                RecordError::ForeignHash => foreign += 1,
                other => problems.add(line, other),
            }
            Vec::new()
        });

        for record in &records {
            for ambiguity in ambiguities.insert(record.ambiguity, record.date_order) {
                warn(&format!("{}:{line}: {ambiguity}", policy::printable(&name)));
            }
        }
        for record in records.iter().filter_map(|record| serde_json::from_str(&record.json).ok()) {
            match on_record(record) {
                Ok(RecordOrigin::SameCluster) => {}
                Ok(RecordOrigin::OtherCluster) => foreign += 1,
                Err(error) => problems.add(line, error.to_string()),
            }
        }
    }

    if problems.count() > 0 { Err(RecordsError::Rows(problems.lines(&name))) } else { Ok(foreign) }
}

fn scope(policy: &Policy, attributes: fn(&Handle) -> BTreeSet<String>) -> Scope {
    let apis = policy.handles().iter().filter(|handle| handle.class().is_none());
    Scope {
        api: None,
        attributes: apis.clone().map(|api| (api.api().to_owned(), attributes(api))).collect(),
        account_attributes: apis.flat_map(Handle::account_attributes).map(str::to_owned).collect(),
        anchor_attributes: batches::anchor_attributes(policy),
        skips_incomplete: false,
        seed_fingerprint: batches::seed_fingerprint(policy),
        author: String::new(),
    }
}

/// Adds the file's identities for `api` to `all`. Returns how many were skipped because their
/// hashes are from another cluster.
pub fn read_identities(
    path: &Path,
    encoding: Encoding,
    policy: &Policy,
    api: &str,
    all: &mut policy::Identities,
    warn: fn(&str),
) -> Result<u64, RecordsError> {
    let scope = Scope { skips_incomplete: true, ..scope(policy, batches::identity_attributes) };
    read_records::<Identities, _>(path, encoding, &scope, warn, |row: IdentityRow| {
        let account = row.account.unwrap_or_default();
        let is_selected = row.api.is_none_or(|named| named == api);
        if !is_selected {
            return Ok(RecordOrigin::SameCluster);
        }

        if let Some(tier) = &row.tier {
            all.put(&policy.account_record(api, &account, tier));
        }

        let Some(attribute) = row.attribute else { return Ok(RecordOrigin::SameCluster) };
        let value = match (row.value, row.hash) {
            (Some(value), _) if scope.account_attributes.contains(&attribute) => {
                all.put(&policy.attribute_record(api, &account, &attribute, &value));
                return Ok(RecordOrigin::SameCluster);
            }
            (Some(value), _) => policy.identity_hash(api, &attribute, value.as_bytes()),
            (None, hash) => {
                match policy.identity_hasher(api, &attribute).parse_id(&hash.unwrap_or_default()) {
                    Ok(hash) => hash,
                    Err(_) => return Ok(RecordOrigin::OtherCluster),
                }
            }
        };

        let account = Account {
            account: policy.normalize_text(api, policy::ACCOUNT, &account).into(),
            tier: row.key_tier.map(Into::into),
        };
        all.put(&Identity { api: api.into(), attribute: attribute.into(), value, account });
        Ok(RecordOrigin::SameCluster)
    })
}

/// Adds the file's overrides to `all`. Returns how many were skipped because their hashes are from
/// another cluster.
pub fn read_overrides(
    path: &Path,
    encoding: Encoding,
    policy: &Policy,
    all: &mut OverrideRecords,
    warn: fn(&str),
) -> Result<u64, RecordsError> {
    let scope = scope(policy, batches::key_attributes);
    read_records::<Overrides, _>(path, encoding, &scope, warn, |row: OverrideRow| {
        // Parse as of the epoch, because an override that has since expired may have been in
        // force when the access log was written.
        let mut record = row.into_record(UtcTime::default())?;
        record.key = record.key.map(|key| policy.canonical_key(&record.api, &record.limit, &key));
        all.put(&record);
        Ok(RecordOrigin::SameCluster)
    })
}
