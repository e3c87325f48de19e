//! The background task that monitors the health of this node and its peers.
//!
//! On every slow tick, and more often while conditions are changing, the monitor ensures that there
//! is a link to each member, and logs changes in the cluster.
//!
//! About once a second, in a *round*, it also requests the [`NodeStatus`] of every other member. An
//! idle follower skips every second round. The responses are used to:
//!
//! - keep the cluster's wall time in line with the clocks of a majority,
//! - transfer leadership if a majority reports that the leader's clock runs fast,
//! - transfer leadership if a majority cannot forward requests to the leader,
//! - transfer leadership to a node of higher priority,
//! - check that the tables are identical at the same log index.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use tokio::sync::Notify;
use tokio::time::sleep_until;
use tollkeeper_platform::clock::DriftWatchdog;
use tollkeeper_platform::logging;

use crate::peer::Links;
use crate::stats::NodeStats;
use crate::storage::log_budget::LogCapacity;
use crate::timing::tick::Tick;
use crate::types::{LogId, NodeId, TypeConfig, stable_node_id};

use super::ClusterNode;
use super::checksums::{ROUNDS_PER_CHECKSUM, request_checksum, rounds_per_checksum};
use super::handover::successor;
use super::messages::queue_bytes_max;
use super::priorities::PriorityTransfers;
use super::status::NodeStatus;
use super::status_logger::StatusLogger;

/// The time between rounds.
const STATUS_INTERVAL: Duration = Tick::SLOW.saturating_mul(4);

/// A leader hands over once it has been unable to serve for this many consecutive rounds. One round
/// is too few, because links take time to connect.
const UNAVAILABLE_ROUNDS_MAX: u64 = 2;

/// Runs the monitor until the node is dropped. `role_changed` wakes it between ticks.
pub(super) async fn monitor(running: Weak<ClusterNode>, role_changed: Arc<Notify>, tick: Tick) {
    let mut round_at = tick.next(STATUS_INTERVAL);
    let mut monitor = Monitor::default();
    let mut is_stable = false;

    loop {
        select! {
            () = sleep_until(if is_stable { tick.slow() } else { tick.fast() }) => {}
            () = role_changed.notified() => {}
        }
        let Some(running) = running.upgrade() else { return };

        update_links(&running);
        running
            .proposals
            .pending_bytes_max
            .store(queue_bytes_max(&*running.host), Ordering::Relaxed);

        let readiness = running.readiness();
        is_stable = readiness.is_ok() && running.stats.majority_clock().has_caught_up();
        let leader = running.leader_and_term();
        monitor.logger.record_leader(running.proposals.node(), leader);
        if let Some((leader, term)) = leader {
            running.stats.placement().record_leader(leader, term, running.clocks.raw());
        }
        monitor.logger.record_readiness(running.clocks.raw(), readiness);

        let metrics = running.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        // A member with this node's stable node id also has this node's address.
        let is_other = |node: &NodeId| stable_node_id(*node) != stable_node_id(metrics.id);
        let others = membership.nodes().map(|(node, _)| *node).filter(is_other);
        let others: Vec<NodeId> = others.collect();
        update_self_report(&running, &voters);

        let next_round = tick.next(STATUS_INTERVAL);
        let is_between_rounds = core::mem::replace(&mut round_at, next_round) == next_round;
        if is_between_rounds {
            // After a restart or a partition, a leader needs clock reports before it can serve.
            if running.ensure_leader().is_ok() && running.clock().read().is_none() {
                fetch_statuses(&running, &others, &voters).await;
            }
            continue;
        }

        let applied = running.proposals.applied().log_id;
        let is_idle = is_stable && monitor.healthy_at == applied;
        monitor.healthy_at = None;
        // Clock reports expire after three seconds, so a round may be skipped only if the next one
        // will finish quickly.
        let is_round_quick = running.timing.request_timeout() < STATUS_INTERVAL / 2;
        if is_idle && is_round_quick && metrics.state == ServerState::Follower {
            continue;
        }
        monitor.run_round(&running, &metrics, &voters, &others).await;
        monitor.priority_transfers.on_round(&running, &voters);
    }
}

#[derive(Default)]
struct Monitor {
    rounds: u64,
    /// Consecutive rounds in which this node was the leader but could not serve.
    unavailable_rounds: u64,
    /// The last applied entry, if the previous round found no problems. A follower that has applied
    /// nothing since skips the next round.
    healthy_at: Option<LogId>,
    watchdog: DriftWatchdog,
    logger: StatusLogger,
    priority_transfers: PriorityTransfers,
}

