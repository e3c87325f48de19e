//! Tests rolling upgrades and downgrades, and clusters that mix the last release with this build.

mod credits;
mod load;
mod plans;
pub(super) mod refunds;
mod sessions;

use serde_json::Value;
use tollkeeper_testkit::{Fleet, binary, command, command_for, run};

use crate::compatibility::releases::last_release_binary;
use crate::storage::aged_data::{BUCKETS, call};
use crate::support::background_load::{POLICY, Traffic, used};
use crate::support::grpc_client::{Client, OK, OVER_LIMIT, descriptor};

use credits::Customer;
use load::{Load, RedisPorts};

/// Under load, two nodes are upgraded and rolled back, and then all three are upgraded. Both builds
/// lead, and read each other's snapshots and logs. Buckets change their quota meanwhile. The
/// traffic is billed by [`plans`], which operators change at each step, and a [`Customer`] buys and
/// uses credits.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_cluster_of_the_last_release_is_upgraded_node_by_node_and_back() {
    let Some(old) = last_release_binary() else { return };
    let policy = format!("{POLICY}{}{BUCKETS}{}", plans::POLICY, load::policy());
    let mut fleet = Fleet::plan("upgrade", &policy, 3);
    let redis = RedisPorts::open(&mut fleet);
    fleet.binaries.fill(old.clone());
    // A spurious election would turn an exact decision into a local fallback decision.
    fleet.flags.push("--election-timeout=1s".to_owned());
    fleet.init(3);
    let traffic = Traffic::start(&fleet);
    let load = Load::start(&fleet, &redis);
    let mut users = (0..).map(|number| format!("u{number}"));
    let mut steps = 0;
    let mut credits = Customer::default();
    for (binary, nodes) in [(binary(), 2), (&old, 2), (binary(), 3)] {
        for node in 0..nodes {
            fleet.admin_command(node, &["cluster", "snapshot"]).assert_success();
            fleet.stop(node);
            fleet.binaries[node] = binary.to_owned();
            fleet.restart(&[node]);
            fleet.await_ready();
            fleet.make_leader(node);
            let user = users.next().unwrap();
            assert_eq!(call(fleet.node(node), &user, "free", 20), (true, 0));
            assert_eq!(call(fleet.node(2), &user, "pro", 100), (true, 4880));
            steps += 1;
            plans::change(&fleet, steps, &policy);
            credits.take_step(&fleet, node);
            load.await_more(&fleet);
            if (node, nodes) == (1, 3) {
                fleet.assert_tables_are_equal();
            }
        }
    }
    fleet.assert_tables_are_equal();
    traffic.finish(&fleet);
    plans::assert_totals(&fleet);

    // The commands of the release work on an upgraded cluster.
    let backup = fleet.directory.0.join("backup").display().to_string();
    let admin = fleet.node_addresses[0].admin.to_string();
    run(&mut command_for(&old, ["backup", &backup, "--admin", &admin])).assert_success();
    run(&mut command_for(&old, ["restore", &backup, "--data", &format!("{backup}-restored")]))
        .assert_success();
}

/// Each build leads while the nodes compare their hashes. Before that all nodes are killed, so that shares
/// are written off, and refunds come for charges from before a downtime.
///
/// A short window forgets a difference before the next hash. So at the end both builds replay the whole
/// log, and each command must have the same outcome.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_mixed_cluster_has_equal_hashes_under_load() {
    let Some(old) = last_release_binary() else { return };
    let policy = format!("{POLICY}{}", load::policy());
    let mut fleet = Fleet::plan("upgrade-mixed", &policy, 3);
    let redis = RedisPorts::open(&mut fleet);
    fleet.flags = ["--keep-log", "--election-timeout", "500ms"].map(str::to_owned).to_vec();
    fleet.binaries[0].clone_from(&old);
    fleet.init(3);
    let load = Load::start(&fleet, &redis);
    load.await_more(&fleet);
    (0..3).for_each(|node| fleet.kill(node));
    fleet.restart(&[0, 1, 2]);
    fleet.await_ready();
    for leader in [0, 1] {
        let has_led_throughout = |_| {
            fleet.make_leader(leader);
            let term = fleet.status(leader).unwrap()["term"].as_u64().unwrap();
            load.await_more(&fleet);
            fleet.assert_tables_are_equal();
            fleet.status(leader).unwrap()["term"] == term
        };
        assert!((0..5).any(has_led_throughout), "node {} does not stay the leader", leader + 1);
    }
    load.await_more(&fleet);
    drop(load);
    fleet.kill(1);

    let summary = assert_same_replay(&old, &fleet.data_directory(1));
    let totals = &summary["commands"];
    for kind in ["allowed", "denied", "amended", "released", "renewed", "redis", "reports"] {
        assert!(totals[kind].as_u64() > Some(0), "{kind}: {totals}");
    }
}

