//! Tests data directories that are many years old, and buckets whose quota changes.

use tollkeeper::disk::{SnapshotHeader, VerifiedSnapshot};
use tollkeeper::engine::time::{SECOND, Timestamp};
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, StartingDaemon, binary, command, command_for, run,
};

use crate::compatibility::releases::last_release_binary;
use crate::support::background_load::{self, Traffic};

const YEAR: u64 = 365 * 86_400 * SECOND;

/// Ten units take an hour or more to come back.
pub(crate) const BUCKETS: &str = r#"
[api.app]
tiers = ["free", "pro"]
limit.calls = { per = ["user"], bucket.tier = { free = "20/30d", pro = "5000/30d" } }
"#;

/// Returns whether a request is allowed, and the units that are left, rounded down to tens.
pub(crate) fn call(daemon: &Daemon, user: &str, tier: &str, cost: u64) -> (bool, u64) {
    let (user, tier, cost) = (format!("user={user}"), format!("tier={tier}"), cost.to_string());
    let output =
        daemon.client_command(&["check", "app", "GET /", &user, &tier, "--cost", &cost, "--json"]);
    let left = output.json()[0]["limits"][0]["remaining"].as_u64();
    (output.code == 0, left.unwrap_or_else(|| panic!("{output:?}")) / 10 * 10)
}

/// Makes the data directory of a single node whose cluster time is `age`. Returns its snapshot.
fn aged(directory: &Directory, policy: &str, age: u64) -> String {
    let data = directory.0.join("data").display().to_string();
    let daemon = Daemon::start_with(&["--policy", policy, "--data", &data]);
    assert_eq!(call(&daemon, "founder", "free", 20), (true, 0));
    daemon.terminate();
    assert!(daemon.wait().0.success());
    let path = format!("{data}/000000000001.snap");
    let young = VerifiedSnapshot::verify(std::fs::read(&path).unwrap().into()).unwrap();
    let header = SnapshotHeader { time: Timestamp::from_nanos(age), ..young.outline().header };
    let mut file = std::fs::File::create(&path).unwrap();
    young.write_upgraded(&header, young.cluster_section(), &mut file).unwrap();
    path
}

/// Regression: after seven years a node did not start, or refused every check.
#[test]
fn a_node_of_thirty_years_keeps_its_buckets_across_restarts_and_changes_of_quota() {
    let directory = Directory::new("years-alone");
    let policy = directory.write("policy.toml", &format!("schema = 1\n{BUCKETS}"));
    aged(&directory, &policy, 30 * YEAR);
    let data = directory.0.join("data").display().to_string();
    let daemon = Daemon::start_with(&["--policy", &policy, "--data", &data]);
    assert_eq!(call(&daemon, "ann", "free", 20), (true, 0));
    daemon.terminate();
    assert!(daemon.wait().0.success());
    let daemon = Daemon::start_with(&["--policy", &policy, "--data", &data]);
    assert_eq!(call(&daemon, "ann", "free", 10), (false, 0));
    assert_eq!(call(&daemon, "ann", "pro", 1980), (true, 3000));
    daemon
        .admin_command(&["override", "set", "app.calls", "user=ann", "2500/30d"])
        .assert_success();
    assert_eq!(call(&daemon, "ann", "pro", 100), (true, 400));
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_bucket_that_the_last_release_has_stored_keeps_its_units() {
    let Some(old) = last_release_binary() else { return };
    let directory = Directory::new("years-stored");
    let policy = directory.write("policy.toml", &format!("schema = 1\n{BUCKETS}"));
    let data = directory.0.join("data").display().to_string();
    let serve = |binary: &str, tier, cost| {
        let mut serve = command_for(binary, ["serve", "--policy", &policy, "--data", &data]);
        serve.args(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
        let daemon = StartingDaemon::spawn(&mut serve).wait_ready();
        let answer = call(&daemon, "ann", tier, cost);
        daemon.terminate();
        assert!(daemon.wait().0.success());
        answer
    };
    assert_eq!(serve(&old, "free", 20), (true, 0));
    assert_eq!(serve(binary(), "pro", 980), (true, 4000));
    // A standalone node can still be downgraded.
    assert_eq!(serve(&old, "pro", 1000), (true, 3000));
}

/// One node misses the moment. It comes back with a snapshot from before it.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_cluster_crosses_its_seventh_year_under_load() {
    let mut fleet =
        Fleet::plan("years-cluster", &format!("{}{BUCKETS}", background_load::POLICY), 3);
    let snapshot = aged(&fleet.directory, &fleet.policy, 7 * YEAR - 6 * SECOND);
    let restore = ["restore", &snapshot, "--cluster", "test", "--member", &fleet.member_arg(0)];
    run(command(restore).args(["--data", &fleet.data_directory(0)])).assert_success();
    fleet.restart(&[0]);
    fleet.await_ready();
    let began = std::time::Instant::now();
    fleet.join(1);
    fleet.join(2);
    fleet.await_ready();
    let traffic = Traffic::start(&fleet);
    assert_eq!(call(fleet.node(2), "ann", "free", 20), (true, 0));
    fleet.admin_command(2, &["cluster", "snapshot"]).assert_success();
    fleet.stop(2);
    std::thread::sleep(std::time::Duration::from_secs(7).saturating_sub(began.elapsed()));
    assert_eq!(call(fleet.node(0), "ann", "free", 10), (false, 0));
    assert_eq!(call(fleet.node(1), "ann", "pro", 1980), (true, 3000));
    fleet.restart(&[2]);
    fleet.await_ready();
    fleet.await_caught_up(2, fleet.leader());
    assert_eq!(call(fleet.node(2), "ann", "free", 10), (false, 0));
    assert_eq!(call(fleet.node(2), "ann", "pro", 1000), (true, 2000));
    fleet.assert_tables_are_equal();
    traffic.finish(&fleet);
}
