//! When this node becomes a [`Shareholder`] and stops being one, and when it writes off others.
//!
//! All nodes watch the [`Registry`] for shareholders that have fallen silent. A node that stops or
//! is removed first gives up its shares, so that they do not count as spent.
//!
//! [`tollkeeper_engine::memory`] explains flushes, write-offs and their bound.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{sleep, sleep_until, timeout};
use tollkeeper_engine::memory::{
    Registry, SHAREHOLDERS_MAX, Shareholder, ShareholderId, ShareholderStep,
};
use tollkeeper_engine::time::Timestamp;
use tollkeeper_platform::logging;

use crate::peer::Links;
use crate::runtime::blocking::run_blocking;
use crate::shareholder::{LocalShareholder, NO_SHAREHOLDER};
use crate::timing::tick::{Tick, after};
use crate::types::NodeId;

use super::ClusterNode;

/// The released name by which operators filter these log lines.
const LOG_TARGET: &str = "tollkeeper::cluster::node::holding";

/// In a cluster without a bound on write-offs, a node does not join while it has this many recent
/// ones. So a node that crashes again and again uses up its customers' quotas more slowly.
const LOSSES_MAX: usize = 2;

/// How often a stopping node looks whether the shareholders have left.
const LEAVE_INTERVAL: Duration = Duration::from_millis(2);

/// What [`keep_shares`] remembers between its looks at the registry.
#[derive(Default)]
struct ShareKeeper {
    /// The random number of this run, from which its shareholder ids derive.
    incarnation: u64,
    silence: BTreeMap<ShareholderId, Silence>,
    /// When the task last looked at the registry, in nanoseconds since boot.
    looked_at: u64,
    /// How many write-offs the registry had counted at the last look.
    written_off: Option<u64>,
    /// How often this run has joined. Each time needs a new shareholder id.
    joins: u64,
}

/// For how long a shareholder has sent nothing.
struct Silence {
    /// The number of its last command.
    number: u64,
    /// For how long this node has had contact with a majority since that command.
    nanos: u64,
}

/// Tends this node's shares until the node is dropped. `incarnation` is a random number of this
/// run.
pub(super) async fn keep_shares(node: Weak<ClusterNode>, incarnation: u64) {
    let mut keeper = ShareKeeper { incarnation, ..ShareKeeper::default() };
    while let Some(node) = node.upgrade() {
        let shareholder = Arc::clone(&node.shareholder);
        let look = move || (keeper.tend(&node), keeper);
        let looked = if shareholder.is_free() { Ok(look()) } else { run_blocking(look).await };
        // `run_blocking` fails only while the node stops.
        let Ok((next, returned)) = looked else { return };
        keeper = returned;
        select! {
            () = shareholder.wake.notified() => {}
            () = sleep_until(after(next.unwrap_or_default())), if next.is_some() => {}
        }
    }
}

impl ShareKeeper {
    /// Does what is due. Returns how long until it must be called again, unless the task is woken.
    fn tend(&mut self, running: &ClusterNode) -> Option<Duration> {
        let shareholder = &running.shareholder;
        let now = running.clocks.since_boot();
        let wants_to_join = shareholder.wants_to_join();
        let every = if wants_to_join { Tick::FAST } else { Tick::SLOW };
        let passed = Duration::from_nanos(now.saturating_sub(self.looked_at));

        if passed >= every || wants_to_join {
            self.looked_at = now;
            if running.readiness().is_ok() {
                self.write_off_others(running, passed.min(2 * every));
                shareholder.ask_again();
                if wants_to_join && may_join(running) {
                    self.joins += 1;
                    shareholder.join(ShareholderId(self.incarnation.wrapping_add(self.joins)));
                }
            }
        }
        shareholder.tend(every)
    }

