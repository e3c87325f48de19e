//! Starts clusters: several server processes on loopback addresses.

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

/// The library of Debian's package `libfaketime`.
pub const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// A node reads a whole segment of its log when it starts. With this budget, a segment has 8 MiB instead
/// of 64. It has no unit, because older builds take none.
pub const SMALL_LOG: (&str, &str) = ("TOLLKEEPER_LOG_MAX_BYTES", "134217728");

/// Nodes learn each other's hashes once a second. This is enough for a few such rounds.
const HASH_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses of one node.
#[derive(Clone, Copy)]
pub struct NodeAddresses {
    /// For the binary protocol.
    pub clients: SocketAddr,
    /// For operators.
    pub admin: SocketAddr,
    /// Where it listens for the other nodes.
    pub peers: SocketAddr,
    /// The address that the other nodes use: `peers`, or a proxy in front of it.
    pub advertised: SocketAddr,
}

/// The nodes of a cluster. Their numbers begin at 1, their indexes here at 0.
pub struct Fleet {
    /// The addresses of each node.
    pub node_addresses: Vec<NodeAddresses>,
    /// The nodes that run and have joined.
    pub nodes: Vec<Option<Daemon>>,
    /// The path of the policy, from the fleet's directory. If it is empty, the nodes get no `--policy`.
    pub policy: String,
    /// Additional environment variables for each node.
    pub environment: Vec<Vec<(String, String)>>,
    /// The build that each node runs.
    pub binaries: Vec<String>,
    /// Additional flags for all nodes.
    pub flags: Vec<String>,
    /// The mount namespace of each node, if it has one.
    pub namespaces: Vec<Option<MountNamespace>>,
    /// Whether the nodes run as in production. Otherwise they have two workers and a small log.
    pub is_full_size: bool,
    /// It has the policy, and the data of all nodes. It comes last, so that they end before it is removed.
    pub directory: Directory,
}

impl Fleet {
    /// Reserves the addresses of `count` nodes and starts none.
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

    /// Adds flags for all nodes.
    #[must_use]
    pub fn with_flags(mut self, flags: &[&str]) -> Self {
        self.flags.extend(flags.iter().map(ToString::to_string));
        self
    }

    /// For tests that need the same leader throughout, also if the machine stalls.
    #[must_use]
    pub fn with_long_election_timeout(self) -> Self {
        self.with_flags(&["--election-timeout=1s"])
    }

    /// Like [`Fleet::init`], at the end of a chain of calls.
    #[must_use]
    pub fn started(mut self, members: usize) -> Self {
        self.init(members);
        self
    }

    /// Starts the first `members` nodes, creates the cluster, and waits until each of them can decide.
    /// Every cluster of a test or a bench begins here, unless its beginning is what is tested.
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

    /// A node in the form that `cluster init` and `cluster add` take.
    pub fn member_arg(&self, node: usize) -> String {
        format!("{}={}", node + 1, self.node_addresses[node].advertised)
    }

    /// The data directory of a node.
    pub fn data_directory(&self, node: usize) -> String {
        self.directory.0.join(format!("node-{}", node + 1)).display().to_string()
    }

    /// Starts a node without waiting for it.
    pub fn start(&self, node: usize) -> StartingDaemon {
        self.start_as(node, node as u64 + 1)
    }

    /// The same under another number, with the addresses and the data of `node`.
    pub fn start_as(&self, node: usize, number: u64) -> StartingDaemon {
        let mut serve = self.serve_command(node, number);
        if let Some(namespace) = &self.namespaces[node] {
            return StartingDaemon::spawn(&mut namespace.wrap_command(&serve));
        }
        if !self.is_full_size && !self.flags.iter().any(|flag| flag == "--keep-log") {
            serve.envs([SMALL_LOG]);
        }
        StartingDaemon::spawn(&mut serve)
    }

