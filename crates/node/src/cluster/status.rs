//! Reports the cluster as this node sees it, as metrics and for `tollkeeper cluster status`.
//!
//! This module only copies values. They are documented at their sources:
//!
//! - [`NodeCounts`](tollkeeper_cluster::NodeCounts) for the log's statistics.
//! - [`NodeStatus`](tollkeeper_cluster::NodeStatus) for what each member reports about itself.
//! - [`tollkeeper_engine::shares`] for share holders, write-offs and flush waits.
//! - [`EarlyReplies`](tollkeeper_cluster::EarlyReplies) for early replies.
//! - [`LateLogReport`](tollkeeper_cluster::LateLogReport) for commit latency that exceeds callers'
//!   timeouts.
//! - [`WindowOffset`](tollkeeper_engine::time::WindowOffset) for the window offset.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_cluster::{ClusterNode, ListedMember, PendingTransfer, StageTimes};
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::metrics::catalog;
use tollkeeper_platform::metrics::export::MetricsPage;
use tollkeeper_platform::metrics::stage_histogram::StageCounts;
use tollkeeper_policy::{format_time, version_text};
use tollkeeper_service::observe::activity::{Stage, StageTotals};
use tollkeeper_service::{ClusterCounts, ClusterStatus, MemberStatus, PriorityTransfer, Service};

const NANOS_PER_MICRO: u64 = 1000;

pub(super) fn write_metrics(page: &mut MetricsPage, node: &ClusterNode, service: &Service) {
    let raft = node.raft_status();
    let counts = &node.stats.counts;
    let own = node.status();
    page.write_single(&catalog::CLUSTER_IS_LEADER, raft.leader == Some(raft.node));
    page.write_single(&catalog::CLUSTER_TERM, raft.term);
    page.write_single(&catalog::CLUSTER_ACTIVE_VERSION, u64::from(node.active_version()));
    page.write_single(&catalog::CLUSTER_APPLIED, own.applied);
    page.write_single(&catalog::CLUSTER_CONTACT, service.peers().unready_reason().is_none());
    page.write_single(&catalog::CLUSTER_DIVERGED, counts.diverged.load(Ordering::Relaxed));
    page.write_single(&catalog::CLUSTER_CLOCK_LEADER_TRANSFERS, load(&counts.clock_handovers));
    page.write_single(&catalog::CLUSTER_PRIORITY_TRANSFERS, load(&counts.priority_transfers));
    page.write_single(
        &catalog::CLUSTER_PRIORITIES_SUSPENDED,
        own.suspension.remaining_nanos.div_ceil(SECOND),
    );

    let early_replies =
        node.early_replies.as_ref().map(|early_replies| early_replies.counts()).unwrap_or_default();
    page.write_single(&catalog::CLUSTER_ENTRIES, load(&counts.entries));
    page.write_single(&catalog::CLUSTER_BATCHES, load(&counts.batches));
    page.write_single(&catalog::CLUSTER_ENTRY_BYTES, load(&counts.bytes));
    page.write_single(&catalog::CLUSTER_COMMANDS, load(&counts.commands));
    page.write_single(&catalog::CLUSTER_FORWARDED, load(&counts.forwarded));
    page.write_single(&catalog::CLUSTER_RESUBMITTED, load(&counts.resubmitted));
    page.write_single(&catalog::CLUSTER_SHORTCUTS, load(&counts.shortcut_denials));
    page.write_single(&catalog::CLUSTER_EARLY_REPLIES, early_replies.replies);
    page.write_single(&catalog::CLUSTER_EARLY_REPLIES_LOST, early_replies.lost);

    let (share_holders, write_offs) = service.monitor().share_holders_and_write_offs();
    page.write_single(&catalog::CLUSTER_SHARE_HOLDERS, share_holders.len() as u64);
    page.write_single(&catalog::CLUSTER_FROM_SHARE, node.share_holder.is_active());
    page.write_single(&catalog::CLUSTER_WRITE_OFFS, write_offs);
    page.write_single(&catalog::CLUSTER_FLUSH_WAITS, load(&node.share_holder.flush_waits));
    page.write_single(&catalog::CLUSTER_WAITING, node.proposals.waiting() as u64);

    write_latencies(page, node);

    let peers = node.peer_statuses();
    let peers = || peers.iter().map(|(id, status)| ([id.to_string()], status));
    let lags = peers().map(|(id, status)| (id, own.applied.saturating_sub(status.applied)));
    page.write_rows(&catalog::CLUSTER_LAG, lags);
    let offsets = peers().map(|(id, status)| (id, status.seconds_ahead_of(&own)));
    page.write_rows(&catalog::CLUSTER_CLOCK_OFFSET, offsets);

    let late_log_report = node.health().late_log().unwrap_or_default();
    page.write_single(&catalog::CLUSTER_SNAPSHOT, raft.snapshot.unwrap_or_default());
    page.write_single(&catalog::CLUSTER_LOG, node.disk_usage().log);
    page.write_single(
        &catalog::CLUSTER_WINDOW_OFFSET,
        node.clock().window_offset_seconds().unwrap_or_default(),
    );
    page.write_single(&catalog::CLUSTER_LATE_LOG, late_log_report.log_latency.as_secs_f64());
    page.write_single(&catalog::CLUSTER_CALLER_WAIT, late_log_report.caller_timeout.as_secs_f64());
    let alarms = alarms(node, service).map(|(name, text)| ([name], text.is_some()));
    page.write_rows(&catalog::CLUSTER_ALARM, alarms);
}

