//! Handlers that set and remove single overrides.

use serde_json::Value;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_frontends::http::json::required;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult};
use tollkeeper_policy::{
    Mode, OverrideRecord, StoredOverride, format_time, parse_duration, parse_time,
};
use tollkeeper_service::{LayerSelector, LoadedPolicy, Row};

use super::AdminPort;
use super::bodies::{OverrideReport, OverrideSelector, SetOverride};
use super::changes::apply_row;
use super::input::{invalid_request, parse, parse_key};

pub(super) async fn set_override(port: &AdminPort, request: HttpRequest) -> HttpResult {
    const FIELDS: [&str; 10] =
        ["api", "limit", "key", "quota", "mode", "until", "for", "who", "reason", "on_top"];
    let set: SetOverride = parse(&request, &FIELDS)?;
    let layer_selector = if set.on_top { LayerSelector::Top } else { LayerSelector::All };
    let record = override_record(set, port.service.now().utc)?;
    apply_row(port, &request, Row::SetOverride(record, layer_selector)).await
}

/// Converts a request to a record in layer 0. The service validates the record against the policy.
pub(super) fn override_record(
    set: SetOverride,
    set_at: UtcTime,
) -> Result<OverrideRecord, HttpError> {
    let until = parse_expiry(set.until, set.span, set_at)?;
    let mode = set.mode.as_deref().map(parse_mode).transpose()?;
    let quota = set.quota;
    if quota.is_none() && mode.is_none() {
        return Err(invalid_request("an override needs a `quota`, a `mode` or both"));
    }

    Ok(OverrideRecord {
        api: required("api", set.api)?,
        limit: required("limit", set.limit)?,
        key: parse_key(set.key)?,
        quota,
        mode,
        until,
        set_at,
        author: set.who.unwrap_or_default(),
        reason: set.reason.unwrap_or_default(),
        layer: 0,
    })
}

pub(super) async fn remove_override(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let named = parse(&request, &["api", "limit", "key", "who", "on_top", "layer"])?;
    apply_row(port, &request, removal_row(named, port.service.now().utc)?).await
}

pub(super) fn removal_row(named: OverrideSelector, set_at: UtcTime) -> Result<Row, HttpError> {
    let api = required("api", named.api)?;
    let limit = required("limit", named.limit)?;
    let key = parse_key(named.key)?;
    let author = named.who.unwrap_or_default();

    let (layer, layer_selector) = match (named.layer, named.on_top) {
        (Some(_), true) => {
            return Err(invalid_request("a removal may have `layer` or `on_top`, but has both"));
        }
        (Some(layer), false) => (layer, LayerSelector::Own),
        (None, on_top) => (0, if on_top { LayerSelector::Top } else { LayerSelector::All }),
    };
    let record =
        OverrideRecord { api, limit, key, author, layer, set_at, ..OverrideRecord::default() };
    Ok(Row::RemoveOverride(record, layer_selector))
}

fn parse_mode(word: &str) -> Result<Mode, HttpError> {
    let mode = Mode::ALL.into_iter().find(|mode| mode.name() == word);
    mode.ok_or_else(|| {
        invalid_request(format!("`mode` must be enforce, shadow or off, but is `{word}`"))
    })
}

/// Returns the expiry given by `until` or `for`, or `None` for a permanent override.
fn parse_expiry(
    until: Option<String>,
    span: Option<String>,
    now: UtcTime,
) -> Result<Option<UtcTime>, HttpError> {
    match (until, span) {
        (None, None) => Ok(None),
        (Some(until), None) => parse_time(&until).map(Some).ok_or_else(|| {
            invalid_request(format!(
                "`until` must be a date or a time, such as 2027-01-01 or 2027-01-01T12:00:00Z, \
                 but is `{until}`"
            ))
        }),
        (None, Some(text)) => match parse_duration(&text) {
            Ok(duration) => Ok(Some(now.after(duration))),
            Err(error) => Err(invalid_request(format!("field `for`: {error}"))),
        },
        (Some(_), Some(_)) => {
            Err(invalid_request("an override may have `until` or `for`, but it has both"))
        }
    }
}

impl OverrideReport {
    pub(super) fn new(loaded: &LoadedPolicy, stored: StoredOverride) -> Self {
        let problem = loaded.overrides().inactive_reason(&stored, &loaded.policy);
        let StoredOverride { sequence, record } = stored;
        let value = |(name, value): (String, String)| (name, Value::String(value));
        Self {
            id: format!("{:032x}", record.id()),
            order: sequence,
            layer: Some(record.layer).filter(|layer| *layer > 0),
            api: record.api,
            limit: record.limit,
            key: record.key.map(|key| key.into_iter().map(value).collect()),
            quota: record.quota,
            mode: record.mode.map(|mode| mode.name().to_owned()),
            until: record.until.map(format_time),
            set_at: format_time(record.set_at),
            who: record.author,
            reason: record.reason,
            problem,
        }
    }
}
