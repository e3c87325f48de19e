//! Markup and helpers that several console pages share.

use maud::{Html, html};
use serde_json::{Map, Value, json};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_policy::{
    HASH, OverrideId, OverrideRecord, Permissions, StoredOverride, format_time,
};
use tollkeeper_service::LoadedPolicy;
use tollkeeper_service::observe::activity::Lookback;

use crate::bodies::{OffenderRow, OverrideReport, OverrideSelector, TopReport};
use crate::humanize::thousands;

use super::PageRequest;
use super::amounts::{find_meter, format_quota};

/// The maximum number of overrides on a page.
const OVERRIDES_MAX: usize = 20;

/// How many of the newest overrides a page scans.
const OVERRIDES_SEARCHED_MAX: usize = 2000;

/// Renders a message, with text between backticks as code.
pub fn render_message(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

/// Renders an empty `<time>` element, which the script fills in using the browser's time zone.
pub(super) fn time(at: UtcTime) -> Html {
    html! { time datetime=(format_time(at)) {} }
}

/// Renders one figure for a `<dl>`.
pub fn stat_tile(class: &str, name: &str, value: &str, unit: &str) -> Html {
    html! { div .(class) { dt { (name) } dd { (value) " " small { (unit) } } } }
}

/// Renders statistics on [quota shares](tollkeeper_engine::shares), if any limit uses them.
/// `top.memory` describes decisions from shares (`answer = "memory"`), not RAM. A write-off counts
/// a lost node's share as spent.
pub(super) fn share_stats(top: &TopReport) -> Html {
    html! {
        @if let Some(memory) = &top.memory {
            dl #memory .card.figures {
                (stat_tile("plain", "From quota shares", &memory.percent_text(), "of allowed"))
                (stat_tile("plain", "Share holders", &memory.holders.len().to_string(), &format!("of {} nodes", top.nodes.len())))
                (stat_tile("plain", "Write-offs", &thousands(memory.write_offs), "in total"))
            }
        }
    }
}

pub(super) fn progress_bar(percent: u64, class: &str) -> Html {
    html! {
        svg .bar.(class) aria-hidden="true" {
            rect width={ (percent.min(100)) "%" } height="100%" {}
        }
    }
}

/// Renders a progress bar that changes colour as it fills.
pub(super) fn gauge(percent: u64) -> Html {
    let class = match percent {
        ..80 => "good",
        80..100 => "warn",
        _ => "bad",
    };
    progress_bar(percent, class)
}

/// Renders a badge for any mode but `enforce`.
pub(super) fn mode_badge(mode: &str) -> Html {
    html! { @if mode != "enforce" { " " span .tag { (mode) } } }
}

pub(super) fn key_text(key: &Map<String, Value>) -> String {
    let pairs = key.iter().map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or("?")));
    pairs.collect::<Vec<_>>().join(" ")
}

/// Parses `name=value` pairs that are separated by spaces. A word without `=` continues the
/// previous value.
pub(super) fn parse_attributes(text: &str) -> Map<String, Value> {
    let mut pairs: Vec<(&str, String)> = Vec::new();
    for word in text.split_whitespace() {
        match (word.split_once('='), pairs.last_mut()) {
            (Some((name, value)), _) => pairs.push((name, value.to_owned())),
            (None, Some((_, value))) => value.extend([" ", word]),
            (None, None) => pairs.push((word, String::new())),
        }
    }
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.into())).collect()
}

pub(super) fn problem_list(top: &TopReport) -> Html {
    html! {
        div .stack {
            @for sentence in &top.trouble { p .notice.bad { (render_message(sentence)) "." } }
            @if top.trouble.is_empty() {
                p .notice.good {
                    strong { "No problems detected." } " Every check gets a decision"
                    @if top.nodes.len() > 1 { ", and all " (top.nodes.len()) " nodes are \
                        responding" } "."
                }
            }
        }
    }
}

pub(super) fn offender(row: &OffenderRow, score: &str, bar: &Html) -> Html {
    html! {
        li {
            a href={ "#subject?api=" (row.api) "&who=" (HASH) "=" (row.hash) } title=(row.title()) {
                span .name { (row.title()) }
                span .number { (score) }
                small { (row.limit_title()) }
                (bar)
            }
        }
    }
}

/// Renders the offender rankings, with at most `count` rows each.
pub(super) fn offenders(request: &PageRequest<'_>, top: &TopReport, count: usize) -> Html {
    let span = request.query.span;
    let max_score = top.denied.first().map_or(1, |row| row.score.max(1));
    let mut rows = top.denied.iter().chain(&top.nearest).chain(&top.busiest);
    let has_hashes = rows.any(|row| row.name.is_empty());

    html! {
        div .heading {
            h2 { "Offenders" }
            div .choice role="group" aria-label="Time range" {
                @for other in Lookback::ALL {
                    button name="span" value=(other.name()) aria-pressed=(other == span) {
                        "Last " (other.name())
                    }
                }
            }
        }
        div .thirds {
            section #denied .card {
                h3 { "Most denied" }
                ol .ranking {
                    @for row in top.denied.iter().take(count) {
                        @let percent = row.score.saturating_mul(100) / max_score;
                        @let class = if row.shadow { "shadow" } else { "bad" };
                        (offender(row, &row.denials_text(), &progress_bar(percent, class)))
                    }
                }
                @if top.denied.is_empty() {
                    p .empty { "No frequently denied keys in the last " (span.name()) "." }
                }
            }
            section #nearest .card {
                h3 { "Nearest to quota" }
                ol .ranking {
                    @for row in top.nearest.iter().take(count) {
                        (offender(row, &format!("{}%", row.score), &gauge(row.score)))
                    }
                }
                @if top.nearest.is_empty() {
                    p .empty { "No other key has used more than half of its quota." }
                }
            }
            (busiest_card(top, span, count))
        }
        p .muted hidden[!has_hashes] {
            (render_message("Some keys are shown as hashes. To see names, list their attributes \
                in the policy's `log_attrs` and sign in with the `admin` permission."))
        }
    }
}

