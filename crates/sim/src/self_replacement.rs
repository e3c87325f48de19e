//! Tests that a node which has lost its disk rejoins under load, despite a fault at any step.
//!
//! Its stable node id must get a voter again, no Raft node id may be issued twice, and every node
//! must keep all acknowledged charges.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::runtime::Runtime;
use tokio::sync::oneshot::Receiver;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_cluster::types::{Membership, NodeId, STABLE_NODE_ID_MODULUS, stable_node_id};
use tollkeeper_cluster::{
    ClusterNode, Host, Invitation, JoinConfig, MembershipChanges, SystemClocks, replace_empty_node,
    run_self_replacement,
};
use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, SubmitError};
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::test_effort::tiered;

use super::limits::{FIRST_POLICY, IDENTITY, Limit};
use super::network::address;
use super::node::{id, member};
use super::random::Random;
use super::rogue_peer::TestCluster;

const TICKS_MAX: u64 = 40_000;

/// The mean time between requests.
const REQUEST_INTERVAL_TICKS: u64 = 40;

/// A stage of the replacement, at which a test can inject a fault.
#[derive(Clone, Copy, Debug)]
enum ReplacementStep {
    /// The leader has the node's ticket, and has proposed a new Raft node id.
    Proposed,
    Committed,
    /// The node has received the new id, but not yet saved it.
    Invited,
    /// The node has applied some entries.
    CatchingUp,
    /// The leader has proposed the joint configuration that swaps the ids.
    JointProposed,
    /// All nodes have the joint configuration.
    JointReplicated,
    /// The leader has proposed the final configuration.
    Swapped,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    LeaderCrashes,
    /// The old leader continues its step while the others elect a new one.
    LeaderIsolated,
    JoinerCrashes,
    JoinerLosesDisk,
    AllCrash,
}

/// A process with an empty disk, which waits for an invitation.
struct WaitingProcess {
    runtime: Runtime,
    invitations: Receiver<Invitation>,
    /// The id from the invitation, and the ticks until it is on disk.
    accepted_id: Option<(NodeId, u64)>,
}

struct ReplacementSim {
    cluster: TestCluster,
    random: Random,
    waiting: [Option<WaitingProcess>; 3],
    used_ids: BTreeSet<NodeId>,
    pending: Vec<Receiver<Result<AppliedBatch, SubmitError>>>,
    sent: u64,
    acknowledged: u64,
}

impl ReplacementSim {
    fn start(seed: u64) -> Self {
        Self::from_cluster(TestCluster::start_all(seed), seed)
    }

    fn from_cluster(cluster: TestCluster, seed: u64) -> Self {
        let random = Random::new(seed);
        let (waiting, used_ids, pending) = Default::default();
        let mut sim =
            Self { cluster, random, waiting, used_ids, pending, sent: 0, acknowledged: 0 };
        (0..3).for_each(|node| sim.spawn_replacer(node));
        sim.run(300);
        sim
    }

    fn spawn_replacer(&self, node: usize) {
        let up = self.cluster.running_node(node);
        up.spawn(run_self_replacement(Arc::downgrade(&up.cluster_node), IDENTITY));
    }

    fn start_waiting(&mut self, node: usize) {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let first_ticket = Some(self.random.next_u64());
        let clocks = Arc::new(SystemClocks);
        let join_config =
            JoinConfig { stable_node_id: id(node), name: "sim".to_owned(), first_ticket, clocks };
        let (net, timing) = (self.cluster.network.interface(node), self.cluster.nodes[node].timing);
        let listener = runtime.block_on(net.listen(&address(node))).unwrap();
        let waiting = runtime.block_on(async { join_config.into_waiting(net, timing) }).unwrap();
        let (peers, invitations) = (waiting.peers, waiting.invitation);
        runtime.spawn(tollkeeper_cluster::WaitingNode::serve(peers, listener));
        self.waiting[node] = Some(WaitingProcess { runtime, invitations, accepted_id: None });
    }

