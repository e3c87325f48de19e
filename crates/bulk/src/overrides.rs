//! Import and export of overrides.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use tollkeeper_admin::bodies::{OverrideList, OverrideReport, OverrideRow};
use tollkeeper_policy::{HASH, Mode, parse_time};

use crate::key::{self, ALL_KEYS};
use crate::problems::redact;
use crate::record_kind::{
    Record, RecordError, RecordKind, Scope, Surplus, SurplusError, digest, json,
};
use crate::rows::Row;
use crate::server::{Batch, BatchClient, ServerError};
use crate::values::ExpiryCell;

pub struct Overrides;

impl RecordKind for Overrides {
    const PATH: &str = "/v1/overrides";
    const NOUN: &str = "override";
    const COLUMNS: &[&str] =
        &["api", "limit", "key", "quota", "mode", "until", "who", "reason", "layer"];
    const EXPORTED: &[&str] = Self::COLUMNS.split_at(8).0;
    const OPTIONAL: &[&str] = &["layer"];

    fn parse_row(mut row: Row<'_>, scope: &Scope) -> Result<Vec<Record>, RecordError> {
        let (api, limit) = api_and_limit(row.take("api"), row.take("limit"), scope)?;
        let key = row.take("key");
        let mut quota = row.take("quota");
        let mode = row.take("mode");
        let until = row.take("until");
        let author = row.take("who");
        let reason = row.take("reason");
        let layer = row.take("layer").map(|layer| layer.parse()).transpose();
        let layer = layer.map_err(|_| RecordError::Layer)?;

        // As in `override set`, a mode can be given in place of the quota.
        let is_mode =
            |text: &mut String| Mode::ALL.iter().any(|mode| mode.name().eq_ignore_ascii_case(text));
        let mode = mode.or_else(|| quota.take_if(is_mode)).map(|mode| mode.to_lowercase());
        // Spreadsheets capitalize words automatically.
        if let Some(word) = quota.as_mut().filter(|quota| quota.chars().all(char::is_alphabetic)) {
            word.make_ascii_lowercase();
        }

        let mut key = match row_key(key, row) {
            Err(RecordError::NoKey) if scope.skips_incomplete => return Ok(Vec::new()),
            parsed => parsed?,
        };
        // An export appends the seed's fingerprint to a hash, which is meaningless under another
        // seed.
        if let Some(Value::String(text)) = key.get_mut(HASH)
            && let Some((hash, origin)) = text.split_once('-')
        {
            if origin != scope.seed_fingerprint {
                return Err(RecordError::ForeignHash);
            }
            text.truncate(hash.len());
        }

        let ExpiryCell { time: until, ambiguity, date_order } = ExpiryCell::parse(until.as_deref())
            .map_err(|error| RecordError::Date("until".to_owned(), error))?;
        let ends_at = until.as_deref().and_then(parse_time).map(|at| at.as_nanos());
        let content_digest = digest((&quota, &mode, ends_at, &reason));

        let author = author.or_else(|| Some(scope.author.clone()));
        let row = OverrideRow {
            api: Some(api),
            limit: Some(limit),
            key: Some(key),
            quota,
            mode,
            until,
            who: author,
            reason,
            layer,
            remove: false,
        };
        Ok(vec![Record {
            json: json(&row),
            content_digest,
            tier_digest: None,
            debt: None,
            ambiguity,
            date_order,
        }])
    }

    fn export(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        write: &mut dyn FnMut(u64, &[Value]),
    ) -> Result<(), ServerError> {
        list(server, scope, |record| {
            let mut key = key_value(record.key);
            if let Some(Value::String(hash)) = key.get_mut(HASH) {
                hash.extend(["-", &scope.seed_fingerprint]);
            }

            let [quota, mode, until] = [record.quota, record.mode, record.until].map(Value::from);
            let [api, limit, author, reason] =
                [record.api, record.limit, record.who, record.reason].map(Value::from);
            // If two overrides match a counter, the later one wins, so the export preserves their
            // order.
            write(
                record.order,
                &[api, limit, key, quota, mode, until, author, reason, record.layer.into()],
            );
        })
    }

