//! Manages this node's registration as a [`QuotaShareHolder`], and writes off holders that have
//! failed.
//!
//! Every node watches the [`ShareRegistry`] for unresponsive holders. A node releases its shares
//! before it shuts down or is removed, so that they are not counted as spent. See
//! [`tollkeeper_engine::shares`] for flushes, write-offs and the bound on write-offs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{sleep, sleep_until, timeout};
use tollkeeper_engine::shares::{
    QuotaShareHolder, SHARE_HOLDERS_MAX, ShareHolderId, ShareHolderStep, ShareRegistry,
};
use tollkeeper_platform::logging;

use crate::peer::Links;
use crate::runtime::blocking::run_blocking;
use crate::share_holder::{LocalShareHolder, NO_SHARE_HOLDER};
use crate::timing::tick::{Tick, after};
use crate::types::NodeId;

use super::ClusterNode;

/// How often to check whether share holders have left.
const LEAVE_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Default)]
struct ShareManager {
    /// The random id of this process, from which its share holder ids are derived.
    incarnation: u64,
    idle_times: BTreeMap<ShareHolderId, IdleTime>,
    /// When the registry was last checked, in nanoseconds since boot.
    checked_at: u64,
    /// The registry's count of write-offs at the last check.
    written_off: Option<u64>,
    /// How often this incarnation has registered. Each registration needs a new share holder id.
    joins: u64,
}

/// How long a share holder has been silent.
struct IdleTime {
    /// The sequence number of the holder's last command.
    last_sequence: u64,
    /// The time since that command, counting only while this node was in contact with a quorum.
    nanos: u64,
}

/// Manages this node's quota shares until the node is dropped.
pub(super) async fn run_share_manager(node: Weak<ClusterNode>, incarnation: u64) {
    let mut manager = ShareManager { incarnation, ..ShareManager::default() };
    while let Some(node) = node.upgrade() {
        let share_holder = Arc::clone(&node.share_holder);
        let tick = move || (manager.tick(&node), manager);
        let ticked =
            if share_holder.is_uncontended() { Ok(tick()) } else { run_blocking(tick).await };
        // `run_blocking` fails only during shutdown.
        let Ok((next, returned)) = ticked else { return };
        manager = returned;
        select! {
            () = share_holder.wake.notified() => {}
            () = sleep_until(after(next.unwrap_or_default())), if next.is_some() => {}
        }
    }
}

impl ShareManager {
    /// Does the periodic work. Returns the time until the next call, or `None` to wait for a
    /// wakeup.
    fn tick(&mut self, running: &ClusterNode) -> Option<Duration> {
        let share_holder = &running.share_holder;
        let now = running.clocks.since_boot();
        let wants_to_join = share_holder.wants_to_join();
        let every = if wants_to_join { Tick::FAST } else { Tick::SLOW };
        let passed = Duration::from_nanos(now.saturating_sub(self.checked_at));

        if passed >= every || wants_to_join {
            self.checked_at = now;
            if running.readiness().is_ok() {
                self.write_off_others(running, passed.min(2 * every));
                share_holder.retry_refused_shares();
                if wants_to_join && may_join(running) {
                    self.joins += 1;
                    share_holder.join(ShareHolderId(self.incarnation.wrapping_add(self.joins)));
                }
            }
        }
        share_holder.tick(every)
    }

    /// Writes off earlier incarnations of this node, and holders that have been silent for too
    /// long.
    ///
    /// This node must have been in contact with a quorum for the time that has `passed` since the
    /// last call.
    fn write_off_others(&mut self, running: &ClusterNode, passed: Duration) {
        let own_id = running.share_holder.id();
        let members = running.raft_status().members;
        let registry = running.host.state().share_registry();

        let mut idle_time = BTreeMap::new();
        let mut steps = Vec::new();
        for share_holder @ QuotaShareHolder { id, node, last_sequence, .. } in registry.holders() {
            let known =
                self.idle_times.get(id).filter(|known| known.last_sequence == *last_sequence);
            let silent_for = known.map_or(0, |known| known.nanos + passed.as_nanos() as u64);
            idle_time.insert(*id, IdleTime { last_sequence: *last_sequence, nanos: silent_for });

            if *node == running.proposals.node() {
                if Some(*id) != own_id {
                    steps.push((*id, ShareHolderStep::WriteOffEnded));
                }
            } else if silent_for >= share_holder.lease.write_off_after().get() {
                // A suspended machine may resume and still consider its lease valid.
                let may_be_suspended =
                    share_holder.may_idle && members.iter().any(|member| member.node == *node);
                if !may_be_suspended {
                    steps.push((*id, ShareHolderStep::WriteOffSilent));
                }
            }
        }

        self.idle_times = idle_time;
        log_write_offs(&registry, &mut self.written_off);
        drop(registry);

        // The result can be ignored. If a step fails, the holder stays in the registry and the next
        // call retries.
        for (id, step) in steps {
            drop(running.share_holder.submit_step(id, step));
        }
    }
}

