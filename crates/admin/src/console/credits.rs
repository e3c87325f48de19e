//! Credit statements on the subject page.

use std::sync::Arc;

use maud::{Html, html};
use serde_json::{Map, Value};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::key::Key;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_policy::{Handle, Limit, Permissions};
use tollkeeper_service::{LoadedPolicy, Service};

use crate::bodies::{CreditBreakdown, CreditStatement};
use crate::credits::StatementBuilder;
use crate::humanize::thousands;
use crate::usage::find_counters;

use super::{PageRequest, PageResult};

const GRANTS_MAX: usize = 20;

/// Renders a statement for each prepaid balance of the subject, if the caller has the `credits`
/// permission.
pub(super) async fn statements(
    request: &PageRequest<'_>,
    loaded: &LoadedPolicy,
    api: &Handle,
    subject: &Map<String, Value>,
) -> PageResult {
    if !request.http.access.has_permission(Permissions::CREDITS)
        || !api.limits().iter().any(Limit::is_prepaid)
    {
        return Ok(Html::default());
    }

    let usage =
        find_counters(request.port, request.http, loaded, Fields(subject.clone())).await?.usage;
    let mut keys = Vec::new();
    for counter in &usage.counters {
        let limit = &api.limits()[usize::from(counter.limit)];
        if limit.is_prepaid()
            && let Ok(charge) = &counter.charge
        {
            keys.push((limit.series(), charge.key));
        }
    }

    let service = Arc::clone(&request.port.service);
    request.port.search_queue.run(move || cards(&service, &keys)).await
}

fn cards(service: &Service, keys: &[(SeriesId, Key)]) -> Html {
    let loaded = service.loaded_arc();
    let limits = loaded.policy.prepaid_by_series();
    let builder = StatementBuilder::new(service);
    html! {
        @for (series, key) in keys {
            @if let Some(prepaid) = limits.get(series) {
                (card(&builder.statement(*prepaid, *key)))
            }
        }
    }
}

fn card(statement: &CreditStatement) -> Html {
    let has_more = statement.grants.len() > GRANTS_MAX;
    html! {
        section .card {
            h3 { "Statement for " (statement.limit) }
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
                    tr { td .wide { strong { "Total" } } (cells(statement.breakdown)) td {} }
                }
            }
            @if has_more { p .muted { code { "tollkeeper credits show" } " lists older grants." } }
            @if statement.debt > 0 {
                p .notice.warn {
                    "The next grant first pays a debt of " (thousands(statement.debt)) "."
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

fn cells(breakdown: CreditBreakdown) -> Html {
    let parts = [breakdown.granted, breakdown.used, breakdown.expired, breakdown.revoked];
    html! {
        @for units in parts { td { (thousands(units)) } }
        td {
            @if breakdown.balance.is_negative() { "−" } (thousands(breakdown.balance.unsigned_abs()))
        }
    }
}
