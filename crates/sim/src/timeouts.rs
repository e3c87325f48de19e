//! Tests of timeouts: a longer election timeout tolerates pauses and distant nodes, a leader with a
//! full disk is replaced quickly, and only a dead node is written off.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tollkeeper_cluster::{Host, Timing};
use tollkeeper_engine::batch::CommandBatch;
use tollkeeper_engine::test_effort::tiered;

use super::clock::{TICK_NANOS, TrueTime};
use super::history::{Oracle, SharedOracle};
use super::network::Network;
use super::node::{Node, RunningNode, id, member};
use super::random::Random;

const TICKS_MAX: u64 = 15_000;

/// Three nodes without clients or random faults.
struct Cluster {
    tick: u64,
    now: TrueTime,
    oracle: SharedOracle,
    network: Network,
    nodes: Vec<Node>,
}

impl Cluster {
    /// Starts three nodes with these election timeouts and this one-way latency, all in
    /// milliseconds.
    fn start(seed: u64, elections: [u64; 3], delay: u64) -> Self {
        Self::with_oracle(Oracle::new(3, false), seed, elections, delay)
    }

    fn with_oracle(oracle: Oracle, seed: u64, elections: [u64; 3], delay: u64) -> Self {
        super::random::seed_thread(seed);
        let mut random = Random::new(seed);
        let network = Network::new(3, random.fork());
        network.set_latency(delay, delay + 1);
        let (now, oracle) = (TrueTime::default(), Arc::new(Mutex::new(oracle)));
        let start = |(number, election)| {
            let mut node = Node::new(number, random.fork(), 0);
            node.timing = Timing { election: Duration::from_millis(election), ..Timing::DEFAULT };
            node.start(&network, &now, &oracle).unwrap();
            node
        };
        let nodes = elections.into_iter().enumerate().map(start).collect();
        let mut cluster = Self { tick: 0, now, oracle, network, nodes };
        let first = Arc::clone(&cluster.running_node(0).cluster_node);
        let members = (0..3).map(|node| (id(node), member(node))).collect();
        cluster.running_node(0).spawn(async move { first.initialize(members).await.unwrap() });
        cluster.wait_for_stable_leader();
        cluster
    }

    fn running_node(&self, node: usize) -> &RunningNode {
        self.nodes[node].process.as_ref().unwrap()
    }

    fn step(&mut self, paused: Option<usize>) {
        self.tick += 1;
        self.now.store(self.tick * TICK_NANOS, Ordering::Relaxed);
        self.oracle.lock().unwrap().now = self.tick * TICK_NANOS;
        self.network.tick(self.tick);
        for node in &mut self.nodes {
            if paused == Some(node.number) {
                node.missed_ticks += 1;
            } else if let Some(process) = &node.process {
                process.run(core::mem::take(&mut node.missed_ticks));
            }
        }
    }

    fn wait_for<T>(&mut self, condition: &str, mut found: impl FnMut(&Self) -> Option<T>) -> T {
        let found = (0..TICKS_MAX).find_map(|_| {
            self.step(None);
            found(self)
        });
        found.unwrap_or_else(|| panic!("waited in vain for {condition}"))
    }

    /// Waits until all running nodes are ready and agree on the leader. Returns its index and term.
    fn wait_for_stable_leader(&mut self) -> (usize, u64) {
        self.wait_for("a leader", |cluster| {
            let running = || cluster.nodes.iter().flat_map(|node| &node.process);
            let leader =
                running().find(|up| up.cluster_node.raft.is_leader())?.cluster_node.raft_status();
            running()
                .all(|up| {
                    up.in_runtime(|node| {
                        node.readiness().is_ok() && node.leader() == Some(leader.node)
                    })
                })
                .then_some((leader.node as usize - 1, leader.term))
        })
    }

    fn decide(&mut self, node: usize) {
        let up = self.running_node(node);
        let policy = up.host.policy_version();
        let mut answer = up.cluster_node.proposals.submit(&CommandBatch::default(), policy, None);
        let answer = self.wait_for("an answer", |_| answer.try_recv().ok());
        assert_eq!(answer.err(), None, "at node {node}");
    }

    /// Pauses the leader three times for 700 ms, which is over four default election timeouts.
    /// Returns how many of the pauses caused an election.
    fn elections_after_pauses(&mut self) -> usize {
        let causes_election = |_: &u32| {
            let (leader, term) = self.wait_for_stable_leader();
            (0..700).for_each(|_| self.step(Some(leader)));
            (0..1000).for_each(|_| self.step(None));
            self.wait_for_stable_leader().1 > term
        };
        (0..3).filter(causes_election).count()
    }
}

