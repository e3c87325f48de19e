//! Describes the cluster as this node sees it, for metrics and for `cluster status`.
//!
//! This file only copies numbers. [`NodeCounts`] explains those of the log, and [`NodeStatus`] what
//! each member says of itself. The others are about [shareholders and write-offs][memory],
//! [recalls], [early replies], the [lateness] of the log, and the [lead] of the cluster's clock.
//!
//! [`NodeCounts`]: tollkeeper_cluster::NodeCounts
//! [memory]: tollkeeper_engine::memory
//! [recalls]: tollkeeper_engine::memory::Recall
//! [early replies]: tollkeeper_cluster::EarlyReplies
//! [lateness]: tollkeeper_cluster::Lateness
//! [lead]: tollkeeper_engine::time::Lead

use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_cluster::{ClusterNode, ListedMember, NodeId, NodeStatus};
use tollkeeper_platform::metrics::cluster::{
    ClusterRequestStats, ClusterStats, LogStats, PeerStats, Quantiles, RaftStats, ShareStats,
};
use tollkeeper_policy::{format_time, version_text};
use tollkeeper_service::{ClusterCounts, ClusterStatus, MemberStatus, Service};

const NANOS_PER_MICRO: u64 = 1000;

/// The numbers for the metrics.
pub(super) fn stats(
    node: &ClusterNode,
    service: &Service,
    is_in_contact: impl FnOnce() -> bool,
) -> ClusterStats {
    let raft = node.raft_status();
    let counts = &node.vitals.counts;
    let own = node.status();

    let commits = counts.commit_times();
    let (shareholders, write_offs) = service.monitor().shareholders_and_write_offs();
    let peer = |(node, status): (NodeId, NodeStatus)| PeerStats {
        node,
        lag_entries: own.applied.saturating_sub(status.applied),
        clock_offset_seconds: status.seconds_ahead_of(&own),
    };
    let lateness = node.lateness().unwrap_or_default();
    let early = node.early.as_ref().map(|early| early.counts()).unwrap_or_default();

    ClusterStats {
        raft: RaftStats {
            leads: raft.leader == Some(raft.node),
            term: raft.term,
            applied: own.applied,
            in_contact: is_in_contact(),
            diverged: counts.diverged.load(Ordering::Relaxed),
        },
        log: LogStats {
            entries: load(&counts.entries),
            groups: load(&counts.groups),
            entry_bytes: load(&counts.bytes),
            commands: load(&counts.commands),
            resubmitted: load(&counts.resubmitted),
            commit_seconds: Quantiles {
                p50: seconds(commits.p50_nanos),
                p99: seconds(commits.p99_nanos),
                p999: seconds(commits.p999_nanos),
            },
            commits: commits.count,
            snapshot_index: raft.snapshot.unwrap_or_default(),
            bytes: node.disk_use().log,
        },
        requests: ClusterRequestStats {
            forwarded: load(&counts.forwarded),
            shortcut_denials: load(&counts.shortcut_denials),
            early_replies: early.replies,
            early_replies_lost: early.lost,
            waiting: node.proposals.waiting() as u64,
            late_log_seconds: lateness.log_takes.as_secs_f64(),
            caller_wait_seconds: lateness.callers_wait.as_secs_f64(),
        },
        shares: ShareStats {
            shareholders: shareholders.len() as u64,
            answers_from_memory: node.shareholder.is_answering(),
            write_offs,
            recalls: load(&node.shareholder.recalls),
        },
        clock_handovers: load(&counts.clock_handovers),
        peers: node.peer_statuses().into_iter().map(peer).collect(),
        clock_lead_seconds: node.clock_lead_seconds().unwrap_or_default(),
        alarms: alarms(node, service).map(|(name, text)| (name, text.is_some())).collect(),
    }
}

/// The name of each alarm, and its text if it is raised. The cluster raises all but the one for
/// [emergencies](Service::emergencies).
pub(super) fn alarms(
    node: &ClusterNode,
    service: &Service,
) -> impl Iterator<Item = (&'static str, Option<String>)> {
    node.alarms().into_iter().chain([("emergency", service.emergencies().describe())])
}

/// The status of the cluster, as this node sees it. `problem` says why the node is not ready.
pub(super) fn status(
    node: &ClusterNode,
    service: &Service,
    problem: Option<String>,
) -> ClusterStatus {
    let own = node.status();
    let others = node.peer_statuses();
    let raft = node.raft_status();
    let (shareholders, write_offs) = service.monitor().shareholders_and_write_offs();

    let mut nodes = Vec::new();
    for ListedMember { node: id, peer, is_voter } in &raft.members {
        let status = if *id == raft.node { Some(own) } else { others.get(id).copied() };
        let hashed = status.filter(|status| status.hashed_at > 0);
        nodes.push(MemberStatus {
            node: *id,
            peer: peer.clone(),
            role: if *is_voter { "voter" } else { "learner" }.to_owned(),
            reachable: status.is_some(),
            applied: status.map(|status| status.applied),
            lag: status.map(|status| own.applied.saturating_sub(status.applied)),
            state_hash: hashed.map(|status| format!("{:016x}", status.hash)),
            state_hash_at: hashed.map(|status| status.hashed_at),
            clock_offset_ms: status.map(|status| status.seconds_ahead_of(&own) * 1e3),
            keys: status.map(|status| status.keys),
            holds_shares: shareholders.contains(id),
            replies_early: status.map(|status| status.replies_early),
        });
    }

    let counts = &node.vitals.counts;
    let commits = counts.commit_times();

    let now = service.now();
    let disk = node.disk_use();

    ClusterStatus {
        node: raft.node,
        state: raft.state.to_owned(),
        leader: raft.leader,
        problem,
        alarms: alarms(node, service)
            .filter_map(|(name, text)| Some((name.into(), text?)))
            .collect(),
        term: raft.term,
        applied: own.applied,
        cluster_time_ns: now.time.as_nanos(),
        wall_time: format_time(now.utc),
        calendar_time: format_time(now.calendar()),
        clock_lead_seconds: node.clock_lead_seconds(),
        log_bytes: disk.log,
        log_bytes_max: disk.log_max,
        disk_free_bytes: disk.free,
        policy: version_text(service.loaded().policy.version()),
        snapshot_index: raft.snapshot,
        purged_index: raft.purged,
        diverged: counts.diverged.load(Ordering::Relaxed),
        nodes,
        // The released JSON calls shareholders holders.
        holders: shareholders,
        write_offs,
        counts: ClusterCounts {
            entries: load(&counts.entries),
            groups: load(&counts.groups),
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
        },
    }
}

fn load(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}
