//! Connects the service to the cluster: decisions go through the log, and operators can command the
//! cluster.
//!
//! [`Consensus`], [`Peers`] and [`ClusterControl`] explain the methods. A change must wait until
//! all members know its [rules], and a node keeps its [seat](seat_of) when it gets a new number.
//!
//! [rules]: tollkeeper_cluster::versions

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tollkeeper_cluster::change::Change;
use tollkeeper_cluster::versions::{BATCH_RULES, BILLING_RULES, HOLDS_RULES, OVERRIDE_RULES};
use tollkeeper_cluster::{
    CAUGHT_UP_ENTRIES, CatchUp, ClockRepairError, ClusterNode, Member, MembershipError, NodeId,
    NotLeader, OwnSnapshot, OwnSnapshotError, SeatError, SharedHome, TooLargeToHash, TransferError,
    ask_hosts, confirm, seat_of,
};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::group::{Group, LogHealth, Undecided};
use tollkeeper_engine::memory::Recall;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::logging;
use tollkeeper_platform::metrics::export::MetricsPage;
use tollkeeper_policy::{ChangeResult, OperatorChange};
use tollkeeper_service::observe::activity::{Answer, DiskReport, HISTORY_TIME_MAX, PeerRequest};
use tollkeeper_service::{
    ChangeReply, ClusterControl, ClusterError, ClusterFuture, ClusterStatus, Consensus, EarlyStore,
    GroupReply, NewerChange, NodeReason, Peers, Promotion, ReadinessError, RequestSnapshot,
    Service, SnapshotFailure, SnapshotReport, TakenSnapshot,
};

use crate::host::ServiceHost;
use crate::policy_sources::PolicySources;

use super::ClusterThread;
use super::inviting::{self, InviteError, expect_memory, invite_all};
use super::policy_change::put_in_force;
use super::status::{alarms, status, write_metrics};

/// Makes the service decide, change and save its state through the cluster.
pub(super) fn connect(
    service: &Arc<Service>,
    thread: &ClusterThread,
    host: &Arc<ServiceHost>,
    home: SharedHome,
    self_replaces: bool,
) {
    let node = Arc::clone(&thread.node);
    let runtime = thread.runtime.clone();
    let snapshots = request_snapshot(Arc::clone(&node), home, runtime.clone());
    let host = Arc::clone(host);
    let bridge = ClusterBridge { node, service: Arc::clone(service), host, runtime, self_replaces };
    service.join(Arc::new(bridge));
    service.snapshots().save_with(snapshots);
}

/// Sends the service's groups to the log, and runs its peer requests and commands for the cluster.
struct ClusterBridge {
    node: Arc<ClusterNode>,
    service: Arc<Service>,
    host: Arc<ServiceHost>,
    runtime: tokio::runtime::Handle,
    self_replaces: bool,
}

impl Consensus for ClusterBridge {
    fn perform(
        &self,
        group: &Group,
        policy: u64,
        deadline_nanos: Option<u64>,
        recall: Option<Recall>,
    ) -> GroupReply {
        self.node.shareholder.perform(group, policy, deadline_nanos, recall)
    }

