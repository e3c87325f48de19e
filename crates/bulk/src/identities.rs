//! Import and export of identities. A row without an identity sets the tier or attributes of an
//! account.

use std::collections::{BTreeSet, HashSet};

use serde_json::Value;
use tollkeeper_admin::bodies::{ACCOUNT_ATTRIBUTES, IdentityList, IdentityReport, IdentityRow};
use tollkeeper_policy::ACCOUNT;

use crate::dates::{DateOrder, SpreadsheetDate};
use crate::record_kind::{
    Record, RecordError, RecordKind, Scope, Surplus, SurplusError, digest, json,
};
use crate::rows::Row;
use crate::server::{BatchClient, ServerError};
use crate::values::Ambiguity;

pub struct Identities;

impl RecordKind for Identities {
    const PATH: &str = "/v1/identities";
    const NOUN: &str = "identity";
    const COLUMNS: &[&str] = &["api", "attribute", "value", "hash", "account", "tier", "key_tier"];
    const EXPORTED: &[&str] = &["api", "attribute", "hash", "account", "tier"];
    const OPTIONAL: &[&str] = &["key_tier", "value"];

    fn parse_row(mut row: Row<'_>, scope: &Scope) -> Result<Vec<Record>, RecordError> {
        let api = scope.resolve_api(row.take("api"))?;
        let attribute = row.take("attribute");
        let value = row.take("value");
        let hash = row.take("hash");
        let common = IdentityRow {
            api,
            account: row.take("account"),
            tier: row.take("tier"),
            key_tier: row.take("key_tier"),
            ..IdentityRow::default()
        };
        if common.account.is_none() {
            return skip_or_reject(scope, RecordError::Missing("account"));
        }

        // The remaining cells are named after attributes.
        let mut rows = Vec::new();
        for (name, value) in row.cells.iter().filter(|(_, value)| !value.is_empty()) {
            let attribute = Some((*name).to_owned());
            rows.push(IdentityRow { attribute, value: Some(value.clone()), ..common.clone() });
        }

        let has_tier = common.tier.is_some() || common.key_tier.is_some();
        if attribute.is_some() || value.is_some() || hash.is_some() {
            rows.push(IdentityRow { attribute, value, hash, ..common });
        } else if let Some(name) = missing_identity(&row, scope) {
            return skip_or_reject(scope, RecordError::Empty(name.to_owned()));
        } else if rows.is_empty() && has_tier {
            rows.push(common);
        }
        rows.into_iter().map(|row| to_record(row, scope)).collect()
    }

    fn export(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        write: &mut dyn FnMut(u64, &[Value]),
    ) -> Result<(), ServerError> {
        let mut written_tiers = HashSet::new();

        list(server, scope, None, |identity| {
            let tier = identity.tier.filter(|_| identity.key_tier.is_none());
            if tier.is_some() {
                written_tiers.insert(digest((&identity.api, &identity.account)));
            }
            let named = [identity.api, identity.attribute, identity.id, identity.account].map(Some);
            let cells = named.into_iter().chain([tier, identity.key_tier]);
            write(0, &cells.map(Value::from).collect::<Vec<_>>());
        })?;

        // An account's tier needs its own row only if no identity row has stated it.
        list(server, scope, Some(ACCOUNT), |record| {
            if !written_tiers.contains(&digest((&record.api, &record.account))) {
                write(
                    0,
                    &[Some(record.api), None, None, Some(record.account), record.tier]
                        .map(Value::from),
                );
            }
        })?;

        list(server, scope, Some(ACCOUNT_ATTRIBUTES), |record| {
            let IdentityReport { api, attribute, account, value, .. } = record;
            write(
                0,
                &[Some(api), Some(attribute), None, Some(account), None, None, value]
                    .map(Value::from),
            );
        })
    }

