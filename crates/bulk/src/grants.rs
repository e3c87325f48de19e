//! Import and export of prepaid credit grants.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use tollkeeper_admin::bodies::{CreditList, CreditRow, CreditStatement, GrantReport, VoidedId};
use tollkeeper_admin::humanize::pluralize;
use tollkeeper_policy::{HASH, parse_time};

use crate::key::ALL_KEYS;
use crate::overrides::{api_and_limit, row_key};
use crate::record_kind::{
    Record, RecordError, RecordKind, RowDebt, Scope, Surplus, SurplusError, digest, json,
};
use crate::rows::Row;
use crate::server::{BatchClient, ServerError};
use crate::values::{ExpiryCell, parse_bool};

pub struct Grants;

impl RecordKind for Grants {
    const PATH: &str = "/v1/credits";
    const NOUN: &str = "grant";
    const COLUMNS: &[&str] = &[
        "api", "limit", "key", "id", "amount", "used", "expires", "revoked", "reason", "refunded",
        "debt",
    ];
    const EXPORTED: &[&str] =
        &["api", "limit", "key", "id", "amount", "used", "expires", "revoked", "reason"];
    const OPTIONAL: &[&str] = &["refunded", "debt"];
    const AMBIGUOUS: &[&str] = Self::OPTIONAL;

    fn parse_row(mut row: Row<'_>, scope: &Scope) -> Result<Vec<Record>, RecordError> {
        let is_exported = is_exported(&row);
        // Outside an export, a column named after one of the policy's attributes stays in the row
        // and becomes part of the key.
        let unless_attribute = |row: &mut Row<'_>, column| {
            if !is_exported && scope.has_attribute(column) {
                Ok(None)
            } else {
                take_number(row, column)
            }
        };

        let (api, limit) = api_and_limit(row.take("api"), row.take("limit"), scope)?;
        let mut grant = CreditRow {
            api: Some(api),
            limit: Some(limit),
            key: None,
            id: Some(row.take("id").ok_or(RecordError::Missing("id"))?),
            amount: take_number(&mut row, "amount")?,
            expires: row.take("expires"),
            reason: row.take("reason"),
            used: take_number(&mut row, "used")?.filter(|used| *used > 0),
            revoked: is_revoked(&mut row)?.then_some(true),
            debt: unless_attribute(&mut row, "debt")?.filter(|debt| *debt > 0),
            refunded: unless_attribute(&mut row, "refunded")?.filter(|refunded| *refunded > 0),
        };

        let revokes = grant.revoked.is_some() || grant.refunded.is_some();
        if grant.amount.is_none() && (!revokes || grant.debt.is_some()) {
            return Err(RecordError::Missing("amount"));
        }

        let names_customer = row.cells.iter().any(|(_, text)| !text.is_empty());
        if grant.amount.is_some() {
            if !names_customer {
                return if scope.skips_incomplete {
                    Ok(Vec::new())
                } else {
                    Err(RecordError::NoCustomer)
                };
            }
            let mut key = row_key(row.take("key"), row)?;
            key.sort_all_objects();
            grant.key = Some(key);
        } else if names_customer {
            return Err(RecordError::CustomerWithoutAmount);
        }

        let ExpiryCell { time, ambiguity, date_order } =
            match ExpiryCell::parse(grant.expires.as_deref()) {
                Ok(cell) => cell,
                // A row that only revokes an id does not use its expiry.
                Err(_) if grant.amount.is_none() => ExpiryCell::verbatim(grant.expires),
                Err(error) => return Err(RecordError::Date("expires".to_owned(), error)),
            };
        grant.expires = time;
        let expires_at = grant.expires.as_deref().and_then(parse_time).map(|at| at.as_nanos());
        let content_digest = digest((
            json(&grant.key),
            grant.amount,
            grant.used,
            expires_at,
            grant.revoked,
            grant.refunded,
            grant.debt,
        ));
        let debt = row_debt(&grant);
        Ok(vec![Record {
            json: json(&grant),
            content_digest,
            tier_digest: None,
            debt,
            ambiguity,
            date_order,
        }])
    }

    fn export(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        write: &mut dyn FnMut(u64, &[Value]),
    ) -> Result<(), ServerError> {
        let bar = (server.feedback.progress_bar)("listing credits", 1);
        let warn = server.feedback.warn;
        let mut position = 0;
        let mut unnamed = 0;

        let listed = server.list(&[("api", scope.api.as_deref())], |page: CreditList| {
            bar.set_length(page.all as u64);
            bar.inc(page.statements.len() as u64);
            for mut statement in page.statements {
                unnamed += u64::from(!statement.named);
                let debt = prepare_for_import(&mut statement, warn);
                for (index, grant) in statement.grants.iter().enumerate() {
                    let is_last = index + 1 == statement.grants.len();
                    position += 1;
                    write(position, &cells(&statement, grant, debt.filter(|_| is_last)));
                }
            }

            for VoidedId { api, limit, id } in page.voided {
                let fields = json!({ "api": api, "limit": limit, "id": id, "revoked": "yes" });
                write(0, &column_values(&fields));
            }
            for early_refund in page.early_refunds {
                write(0, &column_values(&json!(early_refund)));
            }

            if let Some(warning) = page.warning.filter(|_| page.next.is_none()) {
                warn(&format!("warning: {warning}"));
            }
            page.next
        });

        if unnamed > 0 {
            warn(&format!(
                "the export identifies {} only by hash, which no other instance can import: \
                 `log_attrs` did not list their attributes, or they were erased",
                pluralize(unnamed, "customer")
            ));
        }
        listed
    }

    fn find_surplus(
        _: &mut BatchClient<'_>,
        _: &Scope,
        _: &BTreeSet<&str>,
        _: &dyn Fn(&str) -> bool,
    ) -> Result<Surplus, SurplusError> {
        Err(SurplusError::Credits)
    }
}

