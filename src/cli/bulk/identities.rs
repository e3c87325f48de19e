//! The columns of a file of identities. A row without an identity has the tier or other attributes of an account.

use std::collections::{BTreeSet, HashSet};

use serde_json::Value;

use crate::admin::bodies::{IdentityList, IdentityReport, IdentityRow, OF_ACCOUNTS};
use crate::policy::ACCOUNT;

use super::kind::{Kind, Record, RecordError, Scope, Surplus, SurplusError, digest, json};
use super::rows::Row;
use super::server::{Server, ServerError, progress};
use super::values::Doubt;

/// Identities, and the tiers of their accounts.
pub(in crate::cli) struct Identities;

impl Kind for Identities {
    const PATH: &str = "/v1/identities";
    const NOUN: &str = "identity";
    const COLUMNS: &[&str] = &["api", "attribute", "value", "hash", "account", "tier", "key_tier"];
    const EXPORTED: &[&str] = &["api", "attribute", "hash", "account", "tier"];
    const RARE: &[&str] = &["key_tier", "value"];

    fn read(mut row: Row<'_>, scope: &Scope) -> Result<Vec<Record>, RecordError> {
        let api = scope.api_of(row.take("api"))?;
        let [attribute, value, hash, account, tier, key_tier] =
            ["attribute", "value", "hash", "account", "tier", "key_tier"]
                .map(|column| row.take(column));
        let incomplete = |error| match scope.skips_incomplete {
            true => Ok(Vec::new()),
            false => Err(error),
        };
        if account.is_none() {
            return incomplete(RecordError::Missing("account"));
        }
        let is_of_account = |name: &str| scope.account_attributes.contains(name);
        let mut identities = row.cells.iter().filter(|(name, _)| !is_of_account(name));
        let first_identity = identities.clone().next().map(|(name, _)| *name);
        let has_identity = identities.any(|(_, value)| !value.is_empty());
        // The other columns have the names of attributes.
        let filled = row.cells.iter().filter(|(_, value)| !value.is_empty());
        let mut named: Vec<_> = filled
            .map(|(name, value)| (Some((*name).to_owned()), Some(value.clone()), None))
            .collect();
        match first_identity {
            _ if attribute.is_some() || value.is_some() || hash.is_some() => {
                named.push((attribute, value, hash))
            }
            Some(name) if !has_identity => return incomplete(RecordError::Empty(name.to_owned())),
            _ if named.is_empty() && (tier.is_some() || key_tier.is_some()) => {
                named.push((None, None, None))
            }
            _ => {}
        }
        let record = |(attribute, value, hash)| {
            let api = api.clone();
            let account = account.clone();
            let tier = tier.clone();
            let key_tier = key_tier.clone();
            let row =
                IdentityRow { api, attribute, value, hash, account, tier, key_tier, remove: false };
            let is_of_account = row.attribute.as_deref().is_some_and(is_of_account);
            let content =
                digest((&row.account, &row.key_tier, row.value.as_ref().filter(|_| is_of_account)));
            let is_short_boolean = is_of_account && matches!(row.value.as_deref(), Some("t" | "f"));
            let doubt = is_short_boolean.then_some(Doubt::ShortBoolean);
            Record { json: json(&row), content, tier: row.tier.map(digest), doubt }
        };
        Ok(named.into_iter().map(record).collect())
    }

    fn export(
        server: &mut Server<'_>,
        scope: &Scope,
        write: &mut dyn FnMut(u64, &[Value]),
    ) -> Result<(), ServerError> {
        let mut written = HashSet::new();
        list(server, scope, None, |identity| {
            let tier = identity.tier.filter(|_| identity.key_tier.is_none());
            if tier.is_some() {
                written.insert(digest((&identity.api, &identity.account)));
            }
            let named = [identity.api, identity.attribute, identity.id, identity.account].map(Some);
            let cells = named.into_iter().chain([tier, identity.key_tier]);
            write(0, &cells.map(Value::from).collect::<Vec<_>>());
        })?;
        list(server, scope, Some(ACCOUNT), |record| {
            if !written.contains(&digest((&record.api, &record.account))) {
                write(
                    0,
                    &[Some(record.api), None, None, Some(record.account), record.tier]
                        .map(Value::from),
                );
            }
        })?;
        list(server, scope, Some(OF_ACCOUNTS), |record| {
            let IdentityReport { api, attribute, account, value, .. } = record;
            write(
                0,
                &[Some(api), Some(attribute), None, Some(account), None, None, value]
                    .map(Value::from),
            );
        })
    }

    fn surplus(
        server: &mut Server<'_>,
        scope: &Scope,
        columns: &BTreeSet<&str>,
        is_in_file: &dyn Fn(&str) -> bool,
    ) -> Result<Surplus, SurplusError> {
        let covers = |attribute: &str| columns.contains("attribute") || columns.contains(attribute);
        let has_identities = columns.iter().any(|name| {
            *name == "attribute"
                || !Self::COLUMNS.contains(name) && !scope.account_attributes.contains(*name)
        });
        let mut surplus = Surplus::default();
        // The accounts of identities that the file cannot have keep their tiers.
        let mut spared = HashSet::new();
        if has_identities {
            list(server, scope, None, |identity| {
                if !covers(&identity.attribute) {
                    spared.insert(digest((&identity.api, &identity.account)));
                    return;
                }
                surplus.records.compared += 1;
                if !is_in_file(&identity.id) {
                    let [api, attribute, hash] =
                        [identity.api, identity.attribute, identity.id].map(Some);
                    let row = IdentityRow { api, attribute, hash, ..removal() };
                    surplus.records.rows.push(json(&row));
                }
            })?;
        }
        list(server, scope, Some(OF_ACCOUNTS), |record| {
            let IdentityReport { api, attribute, account, id, .. } = record;
            if covers(&attribute) && !spared.contains(&digest((&api, &account))) {
                surplus.records.compared += 1;
                if !is_in_file(&id) {
                    let [api, attribute, hash] = [api, attribute, id].map(Some);
                    surplus.records.rows.push(json(&IdentityRow {
                        api,
                        attribute,
                        hash,
                        ..removal()
                    }));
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
                    let row = IdentityRow {
                        api: Some(record.api),
                        account: Some(record.account),
                        ..removal()
                    };
                    surplus.tiers.rows.push(json(&row));
                }
            })?;
        }
        Ok(surplus)
    }
}

fn removal() -> IdentityRow {
    IdentityRow { remove: true, ..IdentityRow::default() }
}

fn list(
    server: &mut Server<'_>,
    scope: &Scope,
    attribute: Option<&str>,
    mut visit: impl FnMut(IdentityReport),
) -> Result<(), ServerError> {
    let bar = progress(if attribute.is_some() { "listing tiers" } else { "listing identities" }, 1);
    server.list(&[("api", scope.api.as_deref()), ("attribute", attribute)], |page: IdentityList| {
        bar.set_length(page.all as u64);
        bar.inc(page.identities.len() as u64);
        for identity in page.identities {
            visit(identity);
        }
        page.next
    })
}
