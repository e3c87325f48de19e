//! Tests of where leadership goes: by priority, by distance, and away from a faulty node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tollkeeper_cluster::{ClusterNode, Tuning};
use tollkeeper_engine::batch::{Command, CommandBatch};
use tollkeeper_engine::time::{Now, SECOND};

use super::early_leaders::replies_immediately;
use super::limits::FIRST_POLICY;
use super::node::id;
use super::random::Random;
use super::rogue_peer::TestCluster;
use super::share_limits::ShareLimit;

/// The node with the highest priority. It does not bootstrap the cluster, so it seldom leads first.
const PREFERRED: usize = 2;

/// The time between two checks of the background traffic.
const STEP_TICKS: u64 = 50;

/// Enough time for two rounds of status requests and a transfer.
const ROUNDS_TICKS: u64 = 2500;

/// How long the preferred node stays faulty.
const FAULTY_TICKS: u64 = 90_000;

/// Enough time for the probation after three losses of leadership.
const RECOVERY_TICKS_MAX: u64 = 150_000;

impl TestCluster {
    /// Returns the leader of the highest term.
    fn current_leader(&self) -> Option<usize> {
        let leaders = self.nodes.iter().filter_map(|node| {
            let status = node.process.as_ref()?.in_runtime(ClusterNode::raft_status);
            (status.leader == Some(node.id)).then_some((status.term, node.number))
        });
        leaders.max().map(|(_, node)| node)
    }

    /// Runs for `ticks`, and sends a check to the leader in every step.
    fn run_with_traffic(&mut self, ticks: u64) {
        let batch = CommandBatch {
            commands: vec![Command::Check { charges: 1, id: None }],
            charges: vec![ShareLimit::Subtracted.charge((1, 0), 1, FIRST_POLICY, Now::default())],
            ..CommandBatch::default()
        };
        for _ in 0..ticks.div_ceil(STEP_TICKS) {
            if let Some(leader) = self.current_leader() {
                let proposals = &self.running_node(leader).cluster_node.proposals;
                drop(proposals.submit(&batch, FIRST_POLICY, None));
            }
            self.run(STEP_TICKS);
        }
    }

    /// Returns whether `node` leads within `ticks`.
    fn leads_within(&mut self, node: usize, ticks: u64) -> bool {
        (0..ticks / STEP_TICKS).any(|_| {
            self.run_with_traffic(STEP_TICKS);
            self.current_leader() == Some(node)
        })
    }

