//! `tollkeeper cluster`: creates a cluster, shows its nodes, adds and removes nodes, and changes
//! the leader.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::frontends::http::admin::bodies::{
    self, ClusterStatus, Compacted, EmergencySet, NewCluster, Node, Promotion, Removed,
    SetEmergency, Transferred,
};
use crate::node;
use crate::policy::format_time;

use super::backup::report;
use super::http::AdminClient;
use super::text::{dash, dash_if_empty, table};
use super::{fail, succeed};

/// Longest wait for a node that shows no sign of life. A change itself may take longer.
const TIME_MAX: Duration = Duration::from_secs(30);

/// How often `add` asks how far the new node is behind.
const ASK_EVERY: Duration = Duration::from_millis(250);

/// Longest wait for the first leader of a new cluster.
const BEGIN_TIME_MAX: Duration = Duration::from_secs(30);

/// Creates a cluster, shows it, adds and removes nodes.
#[derive(Args)]
pub(super) struct ClusterCommand {
    #[command(subcommand)]
    action: ClusterAction,
}

#[derive(Subcommand)]
enum ClusterAction {
    /// Create a cluster from nodes that wait to join
    ///
    /// First start each node with `serve --cluster NAME --node-id N --data DIR` and an empty DIR.
    /// Then run this command once, against any of them. If it fails, run it again at the same node. The
    /// cluster starts with the policy of its first leader, which is usually that node.
    #[command(after_help = "Examples:
  tollkeeper cluster init --admin 127.0.0.1:7442 \\
      --member 1=127.0.0.1:7441 --member 2=127.0.0.1:7541 --member 3=127.0.0.1:7641")]
    Init(Init),
    /// Show each node's role, progress and clock
    Status(AdminClient),
    /// Add a node: it copies the log first, and votes once it has caught up
    ///
    /// Run this command against the leader. The new node gets no vote while it is more than 64 log
    /// entries behind, so the cluster never waits for it. If --timeout passes, or you stop this
    /// command, the node remains a learner: it continues to copy the log, without a vote. Then run
    /// the same command again to finish, or `cluster remove` to undo it. Exits 0 once the node
    /// votes, and 2 on an error or after --timeout.
    #[command(after_help = "Examples:
  tollkeeper cluster add 4=127.0.0.1:7741
  tollkeeper cluster add 4=10.0.0.4:7441 --timeout 3600 --json")]
    Add(AddNodeArgs),
    /// Remove a node; run it against the leader. Never reuse the node's number
    Remove(RemoveNodeArgs),
    /// Make another node the leader; run it against the current one
    Transfer(Transfer),
    /// Have the node take a snapshot, and delete the log entries that it covers
    Snapshot(AdminClient),
    /// Compare the cluster's time with the clocks of its machines, and repair it
    ///
    /// While the cluster runs, its windows follow the machines' clocks only gradually, because a
    /// jump would grant quotas twice. After all nodes were down, its time jumps ahead by the
    /// downtime that these clocks report, even if they are wrong. If its time is wrong, first make
    /// sure that the clocks are right. Then run this command with --repair against the leader.
    /// --repair also works for a node without a cluster.
    Clock(Clock),
    /// Allow or deny an API's requests while this node cannot reach a majority
    ///
    /// This replaces `when_unavailable` for a while, and works without a majority. Run it against each
    /// node that clients ask. A restart ends it.
    #[command(after_help = "Examples:
  tollkeeper cluster emergency shop allow --for 30min
  tollkeeper cluster emergency shop off")]
    Emergency(Emergency),
    /// Make a new cluster of the only node that is left
    ///
    /// For a cluster that has lost most of its nodes for good. Run this command on the machine of a
    /// stopped node that is left. The new cluster has everything that this node had, and lacks what
    /// the others have acknowledged without it. Unless --lost names all other nodes, this command
    /// changes nothing and exits 2. It then says how much the node has, and which nodes must be
    /// stopped for good.
    ///
    /// Then start the node as before: it decides alone. Add new nodes with `cluster add`. The new
    /// cluster has another id. So nodes of the old one are refused, and clients notice. The old files
    /// move to DIR/before-recovery. Delete them once all is well. Exits 0, or 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper cluster recover --data /var/lib/tollkeeper
  tollkeeper cluster recover --data /var/lib/tollkeeper --lost 2,3")]
    Recover(Recover),
}

