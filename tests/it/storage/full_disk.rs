//! Tests that a standalone node starts and decides on a full disk, and saves its state once space
//! is available.
//!
//! The tests are skipped if the system does not permit mount namespaces.

use std::net::TcpListener;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use tollkeeper_testkit::{Daemon, Directory, MountNamespace, StartingDaemon, command, http, until};

use crate::billing::webhooks::SECRET;

const POLICY: &str = "schema = 1\n[api.shop.limit]\n\
                      day = { per = ['user'], sliding = '10/day', notify = 20 }\n";

const FORMAT_2: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/releases/4ba7ea8/single");

/// Scripts that fill a disk: its blocks, and its inodes.
const FILLS: [&str; 2] =
    ["! cat /dev/zero >ballast/0", "n=0; while touch ballast/$n; do n=$((n + 1)); done"];

/// A small file system, with the data directory at `data`.
struct Disk {
    namespace: MountNamespace,
    directory: Directory,
    /// It takes notices, and never answers.
    receiver: TcpListener,
}

impl Disk {
    fn new(name: &str) -> Option<Self> {
        let directory = Directory::new(name);
        let path = directory.0.join("disk");
        let path = path.display();
        let mount = format!("mkdir {path} && mount -t tmpfs -o size=4m,nr_inodes=64 none {path}");
        let namespace = MountNamespace::new(&mount)?;
        Some(Self { namespace, directory, receiver: TcpListener::bind("127.0.0.1:0").unwrap() })
    }

    fn run(&self, script: &str) {
        self.namespace.run(&format!("cd {}/disk && {script}", self.directory.0.display()));
    }

    fn fill(&self, script: &str) {
        self.run(&format!("mkdir ballast && ({script}) 2>/dev/null"));
    }

    fn policy(&self) -> String {
        self.directory.write("policy.toml", POLICY)
    }

    fn serve(&self) -> Daemon {
        let secret = self.directory.write("secret", &BASE64_STANDARD.encode(SECRET));
        let url = format!("http://{}/", self.receiver.local_addr().unwrap());
        let mut serve = command(["serve", "--listen", "127.0.0.1:0", "--workers", "1"]);
        serve.args(["--policy", &self.policy(), "--snapshot-interval", "1s"]);
        serve.args(["--webhook", &url, "--webhook-secret-file", &secret]);
        serve.arg("--data").arg(self.directory.0.join("disk/data"));
        StartingDaemon::spawn(&mut self.namespace.wrap_command(&serve)).wait_ready()
    }

    /// Frees disk space, and waits until the node has saved everything.
    fn free_capacity(&self, daemon: &Daemon) {
        // A snapshot that has begun before the last charge must not be the one that succeeds.
        let failed = failed_snapshots(daemon);
        until("a snapshot fails", || failed_snapshots(daemon) > failed);
        self.run("rm -r ballast");
        until("the node saves again", || !alarms(daemon).contains("disk"));
    }
}

fn status(daemon: &Daemon) -> Value {
    http::get(daemon.admin, "/v1/status").json()
}

fn alarms(daemon: &Daemon) -> String {
    status(daemon)["alarms"].to_string()
}

fn failed_snapshots(daemon: &Daemon) -> u64 {
    daemon.metric("tollkeeper_snapshots_total{outcome=\"failed\"}")
}

fn charge(daemon: &Daemon) {
    daemon.client_command(&["check", "shop", "GET /", "user=ada"]).assert_success();
}

/// The units that the customer has used, and their quota.
fn usage(daemon: &Daemon) -> [u64; 2] {
    let usage = daemon.admin_command(&["usage", "shop", "user=ada", "--json"]).json().remove(0);
    ["used", "of"].map(|field| usage["limits"][0][field].as_u64().unwrap())
}

fn set_quota(daemon: &Daemon, quota: &str) {
    daemon.admin_command(&["override", "set", "shop.day", "user=ada", quota]).assert_success();
}

fn stop(daemon: Daemon) {
    daemon.terminate();
    assert!(daemon.wait().0.success());
}

