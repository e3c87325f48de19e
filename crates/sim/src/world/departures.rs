//! The `Departures` scenario, in which nodes are removed and replaced under load.
//!
//! A removed node takes its deferred writes with it, so the totals must report a gap unless the
//! node flushed them first. Most removals of a crashed node state the true time of death, and the
//! shorter gap must still contain every wrong request.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tollkeeper_cluster::{CatchUpStatus, ClusterNode, MembershipChanges, release_shares};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_service::Service;

use crate::node::member;

use super::{FAULTS_FROM, World};

const STEP_TICKS_MAX: u64 = 30_000;

/// How long a shutdown waits for deferred writes, as in the `node` crate.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3);

/// A denied request stays in doubt for this much longer than a shutdown waits.
const IN_DOUBT_EXCESS_SECS: u32 = 1;

/// What happens to a node before it is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    /// The node is removed while it runs, and gets requests for a while longer.
    Removed,
    /// The node restarts, and then shuts down gracefully. Every node is replaced in turn.
    Stopped,
    /// The node decides locally while all others are down, and then never returns.
    DiskLostWhileIsolated,
    DiskFull,
    /// The node shuts down gracefully, restarts with a full disk, and then never returns.
    DiskFullAfterStop,
}

impl World {
    pub(super) fn add_departures(&mut self, seed: u64) {
        use Departure::*;

        self.add_ledger_clients(seed);
        self.fault_plan.clear();
        let departure = [DiskFullAfterStop, Removed, DiskLostWhileIsolated, Stopped, DiskFull]
            [seed as usize % 5];
        self.is_mild = matches!(departure, Removed | Stopped);
        self.departure = Some(departure);
    }

    /// Starts the tasks that track which members may have deferred writes.
    pub(super) fn spawn_member_sync(&self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let service = Arc::clone(process.host.service());
        process.spawn(async move { service.member_sync().announce_start().await });
        let service = Arc::clone(process.host.service());
        process.spawn(async move {
            loop {
                service.absence_detector().tick();
                sleep(Duration::from_secs(1)).await;
            }
        });
    }

    pub(super) fn replace_nodes(&mut self, departure: Departure) {
        let count = self.nodes.len();
        let first = self.random.below(count as u64) as usize;
        let ticks = self.random.between(2 * FAULTS_FROM, 2500);
        self.serve_for(ticks);

        let replaced = if departure == Departure::Stopped { count } else { 1 };
        for node in (0..count).cycle().skip(first).take(replaced) {
            self.depart(node, departure);
            let has_crashed = matches!(
                departure,
                Departure::DiskLostWhileIsolated | Departure::DiskFullAfterStop
            );
            let states_time = has_crashed && self.random.chance_per_mille(800);
            self.remove(node, states_time.then(|| self.wall_time()));
            self.serve_for(1000);
            self.power_off(node);
            self.add_replacement(node);
        }
    }

    fn depart(&mut self, node: usize, departure: Departure) {
        match departure {
            Departure::Removed => {}
            Departure::Stopped => {
                self.stop_gracefully(node);
                self.start(node);
                self.serve_for(1500);
                self.has_lost_request_in_doubt |= self.stop_gracefully(node);
                self.serve_for(2100);
            }
            Departure::DiskLostWhileIsolated => {
                let ticks = self.random.between(1000, 15_000);
                for other in (0..self.nodes.len()).filter(|other| *other != node) {
                    self.crash(other, ticks + 1);
                }
                self.serve_for(ticks);
                self.power_off(node);
            }
            Departure::DiskFull => {
                self.nodes[node].is_full.store(true, Ordering::Relaxed);
                self.serve_for(3000);
            }
            Departure::DiskFullAfterStop => {
                self.stop_gracefully(node);
                self.nodes[node].is_full.store(true, Ordering::Relaxed);
                self.start(node);
                self.serve_for(8000);
                self.power_off(node);
            }
        }
    }