fn write_latencies(page: &mut MetricsPage, node: &ClusterNode) {
    let commits = node.stats.counts.commit_times();
    let quantiles = [
        (["0.5"], seconds(commits.p50_nanos)),
        (["0.99"], seconds(commits.p99_nanos)),
        (["0.999"], seconds(commits.p999_nanos)),
    ];
    let sum_seconds = commits.mean_nanos * commits.count as f64 / 1e9;
    page.write_summary(&catalog::CLUSTER_COMMIT, quantiles, sum_seconds, commits.count);
    page.write_single(&catalog::CLUSTER_COMMITS, commits.count);

    let stages = StageTimes::collect(node);
    let queues = [(["local"], stages.local_queue), (["leader"], stages.leader_queue)];
    page.write_stage_histogram(&catalog::CLUSTER_QUEUE, queues);
    page.write_stage_histogram(&catalog::CLUSTER_FSYNC, [([""; 0], stages.fsync)]);
    let round_trips = stages.round_trips.into_iter().map(|(id, times)| ([id.to_string()], times));
    page.write_stage_histogram(&catalog::CLUSTER_ROUND_TRIP, round_trips);
}

pub(super) fn stage_totals(node: &ClusterNode) -> BTreeMap<Stage, StageTotals> {
    let totals = |counts: StageCounts| StageTotals {
        count: counts.count(),
        sum_nanos: counts.sum_nanos,
        unfinished_nanos: 0,
    };

    let stages = StageTimes::collect(node);
    let unfinished_nanos = stages.unfinished_fsync_nanos;
    let mut all = BTreeMap::from([
        (Stage::LocalQueue, totals(stages.local_queue)),
        (Stage::LeaderQueue, totals(stages.leader_queue)),
        (Stage::Fsync, StageTotals { unfinished_nanos, ..totals(stages.fsync) }),
    ]);
    for (peer, counts) in stages.round_trips {
        all.insert(Stage::RoundTrip(peer), totals(counts));
    }
    all
}

/// Returns the name of every alarm, with a description if the alarm is raised. The service raises
/// `emergency`, for outage overrides, and the cluster raises the rest.
pub(super) fn alarms(
    node: &ClusterNode,
    service: &Service,
) -> impl Iterator<Item = (&'static str, Option<String>)> {
    node.health().alarms().into_iter().chain([("emergency", service.outage_overrides().describe())])
}

