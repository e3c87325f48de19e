//! Injects the planned faults, ends them, and verifies that they had an effect.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;
use tollkeeper_cluster::{ClusterNode, release_shares};
use tollkeeper_disk::faulty;

use crate::clients::policy_change;
use crate::faults::{Fault, PlannedFault};
use crate::random::Random;

use super::World;

/// What a busy leader has left of its 300 ms lease. After a longer pause it may stop sending, so
/// that the others elect a new leader.
const LEASE_TICKS_LEFT: u64 = 280;

/// The ticks after which an armed fault that has had no effect is injected again.
const RETRY_AFTER_TICKS: u64 = 300;

const YEAR_NANOS: u64 = 365 * 86_400 * 1_000_000_000;

/// A scheduled follow-up to a fault, usually its end.
pub(super) enum FaultEnd {
    /// Restores normal latency and loss.
    Network,
    Partition(usize, usize),
    /// Resets the connections, which discards the data that a partition has held back.
    Reset(usize, usize),
    /// Isolates the node again, until the given tick.
    Flap(usize, u64),
    DiskHang(usize),
    DiskFull(usize),
}

impl World {
    pub(super) fn end_faults(&mut self) {
        let tick = self.tick;
        let ended: Vec<_> = self.fault_ends.extract_if(.., |(at, _)| *at <= tick).collect();
        for (_, end) in ended {
            match end {
                FaultEnd::Network => {
                    self.network.set_latency(1, 2);
                    self.network.set_loss(0);
                }
                FaultEnd::Partition(from, to) => self.network.repair(from, to),
                FaultEnd::Reset(from, to) => self.network.reset(from, to),
                FaultEnd::Flap(target, until) => self.partition(|node| node == target, until),
                FaultEnd::DiskFull(node) => {
                    self.nodes[node].is_full.store(false, Ordering::Relaxed)
                }
                FaultEnd::DiskHang(node) => {
                    self.nodes[node].is_log_hung.store(false, Ordering::Relaxed)
                }
            }
        }
    }

    pub(super) fn inject_faults(&mut self) {
        for place in 0..self.fault_plan.len() {
            let PlannedFault { at, fault, has_fired, armed } = self.fault_plan[place];
            let passed = self.occurrences(fault);
            if let (Some((_, before)), Some(passed)) = (armed, passed)
                && passed > before
            {
                self.fault_plan[place].has_fired = true;
                continue;
            }
            let is_waiting = armed.is_some_and(|(at, _)| self.tick < at + RETRY_AFTER_TICKS);
            if at > self.tick || has_fired || is_waiting || !self.inject(fault) {
                continue;
            }
            self.record_event(&[7, fault as u64], || format!("fault: {fault:?}"));
            match passed {
                Some(before) => self.fault_plan[place].armed = Some((self.tick, before)),
                None => self.fault_plan[place].has_fired = true,
            }
        }
    }

    /// Returns how often a fault's delayed effect has occurred, or `None` if the fault takes effect
    /// at once.
    fn occurrences(&self, fault: Fault) -> Option<u64> {
        match fault {
            Fault::DiskFails | Fault::CrashWriting => Some(self.failed_logs),
            Fault::SnapshotFails | Fault::CrashSnapshot => Some(self.failed_snapshots),
            Fault::CrashVoter => Some(self.voters_lost),
            Fault::Policy => Some(self.oracle.lock().unwrap().policies.switch_count() as u64),
            _ => None,
        }
    }

