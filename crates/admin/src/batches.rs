//! Bulk changes to identities and overrides, for `identity import` and `override import`.
//!
//! A batch is a list of rows. Every row is validated before any is applied, so one invalid row
//! rejects the whole batch. A dry run changes nothing, and reports the effect or error of each row.

use std::collections::BTreeSet;

use hyper::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_frontends::http::json::{count_delimiters, required};
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{Handle, OverrideRecord, Policy, format_time, short_hash};
use tollkeeper_service::{
    Growth, IdentityName, IdentityValue, LayerSelector, LoadedPolicy, ROWS_MAX, Row, RowEffect,
    RowReport,
};

use super::AdminPort;
use super::bodies::{
    BatchGrowth, BatchReport, Effect, IdentityRow, OverrideRow, OverrideSelector, RowOutcome,
    SetOverride,
};
use super::input::invalid_request;
use super::overrides::{override_record, removal_row};

/// Row errors are truncated to this length, because they may quote the input.
const ERROR_BYTES_MAX: usize = 512;

/// The maximum number of JSON objects and arrays in a body: a row and its `key` for each row, plus
/// the body, `rows` and `room_for`.
const CONTAINERS_MAX: usize = 2 * ROWS_MAX + 3;

/// The cap on the bytes in `room_for`, which keeps later sums from overflowing.
pub(super) const GROWTH_BYTES_MAX: u64 = u64::MAX / 4;

/// The request body of a batch endpoint.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Batch<T> {
    pub(super) rows: Vec<T>,
    #[serde(default)]
    pub(super) dry_run: bool,
    /// The growth to check against the node's capacity, typically that of a whole import.
    pub(super) room_for: Option<BatchGrowth>,
}

enum ParsedRow {
    /// The row still has to be checked or applied by the service.
    Pending(Row),
    /// The outcome is known without the service.
    Resolved(RowOutcome),
}

type RowParser<T> = fn(T, &LoadedPolicy, UtcTime) -> Result<ParsedRow, HttpError>;

pub(super) async fn identities(port: &AdminPort, request: HttpRequest) -> HttpResult {
    run_batch(port, request, identity_row, identity_attributes).await
}

pub(super) async fn overrides(port: &AdminPort, request: HttpRequest) -> HttpResult {
    run_batch(port, request, override_row, key_attributes).await
}

/// Returns the attributes that an identity row for `api` may name.
pub fn identity_attributes(api: &Handle) -> BTreeSet<String> {
    api.identities().chain(api.account_attributes()).map(str::to_owned).collect()
}

/// Returns the account attributes that anchor a calendar window in every API that has them.
pub fn anchor_attributes(policy: &Policy) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut others = BTreeSet::new();
    for api in policy.handles().iter().filter(|handle| handle.class().is_none()) {
        for name in api.account_attributes() {
            if api.is_anchor(name) { &mut anchors } else { &mut others }.insert(name);
        }
    }
    anchors.difference(&others).map(|name| (*name).to_owned()).collect()
}

/// Returns the attributes that the key of an override in `api` may name.
pub fn key_attributes(api: &Handle) -> BTreeSet<String> {
    let names = api.limits().iter().flat_map(|limit| limit.keys.names());
    // A key part such as `ip/64` may also be named as `ip`.
    let names = names.flat_map(|name| [&**name, name.split('/').next().unwrap_or(name)]);
    names.map(str::to_owned).collect()
}

/// Returns a fingerprint of the hash seed. Exported hashes are valid only on servers with the same
/// fingerprint.
pub fn seed_fingerprint(policy: &Policy) -> String {
    // No API has an empty name, so this cannot be the hash of a real identity.
    short_hash(&policy.identity_hash("", "", b"origin"))
}

