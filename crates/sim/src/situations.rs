//! Scripted tests of situations that random runs rarely reach.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use tollkeeper_cluster::peer::SnapshotStore;
use tollkeeper_cluster::types::SnapshotMeta;
use tollkeeper_cluster::{LocalShareHolder, MembershipChanges, snapshot_meta};
use tollkeeper_engine::batch::{Command, CommandBatch, Outcome, Outcomes};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::quota::{Align, Quota};
use tollkeeper_engine::time::{Nanos, Now, SECOND, Timestamp};

use super::clock::TICK_NANOS;
use super::limits::FIRST_POLICY;
use super::rogue_peer::TestCluster;
use super::share_limits::{FLOODED_KEYS_MAX, ShareLimit};
use super::tuning::SMALL;

const WINDOW_SECONDS: u64 = 100;

/// Enough time to commit a batch or take a snapshot.
const WORK_TICKS: u64 = 300;

/// Enough time for a restarted cluster to elect a leader and correct its wall time.
const START_TICKS: u64 = 3000;

const CHECK: Command = Command::Check { charges: 1, id: None };

/// Returns a batch that repeats `command` for each charge.
fn batch(command: Command, charges: Vec<Charge>) -> CommandBatch {
    CommandBatch { commands: vec![command; charges.len()], charges, ..CommandBatch::default() }
}

fn charge(share_limit: ShareLimit, key: u64, cost: u64) -> Charge {
    share_limit.charge((key, 0), cost, FIRST_POLICY, Now::default())
}

impl TestCluster {
    /// Submits all batches at once at node 0, and returns their outcomes.
    fn submit_all(&mut self, batches: &[CommandBatch]) -> Vec<Outcomes> {
        let proposals = &self.running_node(0).cluster_node.proposals;
        let answers: Vec<_> =
            batches.iter().map(|batch| proposals.submit(batch, FIRST_POLICY, None)).collect();
        self.run(WORK_TICKS);
        answers.into_iter().map(|mut answer| answer.try_recv().unwrap().unwrap().outcomes).collect()
    }

    /// Applies `command` to a clock-aligned fixed window. Returns the timestamp and the units used.
    fn apply_to_window(&mut self, command: Command, cost: u64) -> (Timestamp, u64) {
        let quota = Quota::fixed(1000, Nanos::from_secs(WINDOW_SECONDS), Align::Clock).unwrap();
        let charge = Charge { quota, ..charge(ShareLimit::Fixed, 1, cost) };
        let outcomes = self.submit_all(&[batch(command, vec![charge])]).remove(0);
        (outcomes.now.time, outcomes.readings(0)[0].fill.used().unwrap())
    }

    fn refund(&mut self, units: u64, charged_at: Timestamp) -> u64 {
        let amend = Amend::refund(units, charged_at);
        self.apply_to_window(Command::Amend { charges: 1, amend, id: None }, 0).1
    }

    fn take_snapshot(&mut self, node: usize) {
        let cluster_node = Arc::clone(&self.running_node(node).cluster_node);
        self.running_node(node)
            .spawn(async move { cluster_node.snapshots().trigger().await.unwrap() });
        self.run(WORK_TICKS);
    }

    fn snapshot_to_send(&mut self, node: usize) -> (SnapshotMeta, Vec<u8>) {
        self.apply_to_window(CHECK, 1);
        self.take_snapshot(node);
        let data_directory = self.nodes[node].open_data_directory().unwrap();
        let number = data_directory.latest_number().unwrap();
        (
            snapshot_meta(&data_directory, number).unwrap(),
            data_directory.read_unverified(number).unwrap().to_vec(),
        )
    }

    /// Snapshots and crashes all nodes, advances their wall clocks by `seconds`, and starts the
    /// first `count`.
    pub(super) fn restart_after(&mut self, seconds: u64, count: usize) {
        for node in 0..self.nodes.len() {
            if self.nodes[node].process.is_some() {
                self.take_snapshot(node);
            }
        }
        for node in &mut self.nodes {
            node.crash(&self.network);
            node.wall_offset.fetch_add((seconds * SECOND) as i64, Ordering::Relaxed);
        }
        (0..count).for_each(|node| self.start_node(node));
        self.run(START_TICKS);
    }
}

