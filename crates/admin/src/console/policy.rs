//! The policy page, which shows the active policy and its history, explains requests and compares
//! policies.

use std::sync::Arc;

use maud::{Html, html};
use serde_json::{Map, Value};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_frontends::Access;
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::HttpResult;
use tollkeeper_policy::{ChangeKind, Permissions, Policy, Source, diff, version_text};
use tollkeeper_service::operator::printable_label;
use tollkeeper_service::{LoadedPolicy, PolicyHistory};

use crate::AdminPort;
use crate::explain::explain_check;
use crate::input::parse_fields;

use super::amounts::format_amount;
use super::components::{mode_badge, parse_attributes, render_message, time};
use super::verdict::{chain_summary, retry_hint};
use super::{PageRequest, PageResult, respond_html};

/// The seed only places keys in the table, and a pasted policy is never applied, so any seed will
/// do.
const DUMMY_SEED: Seed = Seed::new([0; 16]);

pub(super) async fn page(request: &PageRequest<'_>) -> HttpResult {
    let loaded = request.port.service.loaded_arc();
    let access = Arc::clone(&request.http.access);
    let policies = request.port.service.policies();
    let history = history_card(&policies.history());
    let worker = &request.port.report_queue;
    worker.run(move || respond_html(content(&loaded, &access, &history))).await
}

fn content(loaded: &LoadedPolicy, access: &Access, history: &Html) -> Html {
    // Skip the additional handles that an API has for its classes.
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let sources = loaded.policy.sources();

    html! {
        div .heading {
            h1 { "Policy" }
            span .muted {
                "Version " (version_text(loaded.policy.version())) ", active since "
                (time(loaded.loaded_at))
            }
        }
        form #explain .card.stack data-post="v1/console" data-with=r#"{"page":"explain"}"# {
            h3 { "Try a request" }
            div .row {
                label .short {
                    "API"
                    select name="api" {
                        @for api in apis.filter(|api| access.allows_api(api)) {
                            option { (api.api()) }
                        }
                    }
                }
                label {
                    "Method and path, or a class" input name="request" required
                        placeholder="GET /search" autocapitalize="off";
                }
                label {
                    "Attributes" input name="who" placeholder="name=value name=value"
                        autocapitalize="off";
                }
                button { "Explain" }
            }
            output .stack {}
        }
        @if access.has_permission(Permissions::ADMIN) {
            @for (name, text) in sources {
                section .card.stack {
                    h3 title=(name) { "Active: " (name.rsplit('/').next().unwrap_or_default()) }
                    pre tabindex="0" { (text.trim_start_matches('\u{feff}')) }
                }
            }
            (history)
            form #compare .card.stack data-post="v1/console/diff" {
                h3 { "Compare with another policy" }
                textarea name="text" rows="6" required spellcheck="false"
                    aria-label="Policy to compare"
                    placeholder="Paste a policy. It will not be applied." {}
                div .row {
                    label hidden[sources.len() == 1] {
                        "File to replace" select name="file" {
                            @for (name, _) in sources { option { (name) } }
                        }
                    }
                    button { "Compare" }
                }
                output .stack {}
            }
        } @else {
            p .card.empty {
                (render_message("Viewing the policy requires the `admin` permission, because it \
                    may contain customer names."))
            }
        }
    }
}

/// Renders the stored policies, newest first. `blocker` says why a cluster records no changes.
fn history_card(history: &PolicyHistory) -> Html {
    html! {
        section #versions .card.stack {
            h3 { "History" }
            table {
                thead {
                    tr { th .wide { "Policy" } th { "Applied" } th { "Author" } th { "Origin" } }
                }
                tbody {
                    @for stored in history.entries().rev() {
                        tr {
                            td .wide {
                                strong { (stored.sequence) } " "
                                span .name { (version_text(stored.version)) }
                                @if stored.sequence == history.sequence() {
                                    " " span .tag.good { "active" }
                                }
                            }
                            td data-label="Applied" {
                                @match stored.applied_at_nanos {
                                    Some(nanos) => (time(UtcTime::from_nanos(nanos))),
                                    None => "–",
                                }
                            }
                            td data-label="Author" {
                                @if stored.author.is_empty() { "–" } @else { (printable_label(&stored.author)) }
                            }
                            td data-label="Origin" { (render_message(&printable_label(&stored.origin))) }
                        }
                    }
                }
            }
            p .muted {
                (render_message("To undo the last change, run `tollkeeper policy rollback`. \
                    To see what has changed since an earlier policy, run \
                    `tollkeeper policy diff NUMBER running`."))
            }
        }
    }
}