/// The node says that it cannot save, and makes no change of any kind.
fn assert_refuses_changes(disk: &Disk, daemon: &Daemon) {
    daemon.wait_for_log("the data directory's disk is full");
    assert!(alarms(daemon).contains("is full"));
    until("a snapshot fails", || failed_snapshots(daemon) > 0);

    let before = usage(daemon);
    let other = disk.directory.write("other.toml", &POLICY.replace("10/day", "11/day"));
    let outputs = [
        daemon.admin_command(&["override", "set", "shop.day", "user=ada", "99/day"]),
        daemon.admin_command(&["principal", "add", "root", "--rights", "all"]),
        daemon.admin_command(&["policy", "apply", &other]),
        daemon.client_command(&["reset", "shop", "GET /", "user=ada"]),
    ];
    for output in outputs {
        assert!(output.code != 0 && output.stderr.contains("make room"), "{output:?}");
    }
    assert_eq!(usage(daemon), before);
}

/// The node ended, because it could not rewrite its file of operator changes.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_decides_from_what_it_has_stored_and_saves_once_there_is_space() {
    for fill in FILLS {
        let Some(disk) = Disk::new("full-stored") else { return };
        let daemon = disk.serve();
        charge(&daemon);
        set_quota(&daemon, "12/day");
        stop(daemon);
        // A copy of a directory may lack the lock.
        disk.run("rm data/lock");
        disk.fill(fill);

        let daemon = disk.serve();
        charge(&daemon);
        assert_refuses_changes(&disk, &daemon);
        stop(daemon);

        let daemon = disk.serve();
        assert_eq!(usage(&daemon), [1, 12], "{fill}");
        (0..2).for_each(|_| charge(&daemon));
        daemon.wait_for_log("cannot write notices.jsonl");
        disk.free_capacity(&daemon);
        set_quota(&daemon, "13/day");
        disk.run("timeout 60 sh -c 'until test -s data/notices.jsonl; do sleep 0.1; done'");
        drop(daemon);
        assert_eq!(usage(&disk.serve()), [3, 13], "{fill}");
    }
}

#[test]
fn a_new_node_decides_and_begins_its_directory_once_there_is_space() {
    for fill in FILLS {
        let Some(disk) = Disk::new("full-empty") else { return };
        disk.fill(fill);
        let daemon = disk.serve();
        (0..2).for_each(|_| charge(&daemon));
        assert_refuses_changes(&disk, &daemon);
        drop(daemon);

        let daemon = disk.serve();
        charge(&daemon);
        disk.free_capacity(&daemon);
        set_quota(&daemon, "13/day");
        disk.run("test -e data/history/running");
        drop(daemon);
        assert_eq!(usage(&disk.serve()), [1, 13], "{fill}");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_directory_of_format_2_is_used_and_upgraded_once_there_is_space() {
    let records = |daemon: &Daemon| {
        let list = |kind| daemon.admin_command(&[kind, "list", "--json"]).assert_success().json();
        [list("identity"), list("override")]
    };
    for fill in FILLS {
        let Some(disk) = Disk::new("full-format-2") else { return };
        disk.run(&format!("cp -r {FORMAT_2} data"));
        // Record the state with free space, once after the upgrade and once after another start,
        // which renumbers the overrides.
        let expected = records(&disk.serve());
        let restarted = records(&disk.serve());
        assert!(expected.iter().all(|list| !list.is_empty()));
        disk.run(&format!("rm -r data && cp -r {FORMAT_2} data"));
        disk.fill(fill);

        let daemon = disk.serve();
        assert_eq!(records(&daemon), expected);
        assert_refuses_changes(&disk, &daemon);
        stop(daemon);
        disk.run(&format!("diff -r -x lock -x history {FORMAT_2} data"));

        let daemon = disk.serve();
        charge(&daemon);
        disk.free_capacity(&daemon);
        drop(daemon);
        disk.run(&format!("diff -r {FORMAT_2} data/format-2"));
        let daemon = disk.serve();
        assert_eq!((records(&daemon), usage(&daemon)), (restarted, [1, 10]));
    }
}

#[test]
fn a_node_without_the_lock_leaves_the_directory_to_one_that_came_in_between() {
    let Some(disk) = Disk::new("full-two") else { return };
    disk.fill(FILLS[1]);
    let first = disk.serve();
    charge(&first);
    first.pause();
    disk.run("rm -r ballast");
    let second = disk.serve();
    set_quota(&second, "13/day");
    stop(second);

    first.signal("CONT");
    first.wait_for_log("another process has opened the data directory");
    stop(first);
    assert_eq!(usage(&disk.serve()), [0, 13]);
}