/// Whether `row` looks like part of an export: it has all exported columns, and any customer is in
/// `key`.
fn is_exported(row: &Row<'_>) -> bool {
    let cell = |column: &str| row.cells.iter().find(|(name, _)| *name == column);
    let is_filled = |column| cell(column).is_some_and(|(_, text)| !text.is_empty());
    Grants::EXPORTED.iter().all(|column| cell(column).is_some())
        && (is_filled("key") || !is_filled("amount"))
}

/// Returns `None` for a row that only revokes an id.
fn row_debt(grant: &CreditRow) -> Option<RowDebt> {
    let amount = grant.amount?;
    Some(RowDebt {
        written_customer: digest((&grant.api, &grant.limit, json(&grant.key))),
        units: grant.debt.unwrap_or(0),
        is_overdrawn: grant.used.is_some_and(|used| used > amount),
        is_revoked: grant.revoked.is_some(),
    })
}

fn take_number(row: &mut Row<'_>, column: &'static str) -> Result<Option<u64>, RecordError> {
    row.take(column)
        .map(|text| text.parse::<u64>())
        .transpose()
        .map_err(|_| RecordError::Number(column))
}

fn is_revoked(row: &mut Row<'_>) -> Result<bool, RecordError> {
    row.take("revoked").map_or(Ok(false), |text| parse_bool(&text).ok_or(RecordError::Revoked))
}

/// Orders the grants and assigns the debt to one of them, so that an import reproduces the balance.
///
/// An imported grant is open until its revocation is applied. Revoked grants therefore come first,
/// where they neither exceed the maximum of open grants nor pay off the debt, which comes last.
///
/// A fully used grant carries the debt in `used`: a grant of 100 with a debt of 30 has a `used`
/// of 130. If there is no such grant, the debt is returned, for the `debt` column of the last row.
fn prepare_for_import(statement: &mut CreditStatement, warn: fn(&str)) -> Option<u64> {
    let CreditStatement { grants, debt, hash, .. } = statement;
    grants.sort_by_key(|grant| grant.revoked_at.is_none());
    if *debt == 0 {
        return None;
    }

    let used_up = grants.iter().rposition(|grant| grant.breakdown.used == grant.breakdown.granted);
    let Some(index) =
        used_up.or_else(|| grants.iter().rposition(|grant| grant.breakdown.balance == 0))
    else {
        warn(&format!(
            "the export omits the debt of {debt} for {HASH}={hash}, because there is no grant to \
             record it on"
        ));
        return None;
    };

    let mut carrier = grants.remove(index);
    if used_up.is_some() {
        carrier.breakdown.used = carrier.breakdown.granted.saturating_add(*debt);
    } else if carrier.revoked_at.is_some() {
        // Without this, the grant would pay off the debt before its revocation is imported.
        carrier.refunded = Some(carrier.breakdown.granted);
    }
    grants.push(carrier);
    used_up.is_none().then_some(*debt)
}

/// Returns the object's fields in column order, with null for missing fields.
fn column_values(fields: &Value) -> Vec<Value> {
    Grants::COLUMNS.iter().map(|column| fields[column].clone()).collect()
}

/// Returns the cells of a grant, in the order of `Grants::COLUMNS`.
fn cells(statement: &CreditStatement, grant: &GrantReport, debt: Option<u64>) -> [Value; 11] {
    let key = if !statement.named {
        Value::Object(Map::from_iter([(HASH.to_owned(), Value::from(statement.hash.as_str()))]))
    } else if statement.key.is_empty() {
        Value::from(ALL_KEYS)
    } else {
        Value::Object(statement.key.clone())
    };
    [
        statement.api.as_str().into(),
        statement.limit.as_str().into(),
        key,
        grant.id.as_str().into(),
        grant.breakdown.granted.into(),
        grant.breakdown.used.into(),
        grant.expires.as_deref().into(),
        grant.revoked_at.as_ref().map(|_| "yes").into(),
        grant.reason.as_str().into(),
        grant.refunded.into(),
        debt.into(),
    ]
}