    fn serve_for(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.step(&mut [], true));
    }

    fn serve_until<T>(
        &mut self,
        condition: &str,
        mut probe: impl FnMut(&mut Self) -> Option<T>,
    ) -> T {
        let until = self.tick + STEP_TICKS_MAX;
        loop {
            if let Some(found) = probe(self) {
                return found;
            }
            assert!(self.tick < until, "{condition} never came");
            self.serve_for(1);
        }
    }

    /// Keeps the node down until it is started explicitly.
    fn power_off(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            self.crash(node, 0);
        }
        self.nodes[node].down_until = u64::MAX;
    }

    /// Returns whether the node was left with deferred writes, all of them too recent to resolve.
    fn stop_gracefully(&mut self, node: usize) -> bool {
        let recent_from = to_epoch_secs(self.wall_time()) - IN_DOUBT_EXCESS_SECS;
        let (sender, mut receiver) = oneshot::channel();
        let up = self.running_node(node);
        let cluster_node = Arc::clone(&up.cluster_node);
        let service = Arc::clone(up.host.service());
        let has_left = Arc::clone(&up.has_left);
        up.spawn(async move {
            service.drain();
            let flushed = async {
                // Stands for the time in which the frontends finish their last requests.
                sleep(Duration::from_millis(100)).await;
                service.deferred_writes().wait_until_flushed().await;
                service.member_sync().announce_stop().await;
            };
            let left = async {
                release_shares(&cluster_node).await;
                let _ = cluster_node.leadership().transfer(None).await;
            };
            let _ = timeout(FLUSH_TIME_MAX, async { tokio::join!(flushed, left) }).await;
            let _ = sender.send(service.deferred_writes().totals_at_risk());
            has_left.store(true, Ordering::Relaxed);
        });
        self.serve_until("the stop", |world| world.nodes[node].process.is_none().then_some(()));
        self.power_off(node);
        let at_risk = receiver.try_recv().unwrap_or_default();
        !at_risk.is_empty() && at_risk.values().all(|span| span.to >= recent_from)
    }

    /// Runs `command` at the current leader until it returns true.
    fn retry_at_leader<F>(
        &mut self,
        condition: &str,
        command: impl Fn(Arc<ClusterNode>, Arc<Service>) -> F,
    ) where
        F: Future<Output = bool> + Send + 'static,
    {
        self.serve_until(condition, |world| {
            let up = world.running_node(world.leader()?);
            let work = command(Arc::clone(&up.cluster_node), Arc::clone(up.host.service()));
            let (sender, mut receiver) = oneshot::channel();
            up.spawn(async move { _ = sender.send(work.await) });
            world.serve_until(condition, |_| receiver.try_recv().ok()).then_some(())
        });
    }

    fn remove(&mut self, node: usize, died_at: Option<UtcTime>) {
        let id = self.nodes[node].id;
        self.retry_at_leader("the removal", |running, service| async move {
            if running.proposals.node() == id {
                let _ = running.leadership().transfer(None).await;
                return false;
            }
            if let Some(died_at) = died_at
                && running.is_voter(id)
                && service.removal(id).record_death(died_at).await.is_err()
            {
                return false;
            }
            service.member_sync().request_leave(id).await;
            MembershipChanges::new(&running).remove(id).await.is_ok() || running.was_removed(id)
        });
    }

    fn add_replacement(&mut self, node: usize) {
        let id = self.nodes[node].id + 10;
        self.nodes[node].wipe(id);
        self.oracle.lock().unwrap().votes.on_saved(node, None);
        self.start(node);
        self.retry_at_leader("the learner", |running, _| async move {
            MembershipChanges::new(&running).add_learner(id, member(node)).await.is_ok()
        });
        self.retry_at_leader("the vote", |running, _| async move {
            MembershipChanges::new(&running).promote(id).await == Ok(CatchUpStatus::Voter)
        });
        self.serve_for(500);
    }
}