/// Validates a batch and, unless it is a dry run, applies it. The report lists rows in request
/// order.
async fn run_batch<T: DeserializeOwned + 'static>(
    port: &AdminPort,
    request: HttpRequest,
    convert: RowParser<T>,
    attributes: fn(&Handle) -> BTreeSet<String>,
) -> HttpResult {
    let body = request.body.clone();
    let now = port.service.now().utc;
    let loaded = port.service.loaded_arc();
    let batch = run_blocking(move || parse_rows(&body, convert, &loaded, now)).await??;

    let mut rows = Vec::new();
    let mut resolved_outcomes = Vec::new();
    for row in batch.rows {
        resolved_outcomes.push(match row {
            ParsedRow::Pending(row) => {
                rows.push(row);
                None
            }
            ParsedRow::Resolved(outcome) => Some(outcome),
        });
    }

    let all_parsed = resolved_outcomes.iter().flatten().all(|row| row.error.is_none());
    let applies = !batch.dry_run && all_parsed && !rows.is_empty();
    let report = if applies {
        port.service.bulk_rows().apply(request.author(), rows).await?
    } else {
        port.service.bulk_rows().check(rows).await?
    };

    let mut reported = report.rows.into_iter().map(RowOutcome::from);
    let rows: Vec<_> = resolved_outcomes
        .into_iter()
        .filter_map(|outcome| outcome.or_else(|| reported.next()))
        .collect();
    if !batch.dry_run {
        reject_invalid_rows(&rows)?;
    }

    let capacity_error = batch
        .room_for
        .and_then(|growth| port.service.submitter().admit_records(growth.into()).err());
    let loaded = port.service.loaded_arc();
    let api_attributes =
        |api: &str| Some((api.to_owned(), attributes(loaded.policy.find_handle(api, None)?)));
    let report = BatchReport {
        rows,
        growth: report.growth.into(),
        no_room: capacity_error.map(|error| HttpError::from(error).report.message),
        origin: seed_fingerprint(&loaded.policy),
        unconfirmed: report.unconfirmed,
        attributes: loaded.policy.apis().filter_map(api_attributes).collect(),
        account_attributes: loaded
            .policy
            .handles()
            .iter()
            .flat_map(Handle::account_attributes)
            .map(str::to_owned)
            .collect(),
        anchor_attributes: anchor_attributes(&loaded.policy),
    };
    run_blocking(move || respond_json(&report)).await
}

/// Fails with the error of the first invalid row.
pub(super) fn reject_invalid_rows(rows: &[RowOutcome]) -> Result<(), HttpError> {
    for (row, number) in rows.iter().zip(1..) {
        if let Some(error) = &row.error {
            let message = format!("the batch was not applied because of row {number}: {error}");
            return Err(invalid_request(message));
        }
    }
    Ok(())
}

/// Runs `work` on the blocking pool, so that it does not stall the admin port's only thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpError> {
    let stopping =
        |_| HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "STOPPING", "the node is stopping");
    tokio::task::spawn_blocking(work).await.map_err(stopping)
}

fn parse_rows<T: DeserializeOwned>(
    body: &[u8],
    convert: RowParser<T>,
    loaded: &LoadedPolicy,
    now: UtcTime,
) -> Result<Batch<ParsedRow>, HttpError> {
    let Batch { rows, dry_run, room_for } = parse_batch::<T>(body)?;
    let refused =
        |error: HttpError| ParsedRow::Resolved(RowOutcome::invalid(&error.report.message));
    let rows = rows.into_iter().map(|row| convert(row, loaded, now).unwrap_or_else(refused));
    Ok(Batch { rows: rows.collect(), dry_run, room_for })
}

pub(super) fn parse_batch<T: DeserializeOwned>(body: &[u8]) -> Result<Batch<T>, HttpError> {
    // Parsed rows take far more memory than their text, so count them before parsing.
    if count_delimiters(body, b"{[") > CONTAINERS_MAX {
        return Err(invalid_request(format!(
            "a batch may have at most {ROWS_MAX} rows, but has more"
        )));
    }

    let unreadable = |error| {
        invalid_request(truncate_message(format!("the request body is not a valid batch: {error}")))
    };
    let Batch::<T> { rows, dry_run, room_for } =
        serde_json::from_slice(body).map_err(unreadable)?;
    if rows.len() > ROWS_MAX {
        let count = rows.len();
        return Err(invalid_request(format!(
            "a batch may have at most {ROWS_MAX} rows, but has {count}"
        )));
    }
    Ok(Batch { rows, dry_run, room_for })
}

fn identity_row(row: IdentityRow, _: &LoadedPolicy, _: UtcTime) -> Result<ParsedRow, HttpError> {
    let IdentityRow { api, attribute, value, hash, account, tier, key_tier, remove } = row;
    let account = || required("account", account);
    let value = match (value, hash) {
        (Some(_), Some(_)) => {
            return Err(invalid_request("a row may have `value` or `hash`, but has both"));
        }
        (Some(value), None) => IdentityValue::Plain(value),
        (None, Some(hash)) => IdentityValue::Id(hash),
        (None, None) if attribute.is_some() || key_tier.is_some() => {
            return Err(invalid_request("the identity needs a `value` or a `hash`"));
        }
        (None, None) if remove => {
            return Ok(ParsedRow::Pending(Row::RemoveAccount { api, account: account()? }));
        }
        (None, None) => {
            let tier =
                tier.ok_or_else(|| invalid_request("a row needs an identity, a `tier` or both"))?;
            return Ok(ParsedRow::Pending(Row::PutAccount { api, account: account()?, tier }));
        }
    };

    let name = IdentityName { api, attribute: required("attribute", attribute)?, value };
    Ok(ParsedRow::Pending(match remove {
        true => Row::RemoveIdentity(name),
        false => Row::PutIdentity { name, account: account()?, tier, key_tier },
    }))
}

