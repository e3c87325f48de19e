//! Tests how commands choose among the nodes in `--admin`, and `cluster status --check`.

use tollkeeper_testkit::{Fleet, command, run};

use crate::support::background_load::POLICY;

#[test]
#[ignore = "starts a cluster; .ci/run runs it"]
fn commands_find_the_leader_and_skip_a_dead_node_which_degrades_the_cluster() {
    let mut fleet =
        Fleet::plan("admin-addresses", POLICY, 3).with_long_election_timeout().started(3);
    let [first, second, third] = [0, 1, 2].map(|node| fleet.node_addresses[node].admin);
    let all = format!("http://{first}/,{second},{third}");
    let at_any = |words: &[&str]| run(command(words).args(["--admin", &all]));
    let check = ["cluster", "status", "--check"];
    fleet.wait_for("the check passes", |_| (at_any(&check).code == 0).then_some(()));

    fleet.make_leader(2);
    fleet.wait_for("a follower prints the leader's address", |fleet| {
        let output = fleet.admin_command(0, &["cluster", "resume-priorities"]);
        let hint = format!("node 3 is, so run the command with `--admin {third}`\n");
        (output.code == 2 && output.stderr.ends_with(&hint)).then_some(())
    });
    fleet.wait_for("the command finds the leader", |_| {
        let output = at_any(&["cluster", "resume-priorities"]);
        (output.stdout == "leader priorities are active\n").then_some(())
    });

    fleet
        .admin_command(1, &["cluster", "emergency", "shop", "allow", "--for", "1h"])
        .assert_success();
    let alarmed = at_any(&check);
    assert!(alarmed.code == 1 && alarmed.stderr.contains("`emergency` is raised"), "{alarmed:?}");

    fleet.kill(0);
    let degraded = fleet.wait_for("the check fails", |_| {
        Some(at_any(&check)).filter(|output| {
            output.stderr.contains("node 1: it does not respond")
                && output.stderr.contains(&format!("using {second}, because"))
        })
    });
    assert_eq!(degraded.code, 1);
    assert!(degraded.stdout.starts_with("node 2 is "), "{degraded:?}");
    at_any(&["cluster", "status"]).assert_success();
}
