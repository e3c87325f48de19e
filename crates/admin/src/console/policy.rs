//! The page of the policy: try a request, read the text in force, and compare it with another.

use std::sync::Arc;

use maud::{Markup, html};
use serde_json::{Map, Value};
use tollkeeper_engine::key::Seed;
use tollkeeper_frontends::Access;
use tollkeeper_frontends::http::check_request::CheckRequest;
use tollkeeper_frontends::http::json::Fields;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::HttpResult;
use tollkeeper_policy::{ChangeSort, Policy, Rights, Source, diff, version_text};
use tollkeeper_service::LoadedPolicy;

use crate::AdminPort;
use crate::explain::explanation;
use crate::input::fields;

use super::amounts::amount;
use super::parts::{attributes, mode, prose, time};
use super::verdict::{chain, wait};
use super::{Page, Visit, respond_html};

/// A seed only places keys in the table, and a pasted policy is compared but never put in force.
const ANY_SEED: Seed = Seed::new([0; 16]);

pub(super) async fn page(visit: &Visit<'_>) -> HttpResult {
    let loaded = visit.port.service.loaded_arc();
    let access = Arc::clone(&visit.request.access);
    let worker = &visit.port.reporting;
    worker.run(move || respond_html(content(&loaded, &access))).await
}

fn content(loaded: &LoadedPolicy, access: &Access) -> Markup {
    // A policy has one handle for each API as a whole, and one for each class of its requests.
    let apis = loaded.policy.handles().iter().filter(|handle| handle.class().is_none());
    let sources = loaded.policy.sources();

    html! {
        div .heading {
            h1 { "Policy" }
            span .muted {
                "Version " (version_text(loaded.policy.version())) ", since "
                (time(loaded.loaded_at))
            }
        }
        form #explain .card.stack data-post="v1/console" data-with=r#"{"page":"explain"}"# {
            h3 { "Try a request" }
            div .row {
                label .short {
                    "API"
                    select name="api" {
                        @for api in apis.filter(|api| access.may_use(api)) {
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
        @if access.may(Rights::ADMIN) {
            @for (name, text) in sources {
                section .card.stack {
                    h3 title=(name) { "In force: " (name.rsplit('/').next().unwrap_or_default()) }
                    pre tabindex="0" { (text.trim_start_matches('\u{feff}')) }
                }
            }
            form #compare .card.stack data-post="v1/console/diff" {
                h3 { "Compare with another policy" }
                textarea name="text" rows="6" required spellcheck="false"
                    aria-label="The other policy"
                    placeholder="Paste a policy. It is not put in force." {}
                div .row {
                    label hidden[sources.len() == 1] {
                        "It replaces" select name="file" {
                            @for (name, _) in sources { option { (name) } }
                        }
                    }
                    button { "Compare" }
                }
                output .stack {}
            }
        } @else {
            p .card.empty {
                (prose("A policy may name customers, so reading it needs the right `admin`."))
            }
        }
    }
}

/// The answer to the form "Try a request".
pub(super) fn explain(visit: &Visit<'_>) -> Page {
    let query = &visit.query;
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
    body.insert("attributes".to_owned(), attributes(&query.who).into());

    let report = explanation(visit.port, visit.request, &CheckRequest::from_fields(Fields(body))?)?;
    let is_allowed = report.decision.as_deref() == Some("allow");
    let binding_limit = report.limits.iter().find(|limit| limit.binds);
    // There is no decision if, for example, the engine refuses the charges of the request.
    let deciding_limit = binding_limit.filter(|_| report.decision.is_some());

    Ok(html! {
        p .notice.good[is_allowed].bad[!is_allowed] {
            @if let Some(rule) = &report.rule {
                strong { "The rule " code { (rule) } " answers." }
            } @else if is_allowed {
                strong { "It would pass." } " Nothing was charged."
            } @else if let Some(limit) = deciding_limit {
                strong { "Denied by " (limit.limit) "." }
                " " (wait(visit, limit)) (chain(&report.limits, limit))
            } @else {
                strong { "It would get no decision." }
            }
        }
        // The rest begins with its own punctuation: ": …" or ", if it were allowed: …".
        @if let Some(rest_of_sentence) = report.in_cluster() {
            p .muted { "In a cluster" (prose(&rest_of_sentence)) "." }
        }
        table {
            thead { tr { th .wide { "Limit" } th { "Cost" } th { "Used" } th { "Left" } } }
            tbody {
                @for limit in &report.limits {
                    tr .muted[!limit.applies && !limit.binds] {
                        td .wide {
                            span .name { (limit.limit) } (mode(&limit.mode)) " " (prose(&limit.why))
                        }
                        @for (name, units) in [("Cost", limit.cost), ("Used", limit.used), ("Left", limit.remaining)] {
                            td data-label=(name) {
                                @if limit.applies {
                                    (units.map_or("–".to_owned(), |units| amount(units, limit)))
                                }
                            }
                        }
                    }
                }
            }
        }
    })
}

/// The answer to the form "Compare with another policy".
pub(crate) async fn compare(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let mut form = fields(&request, &["file", "text"])?;
    let file = form.take_needed_text("file")?;
    let text = form.take_needed_text("text")?;
    let old = Arc::clone(&port.service.loaded().policy);
    let compare = move || respond_html(changes(&old, Source { name: &file, text: &text }));
    let worker = &port.compiling;
    worker.run(compare).await
}

fn changes(old: &Policy, new: Source<'_>) -> Markup {
    let others = old.sources().iter().filter(|(name, _)| name != new.name);
    let sources: Vec<_> = others.map(|(name, text)| Source { name, text }).chain([new]).collect();
    let changes = match Policy::compile(&sources, &ANY_SEED) {
        Ok(new) => diff(old, &new),
        Err(errors) => {
            return html! { p .notice.bad { "This policy has errors." } pre { (errors) } };
        }
    };

    html! {
        @if changes.is_empty() { p .notice.good { "Callers would notice no difference." } }
        @for change in &changes {
            div {
                @match change.sort {
                    ChangeSort::Added => span .tag.good { "new" },
                    ChangeSort::Removed => span .tag.bad { "removed" },
                    ChangeSort::Changed => span .tag.warn { "changed" },
                }
                " " strong { (change.api) ": " (change.what) " " (change.name) }
                @for detail in &change.details { p { (detail) } }
                @if let Some(counters) = &change.counters { p .muted { (counters) } }
            }
        }
    }
}