#[test]
fn short_pauses_of_the_leader_cause_elections_only_by_default() {
    for seed in 1..=2 {
        assert_eq!(Cluster::start(seed, [150; 3], 1).elections_after_pauses(), 3, "seed {seed}");
        assert_eq!(Cluster::start(seed, [1000; 3], 1).elections_after_pauses(), 0, "seed {seed}");
    }
}

#[test]
fn nodes_that_are_far_apart_decide_and_replace_their_leader() {
    for delay in [70, 150] {
        let mut cluster = Cluster::start(delay, [1000; 3], delay);
        let (leader, term) = cluster.wait_for_stable_leader();
        for _ in 0..3000 {
            cluster.step(None);
            assert!((0..3).all(|node| {
                cluster.running_node(node).in_runtime(|node| node.readiness().is_ok())
            }));
        }
        for node in 0..3 {
            cluster.decide(node);
            assert_eq!(cluster.running_node(node).cluster_node.peer_statuses().len(), 2);
        }
        assert_eq!(cluster.wait_for_stable_leader(), (leader, term));
        cluster.nodes[leader].crash(&cluster.network);
        assert!(cluster.wait_for_stable_leader().1 > term);
        (0..3).filter(|node| *node != leader).for_each(|node| cluster.decide(node));
    }
}

#[test]
fn nodes_with_different_timeouts_work_together() {
    for elections in [[30_000, 150, 150], [150, 1000, 30_000]] {
        let mut cluster = Cluster::start(1, elections, 1);
        let before = cluster.wait_for_stable_leader();
        assert_eq!(before.0, 0);
        (0..6000).for_each(|_| cluster.step(None));
        (0..3).for_each(|node| cluster.decide(node));
        assert_eq!(cluster.wait_for_stable_leader(), before);
    }
}

/// Regression test: the followers waited almost 4 s, compared with 0.6 s for a dead leader.
#[test]
fn a_leader_with_a_full_disk_is_replaced_as_soon_as_a_dead_one() {
    let mut cluster = Cluster::start(1, [150; 3], 1);
    let (leader, _) = cluster.wait_for_stable_leader();
    let [third, other] = [1, 2].map(|step| (leader + step) % 3);
    cluster.nodes[leader].is_full.store(true, Ordering::Relaxed);
    let mut waits = Vec::new();
    while cluster.running_node(leader).cluster_node.raft.is_leader() {
        let began = cluster.tick;
        cluster.decide(if waits.len() % 2 == 0 { other } else { third });
        waits.push(cluster.tick - began);
        assert!(waits.len() < 2000, "the log never fills");
    }
    let longest = waits.into_iter().max().unwrap();
    assert!((100..=600).contains(&longest), "{longest} ms");
}

/// A step of 5 s is twice the time after which a silent share holder is written off here.
#[test]
fn a_leader_that_dies_while_all_clocks_step_costs_one_write_off() {
    for seed in 1..=tiered(2, 4, 200) {
        let mut random = Random::new(seed);
        let mut oracle = Oracle::new(3, false);
        oracle.has_shares = true;
        let mut cluster = Cluster::with_oracle(oracle, seed, [150; 3], 1);
        let (leader, _) = cluster.wait_for_stable_leader();
        let registry = |cluster: &Cluster| {
            cluster.running_node((leader + 1) % 3).host.state().share_registry().clone()
        };
        cluster.wait_for("shareholders", |cluster| {
            (registry(cluster).holders().len() == 3).then_some(())
        });

        let step = if seed % 2 == 0 { 5_000_000_000 } else { -5_000_000_000 };
        let steps_at = [(); 3].map(|()| random.below(1000));
        let starts_at = 501 + random.below(3500);
        for tick in 0..starts_at + 3500 {
            for node in (0..3).filter(|node| steps_at[*node] == tick) {
                cluster.nodes[node].wall_offset.fetch_add(step, Ordering::Relaxed);
            }
            let Cluster { nodes, network, now, oracle, .. } = &mut cluster;
            if tick == 500 {
                nodes[leader].crash(network);
            } else if tick == starts_at {
                nodes[leader].start(network, now, oracle).unwrap();
            }
            cluster.step(None);
        }

        let lost: Vec<u64> = registry(&cluster).losses().iter().map(|(node, _)| *node).collect();
        assert_eq!(
            (lost, registry(&cluster).holders().len()),
            (vec![id(leader)], 3),
            "seed {seed}"
        );
    }
}
