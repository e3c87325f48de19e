//! The history: what customers have used (`totals.rs`), when they were denied (`denials.rs`), and
//! how to erase both (`erase.rs`). This file reads what a query is about. As with offenders, only
//! the right `admin` shows names.

mod billing_close;
mod customer_selector;
mod denials;
mod erase;
mod totals;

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

pub(super) use denials::{DenialKind, denials, find_denial_spans, find_hourly_sums};
pub(super) use erase::erase;
pub(super) use totals::{find_totals, totals};

/// The most rows that a page is asked for.
const ROWS_MAX: u32 = 10_000;

/// A query that is valid, and that its client may ask.
#[derive(Clone)]
pub(super) struct QueryScope {
    pub(super) api: String,
    pub(super) customer_filter: Option<CustomerFilter>,
    /// In seconds since the epoch.
    pub(super) from: u32,
    pub(super) to: u32,
    pub(super) end_filter: WindowEndFilter,
    /// The name of a limit, or of one window of it.
    pub(super) limit: Option<String>,
    pub(super) rows_max: u32,
    pub(super) shows_names: bool,
    /// The attributes that the API's names may have.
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

    /// Whether it asks for the totals of a limit.
    fn includes_series(&self, series: &Series) -> bool {
        series.api == self.api
            && series.is_listed()
            && self.limit.as_ref().is_none_or(|name| matches_limit_name(series, name))
    }

    /// The numbers of the pages that may have its customers of these limits.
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

    /// Its customer's keys at the limits where they are known.
    fn keys(&self, loaded: &LoadedPolicy) -> Option<BTreeMap<SeriesId, Vec<Key>>> {
        let api = loaded.policy.find_handle(&self.api, None)?;
        let names = &self.customer_filter.as_ref()?.attributes;
        let request = Request { values: &slot_values(api, names.first()?), costs: &[] };
        let context = Context { identities: Some(&loaded.identities), ..Context::default() };
        Some(api.keys_of(&request, &context, names))
    }

    /// Whether it asks for a customer.
    fn includes_customer(&self, key: Key, customer: &Customer) -> bool {
        self.customer_filter
            .as_ref()
            .is_none_or(|filter| filter.matches(customer.series.subject_hash(key), &customer.name))
    }

    /// A name as the client may see it.
    fn visible_key(&self, name: &[u8]) -> Map<String, Value> {
        let attributes = name_attributes(if self.shows_names { name } else { &[] });
        attributes.into_iter().map(|(attribute, value)| (attribute, value.into())).collect()
    }
}

/// Whether a name is that of a series' limit, with or without its window.
fn matches_limit_name(series: &Series, name: &str) -> bool {
    series.limit.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The handle of an API. `None`: the policy no longer has the API, but its totals are still there.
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
            "`{field}` must be a time such as 2026-11-30T14:00:00Z, or a day, but is `{text}`"
        ))
    })
}

/// Whether a query has a field that only totals know.
fn selects_totals(query: &HistoryQuery) -> bool {
    query.month.is_some() || query.ended_after.is_some() || query.limit_name.is_some()
}

/// A second since the epoch as RFC 3339.
pub(super) fn format_timestamp(second: u32) -> String {
    format_time(from_epoch_secs(second))
}

fn bad_cursor(after: &str) -> HttpError {
    invalid_request(format!("`after` must be the `next` of a page, but is `{}`", excerpt(after)))
}