    fn serve_command(&self, node: usize, number: u64) -> Command {
        let node_addresses = self.node_addresses[node];
        let mut serve = command_for(&self.binaries[node], ["serve", "--cluster", "test"]);
        serve
            .current_dir(&self.directory.0)
            .args(["--node-id", &number.to_string(), "--data", &self.data_directory(node)])
            // As a variable, so that `environment` can add a Unix socket.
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

    /// Starts stopped nodes again and waits until they serve.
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

    /// Gives each node a wall clock that [`Fleet::set_clock`] sets. Returns `false` if the test must be
    /// skipped.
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

    /// Sets a node's wall clock ahead by some seconds. Returns the file that says so.
    pub fn set_clock(&self, node: usize, seconds: i64) -> String {
        let new = self.directory.write("clock", &format!("{seconds:+}"));
        let path = format!("{new}-{node}");
        std::fs::rename(new, &path).unwrap();
        path
    }

    /// Gives each node a disk of its own. Returns `false` if the test must be skipped.
    pub fn mount_small_disks(&mut self, mebibytes: u64) -> bool {
        (0..self.nodes.len()).all(|node| {
            let data = self.data_directory(node);
            let mount =
                format!("mkdir -p {data} && mount -t tmpfs -o size={mebibytes}m none {data}");
            self.namespaces[node] = MountNamespace::new(&mount);
            self.namespaces[node].is_some()
        })
    }

    /// Fills the small disk of a node, except for a mebibyte.
    pub fn fill_disk(&self, node: usize) {
        let (data, disk) = (self.data_directory(node), self.namespaces[node].as_ref().unwrap());
        let bytes = "$(( $(stat -f -c '%a * %S' .) - 1048576 ))";
        let fill = format!("fallocate -l {bytes} ballast");
        // The first attempt fails if the node begins a file just then.
        disk.run(&format!("cd {data} && ({fill} || {fill})"));
    }

    /// Undoes [`Fleet::fill_disk`].
    pub fn clear_disk(&self, node: usize) {
        self.namespaces[node]
            .as_ref()
            .unwrap()
            .run(&format!("rm {}/ballast", self.data_directory(node)));
    }

    /// Waits until a node has raised an alarm, and returns its text.
    pub fn await_alarm(&self, node: usize, name: &str) -> String {
        self.wait_for(name, |fleet| Some(fleet.status(node)?["alarms"][name].as_str()?.to_owned()))
    }

    /// Stops a node with SIGTERM, and returns its log.
    pub fn stop(&mut self, node: usize) -> String {
        let daemon = self.nodes[node].take().unwrap();
        daemon.terminate();
        let (status, log) = daemon.wait();
        assert!(status.success(), "{log}");
        log
    }

    /// Sends SIGTERM to all running nodes, and only then waits until they have ended.
    pub fn stop_all(&mut self) {
        let daemons: Vec<Daemon> = self.nodes.iter_mut().filter_map(Option::take).collect();
        daemons.iter().for_each(Daemon::terminate);
        for (status, log) in daemons.into_iter().map(Daemon::wait) {
            assert!(status.success(), "{log}");
        }
    }

    /// Kills a node.
    pub fn kill(&mut self, node: usize) {
        let daemon = self.nodes[node].take().unwrap();
        daemon.kill();
        let _ = daemon.wait();
    }

    /// A node that runs.
    pub fn node(&self, node: usize) -> &Daemon {
        self.nodes[node].as_ref().unwrap()
    }

    /// The ids of the processes of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().flatten().map(Daemon::pid).collect()
    }

