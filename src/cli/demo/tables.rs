//! Formats the demo's tables of nodes and customers.

use crate::cli::text::{or_dash, pluralize, table};

use super::nodes::{DemoNode, NodeState};
use super::tally::{PEAK_WINDOW, Tally};

const LIMITS_SHOWN_MAX: usize = 2;

pub(super) fn nodes(nodes: &[DemoNode]) -> String {
    let mut rows =
        vec![["NODE", "STATE", "PID", "CONSOLE", "HTTP", "REDIS", "BINARY"].map(String::from)];
    for node in nodes {
        // Padded to one width, so that the columns do not shift.
        let state = match node.state {
            NodeState::Leader => "leader  ",
            NodeState::Follower => "follower",
            NodeState::NotReady => "waiting ",
            NodeState::Down { .. } => "DOWN    ",
        };
        rows.push([
            node.id.to_string(),
            state.to_owned(),
            or_dash(node.pid()),
            format!("http://{}", node.addresses.admin),
            node.addresses.http.port().to_string(),
            node.addresses.redis.port().to_string(),
            node.addresses.binary.port().to_string(),
        ]);
    }
    let mut text = table(&rows, &[]);

    let running = nodes.iter().filter_map(DemoNode::pid).count();
    if running <= nodes.len() / 2 {
        text += "There is no quorum, so there are no exact decisions until the nodes restart.\n";
    }
    text
}

pub(super) fn customers(tallies: &[Tally]) -> String {
    const NUMBER_COLUMNS: [usize; 3] = [1, 2, 3];

    let busiest = format!("MOST IN {} S", PEAK_WINDOW.as_secs());
    let mut rows =
        vec![["CUSTOMER", "ALLOWED", "DENIED", &busiest, "THE CLUSTER'S COUNT"].map(String::from)];
    for tally in tallies {
        rows.push([
            tally.customer.to_owned(),
            tally.allowed.to_string(),
            tally.denied.to_string(),
            tally.peak_allowed.to_string(),
            limits(tally),
        ]);
    }
    let mut text = table(&rows, &NUMBER_COLUMNS);

    let inexact = tallies.iter().map(|tally| tally.inexact).sum();
    if inexact > 0 {
        let requests = pluralize(inexact, "request");
        text += &format!("{requests} passed without the cluster, as `when_unavailable` allows.\n");
    }

    let unanswered = tallies.iter().map(|tally| tally.unanswered).sum();
    if unanswered > 0 {
        let requests = pluralize(unanswered, "request");
        text += &format!("{requests} got no decision, and may have been charged.\n");
    }
    text
}

/// Formats the limits that are closest to exhaustion: `rate 50 of 50 · plan 312 of 100000`.
fn limits(tally: &Tally) -> String {
    let mut limits: Vec<_> = tally.limits.iter().collect();
    limits.sort_by(|one, other| other.used_fraction().total_cmp(&one.used_fraction()));

    let texts = limits.iter().filter_map(|limit| {
        let has_other_windows = limits.iter().filter(|other| other.name == limit.name).count() > 1;
        let name = match &limit.window {
            Some(window) if has_other_windows => format!("{}.{window}", limit.name),
            _ => limit.name.clone(),
        };
        Some(format!("{name} {} of {}", limit.used()?, limit.quota?))
    });
    texts.take(LIMITS_SHOWN_MAX).collect::<Vec<_>>().join(" · ")
}
