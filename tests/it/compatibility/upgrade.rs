//! Tests rolling upgrades and downgrades, and clusters that mix an earlier release with this build.

mod credits;
mod holds;
mod load;
mod plans;
pub(crate) mod refunds;
mod sessions;

use serde_json::Value;
use tollkeeper_testkit::{Fleet, binary, command, command_for, run};

use crate::compatibility::releases::binary_of_format;
use crate::storage::aged_data::{BUCKETS, call};
use crate::support::background_load::{POLICY, Traffic, used};
use crate::support::grpc_client::{Client, OK, OVER_LIMIT, descriptor};

use credits::Customer;
use load::{Load, RedisPorts};

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_of_format_3_is_upgraded_node_by_node_and_back() {
    upgrade_and_downgrade(3);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_of_format_4_is_upgraded_node_by_node_and_back() {
    upgrade_and_downgrade(4);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_of_format_5_is_upgraded_node_by_node_and_back() {
    upgrade_and_downgrade(5);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_of_format_6_is_upgraded_node_by_node_and_back() {
    upgrade_and_downgrade(6);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_of_format_7_is_upgraded_node_by_node_and_back() {
    upgrade_and_downgrade(7);
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn a_cluster_of_format_8_is_upgraded_node_by_node_and_back() {
    upgrade_and_downgrade(8);
}

/// Under load, two nodes are upgraded and rolled back, and then all three are upgraded. Both builds
/// lead, and read each other's snapshots and logs. Buckets change their quota meanwhile: with a
/// node of format 3, all nodes convert them by the old rule. From format 5 on, the traffic is
/// billed by [`plans`], and operators change them at each step. From format 6 on, a [`Customer`]
/// buys and uses credits. From format 7 on, its reservations are holds.
fn upgrade_and_downgrade(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    let plans = if format > 4 { plans::POLICY } else { "" };
    let policy = format!("{POLICY}{plans}{BUCKETS}{}", load::policy(format));
    let mut fleet = Fleet::plan(&format!("upgrade-{format}"), &policy, 3);
    let redis = RedisPorts::open(&mut fleet);
    fleet.binaries.fill(old.clone());
    if format > 3 {
        // A spurious election would turn an exact decision into a local fallback decision.
        fleet.flags.push("--election-timeout=1s".to_owned());
    }
    fleet.init(3);
    let traffic = Traffic::start(&fleet);
    let load = (format > 3).then(|| Load::start(&fleet, &redis, format));
    let converted = if format == 3 { (false, 0) } else { (true, 4880) };
    let mut users = (0..).map(|number| format!("u{number}"));
    let mut steps = 0;
    let mut credits = Customer::new(format);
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
            if node < 2 {
                assert_eq!(call(fleet.node(2), &user, "pro", 100), converted);
            }
            if format > 4 {
                steps += 1;
                plans::change(&fleet, steps, &policy);
            }
            if format > 5 {
                credits.take_step(&fleet, node);
            }
            load.iter().for_each(|load| load.await_more(&fleet));
            if (node, nodes) == (1, 3) {
                fleet.assert_tables_are_equal();
            }
        }
    }
    fleet.wait_for("buckets keep their units", |fleet| {
        let user = users.next().unwrap();
        assert_eq!(call(fleet.node(0), &user, "free", 20), (true, 0));
        (call(fleet.node(1), &user, "pro", 100) == (true, 4880)).then_some(())
    });
    fleet.assert_tables_are_equal();
    traffic.finish(&fleet);
    if format > 4 {
        plans::assert_totals(&fleet);
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_that_mixes_format_4_with_this_build_has_equal_hashes_under_load() {
    compare_hashes(4);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_that_mixes_format_5_with_this_build_has_equal_hashes_under_load() {
    compare_hashes(5);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_that_mixes_format_6_with_this_build_has_equal_hashes_under_load() {
    compare_hashes(6);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_cluster_that_mixes_format_7_with_this_build_has_equal_hashes_under_load() {
    compare_hashes(7);
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn a_cluster_that_mixes_format_8_with_this_build_has_equal_hashes_under_load() {
    compare_hashes(8);
}

/// Each build leads while the nodes compare their hashes. Before that all nodes are killed, so that shares
/// are written off, and refunds come for charges from before a downtime.
///
/// A short window forgets a difference before the next hash. So at the end both builds replay the whole
/// log, and each command must have the same outcome.
fn compare_hashes(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    let policy = format!("{POLICY}{}", load::policy(format));
    let mut fleet = Fleet::plan(&format!("upgrade-mixed-{format}"), &policy, 3);
    let redis = RedisPorts::open(&mut fleet);
    fleet.flags = ["--keep-log", "--election-timeout", "500ms"].map(str::to_owned).to_vec();
    fleet.binaries[0].clone_from(&old);
    fleet.init(3);
    let load = Load::start(&fleet, &redis, format);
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

    let [by_old, by_new] = [&old, binary()].map(|binary| {
        let inspect = ["log", "inspect", "--commands", "--data", &fleet.data_directory(1)];
        run(&mut command_for(binary, inspect)).assert_success().json()
    });
    assert_eq!(by_old.len(), by_new.len());
    for (old, new) in by_old.iter().zip(&by_new) {
        for field in ["index", "outcome", "hashes", "state_hash"] {
            assert_eq!(old[field], new[field], "{old}\n{new}");
        }
    }
    let totals: &Value = &by_new.last().unwrap()["commands"];
    for kind in ["allowed", "denied", "amended", "released", "renewed", "redis", "reports"] {
        assert!(totals[kind].as_u64() > Some(0), "{kind}: {totals}");
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn an_empty_node_replaces_itself_in_a_cluster_that_mixes_format_5_with_this_build() {
    replace_empty_node(5);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn an_empty_node_replaces_itself_in_a_cluster_that_mixes_format_6_with_this_build() {
    replace_empty_node(6);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn an_empty_node_replaces_itself_in_a_cluster_that_mixes_format_7_with_this_build() {
    replace_empty_node(7);
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn an_empty_node_replaces_itself_in_a_cluster_that_mixes_format_8_with_this_build() {
    replace_empty_node(8);
}

/// A pod may lose its volume during an upgrade. The empty node runs one build, and the leader the other.
fn replace_empty_node(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    for [others, empty] in [[&old, binary()], [binary(), &old]] {
        let mut fleet =
            Fleet::plan(&format!("upgrade-seats-{format}"), POLICY, 3).with_long_election_timeout();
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

/// The release of format 3 does not know version 4 of the policy language. Whoever leads, the cluster
/// takes other policies meanwhile.
#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn an_imported_policy_is_refused_until_the_last_node_is_upgraded() {
    let Some(old) = binary_of_format(3) else { return };
    let mut fleet = Fleet::plan("upgrade-language", POLICY, 3);
    let imported = import(&fleet);
    fleet.flags.extend(["--rls", "127.0.0.1:0"].map(str::to_owned));
    fleet.binaries[2] = old;
    fleet.init(3);
    let apply = |fleet: &Fleet, file: &str| fleet.admin_command(0, &["policy", "apply", file]);
    for leader in [2, 1, 0] {
        fleet.make_leader(leader);
        fleet.wait_for("the cluster names the old node", |fleet| {
            let refused = apply(fleet, &imported);
            assert_ne!(refused.code, 0, "{refused:?}");
            refused.stderr.contains("node 3 runs an older version").then_some(())
        });
        let debt =
            format!("[api.other.limit]\nl = {{ fixed = '{}/day', charge = 'debt' }}\n", leader + 1);
        let known = fleet.directory.write("known.toml", &format!("{POLICY}\n{debt}"));
        fleet.wait_for("the policy is taken", |fleet| {
            (apply(fleet, &known).code == 0).then_some(())
        });
    }
    fleet.stop(2);
    fleet.binaries[2] = binary().to_owned();
    fleet.restart(&[2]);
    fleet
        .wait_for("the policy is taken", |fleet| (apply(fleet, &imported).code == 0).then_some(()));
    assert_imported_rule_counts(&fleet);
}

/// The release of format 3 does not know the right `scripts`. It refuses a principal with an
/// unknown bit, in its log and in a snapshot.
#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn all_permissions_can_be_given_during_an_upgrade_and_scripts_alone_after_it() {
    let Some(old) = binary_of_format(3) else { return };
    let mut fleet = Fleet::plan("upgrade-rights", POLICY, 3);
    fleet.binaries[2].clone_from(&old);
    fleet.init(3);
    let add = |fleet: &Fleet, node, name, rights| {
        fleet.admin_command(node, &["principal", "add", name, "--rights", rights, "--certificate"])
    };
    for (node, name) in ["anonymous", "b", "c"].into_iter().enumerate() {
        fleet.make_leader(node);
        fleet.wait_for("all is given", |fleet| {
            (add(fleet, node, name, "all").code == 0).then_some(())
        });
        fleet.wait_for("the cluster names the old node", |fleet| {
            let refused = add(fleet, 0, "shop", "check,inline,scripts");
            assert_ne!(refused.code, 0, "{refused:?}");
            refused.stderr.contains("node 3 runs an older version").then_some(())
        });
    }
    let restart = |fleet: &mut Fleet, node: usize, binary: &str| {
        fleet.admin_command(node, &["cluster", "snapshot"]).assert_success();
        fleet.stop(node);
        binary.clone_into(&mut fleet.binaries[node]);
        fleet.restart(&[node]);
        fleet.await_ready();
    };
    let assert_listed = |fleet: &Fleet, rights: &[&str]| {
        for node in 0..3 {
            fleet.await_caught_up(node, fleet.leader());
            let list = fleet.admin_command(node, &["principal", "list"]).assert_success().stdout;
            let found = list.lines().skip(1).filter_map(|row| row.split_whitespace().nth(1));
            assert_eq!(found.collect::<Vec<_>>(), rights);
        }
    };
    let all = "check,peek,inline,permits,adjust,admin";
    restart(&mut fleet, 1, &old);
    assert_listed(&fleet, &[all; 3]);
    restart(&mut fleet, 1, binary());
    restart(&mut fleet, 2, binary());
    fleet.wait_for("scripts is given", |fleet| {
        (add(fleet, 0, "shop", "check,inline,scripts").code == 0).then_some(())
    });
    restart(&mut fleet, 0, binary());
    assert_listed(&fleet, &[all, all, all, "check,inline,scripts"]);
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
