//! Tests the grace period of a shorter `keep`, and `policy apply --delete-now`.
//!
//! Regression: a typo in `keep` deleted final totals at once, although the preview said that usage
//! was kept, and a rollback did not bring the totals back.

use std::process::Command;

use serde_json::{Value, json};
use tollkeeper_testkit::{
    Daemon, Directory, FAKETIME, Fleet, StartingDaemon, avoid_midnight, command, http,
    report_skipped, run, until,
};

use crate::frontends::http_and_redis::serve_policy;

fn policy(keep_days: u32) -> String {
    format!(
        "schema = 1\n[api.shop]\nlog_attrs = ['account']\n\
         limit.plan = {{ per = ['account'], calendar = '1000/day', keep = '{keep_days}day' }}\n"
    )
}

fn write_policy(directory: &Directory, keep_days: u32) -> String {
    directory.write(&format!("{keep_days}.toml"), &policy(keep_days))
}

/// Applies a policy, and returns the output.
fn apply(daemon: &Daemon, directory: &Directory, keep_days: u32, flags: &[&str]) -> String {
    let file = write_policy(directory, keep_days);
    daemon.admin_command(&[&["policy", "apply", &file], flags].concat()).assert_success().stdout
}

fn check(daemon: &Daemon) {
    daemon.client_command(&["check", "shop", "GET /", "account=acme"]).assert_success();
}

