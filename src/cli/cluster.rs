//! `tollkeeper cluster`: creates a cluster, shows its nodes, adds and removes nodes, and changes
//! the leader.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Map, Value, json};

use crate::node;
use crate::policy::format_time;

use super::backup::report;
use super::http::{AdminClient, AdminError, parse};
use super::text::table;
use super::{fail, succeed};

/// Longest wait for an answer. Some changes wait for a majority of nodes, or for a new node to
/// reply.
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
    Status(Ask),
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
    Snapshot(Ask),
    /// Compare the cluster's time with the clocks of its machines, and repair it
    ///
    /// While the cluster runs, its windows follow the machines' clocks only gradually, because a
    /// jump would grant quotas twice. After all nodes were down, its time jumps ahead by the
    /// downtime that these clocks report, even if they are wrong. If its time is wrong, first make
    /// sure that the clocks are right. Then run this command with --repair against the leader.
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
struct Ask {
    #[command(flatten)]
    node: AdminClient,
}

#[derive(Args)]
struct Init {
    /// A node's number, and the address at which the other nodes reach it; repeat it for each node
    #[arg(long = "member", value_name = "N=HOST:PORT", required = true, value_parser = member)]
    members: Vec<(u64, String)>,
    #[command(flatten)]
    ask: Ask,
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
    ask: Ask,
}

#[derive(Args)]
struct RemoveNodeArgs {
    /// The node's number
    #[arg(value_name = "N")]
    node: u64,
    #[command(flatten)]
    ask: Ask,
}

#[derive(Args)]
struct Transfer {
    /// Number of the new leader [default: any node that has caught up]
    #[arg(value_name = "N")]
    node: Option<u64>,
    #[command(flatten)]
    ask: Ask,
}

#[derive(Args)]
struct Clock {
    /// Set the cluster's time to that of most machines. Windows that then lie in the future become the
    /// current ones, and customers keep their usage
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    ask: Ask,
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
    ask: Ask,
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
                let members: Map<String, Value> = members
                    .into_iter()
                    .map(|(node, peer)| (node.to_string(), Value::String(peer)))
                    .collect();
                let answer = ask.post_for("/v1/cluster/init", &json!({ "members": members }));
                if answer.is_ok() {
                    ask.await_leader();
                }
                ask.print(answer, |answer| {
                    let text = |field: &str| answer[field].as_str().unwrap_or_default().to_owned();
                    format!("created cluster {}, id {}", text("cluster"), text("id"))
                })
            }
            ClusterAction::Status(ask) => {
                ask.print(ask.node.get("/v1/cluster"), |it| as_text(it, ask.node.admin))
            }
            ClusterAction::Clock(Clock { repair: false, ask }) => {
                ask.print(ask.node.get("/v1/cluster"), clock_text)
            }
            ClusterAction::Clock(Clock { ask, .. }) => {
                ask.post("/v1/cluster/clock", &json!({}), clock_text)
            }
            ClusterAction::Emergency(Emergency { api, answer, span, ask }) => {
                let body = json!({ "api": api, "answer": answer, "for": span });
                ask.post("/v1/cluster/emergency", &body, |set| {
                    let answer = set["answer"].as_str().unwrap_or_default();
                    format!("emergency answer of {api} at this node: {answer}")
                })
            }
            ClusterAction::Add(add) => add.run(),
            ClusterAction::Remove(RemoveNodeArgs { node, ask }) => {
                ask.post("/v1/cluster/remove", &json!({ "node": node }), |_| {
                    format!("removed node {node}; stop it, and never reuse its number")
                })
            }
            ClusterAction::Transfer(Transfer { node, ask }) => {
                ask.post("/v1/cluster/transfer", &json!({ "node": node }), |answer| {
                    format!("the leader is node {}", answer["leader"])
                })
            }
            ClusterAction::Recover(recover) => recover.run(),
            ClusterAction::Snapshot(ask) => {
                ask.post("/v1/cluster/snapshot", &json!({}), |answer| {
                    let (before, after) =
                        (size(&answer["log_bytes_before"]), size(&answer["log_bytes"]));
                    format!("took a snapshot; the log had {before}, and now has {after}")
                })
            }
        }
    }
}