    /// Injects `fault`. Returns false if there is no suitable node at the moment.
    pub(super) fn inject(&mut self, fault: Fault) -> bool {
        let mut random = self.random.fork();
        let Some(target) = self.random_running_node(&mut random) else { return false };
        let count = self.nodes.len();
        let until = self.tick + random.between(100, 900);
        match fault {
            Fault::Latency => {
                let max_latency = random.between(5, 120);
                self.network.set_latency(1, max_latency);
                self.fault_ends.push((until, FaultEnd::Network));
            }
            Fault::PacketLoss => {
                self.network.set_loss(random.between(50, 400));
                self.fault_ends.push((until, FaultEnd::Network));
            }
            Fault::Partition => {
                let side = random.between(1, (1 << count) - 2);
                let is_in = |node: usize| side >> node & 1 == 1;
                self.partition(is_in, until);
            }
            Fault::IsolateLeader => {
                let Some(leader) = self.leader() else { return false };
                self.partition(|node| node == leader, until);
            }
            Fault::OneWayPartition => {
                let to = (target + random.between(1, count as u64 - 1) as usize) % count;
                self.network.partition(target, to);
                self.fault_ends.push((until, FaultEnd::Partition(target, to)));
            }
            Fault::ResetConnections => {
                let to = (target + random.between(1, count as u64 - 1) as usize) % count;
                self.network.reset(target, to);
            }
            Fault::Crash => self.crash(target, random.between(20, 800)),
            Fault::CrashLeader => {
                let Some(leader) = self.leader() else { return false };
                self.crash(leader, random.between(5, 800));
            }
            Fault::CrashAll => {
                for node in 0..count {
                    if self.nodes[node].process.is_some() {
                        self.crash(node, random.between(1, 300));
                    }
                }
            }
            Fault::CrashVoter => {
                let Some(leader) = self.leader() else { return false };
                self.crash(leader, random.between(20, 400));
                self.crashes_next_voter = true;
            }
            Fault::Pause => self.nodes[target].paused_until = Some(until),
            Fault::PauseLeader => {
                let Some(leader) = self.leader() else { return false };
                self.nodes[leader].paused_until = Some(until);
            }
            Fault::StepClock => self.step_wall_clock(target, &mut random),
            Fault::StepAllClocks => {
                (0..count).for_each(|node| self.step_wall_clock(node, &mut random))
            }
            Fault::DiskFails => {
                let log_disk = &self.nodes[target].log_disk;
                let at = log_disk.operations() + random.between(1, 6) as usize;
                log_disk.set_fault(faulty::Fault::Fail { at });
            }
            Fault::CrashWriting => {
                let log_disk = &self.nodes[target].log_disk;
                let at = log_disk.operations() + random.between(1, 8) as usize;
                log_disk.set_fault(faulty::Fault::Crash { at });
            }
            Fault::Snapshot => self.snapshot(target),
            Fault::SnapshotFails | Fault::CrashSnapshot => {
                let data_disk = &self.nodes[target].data_disk;
                let at = data_disk.operations() + random.below(6) as usize;
                data_disk.set_fault(if fault == Fault::SnapshotFails {
                    faulty::Fault::Fail { at }
                } else {
                    faulty::Fault::Crash { at }
                });
                self.snapshot(target);
            }
            Fault::Policy => {
                let Some(leader) = self.leader() else { return false };
                self.policy += 1;
                let change = policy_change(self.policy);
                drop(self.running_node(leader).cluster_node.proposals.submit_change(change));
            }
            Fault::BlockInbound => {
                let Some(leader) = self.leader() else { return false };
                self.network.block_inbound(leader);
            }
            Fault::CrashShareHolder => self.crashes_next_share_holder = true,
            Fault::PauseUntilWriteOff => self.nodes[target].paused_until = Some(until + 2800),
            Fault::IsolateUntilWriteOff => self.partition(|node| node == target, until + 2800),
            Fault::BlockReceiveUntilPurged => {
                for from in (0..count).filter(|from| *from != target) {
                    self.network.partition(from, target);
                    self.fault_ends.push((self.tick + 350, FaultEnd::Reset(from, target)));
                    self.fault_ends.push((self.tick + 1500, FaultEnd::Partition(from, target)));
                }
                // A leader does not purge entries that it is still sending. So the followers purge,
                // and one of them takes over.
                self.schedule_on_all(|cluster_node| async move {
                    if !cluster_node.raft.is_leader() {
                        let _ = cluster_node.snapshots().compact().await;
                        return;
                    }
                    tokio::time::sleep(Duration::from_millis(300)).await;
                    let _ = cluster_node.leadership().transfer(None).await;
                });
            }
            Fault::Restart => {
                let up = self.running_node(target);
                let (cluster_node, has_left) =
                    (Arc::clone(&up.cluster_node), Arc::clone(&up.has_left));
                let defers_writes = self.ledger_clients.is_some()
                    || self.refund_clients.is_some()
                    || self.wait_clients.is_some();
                let service = defers_writes.then(|| Arc::clone(up.host.service()));
                // A real node transfers its leadership. Without a transfer, requests lose their
                // outcomes as in a crash, which is not a mild fault.
                let transfers_leadership = self.is_mild;
                up.spawn(async move {
                    if let Some(service) = service {
                        service.drain();
                        // Stands for the time in which the frontends finish their last requests.
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        let _ = timeout(
                            Duration::from_secs(1),
                            service.deferred_writes().wait_until_flushed(),
                        )
                        .await;
                        // Like a real node, stop even if the other share holders do not leave.
                        let _ =
                            timeout(Duration::from_secs(2), release_shares(&cluster_node)).await;
                        if transfers_leadership {
                            let _ = timeout(
                                Duration::from_secs(2),
                                cluster_node.leadership().transfer(None),
                            )
                            .await;
                        }
                    } else {
                        release_shares(&cluster_node).await;
                    }
                    has_left.store(true, Ordering::Relaxed);
                });
            }
            Fault::Flap | Fault::DiskHangs | Fault::RestartIsolated => {
                self.begin_outage(fault, target, &mut random)
            }
            Fault::BriefLeaderPause
            | Fault::TransferLeader
            | Fault::StopLeader
            | Fault::LogFull => {
                let Some(leader) = self.leader() else { return false };
                self.inject_leader_fault(fault, leader, &mut random);
            }
            Fault::DownUntilPurged => {
                self.crash(target, random.between(900, 1500));
                self.schedule_on_all(|cluster_node| async move {
                    _ = cluster_node.snapshots().trigger().await
                });
            }
        }
        true
    }