    /// Writes off an earlier run of this node, and shareholders that are silent. This node has had
    /// contact with a majority for the time that has `passed` since the last call.
    fn write_off_others(&mut self, running: &ClusterNode, passed: Duration) {
        let own_id = running.shareholder.id();
        let members = running.raft_status().members;
        let registry = running.host.state().registry();

        let mut silence = BTreeMap::new();
        let mut steps = Vec::new();
        for shareholder @ Shareholder { id, node, number, .. } in registry.shareholders() {
            let known = self.silence.get(id).filter(|known| known.number == *number);
            let silent_for = known.map_or(0, |known| known.nanos + passed.as_nanos() as u64);
            silence.insert(*id, Silence { number: *number, nanos: silent_for });

            if *node == running.proposals.node() {
                if Some(*id) != own_id {
                    steps.push((*id, ShareholderStep::Ended));
                }
            } else if silent_for >= shareholder.lease.silence().get() {
                // A suspended machine may wake up and still take its lease for valid.
                let may_be_suspended =
                    shareholder.may_sleep && members.iter().any(|member| member.node == *node);
                if !may_be_suspended {
                    steps.push((*id, ShareholderStep::Silent));
                }
            }
        }

        self.silence = silence;
        log_write_offs(&registry, &mut self.written_off);
        drop(registry);

        // No answer is needed: after a failure the shareholder is still in the registry, so the
        // next call sends the step again.
        for (id, step) in steps {
            drop(running.shareholder.submit(id, step));
        }
    }
}

impl ClusterNode {
    /// Gives up this node's shares, so that nothing is written off when it stops. If the
    /// shareholders that remain are no majority, they could not do that later. So it makes them
    /// leave too.
    ///
    /// It returns when that is done. Without a majority it never does.
    pub async fn give_up_shares(&self) {
        self.shareholder.stop();
        while self.shareholder.id().is_some() {
            sleep(LEAVE_INTERVAL).await;
        }

        let voters: Vec<u64> = self.raft.voter_ids().collect();
        let remaining = || connected_shareholders(self, &voters);
        let minority = 1..=voters.len() / 2;
        if voters.contains(&self.proposals.node()) && minority.contains(&remaining()) {
            let _ = self.shareholder.submit(NO_SHAREHOLDER, ShareholderStep::Dismiss).await;
            while remaining() > 0 {
                sleep(LEAVE_INTERVAL).await;
            }
        }
    }

    /// Makes a node give up its shares before it is removed. Afterwards it could not flush any
    /// more. A node that does not do so in time is written off.
    pub(crate) async fn take_shares_back(&self, node: NodeId) {
        let shareholders = || self.host.state().registry().shareholders().to_vec();
        let has_shares = || shareholders().iter().any(|shareholder| shareholder.node == node);
        let is_reachable = || node == self.proposals.node() || self.links.is_up(node);
        if shareholders().is_empty() || !is_reachable() {
            return;
        }

        let left = async {
            while let Ok(Err(_)) =
                self.shareholder.submit(NO_SHAREHOLDER, ShareholderStep::Dismiss).await
            {
                sleep(LEAVE_INTERVAL).await;
            }
            while has_shares() {
                sleep(LEAVE_INTERVAL).await;
            }
        };

        let dismissal =
            LocalShareholder::lease_of(self.timing, self.proposals.tuning()).dismissal();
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
fn log_write_offs(registry: &Registry, known: &mut Option<u64>) {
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
    let registry = running.host.state().registry();
    let node = running.proposals.node();
    let count_for = running.proposals.tuning().losses_count_for;
    let is_recent =
        |(lost_node, at): &&(u64, Timestamp)| *lost_node == node && now.since(*at) < count_for;
    let has_bound = || running.host.state().margins().bound().is_some();

    registry.shareholders().len() < SHAREHOLDERS_MAX
        && registry.shareholders().iter().all(|shareholder| shareholder.node != node)
        && (has_bound() || registry.losses().iter().filter(is_recent).count() < LOSSES_MAX)
        && !registry.is_dismissed(now)
}

/// How many of these voters have shares, and a link from this node.
fn connected_shareholders(running: &ClusterNode, voters: &[NodeId]) -> usize {
    let registry = running.host.state().registry();
    let nodes = registry.shareholders().iter().map(|shareholder| shareholder.node);
    nodes.filter(|node| voters.contains(node) && running.links.is_up(*node)).count()
}
