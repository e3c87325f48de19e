//! `tollkeeper cluster`: creates, inspects and repairs a cluster. The commands that change its
//! membership are in `members`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::json;

use crate::admin::bodies::{
    self, ClusterStatus, CompactResponse, ForgiveResponse, NewCluster, SetOutageOverride,
    SetOutageOverrideResponse, TransferResponse,
};
use crate::node;
use crate::policy::format_time;

use super::backup::report;
use super::http::AdminClient;
use super::members::{
    AddNodeArgs, IDLE_TIMEOUT, POLL_INTERVAL, RemoveNodeArgs, ReplaceNodeArgs, parse_member,
};
use super::text::{dash_if_empty, or_dash, pluralize, table};
use super::{fail, succeed, warn};

/// How long to wait for the first leader of a new cluster.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// Then run this command once, against any of them. If it fails, nothing has changed. The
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
    /// Put a new node in the place of one that has lost its data; run it against the leader
    ///
    /// First start the new node with an empty --data and a --node-id that was never used. It may have
    /// the old one's address. This command adds it, waits until it votes, and removes the old one. If it
    /// ends early, run it again. Exits 0 once that is done, and 2 on an error or after --timeout.
    #[command(after_help = "Examples:
  tollkeeper cluster replace 3 4
  tollkeeper cluster replace 3 4=10.0.0.4:7441")]
    Replace(ReplaceNodeArgs),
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
    Emergency(OutageOverrideArgs),
    /// Give all customers back what crashes of nodes have cost them on a limit
    ///
    /// When a node that answers from memory crashes, its share of each counter is written off: it counts
    /// as spent. This command ends the write-offs that a limit has so far, in all its windows. A customer
    /// whose requests were lost in those crashes can then exceed the limit by them. It also works for a
    /// node without a cluster, which has write-offs if it was restored from a cluster's backup.
    #[command(after_help = "Examples:
  tollkeeper cluster forgive shop.month")]
    Forgive(Forgive),
    /// Make a new cluster of the only node that is left
    ///
    /// For a cluster that has lost most of its nodes for good. Run this command on the machine of a
    /// stopped node that is left. The new cluster has everything that this node had, and lacks what
    /// the others have acknowledged without it. Unless --lost names all other nodes, this command
    /// changes nothing and exits 2. It then says how much the node has, and which nodes must be
    /// stopped for good. The only member of a cluster is recovered at once.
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
    #[arg(long = "member", value_name = "N=HOST:PORT", required = true, value_parser = parse_member)]
    members: Vec<(u64, String)>,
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
struct OutageOverrideArgs {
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
struct Forgive {
    /// The limit, with its API
    #[arg(value_name = "API.LIMIT")]
    limit: String,
    #[command(flatten)]
    ask: AdminClient,
}

impl Forgive {
    fn run(self) -> ExitCode {
        let body = bodies::ForgiveRequest { limit: self.limit };
        let answer = self.ask.post_with_timeout("/v1/cluster/forgive", &body, IDLE_TIMEOUT);
        self.ask.show(answer, |ForgiveResponse { limit, write_offs }| match write_offs {
            0 => format!("{limit} has no write-offs"),
            _ => format!("forgave {} of {limit}", pluralize(write_offs as u64, "write-off")),
        })
    }
}

#[derive(Args)]
struct Recover {
    /// The node's data directory
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    data: PathBuf,
    /// Numbers or seats of all other nodes, to confirm that they are stopped for good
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

impl Init {
    fn run(self) -> ExitCode {
        let Self { members, ask: client } = self;
        let mut body = bodies::InitRequest { members: Default::default() };
        for (node, peer) in members {
            if body.members.insert(node, peer.clone()).is_some_and(|first| first != peer) {
                return fail(&format!("--member gives node {node} two addresses"));
            }
        }

        let answer = client.post_with_timeout("/v1/cluster/init", &body, IDLE_TIMEOUT);
        if answer.is_ok() {
            await_leader(&client);
        }
        client.show(answer, |new: NewCluster| {
            format!("created cluster {}, id {}", new.cluster, new.id)
        })
    }
}

impl ClusterCommand {
    pub(super) fn run(self) -> ExitCode {
        match self.action {
            ClusterAction::Init(init) => init.run(),
            ClusterAction::Status(client) => {
                client.show(client.get("/v1/cluster"), |status| as_text(&status, &client.admin))
            }
            ClusterAction::Clock(Clock { repair: false, ask: client }) => {
                client.show(client.get("/v1/cluster"), clock_text)
            }
            ClusterAction::Clock(Clock { ask: client, .. }) => client.show(
                client.post_with_timeout("/v1/cluster/clock", &json!({}), IDLE_TIMEOUT),
                clock_text,
            ),
            ClusterAction::Emergency(OutageOverrideArgs { api, answer, span, ask: client }) => {
                let body = SetOutageOverride { api, answer, span };
                let set = client.post_with_timeout("/v1/cluster/emergency", &body, IDLE_TIMEOUT);
                client.show(set, |SetOutageOverrideResponse { api, answer }| {
                    format!("emergency answer of {api} at this node: {answer}")
                })
            }
            ClusterAction::Forgive(forgive) => forgive.run(),
            ClusterAction::Add(add) => add.run(),
            ClusterAction::Remove(remove) => remove.run(),
            ClusterAction::Replace(replace) => replace.run(),
            ClusterAction::Transfer(Transfer { node, ask: client }) => {
                let body = bodies::TransferRequest { node };
                let answer = client.post_with_timeout("/v1/cluster/transfer", &body, IDLE_TIMEOUT);
                client.show(answer, |TransferResponse { leader }| {
                    format!("the leader is node {leader}")
                })
            }
            ClusterAction::Recover(recover) => recover.run(),
            ClusterAction::Snapshot(client) => {
                let answer =
                    client.post_with_timeout("/v1/cluster/snapshot", &json!({}), IDLE_TIMEOUT);
                client.show(answer, |compact_response: CompactResponse| {
                    let before = format_size(compact_response.log_bytes_before);
                    let after = format_size(compact_response.log_bytes);
                    format!("took a snapshot; the log had {before}, and now has {after}")
                })
            }
        }
    }
}

/// Waits until the node knows a leader, because it would refuse the operator's next command before
/// then. A timeout is only a warning: the cluster exists, and must not be created again.
fn await_leader(client: &AdminClient) {
    let began = Instant::now();
    let mut alarms = BTreeMap::new();
    while began.elapsed() < BOOTSTRAP_TIMEOUT {
        match client.get("/v1/cluster") {
            Ok((ClusterStatus { leader: Some(_), .. }, _)) => return,
            Ok((status, _)) => alarms = status.alarms,
            // The admin port closes briefly while the node starts its log.
            Err(_) => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    warn(&format!(
        "the cluster exists, but has shown no leader within {} s, and serves nobody without one: \
         see `tollkeeper cluster status`",
        BOOTSTRAP_TIMEOUT.as_secs()
    ));
    for (name, text) in alarms {
        warn(&format!("alarm {name}: {text}"));
    }
}

fn format_size(bytes: Option<u64>) -> String {
    or_dash(bytes.map(|bytes| format!("{} MiB", bytes >> 20)))
}

fn clock_text(status: ClusterStatus) -> String {
    let verdict = match (status.alarms.get("clock"), status.clock_lead_seconds) {
        (Some(alarm), _) => alarm.to_owned(),
        (None, _) if status.state == "alone" => "the node follows the system's clock".to_owned(),
        (None, Some(offset)) => {
            format!("the cluster is within {:.3} s of the clocks of most machines", offset.abs())
        }
        (None, None) => "too few nodes answer to compare it with their clocks".to_owned(),
    };
    let [wall, calendar] =
        [status.wall_time, status.calendar_time].map(|time| dash_if_empty(&time));
    format!("wall time  {wall}\ncalendar   {calendar}\n{verdict}")
}

/// Formats the nodes that hold quota shares, and the number of write-offs.
pub(super) fn share_holders_text(holders: &[u64], write_offs: u64) -> String {
    let nodes: Vec<String> = holders.iter().map(u64::to_string).collect();
    let nodes = if nodes.is_empty() { "none".to_owned() } else { nodes.join(", ") };
    format!("holders {nodes} · write-offs {write_offs}")
}

fn as_text(status: &ClusterStatus, admin: &str) -> String {
    let ClusterStatus { node, state, term, applied, policy, .. } = status;
    if state == "waiting" {
        let problem = status.problem.as_ref().map_or(String::new(), |reason| format!("\n{reason}"));
        return format!("node {node} at {admin} waits to join a cluster{problem}");
    }

    let leader = json!(status.leader);
    let mut out = format!(
        "node {node} is {state} · leader {leader} · term {term} · applied {applied} · policy {policy}\n"
    );

    out += &nodes_table(status);

    let early = status.nodes.iter().filter(|member| member.replies_early == Some(true));
    let early: Vec<String> = early.map(|member| member.node.to_string()).collect();
    if !early.is_empty() {
        out.push_str(&format!("nodes with early replies to Redis clients: {}\n", early.join(", ")));
    }

    let [log, budget, free] =
        [Some(status.log_bytes), status.log_bytes_max, status.disk_free_bytes].map(format_size);
    out.push_str(&format!("log {log} · budget {budget} · free on disk {free}\n"));

    if let Some(problem) = &status.problem {
        out.push_str(&format!("node {node} gets no exact decisions: {problem}\n"));
    }
    out.extend(status.alarms.iter().map(|(name, text)| format!("alarm {name}: {text}\n")));
    out
}

/// Formats the members. The `shares` column is omitted unless there are quota shares or write-offs.
fn nodes_table(status: &ClusterStatus) -> String {
    const NUMBER_COLUMNS: [usize; 3] = [3, 4, 5];

    let head = ["node", "role", "peer", "applied", "lag", "clock ms", "shares", "state hash"];
    let mut rows = vec![head.map(str::to_owned)];
    for member in status.nodes.iter().cloned() {
        let hash =
            member.state_hash.zip(member.state_hash_at).map(|(hash, at)| format!("{hash} at {at}"));
        let hash = or_dash(hash) + if member.reachable { "" } else { "  unreachable" };
        let clock = or_dash(member.clock_offset_ms.map(|ms| format!("{ms:.1}")));
        let applied = or_dash(member.applied);
        let lag = or_dash(member.lag);
        let shares = if member.holds_shares { "yes" } else { "no" }.to_owned();
        rows.push([
            member.node.to_string(),
            member.role,
            member.peer,
            applied,
            lag,
            clock,
            shares,
            hash,
        ]);
    }

    if !status.holders.is_empty() || status.write_offs > 0 {
        let share_holders = share_holders_text(&status.holders, status.write_offs);
        return format!("{}{share_holders}\n", table(&rows, &NUMBER_COLUMNS));
    }

    let mut without_shares = Vec::new();
    for [node, role, peer, applied, lag, clock, _, hash] in rows {
        without_shares.push([node, role, peer, applied, lag, clock, hash]);
    }
    table(&without_shares, &NUMBER_COLUMNS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_the_columns_aligned() {
        let nodes = ["a:7441", "tollkeeper-1.tollkeeper.default.svc.cluster.local:7441"]
            .map(|peer| json!({ "peer": peer, "applied": 1_234_567 }));
        let status = serde_json::from_value(json!({ "nodes": nodes })).unwrap();
        let text = as_text(&status, "127.0.0.1:7442");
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
            as_text(&serde_json::from_value(status).unwrap(), "127.0.0.1:7442")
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