impl AddNodeArgs {
    fn run(self) -> ExitCode {
        let Self { member: (node, peer), timeout, ask } = self;
        let body = json!({ "node": node, "peer": peer });
        if let Err(error) = ask.post_for("/v1/cluster/add", &body) {
            return error.print(&ask.node);
        }
        let began = Instant::now();
        let bar = (!ask.node.json && std::io::stderr().is_terminal()).then(|| spinner(node));
        let outcome = loop {
            let answer = match ask.post_for("/v1/cluster/promote", &json!({ "node": node })) {
                Ok(answer) => answer,
                Err(error) => {
                    let _ = error.print(&ask.node);
                    break Err("no answer".to_owned());
                }
            };
            let value: Value = serde_json::from_str(&answer).unwrap_or_default();
            if value["role"] == "voter" {
                break Ok(answer);
            }
            let (lag, lag_max) = (value["lag"].as_u64(), value["lag_max"].as_u64());
            let far = match (lag, lag_max) {
                (Some(lag), Some(max)) => {
                    format!("{lag} entries behind; at most {max} are allowed")
                }
                _ => "it does not answer".to_owned(),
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
            Ok(answer) if ask.node.json => succeed(&answer),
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

impl Ask {
    fn post_for(&self, path: &str, body: &Value) -> Result<String, AdminError> {
        self.node.post_within(path, body, TIME_MAX)
    }

    /// Waits until the node knows a leader. Until then, it would refuse the operator's next command.
    fn await_leader(&self) {
        let began = Instant::now();
        let has_leader = || {
            let answer = self.node.get("/v1/cluster");
            answer.is_ok_and(|answer| parse(&answer)["leader"].is_u64())
        };
        while began.elapsed() < BEGIN_TIME_MAX && !has_leader() {
            std::thread::sleep(ASK_EVERY);
        }
    }

    fn post(&self, path: &str, body: &Value, text: impl FnOnce(&Value) -> String) -> ExitCode {
        self.print(self.post_for(path, body), text)
    }

    fn print(
        &self,
        answer: Result<String, AdminError>,
        text: impl FnOnce(&Value) -> String,
    ) -> ExitCode {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => return error.print(&self.node),
        };
        if self.node.json {
            return succeed(&answer);
        }
        match serde_json::from_str(&answer) {
            Ok(value) => succeed(&text(&value)),
            Err(_) => fail("the node's answer is not JSON"),
        }
    }
}

fn size(bytes: &Value) -> String {
    bytes.as_u64().map_or("-".to_owned(), |bytes| format!("{} MiB", bytes >> 20))
}

/// The cluster's time, and how it compares with the clocks of its machines.
fn clock_text(status: &Value) -> String {
    let time = |field: &str| status[field].as_str().unwrap_or("-");
    let verdict = match (status["alarms"]["clock"].as_str(), status["clock_lead_seconds"].as_f64())
    {
        (Some(alarm), _) => alarm.to_owned(),
        (None, Some(lead)) => {
            format!("the cluster is within {:.3} s of the clocks of most machines", lead.abs())
        }
        (None, None) => "too few nodes answer to compare it with their clocks".to_owned(),
    };
    format!("wall time  {}\ncalendar   {}\n{verdict}", time("wall_time"), time("calendar_time"))
}

/// The cluster as a table, with one line for each node.
fn as_text(value: &Value, admin: SocketAddr) -> String {
    if value["state"] == "waiting" {
        return format!("node {} at {admin} waits to join a cluster", value["node"]);
    }
    let mut out = format!(
        "node {} is {} · leader {} · term {} · applied {} · policy {}\n",
        value["node"],
        value["state"].as_str().unwrap_or_default(),
        value["leader"],
        value["term"],
        value["applied"],
        value["policy"].as_str().unwrap_or_default(),
    );
    let head = ["node", "role", "peer", "applied", "lag", "clock ms", "state hash"];
    let mut rows = vec![head.map(str::to_owned)];
    for node in value["nodes"].as_array().into_iter().flatten() {
        let text = |field: &str| match &node[field] {
            Value::Null => "-".to_owned(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let hash = match &node["state_hash"] {
            Value::String(hash) => format!("{hash} at {}", node["state_hash_at"]),
            _ => "-".to_owned(),
        };
        let clock =
            node["clock_offset_ms"].as_f64().map_or("-".to_owned(), |ms| format!("{ms:.1}"));
        let hash = hash + if node["reachable"] == false { "  unreachable" } else { "" };
        rows.push([
            text("node"),
            text("role"),
            text("peer"),
            text("applied"),
            text("lag"),
            clock,
            hash,
        ]);
    }
    out.push_str(&table(&rows, &[3, 4, 5]));
    let [log, budget, free] =
        ["log_bytes", "log_bytes_max", "disk_free_bytes"].map(|it| size(&value[it]));
    out.push_str(&format!("log {log} · budget {budget} · free on disk {free}\n"));
    if let Some(problem) = value["problem"].as_str() {
        out.push_str(&format!("node {} cannot decide requests: {problem}\n", value["node"]));
    }
    for (name, text) in value["alarms"].as_object().into_iter().flatten() {
        out.push_str(&format!("alarm {name}: {}\n", text.as_str().unwrap_or_default()));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_the_columns_aligned() {
        let nodes = ["a:7441", "tollkeeper-1.tollkeeper.default.svc.cluster.local:7441"]
            .map(|peer| json!({ "peer": peer, "applied": 1_234_567 }));
        let text = as_text(&json!({ "nodes": nodes }), ([127, 0, 0, 1], 7442).into());
        let lines: Vec<&str> = text.lines().collect();
        let column = lines[1].find("applied").unwrap();
        assert!(lines[2..4].iter().all(|line| line.find("1234567") == Some(column)), "{text}");
    }
}
