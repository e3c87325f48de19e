//! Nodes of two versions in one cluster, upgraded one after the other.

use crate::cluster::host::Host;
use crate::engine::dose::dose;
use crate::engine::group::{Command, Group, Undecided};
use crate::engine::reservation::{ReservationId, Step};

use super::clients::policy_change;
use super::host::NEW_POLICIES;
use super::random::Random;
use super::strangers::Majority;

/// Within this many ticks, a change is made or refused.
const ANSWER_TICKS: u64 = 400;

/// A change that is new in this version is refused at first, and made once all nodes are upgraded.
#[test]
fn an_old_node_never_gets_a_change_that_it_does_not_know() {
    for seed in 1..=dose(4, 200) {
        let mut random = Random::new(seed);
        let mut cluster = Majority::start_with(seed, &[true; 3]);
        let mut versions = NEW_POLICIES..;
        let mut offer = |cluster: &mut Majority, node: usize| {
            let running = &cluster.up(node).running;
            let change = policy_change(versions.next().unwrap());
            let known = running.is_known_to_all(&change);
            // Propose it even if this node would refuse it: the leader must check for itself.
            let mut answer = running.proposals.change(change);
            cluster.run(ANSWER_TICKS);
            (known, answer.try_recv())
        };
        while cluster.nodes.iter().any(|node| node.is_old) {
            let node = random.below(3) as usize;
            cluster.nodes[node].crash(&cluster.network);
            cluster.nodes[node].is_old &= random.in_thousand(500);
            cluster.start_node(node);
            cluster.run(random.below(ANSWER_TICKS));
            if cluster.nodes.iter().all(|node| !node.is_old) {
                break;
            }
            let (known, answer) = offer(&mut cluster, random.below(3) as usize);
            assert!(known.unwrap_err().contains("older version"));
            if let Ok(Ok(made)) = answer {
                assert!(made.unwrap_err().contains("older version"));
            }
        }
        cluster.require_decisions();
        let (known, answer) = offer(&mut cluster, random.below(3) as usize);
        assert_eq!((known, answer.unwrap().unwrap().is_ok()), (Ok(()), true));
        let policy = |node: usize| cluster.up(node).host.policy_version();
        assert!(policy(0) >= NEW_POLICIES && policy(0) == policy(1) && policy(1) == policy(2));
        assert_eq!(cluster.oracle.lock().unwrap().violation, None);
    }
}

/// A reservation is refused while a member is older, but not because a member is down.
#[test]
fn an_old_node_never_gets_a_reservation() {
    let commands = vec![Command::Reservation { charges: 0, id: None }];
    let group =
        Group { commands, steps: vec![Step::Cancel(ReservationId([1; 16]))], ..Group::default() };
    let ask = |cluster: &mut Majority| {
        cluster.run(3 * ANSWER_TICKS);
        let up = cluster.up(0);
        let mut answer = up.running.proposals.perform(&group, up.host.policy_version(), None);
        cluster.run(ANSWER_TICKS);
        answer.try_recv().unwrap().map(drop)
    };
    let mut cluster = Majority::start_with(1, &[false, true, true]);
    assert_eq!(ask(&mut cluster), Err(Undecided::OlderNode));
    for node in [1, 2] {
        cluster.nodes[node].crash(&cluster.network);
        assert_eq!(ask(&mut cluster), Err(Undecided::OlderNode));
        cluster.nodes[node].is_old = false;
        cluster.start_node(node);
        cluster.run(3 * ANSWER_TICKS);
    }
    assert_eq!(ask(&mut cluster), Ok(()));
    cluster.nodes[2].crash(&cluster.network);
    assert_eq!(ask(&mut cluster), Ok(()));
}