/// Regression test: a window ended while all nodes were down. The refund of an earlier charge then
/// emptied the new window, which admitted twice its limit.
#[test]
fn a_refund_stays_in_its_window_however_long_all_nodes_were_down() {
    let mut cluster = TestCluster::start_all(1);
    let (first_at, _) = cluster.apply_to_window(CHECK, 1000);
    cluster.restart_after(WINDOW_SECONDS / 10, 3);
    assert_eq!(cluster.refund(100, first_at), 900);
    // Wall time steps are recorded even without the third node.
    cluster.restart_after(WINDOW_SECONDS, 2);
    let (second_at, used) = cluster.apply_to_window(CHECK, 1000);
    assert_eq!((used, cluster.refund(900, first_at)), (1000, 1000));
    // After this restart, only the snapshots have that step.
    cluster.restart_after(0, 3);
    assert_eq!(cluster.refund(900, first_at), 1000);
    assert_eq!(cluster.refund(300, second_at), 700);
    assert_eq!(cluster.oracle.lock().unwrap().violation, None);
}

/// Regression test: the leader built an entry larger than a log segment, which stopped its Raft.
/// The size omitted refusals, which can be far larger than a batch of identical checks.
#[test]
fn no_entry_is_larger_than_a_segment() {
    let mut cluster = TestCluster::start_all(1);
    let long = batch(CHECK, (0..200).map(|key| charge(ShareLimit::Subtracted, key, 1)).collect());
    for outcomes in cluster.submit_all(&vec![long; 20]) {
        assert!(matches!(outcomes.list[199], Outcome::Decided(_)));
    }
    let flood = (0..FLOODED_KEYS_MAX).map(|key| charge(ShareLimit::Flooded, key, 1));
    cluster.submit_all(&[batch(CHECK, flood.collect())]);
    let refused = batch(CHECK, vec![charge(ShareLimit::Flooded, FLOODED_KEYS_MAX, 1); 1000]);
    for outcomes in cluster.submit_all(&vec![refused; 8]) {
        assert!(matches!(outcomes.list[999], Outcome::Refused(Refusal::TableFull { .. })));
    }
}

/// Regression test: a node had stored a snapshot without installing it, and a new leader sent it an
/// earlier one. The node installed the later file as the earlier snapshot, and applied the entries
/// in between twice.
#[test]
fn an_earlier_snapshot_does_not_rename_a_later_one() {
    let mut cluster = TestCluster::start_all(1);
    let [earlier, later] = [(); 2].map(|()| cluster.snapshot_to_send(0));
    assert!(earlier.0.last_log_id < later.0.last_log_id);
    let data_directory = Arc::new(Mutex::new(cluster.nodes[1].open_data_directory().unwrap()));
    let store = cluster.running_node(1).cluster_node.snapshots().store(data_directory);
    let [first, second] = [&later, &earlier].map(|(meta, bytes)| {
        let mut incoming = store.receive(meta, bytes.len() as u64).unwrap();
        incoming.write(bytes).unwrap();
        let to_install = incoming.finish().unwrap();
        (to_install.meta, to_install.snapshot.number)
    });
    assert_eq!(first.0, later.0);
    assert_eq!(second, first);
}

/// Regression test: a leader postpones a purge while it is sending the entries. After the next
/// snapshot, openraft's own purge rule then requested a shorter purge, and failed an assertion.
#[test]
fn a_snapshot_does_not_shorten_a_purge_that_waits() {
    let mut cluster = TestCluster::start_all(1);
    let leader =
        (0..3).find(|node| cluster.running_node(*node).cluster_node.raft.is_leader()).unwrap();
    let (cluster_node, follower) =
        (Arc::clone(&cluster.running_node(leader).cluster_node), (leader + 1) % 3);
    let add_entry = |cluster: &mut TestCluster| {
        let check = batch(CHECK, vec![charge(ShareLimit::Subtracted, 1, 1)]);
        drop(cluster_node.proposals.submit(&check, FIRST_POLICY, None));
        cluster.run(20);
    };
    (0..100).for_each(|_| add_entry(&mut cluster));
    cluster.network.partition(leader, follower);
    for _ in 0..2 {
        add_entry(&mut cluster);
        let cluster_node = Arc::clone(&cluster_node);
        cluster
            .running_node(leader)
            .spawn(async move { cluster_node.snapshots().compact().await.unwrap() });
        cluster.run(20);
    }
    cluster.require_running("a snapshot while a purge waits");
    let status = cluster_node.raft_status();
    assert!(status.purged < status.snapshot, "the purge has not waited");
    cluster.network.repair(leader, follower);
    cluster.require_decisions();
    assert_eq!(cluster_node.raft_status().purged, status.snapshot);
}