    fn find_surplus(
        server: &mut BatchClient<'_>,
        scope: &Scope,
        _: &BTreeSet<&str>,
        is_in_file: &dyn Fn(&str) -> bool,
    ) -> Result<Surplus, SurplusError> {
        let mut surplus = Surplus::default();
        list(server, scope, |record| {
            surplus.records.compared += 1;
            if !is_in_file(&record.id) {
                let row = OverrideRow {
                    api: Some(record.api),
                    limit: Some(record.limit),
                    key: Some(key_value(record.key)),
                    who: Some(scope.author.clone()),
                    layer: record.layer,
                    remove: true,
                    ..Default::default()
                };
                surplus.records.rows.push(json(&row));
            }
        })?;

        // A removal deletes every spelling of an address, and the file may use another spelling. A
        // dry run finds those removals, which are dropped.
        let mut rows = std::mem::take(&mut surplus.records.rows).into_iter().peekable();
        while rows.peek().is_some() {
            let batch = Batch::fill(&mut rows);
            let checked = batch.rows().iter().zip(server.dry_run(&batch)?.rows);
            let stray =
                checked.filter(|(_, outcome)| !outcome.id.as_deref().is_some_and(is_in_file));
            surplus.records.rows.extend(stray.map(|(row, _)| row.clone()));
        }
        Ok(surplus)
    }
}

/// Returns the API and the limit of a row. Without an `api` cell, the limit may be written as
/// `API.LIMIT`.
pub(crate) fn api_and_limit(
    api: Option<String>,
    limit: Option<String>,
    scope: &Scope,
) -> Result<(String, String), RecordError> {
    let limit = limit.ok_or(RecordError::Missing("limit"))?;
    let is_api = |api: &str| scope.api.is_none() || scope.attributes.contains_key(api);
    let (api, limit) =
        match limit.split_once('.').filter(|(first, _)| api.is_none() && is_api(first)) {
            Some((api, limit)) => (Some(api.to_owned()), limit.to_owned()),
            None => (api, limit),
        };
    Ok((scope.resolve_api(api)?.ok_or(RecordError::NoApi)?, limit))
}

/// Builds a key from the `key` cell and the remaining cells of `row`, which must all be attributes.
pub(crate) fn row_key(key: Option<String>, row: Row<'_>) -> Result<Value, RecordError> {
    let mut filled = row.cells.into_iter().filter(|(_, value)| !value.is_empty()).peekable();
    let mut pairs = match key.as_deref() {
        Some(ALL_KEYS) if filled.peek().is_none() => return Ok(ALL_KEYS.into()),
        Some(ALL_KEYS) => return Err(RecordError::WildcardWithSubject),
        // A secret with trailing `=` padding would parse as a name, which errors could then quote.
        Some(text) => key::parse_key(text)
            .filter(|pairs| pairs.iter().all(|(name, value)| value != "=" || redact(name) == name))
            .ok_or(RecordError::Key)?,
        None => Map::new(),
    };

    for (name, value) in filled {
        if value == ALL_KEYS {
            return Err(RecordError::WildcardInAttribute(name.to_owned()));
        }
        if pairs.insert(name.to_owned(), value.into()).is_some() {
            return Err(RecordError::Duplicate(name.to_owned()));
        }
    }

    if pairs.is_empty() { Err(RecordError::NoKey) } else { Ok(pairs.into()) }
}

fn key_value(key: Option<Map<String, Value>>) -> Value {
    key.map_or(ALL_KEYS.into(), Value::Object)
}

fn list(
    server: &mut BatchClient<'_>,
    scope: &Scope,
    mut visit: impl FnMut(OverrideReport),
) -> Result<(), ServerError> {
    let bar = (server.feedback.progress_bar)("listing overrides", 1);
    server.list(&[("api", scope.api.as_deref())], |page: OverrideList| {
        bar.set_length(page.all as u64);
        bar.inc(page.overrides.len() as u64);
        for record in page.overrides {
            visit(record);
        }
        page.next
    })
}