/// The reason why an [`OverrideRow`] is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.report.message)]
pub struct RowError(HttpError);

impl OverrideRow {
    /// Converts the row to a record that is set at `now`, without checking it against a policy.
    ///
    /// # Errors
    ///
    /// Fails if a field is missing or invalid.
    pub fn into_record(self, now: UtcTime) -> Result<OverrideRecord, RowError> {
        let Self { api, limit, key, quota, mode, until, who: author, reason, layer, .. } = self;
        let span = None;
        let on_top = false;
        let set =
            SetOverride { api, limit, key, quota, mode, until, span, who: author, reason, on_top };
        let mut record = override_record(set, now).map_err(RowError)?;
        if let Some(key) = &mut record.key {
            key.sort_unstable();
        }
        Ok(OverrideRecord { layer: layer.unwrap_or_default(), ..record })
    }
}

fn override_row(
    row: OverrideRow,
    loaded: &LoadedPolicy,
    now: UtcTime,
) -> Result<ParsedRow, HttpError> {
    if let OverrideRow { api, limit, key, who: author, layer, remove: true, .. } = row {
        let named = OverrideSelector {
            api,
            limit,
            key,
            who: author,
            on_top: false,
            layer: layer.or(Some(0)),
        };
        return Ok(ParsedRow::Pending(removal_row(named, now)?));
    }

    let record = row.into_record(now).map_err(invalid_request)?;
    Ok(if record.is_expired(now) {
        ParsedRow::Resolved(RowOutcome::from_effect(Effect::Ended))
    } else if is_stored_but_invalid(&record, loaded) {
        let id = Some(format!("{:032x}", record.id()));
        ParsedRow::Resolved(RowOutcome { id, ..RowOutcome::from_effect(Effect::Unchanged) })
    } else {
        ParsedRow::Pending(Row::SetOverride(record, LayerSelector::Own))
    })
}

/// Returns whether `record` is already stored, but could not be set in this form today, because it
/// no longer fits the policy or spells an address non-canonically. Exports contain such overrides,
/// and must remain importable.
fn is_stored_but_invalid(record: &OverrideRecord, loaded: &LoadedPolicy) -> bool {
    let stored = loaded.overrides().records().get(record.id());
    if !stored.is_some_and(|stored| is_equivalent(&stored.record, record)) {
        return false;
    }

    let OverrideRecord { api, limit, key, .. } = record;
    record.counter_count(&loaded.policy).is_err()
        || key.as_ref().is_some_and(|key| loaded.policy.canonical_key(api, limit, key) != *key)
}

/// Returns whether two overrides are equal apart from their author and the time they were set.
/// Expiry is compared at the precision of an export.
fn is_equivalent(one: &OverrideRecord, other: &OverrideRecord) -> bool {
    one.quota == other.quota
        && one.mode == other.mode
        && one.until.map(format_time) == other.until.map(format_time)
        && one.reason == other.reason
}

pub(super) fn truncate_message(mut message: String) -> String {
    if message.len() > ERROR_BYTES_MAX {
        message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX));
        message.push('…');
    }
    message
}

impl RowOutcome {
    pub(super) fn from_effect(effect: Effect) -> Self {
        Self { effect, id: None, account_id: None, error: None, warning: None }
    }

    fn invalid(message: &str) -> Self {
        // The service's `id` is called `hash` in a row.
        let error = Some(truncate_message(message.replacen("`id` ", "`hash` ", 1)));
        Self { error, ..Self::from_effect(Effect::Wrong) }
    }
}

impl From<Result<RowReport, tollkeeper_service::RowError>> for RowOutcome {
    fn from(report: Result<RowReport, tollkeeper_service::RowError>) -> Self {
        let RowReport { id, account_id, effect, warning } = match report {
            Ok(report) => report,
            Err(error) => return Self::invalid(&error.to_string()),
        };
        let effect = match effect {
            RowEffect::New => Effect::Added,
            RowEffect::Changed => Effect::Changed,
            RowEffect::Removed => Effect::Removed,
            RowEffect::Unchanged | RowEffect::Absent => Effect::Unchanged,
        };
        Self { effect, id: Some(id), account_id, error: None, warning }
    }
}

impl From<Growth> for BatchGrowth {
    fn from(Growth { identities, accounts, overrides, bytes }: Growth) -> Self {
        let [identities, accounts, overrides] =
            [identities, accounts, overrides].map(|count| count.try_into().unwrap_or(u32::MAX));
        Self { identities, accounts, overrides, bytes }
    }
}

impl From<BatchGrowth> for Growth {
    fn from(BatchGrowth { identities, accounts, overrides, bytes }: BatchGrowth) -> Self {
        Self {
            identities: identities.into(),
            accounts: accounts.into(),
            overrides: overrides.into(),
            bytes: bytes.min(GROWTH_BYTES_MAX),
        }
    }
}