    /// The address of each node for the binary protocol.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.node_addresses.iter().map(|node| node.clients).collect()
    }

    /// The indexes of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&node| self.nodes[node].is_some()).collect()
    }

    /// Runs `tollkeeper ARGUMENTS --admin` with the address of a node, even if it has not joined
    /// yet.
    pub fn admin_command(&self, node: usize, arguments: &[&str]) -> Output {
        run(command(arguments).args(["--admin", &self.node_addresses[node].admin.to_string()]))
    }

    /// Runs a command that only the leader takes. An election can come at any time, so this goes on to
    /// the next leader if the node says that it does not lead.
    pub fn leader_command(&self, arguments: &[&str]) -> Output {
        self.wait_for("the leader takes the command", |fleet| {
            let output = fleet.admin_command(fleet.leader(), arguments);
            let refusals = ["this node does not lead", "no leader with a majority can be reached"];
            (!refusals.iter().any(|words| output.stderr.contains(words))).then_some(output)
        })
    }

    /// Makes a node the leader. That takes an election, which a slow node can lose.
    pub fn make_leader(&self, node: usize) {
        let number = (node + 1).to_string();
        self.wait_for("the node takes over", |fleet| {
            let output = fleet.leader_command(&["cluster", "transfer", &number]);
            assert!(output.code == 0 || output.stderr.contains("has not taken over"), "{output:?}");
            (output.stdout == format!("the leader is node {number}\n")).then_some(())
        });
        self.await_ready();
    }

    /// What `cluster status` says at a node.
    pub fn status(&self, node: usize) -> Option<Value> {
        let output = self.admin_command(node, &["cluster", "status", "--json"]);
        (output.code == 0).then(|| output.json().remove(0))
    }

    /// Waits until `look` returns a value.
    #[track_caller]
    pub fn wait_for<T>(&self, description: &str, mut poll: impl FnMut(&Self) -> Option<T>) -> T {
        eventually(|| poll(self).ok_or(WaitDiagnostics { what: description, fleet: self }))
    }

    /// Waits until all running nodes are ready.
    pub fn await_ready(&self) {
        self.await_nodes_ready(&self.running());
    }

    /// Waits until these nodes are ready.
    pub fn await_nodes_ready(&self, nodes: &[usize]) {
        for &node in nodes {
            let probe =
                || http::send_request(self.node_addresses[node].admin, "GET", "/readyz", &[], "");
            self.wait_for("ready", |_| probe().ok().filter(|answer| answer.status == 200));
        }
    }

    /// Waits until a node has applied all that another one has. Until then it may deny a check by its own
    /// table, although units were given back.
    pub fn await_caught_up(&self, node: usize, with: usize) {
        let applied = |node| self.status(node)?["applied"].as_u64();
        let min_index = applied(with).unwrap();
        self.wait_for("the node catches up", |_| applied(node).filter(|index| *index >= min_index));
    }

    /// Has all nodes hash their tables at the same new entry, and compares the hashes.
    pub fn assert_tables_are_equal(&self) {
        let since = self.status(0).unwrap()["applied"].as_u64();
        let mut requested_at: Option<Instant> = None;
        let nodes = self.wait_for("all nodes have a new hash", |fleet| {
            // A request is lost if its leader is deposed.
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

    /// Asks the leader for new hashes. The others refuse, and so does a leader of an older release. That
    /// one has them taken within half a minute.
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

    /// Waits until a node says that it is the leader.
    pub fn leader(&self) -> usize {
        self.wait_for("a leader", |fleet| {
            fleet
                .running()
                .into_iter()
                .find(|&node| fleet.status(node).is_some_and(|status| status["state"] == "leader"))
        })
    }

    /// A client of the whole cluster. It stays with a follower, so that tests use forwarding too.
    pub async fn cluster_client(&self, deadline: Duration) -> Cluster {
        let addresses = self.node_addresses.iter().map(|node| node.clients.to_string());
        Cluster::connect(addresses, options(deadline)).await.unwrap().ignore_leader()
    }

    /// A client of one node.
    pub async fn client(&self, node: usize) -> Client {
        connect(self.node_addresses[node].clients, Duration::from_secs(10)).await
    }
}

/// What a test waits for. If it fails, it shows the status of each node.
struct WaitDiagnostics<'a> {
    what: &'a str,
    fleet: &'a Fleet,
}

impl fmt::Debug for WaitDiagnostics<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let statuses = self.fleet.running().into_iter().map(|node| self.fleet.status(node));
        write!(f, "{}; {:?}", self.what, statuses.collect::<Vec<_>>())
    }
}
