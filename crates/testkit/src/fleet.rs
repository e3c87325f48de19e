//! Starts clusters: several server processes on loopback addresses.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::Value;
use tollkeeper_protocol::client::{
    Answer, CheckArgs, Client, ClientError, Cluster, Handle, OnUnavailable, Options,
};
use tollkeeper_protocol::status::Code;

use crate::machine::reserve;
use crate::support::{
    BINARY, Daemon, Directory, MountNamespace, PATIENCE, Starting, command, command_of, run,
    skipped,
};

/// The library of Debian's package `libfaketime`.
pub(crate) const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// A node reads a whole segment of its log when it starts. With this budget, a segment has 8 MiB instead
/// of 64. It has no unit, because older builds take none.
pub(crate) const SMALL_LOG: (&str, &str) = ("TOLLKEEPER_LOG_MAX_BYTES", "134217728");

/// The addresses of one node.
#[derive(Clone, Copy)]
pub(crate) struct Seat {
    pub(crate) clients: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) peers: SocketAddr,
    /// The address that the other nodes use: `peers`, or a proxy in front of it.
    pub(crate) advertised: SocketAddr,
}

/// The nodes of a cluster. Their numbers begin at 1, their indexes here at 0.
pub(crate) struct Fleet {
    pub(crate) directory: Directory,
    pub(crate) seats: Vec<Seat>,
    pub(crate) nodes: Vec<Option<Daemon>>,
    /// The path of the policy, from the fleet's directory.
    pub(crate) policy: String,
    /// Additional environment variables for each node.
    pub(crate) environment: Vec<Vec<(String, String)>>,
    /// The build that each node runs.
    pub(crate) binaries: Vec<String>,
    /// Additional flags for all nodes.
    pub(crate) flags: Vec<String>,
    /// The mount namespace of each node, if it has one.
    pub(crate) namespaces: Vec<Option<MountNamespace>>,
}

impl Fleet {
    /// Starts a cluster of `members` nodes, and reserves addresses for `spare` more.
    pub(crate) fn begin(name: &str, policy: &str, members: usize, spare: usize) -> Self {
        let mut fleet = Self::plan(name, policy, members + spare);
        fleet.init(members);
        fleet
    }

    /// Like [`Fleet::begin`], for tests that need the same leader throughout, also if the machine stalls.
    pub(crate) fn begin_patient(name: &str, policy: &str, spare: usize) -> Self {
        let mut fleet = Self::plan(name, policy, 3 + spare);
        fleet.init_patient();
        fleet
    }

    /// The same for a fleet that is planned.
    pub(crate) fn init_patient(&mut self) {
        self.flags.push("--election-timeout=1s".to_owned());
        self.init(3);
    }

    /// Reserves the addresses of `count` nodes and starts none.
    pub(crate) fn plan(name: &str, policy: &str, count: usize) -> Self {
        let directory = Directory::new(name);
        let policy = directory.write("policy.toml", policy);
        let addresses = reserve(3 * count);
        let seat = |at: &[SocketAddr]| Seat {
            clients: at[0],
            admin: at[1],
            peers: at[2],
            advertised: at[2],
        };
        let seats = addresses.chunks(3).map(seat).collect();
        let nodes = (0..count).map(|_| None).collect();
        Self {
            directory,
            seats,
            nodes,
            policy,
            environment: vec![Vec::new(); count],
            binaries: vec![BINARY.to_owned(); count],
            flags: Vec::new(),
            namespaces: (0..count).map(|_| None).collect(),
        }
    }