/// openraft's own rule for purging after a snapshot must be disabled.
#[test]
fn a_node_that_keeps_its_log_purges_nothing_after_a_snapshot() {
    let mut cluster = TestCluster::start_configured(1, 3, |node| node.log_bytes_max = None);
    for _ in 0..100 {
        let check = batch(CHECK, vec![charge(ShareLimit::Subtracted, 1, 1)]);
        drop(cluster.running_node(0).cluster_node.proposals.submit(&check, FIRST_POLICY, None));
        cluster.run(20);
    }

    for node in 0..3 {
        cluster.take_snapshot(node);
        cluster.run(WORK_TICKS);
        let status = cluster.running_node(node).cluster_node.raft_status();
        assert!(status.snapshot >= Some(100), "{:?}", status.snapshot);
        assert_eq!(status.purged, None);
    }
}

/// Raft rejects a membership change until a new leader has committed an entry.
#[test]
fn a_leader_changes_the_members_right_after_its_election() {
    for seed in 1..=3 {
        let mut cluster = TestCluster::start_all(seed);
        let leader =
            (0..3).find(|node| cluster.running_node(*node).cluster_node.raft.is_leader()).unwrap();
        let successor = (leader + 1) % 3;
        let old = Arc::clone(&cluster.running_node(leader).cluster_node);
        let new = Arc::clone(&cluster.running_node(successor).cluster_node);
        let old_id = old.proposals.node();
        let new_id = new.proposals.node();
        cluster.running_node(successor).spawn(async move {
            new.raft.wait(None).current_leader(new_id, "it leads").await.unwrap();
            MembershipChanges::new(&new)
                .add_learner(old_id, super::node::member(leader))
                .await
                .unwrap();
            MembershipChanges::new(&new).remove(old_id).await.unwrap();
        });
        cluster
            .running_node(leader)
            .spawn(async move { _ = old.leadership().transfer(Some(new_id)).await.unwrap() });
        cluster.run(3 * WORK_TICKS);
        assert!(!cluster.running_node(successor).cluster_node.is_voter(old_id), "seed {seed}");
    }
}

/// Regression test: a node applied each entry without yielding. On a busy machine, a large entry
/// took longer than an election timeout.
#[test]
fn other_tasks_run_while_a_large_entry_is_applied() {
    const BATCHES: u64 = 16;
    let mut cluster = TestCluster::start_all(1);
    // Smaller batches would be merged into one proposal.
    let checks = |first| (first..first + 33).map(|key| charge(ShareLimit::Fixed, key, 1)).collect();
    let submit = |number| {
        let commands = batch(CHECK, checks(33 * number));
        cluster.running_node(0).cluster_node.proposals.submit(&commands, FIRST_POLICY, None)
    };
    let answers: Vec<_> = (0..BATCHES).map(submit).collect();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (recorded, proposals) =
        (Arc::clone(&seen), Arc::clone(&cluster.running_node(0).cluster_node.proposals));
    cluster.running_node(0).spawn(async move {
        for answer in answers {
            let index = answer.await.unwrap().unwrap().index;
            recorded.lock().unwrap().push((index, proposals.waiting() as u64));
        }
    });
    cluster.run(WORK_TICKS);
    let seen = seen.lock().unwrap();
    let one_by_one: Vec<_> = (0..BATCHES).rev().map(|waiting| (seen[0].0, waiting)).collect();
    assert_eq!(*seen, one_by_one);
}

