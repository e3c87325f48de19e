//! A cluster of server processes on this machine.
//!
//! Methods identify a node by its index, counted from 0. Its `--node-id` is the index plus one.

use std::fmt;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tollkeeper_protocol::client::{Client, Cluster};

use crate::binary::{Output, binary, command, command_for, run};
use crate::client::{connect, options};
use crate::daemon::{Daemon, StartingDaemon};
use crate::directory::Directory;
use crate::http;
use crate::machine::report_skipped;
use crate::namespace::MountNamespace;
use crate::ports::reserve;
use crate::wait::eventually;

/// The library from Debian's `libfaketime` package.
pub const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// The environment variable that caps the Raft log at 128 MiB.
///
/// A node reads a whole log segment at startup, and this budget shrinks segments from 64 MiB to 8
/// MiB. The value has no unit suffix, because older builds accept none.
pub const SMALL_LOG: (&str, &str) = ("TOLLKEEPER_LOG_MAX_BYTES", "134217728");

/// How long to wait for state hashes before requesting them again. Nodes exchange hashes once per
/// second, so this allows several rounds.
const HASH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub struct NodeAddresses {
    /// The address of the binary protocol.
    pub clients: SocketAddr,
    pub admin: SocketAddr,
    pub peers: SocketAddr,
    /// The address that peers connect to. Equal to `peers` unless the test inserts a proxy.
    pub advertised: SocketAddr,
}

/// The nodes of a test cluster. Changes to the settings take effect when a node next starts.
pub struct Fleet {
    pub node_addresses: Vec<NodeAddresses>,
    /// `None` for a node that is not running or has not joined.
    pub nodes: Vec<Option<Daemon>>,
    /// The path of the policy file, resolved from the fleet's directory. If empty, nodes get no
    /// `--policy`.
    pub policy: String,
    /// Extra environment variables for each node.
    pub environment: Vec<Vec<(String, String)>>,
    /// The path of the binary that each node runs.
    pub binaries: Vec<String>,
    /// Extra flags for all nodes.
    pub flags: Vec<String>,
    pub namespaces: Vec<Option<MountNamespace>>,
    /// Whether nodes run with production defaults, instead of two workers and a small log.
    pub is_full_size: bool,
    /// Holds the policy and all nodes' data. Declared last, so that the nodes are killed before it
    /// is removed.
    pub directory: Directory,
}

impl Fleet {
    /// Reserves ports and a directory for `count` nodes, and writes the text `policy` to a file.
    /// Starts no node.
    pub fn plan(name: &str, policy: &str, count: usize) -> Self {
        let directory = Directory::new(name);
        let policy = directory.write("policy.toml", policy);
        let addresses = reserve(3 * count);
        let node_addresses = |at: &[SocketAddr]| NodeAddresses {
            clients: at[0],
            admin: at[1],
            peers: at[2],
            advertised: at[2],
        };
        let all_addresses = addresses.chunks(3).map(node_addresses).collect();
        let nodes = (0..count).map(|_| None).collect();
        Self {
            directory,
            node_addresses: all_addresses,
            nodes,
            policy,
            environment: vec![Vec::new(); count],
            binaries: vec![binary().to_owned(); count],
            flags: Vec::new(),
            namespaces: (0..count).map(|_| None).collect(),
            is_full_size: false,
        }
    }

    #[must_use]
    pub fn with_flags(mut self, flags: &[&str]) -> Self {
        self.flags.extend(flags.iter().map(ToString::to_string));
        self
    }

    /// Lengthens the election timeout, for tests that need a stable leader even if the machine
    /// stalls.
    #[must_use]
    pub fn with_long_election_timeout(self) -> Self {
        self.with_flags(&["--election-timeout=1s"])
    }

    /// Calls [`Self::init`] at the end of a builder chain.
    #[must_use]
    pub fn started(mut self, members: usize) -> Self {
        self.init(members);
        self
    }

