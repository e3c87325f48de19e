//! The limits page, which lists all limits or shows one in detail.

use maud::{Html, html};
use tollkeeper_policy::{Permissions, Policy};

use crate::bodies::{LimitLoad, TopReport};
use crate::humanize::{rate, thousands};
use crate::redis::QUOTA_PLACEHOLDER;
use crate::top::qualified_limit_name;

use super::amounts::{find_meter, format_quota};
use super::components::{mode_badge, offenders, overrides, stat_tile};
use super::policy_coverage::CoverageWarnings;
use super::{PageRequest, PageResult, redis};

/// The maximum number of values shown for one setting.
const VALUES_MAX: usize = 12;

pub(super) async fn page(request: &PageRequest<'_>, top: &TopReport) -> PageResult {
    let page = match top.limits.first().filter(|_| !request.query.limit.is_empty()) {
        Some(limit) if limit.quota == QUOTA_PLACEHOLDER => {
            return redis::project_page(request, top, limit).await;
        }
        Some(limit) => detail_page(request, top, limit),
        None => list(request, top),
    };
    let never_applied = CoverageWarnings::collect(request).await.for_limits(request);
    Ok(html! { (page) (never_applied) })
}

fn list(request: &PageRequest<'_>, top: &TopReport) -> Html {
    let policy = &request.port.service.loaded().policy;
    html! {
        div .heading {
            h1 { "Limits" }
            input #filter type="search" name="filter" value=(request.query.filter)
                placeholder="Filter by name" aria-label="Filter by name" autocapitalize="off";
        }
        section .card {
            table {
                thead { tr {
                    th .wide { "Limit" }
                    th { "Allowed/s" } th { "Denied/s" } th { "Headroom" } th { "Counters" }
                } }
                tbody { @for limit in &top.limits { (row(limit, policy)) } }
            }
            @if top.limits.is_empty() { p .empty { "No limits match this filter." } }
        }
        p .muted {
            "Headroom is the remaining quota of the most heavily used key in the last minute."
            @if top.limits_total > top.limits.len() {
                " Showing the busiest " (top.limits.len()) " of "
                (thousands(top.limits_total as u64)) " limits."
            }
        }
    }
}

fn row(limit: &LimitLoad, policy: &Policy) -> Html {
    let rates = limit.load.rates;
    html! {
        tr {
            td .wide {
                a .name href={ "#limits?limit=" (limit.name) } { (limit.name) } (mode_badge(&limit.mode))
                p .muted { (format_quota(&limit.quota, find_meter(policy, &limit.name))) }
            }
            td data-label="Allowed/s" { (rate(rates.allowed)) }
            td .bad.text[rates.denied > 0.0] data-label="Denied/s" { (rate(rates.denied)) }
            td data-label="Headroom" { (limit.headroom_text()) }
            td data-label="Counters" { (thousands(limit.keys)) }
        }
    }
}

fn detail_page(request: &PageRequest<'_>, top: &TopReport, limit_load: &LimitLoad) -> Html {
    let policy = &request.port.service.loaded().policy;
    let Some((api, limit)) = policy
        .api_limits()
        .find(|(api, limit)| qualified_limit_name(api, limit) == limit_load.name)
    else {
        return list(request, top);
    };

    let names = ["*", &limit.name, &limit.qualified_name()];
    // Settings may name customers, so other callers see only the quota range.
    let settings = match request.has_permissions(Permissions::ADMIN) {
        true => policy.settings_of(api, &limit.name),
        false => vec![(limit.kind().name(), vec![limit.quota_range()])],
    };
    let meter = find_meter(policy, &limit_load.name);
    let denied = if limit_load.mode == "shadow" { "Would deny" } else { "Denied" };
    let for_all = names.map(|name| tollkeeper_policy::override_id(api.api(), name, None));

    html! {
        h1 { (limit_load.name) (mode_badge(&limit_load.mode)) }
        section .card {
            dl .figures {
                (stat_tile("good", "Allowed", &rate(limit_load.load.rates.allowed), "/s"))
                (stat_tile("bad", denied, &rate(limit_load.load.rates.denied), "/s"))
                (stat_tile("plain", "Headroom", &limit_load.headroom_text(), ""))
            }
            dl .settings {
                @for (name, values) in settings {
                    dt { (name) }
                    dd {
                        @for value in values.iter().take(VALUES_MAX) {
                            div {
                                @if name == limit.kind().name() {
                                    (format_quota(value, meter))
                                } @else {
                                    (value)
                                }
                            }
                        }
                        @if values.len() > VALUES_MAX {
                            a href="#policy" {
                                (thousands((values.len() - VALUES_MAX) as u64)) " more"
                            }
                        }
                    }
                }
            }
        }
        (offenders(request, top, usize::MAX))
        (overrides(request, &for_all, &|set| set.api == api.api() && names.contains(&&*set.limit)))
    }
}
