//! `tollkeeper cluster`: creates, inspects and repairs a cluster. The commands that change its
//! membership are in `members`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::admin::bodies::{
    self, ClusterStatus, CompactResponse, ForgiveResponse, NewCluster, SetOutageOverride,
    SetOutageOverrideResponse,
};
use crate::node;
use crate::policy::format_time;

use super::backup::report;
use super::cluster_priorities::{priorities_text, transfer_text};
use super::http::AdminClient;
use super::members::{
    AddNodeArgs, IDLE_TIMEOUT, POLL_INTERVAL, RemoveNodeArgs, ReplaceNodeArgs, parse_member,
};
use super::text::{dash_if_empty, or_dash, pluralize, table};
use super::{CommandResult, check_for_flag, fail, succeed, warn};

/// How old a node's view of another member can be. A problem must last this long to fail a check.
const MEMBER_STATUS_AGE_MAX: Duration = Duration::from_secs(3);

/// How long to wait for the first leader of a new cluster.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

const EXIT_DEGRADED: u8 = 1;

/// Create, inspect and repair a cluster, and manage its members
#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Create a cluster from nodes that are waiting to join one
    ///
    /// First start each node with `serve --cluster NAME --node-id N --data DIR` and an empty DIR.
    /// Then run this command once, against any of the nodes. If it fails, nothing is changed. The
    /// cluster starts with the policy of its first leader, which is usually the node that you ran
    /// the command against.
    #[command(after_help = "Examples:
  tollkeeper cluster init --admin 127.0.0.1:7442 \\
      --member 1=127.0.0.1:7441 --member 2=127.0.0.1:7541 --member 3=127.0.0.1:7641")]
    Init(Init),
    /// Show each node's role, replication progress and clock offset
    ///
    /// Exits 0 on success, 1 if --check finds the cluster degraded, and 2 on an error.
    Status(Status),
    /// Add a node as a learner, and promote it to a voter once it has caught up
    ///
    /// Run this command against the leader. The new node is not promoted while it is more than 64
    /// log entries behind, so the cluster never waits for it. If --timeout expires or you interrupt
    /// the command, the node remains a learner: it keeps replicating the log, but does not vote.
    /// Run the same command again to finish, or `cluster remove` to undo it. If --admin lists all
    /// nodes, the command continues through a change of leader.
    ///
    /// Exits 0 once the node is a voter, and 2 on an error or timeout.
    #[command(after_help = "Examples:
  tollkeeper cluster add 4=127.0.0.1:7741
  tollkeeper cluster add 4=10.0.0.4:7441 --timeout 3600 --json")]
    Add(AddNodeArgs),
    /// Remove a node. Run this against the leader, and never reuse the node's id
    ///
    /// Removing a node that has crashed or is unreachable leaves a gap in the usage totals, which
    /// this command prints. The gap lasts until the removal, unless you pass --died-at.
    #[command(after_help = "Examples:
  tollkeeper cluster remove 3
  tollkeeper cluster remove 3 --died-at 2026-11-30T14:02:10Z")]
    Remove(RemoveNodeArgs),
    /// Replace a node that has lost its data. Run this against the leader
    ///
    /// First start the new node with an empty --data directory and a --node-id that has never been
    /// used. It may reuse the old node's address. This command adds the new node, waits until it is
    /// a voter, and removes the old node. If the command is interrupted, run it again.
    ///
    /// Replacing a node that has crashed leaves a gap in the usage totals, which this command
    /// prints. The gap lasts until the removal, unless you pass --died-at.
    ///
    /// Exits 0 once the node is replaced, and 2 on an error or timeout.
    #[command(after_help = "Examples:
  tollkeeper cluster replace 3 4
  tollkeeper cluster replace 3 4 --died-at 2026-11-30T14:02:10Z
  tollkeeper cluster replace 3 4=10.0.0.4:7441")]
    Replace(ReplaceNodeArgs),
    /// Transfer leadership to another node. Run this against the current leader
    ///
    /// The transfer suspends leader priorities (`serve --leader-priorities`), so that they do not
    /// move leadership back.
    #[command(after_help = "Examples:
  tollkeeper cluster transfer
  tollkeeper cluster transfer 2 --for 8h")]
    Transfer(Transfer),
    /// Let leader priorities apply again after `cluster transfer`. Run this against the leader
    ResumePriorities(AdminClient),
    /// Take a snapshot on the node, and compact its log by deleting the entries that the snapshot
    /// covers
    Snapshot(AdminClient),
    /// Compare the cluster's time with its machines' system clocks, or repair it
    ///
    /// A running cluster slews its windows gradually towards the system clocks, because a jump
    /// would grant quotas twice. After all nodes have been down, its time jumps ahead by the
    /// downtime that the system clocks report, even if they are wrong.
    ///
    /// If the cluster's time is wrong, first correct the system clocks, then run this command with
    /// --repair against the leader. --repair also works on a standalone node.
    Clock(Clock),
    /// Set an outage override: allow or deny an API's requests while this node has no quorum
    ///
    /// The override temporarily replaces `when_unavailable`, and can be set without a quorum. It
    /// applies to one node, so run this command against each node that serves clients. Restarting
    /// the node clears the override.
    #[command(after_help = "Examples:
  tollkeeper cluster emergency shop allow --for 30min
  tollkeeper cluster emergency shop off")]
    Emergency(OutageOverrideArgs),
    /// Restore the quota that all customers of a limit have lost to node crashes
    ///
    /// When a node crashes while it holds quota shares (`answer = "memory"`), its share of each
    /// counter is written off: the share counts as spent. This command cancels the limit's existing
    /// write-offs, in all of its windows. A customer can then exceed the limit by the requests that
    /// went unrecorded in those crashes.
    ///
    /// This also works on a standalone node, which can have write-offs if it was restored from a
    /// cluster's backup.
    #[command(after_help = "Examples:
  tollkeeper cluster forgive shop.month")]
    Forgive(Forgive),
    /// Recover from a permanent loss of quorum by creating a new cluster from one surviving node
    ///
    /// Stop the surviving node, and run this command on its machine. The new cluster has all of
    /// that node's data, but loses any writes that the other nodes acknowledged without it.
    ///
    /// Unless --lost lists all other nodes, this command changes nothing and exits 2, after
    /// reporting how much data the node has and which nodes must be permanently stopped. The only
    /// member of a cluster needs no --lost, and is recovered immediately.
    ///
    /// Then start the node as before: it runs as a one-node cluster. Add new nodes with `cluster
    /// add`. The new cluster has a different id, so nodes of the old cluster are rejected, and
    /// clients detect the change. The old files are moved to DIR/before-recovery; delete them once
    /// you have verified the recovery. Exits 0 on success and 2 on an error.
    #[command(after_help = "Examples:
  tollkeeper cluster recover --data /var/lib/tollkeeper
  tollkeeper cluster recover --data /var/lib/tollkeeper --lost 2,3")]
    Recover(Recover),
}