/// Releases this node's shares before a graceful shutdown, so that they are not written off.
///
/// If the remaining holders are a minority, they would have no quorum to release their own
/// shares later, so they are dismissed too. Never returns without a quorum.
pub async fn release_shares(running: &ClusterNode) {
    running.share_holder.stop();
    while running.share_holder.id().is_some() {
        sleep(LEAVE_INTERVAL).await;
    }

    let voters: Vec<u64> = running.raft.voter_ids().collect();
    let remaining = || connected_share_holders(running, &voters);
    let minority = 1..=voters.len() / 2;
    if voters.contains(&running.proposals.node()) && minority.contains(&remaining()) {
        let _ = running.share_holder.submit_step(NO_SHARE_HOLDER, ShareHolderStep::Dismiss).await;
        while remaining() > 0 {
            sleep(LEAVE_INTERVAL).await;
        }
    }
}

/// Makes `node` release its shares before it is removed, because it cannot flush afterwards. If
/// it does not do so in time, its shares are written off.
pub(crate) async fn revoke_shares(running: &ClusterNode, node: NodeId) {
    let share_holders = || running.host.state().share_registry().holders().to_vec();
    let has_shares = || share_holders().iter().any(|share_holder| share_holder.node == node);
    let is_reachable = || node == running.proposals.node() || running.links.is_up(node);
    if share_holders().is_empty() || !is_reachable() {
        return;
    }

    let left = async {
        while let Ok(Err(_)) =
            running.share_holder.submit_step(NO_SHARE_HOLDER, ShareHolderStep::Dismiss).await
        {
            sleep(LEAVE_INTERVAL).await;
        }
        while has_shares() {
            sleep(LEAVE_INTERVAL).await;
        }
    };

    let dismissal = LocalShareHolder::lease_for(running.timing, running.proposals.tuning())
        .dismissal_duration();
    if timeout(Duration::from_nanos(dismissal.get() / 4 * 3), left).await.is_err() {
        logging::warn!(
            node,
            "the node has not released its quota shares, so they will be written off"
        );
    }
}

/// Logs the write-offs since the last call, whose count is kept in `known`. The first call logs
/// nothing.
fn log_write_offs(registry: &ShareRegistry, known: &mut Option<u64>) {
    let written_off = registry.written_off();
    let Some(before) = known.replace(written_off) else { return };

    let new = written_off.saturating_sub(before);
    for (node, _) in registry.losses().iter().rev().take(new as usize) {
        logging::warn!(
            node,
            "a node that held quota shares was lost without a final flush: one share is written \
             off as spent on each counter of its limits"
        );
    }
}

/// Returns whether this node may register as a new share holder.
fn may_join(running: &ClusterNode) -> bool {
    let now = running.proposals.applied().now_at(running.clocks.raw()).unwrap_or_default().time;
    let registry = running.host.state().share_registry();
    let node = running.proposals.node();

    registry.holders().len() < SHARE_HOLDERS_MAX
        && registry.holders().iter().all(|share_holder| share_holder.node != node)
        && !registry.is_dismissed(now)
}

/// Counts the `voters` that hold shares and have a link from this node.
fn connected_share_holders(running: &ClusterNode, voters: &[NodeId]) -> usize {
    let registry = running.host.state().share_registry();
    let nodes = registry.holders().iter().map(|share_holder| share_holder.node);
    nodes.filter(|node| voters.contains(node) && running.links.is_up(*node)).count()
}
