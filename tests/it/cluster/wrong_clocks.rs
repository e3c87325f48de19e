//! Tests clusters and standalone nodes whose system clocks are wrong. Requires libfaketime.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::json;
use tollkeeper_testkit::{Daemon, Fleet, StartingDaemon, command, http};

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;

const POLICY: &str = r#"
schema = 1
[api.shop.limit]
day   = { on = "/day", per = ["user"], calendar = "1/day", when_unavailable = "deny" }
short = { on = "/short", per = ["user"], fixed = "1/s", when_unavailable = "deny" }
[api.shop.headers]
preset = "x-ratelimit"
"#;

fn system_seconds() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64
}

/// A cluster in a world where it is noon, so that no test meets midnight.
struct World {
    fleet: Fleet,
    /// How far the right time is ahead of this machine's clock.
    shift: i64,
}

impl World {
    /// Begins a cluster whose clocks are this many seconds ahead of the right time.
    fn begin(name: &str, errors: [i64; 3]) -> Option<Self> {
        let mut fleet = Fleet::plan(name, POLICY, 3);
        fleet.fake_clocks().then_some(())?;
        let mut world = Self { fleet, shift: 12 * HOUR - system_seconds() % DAY };
        world.set_clocks(errors);
        world.fleet.init(3);
        Some(world)
    }

    fn set_clocks(&self, errors: [i64; 3]) {
        (0..3).for_each(|node| _ = self.fleet.set_clock(node, self.shift + errors[node]));
    }

    /// Waits until all nodes find the cluster this many seconds ahead of most clocks.
    fn await_clock_offset(&self, seconds: i64, within: f64) {
        for node in self.fleet.running() {
            self.fleet.wait_for("the nodes see the clocks", |fleet| {
                let clock_offset = fleet.status(node)?["clock_lead_seconds"].as_f64()?;
                ((clock_offset - seconds as f64).abs() < within).then_some(())
            });
        }
    }

    fn restart(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.fleet.kill(*node));
        self.fleet.restart(nodes);
        self.fleet.await_ready();
    }

    /// Returns whether a request is allowed, and the seconds from the right time to the reset that the
    /// client is told.
    fn check(&self, node: usize, path: &str) -> (bool, i64) {
        let body =
            json!({ "api": "shop", "method": "POST", "path": path, "attributes": { "user": "u" } });
        let answer = self.fleet.wait_for("a decision", |fleet| {
            let answer =
                http::post(fleet.node_addresses[node].admin, "/v1/check", &body.to_string());
            assert_eq!(answer.status, 200, "{}", answer.body);
            Some(answer.json()).filter(|answer| answer["error"].is_null())
        });
        let reset = answer["headers"]["X-RateLimit-Reset"].as_str();
        let reset: i64 = reset.unwrap_or_else(|| panic!("{answer}")).parse().unwrap();
        (answer["decision"] == "allow", reset - system_seconds() - self.shift)
    }

    /// At all nodes, short windows run by the right time, and the day's quota is used up for about
    /// this many hours.
    fn assert_used_up_for(&self, hours: i64) {
        for node in 0..3 {
            self.fleet.wait_for("a short window opens, at the right time", |_| {
                let (is_allowed, reset) = self.check(node, "/short");
                (is_allowed && reset.abs() <= 3).then_some(())
            });
            let (is_allowed, reset) = self.check(node, "/day");
            assert_eq!((is_allowed, (reset + HOUR / 2) / HOUR), (false, hours), "node {node}");
        }
    }
}

/// Regression: a node in 1970 held the whole cluster back, and each election made its time late.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn one_clock_in_2040_and_one_in_1970_change_nothing() {
    let errors = [2_210_000_000 - system_seconds(), 9 * DAY - system_seconds(), 0];
    let Some(mut world) = World::begin("clocks-minority", errors) else { return };
    assert!(world.check(0, "/day").0);
    for _ in 0..3 {
        world.restart(&[world.fleet.leader()]);
        world.assert_used_up_for(12);
    }
    world.await_clock_offset(0, 0.3);
    world.restart(&[0, 1, 2]);
    world.assert_used_up_for(12);
}