    fn find_surplus(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        columns: &BTreeSet<&str>,
        is_in_file: &dyn Fn(&str) -> bool,
    ) -> Result<Surplus, SurplusError> {
        let covers = |attribute: &str| columns.contains("attribute") || columns.contains(attribute);
        let has_identities = columns.iter().any(|name| {
            let is_identity =
                !Self::COLUMNS.contains(name) && !scope.account_attributes.contains(*name);
            *name == "attribute" || is_identity
        });

        let mut surplus = Surplus::default();
        // Accounts that have an identity outside the file's columns keep their tier and attributes.
        let mut spared = HashSet::new();
        if has_identities {
            list(server, scope, None, |identity| {
                if !covers(&identity.attribute) {
                    spared.insert(digest((&identity.api, &identity.account)));
                    return;
                }
                surplus.records.compared += 1;
                if !is_in_file(&identity.id) {
                    surplus.records.rows.push(removal_row(
                        identity.api,
                        identity.attribute,
                        identity.id,
                    ));
                }
            })?;
        }

        list(server, scope, Some(ACCOUNT_ATTRIBUTES), |record| {
            let IdentityReport { api, attribute, account, id, .. } = record;
            if covers(&attribute) && !spared.contains(&digest((&api, &account))) {
                surplus.records.compared += 1;
                if !is_in_file(&id) {
                    surplus.records.rows.push(removal_row(api, attribute, id));
                }
            }
        })?;

        if columns.contains("tier") {
            list(server, scope, Some(ACCOUNT), |record| {
                let mut attributes = scope.attributes.get(&record.api).into_iter().flatten();
                let is_covered = !has_identities || attributes.any(|name| covers(name));
                if !is_covered || spared.contains(&digest((&record.api, &record.account))) {
                    return;
                }
                surplus.tiers.compared += 1;
                if !is_in_file(&record.id) {
                    surplus.tiers.rows.push(tier_removal_row(record.api, record.account));
                }
            })?;
        }
        Ok(surplus)
    }
}

fn skip_or_reject(scope: &Scope, error: RecordError) -> Result<Vec<Record>, RecordError> {
    if scope.skips_incomplete { Ok(Vec::new()) } else { Err(error) }
}

/// Returns the name of the first identity column if the row has such columns and all are empty.
fn missing_identity<'c>(row: &Row<'c>, scope: &Scope) -> Option<&'c str> {
    let mut identities =
        row.cells.iter().filter(|(name, _)| !scope.account_attributes.contains(*name));
    let (first_name, _) = identities.clone().next()?;
    identities.all(|(_, value)| value.is_empty()).then_some(*first_name)
}

/// Rewrites an anchor that is a date as `YYYY-MM-DD`. A date with a time of day is left for the
/// server to reject, because its day depends on the time zone.
fn convert_anchor(row: &mut IdentityRow, scope: &Scope) -> Result<Option<DateOrder>, RecordError> {
    let anchor = row.attribute.as_ref().filter(|name| scope.anchor_attributes.contains(*name));
    let Some((name, value)) = anchor.zip(row.value.as_mut()) else { return Ok(None) };
    match SpreadsheetDate::parse(value).map_err(|error| RecordError::Date(name.clone(), error))? {
        Some(SpreadsheetDate { date, time: None, order }) => {
            *value = date;
            Ok(order)
        }
        _ => Ok(None),
    }
}

fn to_record(mut row: IdentityRow, scope: &Scope) -> Result<Record, RecordError> {
    let date_order = convert_anchor(&mut row, scope)?;
    let is_account_attribute =
        row.attribute.as_ref().is_some_and(|name| scope.account_attributes.contains(name));
    let account_value = row.value.as_deref().filter(|_| is_account_attribute);

    let content_digest = digest((&row.account, &row.key_tier, account_value));
    let ambiguity = matches!(account_value, Some("t" | "f")).then_some(Ambiguity::ShortBoolean);
    let json = json(&row);
    let tier_digest = row.tier.map(digest);
    Ok(Record { json, content_digest, tier_digest, debt: None, ambiguity, date_order })
}

/// Returns the batch row that removes an identity or an account attribute.
fn removal_row(api: String, attribute: String, hash: String) -> String {
    json(&IdentityRow {
        api: Some(api),
        attribute: Some(attribute),
        hash: Some(hash),
        remove: true,
        ..IdentityRow::default()
    })
}

fn tier_removal_row(api: String, account: String) -> String {
    json(&IdentityRow {
        api: Some(api),
        account: Some(account),
        remove: true,
        ..IdentityRow::default()
    })
}

/// Visits all identities, or with `attribute`, the accounts' tiers (`ACCOUNT`) or attributes
/// (`ACCOUNT_ATTRIBUTES`).
fn list(
    server: &mut BatchClient<'_>,
    scope: &Scope,
    attribute: Option<&str>,
    mut visit: impl FnMut(IdentityReport),
) -> Result<(), ServerError> {
    let bar = (server.feedback.progress_bar)(
        if attribute.is_some() { "listing tiers" } else { "listing identities" },
        1,
    );
    server.list(&[("api", scope.api.as_deref()), ("attribute", attribute)], |page: IdentityList| {
        bar.set_length(page.all as u64);
        bar.inc(page.identities.len() as u64);
        for identity in page.identities {
            visit(identity);
        }
        page.next
    })
}