    /// Starts the first `members` nodes, forms a cluster of them, and waits until each is ready to
    /// decide.
    ///
    /// Every test and benchmark should create its cluster this way, unless it tests the bootstrap
    /// itself.
    pub fn init(&mut self, members: usize) {
        let starting: Vec<StartingDaemon> = (0..members).map(|node| self.start(node)).collect();

        let list: Vec<String> = (0..members).map(|node| self.member_arg(node)).collect();
        let mut init = vec!["cluster", "init"];
        init.extend(list.iter().flat_map(|member| ["--member", member]));
        eventually(|| {
            let output = self.admin_command(0, &init);
            if output.code == 0 { Ok(()) } else { Err(output) }
        });

        for (node, starting) in starting.into_iter().enumerate() {
            self.nodes[node] = Some(starting.wait_ready());
        }
        self.await_ready();
    }

    /// Returns the `id=address` argument for `cluster init` and `cluster add`.
    pub fn member_arg(&self, node: usize) -> String {
        format!("{}={}", node + 1, self.node_addresses[node].advertised)
    }

    pub fn data_directory(&self, node: usize) -> String {
        self.directory.0.join(format!("node-{}", node + 1)).display().to_string()
    }

    /// Spawns a node without waiting for it or adding it to `nodes`.
    pub fn start(&self, node: usize) -> StartingDaemon {
        self.start_as(node, node as u64 + 1)
    }

    /// Spawns a node with the addresses and data of `node`, but with `node_id` as its `--node-id`.
    pub fn start_as(&self, node: usize, node_id: u64) -> StartingDaemon {
        let mut serve = self.serve_command(node, node_id);
        if let Some(namespace) = &self.namespaces[node] {
            return StartingDaemon::spawn(&mut namespace.wrap_command(&serve));
        }
        if !self.is_full_size && !self.flags.iter().any(|flag| flag == "--keep-log") {
            serve.envs([SMALL_LOG]);
        }
        StartingDaemon::spawn(&mut serve)
    }

    fn serve_command(&self, node: usize, node_id: u64) -> Command {
        let node_addresses = self.node_addresses[node];
        let mut serve = command_for(&self.binaries[node], ["serve", "--cluster", "test"]);
        serve
            .current_dir(&self.directory.0)
            .args(["--node-id", &node_id.to_string(), "--data", &self.data_directory(node)])
            // A variable rather than a flag, so that `environment` can add a Unix socket.
            .env("TOLLKEEPER_LISTEN", node_addresses.clients.to_string())
            .args(["--admin", &node_addresses.admin.to_string()])
            .args(["--peer-listen", &node_addresses.peers.to_string()])
            .args(&self.flags)
            .envs(self.environment[node].iter().map(|(name, value)| (name, value)));
        if !self.policy.is_empty() {
            serve.args(["--policy", &self.policy]);
        }
        if !self.is_full_size {
            serve.args(["--workers", "2"]);
        }
        serve
    }

    /// Starts stopped nodes concurrently, and waits for their ready lines.
    pub fn restart(&mut self, nodes: &[usize]) {
        let starting: Vec<StartingDaemon> = nodes.iter().map(|&node| self.start(node)).collect();
        for (&node, starting) in nodes.iter().zip(starting) {
            self.nodes[node] = Some(starting.wait_ready());
        }
    }

    /// Starts a node and adds it to the cluster.
    pub fn join(&mut self, node: usize) {
        let starting = self.start(node);
        let added = self.leader_command(&["cluster", "add", &self.member_arg(node)]);
        assert_eq!(added.code, 0, "{added:?}");
        self.nodes[node] = Some(starting.wait_ready());
    }

    /// Makes nodes start under libfaketime, which enables [`Self::set_clock`]. Returns `false`, and
    /// reports the test as skipped, if the library is missing.
    pub fn fake_clocks(&mut self) -> bool {
        if !std::path::Path::new(FAKETIME).exists() {
            report_skipped("libfaketime is not installed");
            return false;
        }
        for node in 0..self.nodes.len() {
            let variables = [
                ("LD_PRELOAD", FAKETIME),
                ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
                ("FAKETIME_CACHE_DURATION", "1"),
                ("FAKETIME_TIMESTAMP_FILE", &self.set_clock(node, 0)),
            ];
            self.environment[node].extend(variables.map(|(name, is)| (name.into(), is.into())));
        }
        true
    }

