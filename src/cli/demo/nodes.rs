//! Starts, probes, kills and restarts the demo's node processes.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::admin::bodies;
use crate::policy::Policy;

use super::error::{CallError, DemoError};
use super::http_client::HttpClient;
use super::orphans::DIRECTORY_PREFIX;
use super::ports::{Addresses, PortBlock};

const NODES: u16 = 3;

/// How long a killed node stays down, so that the user can watch the cluster run without it.
const DOWN_TIME: Duration = Duration::from_secs(3);

/// The timeout for each step of startup.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_RETRY_INTERVAL: Duration = Duration::from_millis(20);

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// How many lines of a failed node's log the error shows.
const LOG_LINES_MAX: usize = 5;

const POLICY_DIRECTORY: &str = "policy";

/// The `serve` flags that all nodes share.
const SETTINGS: [&str; 6] = [
    "--cluster=demo",
    "--workers=1",
    "--max-memory=512MB",
    "--log-max-bytes=128MB",
    "--http-trusted=127.0.0.1",
    "--http-headers=X-Toll-*",
];

/// The demo's nodes, files and ports. Dropping it kills the nodes and removes the files.
pub(super) struct DemoCluster {
    /// Declared before `directory`, so that the nodes are killed before their files are removed.
    pub(super) nodes: Vec<DemoNode>,
    directory: TempDir,
    executable: PathBuf,
    prober: HttpClient,
    ports: PortBlock,
}

pub(super) struct DemoNode {
    pub(super) id: u64,
    pub(super) addresses: Addresses,
    pub(super) state: NodeState,
    process: Child,
}

/// The result of a node's most recent probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeState {
    Leader,
    Follower,
    /// The node is starting, or knows of no leader.
    NotReady,
    Down {
        since: Instant,
    },
}

impl DemoCluster {
    /// Starts the nodes, initializes the cluster and waits until every node is ready.
    pub(super) fn start(policy: &Policy) -> Result<Self, DemoError> {
        let mut cluster = Self {
            nodes: Vec::new(),
            ports: PortBlock::find()?,
            executable: std::env::current_exe().map_err(DemoError::Process)?,
            prober: HttpClient::new(PROBE_TIMEOUT),
            directory: create_directory(policy)
                .map_err(|error| DemoError::Directory(std::env::temp_dir(), error))?,
        };

        for number in 1..=NODES {
            let id = number.into();
            let addresses = cluster.ports.addresses(number);
            let process = spawn(&cluster.executable, cluster.directory.path(), id, addresses)?;
            cluster.nodes.push(DemoNode { id, addresses, state: NodeState::NotReady, process });
        }

        cluster.retry(|cluster| cluster.probe_all("/livez"))?;
        cluster.retry(Self::init)?;
        cluster.retry(|cluster| cluster.probe_all("/readyz"))?;
        cluster.supervise()?;
        Ok(cluster)
    }

    /// Updates each node's state, and restarts nodes that have been down for `DOWN_TIME`.
    pub(super) fn supervise(&mut self) -> Result<(), DemoError> {
        let directory = self.directory.path();
        for node in &mut self.nodes {
            match node.state {
                NodeState::Down { since } if since.elapsed() < DOWN_TIME => {}
                NodeState::Down { .. } => {
                    node.process = spawn(&self.executable, directory, node.id, node.addresses)?;
                    node.state = NodeState::NotReady;
                }
                _ => node.state = node.probe_state(&self.prober, directory)?,
            }
        }
        Ok(())
    }

    pub(super) fn leader(&self) -> Option<u64> {
        self.nodes.iter().find(|node| node.state == NodeState::Leader).map(|node| node.id)
    }

    /// Sends SIGKILL to the leader and returns its id. Does nothing unless all nodes are ready,
    /// because three nodes tolerate only one failure.
    pub(super) fn kill_leader(&mut self) -> Option<u64> {
        let followers = self.nodes.iter().filter(|node| node.state == NodeState::Follower).count();
        if followers + 1 < self.nodes.len() {
            return None;
        }

        let leader = self.nodes.iter_mut().find(|node| node.state == NodeState::Leader)?;
        leader.kill();
        Some(leader.id)
    }