    /// Crashes `nodes`, and starts them again after `ticks`.
    fn restart(&mut self, nodes: &[usize], ticks: u64) {
        let were_empty: Vec<bool> = nodes.iter().map(|node| self.crash(*node)).collect();
        self.run(ticks);
        for (node, was_empty) in nodes.iter().copied().zip(were_empty) {
            if was_empty { self.start_waiting(node) } else { self.start_node(node) }
        }
    }

    /// Crashes the node, and returns whether it was waiting for an invitation.
    fn crash(&mut self, node: usize) -> bool {
        self.cluster.nodes[node].crash(&self.cluster.network);
        self.waiting[node].take().is_some()
    }

    fn start_node(&mut self, node: usize) {
        self.cluster.start_node(node);
        self.spawn_replacer(node);
    }

    fn lose_disk(&mut self, node: usize) {
        self.crash(node);
        let lost = &mut self.cluster.nodes[node];
        (lost.data_disk, lost.log_disk) = Default::default();
        self.cluster.oracle.lock().unwrap().votes.on_saved(node, None);
        self.start_waiting(node);
    }

    /// Advances the cluster under a light load.
    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            if self.random.below(REQUEST_INTERVAL_TICKS) == 0 {
                self.send_request();
            }
            self.tick();
        }
    }

    fn send_request(&mut self) {
        let Some(process) = &self.cluster.nodes[self.random.below(3) as usize].process else {
            return;
        };
        let (commands, charges) =
            (vec![Command::Check { charges: 1, id: None }], vec![Limit::Total.charge(1)]);
        let batch = CommandBatch { commands, charges, ..CommandBatch::default() };
        self.pending.push(process.cluster_node.proposals.submit(&batch, FIRST_POLICY, None));
        self.sent += 1;
    }

    fn tick(&mut self) {
        self.cluster.run(1);
        self.pending.retain_mut(|answer| {
            let answer = answer.try_recv();
            self.acknowledged += u64::from(matches!(answer, Ok(Ok(_))));
            matches!(answer, Err(TryRecvError::Empty))
        });
        for node in 0..3 {
            let Some(waiting) = &mut self.waiting[node] else { continue };
            waiting.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
            if let Ok(Invitation { node: number, .. }) = waiting.invitations.try_recv() {
                assert!(self.used_ids.insert(number), "{number} is taken twice");
                waiting.accepted_id = Some((number, self.random.between(2, 100)));
            }
            match &mut waiting.accepted_id {
                Some((number, 0)) => {
                    self.cluster.nodes[node].id = *number;
                    self.crash(node);
                    self.start_node(node);
                }
                Some((_, ticks)) => *ticks -= 1,
                None => {}
            }
        }
    }

    fn run_until(&mut self, condition: &str, holds: impl Fn(&Self) -> bool) {
        let is_reached = (0..TICKS_MAX).any(|_| {
            self.run(1);
            holds(self)
        });
        let state = |node: usize| {
            let process = self.cluster.nodes[node].process.as_ref();
            (
                process.map(|process| {
                    (
                        process.in_runtime(ClusterNode::readiness),
                        process.cluster_node.peers.faults(),
                    )
                }),
                self.members(node),
            )
        };
        assert!(is_reached, "{condition} never came: {:?}", [0, 1, 2].map(state));
    }

    fn members(&self, node: usize) -> Option<Membership> {
        let metrics = self.cluster.nodes[node].process.as_ref()?.cluster_node.raft.metrics();
        Some(Membership::clone(&metrics.borrow_watched().membership_config))
    }

    fn leader(&self) -> Option<usize> {
        (0..3).find(|node| {
            let process = self.cluster.nodes[*node].process.as_ref();
            process.is_some_and(|process| {
                process.in_runtime(ClusterNode::leader)
                    == Some(process.cluster_node.proposals.node())
            })
        })
    }

    fn has_reached(&self, step: ReplacementStep, lost: usize) -> bool {
        let Some(leader) = self.leader() else { return false };
        let members = self.members(leader).unwrap();
        let is_proposed = members.nodes().any(|(node, _)| *node > STABLE_NODE_ID_MODULUS);
        let applied = |node: usize| {
            self.cluster.nodes[node]
                .process
                .as_ref()
                .and_then(|up| up.cluster_node.proposals.applied().log_id)
        };
        match step {
            ReplacementStep::Proposed => is_proposed,
            ReplacementStep::Committed => is_proposed && applied(leader) >= *members.log_id(),
            ReplacementStep::Invited => !self.used_ids.is_empty(),
            ReplacementStep::CatchingUp => applied(lost).is_some(),
            ReplacementStep::JointProposed => members.get_joint_config().len() > 1,
            ReplacementStep::JointReplicated => (0..3).all(|node| {
                self.members(node).is_some_and(|members| members.get_joint_config().len() > 1)
            }),
            ReplacementStep::Swapped => members.get_node(&id(lost)).is_none(),
        }
    }

    fn inject(&mut self, fault: Fault, lost: usize) {
        let (leader, ticks) = (self.leader().unwrap_or(0), self.random.between(1, 2500));
        match fault {
            Fault::LeaderCrashes => self.restart(&[leader], ticks),
            Fault::JoinerCrashes => self.restart(&[lost], ticks),
            Fault::AllCrash => self.restart(&[0, 1, 2], ticks),
            Fault::JoinerLosesDisk => self.lose_disk(lost),
            Fault::LeaderIsolated => {
                for other in 0..3 {
                    self.cluster.network.partition(leader, other);
                    self.cluster.network.partition(other, leader);
                }
                self.run(ticks);
                self.cluster.network.heal();
            }
        }
    }

    /// Returns whether all nodes are ready, and agree that they are the only members and are all
    /// voters.
    fn is_converged(&self) -> bool {
        let numbers: BTreeSet<NodeId> = self.cluster.nodes.iter().map(|node| node.id).collect();
        (0..3).all(|node| {
            self.members(node).is_some_and(|members| {
                *members.get_joint_config() == [numbers.clone()]
                    && members.nodes().count() == 3
                    && self.cluster.running_node(node).in_runtime(ClusterNode::readiness).is_ok()
            })
        })
    }

    /// Panics unless every node has all acknowledged charges, and has kept its stable node id.
    fn require_all_charges(&mut self) {
        self.cluster.require_decisions();
        self.tick();
        for node in 0..3 {
            let up = self.cluster.running_node(node);
            let (now, mut readings) = (up.cluster_node.proposals.applied().now, Vec::new());
            let (table, charges) = (up.host.state().table(), [Limit::Total.charge(0)]);
            table.pin().peek(&charges, &mut DecisionClock::new(|| now), &mut readings).unwrap();
            let (used, Self { acknowledged, sent, .. }) =
                (readings[0].fill.used().unwrap(), &*self);
            assert!(*acknowledged > 0 && (*acknowledged..=*sent).contains(&used), "{used} used");
            assert_eq!(stable_node_id(up.cluster_node.proposals.node()), id(node));
        }
    }
}