    /// Offsets a node's system clock by `seconds` from real time. Returns the path of the file that
    /// holds the offset.
    pub fn set_clock(&self, node: usize, seconds: i64) -> String {
        let new = self.directory.write("clock", &format!("{seconds:+}"));
        let path = format!("{new}-{node}");
        std::fs::rename(new, &path).unwrap();
        path
    }

    /// Mounts a tmpfs at each node's data directory. Returns `false` if mount namespaces are not
    /// permitted.
    pub fn mount_small_disks(&mut self, mebibytes: u64) -> bool {
        (0..self.nodes.len()).all(|node| {
            let data = self.data_directory(node);
            let mount =
                format!("mkdir -p {data} && mount -t tmpfs -o size={mebibytes}m none {data}");
            self.namespaces[node] = MountNamespace::new(&mount);
            self.namespaces[node].is_some()
        })
    }

    /// Fills a disk from [`Self::mount_small_disks`] until 1 MiB is left.
    pub fn fill_disk(&self, node: usize) {
        let (data, disk) = (self.data_directory(node), self.namespaces[node].as_ref().unwrap());
        let bytes = "$(( $(stat -f -c '%a * %S' .) - 1048576 ))";
        let fill = format!("fallocate -l {bytes} ballast");
        // The first attempt fails if the node creates a file at the same moment.
        disk.run(&format!("cd {data} && ({fill} || {fill})"));
    }

    /// Undoes [`Self::fill_disk`].
    pub fn clear_disk(&self, node: usize) {
        self.namespaces[node]
            .as_ref()
            .unwrap()
            .run(&format!("rm {}/ballast", self.data_directory(node)));
    }

    /// Waits until the node raises the alarm `name`, and returns its text.
    pub fn await_alarm(&self, node: usize, name: &str) -> String {
        self.wait_for(name, |fleet| Some(fleet.status(node)?["alarms"][name].as_str()?.to_owned()))
    }

    /// Shuts a node down gracefully, and returns its log.
    pub fn stop(&mut self, node: usize) -> String {
        let daemon = self.nodes[node].take().unwrap();
        daemon.terminate();
        let (status, log) = daemon.wait();
        assert!(status.success(), "{log}");
        log
    }

    /// Sends `SIGTERM` to all running nodes before waiting for any of them to exit.
    pub fn stop_all(&mut self) {
        let daemons: Vec<Daemon> = self.nodes.iter_mut().filter_map(Option::take).collect();
        daemons.iter().for_each(Daemon::terminate);
        for (status, log) in daemons.into_iter().map(Daemon::wait) {
            assert!(status.success(), "{log}");
        }
    }

    pub fn kill(&mut self, node: usize) {
        let daemon = self.nodes[node].take().unwrap();
        daemon.kill();
        let _ = daemon.wait();
    }

