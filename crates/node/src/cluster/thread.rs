//! The thread that runs Raft and the peer connections, and its graceful shutdown.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::watch;
use tollkeeper_cluster::{
    ClusterNode, Host, Member, MemberFault, NodeId, NodeParts, release_shares,
};
use tollkeeper_disk::{DiskError, replacement_remedy};
use tollkeeper_platform::logging;

use crate::{EXIT_RAFT_ENDED, EXIT_REPLACE, StartError};

use super::event_loop::EventLoop;
use super::system_error;

/// How long a stopping leader waits for another node to take over. This does not scale with the
/// election timeout, because the process must exit on time.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(2);

/// How long a stopping node tries to flush and release its quota shares.
const FINAL_FLUSH_TIME_MAX: Duration = Duration::from_millis(2500);

/// How long `drop` waits for Raft to stop. Giving up loses nothing, because the log is always
/// complete.
const STOP_TIME_MAX: Duration = Duration::from_millis(300);

/// The deadline for all of `prepare_shutdown`, whose last step is a snapshot. The process must exit
/// within 4 seconds of the signal.
const SHUTDOWN_PREPARATION_TIME_MAX: Duration = Duration::from_millis(3300);

/// A stopping node skips its snapshot if there is less log than this to replay, because replay is
/// then faster.
const REPLAY_BYTES_MIN: u64 = 1 << 20;

const POLICY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A handle to the cluster thread. Dropping the handle stops the thread.
pub(crate) struct ClusterThread {
    pub(super) node: Arc<ClusterNode>,
    pub(super) runtime: tokio::runtime::Handle,
    host: Arc<dyn Host>,
    stop: watch::Sender<bool>,
    /// Disconnected when the thread ends. Unlike a join, this can be awaited with a timeout.
    ended: mpsc::Receiver<()>,
}

impl ClusterThread {
    /// Spawns the thread, and blocks until the node has started. If `members` is not empty, the
    /// node initializes a new cluster with that membership.
    pub(super) fn start(
        parts: NodeParts,
        members: BTreeMap<NodeId, Member>,
    ) -> Result<Self, StartError> {
        let polled_log = Arc::clone(&parts.log);
        let written = Arc::clone(&parts.log);
        let event_loop =
            EventLoop::new(move || polled_log.has_inline_batch(), move || written.write_inline());
        let event_loop = event_loop.map_err(system_error("event loop"))?;
        parts.log.enable_inline_writes();

        let handle = event_loop.handle();
        let host = Arc::clone(&parts.host);
        let (started, start) = mpsc::channel();
        let (stop, stopped) = watch::channel(false);
        let (ends, ended) = mpsc::channel();
        let thread = std::thread::Builder::new().name("cluster".to_owned()).spawn(move || {
            let _ends: mpsc::Sender<()> = ends;
            let failed = started.clone();
            let ran = event_loop.run(run_node(parts, members, started, stopped));
            if let Err(error) = ran {
                let _ = failed.send(Err(error));
            }
        });
        thread.map_err(system_error("cluster thread"))?;

        let node = start.recv().map_err(|_| io::Error::other("the thread has panicked")).flatten();
        let node = node.map_err(|error| match error.downcast::<DiskError>() {
            Ok(error) => StartError::Data(error),
            Err(error) => system_error("cluster node")(error),
        })?;
        Ok(Self { node, runtime: handle, host, stop, ended })
    }

    /// Waits until the node has applied a policy.
    pub(crate) async fn wait_for_policy(&self) {
        while self.host.policy_version() == 0 {
            tokio::time::sleep(POLICY_POLL_INTERVAL).await;
        }
    }

    async fn transfer_leadership(&self) {
        let node = Arc::clone(&self.node);
        if node.leader() != Some(node.proposals.node()) {
            return;
        }
        let transferred = self.runtime.spawn(async move { node.leadership().transfer(None).await });
        match tokio::time::timeout(TRANSFER_TIME_MAX, transferred).await {
            Ok(Ok(Ok(leader))) => logging::info!(leader, "transferred leadership"),
            Ok(Ok(Err(error))) => {
                logging::warn!(why = error.to_string(), "could not transfer leadership")
            }
            _ => logging::warn!("could not transfer leadership in time"),
        }
    }