    fn inject_leader_fault(&mut self, fault: Fault, leader: usize, random: &mut Random) {
        let term = self
            .running_node(leader)
            .cluster_node
            .proposals
            .applied()
            .leader()
            .map(|leader| leader.term);
        self.expired_lease_term.take_if(|lapsed| Some(*lapsed) == term);

        let up = self.running_node(leader);
        let (cluster_node, has_left) = (Arc::clone(&up.cluster_node), Arc::clone(&up.has_left));
        match fault {
            Fault::BriefLeaderPause => {
                let ticks = random.between(50, 360);
                self.nodes[leader].paused_until = Some(self.tick + ticks);
                self.expired_lease_term = term.filter(|_| ticks > LEASE_TICKS_LEFT);
            }
            Fault::TransferLeader => {
                up.spawn(async move { _ = cluster_node.leadership().transfer(None).await })
            }
            Fault::StopLeader => up.spawn(async move {
                cluster_node.early_replies.as_ref().unwrap().stop().await;
                let _ = cluster_node.leadership().transfer(None).await;
                has_left.store(true, Ordering::Relaxed);
            }),
            _ => {
                self.nodes[leader].is_full.store(true, Ordering::Relaxed);
                self.fault_ends
                    .push((self.tick + random.between(400, 900), FaultEnd::DiskFull(leader)));
            }
        }
    }

    fn begin_outage(&mut self, fault: Fault, target: usize, random: &mut Random) {
        let until = self.tick + random.between(400, 2500);
        match fault {
            Fault::DiskHangs => {
                self.nodes[target].is_log_hung.store(true, Ordering::Relaxed);
                self.fault_ends.push((until, FaultEnd::DiskHang(target)));
            }
            Fault::RestartIsolated => {
                self.crash(target, random.between(20, 800));
                self.partition(|node| node == target, until + 800);
            }
            _ => {
                let mut from = self.tick + 1;
                for _ in 0..6 {
                    let until = from + random.between(100, 700);
                    self.fault_ends.push((from, FaultEnd::Flap(target, until)));
                    from = until + random.between(20, 300);
                }
            }
        }
    }

