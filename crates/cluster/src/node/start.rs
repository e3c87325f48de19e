//! Assembles a [`ClusterNode`], configures openraft and spawns the background tasks.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::{Config, Raft, SnapshotPolicy};
use tokio::sync::Notify;

use crate::batcher::{Batcher, Inbox};
use crate::early::EarlyReplies;
use crate::host::{Clocks, Host};
use crate::peer::{BoxFuture, Links, LocalNode, Net, Peers};
use crate::priority_list::PriorityList;
use crate::proposals::Proposals;
use crate::share_holder::LocalShareHolder;
use crate::state_machine::StateMachine;
use crate::stats::NodeStats;
use crate::stats::files::DamageReporter;
use crate::storage::log_budget::{BudgetedLog, LogBudget, LogCapacity};
use crate::storage::log_store::LogStore;
use crate::storage::shared::SharedStorage;
use crate::storage::snapshots::{DiskSnapshotStore, startup_snapshot};
use crate::timing::Timing;
use crate::timing::tuning::Tuning;
use crate::types::NodeId;

use super::compaction::run_compaction;
use super::damage::run_scrubber;
use super::heartbeats::run_heartbeats;
use super::messages::{MessageHandler, PeerLinks};
use super::monitor::monitor;
use super::role_watcher::watch_role;
use super::shares::run_share_manager;
use super::{APPEND_ENTRIES_MAX, ClusterNode};

/// The timeout for installing a snapshot.
const INSTALL_MILLIS: u64 = 120_000;

/// The maximum number of entries between snapshots. `compaction` also triggers snapshots by size.
const SNAPSHOT_ENTRIES: u64 = 100_000;

/// Everything that is needed to start a [`ClusterNode`].
pub struct NodeParts {
    pub local: LocalNode,
    /// The address on which to listen for peers.
    pub listen: String,
    pub storage: SharedStorage,
    /// The Raft log, already opened.
    pub log: Arc<tollkeeper_disk::log::Log>,
    pub log_budget: LogBudget,
    pub host: Arc<dyn Host>,
    pub clocks: Arc<dyn Clocks>,
    pub net: Arc<dyn Net>,
    /// A random number that distinguishes this process from earlier ones of the same node.
    pub incarnation: u64,
    pub timing: Timing,
    pub tuning: Tuning,
    /// Whether the node sends early replies while it is the leader.
    pub replies_early: bool,
    /// A leader transfers leadership to a healthy voter whose priority is higher than its own.
    pub leader_priorities: PriorityList,
}

impl NodeParts {
    /// Creates the statistics, with the settings that the node reports in its status.
    fn stats(&self) -> Arc<NodeStats> {
        let stats = NodeStats::new(&self.tuning);
        let priorities = &self.leader_priorities;
        stats.report.replies_early.store(self.replies_early, Ordering::Relaxed);
        stats.report.priority.store(priorities.priority(self.local.node), Ordering::Relaxed);
        stats.report.priorities_digest.store(priorities.digest(), Ordering::Relaxed);
        Arc::new(stats)
    }

    fn early_replies(&self, proposals: &Arc<Proposals>) -> Option<Arc<EarlyReplies>> {
        let host = Arc::clone(&self.host);
        let clocks = Arc::clone(&self.clocks);
        self.replies_early.then(|| Arc::new(EarlyReplies::new(host, clocks, Arc::clone(proposals))))
    }

    /// Creates the state machine, and the share holder that it notifies of applied entries.
    fn state_machine(
        &self,
        proposals: &Arc<Proposals>,
        stats: &Arc<NodeStats>,
        early: Option<Arc<EarlyReplies>>,
    ) -> io::Result<(StateMachine, Arc<LocalShareHolder>)> {
        let share_holder = Arc::new(LocalShareHolder::new(
            Arc::clone(&self.host),
            Arc::clone(proposals),
            Arc::clone(&self.clocks),
            self.timing,
        ));
        let machine = StateMachine::new(
            Arc::clone(&self.host),
            Arc::clone(proposals),
            Arc::clone(stats),
            Arc::clone(&self.clocks),
            Arc::clone(&self.storage),
            Arc::clone(&self.local.removed),
        );

        let first = startup_snapshot(&self.storage, &self.log, self.local.node)?;
        Ok((machine.for_node(Arc::clone(&share_holder), early, first), share_holder))
    }
}

