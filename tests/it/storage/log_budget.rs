//! Tests a cluster's use of its disks: the log's size budget, a full disk on the leader, and log
//! replay.

use std::process::Command;
use std::time::{Duration, Instant};

use tollkeeper_testkit::{Fleet, http, lock_exclusive};

use crate::test_effort::test_effort;

const POLICY: &str = include_str!("../../../examples/policies/media.toml");

/// Runs the heaviest load of `tollkeeper bench`. Returns how many checks were allowed.
fn bench(fleet: &Fleet, node: usize, seconds: u64) -> u64 {
    let bench = ["bench", "--json", "--in-flight", "256", "--seconds", &seconds.to_string()];
    let report = fleet.node(node).client_command(&bench).json().pop();
    report.and_then(|report| report["allowed"].as_u64()).unwrap_or_default()
}

/// Regression: the log was trimmed by entries, so all nodes filled their disks and ended together.
/// `cluster snapshot` freed nothing, and a restart replayed gigabytes.
#[test]
#[ignore = "slow; .ci/long runs it"]
#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
fn under_heavy_load_the_log_keeps_to_its_budget() {
    const BUDGET: u64 = 32 << 20;
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("disks-budget", POLICY, 3);
    fleet.flags = vec![format!("--log-max-bytes={}MiB", BUDGET >> 20)];
    fleet.init(3);
    let log_bytes = |fleet: &Fleet, node| {
        let files =
            std::fs::read_dir(format!("{}/log", fleet.data_directory(node))).unwrap().flatten();
        let segments = files
            .filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
        segments.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum::<u64>()
    };
    let written = |node| fleet.node(node).metric("tollkeeper_cluster_entry_bytes_total");
    let (began, mut allowed) = (Instant::now(), 0);
    while (0..3).map(written).sum::<u64>() < BUDGET * test_effort(5, 200) / 4 {
        assert!(
            began.elapsed() < Duration::from_secs(test_effort(180, 3600)),
            "the log stands still"
        );
        allowed += bench(&fleet, 0, 1);
        (0..3).for_each(|node| assert!(log_bytes(&fleet, node) <= BUDGET));
    }
    println!("{allowed} checks in {:?}", began.elapsed());
    fleet.await_ready();
    fleet.admin_command(1, &["cluster", "snapshot"]).assert_success();
    fleet
        .wait_for("one segment is left", |fleet| (log_bytes(fleet, 1) <= BUDGET / 8).then_some(()));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_leader_with_a_full_disk_hands_over_and_recovers_automatically() {
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("disks-full", POLICY, 3);
    if !fleet.mount_small_disks(190) {
        return;
    }
    fleet.init(3);
    let full = fleet.leader();
    let other = (full + 1) % 3;
    fleet.fill_disk(full);
    assert!(fleet.await_alarm(full, "disk_low").contains("free disk space"));
    fleet.wait_for("its log is full", |fleet| {
        bench(fleet, other, 1);
        fleet.status(full)?["alarms"].get("log_full").map(drop)
    });
    assert_eq!(fleet.node(full).metric("tollkeeper_cluster_alarm{alarm=\"log_full\"}"), 1);
    assert_eq!(http::get(fleet.node_addresses[full].admin, "/readyz").status, 503);
    let decides = |node: usize| {
        let output = fleet.node(node).client_command(&[
            "check",
            "media",
            "POST /v1/images",
            "team=t",
            "--json",
        ]);
        (output.code == 0 && output.json()[0]["error"].is_null()).then_some(())
    };
    fleet.wait_for("another node leads", |fleet| (fleet.leader() != full).then_some(()));
    fleet.wait_for("the others decide", |_| decides(other));
    // Regression: it forwarded requests, which were charged, and never heard what became of them.
    let forwarded = || fleet.node(full).metric("tollkeeper_cluster_forwarded_total");
    let before = forwarded();
    assert_eq!((decides(full), forwarded()), (None, before));
    fleet.clear_disk(full);
    fleet.wait_for("the node decides again", |_| decides(full));
}

/// Regression: during a long replay `/livez` was shut, and SIGTERM had to wait. This replay never ends,
/// because a file of the log is a pipe that nobody writes to.
#[test]
fn a_node_answers_probes_and_signals_while_it_replays() {
    let mut fleet = Fleet::plan("disks-replay", POLICY, 1).started(1);
    fleet.stop(0);
    let manifest = format!("{}/log/mark", fleet.data_directory(0));
    std::fs::remove_file(&manifest).unwrap();
    assert!(Command::new("mkfifo").arg(manifest).status().unwrap().success());
    let (starting, admin) = (fleet.start(0), fleet.node_addresses[0].admin);
    fleet.wait_for("it lives", |_| ureq::get(format!("http://{admin}/livez")).call().ok());
    for path in ["/readyz", "/v1/identities"] {
        let answer = http::get(admin, path);
        assert!(answer.status == 503 && answer.body.contains("replaying"), "{}", answer.body);
    }
    assert!(starting.terminate().success());
}