    pub fn node(&self, node: usize) -> &Daemon {
        self.nodes[node].as_ref().unwrap()
    }

    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().flatten().map(Daemon::pid).collect()
    }

    /// Returns the client address of every node, running or not.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.node_addresses.iter().map(|node| node.clients).collect()
    }

    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&node| self.nodes[node].is_some()).collect()
    }

    /// Runs a CLI command with `--admin` set to `node`, which need not have joined yet.
    pub fn admin_command(&self, node: usize, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--admin", &self.node_addresses[node].admin.to_string()]))
    }

    /// Runs an admin command on the leader. An election can happen at any time, so the command is
    /// retried if the node is no longer the leader.
    pub fn leader_command(&self, arguments: &[&str]) -> Output {
        self.wait_for("the leader takes the command", |fleet| {
            let output = fleet.admin_command(fleet.leader(), arguments);
            let refusals = ["this node is not the leader", "no leader with a quorum is reachable"];
            (!refusals.iter().any(|words| output.stderr.contains(words))).then_some(output)
        })
    }

    /// Transfers leadership to `node`, and waits until all running nodes are ready. Retries,
    /// because a slow node can lose the election.
    pub fn make_leader(&self, node: usize) {
        let node_id = (node + 1).to_string();
        self.wait_for("the node takes over", |fleet| {
            let output = fleet.leader_command(&["cluster", "transfer", &node_id]);
            assert!(output.code == 0 || output.stderr.contains("has not taken over"), "{output:?}");
            output.stdout.starts_with(&format!("the leader is node {node_id}\n")).then_some(())
        });
        self.await_ready();
    }

    /// Returns the node's `cluster status`, or `None` if the command fails.
    pub fn status(&self, node: usize) -> Option<Value> {
        let output = self.admin_command(node, &["cluster", "status", "--json"]);
        (output.code == 0).then(|| output.json().remove(0))
    }

    /// Polls until `poll` returns a value. On timeout, panics with the status of every running
    /// node.
    #[track_caller]
    pub fn wait_for<T>(&self, description: &str, mut poll: impl FnMut(&Self) -> Option<T>) -> T {
        eventually(|| poll(self).ok_or(WaitDiagnostics { description, fleet: self }))
    }

    pub fn await_ready(&self) {
        self.await_nodes_ready(&self.running());
    }

    pub fn await_nodes_ready(&self, nodes: &[usize]) {
        for &node in nodes {
            let probe =
                || http::send_request(self.node_addresses[node].admin, "GET", "/readyz", &[], "");
            self.wait_for("ready", |_| probe().ok().filter(|answer| answer.status == 200));
        }
    }

    /// Waits until `node` has applied every entry that `source_node` has applied now. Until then,
    /// `node` may deny a check from its stale table although units were refunded.
    pub fn await_caught_up(&self, node: usize, source_node: usize) {
        let applied = |node| self.status(node)?["applied"].as_u64();
        let min_index = applied(source_node).unwrap();
        self.wait_for("the node catches up", |_| applied(node).filter(|index| *index >= min_index));
    }

    /// Asserts that the first three nodes have the same state hash at a new log index.
    pub fn assert_tables_are_equal(&self) {
        let since = self.status(0).unwrap()["applied"].as_u64();
        let mut requested_at: Option<Instant> = None;
        let nodes = self.wait_for("all nodes have a new hash", |fleet| {
            // A request is lost if the leader is deposed.
            if requested_at.is_none_or(|at| at.elapsed() > HASH_TIMEOUT) {
                fleet.request_hash();
                requested_at = Some(Instant::now());
            }
            let nodes = fleet.status(0)?["nodes"].take();
            let at = [0, 1, 2].map(|node| nodes[node]["state_hash_at"].as_u64());
            (at[0] > since && at == [at[0]; 3]).then_some(nodes)
        });
        assert!(
            [1, 2].iter().all(|node| nodes[node]["state_hash"] == nodes[0]["state_hash"]),
            "{nodes}"
        );
    }

    /// Asks the leader for new state hashes, by sending the request to every running node.
    /// Followers refuse.
    pub fn request_hash(&self) {
        for node in self.running() {
            let json = ["content-type: application/json"];
            let _ = http::send_request(
                self.node_addresses[node].admin,
                "POST",
                "/v1/cluster/hash",
                &json,
                "{}",
            );
        }
    }

    /// Waits until a running node reports that it is the leader, and returns its index.
    pub fn leader(&self) -> usize {
        self.wait_for("a leader", |fleet| {
            fleet
                .running()
                .into_iter()
                .find(|&node| fleet.status(node).is_some_and(|status| status["state"] == "leader"))
        })
    }

    /// Connects a cluster client that does not move to the leader, so that tests also exercise
    /// forwarding.
    pub async fn cluster_client(&self, deadline: Duration) -> Cluster {
        let addresses = self.node_addresses.iter().map(|node| node.clients.to_string());
        Cluster::connect(addresses, options(deadline)).await.unwrap().ignore_leader()
    }

    pub async fn client(&self, node: usize) -> Client {
        connect(self.node_addresses[node].clients, Duration::from_secs(10)).await
    }
}

/// A timeout message that queries the nodes only when it is formatted.
struct WaitDiagnostics<'a> {
    description: &'a str,
    fleet: &'a Fleet,
}

impl fmt::Debug for WaitDiagnostics<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let statuses = self.fleet.running().into_iter().map(|node| self.fleet.status(node));
        write!(f, "{}; {:?}", self.description, statuses.collect::<Vec<_>>())
    }
}