fn count_totals(daemon: &Daemon) -> usize {
    let list = http::post(daemon.admin, "/v1/history/totals", r#"{"api":"shop"}"#).json();
    list["totals"].as_array().unwrap().len()
}

/// Returns the deletions that are scheduled under a policy with this `keep`.
fn deletions(daemon: &Daemon, keep_days: u32) -> Value {
    let query = json!({ "files": [{ "name": "p.toml", "text": policy(keep_days) }] });
    http::post(daemon.admin, "/v1/policy/deletions", &query.to_string()).json()["deletions"].take()
}

/// Advances the clock of a test server, and returns the new date.
fn advance(daemon: &Daemon, by: &str) -> String {
    let moved = http::post(daemon.admin, "/v1/test/advance", &json!({ "by": by }).to_string());
    moved.json()["now"].as_str().unwrap()[..10].to_owned()
}

/// Starts a test server with totals that are 30, 60, 90 and 120 days old.
fn serve_four_totals(directory: &Directory) -> Daemon {
    avoid_midnight();
    let daemon = serve_policy(&write_policy(directory, 400), &["--for-tests"]);
    for _ in 0..4 {
        check(&daemon);
        advance(&daemon, "30day");
    }
    daemon
}

#[test]
fn the_preview_says_how_many_totals_are_deleted_and_when() {
    let directory = Directory::new("keep-preview");
    let daemon = serve_four_totals(&directory);
    let typo = write_policy(&directory, 40);
    let diff = daemon.admin_command(&["policy", "diff", &typo]).assert_success().stdout;
    assert!(diff.contains("irreversible: in `shop.plan`, 3 usage totals"), "{diff}");
    assert!(!diff.contains("usage is kept"), "{diff}");

    apply(&daemon, &directory, 40, &["--strict"]);
    advance(&daemon, "6day");
    assert_eq!(count_totals(&daemon), 4);
    let unchanged = daemon.admin_command(&["policy", "diff", &typo]).assert_success();
    assert_eq!(unchanged.stdout, "");
    let rollback = daemon.admin_command(&["policy", "rollback"]).assert_success().stdout;
    assert!(!rollback.contains("deleted"), "{rollback}");
    advance(&daemon, "2day");
    assert_eq!(count_totals(&daemon), 4);

    let preview = apply(&daemon, &directory, 50, &[]);
    let deadline = advance(&daemon, "7day");
    assert!(preview.contains("3 usage totals"), "{preview}");
    assert!(preview.contains(&format!("will be deleted at {deadline}T")), "{preview}");
    assert_eq!(count_totals(&daemon), 1);
    daemon.admin_command(&["policy", "rollback"]).assert_success();
    assert_eq!(count_totals(&daemon), 1);
}

#[test]
fn delete_now_and_erasure_do_not_wait() {
    let directory = Directory::new("keep-delete-now");
    let daemon = serve_four_totals(&directory);
    let preview = apply(&daemon, &directory, 100, &["--delete-now"]);
    assert!(preview.contains("1 usage total ") && preview.contains("immediately"), "{preview}");
    assert_eq!(count_totals(&daemon), 3);

    apply(&daemon, &directory, 40, &[]);
    let watched = ["policy", "apply", &write_policy(&directory, 40), "--delete-now", "--watch=1s"];
    assert_eq!((daemon.admin_command(&watched).code, count_totals(&daemon)), (2, 3));
    let preview = apply(&daemon, &directory, 40, &["--delete-now"]);
    assert!(preview.contains("2 usage totals") && preview.contains("immediately"), "{preview}");
    assert_eq!(count_totals(&daemon), 1);

    apply(&daemon, &directory, 10, &[]);
    daemon.admin_command(&["history", "erase", "shop", "account=acme"]).assert_success();
    apply(&daemon, &directory, 400, &[]);
    assert_eq!(count_totals(&daemon), 0);
}

/// A standalone node whose system clock is a number of days ahead.
struct Standalone {
    directory: Directory,
    data: String,
}

impl Standalone {
    /// Stores a total on day 0, and shortens `keep` on day 20. The node then crashes.
    fn with_grace_period(name: &str) -> Option<Self> {
        if !std::path::Path::new(FAKETIME).exists() {
            report_skipped("libfaketime is not installed");
            return None;
        }
        avoid_midnight();
        let directory = Directory::new(name);
        let node = Self { data: directory.0.join("data").display().to_string(), directory };
        let daemon = node.serve(0);
        check(&daemon);
        stop(daemon);

        let daemon = node.serve(20);
        apply(&daemon, &node.directory, 10, &[]);
        daemon.kill();
        daemon.wait();
        Some(node)
    }

    fn command(day: i64, words: &[&str]) -> Command {
        let mut command = command(words);
        command.env("LD_PRELOAD", FAKETIME).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command.env("FAKETIME", format!("+{day}d"));
        command
    }

    fn serve(&self, day: i64) -> Daemon {
        Self::serve_data(day, &self.data, &write_policy(&self.directory, 400))
    }

    fn serve_data(day: i64, data: &str, policy: &str) -> Daemon {
        let mut serve = Self::command(day, &["serve", "--data", data, "--policy", policy]);
        serve.args(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--workers", "1"]);
        StartingDaemon::spawn(&mut serve).wait_ready()
    }
}

fn stop(daemon: Daemon) {
    daemon.terminate();
    assert!(daemon.wait().0.success());
}

/// Regression: a typo in a policy file that was edited between two runs was not mentioned anywhere.
#[test]
fn a_node_that_starts_with_a_shorter_keep_warns() {
    let directory = Directory::new("keep-edited");
    let data = directory.0.join("data").display().to_string();
    let serve = |days| serve_policy(&directory.write("p.toml", &policy(days)), &["--data", &data]);
    let daemon = serve(400);
    check(&daemon);
    stop(daemon);
    serve(1).wait_for_log("the `keep` of `shop.plan.day` was shortened");
}

#[test]
fn the_deadline_of_a_standalone_node_survives_a_crash_and_a_backup() {
    let Some(node) = Standalone::with_grace_period("keep-restart") else { return };
    let [backup, restored] =
        ["backup", "restored"].map(|name| node.directory.0.join(name).display().to_string());
    let daemon = node.serve(26);
    assert_eq!(count_totals(&daemon), 1);
    let scheduled = deletions(&daemon, 10);
    assert_eq!(scheduled[0]["totals"], 1);
    daemon.admin_command(&["backup", &backup]).assert_success();
    stop(daemon);

    // No member of a new cluster may run a release that drops the grace period.
    let member = format!("{restored}-member");
    let as_cluster = ["--cluster", "shop", "--member", "1=127.0.0.1:1"];
    run(command(["restore", &backup, "--data", &member]).args(as_cluster)).assert_success();
    assert_eq!(std::fs::read(format!("{member}/instance")).unwrap()[8], 9);

    // The deadline has not moved with the restarts.
    let daemon = node.serve(28);
    until("the total is deleted", || count_totals(&daemon) == 0);

    run(&mut Standalone::command(26, &["restore", &backup, "--data", &restored])).assert_success();
    let serve = |day| Standalone::serve_data(day, &restored, &format!("{restored}/policy"));
    let daemon = serve(26);
    assert_eq!(deletions(&daemon, 10), scheduled);
    daemon.admin_command(&["policy", "rollback"]).assert_success();
    daemon.kill();
    daemon.wait();
    assert_eq!(count_totals(&serve(40)), 1);
}

#[test]
fn all_nodes_of_a_cluster_and_its_backups_have_the_same_deadline() {
    avoid_midnight();
    let mut fleet =
        Fleet::plan("keep-cluster", &policy(400), 3).with_long_election_timeout().started(3);
    check(fleet.node(0));
    // Today's total is more than a day old at the deadline.
    apply(fleet.node(0), &fleet.directory, 1, &[]);
    let scheduled = deletions(fleet.node(0), 1);
    assert_eq!(scheduled[0]["totals"], 1);

    let follower = (fleet.leader() + 1) % 3;
    fleet.await_caught_up(follower, 0);
    fleet.admin_command(follower, &["cluster", "snapshot"]).assert_success();
    fleet.kill(follower);
    fleet.restart(&[follower]);
    fleet.await_ready();
    assert_eq!(deletions(fleet.node(follower), 1), scheduled);
    fleet.assert_tables_are_equal();

    let [backup, restored] =
        ["keep.backup", "restored"].map(|name| fleet.directory.0.join(name).display().to_string());
    fleet.admin_command(0, &["backup", &backup]).assert_success();
    run(&mut command(["restore", &backup, "--data", &restored])).assert_success();
    let standalone = serve_policy(&format!("{restored}/policy"), &["--data", &restored]);
    assert_eq!(deletions(&standalone, 1), scheduled);

    apply(fleet.node(follower), &fleet.directory, 1, &["--delete-now"]);
    until("no node has a grace period", || {
        (0..3).all(|node| deletions(fleet.node(node), 1) == json!([]))
    });
    fleet.assert_tables_are_equal();
}