#[derive(Args)]
pub(super) struct Init {
    /// A node's id, and the address at which its peers reach it. Repeat for each node
    #[arg(long = "member", value_name = "N=HOST:PORT", required = true, value_parser = parse_member)]
    members: Vec<(u64, String)>,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
pub(super) struct Status {
    /// Exit 1 if the cluster is degraded: there is no leader, a node in --admin has an alarm, or a
    /// member is unreachable, is not ready or has a disk alarm
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    ask: AdminClient,
}

impl Status {
    fn run(self) -> ExitCode {
        let Self { check, ask: client } = self;
        let mut answer = client.get("/v1/cluster");
        if check && answer.as_ref().is_ok_and(|(status, _)| !degradations(status).is_empty()) {
            std::thread::sleep(MEMBER_STATUS_AGE_MAX);
            answer = client.get("/v1/cluster");
        }

        client.show_with_exit_code(answer, |status| {
            let text = as_text(&status, &client.admin.to_string());
            if !check {
                return (text, 0);
            }
            let mut problems = degradations(&status);
            for ClusterStatus { node, alarms, .. } in client.other_statuses() {
                let describe = |name| format!("node {node}: the alarm `{name}` is raised");
                problems.extend(alarms.keys().map(describe));
            }
            if problems.is_empty() {
                return (text, 0);
            }
            warn(&format!("the cluster is degraded: {}", problems.join("; ")));
            (text, EXIT_DEGRADED)
        })
    }
}

/// Returns the reasons why `cluster status --check` fails.
fn degradations(status: &ClusterStatus) -> Vec<String> {
    if status.state == "waiting" {
        return vec![format!("node {} has not joined a cluster", status.node)];
    }

    let mut problems = Vec::from_iter(status.problem.clone());
    if status.leader.is_none() && problems.is_empty() {
        problems.push("there is no leader".to_owned());
    }
    if status.nodes.iter().all(|member| member.node != status.node) {
        problems.push(format!("node {} is not a member", status.node));
    }
    for member in status.nodes.iter().filter(|member| member.node != status.node) {
        let problem =
            if member.reachable { member.problem.as_deref() } else { Some("it does not respond") };
        problems.extend(problem.map(|problem| format!("node {}: {problem}", member.node)));
    }
    problems.extend(status.alarms.keys().map(|name| format!("the alarm `{name}` is raised")));
    problems
}

#[derive(Args)]
pub(super) struct Transfer {
    /// Node id of the new leader [default: a node that has caught up, chosen by priority and then
    /// by distance]
    #[arg(value_name = "N")]
    node: Option<u64>,
    /// How long to suspend leader priorities, such as 10min or 2days [default: 1h]
    #[arg(long = "for", value_name = "DURATION")]
    suspension: Option<String>,
    #[command(flatten)]
    ask: AdminClient,
}

impl Transfer {
    fn run(self) -> CommandResult {
        let Self { node, suspension, ask: client } = self;
        check_for_flag(suspension.as_deref())?;
        let body = bodies::TransferRequest { node, suspension };
        let answer = client.post_with_timeout("/v1/cluster/transfer", &body, IDLE_TIMEOUT);
        Ok(client.show(answer, |response| transfer_text(&response)))
    }
}

#[derive(Args)]
pub(super) struct Clock {
    /// Set the cluster's time to that of the majority of machines. Windows that would then be in
    /// the future become the current windows, and customers keep their usage
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    ask: AdminClient,
}

#[derive(Args)]
pub(super) struct OutageOverrideArgs {
    /// Name of the API
    api: String,
    /// Decision for the API's requests: `allow` fails open, `deny` fails closed, and `off` reverts
    /// to the policy
    #[arg(value_parser = ["allow", "deny", "off"])]
    answer: String,
    /// Duration of the override, such as 90s or 30min, up to one day. Required for `allow` and
    /// `deny`
    #[arg(long = "for", value_name = "DURATION")]
    span: Option<String>,
    #[command(flatten)]
    ask: AdminClient,
}

impl OutageOverrideArgs {
    fn run(self) -> CommandResult {
        let Self { api, answer, span, ask: client } = self;
        check_for_flag(span.as_deref().filter(|_| answer != "off"))?;
        if client.admin.has_several() {
            return Err(fail(
                "an outage override applies to one node, but --admin lists several: run the \
                 command once for each node",
            ));
        }
        let body = SetOutageOverride { api, answer, span };
        let set = client.post_with_timeout("/v1/cluster/emergency", &body, IDLE_TIMEOUT);
        Ok(client.show(set, |SetOutageOverrideResponse { api, answer }| {
            format!("outage override for {api} on this node: {answer}")
        }))
    }
}

#[derive(Args)]
pub(super) struct Forgive {
    /// Name of the limit, qualified by its API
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
pub(super) struct Recover {
    /// Data directory of the surviving node
    #[arg(long, value_name = "DIR", env = "TOLLKEEPER_DATA")]
    data: PathBuf,
    /// Raft node ids or stable node ids (--node-id) of all other nodes, to confirm that they are
    /// permanently stopped
    #[arg(long, value_name = "N,N", value_delimiter = ',')]
    lost: Vec<u64>,
    /// Discard this log entry and all later ones. Use this if an entry makes every node fail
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
                "created cluster {} with {} counters as of {}; start the node as before, and add \
                 new nodes with `tollkeeper cluster add`",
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
    pub(super) fn run(self) -> CommandResult {
        Ok(match self {
            Self::Init(init) => init.run(),
            Self::Status(status) => status.run(),
            Self::Clock(Clock { repair: false, ask: client }) => {
                client.show(client.get("/v1/cluster"), clock_text)
            }
            Self::Clock(Clock { ask: client, .. }) => client.show(
                client.post_with_timeout("/v1/cluster/clock", &json!({}), IDLE_TIMEOUT),
                clock_text,
            ),
            Self::Emergency(outage_override) => outage_override.run()?,
            Self::Forgive(forgive) => forgive.run(),
            Self::Add(add) => add.run()?,
            Self::Remove(remove) => remove.run(),
            Self::Replace(replace) => replace.run()?,
            Self::Transfer(transfer) => transfer.run()?,
            Self::ResumePriorities(client) => {
                let path = "/v1/cluster/resume-priorities";
                let answer = client.post_with_timeout(path, &json!({}), IDLE_TIMEOUT);
                client.show(answer, |_: Value| "leader priorities are active".to_owned())
            }
            Self::Recover(recover) => recover.run(),
            Self::Snapshot(client) => {
                let answer =
                    client.post_with_timeout("/v1/cluster/snapshot", &json!({}), IDLE_TIMEOUT);
                client.show(answer, |compact_response: CompactResponse| {
                    let before = format_size(compact_response.log_bytes_before);
                    let after = format_size(compact_response.log_bytes);
                    format!("took a snapshot; the log had {before}, and now has {after}")
                })
            }
        })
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
        "the cluster exists, but has reported no leader within {} s, and cannot serve requests \
         without one: see `tollkeeper cluster status`",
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
        (None, None) => {
            "too few nodes respond to compare the cluster's time with their clocks".to_owned()
        }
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
        return format!("node {node} at {admin} is waiting to join a cluster{problem}");
    }

