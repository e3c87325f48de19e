//! The demo's figures as text.

use crate::cli::text::{count, dash, table};

use super::nodes::{DemoNode, NodeState};
use super::tally::{SPAN, Tally};

pub(super) fn nodes(nodes: &[DemoNode]) -> String {
    let mut rows =
        vec![["NODE", "STATE", "PID", "CONSOLE", "HTTP", "REDIS", "BINARY"].map(String::from)];
    for node in nodes {
        // All have one width, so that the columns stand still.
        let state = match node.state {
            NodeState::Leader => "leader  ",
            NodeState::Follower => "follower",
            NodeState::NotReady => "waiting ",
            NodeState::Down { .. } => "DOWN    ",
        };
        rows.push([
            node.id.to_string(),
            state.to_owned(),
            dash(node.pid()),
            format!("http://{}", node.addresses.admin),
            node.addresses.http.port().to_string(),
            node.addresses.redis.port().to_string(),
            node.addresses.binary.port().to_string(),
        ]);
    }
    table(&rows, &[])
}

pub(super) fn customers(tallies: &[Tally]) -> String {
    const NUMBER_COLUMNS: [usize; 3] = [1, 2, 3];

    let busiest = format!("MOST IN {} S", SPAN.as_secs());
    let mut rows =
        vec![["CUSTOMER", "ALLOWED", "DENIED", &busiest, "THE CLUSTER'S COUNT"].map(String::from)];
    for tally in tallies {
        rows.push([
            tally.customer.to_owned(),
            tally.allowed.to_string(),
            tally.denied.to_string(),
            tally.busiest.to_string(),
            limits(tally),
        ]);
    }
    let mut text = table(&rows, &NUMBER_COLUMNS);

    let inexact = tallies.iter().map(|tally| tally.inexact).sum();
    if inexact > 0 {
        let requests = count(inexact, "request");
        text += &format!("{requests} passed without the cluster, as `when_unavailable` allows.\n");
    }

    let unanswered = tallies.iter().map(|tally| tally.unanswered).sum();
    if unanswered > 0 {
        let requests = count(unanswered, "request");
        text += &format!("{requests} got no decision, and may have been charged.\n");
    }
    text
}

/// For example `plan 312 of 100000 · rate 50 of 50`.
fn limits(tally: &Tally) -> String {
    let limits = tally.limits.iter().map(|limit| match limit.used().zip(limit.quota) {
        Some((used, quota)) => format!("{} {used} of {quota}", limit.name),
        None => format!("{} is unlimited", limit.name),
    });
    limits.collect::<Vec<_>>().join(" · ")
}