/// Regression: a new leader jumped to the time of the clocks, and so did a cluster that restarted.
/// Both granted the day's quota again, and the calendar stayed a day ahead.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn clocks_that_are_all_wrong_for_a_moment_grant_no_quota_twice() {
    let Some(mut world) = World::begin("clocks-all", [0; 3]) else { return };
    assert!(world.check(0, "/day").0);
    world.await_clock_offset(0, 1.0);
    world.set_clocks([25 * HOUR; 3]);
    world.await_clock_offset(-25 * HOUR, 5.0);
    world.assert_used_up_for(12);
    world.restart(&[world.fleet.leader()]);
    world.assert_used_up_for(12);
    world.restart(&[0, 1, 2]);
    assert!(!world.check(0, "/day").0);
    world.set_clocks([-25 * HOUR; 3]);
    world.await_clock_offset(25 * HOUR, 60.0);
    assert!(!world.check(0, "/day").0);
    world.set_clocks([0; 3]);
    world.await_clock_offset(0, 1.0);
    world.assert_used_up_for(12);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_calendar_that_is_ahead_is_paused_until_it_is_repaired() {
    let Some(mut world) = World::begin("clocks-repair", [25 * HOUR; 3]) else { return };
    assert!(world.check(0, "/day").0);
    world.set_clocks([0; 3]);
    world.assert_used_up_for(36);
    assert!(world.fleet.await_alarm(1, "clock").contains("calendar windows are paused"));
    // One node gets the window offset from a snapshot, and the others from their logs.
    world.fleet.admin_command(1, &["cluster", "snapshot"]).assert_success();
    world.restart(&[0, 1, 2]);
    world.assert_used_up_for(36);
    world.await_clock_offset(25 * HOUR, 60.0);
    world.fleet.leader_command(&["cluster", "clock", "--repair"]).assert_success();
    world.await_clock_offset(0, 1.0);
    world.assert_used_up_for(12);
    world.restart(&[0, 1, 2]);
    world.assert_used_up_for(12);
    world.await_clock_offset(0, 1.0);
    // The repair also moves a cluster forward. Then it is the next day.
    world.set_clocks([DAY; 3]);
    world.await_clock_offset(-DAY, 5.0);
    let leader = world.fleet.leader();
    world.fleet.admin_command(leader, &["cluster", "clock", "--repair"]).assert_success();
    assert!(world.check(leader, "/day").0);
}

/// Regression: a single node followed a step by a millisecond a second, so yesterday's quota stayed
/// used up. And a restart with an earlier clock granted windows again.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_standalone_node_follows_a_step_and_can_be_repaired_if_that_was_wrong() {
    let policy =
        format!("{POLICY}[api.slow.limit]\nall = {{ per = [\"user\"], bucket = \"1/day\" }}");
    let mut machine = Fleet::plan("clocks-alone", &policy, 1);
    if !machine.fake_clocks() {
        return;
    }
    let shift = 12 * HOUR - system_seconds() % DAY;
    let set_clock = |error: i64| _ = machine.set_clock(0, shift + error);
    let start = || {
        let mut serve = command(["serve", "--listen", "127.0.0.1:0", "--policy", &machine.policy]);
        StartingDaemon::spawn(
            serve.args(["--data", &machine.data_directory(0)]).envs(machine.environment[0].clone()),
        )
        .wait_ready()
    };
    let stop = |node: Daemon| {
        node.terminate();
        assert!(node.wait().0.success());
    };
    let allows = |node: &Daemon, api: &str, user: &str| {
        let body =
            json!({ "api": api, "method": "GET", "path": "/day", "attributes": { "user": user } });
        let answer = http::post(node.admin, "/v1/check", &body.to_string()).json();
        assert!(answer["error"].is_null(), "{answer}");
        answer["decision"] == "allow"
    };
    set_clock(0);
    let node = start();
    assert!(
        allows(&node, "shop", "a") && !allows(&node, "shop", "a") && allows(&node, "slow", "a")
    );
    set_clock(3650 * DAY);
    node.wait_for_log("the system clock jumped forward");
    assert!(allows(&node, "shop", "b") && !allows(&node, "shop", "b"));
    stop(node);

    // The clock comes back. However often the node starts, and on whatever day, the calendar stands.
    for error in [0, DAY] {
        set_clock(error);
        let node = start();
        node.wait_for_log("calendar windows are paused");
        assert!(node.admin_command(&["status"]).stdout.contains("cluster clock --repair"));
        assert!(!allows(&node, "shop", "b") && !allows(&node, "slow", "a"));
        assert_eq!(allows(&node, "shop", "c"), error == 0);
        stop(node);
    }

    let node = start();
    let repaired = node.admin_command(&["cluster", "clock", "--repair"]).assert_success();
    assert!(repaired.stdout.contains("follows the system's clock"), "{repaired:?}");
    assert!(!allows(&node, "shop", "b") && !allows(&node, "slow", "a"));
    drop(node);
    set_clock(2 * DAY);
    let node = start();
    assert!(allows(&node, "shop", "b") && !allows(&node, "shop", "b"));
}