fn assert_rejoins(seed: u64, step: ReplacementStep, fault: Fault) {
    let mut sim = ReplacementSim::start(seed);
    let lost = sim.random.below(3) as usize;
    if sim.random.chance_per_mille(500) {
        // Compact the logs, so that the new node needs a snapshot.
        for node in 0..3 {
            let cluster_node = Arc::clone(&sim.cluster.running_node(node).cluster_node);
            sim.cluster
                .running_node(node)
                .spawn(async move { _ = cluster_node.snapshots().compact().await });
        }
        sim.run(300);
    }
    sim.lose_disk(lost);
    sim.run_until("the step", |sim| sim.has_reached(step, lost));
    let late = if sim.random.chance_per_mille(500) { 0 } else { sim.random.below(8) };
    sim.run(late);
    sim.inject(fault, lost);
    sim.run_until("the new voter", ReplacementSim::is_converged);
    assert!(sim.cluster.nodes[lost].id > STABLE_NODE_ID_MODULUS);
    sim.require_all_charges();
}

/// Runs one replacement per seed. Any 35 consecutive seeds cover every pair of step and fault.
pub(super) fn run_seeds(seeds: Range<u64>) {
    use {Fault::*, ReplacementStep::*};
    let steps = [Proposed, Committed, Invited, CatchingUp, JointProposed, JointReplicated, Swapped];
    let faults = [LeaderCrashes, LeaderIsolated, JoinerCrashes, JoinerLosesDisk, AllCrash];
    for seed in seeds {
        let (step, fault) = (steps[seed as usize % 7], faults[seed as usize % 5]);
        let run = std::thread::spawn(move || assert_rejoins(seed, step, fault));
        assert!(run.join().is_ok(), "seed {seed}: {fault:?} at {step:?}");
    }
}

