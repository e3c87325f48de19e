//! Tests of clusters with mixed releases: a feature is enabled only once every member supports it.

use std::ops::RangeFrom;

use tollkeeper_cluster::versions::{APPLY_VERSION_MAX, PROTOCOL_MAX, apply_version_for_protocol};
use tollkeeper_cluster::{Host, active_version};
use tollkeeper_engine::batch::{Command, CommandBatch, SubmitError};
use tollkeeper_engine::reservation::{ReservationId, Step};
use tollkeeper_engine::test_effort::tiered;

use super::clients::policy_change;
use super::host::policy_requiring;
use super::random::Random;
use super::rogue_peer::TestCluster;

const RESPONSE_TICKS: u64 = 400;

/// A change that needs this release is rejected until all nodes have been upgraded.
#[test]
fn an_old_node_never_gets_a_change_that_it_does_not_know() {
    for seed in 1..=tiered(1, 4, 200) {
        let mut random = Random::new(seed);
        let mut cluster = TestCluster::start_with_legacy(seed, &[true; 3]);
        let mut versions = (0..).map(|serial| policy_requiring(APPLY_VERSION_MAX, serial));
        let mut offer = |cluster: &mut TestCluster, node: usize| {
            let cluster_node = &cluster.running_node(node).cluster_node;
            let change = policy_change(versions.next().unwrap());
            let known = cluster_node.check_change_supported(&change);
            // Propose the change even if this node would reject it, because the leader must check
            // too.
            let mut answer = cluster_node.proposals.submit_change(change);
            cluster.run(RESPONSE_TICKS);
            (known, answer.try_recv())
        };
        while cluster.nodes.iter().any(|node| node.is_legacy) {
            let node = random.below(3) as usize;
            cluster.nodes[node].crash(&cluster.network);
            cluster.nodes[node].is_legacy &= random.chance_per_mille(500);
            cluster.start_node(node);
            cluster.run(random.below(RESPONSE_TICKS));
            if cluster.nodes.iter().all(|node| !node.is_legacy) {
                break;
            }
            let (known, answer) = offer(&mut cluster, random.below(3) as usize);
            assert!(known.unwrap_err().to_string().contains("older version"));
            if let Ok(Ok(applied)) = answer {
                assert!(applied.unwrap_err().to_string().contains("older version"));
            }
        }
        cluster.require_decisions();
        let (known, answer) = offer(&mut cluster, random.below(3) as usize);
        assert_eq!((known, answer.unwrap().unwrap().is_ok()), (Ok(()), true));
        let policy = |node: usize| cluster.running_node(node).host.policy_version();
        assert!(policy(0) >= policy_requiring(APPLY_VERSION_MAX, 0));
        assert_eq!([policy(1), policy(2)], [policy(0); 2]);
        assert_eq!(cluster.oracle.lock().unwrap().violation, None);
    }
}

/// A reservation is rejected while a member is outdated, but not merely because a member is down.
#[test]
fn an_old_node_never_gets_a_reservation() {
    let commands = vec![Command::Reservation { charges: 0, id: None }];
    let batch = CommandBatch {
        commands,
        steps: vec![Step::Cancel(ReservationId([1; 16]))],
        ..CommandBatch::default()
    };
    let send = |cluster: &mut TestCluster| {
        cluster.run(3 * RESPONSE_TICKS);
        let up = cluster.running_node(0);
        let mut answer = up.cluster_node.proposals.submit(&batch, up.host.policy_version(), None);
        cluster.run(RESPONSE_TICKS);
        answer.try_recv().unwrap().map(drop)
    };
    let mut cluster = TestCluster::start_with_legacy(1, &[false, true, true]);
    assert_eq!(send(&mut cluster), Err(SubmitError::UnsupportedByMember));
    for node in [1, 2] {
        cluster.nodes[node].crash(&cluster.network);
        assert_eq!(send(&mut cluster), Err(SubmitError::UnsupportedByMember));
        cluster.nodes[node].is_legacy = false;
        cluster.start_node(node);
        cluster.run(3 * RESPONSE_TICKS);
    }
    assert_eq!(send(&mut cluster), Ok(()));
    cluster.nodes[2].crash(&cluster.network);
    assert_eq!(send(&mut cluster), Ok(()));
}

const OUTDATED_NODE: usize = 2;

pub(super) const PROTOCOL_BEFORE_HOLDS: u16 = 9;

/// The peer protocols of the releases with formats 3 to 8, and the current one.
const PROTOCOLS: [u16; 7] = [5, 7, 8, PROTOCOL_BEFORE_HOLDS, 10, 11, PROTOCOL_MAX];

