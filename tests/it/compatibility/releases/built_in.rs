//! Tests that built-in and applied policies survive upgrades and downgrades.
//!
//! The text of the built-in policy differs between releases. A node without `--policy` must not
//! mistake that difference for an edit of its files, and discard the policy that an operator
//! applied.

use std::fs;
use std::time::Instant;

use tollkeeper::policy::BUILT_IN;
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, StartingDaemon, binary, command_for, eventually, http,
};

use super::{RESP, Stored, last_release_binary, releases_since};

/// How the releases from 0.3.0 on begin the file `applied-policy` if they run without `--policy`.
const WITHOUT_FILES: [u8; 8] = 0x84f0_0053_f338_ebb9_u64.to_le_bytes();

const SHOP: &str = "schema = 1\napi.shop.limit.a = { per = ['user'], bucket = '1/day burst 10' }\n";
const ORDER: [&str; 5] = ["check", "shop", "/", "user=ann", "--json"];
const IMAGE: [&str; 5] = ["check", "media", "images_post", "team=t1", "--json"];

/// Starts a single node without `--policy`.
fn serve(executable: &str, directory: &Directory) -> Daemon {
    let mut serve = command_for(executable, ["serve", "--listen", "127.0.0.1:0"]);
    StartingDaemon::spawn(serve.args(RESP).arg("--data").arg(directory.0.join("single")))
        .wait_ready()
}

fn stop(daemon: Daemon) {
    daemon.terminate();
    assert!(daemon.wait().0.success());
}

fn left_after(daemon: &Daemon, check: &[&str]) -> u64 {
    daemon.client_command(check).assert_success().json()[0]["limits"][0]["remaining"]
        .as_u64()
        .unwrap()
}

fn source(daemon: &Daemon) -> String {
    daemon.admin_command(&["policy", "show", "--source"]).assert_success().stdout
}

fn version(daemon: &Daemon) -> String {
    http::get(daemon.admin, "/v1/status").json()["policy"]["version"].as_str().unwrap().to_owned()
}

/// Single nodes of earlier releases had no `policy apply`.
#[test]
fn the_applied_policy_in_the_data_of_a_release_stays_until_the_node_gets_files() {
    for release in releases_since(5) {
        let stored = Stored::for_release(release, "built-in");
        let file = stored.path("single/applied-policy");
        // The fixtures were recorded with `--policy`.
        let mut applied = fs::read(&file).unwrap();
        applied[..8].copy_from_slice(&WITHOUT_FILES);
        fs::write(&file, &applied).unwrap();

        let daemon = serve(binary(), &stored.directory);
        stored.assert_values(&daemon, "single");
        assert_eq!(fs::read(&file).unwrap(), applied);
        stop(daemon);

        assert_eq!(source(&stored.serve("single")), super::policy(stored.format));
        assert!(!fs::exists(&file).unwrap());
    }
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn an_applied_policy_survives_an_upgrade_and_a_downgrade() {
    let Some(old) = last_release_binary() else { return };
    let directory = Directory::new("built-in-applied");
    let mut applied = None;

    for (executable, left) in [(old.as_str(), 9), (binary(), 8), (old.as_str(), 7)] {
        let daemon = serve(executable, &directory);
        if let Some(applied) = &applied {
            assert_eq!(&source(&daemon), applied, "{executable}");
        }

        let text = applied.insert(format!("{SHOP}# {left}\n"));
        daemon
            .admin_command(&["policy", "apply", &directory.write("shop.toml", text)])
            .assert_success();
        assert_eq!(left_after(&daemon, &ORDER), left, "{executable}");
        stop(daemon);

        let file = fs::read(directory.0.join("single/applied-policy")).unwrap();
        assert!(file.starts_with(&WITHOUT_FILES), "{executable}");
    }
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn counters_of_the_built_in_policy_survive_an_upgrade_and_a_downgrade() {
    let Some(old) = last_release_binary() else { return };
    let directory = Directory::new("built-in-counters");
    let began = Instant::now();

    for (executable, left) in [(old.as_str(), 80), (binary(), 40), (old.as_str(), 0)] {
        let daemon = serve(executable, &directory);
        let found = left_after(&daemon, &[&IMAGE[..], &["--cost", "40"]].concat());
        let refilled = began.elapsed().as_secs() + 1;
        assert!(found <= left + refilled, "{executable} has {found} left");
        if executable == binary() {
            assert_eq!(source(&daemon), BUILT_IN.text);
        }
        stop(daemon);
    }
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_cluster_keeps_the_policy_of_its_log_whatever_is_built_into_its_nodes() {
    let Some(old) = last_release_binary() else { return };
    let mut fleet = Fleet::plan("built-in-cluster", SHOP, 3);
    let shop = std::mem::take(&mut fleet.policy);
    fleet.binaries.fill(old.clone());
    fleet.init(3);
    let of_old_example = version(fleet.node(0));
    assert_kept(&mut fleet, binary(), &of_old_example);

    // A new node that is the first leader gives its example to old ones.
    for file in [fleet.directory.write("example.toml", BUILT_IN.text), shop] {
        fleet.leader_command(&["policy", "apply", &file]).assert_success();
        let text = fs::read_to_string(&file).unwrap();
        let applied = format!("{:016x}", tollkeeper::policy::Policy::version_of([&*text]));
        assert_kept(&mut fleet, &old, &applied);
        assert_kept(&mut fleet, binary(), &applied);
    }
}

/// Restarts the first node with the given binary. All nodes must then have this version of the
/// policy.
fn assert_kept(fleet: &mut Fleet, executable: &str, expected: &str) {
    fleet.stop(0);
    fleet.binaries[0] = executable.to_owned();
    fleet.restart(&[0]);
    fleet.await_ready();

    eventually(|| {
        let versions = [0, 1, 2].map(|node| version(fleet.node(node)));
        if versions == [expected; 3] { Ok(()) } else { Err(versions) }
    });
}
