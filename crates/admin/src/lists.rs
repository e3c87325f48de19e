//! Paginated lists of overrides and identities.
//!
//! Records are ordered by id, and a cursor names the first record of the next page. A cursor is
//! therefore valid on every node and after any change, and a record that exists throughout a walk
//! is listed exactly once. The cost of a page is proportional to its length.

use std::sync::Arc;

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::hex;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_json};
use tollkeeper_policy::{IdentityIndex, account_attribute, is_account_record};
use tollkeeper_service::LoadedPolicy;

use super::AdminPort;
use super::bodies::{
    ACCOUNT_ATTRIBUTES, IdentityList, IdentityReport, OverrideList, OverrideReport,
};
use super::input::invalid_request;

const PAGE_RECORDS_MAX: usize = 10_000;

/// With `limit`, a page ends once its records contain this much text. JSON escaping may multiply
/// the size by six, and the CLI reads at most 8 MiB.
const TEXT_BYTES_MAX: usize = 768 << 10;

/// The records and bytes that still fit on a page.
pub(super) struct PageBudget {
    records: usize,
    bytes: usize,
}

impl PageBudget {
    /// Reads the `limit` parameter. Without it, only the number of records is bounded.
    pub(super) fn from_request(request: &HttpRequest) -> Result<Self, HttpError> {
        let Some(limit) = query_param(request, "limit") else {
            return Ok(Self { records: PAGE_RECORDS_MAX, bytes: usize::MAX });
        };
        let records = limit.parse().ok().filter(|records| (1..=PAGE_RECORDS_MAX).contains(records));
        let records = records.ok_or_else(|| {
            invalid_request(format!(
                "`limit` must be between 1 and {PAGE_RECORDS_MAX}, but is `{}`",
                excerpt(&limit)
            ))
        })?;
        Ok(Self { records, bytes: TEXT_BYTES_MAX })
    }

    /// Bounds the bytes even if the request has no `limit`.
    pub(super) fn bounded(self) -> Self {
        Self { bytes: TEXT_BYTES_MAX, ..self }
    }

    /// Accounts for one record, and returns false if the page was already full. The first record
    /// always fits.
    pub(super) fn try_consume(&mut self, bytes: usize) -> bool {
        let has_space = self.records > 0 && self.bytes > 0;
        self.records = self.records.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        has_space
    }
}

pub(super) fn query_param(request: &HttpRequest, name: &str) -> Option<String> {
    request.parameter(name).map(|value| String::from_utf8_lossy(&value).into_owned())
}

/// Parses `after` as `N` names and a hex id, separated by dots.
fn parse_cursor<const N: usize>(request: &HttpRequest) -> Result<([String; N], u128), HttpError> {
    let Some(after) = query_param(request, "after").filter(|after| !after.is_empty()) else {
        return Ok(([const { String::new() }; N], 0));
    };
    let mut parts: Vec<String> = after.split('.').map(str::to_owned).collect();
    let id = parts.pop().and_then(|id| hex::parse(id.as_bytes())).map(u128::from_be_bytes);
    parts.try_into().ok().zip(id).ok_or_else(|| {
        invalid_request(format!(
            "`after` must be the `next` cursor of a previous page, but is `{}`",
            excerpt(&after)
        ))
    })
}

/// Builds and serializes a page on the blocking pool.
async fn respond_with_page<T: serde::Serialize>(
    port: &AdminPort,
    page: impl FnOnce(&LoadedPolicy) -> T + Send + 'static,
) -> HttpResult {
    let loaded: Arc<LoadedPolicy> = port.service.loaded_arc();
    let answer = tokio::task::spawn_blocking(move || respond_json(&page(&loaded))).await;
    answer.map_err(|_| SubmitError::Stopping.into())
}

