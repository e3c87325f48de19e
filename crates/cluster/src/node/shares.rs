//! When this node becomes a [`QuotaShareHolder`] and stops being one, and when it writes off others.
//!
//! All nodes watch the [`ShareRegistry`] for shareholders that have fallen silent. A node that stops or
//! is removed first gives up its shares, so that they do not count as spent.
//!
//! [`tollkeeper_engine::shares`] explains flushes, write-offs and their bound.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{sleep, sleep_until, timeout};
use tollkeeper_engine::shares::{
    QuotaShareHolder, SHARE_HOLDERS_MAX, ShareHolderId, ShareHolderStep, ShareRegistry,
};
use tollkeeper_engine::time::Timestamp;
use tollkeeper_platform::logging;

use crate::peer::Links;
use crate::runtime::blocking::run_blocking;
use crate::share_holder::{LocalShareHolder, NO_SHARE_HOLDER};
use crate::timing::tick::{Tick, after};
use crate::types::NodeId;

use super::ClusterNode;

/// The released name by which operators filter these log lines.
const LOG_TARGET: &str = "tollkeeper::cluster::node::holding";

/// In a cluster without a bound on write-offs, a node does not join while it has this many recent
/// ones. So a node that crashes again and again uses up its customers' quotas more slowly.
const WRITE_OFFS_MAX: usize = 2;

/// How often a stopping node looks whether the shareholders have left.
const LEAVE_INTERVAL: Duration = Duration::from_millis(2);

/// What [`run_share_manager`] remembers between its looks at the registry.
#[derive(Default)]
struct ShareManager {
    /// The random number of this run, from which its shareholder ids derive.
    incarnation: u64,
    silence: BTreeMap<ShareHolderId, IdleTime>,
    /// When the task last looked at the registry, in nanoseconds since boot.
    checked_at: u64,
    /// How many write-offs the registry had counted at the last look.
    written_off: Option<u64>,
    /// How often this run has joined. Each time needs a new shareholder id.
    joins: u64,
}

/// For how long a shareholder has sent nothing.
struct IdleTime {
    /// The number of its last command.
    last_sequence: u64,
    /// For how long this node has had contact with a majority since that command.
    nanos: u64,
}

/// Tends this node's shares until the node is dropped. `incarnation` is a random number of this
/// run.
pub(super) async fn run_share_manager(node: Weak<ClusterNode>, incarnation: u64) {
    let mut keeper = ShareManager { incarnation, ..ShareManager::default() };
    while let Some(node) = node.upgrade() {
        let share_holder = Arc::clone(&node.share_holder);
        let tick = move || (keeper.tick(&node), keeper);
        let ticked =
            if share_holder.is_uncontended() { Ok(tick()) } else { run_blocking(tick).await };
        // `run_blocking` fails only while the node stops.
        let Ok((next, returned)) = ticked else { return };
        keeper = returned;
        select! {
            () = share_holder.wake.notified() => {}
            () = sleep_until(after(next.unwrap_or_default())), if next.is_some() => {}
        }
    }
}

impl ShareManager {
    /// Does what is due. Returns how long until it must be called again, unless the task is woken.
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

    /// Writes off an earlier run of this node, and shareholders that are silent. This node has had
    /// contact with a majority for the time that has `passed` since the last call.
    fn write_off_others(&mut self, running: &ClusterNode, passed: Duration) {
        let own_id = running.share_holder.id();
        let members = running.raft_status().members;
        let registry = running.host.state().share_registry();

        let mut idle_time = BTreeMap::new();
        let mut steps = Vec::new();
        for share_holder @ QuotaShareHolder { id, node, last_sequence, .. } in registry.holders() {
            let known = self.silence.get(id).filter(|known| known.last_sequence == *last_sequence);
            let silent_for = known.map_or(0, |known| known.nanos + passed.as_nanos() as u64);
            idle_time.insert(*id, IdleTime { last_sequence: *last_sequence, nanos: silent_for });

            if *node == running.proposals.node() {
                if Some(*id) != own_id {
                    steps.push((*id, ShareHolderStep::WriteOffEnded));
                }
            } else if silent_for >= share_holder.lease.write_off_after().get() {
                // A suspended machine may wake up and still take its lease for valid.
                let may_be_suspended =
                    share_holder.may_idle && members.iter().any(|member| member.node == *node);
                if !may_be_suspended {
                    steps.push((*id, ShareHolderStep::WriteOffSilent));
                }
            }
        }

        self.silence = idle_time;
        log_write_offs(&registry, &mut self.written_off);
        drop(registry);

        // No answer is needed: after a failure the shareholder is still in the registry, so the
        // next call sends the step again.
        for (id, step) in steps {
            drop(running.share_holder.submit_step(id, step));
        }
    }
}

