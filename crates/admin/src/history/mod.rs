//! Handlers for `/v1/history/*`, which query and erase customers' history.
//!
//! *Totals* are the exact usage per customer and calendar window. They are replicated state, so any
//! node can list them. *Denial spans* are runs of denials. Each node stores its own, so a query
//! goes to all nodes. Only admins see customers' names.

mod billing_close;
mod customer_selector;
mod denials;
mod erase;
mod past_keys;
mod totals;
mod unsearched;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use tollkeeper_engine::billing::totals::{
    Customer, PAGES, Series, SeriesId, from_epoch_secs, page_of, to_epoch_secs,
};
use tollkeeper_engine::key::Key;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::HttpError;
use tollkeeper_policy::{
    Context, Handle, Permissions, Request, format_time, name_attributes, parse_time,
};
use tollkeeper_service::LoadedPolicy;
use tollkeeper_service::observe::denial_spans::CustomerFilter;

use super::AdminPort;
use super::bodies::HistoryQuery;
use super::input::invalid_request;

use billing_close::WindowEndFilter;
use customer_selector::{CustomerSelector, slot_values};

pub(super) use denials::{denials, find_denial_spans, find_hourly_sums};
pub(super) use erase::erase;
pub(super) use past_keys::KeyDigestCache;
pub(super) use totals::{find_totals, gap_row, totals};
pub(super) use unsearched::find_unsearched;

/// The default and maximum page size.
const ROWS_MAX: u32 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DenialKind {
    Enforced,
    Shadow,
}

/// A validated and authorized [`HistoryQuery`].
#[derive(Clone)]
pub(super) struct QueryScope {
    pub(super) api: String,
    /// `None` selects all customers.
    pub(super) customer_filter: Option<CustomerFilter>,
    /// Unix seconds, inclusive.
    pub(super) from: u32,
    /// Unix seconds, exclusive.
    pub(super) to: u32,
    pub(super) end_filter: WindowEndFilter,
    /// The name of a limit, with or without its window.
    pub(super) limit: Option<String>,
    pub(super) rows_max: u32,
    /// Whether the caller may see customers' attributes.
    pub(super) shows_names: bool,
    /// The API's `log_attrs`.
    pub(super) attributes: Vec<String>,
}

impl QueryScope {
    pub(super) fn new(
        port: &AdminPort,
        request: &HttpRequest,
        query: &HistoryQuery,
    ) -> Result<Self, HttpError> {
        let loaded = port.service.loaded();
        let handle = find_api(port, request, Permissions::PEEK, &loaded, &query.api)?;
        let from = query.from.as_ref().map_or(Ok(0), |text| parse_time_field("from", text))?;
        let to = query.to.as_ref().map_or(Ok(u32::MAX), |text| parse_time_field("to", text))?;
        let rows_max = query.limit.unwrap_or(ROWS_MAX);
        if from >= to {
            return Err(invalid_request("`from` must be before `to`".to_owned()));
        }
        if !(1..=ROWS_MAX).contains(&rows_max) {
            return Err(invalid_request(format!(
                "`limit` must be between 1 and {ROWS_MAX}, but is {rows_max}"
            )));
        }

        let selector = CustomerSelector::from_query(&loaded, handle, query)?;
        let logged = handle
            .iter()
            .flat_map(|api| api.slots().logged().map(|slot| api.slots()[slot].name.to_string()));
        Ok(Self {
            api: query.api.clone(),
            customer_filter: selector
                .map(|selector| selector.into_filter_with_account(&loaded, handle)),
            from,
            to,
            rows_max,
            end_filter: WindowEndFilter::from_query(query)?,
            limit: query.limit_name.clone(),
            shows_names: request.access.has_permission(Permissions::ADMIN),
            attributes: logged.collect(),
        })
    }

    fn includes_series(&self, series: &Series) -> bool {
        series.api == self.api
            && series.is_listed()
            && self.limit.as_ref().is_none_or(|name| matches_limit_name(series, name))
    }

    /// Returns the storage pages that may hold selected customers: all pages, unless the customer's
    /// keys are known for every one of `limits`.
    fn pages(
        &self,
        loaded: &LoadedPolicy,
        limits: impl Iterator<Item = SeriesId>,
    ) -> BTreeSet<usize> {
        let keys = self.keys(loaded).unwrap_or_default();
        match limits.map(|series| keys.get(&series)).collect::<Option<Vec<_>>>() {
            Some(keys) => keys.into_iter().flatten().copied().map(page_of).collect(),
            None => (0..PAGES).collect(),
        }
    }

    /// Returns the selected customer's keys, for the limits where they can be computed.
    fn keys(&self, loaded: &LoadedPolicy) -> Option<BTreeMap<SeriesId, Vec<Key>>> {
        let api = loaded.policy.find_handle(&self.api, None)?;
        let names = &self.customer_filter.as_ref()?.attributes;
        let request = Request { values: &slot_values(api, names.first()?), costs: &[] };
        let context = Context { identities: Some(&loaded.identities), ..Context::default() };
        Some(api.keys_of(&request, &context, names))
    }

    fn includes_customer(&self, key: Key, customer: &Customer) -> bool {
        self.customer_filter
            .as_ref()
            .is_none_or(|filter| filter.matches(customer.series.subject_hash(key), &customer.name))
    }

    fn visible_key(&self, name: &[u8]) -> Map<String, Value> {
        let attributes = name_attributes(if self.shows_names { name } else { &[] });
        attributes.into_iter().map(|(attribute, value)| (attribute, value.into())).collect()
    }
}

fn matches_limit_name(series: &Series, name: &str) -> bool {
    series.limit.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the API's handle, after checking the permissions in `needed`.
///
/// Returns `None` for an API that has left the policy but still has totals. Only an unrestricted
/// admin may access those.
fn find_api<'l>(
    port: &AdminPort,
    request: &HttpRequest,
    needed: Permissions,
    loaded: &'l LoadedPolicy,
    api: &str,
) -> Result<Option<&'l Handle>, HttpError> {
    if let Some(handle) = loaded.policy.find_handle(api, None) {
        return request.authorize(needed, handle).map(|()| Some(handle));
    }

    let head = port.service.state().totals().head();
    if request.access.has_permission(Permissions::ADMIN)
        && request.access.allows_all_apis()
        && head.series.values().any(|series| series.api == api)
    {
        return Ok(None);
    }

    let known = loaded.policy.apis().collect::<Vec<_>>().join(", ");
    let message = format!("the policy has no API `{}`: choose one of {known}", excerpt(api));
    Err(HttpError::bad_request("UNKNOWN_API", message))
}

fn parse_time_field(field: &str, text: &str) -> Result<u32, HttpError> {
    parse_time(text).map(to_epoch_secs).ok_or_else(|| {
        let text = excerpt(text);
        invalid_request(format!(
            "`{field}` must be a time such as 2026-11-30T14:00:00Z, or a date, but is `{text}`"
        ))
    })
}

/// Returns whether the query has a field that applies only to totals.
fn selects_totals(query: &HistoryQuery) -> bool {
    query.month.is_some() || query.ended_after.is_some() || query.limit_name.is_some()
}

pub(super) fn format_timestamp(second: u32) -> String {
    format_time(from_epoch_secs(second))
}

fn bad_cursor(after: &str) -> HttpError {
    invalid_request(format!(
        "`after` must be the `next` cursor of a previous page, but is `{}`",
        excerpt(after)
    ))
}