/// Lists unexpired overrides. `?api=` filters a page after it is cut, so an empty page may have a
/// `next`.
pub(super) async fn overrides(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let budget = PageBudget::from_request(&request)?;
    let ([], from) = parse_cursor(&request)?;
    let api = query_param(&request, "api");
    let now = port.service.now().utc;
    respond_with_page(port, move |loaded| {
        page_of_overrides(loaded, api.as_deref(), from, budget, now)
    })
    .await
}

fn page_of_overrides(
    loaded: &LoadedPolicy,
    api: Option<&str>,
    from: u128,
    mut budget: PageBudget,
    now: UtcTime,
) -> OverrideList {
    let records = loaded.overrides().records();
    let mut list =
        OverrideList { overrides: Vec::new(), all: records.active_count(now), next: None };
    for (id, stored) in records.iter_from(from) {
        if !budget.try_consume(stored.record.text_bytes()) {
            list.next = Some(format!("{id:032x}"));
            break;
        }
        if !stored.record.is_expired(now) && api.is_none_or(|api| api == stored.record.api) {
            list.overrides.push(OverrideReport::new(loaded, stored));
        }
    }

    list.overrides.cold_sort_by_key(|report| report.order);
    list
}

/// Lists identities, filtered by `?api=` and `?attribute=`. `?attribute=account` lists the tiers of
/// accounts instead, and `?attribute=account.*` their other attributes.
pub(super) async fn identities(port: &AdminPort, request: HttpRequest) -> HttpResult {
    // A caller whose filter is ignored would take the first identity for the one that it wants.
    request.reject_unknown_parameters(&["api", "attribute", "limit", "after"])?;
    let budget = PageBudget::from_request(&request)?;
    let ([api, attribute], id) = parse_cursor(&request)?;
    let start = IdentityCursor { api, attribute, id };

    let api = query_param(&request, "api");
    let attribute = query_param(&request, "attribute");
    respond_with_page(port, move |loaded| {
        let mut indexes = loaded.identities.identity_indexes();
        indexes.retain(|index| is_selected(index, api.as_deref(), attribute.as_deref()));
        page_of_identities(loaded, &indexes, &start, budget)
    })
    .await
}

struct IdentityCursor {
    api: String,
    attribute: String,
    id: u128,
}

/// Returns whether `index` matches the filters. Account records match only if `attribute` asks for
/// them.
fn is_selected(index: &IdentityIndex, api: Option<&str>, attribute: Option<&str>) -> bool {
    let has_attribute = match attribute {
        None => !is_account_record(&index.attribute),
        Some(ACCOUNT_ATTRIBUTES) => account_attribute(&index.attribute).is_some(),
        Some(name) => name == account_attribute(&index.attribute).unwrap_or(&index.attribute),
    };
    has_attribute && api.is_none_or(|api| *api == *index.api)
}

fn page_of_identities(
    loaded: &LoadedPolicy,
    indexes: &[&IdentityIndex],
    start: &IdentityCursor,
    mut budget: PageBudget,
) -> IdentityList {
    let all = indexes.iter().map(|index| index.count()).sum();
    let mut list = IdentityList { identities: Vec::new(), all, next: None };
    for index @ IdentityIndex { api, attribute, .. } in indexes {
        let from = match (&**api, &**attribute).cmp(&(&start.api, &start.attribute)) {
            core::cmp::Ordering::Less => continue,
            core::cmp::Ordering::Equal => start.id,
            core::cmp::Ordering::Greater => 0,
        };

        let report = IdentityReport::factory(loaded, api, attribute);
        for (hash @ [_, id @ ..], account) in index.iter_from(from) {
            let account_bytes = account.account.len() + account.tier.map_or(0, <[u8]>::len);
            if !budget.try_consume(api.len() + attribute.len() + account_bytes) {
                list.next = Some(format!("{api}.{attribute}.{:032x}", u128::from_be_bytes(id)));
                return list;
            }
            list.identities.push(report(&hash, account));
        }
    }
    list
}