fn busiest_card(top: &TopReport, span: Lookback, count: usize) -> Html {
    let rows = &top.busiest;
    let caveat = top.busiest_caveat().map(|caveat| format!(", {caveat}")).unwrap_or_default();
    let max_score = rows.first().map_or(1, |row| row.score.max(1));
    html! {
        section #busiest .card {
            div .heading { h3 { "Busiest" } span .muted { "Estimated checks" (caveat) } }
            ol .ranking {
                @for row in rows.iter().take(count) {
                    @let percent = row.score.saturating_mul(100) / max_score;
                    (offender(row, &thousands(row.score), &progress_bar(percent, "good")))
                }
            }
            @if rows.is_empty() { p .empty { "No key stands out in the last " (span.name()) "." } }
        }
    }
}

/// Renders the newest unexpired overrides that `is_selected` accepts. Only admins see any.
///
/// The scan is bounded, so the ids in `extra_ids` are also looked up directly.
pub(super) fn overrides(
    request: &PageRequest<'_>,
    extra_ids: &[OverrideId],
    is_selected: &dyn Fn(&OverrideRecord) -> bool,
) -> Html {
    // `port` is the admin server's shared state.
    let loaded = request.port.service.loaded();
    let now = request.port.service.now().utc;
    let records = loaded.overrides().records();
    let extra_ids = extra_ids.iter().flat_map(|id| records.layers(*id));

    let mut all: Vec<_> =
        records.newest_first().take(OVERRIDES_SEARCHED_MAX).chain(extra_ids).collect();
    all.retain(|set| {
        request.has_permissions(Permissions::ADMIN)
            && !set.record.is_expired(now)
            && is_selected(&set.record)
    });
    // `ColdSort` is a stable sort for rarely run code, which keeps the binary small.
    all.cold_sort_by_key(|set| set.sequence);
    all.dedup_by_key(|set| set.sequence);

    let may_have_more = all.len() > OVERRIDES_MAX || records.count() > OVERRIDES_SEARCHED_MAX;
    html! {
        section .card.overrides hidden[all.is_empty()] {
            h3 { "Overrides" }
            @for set in all.iter().rev().take(OVERRIDES_MAX) {
                (override_form(request, &loaded, set))
            }
            @if may_have_more {
                p .muted {
                    code { "tollkeeper override list" }
                    " lists all " (thousands(records.active_count(now) as u64)) "."
                }
            }
        }
    }
}

fn override_form(request: &PageRequest<'_>, loaded: &LoadedPolicy, set: &StoredOverride) -> Html {
    let OverrideReport { api, limit, key, quota, mode, who: author, reason, problem, .. } =
        OverrideReport::new(loaded, set.clone());
    // Layer 0 is the base override. Other layers are stacked on it, and shown as "stacked".
    let layer = set.record.layer;
    let meter = find_meter(&loaded.policy, &format!("{api}.{limit}"));
    let quota = quota.map(|written| format_quota(&written, meter));
    let key_label = key.as_ref().map_or("everybody".to_owned(), key_text);
    let selector =
        OverrideSelector { layer: Some(layer), ..override_selector(request, &api, &limit, key) };

    html! {
        // The id keeps a refresh from reusing the focused button for another override.
        form .heading id={ (api) "." (limit) "/" (key_label) @if layer > 0 { "/" (layer) } }
            data-post="v1/overrides/remove" data-with=(json!(selector))
            data-done="Override removed." {
            div {
                code { (api) "." (limit) } " for " code { (key_label) } ": "
                strong { @for what in quota.iter().chain(&mode) { (what) " " } }
                @if let Some(until) = set.record.until { "until " (time(until)) }
                @if layer > 0 { " " span .tag { "stacked" } }
                p .muted { (reason) @if !author.is_empty() { " · set by " (author) } }
                @if let Some(problem) = problem {
                    p .text.bad { "This override has no effect: " (render_message(&problem)) }
                }
            }
            button .quiet { "Remove" }
        }
    }
}

/// Returns a selector with the caller as its author. A `key` of `None` means all keys.
pub(super) fn override_selector(
    request: &PageRequest<'_>,
    api: &str,
    limit: &str,
    key: Option<Map<String, Value>>,
) -> OverrideSelector {
    let [api, limit, author] =
        [api, limit, &request.http.access.name].map(|name| Some(name.to_owned()));
    let key = Some(key.map_or("*".into(), Value::Object));
    OverrideSelector { api, limit, key, who: author, on_top: false, layer: None }
}
