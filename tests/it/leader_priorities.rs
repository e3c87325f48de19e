//! Tests leader priorities on real nodes. The simulation tests them under faults.

use tollkeeper_testkit::Fleet;

use crate::traffic::POLICY;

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

    let refused = fleet.leader_command(&["cluster", "transfer", "1", "--for", "soon"]);
    assert_eq!(refused.code, 2, "{refused:?}");
    fleet.make_leader(0);
    for node in 0..3 {
        let seconds = fleet.node(node).metric("tollkeeper_cluster_priorities_suspended_seconds");
        assert!((3500..=3600).contains(&seconds), "{seconds}");
    }
    fleet.wait_for("the status shows the suspension", |fleet| {
        let text = fleet.admin_command(0, &["cluster", "status"]).stdout;
        text.contains("\nleader priorities 3=10 · suspended for another 3").then_some(())
    });

    let transfers = || fleet.node(0).metric("tollkeeper_cluster_priority_transfers_total");
    let before = transfers();
    let resumed = fleet.leader_command(&["cluster", "resume-priorities"]);
    assert_eq!(resumed.stdout, "leader priorities are active\n");
    await_preferred();
    fleet.wait_for("the transfer is counted", |_| (transfers() == before + 1).then_some(()));
}