/// Regression test: a follower crashed before it acknowledged a snapshot. It restarted at once, but
/// the leader waited ten seconds for the acknowledgement before sending anything.
#[test]
fn a_follower_that_starts_again_during_a_snapshot_soon_gets_entries() {
    let mut cluster = TestCluster::start_all(1);
    let leader =
        (0..3).find(|node| cluster.running_node(*node).cluster_node.raft.is_leader()).unwrap();
    let (cluster_node, follower) =
        (Arc::clone(&cluster.running_node(leader).cluster_node), (leader + 1) % 3);
    let add_entry = |cluster: &mut TestCluster| {
        let check = batch(CHECK, vec![charge(ShareLimit::Subtracted, 1, 1)]);
        drop(cluster_node.proposals.submit(&check, FIRST_POLICY, None));
        cluster.run(20);
    };
    let stop = |cluster: &mut TestCluster, is_silent| {
        cluster.network.crash(follower, is_silent);
        cluster.nodes[follower].process = None;
    };
    let catches_up = |cluster: &mut TestCluster| {
        let target = cluster_node.proposals.applied().log_id;
        (0..START_TICKS).any(|_| {
            cluster.run(1);
            cluster.running_node(follower).cluster_node.proposals.applied().log_id >= target
        })
    };
    stop(&mut cluster, false);
    (0..100).for_each(|_| add_entry(&mut cluster));
    let compacted = Arc::clone(&cluster_node);
    cluster
        .running_node(leader)
        .spawn(async move { compacted.snapshots().compact().await.unwrap() });
    // The purge waits until the leader's next attempt to reach the follower has failed.
    cluster.run(3 * WORK_TICKS);
    assert_eq!(cluster_node.raft_status().purged, cluster_node.raft_status().snapshot);
    cluster.start_node(follower);
    assert!(catches_up(&mut cluster));
    stop(&mut cluster, true);
    cluster.start_node(follower);
    add_entry(&mut cluster);
    assert!(catches_up(&mut cluster));
}

/// Regression test: a restarted follower forwarded requests before it had caught up. The snapshot
/// then hid their outcomes, so calls that the follower had denied stayed billed.
#[test]
fn a_follower_that_catches_up_from_a_snapshot_learns_all_outcomes() {
    for is_snapshot_newer in [false, true] {
        let mut cluster = TestCluster::start_all(1);
        let leads = |node: &usize| cluster.running_node(*node).cluster_node.raft.is_leader();
        let leader = (0..3).find(leads).unwrap();
        let follower = (leader + 1) % 3;
        let submit = |cluster: &mut TestCluster, node| {
            let check = batch(CHECK, vec![charge(ShareLimit::Subtracted, 1, 1)]);
            let proposals = &cluster.running_node(node).cluster_node.proposals;
            let answer = proposals.submit(&check, FIRST_POLICY, None);
            cluster.run(20);
            answer
        };
        cluster.network.crash(follower, false);
        cluster.nodes[follower].process = None;
        (0..100).for_each(|_| drop(submit(&mut cluster, leader)));
        cluster.take_snapshot(leader);
        cluster.run(3 * WORK_TICKS);

        cluster.start_node(follower);
        let mut answers = Vec::new();
        while cluster.oracle.lock().unwrap().restores == 0 {
            assert!(answers.len() < 100, "the follower gets no snapshot");
            answers.push(submit(&mut cluster, follower));
            if is_snapshot_newer {
                drop(submit(&mut cluster, leader));
                let cluster_node = Arc::clone(&cluster.running_node(leader).cluster_node);
                let snapshot = async move { cluster_node.snapshots().trigger().await.unwrap() };
                cluster.running_node(leader).spawn(snapshot);
            }
        }
        cluster.run(WORK_TICKS);
        assert!(answers.len() > 2, "the snapshot came too soon to test anything");
        for mut answer in answers {
            assert_eq!(answer.try_recv().unwrap().err(), None, "newer: {is_snapshot_newer}");
        }
    }
}

/// The others write off an unreachable share holder, so it must have stopped deciding by then.
#[test]
fn a_share_holder_that_is_partitioned_decides_from_its_share_only_during_its_lease() {
    let mut cluster = TestCluster::start_all(1);
    cluster.oracle.lock().unwrap().has_shares = true;
    cluster.restart_after(0, 3);
    let answers_after = |cluster: &mut TestCluster, ticks| {
        cluster.run(ticks);
        let (cluster_node, charges) =
            (&cluster.running_node(0).cluster_node, [charge(ShareLimit::Total, 0, 1)]);
        let now = cluster_node.proposals.applied().now;
        cluster_node.share_holder.try_allow(&charges, FIRST_POLICY, now, &mut Vec::new()).is_some()
    };
    let links = [(0, 1), (1, 0), (0, 2), (2, 0)];
    links.iter().for_each(|&(from, to)| cluster.network.partition(from, to));
    let lease = LocalShareHolder::lease_for(cluster.nodes[0].timing, &SMALL).0.get() / TICK_NANOS;
    assert_eq!([0, lease].map(|ticks| answers_after(&mut cluster, ticks)), [true, false]);
    links.iter().for_each(|&(from, to)| cluster.network.repair(from, to));
    assert!(answers_after(&mut cluster, START_TICKS));
    assert_eq!(cluster.oracle.lock().unwrap().violation, None);
}
