//! Lists identities and overrides, a page at a time. A page costs in proportion to its length.
//!
//! Records are in the order of their ids, and a cursor names the first record of the next page. So
//! it works on every node and after any change, and a record that exists during a whole walk is
//! listed exactly once.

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

use super::bodies::{
    ACCOUNT_ATTRIBUTES, IdentityList, IdentityReport, OverrideList, OverrideReport,
};
use super::input::invalid_request;
use super::{AdminPort, legacy};

/// The most records of a page.
const PAGE_RECORDS_MAX: usize = 10_000;

/// If the client pages, a page ends once its texts have so many bytes. JSON may need six times as
/// many, and the commands read up to 8 MiB.
const TEXT_BYTES_MAX: usize = 768 << 10;

/// How many more records, and bytes of their texts, fit on a page.
pub(super) struct PageBudget {
    records: usize,
    bytes: usize,
}

impl PageBudget {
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

    /// Bounds the texts also if the client does not page.
    pub(super) fn bounded(self) -> Self {
        Self { bytes: TEXT_BYTES_MAX, ..self }
    }

    /// Takes the space for a record. Returns false if the page was full already.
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

/// Reads the cursor in `after`: `N` names and an id, with dots between. The first page has none.
fn parse_cursor<const N: usize>(request: &HttpRequest) -> Result<([String; N], u128), HttpError> {
    let Some(after) = query_param(request, "after").filter(|after| !after.is_empty()) else {
        return Ok(([const { String::new() }; N], 0));
    };
    let mut parts: Vec<String> = after.split('.').map(str::to_owned).collect();
    let id = parts.pop().and_then(|id| hex::parse(id.as_bytes())).map(u128::from_be_bytes);
    parts.try_into().ok().zip(id).ok_or_else(|| {
        invalid_request(format!(
            "`after` must be the `next` of a page, but is `{}`",
            excerpt(&after)
        ))
    })
}

/// Makes a page on another thread, so that this one goes on answering probes.
async fn respond_with_page<T: serde::Serialize>(
    port: &AdminPort,
    page: impl FnOnce(&LoadedPolicy) -> T + Send + 'static,
) -> HttpResult {
    let loaded: Arc<LoadedPolicy> = port.service.loaded_arc();
    let answer = tokio::task::spawn_blocking(move || respond_json(&page(&loaded))).await;
    answer.map_err(|_| SubmitError::Stopping.into())
}

/// Lists overrides that have not ended. `?api=` filters a page after it is cut, so a page may be
/// empty although more follow.
pub(super) async fn overrides(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let space = PageBudget::from_request(&request)?;
    let ([], from) = parse_cursor(&request)?;
    let api = query_param(&request, "api");
    let now = port.service.now().utc;
    respond_with_page(port, move |loaded| {
        page_of_overrides(loaded, api.as_deref(), from, space, now)
    })
    .await
}

fn page_of_overrides(
    loaded: &LoadedPolicy,
    api: Option<&str>,
    from: u128,
    mut space: PageBudget,
    now: UtcTime,
) -> OverrideList {
    let records = loaded.overrides().records();
    let mut list =
        OverrideList { overrides: Vec::new(), all: records.active_count(now), next: None };
    for (id, stored) in records.iter_from(from) {
        if !space.try_consume(stored.record.text_bytes()) {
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

/// Lists identities. `?api=` and `?attribute=` select some of them, and `?attribute=account` lists
/// the tiers of accounts instead. `?attribute=account.*` lists their other attributes.
pub(super) async fn identities(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let space = PageBudget::from_request(&request)?;
    let ([api, attribute], id) = parse_cursor(&request)?;
    let start = IdentityCursor { api, attribute, id };

    let api = query_param(&request, "api");
    let attribute = query_param(&request, "attribute");
    let value = request.parameter(legacy::VALUE_PARAMETER);
    respond_with_page(port, move |loaded| {
        let mut indexes = loaded.identities.identity_indexes();
        indexes.retain(|index| is_selected(index, api.as_deref(), attribute.as_deref()));
        match value {
            Some(value) => legacy::identities_with_value(loaded, &indexes, &value),
            None => page_of_identities(loaded, &indexes, &start, space),
        }
    })
    .await
}

/// The first identity of a page.
struct IdentityCursor {
    api: String,
    attribute: String,
    id: u128,
}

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
    mut space: PageBudget,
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
            if !space.try_consume(api.len() + attribute.len() + account_bytes) {
                list.next = Some(format!("{api}.{attribute}.{:032x}", u128::from_be_bytes(id)));
                return list;
            }
            list.identities.push(report(&hash, account));
        }
    }
    list
}
