//! `tollkeeper cluster add`, `remove` and `replace`: Raft membership changes.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::admin::bodies::{self, ClusterStatus, NodeRequest, Promotion, RemoveResponse};

use super::http::AdminClient;
use super::{fail, succeed};

/// The timeout for an unresponsive node. The membership change itself may take longer.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
#[error("`{0}` is not a valid node; expected N=HOST:PORT, such as 1=10.0.0.1:7441")]
pub(super) struct MemberError(String);

#[derive(Args)]
pub(super) struct AddNodeArgs {
    /// Node id and peer address of the new node
    #[arg(value_name = "N=HOST:PORT", value_parser = parse_member)]
    member: (u64, String),
    /// Seconds to wait for the node to catch up
    #[arg(long, value_name = "S", default_value_t = 600)]
    timeout: u64,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
pub(super) struct RemoveNodeArgs {
    /// Id of the node to remove
    #[arg(value_name = "N")]
    node: u64,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
pub(super) struct ReplaceNodeArgs {
    /// Id of the node to replace
    #[arg(value_name = "OLD")]
    old: u64,
    /// Id of the new node, and its peer address if it differs from the old node's
    #[arg(value_name = "NEW[=HOST:PORT]", value_parser = parse_replacement)]
    new: ReplacementNode,
    /// Seconds to wait for the new node to catch up
    #[arg(long, value_name = "S", default_value_t = 600)]
    timeout: u64,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Clone)]
struct ReplacementNode {
    node: u64,
    peer: Option<String>,
}

/// Parses `N=HOST:PORT` into a node id and a peer address.
pub(super) fn parse_member(text: &str) -> Result<(u64, String), MemberError> {
    let invalid = || MemberError(text.to_owned());
    let (node, peer) = text.split_once('=').ok_or_else(invalid)?;
    let node = node.parse().map_err(|_| invalid())?;
    if peer.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
        return Err(invalid());
    }
    Ok((node, peer.to_owned()))
}

fn parse_replacement(
    text: &str,
) -> Result<ReplacementNode, Box<dyn std::error::Error + Send + Sync>> {
    Ok(match text.parse() {
        Ok(node) => ReplacementNode { node, peer: None },
        Err(_) => {
            parse_member(text).map(|(node, peer)| ReplacementNode { node, peer: Some(peer) })?
        }
    })
}

impl AddNodeArgs {
    pub(super) fn run(self) -> ExitCode {
        let Self { member: (node, peer), timeout, ask: client } = self;
        match add(&client, node, peer, timeout) {
            Ok((_, answer)) if client.json => succeed(&answer),
            Ok((node, _)) => succeed(&format!("node {node} has caught up and is now a voter")),
            Err(code) => code,
        }
    }
}

impl RemoveNodeArgs {
    pub(super) fn run(self) -> ExitCode {
        let Self { node, ask: client } = self;
        let answer =
            client.post_with_timeout("/v1/cluster/remove", &NodeRequest { node }, IDLE_TIMEOUT);
        client.show(answer, |_: RemoveResponse<u64>| {
            format!(
                "removed node {node}; stop it, and never reuse its id. If the node is \
                 partitioned, usage totals assume that it has stopped"
            )
        })
    }
}

impl ReplaceNodeArgs {
    pub(super) fn run(self) -> ExitCode {
        let old = self.old;
        let new = self.new.node;
        match self.replace() {
            Ok(()) if self.ask.json => {
                succeed(&json!({ "removed": old, "added": new }).to_string())
            }
            Ok(()) => succeed(&format!("node {new} has replaced node {old} and is now a voter")),
            Err(code) => code,
        }
    }

    /// Adds the new node before removing the old one, so that a mistake about the new node leaves
    /// the voters unchanged. Skips completed steps, so it is safe to repeat.
    fn replace(&self) -> Result<(), ExitCode> {
        let Self { old, new: ReplacementNode { node: new, peer }, timeout, ask: client } = self;
        if old == new {
            return Err(fail(&format!(
                "node {old} has lost its Raft voting state, so its id cannot be reused: start the \
                 new node with another --node-id"
            )));
        }

        let status =
            client.get::<ClusterStatus>("/v1/cluster").map_err(|error| error.print(client))?.0;
        let find = |node: &u64| status.nodes.iter().find(|member| member.node == *node);
        let is_voter = find(new).is_some_and(|member| member.role == "voter");
        let Some(leaving) = find(old) else {
            let reason =
                format!("node {old} is not a member; `tollkeeper cluster add` adds a node");
            return if is_voter { Ok(()) } else { Err(fail(&reason)) };
        };

        if !is_voter {
            add(client, *new, peer.as_ref().unwrap_or(&leaving.peer).clone(), *timeout)?;
        }
        let removed = client.post_with_timeout::<Value>(
            "/v1/cluster/remove",
            &NodeRequest { node: *old },
            IDLE_TIMEOUT,
        );
        removed.map(drop).map_err(|error| error.print(client))
    }
}

/// Adds a learner, and waits up to `timeout` seconds for its promotion to voter. Returns its Raft
/// node id and the last response's JSON, or prints the error.
fn add(
    client: &AdminClient,
    node: u64,
    peer: String,
    timeout: u64,
) -> Result<(u64, String), ExitCode> {
    let added = client.post_with_timeout::<Value>(
        "/v1/cluster/add",
        &bodies::AddNodeRequest { node, peer },
        IDLE_TIMEOUT,
    );
    let node = added.map_err(|error| error.print(client))?.0["node"].as_u64().unwrap_or(node);

    let began = Instant::now();
    let bar = (!client.json && std::io::stderr().is_terminal()).then(|| spinner(node));
    let outcome = loop {
        let progress = match client.post_with_timeout(
            "/v1/cluster/promote",
            &NodeRequest { node },
            IDLE_TIMEOUT,
        ) {
            Ok((Promotion::Votes, json)) => break Ok((node, json)),
            Ok((Promotion::Learns { lag: Some(lag), lag_max }, _)) => {
                format!("{lag} entries behind; at most {lag_max} are allowed")
            }
            Ok(_) => "the node is not responding".to_owned(),
            Err(error) => {
                let _ = error.print(client);
                break Err("no response".to_owned());
            }
        };

        if let Some(bar) = &bar {
            bar.set_message(progress.clone());
            bar.tick();
        }
        if began.elapsed() >= Duration::from_secs(timeout) {
            break Err(progress);
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    outcome.map_err(|progress| {
        fail(&format!(
            "node {node} is still a non-voting learner ({progress}) and continues to catch up; \
             rerun this command to promote it to voter, or run `tollkeeper cluster remove {node}` \
             to undo this"
        ))
    })
}

fn spinner(node: u64) -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {prefix}: {msg} · {elapsed}") {
        bar.set_style(style);
    }
    bar.set_prefix(format!("node {node} is catching up (continues after ^C)"));
    bar
}