    /// Repeats `step` until it succeeds, a node fails or `START_TIMEOUT` passes.
    fn retry(&mut self, step: fn(&Self) -> Result<(), CallError>) -> Result<(), DemoError> {
        let began_at = Instant::now();
        while let Err(error) = step(self) {
            if began_at.elapsed() > START_TIMEOUT {
                return Err(DemoError::NoCluster(error));
            }
            self.supervise()?;
            std::thread::sleep(START_RETRY_INTERVAL);
        }
        Ok(())
    }

    fn probe_all(&self, path: &str) -> Result<(), CallError> {
        self.nodes.iter().try_for_each(|node| self.prober.probe(node.addresses.admin, path))
    }

    fn init(&self) -> Result<(), CallError> {
        let members = self.nodes.iter().map(|node| (node.id, node.addresses.peer.to_string()));
        let body = json!(bodies::InitRequest { members: members.collect() });
        let admin = self.nodes[0].addresses.admin;
        HttpClient::new(START_TIMEOUT).post::<Value>(admin, "/v1/cluster/init", &body).map(drop)
    }
}

impl DemoNode {
    /// Returns `None` while the node is down.
    pub(super) fn pid(&self) -> Option<u32> {
        match self.state {
            NodeState::Down { .. } => None,
            _ => Some(self.process.id()),
        }
    }

    /// Returns the node's current state, or an error if it exited with a nonzero code.
    fn probe_state(
        &mut self,
        prober: &HttpClient,
        directory: &Path,
    ) -> Result<NodeState, DemoError> {
        let admin = self.addresses.admin;
        match self.process.try_wait().map_err(DemoError::Process)? {
            Some(status) if status.code().is_some_and(|code| code != 0) => {
                let log = last_lines(&log_path(directory, self.id));
                Err(DemoError::NodeFailed { node: self.id, status, log })
            }
            // The user may also stop or kill a node.
            Some(_) => Ok(NodeState::Down { since: Instant::now() }),
            None if prober.probe(admin, "/readyz").is_err() => Ok(NodeState::NotReady),
            None if prober.probe(admin, "/leaderz").is_ok() => Ok(NodeState::Leader),
            None => Ok(NodeState::Follower),
        }
    }

    fn kill(&mut self) {
        // These calls fail only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
        self.state = NodeState::Down { since: Instant::now() };
    }
}

impl Drop for DemoNode {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Creates the temporary directory with a copy of the policy, because the user may edit the
/// original before a node restarts.
fn create_directory(policy: &Policy) -> io::Result<TempDir> {
    let directory = TempDir::with_prefix(DIRECTORY_PREFIX)?;
    let policy_directory = directory.path().join(POLICY_DIRECTORY);
    fs::create_dir(&policy_directory)?;

    for (name, text) in policy.sources() {
        let name = Path::new(name).with_extension("toml");
        fs::write(policy_directory.join(name.file_name().unwrap_or_default()), text)?;
    }
    Ok(directory)
}

fn spawn(
    binary: &Path,
    directory: &Path,
    id: u64,
    addresses: Addresses,
) -> Result<Child, DemoError> {
    let log = File::create(log_path(directory, id))
        .map_err(|error| DemoError::Directory(directory.to_owned(), error))?;

    let mut command = Command::new(binary);
    command.current_dir(directory).arg("serve").args(SETTINGS).args([
        format!("--node-id={id}"),
        format!("--data=node-{id}"),
        format!("--policy={POLICY_DIRECTORY}"),
        format!("--listen={}", addresses.binary),
        format!("--peer-listen={}", addresses.peer),
        format!("--admin={}", addresses.admin),
        format!("--http={}", addresses.http),
        format!("--resp={}", addresses.redis),
    ]);
    command.arg("--demo-directory").arg(directory);

    // Settings meant for the user's own server must not apply to the demo's nodes.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TOLLKEEPER_") {
            command.env_remove(name);
        }
    }

    // Signals to the demo's process group must not reach the node, which may have to clean up. The
    // pipe lets the node detect that the demo has died (see `orphans`).
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
    command.spawn().map_err(DemoError::Process)
}

fn log_path(directory: &Path, id: u64) -> PathBuf {
    directory.join(format!("node-{id}.log"))
}

fn last_lines(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_else(|error| format!("(unreadable: {error})"));
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n")
}