    let leader = json!(status.leader);
    let mut out = format!(
        "node {node} is {state} · leader {leader} · term {term} · applied {applied} · policy {policy}"
    );
    out.extend(status.active_version.map(|version| format!(" · active version {version}")));
    out.push('\n');

    out += &nodes_table(status);
    out += &priorities_text(status);

    let early = status.nodes.iter().filter(|member| member.replies_early == Some(true));
    let early: Vec<String> = early.map(|member| member.node.to_string()).collect();
    if !early.is_empty() {
        out.push_str(&format!("nodes with early replies to Redis clients: {}\n", early.join(", ")));
    }

    let [log, budget, free] =
        [Some(status.log_bytes), status.log_bytes_max, status.disk_free_bytes].map(format_size);
    out.push_str(&format!("log {log} · budget {budget} · free on disk {free}\n"));

    if let Some(problem) = &status.problem {
        out.push_str(&format!("node {node} cannot make exact decisions: {problem}\n"));
    }
    out.extend(status.alarms.iter().map(|(name, text)| format!("alarm {name}: {text}\n")));
    out.extend(status.warnings.iter().map(|text| format!("warning: {text}\n")));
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
    fn a_problem_of_any_member_degrades_the_cluster() {
        let member = |node: u64| json!({ "node": node, "reachable": true });
        let problems = |field: &str, value: Value| {
            let mut status = json!({ "node": 1, "leader": 1, "nodes": [member(1), member(2)] });
            status[field] = value;
            degradations(&serde_json::from_value(status).unwrap()).join("; ")
        };
        let full = json!({ "node": 3, "reachable": true, "problem": "its log is full" });
        assert_eq!(problems("warnings", json!(["the lists differ"])), "");
        assert_eq!(problems("leader", Value::Null), "there is no leader");
        assert_eq!(problems("state", json!("waiting")), "node 1 has not joined a cluster");
        assert_eq!(problems("node", json!(4)), "node 4 is not a member");
        assert_eq!(problems("alarms", json!({ "clock": "" })), "the alarm `clock` is raised");
        assert_eq!(
            problems("nodes", json!([member(1), { "node": 2 }, full])),
            "node 2: it does not respond; node 3: its log is full"
        );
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