#[test]
fn an_empty_node_rejoins_after_a_fault_at_any_step() {
    run_seeds(37..37 + tiered(1, 7, 350));
}

#[test]
fn a_swap_is_ended_if_its_leader_dies_between_the_two_entries() {
    let mut sim = ReplacementSim::start(5);
    let leader = sim.leader().unwrap();
    let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
    sim.lose_disk(lost);
    sim.run_until("the first entry", |sim| sim.has_reached(ReplacementStep::JointProposed, lost));
    // Keep the leader from learning that the first entry is committed.
    sim.cluster.network.partition(other, leader);
    let is_joint = |sim: &ReplacementSim| sim.members(other).unwrap().get_joint_config().len() > 1;
    sim.run_until("the first entry at a follower", is_joint);
    sim.crash(leader);
    sim.cluster.network.heal();
    sim.start_node(leader);
    sim.run_until("the next leader", |sim| sim.leader().is_some());
    assert!(is_joint(&sim));
    sim.run_until("the new voter", ReplacementSim::is_converged);
    sim.require_all_charges();
}

/// Regression test: the leader mistook the last status of a node that it had just removed for the
/// return of the old data, and dropped the new learner with the same stable node id.
#[test]
fn a_stable_node_id_can_be_reused_right_after_it_was_closed() {
    let mut sim = ReplacementSim::start(4);
    let leader = sim.leader().unwrap();
    let (cluster_node, lost) =
        (Arc::clone(&sim.cluster.running_node(leader).cluster_node), (leader + 1) % 3);
    // Wait until just after a round of status requests.
    let requested_at = |sim: &ReplacementSim| {
        let statuses = sim.cluster.running_node(leader).cluster_node.peer_statuses();
        statuses[&id(lost)].clock.received_at_raw
    };
    let before = requested_at(&sim);
    sim.run_until("a status", |sim| requested_at(sim) != before);
    sim.lose_disk(lost);
    sim.cluster.running_node(leader).spawn(async move {
        MembershipChanges::new(&cluster_node).remove(id(lost)).await.unwrap();
        while replace_empty_node(&cluster_node, id(lost), member(lost), IDENTITY).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    sim.run_until("the new voter", |sim| sim.waiting[lost].is_none() && sim.is_converged());
    assert_eq!(sim.cluster.nodes[lost].id, STABLE_NODE_ID_MODULUS + id(lost));
}

#[test]
fn without_a_quorum_no_empty_node_gets_an_id() {
    let mut sim = ReplacementSim::start(1);
    let leader = sim.leader().unwrap();
    (0..3).filter(|node| *node != leader).for_each(|node| sim.lose_disk(node));
    sim.run(100);
    let acknowledged = sim.acknowledged;
    sim.run(8000);
    assert_eq!((sim.used_ids.len(), sim.acknowledged), (0, acknowledged));
    assert_eq!(sim.members(leader).unwrap().nodes().count(), 3);
}

/// A volume that failed to mount is back before the node has saved its new id.
#[test]
fn a_node_whose_old_disk_is_back_keeps_its_id() {
    let mut sim = ReplacementSim::start(2);
    sim.crash(2);
    sim.start_waiting(2);
    sim.run_until("the step", |sim| sim.has_reached(ReplacementStep::Invited, 2));
    sim.crash(2);
    sim.start_node(2);
    sim.run_until("the learner's end", ReplacementSim::is_converged);
    assert_eq!(sim.cluster.nodes[2].id, id(2));
    sim.require_all_charges();
}