#[derive(Args)]
struct Init {
    /// A node's number, and the address at which the other nodes reach it; repeat it for each node
    #[arg(long = "member", value_name = "N=HOST:PORT", required = true, value_parser = member)]
    members: Vec<(u64, String)>,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
struct AddNodeArgs {
    /// The node's number, and the address at which the other nodes reach it
    #[arg(value_name = "N=HOST:PORT", value_parser = member)]
    member: (u64, String),
    /// Seconds to wait until the node has caught up
    #[arg(long, value_name = "S", default_value_t = 600)]
    timeout: u64,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
struct RemoveNodeArgs {
    /// The node's number
    #[arg(value_name = "N")]
    node: u64,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
struct Transfer {
    /// Number of the new leader [default: any node that has caught up]
    #[arg(value_name = "N")]
    node: Option<u64>,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
struct Clock {
    /// Set the cluster's time to that of most machines. Windows that then lie in the future become the
    /// current ones, and customers keep their usage
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
struct Emergency {
    /// Name of the API
    api: String,
    /// What its requests get; `off` goes back to the policy
    #[arg(value_parser = ["allow", "deny", "off"])]
    answer: String,
    /// How long it lasts, at most a day: 90s, 30min. Required for `allow` and `deny`
    #[arg(long = "for", value_name = "DURATION")]
    span: Option<String>,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
struct Recover {
    /// The node's data directory
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    data: PathBuf,
    /// Numbers of all other nodes, to confirm that they are stopped for good
    #[arg(long, value_name = "N,N", value_delimiter = ',')]
    lost: Vec<u64>,
    /// Leave out this log entry and all later ones. Use it if an entry makes every node fail
    #[arg(long, value_name = "ENTRY")]
    before: Option<u64>,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

impl Recover {
    fn run(self) -> ExitCode {
        match node::recover(&self.data, &self.lost, self.before) {
            Ok(new) if self.json => succeed(&report(&new).to_string()),
            Ok(new) => succeed(&format!(
                "created cluster {} with {} counters of {}; start the node as before, and add new \
                 nodes with `tollkeeper cluster add`",
                new.id,
                new.counters,
                format_time(new.state_at)
            )),
            Err(error) => fail(&error.to_string()),
        }
    }
}

/// Parses a node's number and address.
pub(super) fn member(text: &str) -> Result<(u64, String), String> {
    let wrong = || format!("`{text}` is not a node; write N=HOST:PORT, such as 1=10.0.0.1:7441");
    let (node, peer) = text.split_once('=').ok_or_else(wrong)?;
    let node = node.parse().map_err(|_| wrong())?;
    if peer.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
        return Err(wrong());
    }
    Ok((node, peer.to_owned()))
}

impl ClusterCommand {
    pub(super) fn run(self) -> ExitCode {
        match self.action {
            ClusterAction::Init(Init { members, ask }) => {
                let body = bodies::Init { members: members.into_iter().collect() };
                let answer = ask.post_within("/v1/cluster/init", &body, TIME_MAX);
                if answer.is_ok() {
                    await_leader(&ask);
                }
                ask.show(answer, |it: NewCluster| {
                    format!("created cluster {}, id {}", it.cluster, it.id)
                })
            }
            ClusterAction::Status(ask) => {
                ask.show(ask.get("/v1/cluster"), |status| as_text(&status, ask.admin))
            }
            ClusterAction::Clock(Clock { repair: false, ask }) => {
                ask.show(ask.get("/v1/cluster"), clock_text)
            }
            ClusterAction::Clock(Clock { ask, .. }) => {
                ask.show(ask.post_within("/v1/cluster/clock", &json!({}), TIME_MAX), clock_text)
            }
            ClusterAction::Emergency(Emergency { api, answer, span, ask }) => {
                let body = SetEmergency { api, answer, span };
                let set = ask.post_within("/v1/cluster/emergency", &body, TIME_MAX);
                ask.show(set, |EmergencySet { api, answer }| {
                    format!("emergency answer of {api} at this node: {answer}")
                })
            }
            ClusterAction::Add(add) => add.run(),
            ClusterAction::Remove(RemoveNodeArgs { node, ask }) => {
                let answer = ask.post_within("/v1/cluster/remove", &Node { node }, TIME_MAX);
                ask.show(answer, |_: Removed<u64>| {
                    format!("removed node {node}; stop it, and never reuse its number")
                })
            }
            ClusterAction::Transfer(Transfer { node, ask }) => {
                let body = bodies::Transfer { node };
                let answer = ask.post_within("/v1/cluster/transfer", &body, TIME_MAX);
                ask.show(answer, |Transferred { leader }| format!("the leader is node {leader}"))
            }
            ClusterAction::Recover(recover) => recover.run(),
            ClusterAction::Snapshot(ask) => {
                let answer = ask.post_within("/v1/cluster/snapshot", &json!({}), TIME_MAX);
                ask.show(answer, |it: Compacted| {
                    let (before, after) = (size(it.log_bytes_before), size(it.log_bytes));
                    format!("took a snapshot; the log had {before}, and now has {after}")
                })
            }
        }
    }
}

impl AddNodeArgs {
    fn run(self) -> ExitCode {
        let Self { member: (node, peer), timeout, ask } = self;
        let body = bodies::Add { node, peer };
        if let Err(error) = ask.post_within::<Value>("/v1/cluster/add", &body, TIME_MAX) {
            return error.print(&ask);
        }
        let began = Instant::now();
        let bar = (!ask.json && std::io::stderr().is_terminal()).then(|| spinner(node));
        let outcome = loop {
            let far = match ask.post_within("/v1/cluster/promote", &Node { node }, TIME_MAX) {
                Ok((Promotion::Votes, json)) => break Ok(json),
                Ok((Promotion::Learns { lag: Some(lag), lag_max }, _)) => {
                    format!("{lag} entries behind; at most {lag_max} are allowed")
                }
                Ok(_) => "it does not answer".to_owned(),
                Err(error) => {
                    let _ = error.print(&ask);
                    break Err("no answer".to_owned());
                }
            };
            if let Some(bar) = &bar {
                bar.set_message(far.clone());
                bar.tick();
            }
            if began.elapsed() >= Duration::from_secs(timeout) {
                break Err(far);
            }
            std::thread::sleep(ASK_EVERY);
        };
        if let Some(bar) = bar {
            bar.finish_and_clear();
        }
        match outcome {
            Ok(answer) if ask.json => succeed(&answer),
            Ok(_) => succeed(&format!("node {node} has caught up and votes")),
            Err(far) => fail(&format!(
                "node {node} is still a learner without a vote ({far}). It continues to catch up. \
                 Run the same command again to give it a vote, or `tollkeeper cluster remove \
                 {node}` to undo this"
            )),
        }
    }
}

/// Starts a spinner that shows how far a node is behind.
fn spinner(node: u64) -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {prefix}: {msg} · {elapsed}") {
        bar.set_style(style);
    }
    bar.set_prefix(format!("node {node} is catching up (continues after ^C)"));
    bar
}

/// Waits until the node knows a leader. Until then, it would refuse the operator's next command.
fn await_leader(ask: &AdminClient) {
    let began = Instant::now();
    let has_leader = |(status, _): (ClusterStatus, _)| status.leader.is_some();
    while began.elapsed() < BEGIN_TIME_MAX && !ask.get("/v1/cluster").is_ok_and(has_leader) {
        std::thread::sleep(ASK_EVERY);
    }
}

fn size(bytes: Option<u64>) -> String {
    dash(bytes.map(|bytes| format!("{} MiB", bytes >> 20)))
}

/// The cluster's time, and how it compares with the clocks of its machines.
fn clock_text(status: ClusterStatus) -> String {
    let verdict = match (status.alarms.get("clock"), status.clock_lead_seconds) {
        (Some(alarm), _) => alarm.to_owned(),
        (None, _) if status.state == "alone" => "the node follows the system's clock".to_owned(),
        (None, Some(lead)) => {
            format!("the cluster is within {:.3} s of the clocks of most machines", lead.abs())
        }
        (None, None) => "too few nodes answer to compare it with their clocks".to_owned(),
    };
    let [wall, calendar] =
        [status.wall_time, status.calendar_time].map(|time| dash_if_empty(&time));
    format!("wall time  {wall}\ncalendar   {calendar}\n{verdict}")
}

/// The nodes that hold shares, and the number of write-offs.
pub(super) fn holders_text(holders: &[u64], write_offs: u64) -> String {
    let nodes: Vec<String> = holders.iter().map(u64::to_string).collect();
    let nodes = if nodes.is_empty() { "none".to_owned() } else { nodes.join(", ") };
    format!("holders {nodes} · write-offs {write_offs}")
}

/// The cluster as a table, with one line for each node.
fn as_text(status: &ClusterStatus, admin: SocketAddr) -> String {
    let ClusterStatus { node, state, term, applied, policy, .. } = status;
    if state == "waiting" {
        return format!("node {node} at {admin} waits to join a cluster");
    }
    let leader = json!(status.leader);
    let mut out = format!(
        "node {node} is {state} · leader {leader} · term {term} · applied {applied} · policy {policy}\n"
    );
    let head = ["node", "role", "peer", "applied", "lag", "clock ms", "shares", "state hash"];
    let mut rows = vec![head.map(str::to_owned)];
    for of in status.nodes.iter().cloned() {
        let hash = of.state_hash.zip(of.state_hash_at).map(|(hash, at)| format!("{hash} at {at}"));
        let hash = dash(hash) + if of.reachable { "" } else { "  unreachable" };
        let clock = dash(of.clock_offset_ms.map(|ms| format!("{ms:.1}")));
        let (applied, lag) = (dash(of.applied), dash(of.lag));
        let shares = if of.holds_shares { "yes" } else { "no" }.to_owned();
        rows.push([of.node.to_string(), of.role, of.peer, applied, lag, clock, shares, hash]);
    }
    if status.holders.is_empty() && status.write_offs == 0 {
        let without_shares = |[a, b, c, d, e, f, _, hash]: [String; 8]| [a, b, c, d, e, f, hash];
        out.push_str(&table(&rows.into_iter().map(without_shares).collect::<Vec<_>>(), &[3, 4, 5]));
    } else {
        out.push_str(&table(&rows, &[3, 4, 5]));
        out.push_str(&format!("{}\n", holders_text(&status.holders, status.write_offs)));
    }
    let [log, budget, free] =
        [Some(status.log_bytes), status.log_bytes_max, status.disk_free_bytes].map(size);
    out.push_str(&format!("log {log} · budget {budget} · free on disk {free}\n"));
    if let Some(problem) = &status.problem {
        out.push_str(&format!("node {node} cannot decide requests: {problem}\n"));
    }
    out.extend(status.alarms.iter().map(|(name, text)| format!("alarm {name}: {text}\n")));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_the_columns_aligned() {
        let nodes = ["a:7441", "tollkeeper-1.tollkeeper.default.svc.cluster.local:7441"]
            .map(|peer| json!({ "peer": peer, "applied": 1_234_567 }));
        let status = serde_json::from_value(json!({ "nodes": nodes })).unwrap();
        let text = as_text(&status, ([127, 0, 0, 1], 7442).into());
        let lines: Vec<&str> = text.lines().collect();
        let column = lines[1].find("applied").unwrap();
        assert!(lines[2..4].iter().all(|line| line.find("1234567") == Some(column)), "{text}");
    }

    #[test]
    fn shares_are_shown_only_with_holders_or_write_offs() {
        let text = |holders: &[u64], write_offs: u64| {
            let nodes = [1, 2, 3]
                .map(|node| json!({ "node": node, "holds_shares": holders.contains(&node) }));
            let status = json!({ "nodes": nodes, "holders": holders, "write_offs": write_offs });
            as_text(&serde_json::from_value(status).unwrap(), ([127, 0, 0, 1], 7442).into())
        };
        let plain = text(&[], 0);
        assert!(!plain.contains("shares") && !plain.contains("holders"), "{plain}");
        assert!(text(&[], 2).contains("\nholders none · write-offs 2\n"));
        let held = text(&[1, 3], 1);
        let lines: Vec<&str> = held.lines().collect();
        let column = lines[1].find("shares").unwrap();
        let shares: Vec<&str> = lines[2..5].iter().map(|line| &line[column..column + 3]).collect();
        assert_eq!(shares, ["yes", "no ", "yes"]);
        assert_eq!(lines[5], "holders 1, 3 · write-offs 1");
    }
}