/// Replays a log with both builds, compares each command's outcome, and returns the summary.
fn assert_same_replay(old: &str, data: &str) -> Value {
    let [by_old, mut by_new] = [old, binary()].map(|binary| {
        let inspect = ["log", "inspect", "--commands", "--data", data];
        run(&mut command_for(binary, inspect)).assert_success().json()
    });
    assert_eq!(by_old.len(), by_new.len());
    for (old, new) in by_old.iter().zip(&by_new) {
        for field in ["index", "outcome", "hashes", "state_hash"] {
            assert_eq!(old[field], new[field], "{old}\n{new}");
        }
    }
    let summary = by_new.pop().unwrap();
    assert!(summary["state_hash"].is_string(), "{summary}");
    summary
}

/// A pod may lose its volume during an upgrade. The empty node runs one build, and the leader the other.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn an_empty_node_replaces_itself_in_a_mixed_cluster() {
    let Some(old) = last_release_binary() else { return };
    for [others, empty] in [[&old, binary()], [binary(), &old]] {
        let mut fleet = Fleet::plan("upgrade-replace", POLICY, 3).with_long_election_timeout();
        fleet.binaries = [others, others, empty].map(str::to_owned).to_vec();
        fleet.flags.push("--self-replace".to_owned());
        fleet.init(3);
        fleet
            .node(0)
            .client_command(&["check", "shop", "POST /buy", "user=u", "--cost", "7"])
            .assert_success();
        fleet.kill(2);
        std::fs::remove_dir_all(fleet.data_directory(2)).unwrap();
        fleet.restart(&[2]);
        fleet.wait_for("a new number votes in place of the old one", |fleet| {
            let nodes = fleet.status(2)?["nodes"].take();
            let is_new = nodes[2]["node"] != 3 && nodes[2]["role"] == "voter";
            (nodes.as_array()?.len() == 3 && is_new).then_some(())
        });
        fleet.await_ready();
        assert_eq!(used(&fleet, 2), 7);
    }
}

/// The leader may be elected before it has heard which versions the other nodes run.
#[test]
fn a_new_cluster_begins_with_an_imported_policy() {
    let mut fleet = Fleet::plan("first-imported", POLICY, 3);
    fleet.policy = import(&fleet);
    fleet.flags.extend(["--rls", "127.0.0.1:0"].map(str::to_owned));
    fleet.init(3);
    assert_imported_rule_counts(&fleet);
}

/// Imports a rule of two requests for each path, and returns the file of the policy.
fn import(fleet: &Fleet) -> String {
    let rule = "{key: path, rate_limit: {unit: day, requests_per_unit: 2}}";
    let rules = fleet.directory.write("rules.yaml", &format!("domain: d\ndescriptors: [{rule}]\n"));
    let policy = run(&mut command(["policy", "import", "envoy", &rules])).assert_success().stdout;
    fleet.directory.write("imported.toml", &policy.replace("/day\"", "/day\", align = \"first\""))
}

fn assert_imported_rule_counts(fleet: &Fleet) {
    let codes = [0, 1, 2].map(|node| {
        fleet.await_caught_up(node, fleet.leader());
        Client::connect(fleet.node(node)).check("d", &[descriptor(&[("path", "/a/")])]).code
    });
    assert_eq!(codes, [OK, OK, OVER_LIMIT]);
}
