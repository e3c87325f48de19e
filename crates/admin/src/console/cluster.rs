//! The cluster page, which shows each node's role, progress and capacity.

use maud::{Html, html};
use tollkeeper_service::observe::activity::NodeProfile;

use crate::bodies::{NodeRow, TopReport};
use crate::humanize::{bytes, thousands};

use super::components::{gauge, problem_list, render_message, share_stats, stat_tile, time};
use super::{PageRequest, decisions};

pub(super) fn page(request: &PageRequest<'_>, top: &TopReport) -> Html {
    let service = &request.port.service;
    let leader = top.nodes.iter().find(|node| node.state == "leader");
    let leader = leader.map_or("none".to_owned(), |leader| format!("node {}", leader.node));
    let answering = top.nodes.iter().filter(|node| node.state != "unreachable").count();

    html! {
        h1 { "Cluster" }
        (problem_list(top))
        @if service.is_in_cluster() {
            dl .card.figures {
                (stat_tile("plain", "Leader", &leader, ""))
                (stat_tile("plain", "Nodes up", &answering.to_string(), &format!("of {}", top.nodes.len())))
                (stat_tile("plain", "Counters", &thousands(service.state().table().usage().keys), ""))
            }
            (share_stats(top))
            section #nodes .card {
                table {
                    thead {
                        tr { th .wide { "Node" } @for name in NodeRow::STAT_NAMES { th { (name) } } }
                    }
                    tbody { @for node in &top.nodes { (row(node, top)) } }
                }
            }
            div .thirds {
                @for node in &top.nodes { (member_capacity_card(node)) }
            }
            @if let Some(stages) = &top.stages { (decisions::stages_card(stages)) }
            p .muted {
                "As seen by node " (service.peers().node()) " at " (time(service.now().utc))
                " (cluster clock). "
                "Under load, a follower may appear to lag by up to one second of log entries."
            }
        } @else {
            @if let Some(own) = &top.alone {
                (capacity_card(&format!("This node runs version {}", own.version), own))
            }
            p .card.empty {
                (render_message("This is a standalone node. To tolerate a machine failure, start \
                    three nodes with `serve --cluster`."))
            }
        }
    }
}

fn row(node: &NodeRow, top: &TopReport) -> Html {
    let is_share_holder =
        top.memory.as_ref().is_some_and(|memory| memory.holders.contains(&node.node));
    html! {
        tr {
            td .wide {
                strong { "Node " (node.node) } " "
                span .tag.good[node.state == "leader"].bad[node.state == "unreachable"] {
                    (node.state)
                }
                @if is_share_holder { " " span .tag { "share holder" } }
                p .muted { (node.peer) }
            }
            @for (name, stat) in NodeRow::STAT_NAMES.iter().zip(node.stats()) {
                td data-label=(name) { (stat) }
            }
        }
    }
}

fn member_capacity_card(node: &NodeRow) -> Html {
    let title = format!("Node {}", node.node);
    if let Some(profile) = &node.profile {
        return capacity_card(&title, profile);
    }

    html! {
        section .card {
            h3 { (title) }
            p .empty { "This node has not reported its utilization." }
        }
    }
}

fn capacity_card(title: &str, profile: &NodeProfile) -> Html {
    html! {
        section .card.stack {
            div .heading { h3 { (title) } span { (profile.percent_full()) "% full" } }
            (gauge(profile.percent_full()))
            dl {
                div .heading {
                    dt { "State memory" }
                    dd { (bytes(profile.state_bytes)) " of " (bytes(profile.state_bytes_max)) }
                }
                div .heading {
                    dt { "Counters" }
                    dd { (thousands(profile.keys)) " of " (thousands(profile.keys_max)) }
                }
            }
        }
    }
}