impl Monitor {
    async fn run_round(
        &mut self,
        running: &ClusterNode,
        metrics: &RaftMetrics<TypeConfig>,
        voters: &[NodeId],
        others: &[NodeId],
    ) {
        let applied = running.proposals.applied();
        if let Some(leader) = applied.leader() {
            self.watchdog.record_entry(leader.term, applied.now.time.as_nanos(), applied.raw);
            running.stats.report.record_fast_clock(self.watchdog.fast_clock_term());
        }

        let own_status = running.status();
        self.logger.retain_members(|node| others.contains(&node));
        running.stats.placement().retain_members(|node| others.contains(&node));
        running.stats.latency.round_trip_histograms().retain(|node, _| others.contains(node));
        let statuses = fetch_statuses(running, others, voters).await;
        let raw = running.clocks.raw();
        for node in others {
            self.logger.record_response(raw, *node, statuses.contains_key(node));
        }
        for (node, peer) in &statuses {
            compare_tables(&running.stats, &own_status, *node, peer);
        }

        running.health().record_waits();
        running.health().update_late_log(voters);
        let alarms = running.health().alarms();
        let is_healthy =
            statuses.len() == others.len() && alarms.iter().all(|(_, text)| text.is_none());
        self.healthy_at = applied.log_id.filter(|_| is_healthy);
        for (alarm, text) in alarms {
            self.logger.record_alarm(raw, alarm, text);
        }
        self.logger.record_warnings(raw, running.health().priority_warnings());

        let better = running.ensure_leader().ok().and_then(|()| better_leader(voters, statuses));
        self.unavailable_rounds = if better.is_some() { self.unavailable_rounds + 1 } else { 0 };
        if let Some((why, to)) =
            better.filter(|_| self.unavailable_rounds >= UNAVAILABLE_ROUNDS_MAX)
        {
            let error =
                running.leadership().transfer(Some(to)).await.err().map(|error| error.to_string());
            logging::warn!(
                why,
                to,
                error,
                "this node cannot serve requests; transferring leadership"
            );
        }
        check_fast_clock_reports(running, metrics, voters).await;
        check_early_replies(running).await;

        self.rounds += 1;
        if self.rounds.is_multiple_of(ROUNDS_PER_CHECKSUM) {
            // Without traffic, only a periodic entry advances time so that the sweepers can reclaim
            // expired counters. If there is no checksum entry, propose a fence, which carries only
            // a timestamp.
            let is_due = self.rounds.is_multiple_of(rounds_per_checksum(running.host.state()));
            if is_due {
                request_checksum(running);
            } else {
                running.stats.due.fence.store(true, Ordering::Relaxed);
                running.proposals.wake.notify_one();
            }
        }
    }
}

/// Returns the reason why this leader cannot serve, and a successor that can. Returns `None` if the
/// leader should stay. Unresponsive nodes do not count against the leader.
fn better_leader(
    voters: &[NodeId],
    mut others: BTreeMap<NodeId, NodeStatus>,
) -> Option<(&'static str, NodeId)> {
    others.retain(|node, _| voters.contains(node));
    let is_partitioned =
        others.values().filter(|peer| peer.cannot_forward).count() > voters.len() / 2;
    if !is_partitioned {
        return None;
    }
    Some(("a majority of nodes cannot forward requests to this node", successor(&others)?))
}

/// Opens and closes links to match the membership. Every node keeps a link to every member, so that
/// it can forward to a new leader immediately.
fn update_links(running: &ClusterNode) {
    let metrics = running.raft.metrics();
    let metrics = metrics.borrow_watched();
    let membership = metrics.membership_config.membership();
    for (node, member) in membership.nodes() {
        if *node != metrics.id {
            // The transport has logged any error, and the next call retries.
            let _ = running.peers.add_peer(*node, member);
        }
    }

    *running.peers.local().members.lock().unwrap_or_else(PoisonError::into_inner) =
        membership.nodes().map(|(node, _)| *node).collect();

    // A node that is missing from its own membership keeps all links. It may have been added
    // without having learned of it yet.
    if membership.get_node(&metrics.id).is_some() {
        let joining = running.joining.lock().unwrap_or_else(PoisonError::into_inner);
        running
            .peers
            .retain_members(|node| membership.get_node(&node).is_some() || joining.contains(&node));
    }
}

/// Requests the status of `others`, and records the responses and the voters' clock reports.
async fn fetch_statuses(
    running: &ClusterNode,
    others: &[NodeId],
    voters: &[NodeId],
) -> BTreeMap<NodeId, NodeStatus> {
    let answers = join_all(others.iter().map(|node| running.fetch_status(*node))).await;
    let answers = others.iter().zip(answers).filter_map(|(node, status)| Some((*node, status?)));
    let statuses: BTreeMap<NodeId, NodeStatus> = answers.collect();

    let mut reports = Vec::new();
    for voter in voters {
        let is_own = *voter == running.proposals.node();
        let status = if is_own { Some(running.status()) } else { statuses.get(voter).copied() };
        reports.extend(status.map(|status| status.clock));
    }
    running.stats.majority_clock().set_reports(reports, voters.len());

    running.peer_statuses.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&statuses);
    statuses
}

