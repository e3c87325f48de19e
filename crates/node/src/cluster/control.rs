//! Connects the service to the cluster, so that decisions go through the log and operators can run
//! cluster commands.
//!
//! The methods are documented on [`Consensus`], [`Peers`] and [`ClusterControl`]. A change is
//! accepted only once all members support its [apply version](tollkeeper_cluster::versions).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tollkeeper_cluster::change::Change;
use tollkeeper_cluster::versions::APPLY_VERSION_MIN;
use tollkeeper_cluster::{
    CAUGHT_UP_ENTRIES, CatchUpStatus, ClockRepairError, ClusterNode, LocalSnapshot,
    LocalSnapshotError, Member, MembershipChanges, MembershipError, NodeId, NotLeader,
    ReplacementError, SharedStorage, TransferError, confirm, confirm_applied, query_hosts,
    replace_empty_node, request_checksum, stable_node_id,
};
use tollkeeper_engine::batch::{CommandBatch, LogHealth, SubmitError};
use tollkeeper_engine::billing::totals::{LastResponse, Span};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::{Nanos, Now, UtcTime};
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::logging;
use tollkeeper_platform::metrics::export::MetricsPage;
use tollkeeper_policy::{ChangeResult, OperatorChange};
use tollkeeper_service::check::TimeOfDeathError;
use tollkeeper_service::observe::activity::{
    DiskReport, HISTORY_TIMEOUT, PeerRequest, PeerResponse, Stage, StageTotals,
};
use tollkeeper_service::{
    BatchReply, ChangeReply, ClusterControl, ClusterError, ClusterFuture, ClusterStatus, Consensus,
    EarlyReplyStore, NodeError, Peers, PolicySubmission, Promotion, ReadinessError,
    RequestSnapshot, Service, SnapshotFailure, SnapshotReport, TakenSnapshot,
};

use crate::host::ServiceHost;
use crate::policy_sources::PolicySources;

use super::ClusterThread;
use super::invite::{self, InviteError, ensure_memory, invite_all};
use super::policy_change::activate;
use super::status::{alarms, stage_totals, status, write_metrics};

/// Routes the commands, operator changes and snapshot requests of `service` to the cluster.
pub(super) fn connect(
    service: &Arc<Service>,
    thread: &ClusterThread,
    host: &Arc<ServiceHost>,
    storage: SharedStorage,
    self_replace: bool,
) {
    let node = Arc::clone(&thread.node);
    let runtime = thread.runtime.clone();
    let snapshots = snapshot_requester(Arc::clone(&node), storage, runtime.clone());
    let host = Arc::clone(host);
    let bridge = ClusterBridge { node, service: Arc::clone(service), host, runtime, self_replace };
    service.join(Arc::new(bridge));
    service.snapshots().set_request_fn(snapshots);
}

/// The service's interface to the cluster.
struct ClusterBridge {
    node: Arc<ClusterNode>,
    service: Arc<Service>,
    host: Arc<ServiceHost>,
    /// The runtime of the cluster thread.
    runtime: tokio::runtime::Handle,
    self_replace: bool,
}

impl Consensus for ClusterBridge {
    fn submit(
        &self,
        batch: &CommandBatch,
        policy: u64,
        deadline_nanos: Option<u64>,
        flush_wait: Option<FlushWait>,
    ) -> BatchReply {
        self.node.share_holder.submit(batch, policy, deadline_nanos, flush_wait)
    }