    /// Starts the first `members` nodes and creates the cluster.
    pub(crate) fn init(&mut self, members: usize) {
        let starting: Vec<Starting> = (0..members).map(|node| self.start(node)).collect();
        let list: Vec<String> = (0..members).map(|node| self.member(node)).collect();
        let members: Vec<&str> = list.iter().flat_map(|member| ["--member", member]).collect();
        let init = [&["cluster", "init"], &members[..]].concat();
        let began = Instant::now();
        loop {
            let output = self.admin_command(0, &init);
            if output.code == 0 {
                break;
            }
            assert!(began.elapsed() < PATIENCE, "{output:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
        for (node, starting) in starting.into_iter().enumerate() {
            self.nodes[node] = Some(starting.ready());
        }
        self.await_ready();
    }

    /// A node in the form that `cluster init` and `cluster add` take.
    pub(crate) fn member(&self, node: usize) -> String {
        format!("{}={}", node + 1, self.seats[node].advertised)
    }

    /// The data directory of a node.
    pub(crate) fn data(&self, node: usize) -> String {
        self.directory.0.join(format!("node-{}", node + 1)).display().to_string()
    }

    /// Starts a node without waiting for it.
    pub(crate) fn start(&self, node: usize) -> Starting {
        let seat = self.seats[node];
        let mut serve = command_of(
            &self.binaries[node],
            ["serve", "--cluster", "test", "--policy", &self.policy],
        );
        serve
            .current_dir(&self.directory.0)
            .args(["--node-id", &(node + 1).to_string(), "--data", &self.data(node)])
            .args(["--listen", &seat.clients.to_string(), "--admin", &seat.admin.to_string()])
            .args(["--peer-listen", &seat.peers.to_string()])
            .args(["--workers", "2"])
            .args(&self.flags);
        serve.envs(self.environment[node].iter().map(|(name, value)| (name, value)));
        match &self.namespaces[node] {
            Some(namespace) => Starting::of(&mut namespace.inside(&serve)),
            None if self.flags.iter().any(|flag| flag == "--keep-log") => Starting::of(&mut serve),
            None => Starting::of(serve.envs([SMALL_LOG])),
        }
    }

    /// Starts stopped nodes again and waits until they serve.
    pub(crate) fn restart(&mut self, nodes: &[usize]) {
        let starting: Vec<Starting> = nodes.iter().map(|&node| self.start(node)).collect();
        for (&node, starting) in nodes.iter().zip(starting) {
            self.nodes[node] = Some(starting.ready());
        }
    }

    /// Starts a node and adds it to the cluster.
    pub(crate) fn join(&mut self, node: usize) {
        let starting = self.start(node);
        let added = self.at_leader(&["cluster", "add", &self.member(node)]);
        assert_eq!(added.code, 0, "{added:?}");
        self.nodes[node] = Some(starting.ready());
    }

    /// Gives each node a wall clock that [`Fleet::set_clock`] sets. Returns `false` if the test must be
    /// skipped.
    pub(crate) fn fake_clocks(&mut self) -> bool {
        if !std::path::Path::new(FAKETIME).exists() {
            skipped("libfaketime is not installed");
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
    pub(crate) fn set_clock(&self, node: usize, seconds: i64) -> String {
        let new = self.directory.write("clock", &format!("{seconds:+}"));
        let path = format!("{new}-{node}");
        std::fs::rename(new, &path).unwrap();
        path
    }

    /// Gives each node a disk of its own. Returns `false` if the test must be skipped.
    pub(crate) fn small_disks(&mut self, mebibytes: u64) -> bool {
        (0..self.nodes.len()).all(|node| {
            let data = self.data(node);
            let mount =
                format!("mkdir -p {data} && mount -t tmpfs -o size={mebibytes}m none {data}");
            self.namespaces[node] = MountNamespace::new(&mount);
            self.namespaces[node].is_some()
        })
    }

    /// Fills the small disk of a node, except for a mebibyte.
    pub(crate) fn fill_disk(&self, node: usize) {
        let (data, disk) = (self.data(node), self.namespaces[node].as_ref().unwrap());
        let bytes = "$(( $(stat -f -c '%a * %S' .) - 1048576 ))";
        let fill = format!("fallocate -l {bytes} ballast");
        // The first attempt fails if the node begins a file just then.
        disk.run(&format!("cd {data} && ({fill} || {fill})"));
    }

    /// Undoes [`Fleet::fill_disk`].
    pub(crate) fn clear_disk(&self, node: usize) {
        self.namespaces[node].as_ref().unwrap().run(&format!("rm {}/ballast", self.data(node)));
    }

    /// Waits until a node has raised an alarm, and returns its text.
    pub(crate) fn await_alarm(&self, node: usize, name: &str) -> String {
        self.until(name, |fleet| Some(fleet.status(node)?["alarms"][name].as_str()?.to_owned()))
    }

    /// Stops a node with SIGTERM, and returns its log.
    pub(crate) fn stop(&mut self, node: usize) -> String {
        let daemon = self.nodes[node].take().unwrap();
        daemon.terminate();
        let (status, log) = daemon.wait();
        assert!(status.success(), "{log}");
        log
    }

    /// Sends SIGTERM to all running nodes, and only then waits until they have ended.
    pub(crate) fn stop_all(&mut self) {
        let daemons: Vec<Daemon> = self.nodes.iter_mut().filter_map(Option::take).collect();
        daemons.iter().for_each(Daemon::terminate);
        for (status, log) in daemons.into_iter().map(Daemon::wait) {
            assert!(status.success(), "{log}");
        }
    }

    /// Kills a node.
    pub(crate) fn kill(&mut self, node: usize) {
        let daemon = self.nodes[node].take().unwrap();
        daemon.kill();
        let _ = daemon.wait();
    }

    pub(crate) fn node(&self, node: usize) -> &Daemon {
        self.nodes[node].as_ref().unwrap()
    }

    /// The indexes of the running nodes.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&node| self.nodes[node].is_some()).collect()
    }

    /// Runs `tollkeeper ARGUMENTS --admin` with the address of a node, even if it has not joined
    /// yet.
    pub(crate) fn admin_command(&self, node: usize, arguments: &[&str]) -> crate::support::Output {
        run(command(arguments).args(["--admin", &self.seats[node].admin.to_string()]))
    }

    /// Runs a command that only the leader takes. An election can come at any time, so this goes on to
    /// the next leader if the node says that it does not lead.
    pub(crate) fn at_leader(&self, arguments: &[&str]) -> crate::support::Output {
        self.until("the leader takes the command", |fleet| {
            let output = fleet.admin_command(fleet.leader(), arguments);
            let refusals = ["this node does not lead", "no leader with a majority can be reached"];
            (!refusals.iter().any(|words| output.stderr.contains(words))).then_some(output)
        })
    }

    /// Makes a node the leader. That takes an election, which a slow node can lose.
    pub(crate) fn make_leader(&self, node: usize) {
        let number = (node + 1).to_string();
        self.until("the node takes over", |fleet| {
            let output = fleet.at_leader(&["cluster", "transfer", &number]);
            assert!(output.code == 0 || output.stderr.contains("has not taken over"), "{output:?}");
            (output.stdout == format!("the leader is node {number}\n")).then_some(())
        });
        self.await_ready();
    }

    /// What `cluster status` says at a node.
    pub(crate) fn status(&self, node: usize) -> Option<Value> {
        let output = self.admin_command(node, &["cluster", "status", "--json"]);
        (output.code == 0).then(|| output.json().remove(0))
    }

    /// Waits until `look` returns a value.
    pub(crate) fn until<T>(&self, what: &str, mut look: impl FnMut(&Self) -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            if let Some(found) = look(self) {
                return found;
            }
            if began.elapsed() > PATIENCE {
                let all: Vec<Option<Value>> =
                    self.running().into_iter().map(|node| self.status(node)).collect();
                panic!("this never happened: {what}; {all:?}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits until all running nodes are ready.
    pub(crate) fn await_ready(&self) {
        self.await_ready_of(&self.running());
    }

    /// Waits until these nodes are ready.
    pub(crate) fn await_ready_of(&self, nodes: &[usize]) {
        for &node in nodes {
            let url = format!("http://{}/readyz", self.seats[node].admin);
            self.until("ready", |_| ureq::get(&url).call().is_ok().then_some(()));
        }
    }

    /// Waits until a node has applied all that another one has. Until then it may deny a check by its own
    /// table, although units were given back.
    pub(crate) fn await_caught_up(&self, node: usize, with: usize) {
        let applied = |node| self.status(node)?["applied"].as_u64();
        let least = applied(with).unwrap();
        self.until("the node catches up", |_| applied(node).filter(|index| *index >= least));
    }

    /// Waits until all nodes have hashed their tables at the same new entry, and compares the hashes.
    pub(crate) fn assert_tables_are_equal(&self) {
        let since = self.status(0).unwrap()["applied"].as_u64();
        let nodes = self.until("all nodes have a new hash", |fleet| {
            let nodes = fleet.status(0)?["nodes"].take();
            let at = [0, 1, 2].map(|node| nodes[node]["state_hash_at"].as_u64());
            (at[0] > since && at == [at[0]; 3]).then_some(nodes)
        });
        assert!(
            [1, 2].iter().all(|node| nodes[node]["state_hash"] == nodes[0]["state_hash"]),
            "{nodes}"
        );
    }

    /// Waits until a node says that it is the leader.
    pub(crate) fn leader(&self) -> usize {
        self.until("a leader", |fleet| {
            fleet
                .running()
                .into_iter()
                .find(|&node| fleet.status(node).is_some_and(|status| status["state"] == "leader"))
        })
    }

    /// A client of the whole cluster.
    pub(crate) async fn cluster_client(&self, deadline: Duration) -> Cluster {
        let addresses = self.seats.iter().map(|seat| seat.clients.to_string());
        Cluster::connect(addresses, options(deadline)).await.unwrap()
    }

    /// A client of one node.
    pub(crate) async fn client(&self, node: usize) -> Client {
        connect(self.seats[node].clients, Duration::from_secs(10)).await
    }
}

/// A client that returns errors as they are, and does not apply `when_unavailable`.
pub(crate) async fn connect(address: SocketAddr, deadline: Duration) -> Client {
    Client::connect(address.to_string(), options(deadline)).await.unwrap()
}

fn options(deadline: Duration) -> Options {
    Options {
        deadline,
        backoff_max: Duration::from_millis(100),
        on_unavailable: OnUnavailable::Report,
        ..Options::default()
    }
}

/// Sends a check that is part of a load. The load can delay heartbeats on a slow machine, so NO_QUORUM
/// makes this ask again. That error charges nothing, and counts stay exact. Any other fails the test.
pub(crate) async fn check_under_load(client: &Client, handle: &Handle, args: &CheckArgs) -> Answer {
    let began = Instant::now();
    loop {
        match client.check(handle, args).await {
            Err(error) if code(&error) == Some(Code::NoQuorum) && began.elapsed() < PATIENCE => {}
            answer => return answer.unwrap(),
        }
    }
}

/// The error code of the server's answer, if there was one.
pub(crate) fn code(error: &ClientError) -> Option<Code> {
    match error {
        ClientError::Refused(refused) => Some(refused.code),
        _ => None,
    }
}
