//! Runs the scenario on the binary of a release, to record fixtures and to test downgrades.
//!
//! Recording requires libfaketime. Add the release to [`super::RELEASES`], pass its binary in the
//! variable for its data format, and run:
//!
//! ```sh
//! TOLLKEEPER_TEST_FORMAT_8=BINARY TOLLKEEPER_TEST_RECORD=COMMIT \
//!     cargo test --test it compatibility::releases::record::what_a_release -- --ignored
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
    FIXTURES, RESP, Stored, add_webhook, binary_of_format, files, fleet_of, format_of, history,
    members,
};
use super::{format_5, format_6, format_7, format_8};

/// By how many seconds the clock is ahead while fixtures are recorded.
const AHEAD: i64 = 20_000 * 86_400;

/// The clock offset before the wall time step, which is recorded for data format 5 and later.
const AHEAD_BEFORE_WALL_STEP: i64 = AHEAD - 3 * 86_400;

/// How long a standalone node is down before the wall time step, for data format 7 and later. This
/// exceeds the time in which an expired reservation can still be settled. A cluster's downtime does
/// not count towards that time.
const DOWNTIME_SECS: i64 = 3600;

/// The units that the counter `busy` has before its load begins.
const BUSY: u64 = 1_000_000;

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn what_a_release_stores_today_loads_completely() {
    let fixture = std::env::var("TOLLKEEPER_TEST_RECORD").ok();
    for format in fixture.as_deref().map_or((3..=8).collect(), |release| vec![format_of(release)]) {
        let Some(binary) = binary_of_format(format) else { continue };
        let recording = Recording::new(Release { binary, format }, "recorded");
        let recording = Recording { is_fixture: fixture.is_some(), ..recording };
        recording
            .finish(&json!({ "single": recording.single_node(), "cluster": recording.cluster() }));
        if let Some(release) = &fixture {
            keep(&recording.out.0, &Path::new(FIXTURES).join(release));
        }
        let stored = Stored::copy(&recording.out.0, format, "reopened");
        stored.assert_ends(&stored.assert_single_node(), "single");
        stored.assert_cluster();
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_standalone_node_downgrades_to_format_4_with_every_kind_of_state() {
    downgrade_to(4);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_standalone_node_downgrades_to_format_5_with_every_kind_of_state() {
    downgrade_to(5);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_standalone_node_downgrades_to_format_6_with_all_but_grants_and_holds() {
    downgrade_to(6);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_standalone_node_downgrades_to_format_7_with_every_kind_of_state() {
    downgrade_to(7);
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn a_standalone_node_downgrades_to_format_8_with_every_kind_of_state() {
    downgrade_to(8);
}

/// This build stores all that it can in a release's format. The release opens the directory, and restores
/// the backup.
fn downgrade_to(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    let release = Release { binary: binary().to_owned(), format };
    let recording = Recording::new(release, &format!("going-back-{format}"));
    recording.finish(&json!({ "single": recording.single_node() }));
    let stored = Stored::copy(&recording.out.0, format, &format!("gone-back-{format}"));
    let stored = Stored { server: old, has_credits: recording.release.stores_credits(), ..stored };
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
    fn new(release: Release, name: &str) -> Self {
        avoid_midnight();
        Self { release, is_fixture: false, out: Directory::new(name) }
    }

    fn finish(&self, recorded: &Value) {
        if self.release.format == 2 {
            self.strict_cluster();
        }
        self.out.write("given.json", &format!("{recorded:#}\n"));
        fs::remove_file(self.out.0.join("policy.toml")).unwrap();
    }

    fn has_wall_step(&self) -> bool {
        self.is_fixture && self.release.format > 4
    }

    /// By how many seconds the clock is ahead at the start.
    fn first_ahead(&self) -> i64 {
        if self.has_wall_step() { AHEAD_BEFORE_WALL_STEP } else { AHEAD }
    }

    fn single_node(&self) -> Value {
        let Self { release, out, .. } = self;
        out.write("policy.toml", &policy(release.format));
        let mut serve = command_for(&release.binary, ["serve", "--listen", "127.0.0.1:0"]);
        // The paths are relative, because the data has that of the policy.
        serve.args(["--data", "single", "--policy", "policy.toml"]).args(RESP).current_dir(&out.0);
        let clocks = Directory::new(&format!("{}-clock", out.0.file_name().unwrap().display()));
        let set_clock = |ahead: i64| {
            fs::rename(clocks.write("next", &format!("{ahead:+}")), clocks.0.join("clock"))
                .unwrap();
        };
        if self.is_fixture {
            set_clock(self.first_ahead());
            serve.envs([("LD_PRELOAD", FAKETIME), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")]);
            serve.env("FAKETIME_CACHE_DURATION", "1");
            serve.env("FAKETIME_TIMESTAMP_FILE", clocks.0.join("clock"));
        }
        // This receiver never answers.
        let _receiver = (release.format > 3).then(|| add_webhook(&mut serve, out));
        let mut recorded = json!({});
        let has_restart = self.is_fixture && release.format > 6;
        if has_restart {
            set_clock(self.first_ahead() - DOWNTIME_SECS);
            let daemon = StartingDaemon::spawn(&mut serve).wait_ready();
            format_7::run(&release.binary, &daemon, "store before the restart");
            daemon.terminate();
            assert!(daemon.wait().0.success());
            set_clock(self.first_ahead());
        }
        let daemon = StartingDaemon::spawn(&mut serve).wait_ready();
        if has_restart {
            format_7::await_estimates(&daemon);
            recorded["had_restart"] = json!(true);
        }
        if self.has_wall_step() {
            recorded["before_skip"] = format_5::store_before_wall_step(&daemon);
            self.store_of_format_6(&daemon, "store before the skip");
            set_clock(AHEAD);
            format_5::store_after_wall_step(&daemon, &recorded["before_skip"]);
        }
        for round in ROUNDS {
            recorded[round] = release.store_round(&daemon, round);
            release.operate(&daemon, &["snapshot", "now"]);
        }
        if release.format > 3 {
            self.end_single_node(&daemon, &mut recorded);
        } else {
            self.back_up(&daemon, "single.backup");
        }
        release.run_client(&daemon, &["set", "shop", "PUT /files", "user=late", "--used", "42"]);
        recorded
    }

    fn end_single_node(&self, daemon: &Daemon, recorded: &mut Value) {
        let Self { release, out, .. } = self;
        if release.format > 7 {
            format_8::store(&release.binary, daemon);
        }
        if release.format > 6 {
            format_7::store(&release.binary, daemon, recorded);
            out.write("policy.toml", &(policy(release.format) + &format_7::filler_apis()));
            daemon.signal("HUP");
            until("the APIs are there", || daemon.client_command(&["peek", "z0", "/"]).code == 0);
        }
        // This build would store the time without a kept limit as a gap, in format 6.
        if release.format != 5 || release.binary != binary() {
            out.write("policy.toml", &last_policy(release.format));
            daemon.signal("HUP");
            until("the API is gone", || {
                daemon.client_command(&["peek", "retired", "/", "user=u"]).code == 2
            });
        }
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
        if release.format > 4 {
            format_5::store_late(&release.binary, daemon);
            self.apply_policy(daemon);
        }
        if release.stores_credits() {
            self.store_of_format_6(daemon, "store late credits");
        }
        if release.format > 6 {
            format_7::run(&release.binary, daemon, "store late");
            format_7::give_up_balances(daemon);
        }
        if release.format > 7 {
            recorded["late_policy_history"] = format_8::read_history(daemon);
        }
        let low_balances = usize::from(release.stores_credits());
        until("the notices are saved", || {
            let notices = fs::read_to_string(out.0.join("single/notices.jsonl"));
            notices.is_ok_and(|notices| notices.lines().count() == ROUNDS.len() + low_balances)
        });
        fs::remove_file(out.0.join("secret")).unwrap();
    }

    /// An applied policy lasts while the node's files stay as they are. So they first become those
    /// with which the directory is opened.
    fn apply_policy(&self, daemon: &Daemon) {
        let own = policy(self.release.format);
        self.out.write("policy.toml", &own);
        daemon.signal("HUP");
        until("the API is back", || {
            daemon.client_command(&["peek", "retired", "/", "user=u"]).code == 0
        });
        apply(daemon, &(own + format_5::APPLIED_API));
    }

    /// After a write-off, these charges leave a bucket that has paid it, and closed counters. Also
    /// records the policy history that the backup will have.
    fn charge_last(&self, daemon: &Daemon, recorded: &mut Value) {
        if self.release.format > 7 {
            recorded["policy_history"] = format_8::read_history(daemon);
        }
        self.release.run_client(
            daemon,
            &["check", "more", "/busy", "user=busy", "--cost", &BUSY.to_string()],
        );
        recorded["busy"] = json!(BUSY);
        // The limit has no capacity for this key.
        daemon.client_command(&["check", "more", "/few", "user=third"]);
        format_4::charge_fast_limits(daemon, "last", SHARE + 1);
        format_4::charge_fast_limits(daemon, "near", 252 * SHARE);
        if self.release.stores_credits() {
            self.store_of_format_6(daemon, "store last credits");
        }
    }

    /// Runs the steps below a heading of `format_6.txt`, if the release knows them.
    fn store_of_format_6(&self, daemon: &Daemon, heading: &str) {
        if self.release.format > 5 {
            format_6::run_once(&self.release.binary, daemon, heading);
        }
    }

    fn fleet(&self) -> (std::net::UdpSocket, Fleet) {
        let (lock, mut fleet) = fleet_of("recording", self.release.format);
        fleet.binaries.fill(self.release.binary.clone());
        if self.is_fixture {
            assert!(fleet.fake_clocks());
            (0..fleet.node_addresses.len())
                .for_each(|node| _ = fleet.set_clock(node, self.first_ahead()));
        }
        (lock, fleet)
    }

    fn cluster(&self) -> Value {
        let Self { release, out, .. } = self;
        let (_lock, mut fleet) = self.fleet();
        fleet.flags.push("--keep-log".to_owned());
        if release.format > 3 {
            // A holder that stalls would be written off.
            fleet.flags.extend(["--election-timeout", "500ms"].map(str::to_owned));
        }
        if release.format > 4 {
            fleet.flags.push("--self-replace".to_owned());
        }
        let mut recorded = json!({});
        if self.has_wall_step() {
            self.init_with_downtime(&mut fleet, &mut recorded);
            recorded["had_partition"] = json!(release.format > 6);
        } else {
            fleet.init(3);
        }
        if release.format > 3 {
            history::await_holders(&fleet);
        }
        for (node, round) in ROUNDS.into_iter().enumerate() {
            // The log of the first release also has the policies that it refused.
            let wrong = json!({ "origin": "wrong.toml", "files": [{ "name": "wrong.toml", "text": "schema = 0" }] });
            let refused =
                http::post(fleet.node_addresses[node].admin, "/v1/policy", &wrong.to_string());
            assert_ne!(refused.status, 200);
            recorded[round] = release.store_round(fleet.node(node), round);
            if release.format > 3 && node == 1 {
                self.end_cluster(&mut fleet, &mut recorded);
            }
            release.operate(fleet.node(node), &["cluster", "snapshot"]);
            let snapshot = Path::new(&fleet.data_directory(node)).join("000000000001.snap");
            fleet.wait_for("the snapshot is written", |_| snapshot.exists().then_some(()));
        }
        self.back_up(fleet.node(1), "cluster.backup");
        (0..3).for_each(|node| fleet.await_caught_up(node, 1));
        recorded["members"] = members(&fleet);
        match release.format {
            ..=5 => (0..3).for_each(|node| fleet.kill(node)),
            6 => format_6::stop_with_deferred_writes(&mut fleet, |_| {}),
            _ => format_6::stop_with_deferred_writes(&mut fleet, |node| {
                format_7::run(&release.binary, node, "store deferred");
            }),
        }
        for node in 0..3 {
            keep(fleet.data_directory(node).as_ref(), &out.0.join(format!("node-{}", node + 1)));
        }
        if release.format > 3 {
            let inspect = ["log", "inspect", "--json", "--data", &fleet.data_directory(2)];
            let report =
                run(&mut command_for(&release.binary, inspect)).assert_success().json().remove(0);
            recorded["replayed"] =
                json!({ "to": report["replayed_to"], "hash": report["state_hash"] });
        }
        recorded
    }

    /// Creates the cluster, and keeps it down for three days. Records the times of the charges before that.
    fn init_with_downtime(&self, fleet: &mut Fleet, recorded: &mut Value) {
        let whole = policy(self.release.format);
        // The downtime would write off all holders.
        fleet.directory.write("policy.toml", &whole.replace("answer = \"memory\"", ""));
        // The ids of this first incarnation expire soon. Releases before format 6 ignore the
        // variable.
        let variables = fleet.environment.clone();
        for of_node in &mut fleet.environment {
            of_node.push(("TOLLKEEPER_REQUEST_ID_TTL".to_owned(), "1s".to_owned()));
        }
        fleet.init(3);
        fleet.environment = variables;
        let before = format_5::store_before_wall_step(fleet.node(0));
        self.store_of_format_6(fleet.node(0), "store before the skip");
        match self.release.format {
            ..=6 => fleet.stop_all(),
            _ => format_7::stop_in_doubt(&self.release.binary, fleet),
        }
        (0..fleet.node_addresses.len()).for_each(|node| _ = fleet.set_clock(node, AHEAD));
        fleet.restart(&[0, 1, 2]);
        fleet.await_ready();
        format_5::store_after_wall_step(fleet.node(0), &before);
        recorded["before_skip"] = before;
        if self.release.format > 7 {
            recorded["failures"] = format_8::live_through(fleet, AHEAD);
        }
        apply(fleet.node(0), &whole);
    }

    fn end_cluster(&self, fleet: &mut Fleet, recorded: &mut Value) {
        let format = self.release.format;
        if format > 7 {
            format_8::store(&self.release.binary, fleet.node(1));
        }
        if format > 6 {
            format_7::store(&self.release.binary, fleet.node(1), recorded);
            format_7::give_up_balances(fleet.node(1));
            apply(fleet.node(1), &(policy(format) + &format_7::filler_apis()));
        }
        apply(fleet.node(1), &last_policy(format));
        let mut write_offs =
            if self.is_fixture { history::live_through(fleet, format, AHEAD) } else { 0 };
        if self.is_fixture && format > 4 {
            write_offs = history::live_through_outage(fleet);
            recorded["had_outage"] = json!(true);
        }
        history::await_holders(fleet);
        // The three holders are written off at the next start.
        recorded["lost_shares"] = json!(write_offs + 3);
        self.charge_last(fleet.node(1), recorded);
    }

    /// A cluster of one node, under a policy that later releases refuse.
    fn strict_cluster(&self) {
        let (_lock, mut fleet) = self.fleet();
        fleet.directory.write("policy.toml", &policy(2).replace("GET /plan", "GET /plan/{id}"));
        fleet.init(1);
        self.release.run_client(fleet.node(0), &["check", "shop", "PUT /files", "user=u"]);
        fleet.kill(0);
        keep(fleet.data_directory(0).as_ref(), &self.out.0.join("strict"));
    }

    fn back_up(&self, daemon: &Daemon, name: &str) {
        if self.release.format > 2 {
            self.release.operate(daemon, &["backup", self.out.0.join(name).to_str().unwrap()]);
        }
    }
}