impl ClusterNode {
    /// Starts a node, with all of its tasks on the caller's tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if Raft rejects the data on disk, or if the peer address cannot be bound.
    pub fn start(parts: NodeParts) -> BoxFuture<'static, io::Result<Arc<Self>>> {
        // Without the box, every crate that awaits this future would compile all of Raft.
        Box::pin(Self::start_raft(parts))
    }

    async fn start_raft(parts: NodeParts) -> io::Result<Arc<Self>> {
        let NodeParts { incarnation, timing, tuning, .. } = parts;
        let node = parts.local.node;
        let stats = parts.stats();
        let proposals =
            Arc::new(Proposals::new(node, incarnation, Arc::clone(&parts.clocks), timing, tuning));
        let early_replies = parts.early_replies(&proposals);
        let priorities = parts.leader_priorities.clone();
        let (machine, share_holder) =
            parts.state_machine(&proposals, &stats, early_replies.clone())?;

        let NodeParts { mut local, listen, storage, log, log_budget, host, clocks, net, .. } =
            parts;
        local.incarnation = incarnation;
        let config = Arc::new(config(timing).map_err(io::Error::other)?);
        let vote = log.vote();
        let led = vote.filter(|vote| vote.is_committed && vote.node == node);
        let log = Arc::new(BudgetedLog::new(log, log_budget));
        let store = LogStore::new(Arc::clone(&log.log), Arc::clone(&proposals))
            .with_damage_reporter(DamageReporter::new(Arc::clone(&stats), Arc::clone(&clocks)))
            .with_deferred_data();
        let machine = machine.with_log(store.clone());

        let inbox: Arc<Inbox> = Arc::default();
        let connections: Arc<Mutex<HashMap<NodeId, u64>>> = Arc::default();
        let handler = MessageHandler {
            inbox: Arc::clone(&inbox),
            proposals: Arc::clone(&proposals),
            stats: Arc::clone(&stats),
            host: Arc::clone(&host),
            clocks: Arc::clone(&clocks),
            log: Arc::clone(&log) as Arc<dyn LogCapacity>,
            connections: Arc::clone(&connections),
        };
        let snapshots = Arc::new(DiskSnapshotStore {
            storage: Arc::clone(&storage),
            host: Arc::clone(&host),
            log: Arc::clone(&log),
        });
        let listener = net.listen(&listen).await?;
        let peers = Peers::new(Arc::clone(&net), local, snapshots, Arc::new(handler), timing);
        let links = Arc::new(PeerLinks { peers: peers.clone(), connections });

        let raft = Raft::new(node, config, peers.network_factory(), store, machine).await;
        let raft = raft.map_err(io::Error::other)?;

        let running = Arc::new(Self {
            raft,
            proposals,
            share_holder,
            early_replies,
            stats,
            peers,
            timing,
            has_restarted: vote.is_some(),
            last_led_term: led.map_or(0, |vote| vote.term).into(),
            priorities,
            host,
            clocks,
            log,
            peer_statuses: Mutex::default(),
            last_responses: Mutex::default(),
            peer_progress: Mutex::default(),
            inbox,
            links,
            joining: Mutex::default(),
            membership_lock: tokio::sync::Mutex::default(),
        });

        let peers = running.peers.clone();
        let raft = running.raft.clone();
        tokio::spawn(async move { peers.serve(listener, raft).await });
        running.spawn_tasks(storage, incarnation);
        Ok(running)
    }

    fn spawn_tasks(self: &Arc<Self>, storage: SharedStorage, incarnation: u64) {
        let tick = self.peers.tick();
        let batcher = Batcher::new(
            self.raft.clone(),
            Arc::clone(&self.proposals),
            Arc::clone(&self.inbox),
            Arc::clone(&self.links) as Arc<dyn Links>,
            Arc::clone(&self.host),
            Arc::clone(&self.clocks),
            Arc::clone(&self.stats),
        )
        .with_early_replies(self.early_replies.clone());
        tokio::spawn(batcher.run(Arc::clone(&self.log) as Arc<dyn LogCapacity>, tick));

        tokio::spawn(run_heartbeats(Arc::downgrade(self), tick));
        tokio::spawn(run_scrubber(Arc::downgrade(self), Arc::clone(&storage)));
        tokio::spawn(run_compaction(Arc::downgrade(self), storage, tick));
        tokio::spawn(run_share_manager(Arc::downgrade(self), incarnation));

        let role_changed = Arc::new(Notify::new());
        tokio::spawn(watch_role(Arc::downgrade(self), Arc::clone(&role_changed)));
        tokio::spawn(monitor(Arc::downgrade(self), role_changed, tick));
    }
}

fn config(timing: Timing) -> Result<Config, openraft::ConfigError> {
    let millis = |wait: Duration| wait.as_millis() as u64;
    let config = Config {
        cluster_name: "tollkeeper".to_owned(),
        // This serves only as the timeout for a heartbeat. The `heartbeats` task sends them.
        heartbeat_interval: millis(timing.heartbeat()),
        enable_tick: false,
        election_timeout_min: millis(timing.election),
        election_timeout_max: millis(timing.election_max()),
        install_snapshot_timeout: INSTALL_MILLIS,
        max_payload_entries: APPEND_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        // Leave purging to `compaction`, because openraft's own rule would ignore `--keep-log`.
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A restarted leader would otherwise campaign immediately, without a pre-vote, and its
        // higher term could depose its successor.
        enable_leader_restore: Some(false),
        quorum_loss_probe_interval: Some(millis(timing.quorum_loss_probe_interval())),
        ..Config::default()
    };
    config.validate()
}