    fn allow(
        &self,
        charges: &[Charge],
        policy: u64,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision> {
        self.node.shareholder.allow(charges, policy, now, readings)
    }

    fn prefetch(&self, charges: &[Charge], pinned: &Pinned<'_>) {
        self.node.shareholder.prefetch(charges, pinned);
    }

    fn early(&self) -> Option<&dyn EarlyStore> {
        Some(self.node.early.as_deref()?)
    }

    fn perform_without_reply(&self, group: &Group, policy: u64) {
        self.node.proposals.perform_unheard(group, policy);
    }

    fn count_shortcuts(&self, denials: u64) {
        self.node.vitals.counts.shortcut_denials.fetch_add(denials, Ordering::Relaxed);
    }

    fn log_health(&self, within: Option<Nanos>) -> LogHealth {
        self.node.proposals.log_health(within)
    }

    fn note_miss(&self, within: Nanos) {
        self.node.note_miss(within);
    }

    fn longest_wait(&self) -> Duration {
        self.node.longest_wait()
    }

    fn wall_clock(&self) -> UtcTime {
        self.node.proposals.wall_clock()
    }

    fn has_caught_up(&self) -> bool {
        self.node.proposals.has_caught_up()
    }

    fn unflushed(&self, charge: &Charge) -> u64 {
        self.node.shareholder.unflushed(charge)
    }

    fn takes_late_charges(&self) -> bool {
        self.node.takes_late_charges()
    }
}

/// Why an operator's command for the cluster has failed.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("node {0} is a member already, and node ids cannot be used again; choose another")]
    AlreadyMember(NodeId),
    #[error("node {node} is on seat {seat} already")]
    SeatTaken { node: NodeId, seat: NodeId },
    #[error("node {0} was removed, and node ids cannot be used again; choose another")]
    WasRemoved(NodeId),
    #[error(
        "node {node} is a learner already, with address {address}; remove it first, and then add \
         the node with another id"
    )]
    AlreadyLearner { node: NodeId, address: String },
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    #[error(transparent)]
    Invite(#[from] InviteError),
    #[error(transparent)]
    Seat(#[from] SeatError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Snapshot(#[from] OwnSnapshotError),
    #[error(transparent)]
    Clock(#[from] ClockRepairError),
    #[error(transparent)]
    Hash(#[from] TooLargeToHash),
    #[error("the log has not taken the gap that this removal leaves in the totals; try again")]
    UncoveredRemoval,
    #[error("the node is stopping")]
    Stopping,
}

impl ClusterBridge {
    fn change(&self, change: Bytes) -> ChangeReply {
        if let Err(older) = self.node.is_known_to_all(&change) {
            return Box::pin(core::future::ready(Ok(Err(NodeReason::new(older)))));
        }
        let answer = self.node.proposals.change(change);
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let result = answer.await.unwrap_or(Err(Undecided::Unknown))?;
            if result.as_ref().is_ok_and(ChangeResult::has_changed_overrides) {
                node.shareholder.recall_all().await;
            }
            Ok(result.map_err(NodeReason::new))
        })
    }

    /// Runs `work` with the node on the cluster's thread.
    fn on_cluster_thread<T, F>(&self, work: impl FnOnce(Arc<ClusterNode>) -> F) -> ClusterFuture<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, CommandError>> + Send + 'static,
    {
        let work = self.runtime.spawn(work(Arc::clone(&self.node)));
        Box::pin(async move {
            let result = work.await.unwrap_or(Err(CommandError::Stopping));
            result.map_err(|error| ClusterError::Refused(error.to_string()))
        })
    }
}

impl Peers for ClusterBridge {
    fn presence(&self) -> BTreeMap<u64, bool> {
        self.node.presence()
    }

    fn run_of(&self, node: u64) -> Option<u64> {
        self.node.run_of(node)
    }

    fn is_removed(&self) -> bool {
        self.node.is_removed()
    }

    fn is_in_contact(&self) -> bool {
        self.node.is_in_contact()
    }

    fn node(&self) -> u64 {
        self.node.proposals.node()
    }

    fn other_leader(&self) -> Option<u64> {
        self.node.leader().filter(|leader| *leader != self.node())
    }

    fn older_member(&self) -> Option<u64> {
        self.node.member_with_rules(|rules| rules.is_some_and(|rules| rules < BATCH_RULES))
    }

    fn obstacle_to(&self, change: NewerChange) -> Option<String> {
        let rules = match change {
            NewerChange::Batch => BATCH_RULES,
            NewerChange::Override => OVERRIDE_RULES,
            NewerChange::Credits | NewerChange::Increx => BILLING_RULES,
            NewerChange::PartialRevocation => HOLDS_RULES,
        };
        self.node.all_know(rules).err().map(|older| older.to_string())
    }

    fn write_metrics(&self, page: &mut MetricsPage) {
        write_metrics(page, &self.node, &self.service);
    }

    fn peer_count(&self) -> Option<u64> {
        Some(self.node.peer_statuses().len() as u64)
    }

    fn shortcut_denials(&self) -> u64 {
        self.node.vitals.counts.shortcut_denials.load(Ordering::Relaxed)
    }

    fn commit_p50_nanos(&self) -> Option<u64> {
        let commits = self.node.vitals.counts.commit_times();
        (commits.count > 0).then_some(commits.p50_nanos)
    }

    fn status(&self) -> ClusterFuture<ClusterStatus> {
        let service = Arc::clone(&self.service);
        let problem = self.problem();
        self.on_cluster_thread(|node| async move { Ok(status(&node, &service, problem)) })
    }

    fn alarms(&self) -> Vec<String> {
        alarms(&self.node, &self.service).filter_map(|(_, text)| text).collect()
    }

    fn disk(&self) -> Option<DiskReport> {
        let disk = self.node.disk_use();
        Some(DiskReport { log_bytes: disk.log, free_bytes: disk.free })
    }

    fn ask_others(&self, request: PeerRequest) -> ClusterFuture<Vec<(u64, Option<Answer>)>> {
        self.on_cluster_thread(|node| async move {
            let view = node.raft_status();
            let others =
                view.members.iter().map(|member| member.node).filter(|id| *id != view.node);
            let within = matches!(request, PeerRequest::History(_)).then_some(HISTORY_TIME_MAX);
            Ok(ask_hosts(&node.peers, others.collect(), &request, within).await)
        })
    }

    fn readiness(&self) -> Option<Result<String, ReadinessError>> {
        Some(match self.node.readiness() {
            Err(not_ready) => Err(ReadinessError::Cluster(NodeReason::new(not_ready))),
            Ok(()) if self.host.has_policy() => Ok("in contact with a majority".to_owned()),
            Ok(()) => Err(ReadinessError::NoPolicy),
        })
    }
}

impl ClusterControl for ClusterBridge {
    fn apply_change(&self, change: &OperatorChange) -> ChangeReply {
        self.change(Change::encode_operator(change))
    }

    fn apply_policy(&self, origin: String, texts: Vec<(String, String)>) -> ChangeReply {
        let node = Arc::clone(&self.node);
        let host = Arc::clone(&self.host);
        let policy = PolicySources { origin, texts };
        let work = self.runtime.spawn(async move { put_in_force(&node, &host, policy).await });
        Box::pin(async {
            let result = work.await.unwrap_or(Err(Undecided::Unknown))?;
            Ok(result.map_err(NodeReason::new))
        })
    }

    fn add(&self, node: u64, peer: String) -> ClusterFuture<u64> {
        let self_replaces = self.self_replaces;
        let identity = self.host.identity();
        let used = self.host.service.memory().stats().used;
        self.on_cluster_thread(|running| async move {
            running.must_lead()?;
            if running.is_voter(node) {
                return Err(CommandError::AlreadyMember(node));
            }

            let mut members = running.raft_status().members.into_iter();
            match members.find(|other| other.node != node && seat_of(other.node) == node) {
                Some(other) if !other.is_voter && other.peer == peer => return Ok(other.node),
                Some(other) => {
                    return Err(CommandError::SeatTaken { node: other.node, seat: node });
                }
                None => {}
            }
            if running.was_removed(node) && self_replaces && node == seat_of(node) {
                let member = Member { peer, clients: String::new() };
                return Ok(running.fill_seat(node, member, identity).await?);
            }
            if running.was_removed(node) {
                return Err(CommandError::WasRemoved(node));
            }

            match running.learner(node) {
                Some(member) if member.peer == peer => {}
                Some(member) => {
                    return Err(CommandError::AlreadyLearner { node, address: member.peer });
                }
                None => {
                    let member = inviting::member(node, &peer)?;
                    let joins = async {
                        let invited = [(node, member.clone())].into();
                        invite_all(&running.peers, &invited, identity).await?;
                        expect_memory(&running.peers, node, used).await?;
                        running.add_learner(node, member.clone()).await.map_err(CommandError::from)
                    };
                    running.while_joining(node, joins).await?;
                    confirm(&running.peers, &[node]).await;
                }
            }
            Ok(node)
        })
    }

    fn promote(&self, node: u64) -> ClusterFuture<Promotion> {
        self.on_cluster_thread(|running| async move {
            Ok(match running.promote(node).await? {
                CatchUp::Votes => Promotion::Votes,
                CatchUp::Learns { lag } => Promotion::Learns { lag, lag_max: CAUGHT_UP_ENTRIES },
            })
        })
    }

    fn remove(&self, node: u64) -> ClusterFuture<()> {
        let service = Arc::clone(&self.service);
        self.on_cluster_thread(|running| async move {
            let has_other_voter = running.raft.voter_ids().any(|voter| voter != node);
            if has_other_voter && running.must_lead().is_ok() {
                if !service.absences().cover_removal(node).await {
                    return Err(CommandError::UncoveredRemoval);
                }
                if !service.standings().ask_to_leave(node).await {
                    logging::warn!(node, "the node has not settled, so its removal leaves a gap");
                }
            }
            Ok(running.remove(node).await?)
        })
    }

    fn transfer(&self, to: Option<u64>) -> ClusterFuture<u64> {
        self.on_cluster_thread(|running| async move { Ok(running.transfer(to).await?) })
    }

    fn snapshot(&self) -> ClusterFuture<()> {
        self.on_cluster_thread(|running| async move { Ok(running.compact().await?) })
    }

    fn repair_clock(&self) -> ClusterFuture<()> {
        self.on_cluster_thread(|running| async move { Ok(running.repair_clock().await?) })
    }

    fn request_hash(&self) -> ClusterFuture<()> {
        self.on_cluster_thread(|running| async move {
            running.must_lead()?;
            Ok(running.request_hash()?)
        })
    }
}

/// Returns what takes a snapshot of this node.
fn request_snapshot(
    node: Arc<ClusterNode>,
    home: SharedHome,
    runtime: tokio::runtime::Handle,
) -> RequestSnapshot {
    Box::new(move || {
        let node = Arc::clone(&node);
        let home = Arc::clone(&home);
        let (reply, answer) = oneshot::channel();
        runtime.spawn(async move {
            // The caller may have gone.
            let _ = reply.send(take_snapshot(&node, home).await);
        });
        answer
    })
}

async fn take_snapshot(
    node: &ClusterNode,
    home: SharedHome,
) -> Result<TakenSnapshot, SnapshotFailure> {
    let began = SystemClock::raw();
    let OwnSnapshot { number, totals, .. } = node
        .snapshot_now()
        .await
        .map_err(|error| SnapshotFailure::NotWritten(NodeReason::new(error)))?;
    let seconds = SystemClock::raw().saturating_sub(began) as f64 / 1e9;

    // Another snapshot may be written now, and keeps the lock.
    let read = tokio::task::spawn_blocking(move || {
        let home = home.lock().unwrap_or_else(PoisonError::into_inner);
        (home.path_of(number), home.bytes(number))
    });
    let (file, bytes) =
        read.await.map_err(|error| SnapshotFailure::NotWritten(NodeReason::new(error)))?;
    let bytes = bytes.map_err(|error| SnapshotFailure::Unreadable {
        file: file.clone(),
        reason: NodeReason::new(error),
    })?;

    let counters = totals.counters();
    let length = totals.bytes;
    let report = SnapshotReport { file, counters, bytes: length, seconds };
    Ok(TakenSnapshot { report, bytes: Box::new(bytes) })
}
