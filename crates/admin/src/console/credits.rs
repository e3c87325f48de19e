//! The statements of a customer's prepaid balances, on the page of a subject.

use std::sync::Arc;

use maud::{Markup, html};
use serde_json::{Map, Value};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::key::Key;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_policy::{Handle, Limit, Rights};
use tollkeeper_service::{LoadedPolicy, Service};

use crate::bodies::{CreditBreakdown, CreditStatement};
use crate::credits::Bookkeeper;
use crate::usage::counters;
use crate::words::grouped;

use super::{Page, Visit};

/// The most grants of a statement on the page.
const GRANTS_MAX: usize = 20;

/// A card for each balance of a subject, if the visitor may read statements.
pub(super) async fn statements(
    visit: &Visit<'_>,
    loaded: &LoadedPolicy,
    api: &Handle,
    subject: &Map<String, Value>,
) -> Page {
    if !visit.request.access.may(Rights::CREDITS) || !api.limits().iter().any(Limit::is_prepaid) {
        return Ok(Markup::default());
    }

    let usage = counters(visit.port, visit.request, loaded, Fields(subject.clone())).await?.usage;
    let mut keys = Vec::new();
    for counter in &usage.uses {
        let limit = &api.limits()[usize::from(counter.limit)];
        if limit.is_prepaid()
            && let Ok(charge) = &counter.charge
        {
            keys.push((limit.series(), charge.key));
        }
    }

    let service = Arc::clone(&visit.port.service);
    visit.port.searching.run(move || cards(&service, &keys)).await
}

fn cards(service: &Service, keys: &[(SeriesId, Key)]) -> Markup {
    let loaded = service.loaded_arc();
    let limits = loaded.policy.prepaid_by_series();
    let bookkeeper = Bookkeeper::new(service);
    html! {
        @for (series, key) in keys {
            @if let Some(prepaid) = limits.get(series) {
                (card(&bookkeeper.statement(*prepaid, *key)))
            }
        }
    }
}

fn card(statement: &CreditStatement) -> Markup {
    let has_more = statement.grants.len() > GRANTS_MAX;
    html! {
        section .card {
            h3 { "Statement of " (statement.limit) }
            table {
                thead { tr {
                    th .wide { "Grant" }
                    th { "Granted" } th { "Used" } th { "Expired" } th { "Revoked" }
                    th { "Balance" } th .expiry { "Expires" }
                } }
                tbody {
                    @for grant in statement.grants.iter().rev().take(GRANTS_MAX) {
                        tr {
                            td .wide { span .name title=(grant.reason) { (grant.id) } }
                            (cells(grant.breakdown))
                            td {
                                @if let Some(at) = &grant.expires {
                                    time datetime=(at) {}
                                } @else {
                                    "never"
                                }
                            }
                        }
                    }
                    tr { td .wide { strong { "All" } } (cells(statement.breakdown)) td {} }
                }
            }
            @if has_more { p .muted { code { "tollkeeper credits show" } " lists older grants." } }
            @if statement.debt > 0 {
                p .notice.warn {
                    "The next grant first pays a debt of " (grouped(statement.debt)) "."
                }
            }
            @for gap in &statement.gaps {
                p .muted {
                    "Gap (" (gap.cause) ") from " time datetime=(gap.from) {} " to " time
                        datetime=(gap.to) {}
                }
            }
        }
    }
}

fn cells(breakdown: CreditBreakdown) -> Markup {
    let parts = [breakdown.granted, breakdown.used, breakdown.expired, breakdown.revoked];
    html! {
        @for units in parts { td { (grouped(units)) } }
        td {
            @if breakdown.balance.is_negative() { "−" } (grouped(breakdown.balance.unsigned_abs()))
        }
    }
}
