//! The overview's cards about answers: how fast they are, and which ways they take.

use maud::{Markup, html};
use tollkeeper_service::observe::activity::AnswerWay;

use crate::bodies::AnswerReport;
use crate::words::{duration, rate};

use super::parts::{bar, figure};

pub(super) fn cards(answers: &AnswerReport) -> Markup {
    let [p50, p99] = answers.percentiles();
    let all: f32 = answers.ways.iter().map(|row| row.checks).sum();
    let scope = html! {
        span .muted { "Last 10 s" @if let Some(caveat) = answers.caveat() { ", " (caveat) } }
    };

    html! {
        div .halves {
            section #speed .card {
                div .heading { h3 { "Time to answer" } (scope) }
                dl .figures {
                    (figure("plain", "Median", &p50, ""))
                    (figure("plain", "99th percentile", &p99, ""))
                }
                @if let Some(nanos) = answers.commit_p50_ns {
                    p .muted { "A log entry takes " (duration(nanos)) " (the leader's median since its start)." }
                }
            }
            section #ways .card {
                div .heading { h3 { "Ways to an answer" } (scope) }
                ol .ranking {
                    @for row in &answers.ways {
                        li {
                            span .way { (row.title()) }
                            span .number { (rate(row.checks)) " " small { "/s" } }
                            small { (meaning(row.way)) }
                            (bar((row.checks * 100.0 / all).round() as u64, colour(row.way)))
                        }
                    }
                }
                @if answers.ways.is_empty() { p .empty { "No check was counted." } }
            }
        }
    }
}

fn meaning(way: AnswerWay) -> &'static str {
    match way {
        AnswerWay::Alone => "It waits for no other node",
        AnswerWay::Log => "Waits for a majority of nodes",
        AnswerWay::Memory => "Allowed from a node's share",
        AnswerWay::TableDenial => "Over the limit, so it needs no log",
        AnswerWay::Policy => "A rule, or no matching limit",
        AnswerWay::Redis => "Their own commands and scripts",
        AnswerWay::RedisEarly => "Sent before the log has them",
        AnswerWay::Local => "Each node counts by itself",
        AnswerWay::Undecided => "An error, or when_unavailable",
    }
}

fn colour(way: AnswerWay) -> &'static str {
    match way {
        AnswerWay::Local | AnswerWay::Undecided => "warn",
        AnswerWay::TableDenial => "bad",
        _ => "good",
    }
}
