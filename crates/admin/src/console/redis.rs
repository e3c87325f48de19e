//! Console pages for the keys of limiters that use the Redis frontend.

use maud::html;

use crate::bodies::{LimitLoad, TopReport};
use crate::humanize::{duration, rate, thousands};
use crate::redis::{API, KEYS_MAX, usage};

use super::components::{offenders, parse_attributes, stat_tile};
use super::{PageRequest, PageResult};

/// Renders the traffic and fullest keys of one Redis limiter.
pub(super) async fn project_page(
    request: &PageRequest<'_>,
    top: &TopReport,
    limit_load: &LimitLoad,
) -> PageResult {
    let keys =
        render_keys(request, &limit_load.name.replacen(&format!("{API}."), "project=", 1)).await?;
    Ok(html! {
        h1 { (limit_load.name) }
        section .card {
            dl .figures {
                (stat_tile("good", "Allowed", &rate(limit_load.load.rates.allowed), "/s"))
                (stat_tile("bad", "Denied", &rate(limit_load.load.rates.denied), "/s"))
                (stat_tile("plain", "Keys", &thousands(limit_load.keys), ""))
            }
            p .muted {
                "If a limiter does not send its quota, all its requests count as allowed here."
            }
        }
        (keys)
        (offenders(request, top, usize::MAX))
    })
}

pub(super) async fn subject_page(request: &PageRequest<'_>) -> PageResult {
    let search_text = request.query.who.trim();
    let keys = render_keys(
        request,
        &format!("{}{search_text}", if search_text.contains('=') { "" } else { "key=" }),
    )
    .await?;
    Ok(html! { h1 { (search_text) } (keys) })
}

async fn render_keys(request: &PageRequest<'_>, typed: &str) -> PageResult {
    let keys = usage(request.port, request.http, &parse_attributes(typed)).await?.limits;
    Ok(html! {
        section #keys .card {
            table {
                thead { tr { th .wide { "Key" } th { "Used" } th { "Quota" } th { "Expires in" } } }
                tbody {
                    @for key in &keys {
                        tr {
                            td .wide {
                                span .name {
                                    @for name in key.key.values() {
                                        (name.as_str().unwrap_or_default())
                                    }
                                }
                                @if request.query.limit.is_empty() { p .muted { (key.limit) } }
                            }
                            td data-label="Used" { (thousands(key.used.unwrap_or_default())) }
                            td data-label="Quota" { (key.of.map_or("unknown".to_owned(), thousands)) }
                            td data-label="Expires in" {
                                (key.full_ns.map_or("never".to_owned(), duration))
                            }
                        }
                    }
                }
            }
            @if keys.is_empty() { p .empty { "No matching keys." } }
            @if keys.len() == KEYS_MAX {
                p .muted {
                    "Showing the most heavily used keys. "
                    code { "tollkeeper usage redis key=PART" }
                    " finds other keys."
                }
            }
        }
    })
}