    fn try_allow(
        &self,
        charges: &[Charge],
        policy: u64,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision> {
        self.node.share_holder.try_allow(charges, policy, now, readings)
    }

    fn prefetch(&self, charges: &[Charge], pinned: &Pinned<'_>) {
        self.node.share_holder.prefetch(charges, pinned);
    }

    fn early_store(&self) -> Option<&dyn EarlyReplyStore> {
        Some(self.node.early_replies.as_deref()?)
    }

    fn submit_without_reply(&self, batch: &CommandBatch, policy: u64) {
        self.node.proposals.submit_without_reply(batch, policy);
    }

    fn count_shortcuts(&self, denials: u64) {
        self.node.stats.counts.shortcut_denials.fetch_add(denials, Ordering::Relaxed);
    }

    fn log_health(&self, within: Option<Nanos>) -> LogHealth {
        self.node.proposals.log_health(within)
    }

    fn record_deadline_miss(&self, within: Nanos) {
        self.node.health().record_deadline_miss(within);
    }

    fn proposal_timeout(&self) -> Duration {
        self.node.proposal_timeout()
    }

    fn system_clock(&self) -> UtcTime {
        self.node.proposals.wall_clock()
    }

    fn has_caught_up(&self) -> bool {
        self.node.proposals.has_caught_up()
    }

    fn unflushed(&self, charge: &Charge) -> u64 {
        self.node.share_holder.unflushed(charge)
    }
}

/// The reason that an operator's cluster command failed.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error("node {0} is already a member, and node ids cannot be reused; choose another id")]
    AlreadyMember(NodeId),
    #[error("node {node} already uses --node-id {stable_node_id}")]
    StableNodeIdInUse { node: NodeId, stable_node_id: NodeId },
    #[error("node {0} was removed, and node ids cannot be reused; choose another id")]
    WasRemoved(NodeId),
    #[error(
        "node {node} is already a learner, with address {address}; remove it first, then add the \
         node with another id"
    )]
    AlreadyLearner { node: NodeId, address: String },
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    #[error(transparent)]
    Invite(#[from] InviteError),
    #[error(transparent)]
    Replacement(#[from] ReplacementError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error("{0}; leader priorities are suspended nevertheless")]
    TransferTimedOut(TransferError),
    #[error(transparent)]
    Snapshot(#[from] LocalSnapshotError),
    #[error(transparent)]
    Clock(#[from] ClockRepairError),
    #[error(transparent)]
    TimeOfDeath(#[from] TimeOfDeathError),
    #[error("the node is stopping")]
    Stopping,
}

impl ClusterBridge {
    /// Proposes an encoded change, unless a member is too old to apply it.
    fn submit_change(&self, change: Bytes) -> ChangeReply {
        if let Err(older) = self.node.check_change_supported(&change) {
            return Box::pin(core::future::ready(Ok(Err(NodeError::new(older)))));
        }
        let answer = self.node.proposals.submit_change(change);
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let result = answer.await.unwrap_or(Err(SubmitError::UnknownOutcome))?;
            if result.as_ref().is_ok_and(ChangeResult::has_changed_overrides) {
                node.share_holder.wait_for_all_flushes().await;
            }
            Ok(result.map_err(NodeError::new))
        })
    }

    /// Spawns `work` on the cluster thread. Dropping the returned future does not cancel the work.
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
    fn connectivity(&self) -> BTreeMap<u64, bool> {
        self.node.connectivity()
    }

    fn incarnation_of(&self, node: u64) -> Option<u64> {
        self.node.incarnation_of(node)
    }

    fn last_response(&self, node: u64) -> Option<LastResponse> {
        self.node.last_response(node)
    }

    fn report_flushed_until(&self, second: u32) {
        self.node.report_flushed_until(second);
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

    fn leader(&self) -> Option<u64> {
        self.node.leader()
    }

    fn last_led_term(&self) -> u64 {
        self.node.last_led_term()
    }

    fn has_restarted(&self) -> bool {
        self.node.has_restarted
    }

    fn other_leader(&self) -> Option<u64> {
        self.node.leader().filter(|leader| *leader != self.node())
    }

    fn write_metrics(&self, page: &mut MetricsPage) {
        write_metrics(page, &self.node, &self.service);
    }

    fn peer_count(&self) -> Option<u64> {
        Some(self.node.peer_statuses().len() as u64)
    }

    fn shortcut_denials(&self) -> u64 {
        self.node.stats.counts.shortcut_denials.load(Ordering::Relaxed)
    }

    fn commit_p50_nanos(&self) -> Option<u64> {
        let commits = self.node.stats.counts.commit_times();
        (commits.count > 0).then_some(commits.p50_nanos)
    }

    fn stage_totals(&self) -> BTreeMap<Stage, StageTotals> {
        stage_totals(&self.node)
    }

    fn status(&self) -> ClusterFuture<ClusterStatus> {
        let service = Arc::clone(&self.service);
        let problem = self.unready_reason();
        self.on_cluster_thread(|node| async move { Ok(status(&node, &service, problem)) })
    }

    fn alarms(&self) -> Vec<String> {
        alarms(&self.node, &self.service).filter_map(|(_, text)| text).collect()
    }

    fn disk(&self) -> Option<DiskReport> {
        let disk = self.node.disk_usage();
        Some(DiskReport { log_bytes: disk.log, free_bytes: disk.free })
    }

    fn query_peers(&self, request: PeerRequest) -> ClusterFuture<Vec<(u64, Option<PeerResponse>)>> {
        self.on_cluster_thread(|node| async move {
            let view = node.raft_status();
            let others =
                view.members.iter().map(|member| member.node).filter(|id| *id != view.node);
            let within = matches!(request, PeerRequest::History(_)).then_some(HISTORY_TIMEOUT);
            Ok(query_hosts(&node.peers, others.collect(), &request, within).await)
        })
    }

    fn readiness(&self) -> Option<Result<String, ReadinessError>> {
        Some(match self.node.readiness() {
            Err(not_ready) => Err(ReadinessError::Cluster(NodeError::new(not_ready))),
            Ok(()) if self.host.has_policy() => Ok("in contact with a majority".to_owned()),
            Ok(()) => Err(ReadinessError::NoPolicy),
        })
    }
}

impl ClusterControl for ClusterBridge {
    fn apply_change(&self, change: &OperatorChange) -> ChangeReply {
        self.submit_change(Change::encode_operator(change))
    }

    fn confirm_changes(&self) -> ClusterFuture<Vec<u64>> {
        self.on_cluster_thread(|node| async move { Ok(confirm_applied(&node).await) })
    }

    fn apply_policy(&self, submission: PolicySubmission) -> ChangeReply {
        let PolicySubmission { origin, texts, metadata } = submission;
        let node = Arc::clone(&self.node);
        let host = Arc::clone(&self.host);
        let policy = PolicySources { origin, texts };
        let work =
            self.runtime.spawn(async move { activate(&node, &host, policy, metadata).await });
        Box::pin(async {
            let result = work.await.unwrap_or(Err(SubmitError::UnknownOutcome))?;
            Ok(result.map_err(NodeError::new))
        })
    }

    fn add(&self, node: u64, peer: String) -> ClusterFuture<u64> {
        let self_replace = self.self_replace;
        let identity = self.host.identity();
        let used = self.host.service.memory().stats().used;
        self.on_cluster_thread(|cluster_node| async move {
            cluster_node.ensure_leader()?;
            if cluster_node.is_voter(node) {
                return Err(CommandError::AlreadyMember(node));
            }

            // A replacement node may have this stable node id under another Raft node id.
            let mut members = cluster_node.raft_status().members.into_iter();
            match members.find(|other| other.node != node && stable_node_id(other.node) == node) {
                Some(other) if !other.is_voter && other.peer == peer => return Ok(other.node),
                Some(other) => {
                    return Err(CommandError::StableNodeIdInUse {
                        node: other.node,
                        stable_node_id: node,
                    });
                }
                None => {}
            }
            if cluster_node.was_removed(node) && self_replace && node == stable_node_id(node) {
                let member = Member { peer, clients: String::new() };
                return Ok(replace_empty_node(&cluster_node, node, member, identity).await?);
            }
            if cluster_node.was_removed(node) {
                return Err(CommandError::WasRemoved(node));
            }

            match cluster_node.learner(node) {
                // Adding the same learner again is idempotent.
                Some(member) if member.peer == peer => {}
                Some(member) => {
                    return Err(CommandError::AlreadyLearner { node, address: member.peer });
                }
                None => {
                    let member = invite::validate_member(node, &peer)?;
                    let joins = async {
                        let invited = [(node, member.clone())].into();
                        invite_all(&cluster_node.peers, &invited, identity).await?;
                        ensure_memory(&cluster_node.peers, node, used).await?;
                        MembershipChanges::new(&cluster_node)
                            .add_learner(node, member.clone())
                            .await
                            .map_err(CommandError::from)
                    };
                    cluster_node.while_joining(node, joins).await?;
                    confirm(&cluster_node.peers, &[node]).await;
                }
            }
            Ok(node)
        })
    }

    fn promote(&self, node: u64) -> ClusterFuture<Promotion> {
        self.on_cluster_thread(|cluster_node| async move {
            Ok(match MembershipChanges::new(&cluster_node).promote(node).await? {
                CatchUpStatus::Voter => Promotion::Votes,
                CatchUpStatus::Learner { lag } => {
                    Promotion::Learns { lag, lag_max: CAUGHT_UP_ENTRIES }
                }
            })
        })
    }

    fn check_removal(&self, node: u64, died_at: Option<UtcTime>) -> ClusterFuture<Option<Span>> {
        let service = Arc::clone(&self.service);
        self.on_cluster_thread(|cluster_node| async move {
            MembershipChanges::new(&cluster_node).check_removal(node)?;
            Ok(service.removal(node).check(died_at)?)
        })
    }

    fn remove(&self, node: u64, died_at: Option<UtcTime>) -> ClusterFuture<Option<Span>> {
        let service = Arc::clone(&self.service);
        self.on_cluster_thread(|cluster_node| async move {
            MembershipChanges::new(&cluster_node).check_removal(node)?;
            // Under earlier rules, a removal would leave no gap in the usage totals.
            if cluster_node.active_version() < APPLY_VERSION_MIN {
                return Err(NotLeader::NoLeader.into());
            }
            let removal = service.removal(node);
            match died_at {
                Some(died_at) => removal.record_death(died_at).await?,
                None => removal.withdraw_death().await?,
            }
            if !service.member_sync().request_leave(node).await {
                logging::warn!(
                    node,
                    "the node has not flushed its deferred writes, so removing it leaves a gap in \
                     the usage totals"
                );
            }

            let expected = removal.expected_gap();
            MembershipChanges::new(&cluster_node).remove(node).await?;
            let Some(expected) = expected else { return Ok(None) };
            Ok(Some(removal.recorded_gap(expected).await))
        })
    }

    fn transfer(&self, to: Option<u64>, suspension: Duration) -> ClusterFuture<u64> {
        self.on_cluster_thread(|cluster_node| async move {
            let leader =
                cluster_node.leadership().transfer_and_suspend_priorities(to, suspension).await;
            leader.map_err(|error| match error {
                TransferError::TimedOut { .. } => CommandError::TransferTimedOut(error),
                _ => error.into(),
            })
        })
    }

    fn resume_priorities(&self) -> ClusterFuture<()> {
        self.on_cluster_thread(
            |node| async move { Ok(node.leadership().resume_priorities().await?) },
        )
    }

    fn snapshot(&self) -> ClusterFuture<()> {
        self.on_cluster_thread(|node| async move { Ok(node.snapshots().compact().await?) })
    }

    fn repair_clock(&self) -> ClusterFuture<()> {
        self.on_cluster_thread(|node| async move { Ok(node.clock().repair().await?) })
    }

    fn request_hash(&self) -> ClusterFuture<()> {
        self.on_cluster_thread(|cluster_node| async move {
            cluster_node.ensure_leader()?;
            request_checksum(&cluster_node);
            Ok(())
        })
    }
}

fn snapshot_requester(
    node: Arc<ClusterNode>,
    storage: SharedStorage,
    runtime: tokio::runtime::Handle,
) -> RequestSnapshot {
    Box::new(move || {
        let node = Arc::clone(&node);
        let storage = Arc::clone(&storage);
        let (reply, answer) = oneshot::channel();
        runtime.spawn(async move {
            let _ = reply.send(take_snapshot(&node, storage).await);
        });
        answer
    })
}

/// Takes a snapshot on this node, and returns it with the contents of its file.
async fn take_snapshot(
    node: &ClusterNode,
    storage: SharedStorage,
) -> Result<TakenSnapshot, SnapshotFailure> {
    let began = SystemClock::raw();
    let LocalSnapshot { number, counts: limit_counts, .. } = node
        .snapshots()
        .take_now()
        .await
        .map_err(|error| SnapshotFailure::NotWritten(NodeError::new(error)))?;
    let seconds = SystemClock::raw().saturating_sub(began) as f64 / 1e9;

    // Another snapshot may hold the lock for as long as it is being written.
    let read = tokio::task::spawn_blocking(move || {
        let storage = storage.lock().unwrap_or_else(PoisonError::into_inner);
        (storage.snapshot_path(number), storage.read_unverified(number))
    });
    let (file, bytes) =
        read.await.map_err(|error| SnapshotFailure::NotWritten(NodeError::new(error)))?;
    let bytes = bytes.map_err(|error| SnapshotFailure::Unreadable {
        file: file.clone(),
        reason: NodeError::new(error),
    })?;

    let counters = limit_counts.counters();
    let length = limit_counts.bytes;
    let report = SnapshotReport { file, counters, bytes: length, seconds };
    Ok(TakenSnapshot { report, bytes: Box::new(bytes) })
}
