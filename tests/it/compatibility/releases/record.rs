//! Runs the scenario on the last release to record its fixtures, and on this build to test a
//! downgrade.
//!
//! Recording requires libfaketime. Add the release to [`super::RELEASES`], and run:
//!
//! ```sh
//! TOLLKEEPER_TEST_LAST_RELEASE=BINARY TOLLKEEPER_TEST_RECORD=1 \
//!     cargo test --test it compatibility::releases::record::what_the_last -- --ignored
//! ```
//!
//! Fixtures are recorded with a clock that is decades ahead. A server whose clock is behind its
//! data sees no elapsed downtime, so windows and leases do not expire as the fixtures age.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use tollkeeper_testkit::{
    Daemon, Directory, FAKETIME, Fleet, StartingDaemon, avoid_midnight, binary, command_for, http,
    run, until,
};

use super::format_4::{self, SHARE};
use super::scenario::{ROUNDS, Release, last_policy, policy};
use super::steps::Steps;
use super::{
    FIXTURES, LAST_FORMAT, LAST_RELEASE, RESP, Stored, add_webhook, files, fleet_of, history,
    last_release_binary, members,
};
use super::{format_5, format_6, format_7, format_8, format_9};

/// By how many seconds the clock is ahead while fixtures are recorded.
const AHEAD: i64 = 20_000 * 86_400;

/// The clock offset before the wall time step.
const AHEAD_BEFORE_WALL_STEP: i64 = AHEAD - 3 * 86_400;

/// How long a standalone node is down before the wall time step. This exceeds the time in which an
/// expired reservation can still be settled. A cluster's downtime does not count towards that time.
const DOWNTIME_SECS: i64 = 3600;

/// The units that the counter `busy` has before its load begins.
const BUSY: u64 = 1_000_000;

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn what_the_last_release_stores_today_loads_completely() {
    let Some(binary) = last_release_binary() else { return };
    let is_fixture = std::env::var_os("TOLLKEEPER_TEST_RECORD").is_some();
    let recording = Recording { is_fixture, ..Recording::new(binary, "recorded") };
    recording.finish(&json!({ "single": recording.single_node(), "cluster": recording.cluster() }));
    if is_fixture {
        keep(&recording.out.0, &Path::new(FIXTURES).join(LAST_RELEASE));
    }
    let stored = Stored::copy(&recording.out.0, LAST_FORMAT, "reopened");
    stored.assert_ends(&stored.assert_single_node(), "single");
    stored.assert_cluster();
}

/// The release opens the directory that this build has written, and restores the backup.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_standalone_node_downgrades_to_the_last_release_with_every_kind_of_state() {
    let Some(old) = last_release_binary() else { return };
    let recording = Recording::new(binary().to_owned(), "downgrading");
    recording.finish(&json!({ "single": recording.single_node() }));
    let stored =
        Stored { server: old, ..Stored::copy(&recording.out.0, LAST_FORMAT, "downgraded") };
    stored.assert_ends(&stored.assert_single_node(), "single");
    stored.assert_backup("single.backup", "single");
}

/// Puts a policy in force, under a name that has no path of this machine.
fn apply(daemon: &Daemon, text: &str) {
    let file = json!({ "name": "policy.toml", "text": text });
    let body = json!({ "origin": "policy.toml", "files": [file] });
    let response = http::post(daemon.admin, "/v1/policy", &body.to_string());
    assert_eq!(response.status, 200, "{}", response.body);
}

fn keep(from: &Path, to: &Path) {
    for (name, bytes) in files(from) {
        fs::create_dir_all(to.join(&name).parent().unwrap()).unwrap();
        fs::write(to.join(name), bytes).unwrap();
    }
}

struct Recording {
    release: Release,
    /// Whether the clock is ahead, and the release goes through a [`history`].
    is_fixture: bool,
    out: Directory,
}

impl Recording {
    fn new(binary: String, name: &str) -> Self {
        avoid_midnight();
        Self { release: Release { binary }, is_fixture: false, out: Directory::new(name) }
    }

    fn finish(&self, recorded: &Value) {
        self.out.write("given.json", &format!("{recorded:#}\n"));
        fs::remove_file(self.out.0.join("policy.toml")).unwrap();
    }

