//! Tests of clusters with a member or a change of another release.

use tollkeeper_cluster::Host;
use tollkeeper_cluster::versions::{APPLY_VERSION_MAX, APPLY_VERSION_MIN, PROTOCOL_MIN};

use super::clients::policy_change;
use super::host::policy_requiring;
use super::node::Node;
use super::random::Random;
use super::rogue_peer::TestCluster;

const RESPONSE_TICKS: u64 = 400;

/// Each node predicts the result. The leader checks too, so the change is proposed in any case.
#[test]
fn only_a_change_that_every_member_supports_is_applied() {
    let mut cluster = TestCluster::start_all(1);
    let mut serials = 0..;
    for node in 0..3 {
        for apply_version in [APPLY_VERSION_MAX, APPLY_VERSION_MAX + 1] {
            let is_supported = apply_version == APPLY_VERSION_MAX;
            let policy = policy_requiring(apply_version, serials.next().unwrap());
            let cluster_node = &cluster.running_node(node).cluster_node;
            let predicted = cluster_node.check_change_supported(&policy_change(policy));
            let mut answer = cluster_node.proposals.submit_change(policy_change(policy));
            cluster.run(RESPONSE_TICKS);

            assert_eq!(predicted.is_ok(), is_supported);
            assert_eq!(answer.try_recv().unwrap().unwrap().is_ok(), is_supported);
            let has_policy = |node| cluster.running_node(node).host.policy_version() == policy;
            assert_eq!([0, 1, 2].map(has_policy), [is_supported; 3]);
        }
    }
    assert_eq!(cluster.oracle.lock().unwrap().violation, None);
}

#[test]
fn a_quorum_activates_the_minimum_version_and_keeps_an_older_member_out() {
    let mut cluster = TestCluster::start_configured(1, 2, |_| {});
    cluster.nodes.push(Node::new(2, Random::new(1), 0));
    cluster.nodes[2].protocol = Some(PROTOCOL_MIN - 1);
    cluster.start_node(2);
    cluster.run(3 * RESPONSE_TICKS);
    let states = |cluster: &TestCluster| {
        [0, 1, 2].map(|node| {
            cluster.running_node(node).in_runtime(|node| {
                (node.active_version() >= APPLY_VERSION_MIN, node.readiness().is_ok())
            })
        })
    };
    assert_eq!(states(&cluster), [(true, true), (true, true), (false, false)]);

    cluster.nodes[2].crash(&cluster.network);
    cluster.nodes[2].protocol = None;
    cluster.start_node(2);
    cluster.run(3 * RESPONSE_TICKS);
    assert_eq!(states(&cluster), [(true, true); 3]);
    assert_eq!(cluster.oracle.lock().unwrap().violation, None);
}
