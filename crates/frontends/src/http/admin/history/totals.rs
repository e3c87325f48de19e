//! Lists totals, a page at a time. A page has all totals of its customers, and its cursor works on every
//! node.

use std::sync::Arc;

use tollkeeper_engine::hex;
use tollkeeper_engine::key::{Key, KeySpace};
use tollkeeper_engine::state::State;
use tollkeeper_engine::totals::{Customer, PAGES, SavedTotals, Series, Total, sorted};

use crate::http::admin::AdminPort;
use crate::http::admin::bodies::{TotalList, TotalRow};
use crate::http::admin::changes::wrong;
use crate::http::admin::cluster::parse;
use crate::http::response::{HttpResult, respond_json};
use crate::http::router::HttpRequest;

use super::{Scope, bad_cursor, time_text};
use crate::http::admin::bodies::HistoryQuery;

/// A page ends once its names have so many bytes. JSON may need six times as many, and the commands read
/// up to 8 MiB.
const NAME_BYTES_MAX: usize = 512 << 10;

pub(in crate::http::admin) async fn totals(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let query: HistoryQuery = parse(&request)?;
    let scope = Scope::new(port, &request, &query)?;
    let read = |after: &str| {
        hex::parse(after.as_bytes()).map(u128::from_be_bytes).ok_or_else(|| bad_cursor(after))
    };
    let start = query.after.as_deref().map_or(Ok(0), read)?;
    if !port.service.state().totals().head().series.values().any(|series| series.api == scope.api) {
        let message = format!(
            "no limit of `{}` keeps totals: give a `calendar` limit `keep = \"400day\"`",
            scope.api
        );
        return Err(wrong(message));
    }
    let service = Arc::clone(&port.service);
    port.searching.run(move || respond_json(&find_totals(service.state(), &scope, start))).await
}

/// The page of totals that begins at a cursor: the number of a page of the state, and a customer's id.
pub(in crate::http::admin) fn find_totals(state: &State, scope: &Scope, start: u128) -> TotalList {
    let (head, ids) = (state.totals().head(), KeySpace::derive(state.seed(), [&b"total"[..]]));
    let series_of = |customer: &Customer| {
        head.series.get(&customer.series).filter(|series| series.api == scope.api)
    };
    let is_wanted = |key: Key, customer: &Customer| {
        let hash = customer.series.subject_hash(key);
        scope.whom.as_ref().is_none_or(|whom| whom.has(hash, &customer.name))
            && series_of(customer).is_some()
    };
    let mut list =
        TotalList { totals: Vec::new(), attributes: scope.attributes.clone(), next: None };
    let mut name_bytes = 0;
    for number in usize::try_from(start >> 64).unwrap_or(PAGES)..PAGES {
        let Some(page) = state.totals().page(number) else { continue };
        // Keys are secret, so customers are listed by a hash of them.
        let id_of =
            |key: Key| ids.key_of_one(key.words().map(u64::to_le_bytes).as_flattened()).short();
        let mut wanted: Vec<_> = sorted(&page, is_wanted)
            .into_iter()
            .map(|(key, customer)| (id_of(key), key, customer))
            .collect();
        wanted.sort_unstable_by_key(|(id, ..)| *id);
        for (id, key, customer) in wanted {
            let cursor = (number as u128) << 64 | u128::from(id);
            let Some(series) = series_of(customer).filter(|_| cursor >= start) else { continue };
            if list.totals.len() >= scope.rows as usize || name_bytes > NAME_BYTES_MAX {
                list.next = Some(format!("{cursor:032x}"));
                return list;
            }
            let before = list.totals.len();
            list.totals.extend(rows(id, key, customer, series, &head, scope));
            name_bytes += (list.totals.len() - before) * customer.name.len();
        }
    }
    list
}

fn rows(
    id: u64,
    key: Key,
    customer: &Customer,
    series: &Series,
    head: &SavedTotals,
    scope: &Scope,
) -> impl Iterator<Item = TotalRow> {
    let (name, hash) = (scope.key(&customer.name), customer.series.subject_hash(key));
    let is_wanted = |Total { window, .. }: &&Total| {
        window.ends_at > scope.from
            && window.opens_at < scope.to
            && series.keeps(*window, head.reached)
    };
    customer.totals.iter().filter(is_wanted).map(move |&Total { window, units }| TotalRow {
        id: format!("{id:016x}{:08x}{:08x}", window.opens_at, window.ends_at),
        limit: series.limit.clone(),
        key: name.clone(),
        hash: format!("{hash:016x}"),
        from: time_text(window.opens_at),
        to: time_text(window.ends_at),
        meter: series.meter.clone(),
        units,
        is_final: window.is_final(head.reached),
        is_complete: series.is_complete(window),
    })
}