    fn single_node(&self) -> Value {
        let Self { release, out, .. } = self;
        out.write("policy.toml", &format_9::first_policy());
        let mut serve = command_for(&release.binary, ["serve", "--listen", "127.0.0.1:0"]);
        // The paths are relative, because the data has that of the policy.
        serve.args(["--data", "single", "--policy", "policy.toml"]).args(RESP).current_dir(&out.0);
        let clocks = Directory::new(&format!("{}-clock", out.0.file_name().unwrap().display()));
        let set_clock = |ahead: i64| {
            fs::rename(clocks.write("next", &format!("{ahead:+}")), clocks.0.join("clock"))
                .unwrap();
        };
        if self.is_fixture {
            set_clock(AHEAD_BEFORE_WALL_STEP);
            serve.envs([("LD_PRELOAD", FAKETIME), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
            serve.env("FAKETIME_CACHE_DURATION", "1");
            serve.env("FAKETIME_TIMESTAMP_FILE", clocks.0.join("clock"));
        }
        // This receiver never answers.
        let _receiver = add_webhook(&mut serve, out);
        let mut recorded = json!({});
        if self.is_fixture {
            set_clock(AHEAD_BEFORE_WALL_STEP - DOWNTIME_SECS);
            let daemon = StartingDaemon::spawn(&mut serve).wait_ready();
            format_7::run(&release.binary, &daemon, "store before the restart");
            daemon.terminate();
            assert!(daemon.wait().0.success());
            set_clock(AHEAD_BEFORE_WALL_STEP);
        }
        let daemon = StartingDaemon::spawn(&mut serve).wait_ready();
        if self.is_fixture {
            format_7::await_estimates(&daemon);
            recorded["had_restart"] = json!(true);
            recorded["before_skip"] = format_5::store_before_wall_step(&daemon);
            format_6::run_once(&self.release.binary, &daemon, "store before the skip");
            format_9::run(&self.release.binary, &daemon, "store before the skip");
            set_clock(AHEAD);
            format_5::store_after_wall_step(&daemon, &recorded["before_skip"]);
        }
        for round in ROUNDS {
            recorded[round] = release.store_round(&daemon, round);
            release.operate(&daemon, &["snapshot", "now"]);
        }
        self.end_single_node(&daemon, &mut recorded);
        release.run_client(&daemon, &["set", "shop", "PUT /files", "user=late", "--used", "42"]);
        recorded
    }

    fn end_single_node(&self, daemon: &Daemon, recorded: &mut Value) {
        let Self { release, out, .. } = self;
        format_9::store(&release.binary, daemon, recorded);
        format_8::store(&release.binary, daemon);
        format_7::store(&release.binary, daemon, recorded);
        out.write("policy.toml", &(policy(LAST_FORMAT) + &format_7::filler_apis()));
        daemon.signal("HUP");
        until("the APIs are there", || daemon.client_command(&["peek", "z0", "/"]).code == 0);
        out.write("policy.toml", &last_policy(LAST_FORMAT));
        daemon.signal("HUP");
        until("the API is gone", || {
            daemon.client_command(&["peek", "retired", "/", "user=u"]).code == 2
        });
        self.charge_last(daemon, recorded);
        recorded["lost_shares"] = json!(0);
        match self.is_fixture {
            true => {
                history::back_up_under_load(&release.binary, daemon, &out.0.join("single.backup"))
            }
            false => self.back_up(daemon, "single.backup"),
        }
        let steps = Steps { format: 4, client: &release.binary, daemon, round: "" };
        steps.run("store late", &json!({}));
        format_5::store_late(&release.binary, daemon);
        self.apply_policy(daemon);
        format_6::run_once(&self.release.binary, daemon, "store late");
        format_7::run(&release.binary, daemon, "store late");
        format_7::give_up_balances(daemon);
        format_9::run(&release.binary, daemon, "store late");
        recorded["late_policy_history"] = format_8::read_history(daemon);
        // Each round reaches a threshold, and one balance is low.
        until("the notices are saved", || {
            let notices = fs::read_to_string(out.0.join("single/notices.jsonl"));
            notices.is_ok_and(|notices| notices.lines().count() == ROUNDS.len() + 1)
        });
        fs::remove_file(out.0.join("secret")).unwrap();
    }

    /// An applied policy lasts while the node's files stay as they are. So they first become those
    /// with which the directory is opened.
    fn apply_policy(&self, daemon: &Daemon) {
        let own = policy(LAST_FORMAT);
        self.out.write("policy.toml", &own);
        daemon.signal("HUP");
        until("the API is back", || {
            daemon.client_command(&["peek", "retired", "/", "user=u"]).code == 0
        });
        apply(daemon, &(own + format_5::APPLIED_API));
    }

    /// After a write-off, these charges leave a bucket that has paid it, and closed counters. Also
    /// records the policy history and the scheduled deletions that the backup will have.
    fn charge_last(&self, daemon: &Daemon, recorded: &mut Value) {
        recorded["policy_history"] = format_8::read_history(daemon);
        recorded["deletions"] = format_9::read_deletions(daemon);
        self.release.run_client(
            daemon,
            &["check", "more", "/busy", "user=busy", "--cost", &BUSY.to_string()],
        );
        recorded["busy"] = json!(BUSY);
        // The limit has no capacity for this key.
        daemon.client_command(&["check", "more", "/few", "user=third"]);
        format_4::charge_fast_limits(daemon, "last", SHARE + 1);
        format_4::charge_fast_limits(daemon, "near", 252 * SHARE);
        format_6::run_once(&self.release.binary, daemon, "store last");
    }

    fn fleet(&self) -> (std::net::UdpSocket, Fleet) {
        let (lock, mut fleet) = fleet_of("recording", &format_9::first_policy());
        fleet.binaries.fill(self.release.binary.clone());
        if self.is_fixture {
            assert!(fleet.fake_clocks());
            (0..fleet.node_addresses.len())
                .for_each(|node| _ = fleet.set_clock(node, AHEAD_BEFORE_WALL_STEP));
        }
        (lock, fleet)
    }

    fn cluster(&self) -> Value {
        let Self { release, out, .. } = self;
        let (_lock, mut fleet) = self.fleet();
        fleet.flags.push("--keep-log".to_owned());
        // A holder that stalls would be written off.
        fleet.flags.extend(["--election-timeout", "500ms"].map(str::to_owned));
        fleet.flags.push("--self-replace".to_owned());
        let mut recorded = json!({});
        if self.is_fixture {
            self.init_with_downtime(&mut fleet, &mut recorded);
            recorded["had_partition"] = json!(true);
        } else {
            fleet.init(3);
        }
        history::await_holders(&fleet);
        for (node, round) in ROUNDS.into_iter().enumerate() {
            recorded[round] = release.store_round(fleet.node(node), round);
            if node == 1 {
                self.end_cluster(&mut fleet, &mut recorded);
            }
            release.operate(fleet.node(node), &["cluster", "snapshot"]);
            let snapshot = Path::new(&fleet.data_directory(node)).join("000000000001.snap");
            fleet.wait_for("the snapshot is written", |_| snapshot.exists().then_some(()));
        }
        self.back_up(fleet.node(1), "cluster.backup");
        (0..3).for_each(|node| fleet.await_caught_up(node, 1));
        recorded["members"] = members(&fleet);
        format_6::stop_with_deferred_writes(&mut fleet, |node| {
            format_7::run(&release.binary, node, "store deferred");
        });
        for node in 0..3 {
            keep(fleet.data_directory(node).as_ref(), &out.0.join(format!("node-{}", node + 1)));
        }
        let inspect = ["log", "inspect", "--json", "--data", &fleet.data_directory(2)];
        let report =
            run(&mut command_for(&release.binary, inspect)).assert_success().json().remove(0);
        recorded["replayed"] = json!({ "to": report["replayed_to"], "hash": report["state_hash"] });
        recorded
    }

    /// Creates the cluster, and keeps it down for three days. Records the times of the charges before that.
    fn init_with_downtime(&self, fleet: &mut Fleet, recorded: &mut Value) {
        let whole = format_9::first_policy();
        // The downtime would write off all holders.
        fleet.directory.write("policy.toml", &whole.replace("answer = \"memory\"", ""));
        // The ids of this first incarnation expire soon.
        let variables = fleet.environment.clone();
        for of_node in &mut fleet.environment {
            of_node.push(("TOLLKEEPER_REQUEST_ID_TTL".to_owned(), "1s".to_owned()));
        }
        fleet.init(3);
        fleet.environment = variables;
        let before = format_5::store_before_wall_step(fleet.node(0));
        format_6::run_once(&self.release.binary, fleet.node(0), "store before the skip");
        format_9::run(&self.release.binary, fleet.node(0), "store before the skip");
        format_7::stop_in_doubt(&self.release.binary, fleet);
        (0..fleet.node_addresses.len()).for_each(|node| _ = fleet.set_clock(node, AHEAD));
        fleet.restart(&[0, 1, 2]);
        fleet.await_ready();
        format_5::store_after_wall_step(fleet.node(0), &before);
        recorded["before_skip"] = before;
        recorded["failures"] = format_8::live_through(fleet, AHEAD);
        apply(fleet.node(0), &whole);
    }

    fn end_cluster(&self, fleet: &mut Fleet, recorded: &mut Value) {
        format_9::store(&self.release.binary, fleet.node(1), recorded);
        format_8::store(&self.release.binary, fleet.node(1));
        format_7::store(&self.release.binary, fleet.node(1), recorded);
        format_7::give_up_balances(fleet.node(1));
        apply(fleet.node(1), &(policy(LAST_FORMAT) + &format_7::filler_apis()));
        apply(fleet.node(1), &last_policy(LAST_FORMAT));
        let mut write_offs = 0;
        if self.is_fixture {
            history::live_through(fleet, AHEAD);
            write_offs = history::live_through_outage(fleet);
            recorded["had_outage"] = json!(true);
        }
        history::await_holders(fleet);
        // The three holders are written off at the next start.
        recorded["lost_shares"] = json!(write_offs + 3);
        self.charge_last(fleet.node(1), recorded);
    }

    fn back_up(&self, daemon: &Daemon, name: &str) {
        self.release.operate(daemon, &["backup", self.out.0.join(name).to_str().unwrap()]);
    }
}
