//! Tests a node's lifecycle from empty to removed, with failing commands, lost disks, and old
//! clusters that are still running.
//!
//! `docs/internals/lifecycle.md` describes the states.

mod generated;
mod site;

use std::fs;
use std::net::TcpListener;

use tollkeeper_testkit::{Fleet, StartingDaemon, command, run, until};

use crate::test_effort::test_effort;

use site::{POLICY, Site, flip};

/// What an empty node logs once a peer has taken it for a member.
const MEMBERSHIP_MESSAGE: &str = "as a member, but this data directory is empty";

#[test]
#[ignore = "slow; .ci/run runs it"]
fn random_steps_end_in_a_working_cluster() {
    generated::run_seed(1, 2);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn random_steps_end_in_a_working_cluster_if_nodes_replace_themselves() {
    generated::run_seed(2, 2);
}

/// `TOLLKEEPER_SIM_FROM` names the first seed.
#[test]
#[ignore = "it takes many minutes; .ci/long runs it"]
fn long_run_of_random_steps() {
    let first = std::env::var("TOLLKEEPER_SIM_FROM").map_or(3, |seed| seed.parse().unwrap());
    for seed in first..first + test_effort(4, 30) {
        generated::run_seed(seed, 5);
    }
}

/// A gateway's certificate could create a cluster on a waiting node, and make itself admin.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn only_the_named_certificate_or_the_token_creates_a_cluster() {
    let fleet = Fleet::plan("lifecycle-init-by", POLICY, 1);
    let here = |words: &str| run(command(words.split(' ')).current_dir(&fleet.directory.0));
    for words in ["ca", "node --cluster test 1=127.0.0.1", "client ops", "client gateway"] {
        here(&format!("cert {words}")).assert_success();
    }
    fleet.directory.write("token", &"t".repeat(40));
    let addresses = fleet.node_addresses[0];
    let serve = |more: &str| {
        let words = format!(
            "serve --cluster test --node-id 1 --data data --tls node-1 --listen {} \
             --peer-listen {} --admin 0.0.0.0:{} {more}",
            addresses.clients,
            addresses.peers,
            addresses.admin.port()
        );
        let _ = fs::remove_dir_all(fleet.directory.0.join("data"));
        let node = StartingDaemon::spawn(
            command(words.split_whitespace()).current_dir(&fleet.directory.0),
        );
        until("it waits", || node.log().contains("waiting to join"));
        node
    };
    let run_cluster =
        |words: &str, by: &str| here(&format!("cluster {words} --admin {} {by}", addresses.admin));
    let init = format!("init --member {}", fleet.member_arg(0));

    for (more, allowed) in [
        ("--init-by ops", "--tls ops"),
        ("--init-by ops --admin-token-file token", "--tls ops"),
        ("--init-by ops --admin-token-file token", "--tls gateway --token-file token"),
    ] {
        let node = serve(more);
        for other in ["--tls gateway", "--tls node-1"] {
            let refused = run_cluster(&init, other);
            assert!(refused.code == 2 && refused.stderr.contains("--init-by"), "{refused:?}");
        }
        assert_eq!(
            run_cluster("status --json", "--tls gateway").assert_success().json()[0]["state"],
            "waiting"
        );
        run_cluster(&init, allowed).assert_success();
        assert!(!node.log().contains("any certificate"));
    }

    let node = serve("");
    run_cluster(&init, "--tls gateway").assert_success();
    assert!(node.log().contains("any certificate issued by the CA can create a cluster"));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_init_that_fails_changes_no_directory_and_binds_no_node() {
    let mut site = Site::waiting("lifecycle-failed", 3, &[]);
    site.kill(2);
    let failed = site.init(0, &[0, 1, 2]);
    assert!(failed.code == 2 && failed.stderr.contains("node 3 at"), "{failed:?}");
    for machine in [0, 1] {
        let names: Vec<_> = fs::read_dir(site.data(machine)).unwrap().flatten().collect();
        assert!(names.iter().all(|file| file.file_name() == "lock"), "{names:?}");
    }

    site.init(1, &[1]).assert_success();
    site.at_leader(&["cluster", "add", &site.member(0)]);
    site.fleet.await_nodes_ready(&[0, 1]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_member_without_its_disk_creates_no_cluster_and_joins_the_recovered_one() {
    let mut site = Site::begin("lifecycle-lost", 3, &[]);
    site.spend(0, "ann");
    for machine in [1, 2] {
        site.wipe(machine);
        site.start(machine);
        site.await_log(machine, MEMBERSHIP_MESSAGE);
    }
    site.await_log(0, "`tollkeeper cluster recover`");
    site.terminate(0);
    for members in [&[2][..], &[1, 2]] {
        let refused = site.init(2, members);
        assert!(refused.code == 2 && refused.stderr.contains("as a member"), "{refused:?}");
    }

    site.plant_foreign_files(0);
    run(&mut command([
        "cluster",
        "recover",
        "--data",
        &site.fleet.data_directory(0),
        "--lost",
        "2,3",
    ]))
    .assert_success();
    site.start(0);
    site.at_leader(&["cluster", "add", &site.member(1)]);
    until("the new node has the charge", || site.has_spent(1, "ann"));
    site.assert_foreign_files_are_whole();
}

/// Such a node has a snapshot and an empty log. `recover` overlooked the snapshot, and sent the operator to
/// another node, although none was left.
#[test]
fn a_recovered_node_whose_first_start_was_cut_short_can_be_recovered_again() {
    let mut site = Site::begin("lifecycle-twice", 3, &[]);
    site.spend(0, "ann");
    (0..3).for_each(|machine| site.kill(machine));
    let data = site.fleet.data_directory(0);
    run(&mut command(["cluster", "recover", "--data", &data, "--lost", "2,3"])).assert_success();

    // The node opens its log before it listens for peers, and starts Raft after that.
    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = site.fleet.node_addresses[0];
    site.fleet.node_addresses[0].peers = occupied.local_addr().unwrap();
    let mut starting = site.fleet.start(0);
    until("the node ends", || starting.has_exited());
    site.fleet.node_addresses[0] = addresses;

    fs::remove_dir_all(site.data(0).join("before-recovery")).unwrap();
    run(&mut command(["cluster", "recover", "--data", &data])).assert_success();
    site.start(0);
    until("the node has the charge", || site.has_spent(0, "ann"));
}

/// The command is killed after it has moved some of the old files, while the new files are still in
/// their staging directory.
#[test]
fn a_start_finishes_a_recovery_that_was_interrupted() {
    let mut site = Site::begin("lifecycle-swap", 3, &[]);
    site.spend(0, "ann");
    (0..3).for_each(|machine| site.kill(machine));
    let data = site.data(0);
    run(&mut command([
        "cluster",
        "recover",
        "--data",
        &site.fleet.data_directory(0),
        "--lost",
        "2,3",
    ]))
    .assert_success();

    // It advised moving the old files away, and then took the missing log for damage.
    let again = run(&mut command(["cluster", "recover", "--data", &site.fleet.data_directory(0)]));
    assert!(again.code == 2 && again.stderr.contains("start the node"), "{again:?}");

    fs::create_dir(data.join("unfinished")).unwrap();
    for name in ["instance", "node", "000000000001.snap"] {
        fs::rename(data.join(name), data.join("unfinished").join(name)).unwrap();
    }
    for name in ["node", "log"] {
        fs::rename(data.join("before-recovery").join(name), data.join(name)).unwrap();
    }
    site.start(0);
    site.fleet.await_nodes_ready(&[0]);
    assert!(site.has_spent(0, "ann"));
    assert!(data.join("before-recovery/log/mark").exists());
}

#[test]
fn a_removed_node_deletes_its_own_files_only_and_only_when_a_leader_says_so() {
    let mut site = Site::begin("lifecycle-removed", 3, &["--self-replace"]);
    site.plant_foreign_files(2);
    site.terminate(2);
    site.at_leader(&["cluster", "remove", "3"]);
    until("node 2 has applied the removal", || {
        let (leader, follower) = (site.status(0), site.status(1));
        follower["nodes"].as_array().is_some_and(|members| members.len() == 2)
            && follower["applied"] == leader["applied"]
    });
    site.kill(0);
    until("node 2 has no leader", || site.status(1)["leader"].is_null());

    site.start(2);
    site.await_log(2, "was removed from the cluster");
    site.await_log(2, "a node is not responding");
    assert!(site.data(2).join("node").exists() && site.data(2).join("log/mark").exists());

    site.start(0);
    site.await_log(2, "waiting to join");
    assert!(!site.data(2).join("instance").exists() && !site.data(2).join("log/mark").exists());
    // The other files keep it neither from starting nor from joining.
    site.terminate(2);
    site.start(2);
    site.at_leader(&["cluster", "add", &site.member(2)]);
    site.fleet.await_nodes_ready(&[2]);
    site.assert_foreign_files_are_whole();
}

/// Regression: the signal was lost if it came just before the node re-executed its binary.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn sigterm_ends_a_node_at_any_moment_of_its_removal() {
    let mut site = Site::begin("lifecycle-sigterm", 3, &["--self-replace"]);
    for moment in ["connect: refused", "was removed", "deleting local data and waiting"] {
        site.make_leader(0);
        let number = site.status(2)["node"].to_string();
        site.at_leader(&["cluster", "remove", &number]);
        until(moment, || {
            [moment, "deleting local data and waiting"]
                .iter()
                .any(|words| site.log(2).contains(words))
        });
        assert_eq!(site.terminate(2).unwrap().code(), Some(0));

        site.start(2);
        site.await_log(2, "waiting to join");
        site.at_leader(&["cluster", "add", &site.member(2)]);
        site.fleet.await_nodes_ready(&[2]);
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_sets_its_damaged_log_aside_and_rejoins_without_a_command() {
    let mut site = Site::begin("lifecycle-damaged", 3, &["--self-replace"]);
    site.spend(2, "ann");
    site.plant_foreign_files(2);
    site.terminate(2);
    let (segment, offset) = site.find_in_log(2, b"api.shop.limit").unwrap();
    flip(&segment, offset);
    let damaged = fs::read(&segment).unwrap();

    // Without its peers, it still knows that it was a member.
    (0..2).for_each(|machine| site.kill(machine));
    site.start(2);
    site.await_log(2, "waiting to join");
    let refused = site.init(2, &[2]);
    assert!(refused.code == 2 && refused.stderr.contains("was a cluster member"), "{refused:?}");

    (0..2).for_each(|machine| site.start(machine));
    site.fleet.await_nodes_ready(&[0, 1, 2]);
    assert!(site.has_spent(2, "ann"));
    let kept = site.data(2).join("damaged/log").join(segment.file_name().unwrap());
    assert!(fs::read(kept).unwrap() == damaged);
    site.assert_foreign_files_are_whole();
    for log in [0, 1, 2].map(|machine| site.log(machine)) {
        assert!(!log.contains("cluster replace") && !log.contains("cluster init"), "{log}");
    }
    let own_address = site.fleet.node_addresses[2].peers.to_string();
    let is_own = |line: &str| line.contains("cannot connect") && line.contains(&own_address);
    assert!(!site.log(2).lines().any(is_own), "{}", site.log(2));
}

/// Puts an entry with a known text into the log, and waits until a node has it.
fn write_marked_entry(site: &Site, machine: usize) {
    let policy = site.fleet.directory.write("marked.toml", &format!("{POLICY}# marked\n"));
    site.at_leader(&["policy", "apply", &policy]);
    site.spend(machine, "ann");
}

/// The leader ended instead, and so raised no alarm.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_leader_survives_a_damaged_entry_that_a_follower_needs() {
    let mut site = Site::begin("lifecycle-entry", 3, &[]);
    site.terminate(2);
    write_marked_entry(&site, 0);
    // After a restart, the entry is no longer in memory.
    site.kill(0);
    site.start(0);
    site.fleet.await_nodes_ready(&[0, 1]);
    site.make_leader(0);
    let (segment, offset) = site.find_in_log(0, b"# marked").unwrap();
    flip(&segment, offset);

    site.start(2);
    assert!(site.fleet.await_alarm(0, "damaged_file").contains(".log is damaged"));
    until("the follower catches up", || site.has_spent(2, "ann"));
    assert!(site.is_running(0));
}

/// Entries that were also in memory were not verified, and a damaged segment stayed until the next start.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_damaged_entry_is_found_while_it_is_in_memory_and_the_node_can_start_again() {
    let mut site = Site::begin("lifecycle-scrub", 3, &[]);
    write_marked_entry(&site, 1);
    let (segment, offset) = site.find_in_log(1, b"# marked").unwrap();
    flip(&segment, offset);
    assert!(site.fleet.await_alarm(1, "damaged_file").contains(".log is damaged"));

    until("the segment is gone", || !segment.exists());
    site.kill(1);
    site.start(1);
    site.fleet.await_nodes_ready(&[1]);
    assert!(site.has_spent(1, "ann"));
}