/// Handles the "Try a request" form.
pub(super) fn explain(request: &PageRequest<'_>) -> PageResult {
    let query = &request.query;
    let target = match query.request.trim().split_once(' ') {
        Some((method, path)) => vec![("method", method), ("path", path.trim())],
        None if query.request.contains('/') => {
            vec![("method", "GET"), ("path", query.request.trim())]
        }
        None => vec![("class", query.request.trim())],
    };

    let pairs = target.into_iter().chain([("api", &*query.api)]);
    let mut body: Map<String, Value> =
        pairs.map(|(name, value)| (name.into(), value.into())).collect();
    body.insert("attributes".to_owned(), parse_attributes(&query.who).into());

    let report =
        explain_check(request.port, request.http, &CheckRequest::from_fields(Fields(body))?)?;
    let is_allowed = report.decision.as_deref() == Some("allow");
    let binding_limit = report.limits.iter().find(|limit| limit.binds);
    // There may be no decision, for example if the engine refuses the charges.
    let deciding_limit = binding_limit.filter(|_| report.decision.is_some());

    Ok(html! {
        p .notice.good[is_allowed].bad[!is_allowed] {
            @if let Some(rule) = &report.rule {
                strong { "The rule " code { (rule) } " decides this request." }
            } @else if is_allowed {
                strong { "The request would be allowed." } " Nothing was charged."
            } @else if let Some(limit) = deciding_limit {
                strong { "Denied by " (limit.limit) "." }
                " " (retry_hint(request, limit)) (chain_summary(&report.limits, limit))
            } @else {
                strong { "The request would get no decision." }
            }
        }
        // The text starts with its own punctuation.
        @if let Some(rest_of_sentence) = report.cluster_path_text() {
            p .muted { "In a cluster" (render_message(&rest_of_sentence)) "." }
        }
        table {
            thead { tr { th .wide { "Limit" } th { "Cost" } th { "Used" } th { "Remaining" } } }
            tbody {
                @for limit in &report.limits {
                    tr .muted[!limit.applies && !limit.binds] {
                        td .wide {
                            span .name { (limit.limit) } (mode_badge(&limit.mode)) " " (render_message(&limit.why))
                        }
                        @for (name, units) in [("Cost", limit.cost), ("Used", limit.used), ("Remaining", limit.remaining)] {
                            td data-label=(name) {
                                @if limit.applies {
                                    (units.map_or("–".to_owned(), |units| format_amount(units, limit)))
                                }
                            }
                        }
                    }
                }
            }
        }
    })
}

/// Handles `POST /v1/console/diff`. The submitted policy is not applied.
pub(crate) async fn compare(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let mut form = parse_fields(&request, &["file", "text"])?;
    let file = form.take_required_text("file")?;
    let text = form.take_required_text("text")?;
    let old = Arc::clone(&port.service.loaded().policy);
    let compare = move || respond_html(render_diff(&old, Source { name: &file, text: &text }));
    let worker = &port.compile_queue;
    worker.run(compare).await
}

/// Renders what would change if `new` replaced the source file of the same name.
fn render_diff(old: &Policy, new: Source<'_>) -> Html {
    let others = old.sources().iter().filter(|(name, _)| name != new.name);
    let sources: Vec<_> = others.map(|(name, text)| Source { name, text }).chain([new]).collect();
    let changes = match Policy::compile(&sources, &DUMMY_SEED) {
        Ok(new) => diff(old, &new),
        Err(errors) => {
            return html! { p .notice.bad { "This policy has errors." } pre { (errors) } };
        }
    };

    html! {
        @if changes.is_empty() { p .notice.good { "No changes that affect callers." } }
        @for change in &changes {
            div {
                @match change.kind {
                    ChangeKind::Added => span .tag.good { "new" },
                    ChangeKind::Removed => span .tag.bad { "removed" },
                    ChangeKind::Changed => span .tag.warn { "changed" },
                }
                " " strong { (change.api) ": " (change.section) " " (change.name) }
                @for detail in &change.details { p { (detail) } }
                @if let Some(counters) = change.counters_text() { p .muted { (counters) } }
                @for effect in &change.irreversible { p { "Irreversible: " (effect) } }
            }
        }
    }
}