    /// Runs `work` on every running node, 800 ms from now.
    fn schedule_on_all<F>(&self, work: fn(Arc<ClusterNode>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        for process in self.nodes.iter().flat_map(|node| &node.process) {
            let cluster_node = Arc::clone(&process.cluster_node);
            process.spawn(async move {
                tokio::time::sleep(Duration::from_millis(800)).await;
                work(cluster_node).await;
            });
        }
    }

    fn snapshot(&self, node: usize) {
        let up = self.running_node(node);
        let cluster_node = Arc::clone(&up.cluster_node);
        up.spawn(async move { _ = cluster_node.snapshots().trigger().await });
    }

    /// Separates the nodes for which `is_in` holds from the others, until tick `until`.
    fn partition(&mut self, is_in: impl Fn(usize) -> bool, until: u64) {
        for from in 0..self.nodes.len() {
            for to in (0..self.nodes.len()).filter(|to| is_in(from) != is_in(*to)) {
                self.network.partition(from, to);
                self.fault_ends.push((until, FaultEnd::Partition(from, to)));
            }
        }
    }

    fn step_wall_clock(&mut self, node: usize, random: &mut Random) {
        let max_step = [1_000_000_000, 3_600_000_000_000, 10 * YEAR_NANOS];
        let max_step = random.pick(&max_step).unwrap();
        let step = random.between(0, 2 * max_step) as i64 - max_step as i64;
        self.nodes[node].wall_offset.fetch_add(step, Ordering::Relaxed);
    }

    /// Ends the safety phase. The firewall and wall-clock offsets stay.
    pub(super) fn heal(&mut self) {
        self.healed_at = Some(self.tick);
        self.record_event(&[8], || "all faults end".to_owned());
        self.network.heal();
        self.crashes_next_share_holder = false;
        self.fault_ends.clear();
        for node in &mut self.nodes {
            node.paused_until = None;
            node.down_until = 0;
            node.is_full.store(false, Ordering::Relaxed);
            node.is_log_hung.store(false, Ordering::Relaxed);
            node.log_disk.set_fault(faulty::Fault::None);
            node.data_disk.set_fault(faulty::Fault::None);
        }
    }

    /// Returns the reasons why the run is void: faults that had no effect, or a workload that did
    /// nothing.
    pub(super) fn unfired_faults(&self) -> Vec<String> {
        let traffic = self.network.traffic();
        let plans = |faults: &[Fault]| {
            self.fault_plan.iter().any(|planned| faults.contains(&planned.fault))
        };
        let never = self.fault_plan.iter().filter(|planned| !planned.has_fired);
        let mut missing: Vec<String> =
            never.map(|planned| format!("{:?}", planned.fault)).collect();
        let mut demand = |is_there: bool, name: &str| {
            if !is_there {
                missing.push(name.to_owned());
            }
        };
        let partitions =
            [Fault::Partition, Fault::IsolateLeader, Fault::OneWayPartition, Fault::BlockInbound];
        demand(!plans(&[Fault::PacketLoss]) || traffic.lost > 0, "nothing was lost");
        demand(!plans(&partitions) || traffic.delayed > 0, "no cut held anything up");
        demand(!plans(&[Fault::ResetConnections]) || traffic.broken > 0, "no connection broke");
        demand(self.tally.allowed > 0 && self.tally.denied > 0, "nothing was decided");
        demand(self.wait_clients.is_none() || self.tally.waits.has_winners(), "no waiter won");
        demand(self.writers.is_empty() || self.tally.early_replies > 0, "no reply was early");
        missing
    }
}