    async fn stop_early_replies(&self) {
        if let Some(early_replies) = self.node.early_replies.clone() {
            let _ = self.runtime.spawn(async move { early_replies.stop().await }).await;
        }
    }

    async fn release_shares(&self) {
        let node = Arc::clone(&self.node);
        let result = self.runtime.spawn(async move { release_shares(&node).await });
        if tokio::time::timeout(FINAL_FLUSH_TIME_MAX, result).await.is_err() {
            logging::warn!(
                "the final flush did not reach a quorum in time; this node's quota shares may be \
                 written off"
            );
        }
    }

    /// Prepares for shutdown: stops early replies, releases quota shares, transfers leadership and
    /// takes a snapshot, as far as time allows. The node remains a member.
    pub(crate) async fn prepare_shutdown(&self) {
        let node = Arc::clone(&self.node);
        node.announce_shutdown();
        let leave = async {
            tokio::join!(self.stop_early_replies(), self.release_shares());
            self.transfer_leadership().await;
            if node.snapshots().bytes_to_replay() >= REPLAY_BYTES_MIN {
                let snapshot = async move { node.snapshots().take_at(node.status().applied).await };
                let _ = self.runtime.spawn(snapshot).await;
            }
        };
        if tokio::time::timeout(SHUTDOWN_PREPARATION_TIME_MAX, leave).await.is_err() {
            logging::info!(
                "timed out taking a final snapshot; the log will be replayed at the next start \
                 instead"
            );
        }
    }
}

impl Drop for ClusterThread {
    fn drop(&mut self) {
        let _ = self.stop.send(true);
        let _ = self.ended.recv_timeout(STOP_TIME_MAX);
    }
}

/// Starts the node, reports the result to `started`, and runs until stopped. Exits the process if
/// Raft fails or a peer reports that this node is a clone or has lost data.
async fn run_node(
    parts: NodeParts,
    members: BTreeMap<NodeId, Member>,
    started: mpsc::Sender<io::Result<Arc<ClusterNode>>>,
    mut stopped: watch::Receiver<bool>,
) {
    let running = ClusterNode::start(parts).await;
    let node = match running {
        Ok(node) => node,
        Err(error) => {
            let _ = started.send(Err(error));
            return;
        }
    };
    if !members.is_empty()
        && let Err(error) = node.initialize(members).await
    {
        logging::error!(error = error.to_string(), "the new cluster could not be started");
    }
    let _ = started.send(Ok(Arc::clone(&node)));

    tokio::select! {
        _ = stopped.wait_for(|stop| *stop) => node.stop().await,
        why = node.wait_stopped() => exit_on_raft_failure(node.proposals.node(), &why),
        (by, member_fault) = node.wait_for_fault() => exit_on_member_fault(node.proposals.node(), by, &member_fault),
    }
}

fn exit_on_raft_failure(node: NodeId, why: &str) -> ! {
    logging::error!(
        why,
        "Raft failed; stopping this node while the other nodes continue: restart the node. If the \
         failure recurs, {}",
        replacement_remedy(node)
    );
    std::process::exit(EXIT_RAFT_ENDED.into());
}

/// Exits because the peer `by` knows that this node is a clone or has lost data.
fn exit_on_member_fault(node: NodeId, by: NodeId, fault: &MemberFault) -> ! {
    match fault {
        MemberFault::Duplicate(_) => logging::error!(
            "this process is a clone: node {by} is connected to another process with Raft node id \
             {node}. Stopping; delete this clone's data directory"
        ),
        MemberFault::Empty | MemberFault::Regressed => logging::error!(
            "node {by} reports that node {node} previously had a longer log, so this data \
             directory is an older copy; stopping. If node {node} is running elsewhere, delete \
             this clone. Otherwise {}",
            replacement_remedy(node)
        ),
    }
    std::process::exit(EXIT_REPLACE.into());
}
