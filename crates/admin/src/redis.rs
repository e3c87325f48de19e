//! Presents the limiters that use the Redis frontend in `top`, `usage` and the console.
//!
//! These limiters have no policy. They appear as a pseudo-API named `redis`, with one limit for
//! each *project*: a rate-limiting library, such as express-rate-limit.

use std::sync::Arc;

use serde_json::{Map, Value};
use tollkeeper_engine::key::Key;
use tollkeeper_engine::store::StoreEntry;
use tollkeeper_engine::time::{Nanos, Timestamp};
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{HASH, Permissions, Subject, parse_hash, version_text};
use tollkeeper_service::RedisLimiter;
use tollkeeper_service::observe::activity::LimitTraffic;

use super::AdminPort;
use super::bodies::{LimitLoad, LimitState, OffenderRow, UsageReport};
use super::input::reject_null_attributes;

pub(super) const API: &str = "redis";

/// The quota shown for a project. It also marks a row as belonging to the pseudo-API.
pub(super) const QUOTA_PLACEHOLDER: &str = "set by its clients";

pub(super) const KEYS_MAX: usize = 20;

/// Returns whether the caller may see the pseudo-API. A real API named `redis` hides it.
pub(super) fn is_visible(port: &AdminPort, request: &HttpRequest) -> bool {
    request.access.allows_all_apis()
        && request.access.has_permission(Permissions::PEEK)
        && port.service.loaded().policy.find_handle(API, None).is_none()
}

pub(super) fn project_limit_name(project: RedisLimiter) -> String {
    format!("{API}.{}", project.name())
}

pub(super) fn limit_row(
    port: &AdminPort,
    project: RedisLimiter,
    limit_traffic: LimitTraffic,
) -> LimitLoad {
    let keys = port.service.state().store().size().keys[usize::from(project.number())];
    LimitLoad {
        name: project_limit_name(project),
        quota: QUOTA_PLACEHOLDER.into(),
        mode: "enforce".into(),
        keys,
        load: limit_traffic,
    }
}

pub(super) fn offender_row(
    project: RedisLimiter,
    subject: &Subject,
    score: u64,
    error: u64,
) -> OffenderRow {
    let api = API.to_owned();
    let limit = project.name().to_owned();
    OffenderRow {
        api,
        limit,
        name: subject.name(),
        hash: subject.hash_text(),
        score,
        error,
        shadow: false,
    }
}

/// Returns the fullest keys that match `attributes`.
pub(super) async fn usage(
    port: &AdminPort,
    request: &HttpRequest,
    attributes: &Map<String, Value>,
) -> Result<UsageReport, HttpError> {
    let is_admin = request.access.has_permission(Permissions::ADMIN);
    let filter = KeyFilter::from_attributes(attributes, is_admin)?;
    let is_selected = move |key: Key, entry: &StoreEntry| filter.matches(key, entry);
    let service = Arc::clone(&port.service);
    let found = port
        .search_queue
        .run(move || service.redis_overview().fullest_keys(KEYS_MAX, is_selected))
        .await?;

    let now = port.service.now().time;
    let limits = found.iter().map(|(key, entry)| key_state(*key, entry, is_admin, now)).collect();
    let policy_version = version_text(port.service.loaded().policy.version());
    Ok(UsageReport { api: API.to_owned(), policy_version, limits, ..UsageReport::default() })
}

struct KeyFilter {
    project: Option<RedisLimiter>,
    substring: Option<String>,
    hash: Option<u64>,
    is_admin: bool,
}

impl KeyFilter {
    fn from_attributes(attributes: &Map<String, Value>, is_admin: bool) -> Result<Self, HttpError> {
        let wrong = |message| HttpError::bad_request("BAD_ATTRIBUTE", message);
        let mut project = None;
        let mut substring = None;
        let mut hash = None;
        for (name, value) in attributes {
            match (&**name, value.as_str()) {
                _ if value.is_null() => {}
                ("project", Some(value)) => project = Some(parse_project(value)?),
                ("key", Some(value)) => substring = Some(value.to_owned()),
                (HASH, Some(value)) => {
                    let parsed = parse_hash(value.as_bytes());
                    hash = Some(parsed.map_err(|error| wrong(error.to_string()))?);
                }
                _ => {
                    let name = excerpt(name);
                    return Err(wrong(format!(
                        "`{API}` accepts only the attributes `project`, `key` and `{HASH}`, with \
                         string values, but got `{name}`"
                    )));
                }
            }
        }
        if substring.is_none() && hash.is_none() {
            reject_null_attributes(attributes)?;
        }
        Ok(Self { project, substring, hash, is_admin })
    }

    fn matches(&self, key: Key, entry: &StoreEntry) -> bool {
        self.project.is_none_or(|project| project.number() == entry.project())
            && self.hash.is_none_or(|hash| hash == key.short())
            && self.matches_name(entry)
    }

    /// Matches a substring only for admins. Other callers could use that to guess hidden names one
    /// character at a time.
    fn matches_name(&self, entry: &StoreEntry) -> bool {
        match &self.substring {
            None => true,
            Some(part) if self.is_admin => String::from_utf8_lossy(entry.name()).contains(part),
            Some(whole) => entry.name() == whole.as_bytes(),
        }
    }
}

/// Presents a key as a counter. Only admins see the key's name.
fn key_state(key: Key, entry: &StoreEntry, is_admin: bool, now: Timestamp) -> LimitState {
    let (name, value) = match is_admin {
        true => ("key", entry.name().escape_ascii().to_string()),
        false => (HASH, format!("{:016x}", key.short())),
    };
    LimitState {
        limit: RedisLimiter::from_number(entry.project()).name().to_owned(),
        kind: API.to_owned(),
        mode: "enforce".to_owned(),
        applies: true,
        key: Map::from_iter([(name.to_owned(), value.into())]),
        of: entry.quota(),
        used: Some(entry.used(now)),
        remaining: entry.quota().map(|quota| quota.saturating_sub(entry.used(now))),
        full_ns: entry.expires_after(now).map(Nanos::get),
        ..LimitState::default()
    }
}

fn parse_project(name: &str) -> Result<RedisLimiter, HttpError> {
    RedisLimiter::all().find(|limiter| limiter.name() == name).ok_or_else(|| {
        let known = RedisLimiter::all().map(RedisLimiter::name).collect::<Vec<_>>().join(", ");
        let message = format!("`project` must be one of {known}, but is `{}`", excerpt(name));
        HttpError::bad_request("BAD_ATTRIBUTE", message)
    })
}
