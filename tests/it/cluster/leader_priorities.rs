//! Tests leader priorities on real nodes. The simulation tests them under faults.

use tollkeeper_testkit::{Daemon, Fleet, until};

use crate::support::background_load::POLICY;

#[test]
#[ignore = "waits for two probations; .ci/run runs it"]
fn leadership_moves_to_the_preferred_node_unless_an_operator_has_moved_it() {
    let fleet = Fleet::plan("priorities", POLICY, 3)
        .with_flags(&["--leader-priorities=3=10"])
        .with_long_election_timeout()
        .started(3);
    let await_preferred =
        || fleet.wait_for("node 3 leads", |fleet| (fleet.leader() == 2).then_some(()));
    await_preferred();

    let stays = fleet.leader_command(&["cluster", "transfer", "3", "--for", "8h"]).stdout;
    assert!(stays.contains("\nleader priorities are suspended for 8 h; "), "{stays}");
    let audit = fleet.node(2).wait_for_log("priorities suspended for 8h");
    assert!(audit.contains(r#""before":"node 3","after":"node 3, "#), "{audit}");

    fleet.make_leader(0);
    for node in 0..3 {
        let seconds = fleet.node(node).metric("tollkeeper_cluster_priorities_suspended_seconds");
        assert!((3500..=3600).contains(&seconds), "{seconds}");
    }
    fleet.wait_for("the status shows the suspension", |fleet| {
        let text = fleet.admin_command(0, &["cluster", "status"]).stdout;
        text.contains("\nleader priorities 3=10 · suspended for another 5").then_some(())
    });

    let transfers = || fleet.node(0).metric("tollkeeper_cluster_priority_transfers_total");
    let before = transfers();
    let resumed = fleet.leader_command(&["cluster", "resume-priorities"]);
    assert_eq!(resumed.stdout, "leader priorities are active\n");
    await_preferred();
    fleet.wait_for("the transfer is counted", |_| (transfers() == before + 1).then_some(()));
}

#[test]
#[ignore = "waits for a probation; .ci/run runs it"]
fn every_node_reports_a_back_off_and_mistakes_in_the_list() {
    let mut fleet = Fleet::plan("priority-mistakes", POLICY, 3).with_long_election_timeout();
    for (environment, list) in fleet.environment.iter_mut().zip(["3=10,7=1", "3=10", "3=10"]) {
        environment.push(("TOLLKEEPER_LEADER_PRIORITIES".into(), list.into()));
    }
    fleet.init(3);
    let await_text = |fleet: &Fleet, node: usize, words: &str| {
        fleet.wait_for(words, |fleet| {
            fleet.admin_command(node, &["cluster", "status"]).stdout.contains(words).then_some(())
        });
    };
    for (node, warning) in [
        (0, "--leader-priorities names node 7, which the cluster does not have"),
        (0, "--leader-priorities differs between this node (3=10,7=1) and nodes 2, 3"),
        (1, "--leader-priorities differs between this node (3=10) and node 1"),
    ] {
        await_text(&fleet, node, &format!("\nwarning: {warning}"));
        until(warning, || fleet.node(node).log().contains(warning));
    }

    for node in 0..2 {
        await_text(&fleet, node, " · leader 3 · ");
    }
    fleet.stop(2);
    for node in 0..2 {
        await_text(&fleet, node, "and cannot take over: it does not respond\nback-off: node 3 ");
    }
}

#[test]
fn a_standalone_node_warns_that_it_ignores_priorities() {
    let daemon = Daemon::start_with(&["--leader-priorities=1=10"]);
    daemon.wait_for_log("--leader-priorities has no effect");
}