/// Proposes a policy for each apply version, and returns the highest version that the cluster
/// accepts. Asserts that nodes 0 and 1 predict each result.
fn highest_accepted_version(cluster: &mut TestCluster, serials: &mut RangeFrom<u64>) -> u8 {
    let mut accepted = Vec::new();
    for apply_version in 1..=APPLY_VERSION_MAX {
        let change = policy_change(policy_requiring(apply_version, serials.next().unwrap()));
        let predicted = [0, 1]
            .map(|node| cluster.running_node(node).cluster_node.check_change_supported(&change));
        let mut answer = cluster
            .running_node(usize::from(apply_version % 2))
            .cluster_node
            .proposals
            .submit_change(change);
        cluster.run(RESPONSE_TICKS / 4);
        let is_applied = answer.try_recv().unwrap().unwrap().is_ok();
        for known in predicted {
            assert_eq!(known.is_ok(), is_applied, "rules {apply_version}");
            assert!(known.err().is_none_or(|older| older.to_string().starts_with("node 3 ")));
        }
        accepted.push(is_applied);
    }
    let highest = accepted.iter().take_while(|is_applied| **is_applied).count();
    assert!(!accepted[highest..].contains(&true), "{accepted:?}");
    highest as u8
}

/// A cluster accepts exactly what its oldest member supports, whichever nodes are down or have
/// restarted.
#[test]
fn a_node_that_is_down_counts_with_the_rules_that_it_knows() {
    for protocol in PROTOCOLS {
        let known = apply_version_for_protocol(protocol);
        let mut serials = 0..;
        let mut cluster = TestCluster::start_mixed_protocol(1, OUTDATED_NODE, protocol);
        cluster.nodes[OUTDATED_NODE].crash(&cluster.network);
        cluster.run(3 * RESPONSE_TICKS);
        assert_eq!(highest_accepted_version(&mut cluster, &mut serials), known, "it is down");

        // Now only the snapshots have the third node's version, because no running process has met
        // it.
        cluster.restart_after(0, 2);
        assert_eq!(
            highest_accepted_version(&mut cluster, &mut serials),
            known,
            "all have restarted"
        );

        cluster.start_node(OUTDATED_NODE);
        cluster.run(3 * RESPONSE_TICKS);
        assert_eq!(highest_accepted_version(&mut cluster, &mut serials), known, "it is back");
        assert_eq!(
            cluster.running_node(OUTDATED_NODE).host.policy_version(),
            cluster.running_node(0).host.policy_version()
        );
        assert_eq!(cluster.oracle.lock().unwrap().violation, None);
    }
}

/// The last node is upgraded, and then downgraded before it learns that the new version is active.
/// The cluster keeps the new version.
#[test]
fn a_node_that_downgrades_too_late_is_kept_out() {
    for [older, newer] in PROTOCOLS.array_windows() {
        let mut cluster = TestCluster::start_mixed_protocol(1, OUTDATED_NODE, *older);
        let restart = |cluster: &mut TestCluster, protocol: u16| {
            cluster.nodes[OUTDATED_NODE].crash(&cluster.network);
            cluster.nodes[OUTDATED_NODE].protocol = Some(protocol);
            cluster.start_node(OUTDATED_NODE);
        };
        let active =
            |cluster: &TestCluster, node: usize| active_version(&*cluster.running_node(node).host);
        let apply_version = apply_version_for_protocol(*newer);
        restart(&mut cluster, *newer);
        for _ in 0..10 * RESPONSE_TICKS {
            if active(&cluster, 0).max(active(&cluster, 1)) < apply_version {
                cluster.run(1);
            }
        }
        restart(&mut cluster, *older);
        cluster.run(3 * RESPONSE_TICKS);
        let before = cluster.running_node(OUTDATED_NODE).host.policy_version();

        assert_eq!(highest_accepted_version(&mut cluster, &mut (0..)), apply_version);
        assert_eq!([active(&cluster, 0), active(&cluster, 1)], [apply_version; 2]);
        assert_eq!(cluster.running_node(OUTDATED_NODE).host.policy_version(), before);
        assert!(cluster.running_node(OUTDATED_NODE).cluster_node.readiness().is_err());

        restart(&mut cluster, *newer);
        cluster.require_decisions();
        assert_eq!(
            cluster.running_node(OUTDATED_NODE).host.policy_version(),
            cluster.running_node(0).host.policy_version()
        );
        assert_eq!(cluster.oracle.lock().unwrap().violation, None);
    }
}
