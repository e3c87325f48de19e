//! Has a release store the scenario. `TOLLKEEPER_TEST_OLD` is the path of its binary. To make the
//! fixtures of a release, which needs libfaketime:
//!
//! ```sh
//! TOLLKEEPER_TEST_OLD=BINARY TOLLKEEPER_TEST_RECORD=tests/fixtures/releases/COMMIT \
//!     cargo test --test it releases::record
//! ```
//!
//! Fixtures are recorded with a clock that is decades ahead. No time passes for a server whose clock
//! is behind its data, so their windows and leases do not end as the fixtures get older.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::fleet::FAKETIME;
use crate::http;
use crate::support::{Daemon, Directory, Starting, command_of, skipped};

use super::scenario::{POLICY, ROUNDS, Release};
use super::{RESP, Stored, files, fleet_of};

type Environment = Vec<(String, String)>;

#[test]
fn what_an_older_binary_stores_today_opens_whole() {
    let Ok(binary) = std::env::var("TOLLKEEPER_TEST_OLD") else {
        return skipped("TOLLKEEPER_TEST_OLD does not name the binary of a release");
    };
    let fixture = std::env::var("TOLLKEEPER_TEST_RECORD").ok();
    let ahead =
        [("LD_PRELOAD", FAKETIME), ("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("FAKETIME", "+20000d")];
    let ahead = ahead.iter().filter(|_| fixture.is_some());
    let clock: Environment = ahead.map(|&(name, is)| (name.into(), is.into())).collect();
    crate::machine::avoid_midnight();
    let (release, out) = (Release::of(&binary), Directory::new("recorded"));
    let single = single_node(&release, &clock, &out);
    let given = json!({ "single": single, "cluster": cluster(&release, &clock, &out) });
    if release.is_first {
        strict_cluster(&release, &clock, &out);
    }
    out.write("given.json", &format!("{given:#}\n"));
    fs::remove_file(out.0.join("policy.toml")).unwrap();
    if let Some(fixture) = fixture {
        keep(&out.0, Path::new(&fixture));
    }
    let stored = Stored::copy(&out.0, "reopened");
    stored.assert_single_node();
    stored.assert_cluster();
}

fn keep(from: &Path, to: &Path) {
    for (name, bytes) in files(from) {
        fs::create_dir_all(to.join(&name).parent().unwrap()).unwrap();
        fs::write(to.join(name), bytes).unwrap();
    }
}

fn single_node(release: &Release, clock: &Environment, out: &Directory) -> Value {
    out.write("policy.toml", POLICY);
    let mut serve = command_of(&release.binary, ["serve", "--listen", "127.0.0.1:0"]);
    // The paths are relative, because the data has that of the policy.
    serve.args(["--data", "single", "--policy", "policy.toml"]).current_dir(&out.0);
    let daemon = Starting::of(serve.args(RESP).envs(clock.clone())).ready();
    let mut given = json!({});
    for round in ROUNDS {
        given[round] = release.store_round(&daemon, round);
        release.operate(&daemon, &["snapshot", "now"]);
    }
    back_up(release, &daemon, &out.0.join("single.backup"));
    release.ask(&daemon, &["set", "shop", "PUT /files", "user=late", "--used", "42"]);
    given
}

fn cluster(release: &Release, clock: &Environment, out: &Directory) -> Value {
    let (mut fleet, _lock) = fleet_of("recording");
    fleet.binaries.fill(release.binary.clone());
    fleet.environment.fill(clock.clone());
    fleet.flags.push("--keep-log".to_owned());
    fleet.init(3);
    let mut given = json!({});
    for (node, round) in ROUNDS.into_iter().enumerate() {
        // The log of the first release also has the policies that it refused.
        let wrong = json!({ "origin": "wrong.toml", "files": [{ "name": "wrong.toml", "text": "schema = 0" }] });
        assert_ne!(
            http::post(fleet.seats[node].admin, "/v1/policy", &wrong.to_string()).status,
            200
        );
        given[round] = release.store_round(fleet.node(node), round);
        release.operate(fleet.node(node), &["cluster", "snapshot"]);
        let snapshot = Path::new(&fleet.data(node)).join("000000000001.snap");
        fleet.until("the snapshot is written", |_| snapshot.exists().then_some(()));
    }
    back_up(release, fleet.node(1), &out.0.join("cluster.backup"));
    (0..3).for_each(|node| fleet.await_caught_up(node, 1));
    (0..3).for_each(|node| fleet.kill(node));
    (0..3).for_each(|node| {
        keep(fleet.data(node).as_ref(), &out.0.join(format!("node-{}", node + 1)))
    });
    given
}

/// A cluster of one node, under a policy that later releases refuse.
fn strict_cluster(release: &Release, clock: &Environment, out: &Directory) {
    let (mut fleet, _lock) = fleet_of("recording");
    fleet.directory.write("policy.toml", &POLICY.replace("GET /plan", "GET /plan/{id}"));
    fleet.binaries.fill(release.binary.clone());
    fleet.environment.fill(clock.clone());
    fleet.init(1);
    release.ask(fleet.node(0), &["check", "shop", "PUT /files", "user=u"]);
    fleet.kill(0);
    keep(fleet.data(0).as_ref(), &out.0.join("strict"));
}

fn back_up(release: &Release, daemon: &Daemon, to: &Path) {
    if !release.is_first {
        release.operate(daemon, &["backup", to.to_str().unwrap()]);
    }
}
