//! `tollkeeper cluster add`, `remove` and `replace`: Raft membership changes.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::admin::bodies::{
    self, ClusterStatus, GapRow, NodeRequest, Promotion, RemoveNodeRequest, RemoveNodeResponse,
};
use crate::policy::parse_time;

use super::argument_error::ArgumentError;
use super::http::discovery::{is_during_election, is_from_follower};
use super::http::{AdminClient, AdminError, AdminResult};
use super::{CommandResult, fail, succeed, warn};

/// The timeout for an unresponsive node. The membership change itself may take longer.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a step of adding a node is retried while leadership moves.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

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
    death: DeathArgs,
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
    death: DeathArgs,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
struct DeathArgs {
    /// Time at which the removed node's process died, such as 2026-11-30T14:00:00Z. The gap in the
    /// usage totals then ends about two seconds after this time, instead of at the removal. If
    /// unsure, give a later time
    #[arg(long, value_name = "TIME", value_parser = parse_time_of_death)]
    died_at: Option<String>,
}

fn parse_time_of_death(text: &str) -> Result<String, ArgumentError> {
    parse_time(text).map(|_| text.to_owned()).ok_or(ArgumentError::Time)
}

impl DeathArgs {
    fn request(&self, node: u64) -> RemoveNodeRequest {
        RemoveNodeRequest { node, died_at: self.died_at.clone(), dry_run: false }
    }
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
    pub(super) fn run(self) -> CommandResult {
        let Self { member: (node, peer), timeout, ask: client } = self;
        let (node, json) = add(&client, node, peer, timeout)?;
        let text = format!("node {node} has caught up and is now a voter");
        Ok(succeed(if client.json { &json } else { &text }))
    }
}

impl RemoveNodeArgs {
    pub(super) fn run(self) -> ExitCode {
        let Self { node, death, ask: client } = self;
        client.show(remove(&client, &death.request(node)), |RemoveNodeResponse { gap, .. }| {
            format!(
                "removed node {node}; stop it, and never reuse its id. If the node is \
                 partitioned, usage totals assume that it has stopped{}",
                gap_line(gap.as_ref())
            )
        })
    }
}

impl ReplaceNodeArgs {
    pub(super) fn run(self) -> CommandResult {
        let old = self.old;
        let new = self.new.node;
        let gap = self.replace()?;
        if self.ask.json {
            let mut report = json!(RemoveNodeResponse { removed: old, gap });
            report["added"] = new.into();
            return Ok(succeed(&report.to_string()));
        }
        let gap = gap_line(gap.as_ref());
        Ok(succeed(&format!("node {new} has replaced node {old} and is now a voter{gap}")))
    }

    /// Adds the new node before removing the old one, so that a mistake about the new node leaves
    /// the voters unchanged. Skips completed steps, so it is safe to repeat. Returns the gap that
    /// the removal has left.
    fn replace(&self) -> Result<Option<GapRow>, ExitCode> {
        let Self { old, new: ReplacementNode { node: new, peer }, timeout, death, ask: client } =
            self;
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
            return if is_voter { Ok(None) } else { Err(fail(&reason)) };
        };

        if !is_voter {
            self.announce_gap()?;
            add(client, *new, peer.as_ref().unwrap_or(&leaving.peer).clone(), *timeout)?;
        }
        let removed = remove(client, &death.request(*old));
        removed.map(|(response, _)| response.gap).map_err(|error| error.print(client))
    }

    /// Says which gap the removal will leave, and fails if the time of death is refused, before
    /// anything has changed.
    fn announce_gap(&self) -> Result<(), ExitCode> {
        let request = RemoveNodeRequest { dry_run: true, ..self.death.request(self.old) };
        let old = self.old;
        match (remove(&self.ask, &request), &request.died_at) {
            (Ok((RemoveNodeResponse { gap: Some(GapRow { from, to, .. }), .. }, _)), Some(_)) => {
                warn(&format!(
                    "removing node {old} will leave a gap in the usage totals from {from} to {to}, \
                     which may be merged with a nearby gap"
                ));
            }
            (Ok((RemoveNodeResponse { gap: Some(GapRow { from, .. }), .. }, _)), None) => {
                warn(&format!(
                    "removing node {old} will leave a gap in the usage totals from {from} until \
                     the removal; --died-at would end the gap when the node's process died"
                ));
            }
            (Err(error), Some(_)) => return Err(error.print(&self.ask)),
            // The only voter can be removed once the new node is a voter. The next steps report any
            // other error.
            (Ok(_) | Err(_), _) => {}
        }
        Ok(())
    }
}

fn remove(client: &AdminClient, request: &RemoveNodeRequest) -> AdminResult<RemoveNodeResponse> {
    client.post_with_timeout("/v1/cluster/remove", request, IDLE_TIMEOUT)
}

/// Describes a removal's gap on a new line. Returns an empty string if there is no gap.
fn gap_line(gap: Option<&GapRow>) -> String {
    gap.map_or_else(String::new, |GapRow { from, to, cause, .. }| {
        format!(
            "\nthe usage totals of all customers list a gap ({cause}) from {from} to {to}, in \
             which they may be too low or too high"
        )
    })
}

/// Adds a learner, and waits up to `timeout` seconds for its promotion to voter. Returns its Raft
/// node id and the last response's JSON, or prints the error.
fn add(
    client: &AdminClient,
    node: u64,
    peer: String,
    timeout: u64,
) -> Result<(u64, String), ExitCode> {
    let request = bodies::AddNodeRequest { node, peer };
    let added = post_to_leader::<Value>(client, "/v1/cluster/add", &request);
    let node = added.map_err(|error| error.print(client))?.0["node"].as_u64().unwrap_or(node);

    let began = Instant::now();
    let bar = (!client.json && std::io::stderr().is_terminal()).then(|| spinner(node));
    let outcome = loop {
        let progress = match post_to_leader(client, "/v1/cluster/promote", &NodeRequest { node }) {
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

/// Posts an idempotent request, and repeats it during a leader transfer or an election.
fn post_to_leader<T: DeserializeOwned>(
    client: &AdminClient,
    path: &str,
    body: &impl Serialize,
) -> AdminResult<T> {
    let began = Instant::now();
    loop {
        match client.post_with_timeout(path, body, IDLE_TIMEOUT) {
            Err(error) if is_temporary(&error, client) && began.elapsed() < LEADER_TIMEOUT => {
                std::thread::sleep(POLL_INTERVAL);
            }
            answer => return answer,
        }
    }
}

/// Returns whether a node in `--admin` may soon accept the request that got `error`.
fn is_temporary(error: &AdminError, client: &AdminClient) -> bool {
    match error {
        // A new leader rejects a membership change until it has committed the previous one.
        AdminError::Refused(reason) if reason.contains("undergoing a configuration change") => true,
        // With only one address, a follower's refusal is final: it says where to run the command.
        AdminError::Refused(reason) => {
            is_during_election(reason) || (client.admin.has_several() && is_from_follower(reason))
        }
        AdminError::Unreachable(_) => false,
    }
}

fn spinner(node: u64) -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {prefix}: {msg} · {elapsed}") {
        bar.set_style(style);
    }
    bar.set_prefix(format!("node {node} is catching up (continues after ^C)"));
    bar
}
