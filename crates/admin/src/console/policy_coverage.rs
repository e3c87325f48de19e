//! Warnings about limits and rules that no check has matched.

use maud::{Html, html};
use tollkeeper_service::observe::activity::{ClusterResult, UnmatchedTarget};

use crate::humanize::thousands;

use super::PageRequest;
use super::components::render_message;

const OVERVIEW_ROWS_MAX: usize = 5;

pub(super) struct CoverageWarnings {
    never_applied: Vec<UnmatchedTarget>,
    messages: Vec<String>,
    unresponsive: Vec<u64>,
}

impl CoverageWarnings {
    /// Collects the warnings from all nodes, for the APIs that the caller may see.
    pub(super) async fn collect(request: &PageRequest<'_>) -> Self {
        let service = &request.port.service;
        let ClusterResult { value, unresponsive } = service.cluster_query().coverage().await;
        let policy = &service.loaded().policy;

        let messages = service.sampler().forward_auth_warnings();
        let mut warnings = Self { never_applied: Vec::new(), messages, unresponsive };
        for seen in value {
            if policy
                .find_handle(&seen.api, None)
                .is_some_and(|api| request.http.access.allows_api(api))
            {
                warnings.never_applied.extend(seen.never_applied);
                warnings.messages.extend(seen.notes);
            }
        }
        warnings
    }

    pub(super) fn for_overview(&self) -> Html {
        html! {
            div .stack {
                @for sentence in &self.messages { p .notice.warn { (render_message(sentence)) "." } }
            }
            (self.card(OVERVIEW_ROWS_MAX))
        }
    }

    /// Renders the warnings that match the limits page's selection.
    pub(super) fn for_limits(mut self, request: &PageRequest<'_>) -> Html {
        let query = &request.query;
        self.never_applied.retain(|UnmatchedTarget { api, kind, name, .. }| match &*query.limit {
            "" => format!("{api}.{name}").contains(query.filter.trim()),
            limit => kind == "limit" && limit.split('.').take(2).eq([api.as_str(), name.as_str()]),
        });
        self.card(usize::MAX)
    }

    fn card(&self, rows_max: usize) -> Html {
        let more = self.never_applied.len().saturating_sub(rows_max);
        html! {
            @if !self.never_applied.is_empty() {
                section #never-applied .card.stack {
                    h3 { "Never applied" }
                    @for unmatched in self.never_applied.iter().take(rows_max) { (row(unmatched)) }
                    p .muted {
                        "Based on the checks on all nodes under the active policy."
                        @for node in &self.unresponsive {
                            " Node " (node) " did not report and is excluded."
                        }
                        @if more > 0 { " " a href="#limits" { (thousands(more as u64)) " more" } }
                    }
                }
            }
        }
    }
}

fn row(unmatched: &UnmatchedTarget) -> Html {
    html! {
        div {
            code { (unmatched.api) "." (unmatched.name) }
            @if unmatched.kind != "limit" { " " span .tag { (unmatched.kind) " rule" } }
            @if unmatched.skipped > 0 { " " span .tag.warn { (thousands(unmatched.skipped)) " skipped" } }
            p .muted { "Likely cause: " (render_message(&unmatched.cause)) "." }
        }
    }
}