impl ClusterNode {
    /// Gives up this node's shares, so that nothing is written off when it stops. If the
    /// shareholders that remain are no majority, they could not do that later. So it makes them
    /// leave too.
    ///
    /// It returns when that is done. Without a majority it never does.
    pub async fn release_shares(&self) {
        self.share_holder.stop();
        while self.share_holder.id().is_some() {
            sleep(LEAVE_INTERVAL).await;
        }

        let voters: Vec<u64> = self.raft.voter_ids().collect();
        let remaining = || connected_share_holders(self, &voters);
        let minority = 1..=voters.len() / 2;
        if voters.contains(&self.proposals.node()) && minority.contains(&remaining()) {
            let _ = self.share_holder.submit_step(NO_SHARE_HOLDER, ShareHolderStep::Dismiss).await;
            while remaining() > 0 {
                sleep(LEAVE_INTERVAL).await;
            }
        }
    }

    /// Makes a node give up its shares before it is removed. Afterwards it could not flush any
    /// more. A node that does not do so in time is written off.
    pub(crate) async fn revoke_shares(&self, node: NodeId) {
        let share_holders = || self.host.state().share_registry().holders().to_vec();
        let has_shares = || share_holders().iter().any(|share_holder| share_holder.node == node);
        let is_reachable = || node == self.proposals.node() || self.links.is_up(node);
        if share_holders().is_empty() || !is_reachable() {
            return;
        }

        let left = async {
            while let Ok(Err(_)) =
                self.share_holder.submit_step(NO_SHARE_HOLDER, ShareHolderStep::Dismiss).await
            {
                sleep(LEAVE_INTERVAL).await;
            }
            while has_shares() {
                sleep(LEAVE_INTERVAL).await;
            }
        };

        let dismissal =
            LocalShareHolder::lease_for(self.timing, self.proposals.tuning()).dismissal_duration();
        if timeout(Duration::from_nanos(dismissal.get() / 4 * 3), left).await.is_err() {
            logging::warn!(
                target: LOG_TARGET,
                node,
                "the node has not given up its shares, so they will be written off"
            );
        }
    }
}

/// Logs the write-offs since the last call. `known` keeps their count. The first call logs none.
fn log_write_offs(registry: &ShareRegistry, known: &mut Option<u64>) {
    let written_off = registry.written_off();
    let Some(before) = known.replace(written_off) else { return };

    let new = written_off.saturating_sub(before);
    for (node, _) in registry.losses().iter().rev().take(new as usize) {
        logging::warn!(
            target: LOG_TARGET,
            node,
            "a node that answered from memory is gone without a last flush: each counter of its \
             limits counts one share as spent"
        );
    }
}

/// Whether the registry would take this node as a new shareholder.
fn may_join(running: &ClusterNode) -> bool {
    let now = running.proposals.applied().now_at(running.clocks.raw()).unwrap_or_default().time;
    let registry = running.host.state().share_registry();
    let node = running.proposals.node();
    let count_for = running.proposals.tuning().write_offs_count_for;
    let is_recent =
        |(lost_node, at): &&(u64, Timestamp)| *lost_node == node && now.since(*at) < count_for;
    let has_bound = || running.host.state().outstanding_shares().bound().is_some();

    registry.holders().len() < SHARE_HOLDERS_MAX
        && registry.holders().iter().all(|share_holder| share_holder.node != node)
        && (has_bound() || registry.losses().iter().filter(is_recent).count() < WRITE_OFFS_MAX)
        && !registry.is_dismissed(now)
}

/// How many of these voters have shares, and a link from this node.
fn connected_share_holders(running: &ClusterNode, voters: &[NodeId]) -> usize {
    let registry = running.host.state().share_registry();
    let nodes = registry.holders().iter().map(|share_holder| share_holder.node);
    nodes.filter(|node| voters.contains(node) && running.links.is_up(*node)).count()
}