    fn spawn_on_leader<F>(&self, work: impl FnOnce(Arc<ClusterNode>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let leader = self.running_node(self.current_leader().unwrap());
        leader.spawn(work(Arc::clone(&leader.cluster_node)));
    }

    fn set_link(&self, one: usize, other: usize, is_cut: bool) {
        for (from, to) in [(one, other), (other, one)] {
            if is_cut { self.network.partition(from, to) } else { self.network.repair(from, to) }
        }
    }

    fn restart(&mut self, node: usize) {
        self.nodes[node].crash(&self.network);
        self.start_node(node);
    }
}

/// Regression test: the node with the highest id got every transfer, however distant it was.
#[test]
fn without_priorities_the_nearest_caught_up_voter_takes_over() {
    let mut cluster = TestCluster::start_configured(1, 3, |_| {});
    cluster.network.set_distance(2, 15);
    // The estimate of a round trip rises slowly.
    cluster.run(2 * ROUNDS_TICKS);
    let transfer = |cluster: &mut TestCluster| {
        cluster.spawn_on_leader(|node| async move { _ = node.leadership().transfer(None).await });
        cluster.run(600);
        cluster.current_leader()
    };
    assert_eq!(cluster.current_leader(), Some(0));
    assert_eq!([(); 2].map(|()| transfer(&mut cluster)), [Some(1), Some(0)]);

    cluster.nodes[1].is_log_hung.store(true, Ordering::Relaxed);
    cluster.run_with_traffic(2 * STEP_TICKS);
    assert_eq!(transfer(&mut cluster), Some(2));
}

#[test]
fn an_operators_transfer_suspends_priorities_across_restarts_until_it_expires() {
    let mut cluster = TestCluster::start_configured(1, 3, |node| {
        node.leader_priority = u8::from(node.number == PREFERRED);
    });
    assert!(cluster.leads_within(PREFERRED, ROUNDS_TICKS));
    cluster.run(STEP_TICKS);
    cluster.spawn_on_leader(|node| async move {
        node.leadership()
            .transfer_and_suspend_priorities(Some(id(0)), Duration::from_secs(5))
            .await
            .unwrap();
    });
    assert!(cluster.leads_within(0, 500));
    cluster.restart(PREFERRED);
    assert!(!cluster.leads_within(PREFERRED, 4000));
    assert!(cluster.running_node(PREFERRED).cluster_node.status().suspension.remaining_nanos > 0);
    assert!(cluster.leads_within(PREFERRED, ROUNDS_TICKS));
}

/// Regression test: a node missed a leader whose term ended before its first heartbeat, or while
/// the node waited for the status of a partitioned peer. That leader then got no back-off.
#[test]
fn even_the_shortest_term_counts_towards_the_back_off() {
    const TERMS: u32 = 12;
    let transfer = |cluster: &mut TestCluster, to: usize| {
        cluster.spawn_on_leader(|node| async move {
            _ = node.leadership().transfer(Some(id(to))).await
        });
        assert!((0..ROUNDS_TICKS).any(|_| {
            cluster.run(1);
            cluster.current_leader() == Some(to)
        }));
    };

    let failures = [false, true].map(|is_partitioned| {
        let mut cluster = TestCluster::start_configured(1, 3, |node| {
            node.leader_priority = u8::from(node.number == PREFERRED);
            node.tuning.leader_probation = Tuning::DEFAULT.leader_probation;
        });
        for other in [0, PREFERRED] {
            cluster.set_link(1, other, is_partitioned);
        }
        for _ in 0..TERMS {
            transfer(&mut cluster, PREFERRED);
            transfer(&mut cluster, 0);
            // The terms fall at different times within a round of status requests.
            cluster.run(700);
        }
        cluster.run(ROUNDS_TICKS);
        cluster.running_node(0).cluster_node.status().pending_transfer.unwrap().failures
    });
    assert_eq!(failures, [TERMS; 2]);
}

#[test]
fn early_replies_resume_after_a_failed_transfer() {
    let mut cluster = TestCluster::start_configured(1, 3, |node| node.replies_early = true);
    let leader = cluster.current_leader().unwrap();
    let [target, third] = [1, 2].map(|offset| (leader + offset) % 3);
    cluster.nodes[target].crash(&cluster.network);
    // The third node misses an entry, so only the old leader can win the election.
    cluster.set_link(leader, third, true);
    cluster.network.reset(leader, third);
    cluster.run_with_traffic(STEP_TICKS);
    cluster.spawn_on_leader(|node| async move {
        _ = node.leadership().transfer(Some(id(target))).await
    });
    cluster.run(400);
    cluster.set_link(leader, third, false);

    assert!(cluster.leads_within(leader, ROUNDS_TICKS));
    assert!((0..10).any(|_| {
        cluster.run(200);
        replies_immediately(&cluster, leader)
    }));
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PreferredFault {
    FastClock,
    FullDisk,
    HungDisk,
    /// The disk fails, which stops the node, and a supervisor restarts it.
    CrashLoop,
    FlappingLink,
    /// The node reaches only one of the other two nodes.
    PartialLink,
    /// The node looks healthy as a follower, and is partitioned whenever it leads.
    FailsAsLeader,
}

const PREFERRED_FAULTS: [PreferredFault; 7] = [
    PreferredFault::FastClock,
    PreferredFault::FullDisk,
    PreferredFault::HungDisk,
    PreferredFault::CrashLoop,
    PreferredFault::FlappingLink,
    PreferredFault::PartialLink,
    PreferredFault::FailsAsLeader,
];

impl PreferredFault {
    /// Starts or ends the fault. The clock's drift is set only when the node starts.
    fn set(self, cluster: &mut TestCluster, is_active: bool) {
        let node = &mut cluster.nodes[PREFERRED];
        match self {
            Self::FastClock => {}
            Self::FullDisk => node.is_full.store(is_active, Ordering::Relaxed),
            Self::HungDisk => node.is_log_hung.store(is_active, Ordering::Relaxed),
            Self::CrashLoop => match (is_active, node.process.is_some()) {
                (true, true) => node.crash(&cluster.network),
                (false, false) => cluster.start_node(PREFERRED),
                _ => {}
            },
            Self::PartialLink => cluster.set_link(PREFERRED, 1, is_active),
            Self::FlappingLink | Self::FailsAsLeader => {
                (0..PREFERRED).for_each(|other| cluster.set_link(PREFERRED, other, is_active));
            }
        }
    }

    /// Returns how often the node may regain leadership during `FAULTY_TICKS`.
    fn takeovers_max(self) -> usize {
        match self {
            // After probations of 15 and 45 seconds.
            Self::FailsAsLeader => 2,
            _ => 0,
        }
    }
}

/// Lets the preferred node lead, and then gives it a lasting or recurring fault. Leadership must
/// not keep returning to the node, but must return once the fault has ended. Returns a summary.
pub(super) fn run_faulty_preferred(seed: u64) -> String {
    let mut random = Random::new(seed);
    let fault = PREFERRED_FAULTS[seed as usize % PREFERRED_FAULTS.len()];
    let mut cluster = TestCluster::start_configured(seed, 3, |node| {
        node.leader_priority = u8::from(node.number == PREFERRED);
        node.tuning.leader_probation = Tuning::DEFAULT.leader_probation;
    });

    if fault == PreferredFault::FastClock {
        cluster.nodes[PREFERRED].drift_ppm = random.between(5000, 20_000) as i64;
        cluster.restart(PREFERRED);
        assert!(!cluster.leads_within(PREFERRED, 10_000), "a fast clock got leadership");
        // An election can still choose the node. Cluster time then gains up to 2 % for a minute.
        cluster.oracle.lock().unwrap().time.initial += 6 * SECOND / 5;
        cluster.spawn_on_leader(|node| async move {
            _ = node.leadership().transfer(Some(id(PREFERRED))).await
        });
    }
    assert!(cluster.leads_within(PREFERRED, 20_000), "the preferred node does not lead");

    // In half of the runs, the fault begins while the node waits for leadership to return.
    let is_follower = seed / PREFERRED_FAULTS.len() as u64 % 2 == 1;
    if is_follower && fault != PreferredFault::FastClock {
        cluster.run_with_traffic(ROUNDS_TICKS);
        cluster.spawn_on_leader(
            |node| async move { _ = node.leadership().transfer(Some(id(0))).await },
        );
        assert!(cluster.leads_within(0, ROUNDS_TICKS));
    }

    let mut leaders = vec![cluster.current_leader().unwrap()];
    let (mut is_active, mut toggles_at) = (false, 0);
    for tick in (0..FAULTY_TICKS).step_by(STEP_TICKS as usize) {
        let is_due = match fault {
            PreferredFault::PartialLink => !is_active,
            PreferredFault::FailsAsLeader => is_active || leaders.last() == Some(&PREFERRED),
            _ => true,
        };
        if is_due && tick >= toggles_at {
            is_active = !is_active;
            fault.set(&mut cluster, is_active);
            // An outage spans two rounds, and the time in between is shorter than a probation.
            toggles_at = tick + random.between(if is_active { 2500 } else { 500 }, 4500);
        }
        cluster.run_with_traffic(STEP_TICKS);
        leaders.extend(cluster.current_leader().filter(|leader| leaders.last() != Some(leader)));
    }
    let takeovers = leaders[1..].iter().filter(|leader| **leader == PREFERRED).count();
    let summary = format!("{fault:?}, leaders {leaders:?}");
    assert!(takeovers <= fault.takeovers_max(), "leadership flaps: {summary}");
    // A contested election can add one change to each loss of leadership.
    assert!(leaders.len() <= 3 * (takeovers + 1), "leadership flaps: {summary}");
    if fault == PreferredFault::FastClock {
        assert!(leaders.len() > 1, "a fast clock kept leadership");
        cluster.nodes[PREFERRED].drift_ppm = 0;
        cluster.restart(PREFERRED);
    }

    fault.set(&mut cluster, false);
    assert!(cluster.leads_within(PREFERRED, RECOVERY_TICKS_MAX), "it does not return: {summary}");
    cluster.require_decisions();
    summary
}
