//! The cards for decision latency, decision paths and the stages of replication.

use maud::{Html, html};
use tollkeeper_service::observe::activity::DecisionPathLabel;

use crate::bodies::{DecisionReport, StageReport};
use crate::humanize::{duration, rate};

use super::components::{progress_bar, stat_tile};

pub(super) fn cards(answers: &DecisionReport, stages: Option<&StageReport>) -> Html {
    let [p50, p99] = answers.percentiles();
    let all: f32 = answers.ways.iter().map(|row| row.checks).sum();
    let scope = html! {
        span .muted { "Last 10 s" @if let Some(caveat) = answers.caveat() { ", " (caveat) } }
    };

    html! {
        div .halves {
            section #speed .card {
                div .heading { h3 { "Decision latency" } (scope) }
                dl .figures {
                    (stat_tile("plain", "Median", &p50, ""))
                    (stat_tile("plain", "99th percentile", &p99, ""))
                }
                @if let Some(nanos) = answers.commit_p50_ns {
                    p .muted { "Commit latency: " (duration(nanos)) " (median since the leader \
                        started)." }
                }
                @if let Some(stages) = stages {
                    (dominant_stages(stages))
                    p { a href="#cluster" { "All stages" } }
                }
            }
            section #ways .card {
                div .heading { h3 { "Decision paths" } (scope) }
                ol .ranking {
                    @for row in &answers.ways {
                        li {
                            span .way { (row.title()) }
                            span .number { (rate(row.checks)) " " small { "/s" } }
                            small { (describe_path(row.way)) }
                            (progress_bar((row.checks * 100.0 / all).round() as u64, colour(row.way)))
                        }
                    }
                }
                @if answers.ways.is_empty() { p .empty { "No checks recorded." } }
            }
        }
    }
}

fn dominant_stages(stages: &StageReport) -> Html {
    html! { @for text in stages.dominant_texts() { p { "Dominant stage, " (text) } } }
}

/// Renders the duration of every stage of replication, for the cluster page.
pub(super) fn stages_card(stages: &StageReport) -> Html {
    html! {
        section #stages .card {
            div .heading {
                h3 { "Latency by stage" }
                span .muted { "Averages" @if let Some(caveat) = stages.caveat() { ", " (caveat) } }
            }
            (dominant_stages(stages))
            table {
                thead {
                    tr { th .wide { "Stage" } @for name in StageReport::PERIODS { th { (name) } } }
                }
                tbody { @for row in &stages.rows { tr {
                    td .wide { (row.title()) }
                    @for (name, text) in StageReport::PERIODS.iter().zip(row.durations()) {
                        td data-label=(name) { (text) }
                    }
                } } }
            }
        }
    }
}

fn describe_path(path: DecisionPathLabel) -> &'static str {
    match path {
        DecisionPathLabel::Alone => "Decided without replication",
        DecisionPathLabel::Log => "Waits for a quorum",
        DecisionPathLabel::Memory => "Allowed from a node's preallocated quota",
        DecisionPathLabel::TableDenial => "Over the limit, so no replication is needed",
        DecisionPathLabel::Policy => "A rule, or no matching limit",
        DecisionPathLabel::Redis => "Redis commands and Lua scripts",
        DecisionPathLabel::RedisEarly => "Sent before the write is committed",
        DecisionPathLabel::Local => "Each node counts locally",
        DecisionPathLabel::Undecided => "An error, or when_unavailable",
    }
}

fn colour(path: DecisionPathLabel) -> &'static str {
    match path {
        DecisionPathLabel::Local | DecisionPathLabel::Undecided => "warn",
        DecisionPathLabel::TableDenial => "bad",
        _ => "good",
    }
}