/// Returns the cluster's status as this node sees it. `problem` is the reason that the node is not
/// ready.
pub(super) fn status(
    node: &ClusterNode,
    service: &Service,
    problem: Option<String>,
) -> ClusterStatus {
    let local_status = node.status();
    let others = node.peer_statuses();
    let raft = node.raft_status();
    let (share_holders, write_offs) = service.monitor().share_holders_and_write_offs();

    // The statuses of peers are older than this node's. Compared with a follower's current index,
    // the leader would appear to lag.
    let leader_status = raft.leader.and_then(|leader| others.get(&leader));
    let leader_applied = leader_status.unwrap_or(&local_status).applied;

    let status_of =
        |id| if id == raft.node { Some(local_status) } else { others.get(&id).copied() };
    let mut nodes = Vec::new();
    for ListedMember { node: id, peer, is_voter } in &raft.members {
        let status = status_of(*id);
        let hashed = status.filter(|status| status.hashed_at > 0);
        nodes.push(MemberStatus {
            node: *id,
            peer: peer.clone(),
            role: if *is_voter { "voter" } else { "learner" }.to_owned(),
            reachable: status.is_some(),
            applied: status.map(|status| status.applied),
            lag: status.map(|status| leader_applied.saturating_sub(status.applied)),
            state_hash: hashed.map(|status| format!("{:016x}", status.hash)),
            state_hash_at: hashed.map(|status| status.hashed_at),
            clock_offset_ms: status.map(|status| status.seconds_ahead_of(&local_status) * 1e3),
            keys: status.map(|status| status.keys),
            holds_shares: share_holders.contains(id),
            replies_early: status.map(|status| status.replies_early),
            leader_priority: status.map(|status| status.priority),
            admin: status.and_then(|status| admin_address(status.admin?, peer)),
            problem: status.and_then(|status| status.fault).map(|fault| fault.to_string()),
        });
    }

    let leader_status = raft.leader.and_then(status_of);
    let pending_transfer = leader_status.and_then(|status| status.pending_transfer);
    let is_suspended = local_status.suspension.remaining_nanos > 0;
    let now = service.now();
    let disk = node.disk_usage();

    ClusterStatus {
        node: raft.node,
        state: raft.state.to_owned(),
        leader: raft.leader,
        problem,
        alarms: alarms(node, service)
            .filter_map(|(name, text)| Some((name.into(), text?)))
            .collect(),
        warnings: node.health().priority_warnings(),
        term: raft.term,
        applied: local_status.applied,
        cluster_time_ns: now.time.as_nanos(),
        wall_time: format_time(now.utc),
        calendar_time: format_time(now.calendar()),
        clock_lead_seconds: node.clock().window_offset_seconds(),
        log_bytes: disk.log,
        log_bytes_max: disk.log_max,
        disk_free_bytes: disk.free,
        policy: version_text(service.loaded().policy.version()),
        snapshot_index: raft.snapshot,
        purged_index: raft.purged,
        diverged: node.stats.counts.diverged.load(Ordering::Relaxed),
        nodes,
        holders: share_holders,
        write_offs,
        priorities_suspended_seconds: local_status.suspension.remaining_nanos.div_ceil(SECOND),
        priority_transfer: pending_transfer.filter(|_| !is_suspended).map(priority_transfer),
        counts: cluster_counts(node),
        active_version: Some(node.active_version()),
    }
}

/// Returns the address of a member's admin port. If the port listens on all addresses, the host is
/// that of the member's `peer` address.
fn admin_address(listen: SocketAddr, peer: &str) -> Option<String> {
    match listen.port() {
        // The system has chosen the port.
        0 => None,
        port if listen.ip().is_unspecified() => {
            Some(format!("{}:{port}", peer.rsplit_once(':')?.0))
        }
        _ => Some(listen.to_string()),
    }
}

fn priority_transfer(pending: PendingTransfer) -> PriorityTransfer {
    let PendingTransfer { to, unfit, failures, probation_seconds, remaining_seconds } = pending;
    let problem = unfit.map(|unfit| unfit.to_string());
    PriorityTransfer { node: to, problem, failures, probation_seconds, remaining_seconds }
}

fn cluster_counts(node: &ClusterNode) -> ClusterCounts {
    let counts = &node.stats.counts;
    let commits = counts.commit_times();
    ClusterCounts {
        entries: load(&counts.entries),
        groups: load(&counts.batches),
        commands: load(&counts.commands),
        entry_bytes: load(&counts.bytes),
        forwarded: load(&counts.forwarded),
        resubmitted: load(&counts.resubmitted),
        shortcut_denials: load(&counts.shortcut_denials),
        commits: commits.count,
        commit_p50_us: commits.p50_nanos / NANOS_PER_MICRO,
        commit_p99_us: commits.p99_nanos / NANOS_PER_MICRO,
        commit_p999_us: commits.p999_nanos / NANOS_PER_MICRO,
        waiting: node.proposals.waiting(),
    }
}

fn load(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admin_port_on_all_addresses_is_reached_at_the_host_of_the_peer_address() {
        let address = |listen: &str| admin_address(listen.parse().unwrap(), "b.example:7441");
        assert_eq!(address("[::]:7442").as_deref(), Some("b.example:7442"));
        assert_eq!(address("10.0.0.2:80").as_deref(), Some("10.0.0.2:80"));
        assert_eq!(address("127.0.0.1:0"), None);
    }
}