/// Updates the values that this node reports in its status.
fn update_self_report(running: &ClusterNode, voters: &[NodeId]) {
    let is_linked = |node: &NodeId| *node == running.proposals.node() || running.links.is_up(*node);
    let linked_voters = voters.iter().copied().filter(is_linked).count();
    let has_links = linked_voters > voters.len() / 2;
    running.stats.report.linked_voters.store(linked_voters as u64, Ordering::Relaxed);
    running.stats.report.record_fault(running.health().fault());
    running
        .stats
        .report
        .can_lead
        .store(has_links && running.log.has_capacity_for(0), Ordering::Relaxed);
    running.peers.local().is_leader.store(running.ensure_leader().is_ok(), Ordering::Relaxed);
    let cannot_forward = running.leader().is_some_and(|leader| !is_linked(&leader));
    running.stats.report.cannot_forward.store(cannot_forward, Ordering::Relaxed);

    let flushed = running.raft.watch_log_progress().get().and_then(|point| point.last_log_id);
    // The last applied entry is durable once it has been flushed. Log ids compare by leader first,
    // so a higher flushed index from an earlier leader does not count. That entry may be about to
    // be truncated.
    let durable = running.proposals.applied().log_id.filter(|applied| Some(*applied) <= flushed);
    running
        .stats
        .report
        .durable_index
        .fetch_max(durable.map_or(0, |log_id| log_id.index), Ordering::Relaxed);

    let raw = running.clocks.raw();
    if let Some(now) = running.proposals.applied().now_at(raw) {
        running.stats.majority_clock().record_local_time(now, raw);
    }
}

/// Transfers leadership if the log has rejected effects for which this leader sent early replies.
async fn check_early_replies(running: &ClusterNode) {
    if running.early_replies.as_ref().is_some_and(|early_replies| early_replies.must_step_down())
        && running.ensure_leader().is_ok()
    {
        let error = running.leadership().transfer(None).await.err().map(|error| error.to_string());
        logging::error!(
            error,
            "writes with early replies were rejected when applied; transferring leadership"
        );
    }
}

/// Transfers leadership if a majority reports that this leader's clock runs fast. Cluster time
/// follows that clock, so every limit would refill too quickly.
async fn check_fast_clock_reports(
    running: &ClusterNode,
    metrics: &RaftMetrics<TypeConfig>,
    voters: &[NodeId],
) {
    if metrics.state != ServerState::Leader {
        return;
    }

    let fast_clock_reports = {
        let statuses = running.peer_statuses.lock().unwrap_or_else(PoisonError::into_inner);
        let complains = |node: &&NodeId| {
            statuses.get(node).is_some_and(|peer| peer.fast_clock_term == metrics.current_term)
        };
        voters.iter().filter(complains).count()
    };
    if fast_clock_reports <= voters.len() / 2 {
        return;
    }

    logging::error!(
        complaints = fast_clock_reports,
        "a majority of nodes report that this node's clock runs fast; transferring leadership. \
         Check this machine's clock"
    );
    match running.leadership().transfer(None).await {
        Ok(_) => _ = running.stats.counts.clock_handovers.fetch_add(1, Ordering::Relaxed),
        Err(error) => {
            logging::error!(error = error.to_string(), "the leadership could not be transferred")
        }
    }
}

/// Raises the `diverged` alarm if two nodes have different hashes for the same log index.
fn compare_tables(stats: &NodeStats, local: &NodeStatus, node: NodeId, peer: &NodeStatus) {
    let is_comparable = local.hashed_at > 0 && local.hashed_at == peer.hashed_at;
    if is_comparable && local.hash != peer.hash {
        stats.counts.diverged.store(true, Ordering::Relaxed);
        logging::error!(
            index = local.hashed_at,
            node,
            own = local.hash,
            other = peer.hash,
            "two nodes have different tables at the same log index: replace the node that differs \
             from the majority, and report this"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_hands_over_if_most_voters_cannot_forward() {
        let fine = NodeStatus { can_lead: true, ..NodeStatus::default() };
        let blocked = NodeStatus { cannot_forward: true, ..fine };
        let ahead = NodeStatus { applied: 9, ..blocked };
        let unfit = NodeStatus { can_lead: false, ..ahead };
        for (case, others, successor) in [
            ("the longest log wins", &[(2, ahead), (3, blocked)][..], Some(2)),
            ("unless that node cannot lead", &[(2, unfit), (3, blocked)], Some(3)),
            ("no node can lead", &[(2, unfit), (3, unfit)], None),
            ("a minority", &[(2, blocked), (3, fine)], None),
            ("a silent node does not count", &[(2, blocked)], None),
            ("nor does a learner", &[(2, blocked), (3, fine), (4, ahead)], None),
        ] {
            let found = better_leader(&[1, 2, 3], others.iter().copied().collect());
            let expected = successor
                .map(|node| ("a majority of nodes cannot forward requests to this node", node));
            assert_eq!(found, expected, "{case}");
        }
    }
}
