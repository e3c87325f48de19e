//! Tests restarts of a standalone node: what it keeps, what it loses in a crash, and which data
//! directories it refuses.

#![allow(clippy::print_stdout, reason = "prints how much was lost")]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use tollkeeper_protocol::client::{CheckArgs, Client, OnUnavailable, Options};
use tollkeeper_testkit::{Daemon, Directory, Output, command, http, relaxed_options, run, until};

/// Limits that do not refill during a test.
const POLICY: &str = "schema = 1
[api.shop]
class.x = [\"POST /x\"]
class.y = [\"POST /y\"]
[api.shop.limit]
held = { on = \"x\", per = [\"user\"], level = \"1000000000\" }
slow = { on = \"y\", per = [\"user\"], bucket = \"5/day burst 5\" }
slots = { on = \"y\", per = [\"user\"], concurrent = 3, lease = \"1hour\" }
";

/// A directory with a policy and an empty data directory.
struct Place {
    directory: Directory,
    policy: String,
    data: PathBuf,
}

impl Place {
    fn new(name: &str) -> Self {
        let directory = Directory::new(name);
        let policy = directory.write("policy.toml", POLICY);
        let data = directory.0.join("data");
        Self { directory, policy, data }
    }

    fn start(&self, more: &[&str]) -> Daemon {
        let data = self.data.to_str().unwrap();
        Daemon::start_with(&[&["--policy", &self.policy, "--data", data], more].concat())
    }

    /// Starts a server that must refuse to start.
    fn fail(&self, more: &[&str]) -> Output {
        let data = self.data.to_str().unwrap();
        let serve = ["serve", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
        let output =
            run(command(serve).args(["--policy", &self.policy, "--data", data]).args(more));
        assert_eq!(output.code, 2, "{output:?}");
        output
    }

    fn snapshots(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(&self.data).unwrap();
        let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.retain(|path| path.extension().is_some_and(|ending| ending == "snap"));
        paths.sort();
        paths
    }
}

fn stop(daemon: Daemon) {
    daemon.terminate();
    let (status, log) = daemon.wait();
    assert!(status.success(), "{status} {log}");
}

fn admin(daemon: &Daemon) -> String {
    let (_, rest) = daemon.ready_line.split_once("admin http://").unwrap();
    rest.split_whitespace().next().unwrap().to_owned()
}

fn take_snapshot(daemon: &Daemon) -> Value {
    let output = run(&mut command(["snapshot", "now", "--json", "--admin", &admin(daemon)]));
    assert_eq!(output.code, 0, "{output:?}");
    output.json().remove(0)
}

fn inspect(path: &Path) -> Output {
    run(command(["snapshot", "inspect", "--json"]).arg(path))
}

fn check(daemon: &Daemon, request: &str) -> Value {
    daemon.client_command(&["check", "shop", request, "user=u", "--json"]).json().remove(0)
}

fn left(report: &Value, limit: &str) -> u64 {
    let limits = report["limits"].as_array().unwrap();
    let limit = limits.iter().find(|row| row["name"] == limit).unwrap();
    limit["remaining"].as_u64().unwrap()
}

#[test]
fn a_restart_continues_where_the_last_incarnation_stopped() {
    let place = Place::new("restart");
    let daemon = place.start(&[]);
    let first = check(&daemon, "POST /y");
    assert_eq!((left(&first, "slow"), left(&first, "slots")), (4, 2));
    let permit = first["permit"].as_str().unwrap().to_owned();
    assert_eq!(
        daemon.client_command(&["check", "shop", "POST /x", "user=u", "--cost", "70"]).code,
        0
    );
    stop(daemon);
    assert_eq!(place.snapshots().len(), 1);
    let report = inspect(&place.snapshots()[0]).json().remove(0);
    assert_eq!((&report["whole"], &report["counters"]["all"]), (&true.into(), &3.into()));

    let daemon = place.start(&[]);
    let second = check(&daemon, "POST /y");
    assert_eq!((left(&second, "slow"), left(&second, "slots")), (3, 1));
    assert_ne!(second["permit"].as_str().unwrap(), permit);
    assert_eq!(left(&check(&daemon, "POST /x"), "held"), 1_000_000_000 - 71);
    // A permit from before the restart can be released after it.
    assert_eq!(daemon.client_command(&["release", &permit]).code, 0);
    let third = check(&daemon, "POST /y");
    assert_eq!((left(&third, "slow"), left(&third, "slots")), (2, 1));
    stop(daemon);

    // An incarnation without requests changes nothing, so it writes no snapshot.
    let before = place.snapshots();
    stop(place.start(&["--snapshot-interval", "100ms"]));
    assert_eq!(place.snapshots(), before);
    drop(place.directory);
}

/// Probes and scrapes counted as requests, so an idle server wrote its whole table at every
/// interval.
#[test]
fn probes_and_scrapes_cause_no_snapshot() {
    let place = Place::new("probed");
    let daemon = place.start(&["--snapshot-interval", "100ms"]);
    // Each round is a probe and a scrape. They go on for five intervals.
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(500) {
        assert_eq!(http::get(daemon.admin, "/livez").status, 200);
        assert_eq!(daemon.metric("tollkeeper_snapshots_total{outcome=\"written\"}"), 0);
    }
    // A check at the same port still causes one.
    let body = r#"{"api": "shop", "method": "POST", "path": "/x", "attributes": {"user": "u"}}"#;
    assert_eq!(http::post(daemon.admin, "/v1/check", body).status, 200);
    until("a snapshot", || !place.snapshots().is_empty());
    stop(daemon);
}

#[test]
fn snapshot_now_takes_a_snapshot() {
    let place = Place::new("snapshot-now");
    let daemon = place.start(&[]);
    check(&daemon, "POST /y");
    let report = take_snapshot(&daemon);
    // The two counters are those of the bucket and of the concurrency limit.
    assert_eq!(report["counters"], 2);
    assert_eq!(place.snapshots()[0].to_str(), report["file"].as_str());
    for _ in 0..3 {
        check(&daemon, "POST /x");
        take_snapshot(&daemon);
    }
    let numbers: Vec<_> =
        place.snapshots().iter().map(|path| path.file_stem().unwrap().to_owned()).collect();
    assert_eq!(numbers, ["000000000003", "000000000004"]);
    // Without a data directory, the command fails and says what to do.
    let without = Daemon::start();
    let output = run(&mut command(["snapshot", "now", "--admin", &admin(&without)]));
    assert_eq!(output.code, 2);
    assert!(output.stderr.contains("--data DIR"), "{output:?}");
}

#[test]
fn with_a_damaged_snapshot_the_server_starts_only_from_the_previous_one() {
    let place = Place::new("damaged");
    let daemon = place.start(&[]);
    for _ in 0..2 {
        check(&daemon, "POST /y");
        take_snapshot(&daemon);
    }
    drop(daemon);
    let last = place.snapshots().pop().unwrap();
    let mut bytes = std::fs::read(&last).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&last, &bytes).unwrap();
    let error = place.fail(&[]).stderr;
    for part in [last.to_str().unwrap(), "section", "offset", "--restore previous"] {
        assert!(error.contains(part), "{part:?} is not in {error}");
    }
    let inspected = inspect(&last);
    assert_eq!(inspected.code, 2);
    let report = inspected.json().remove(0);
    assert_eq!(report["whole"], false);
    assert!(report["offset"].as_u64().unwrap() as usize <= middle);
    let daemon = place.start(&["--restore", "previous"]);
    assert_eq!(left(&check(&daemon, "POST /y"), "slow"), 3);
    stop(daemon);
    // After that, it starts normally.
    let daemon = place.start(&[]);
    assert_eq!(left(&check(&daemon, "POST /y"), "slow"), 2);
}

#[test]
fn a_data_directory_that_is_in_use_or_foreign_is_refused() {
    let place = Place::new("refused");
    let daemon = place.start(&[]);
    assert!(place.fail(&[]).stderr.contains("another process"));
    stop(daemon);
    let other = Place::new("refused-other");
    std::fs::create_dir(&other.data).unwrap();
    std::fs::write(other.data.join("notes.txt"), "mine").unwrap();
    assert!(other.fail(&[]).stderr.contains("notes.txt"));
    // A snapshot of another instance.
    let daemon = place.start(&[]);
    check(&daemon, "POST /x");
    stop(daemon);
    std::fs::remove_file(other.data.join("notes.txt")).unwrap();
    drop(other.start(&[]));
    let snapshot = place.snapshots().pop().unwrap();
    std::fs::copy(&snapshot, other.data.join(snapshot.file_name().unwrap())).unwrap();
    assert!(other.fail(&[]).stderr.contains("belongs to instance"));
    assert!(place.fail(&["--restore", "previous"]).stderr.contains("no snapshot before"));
}

const OPERATOR: &str = "schema = 1
[api.shop]
class.x = [\"POST /x\"]
subject.account = [\"api_key\"]
[api.shop.limit]
held = { on = \"x\", per = [\"account\"], level = \"1000\" }
slow = { on = \"x\", per = [\"account\"], bucket = \"50/day burst 50\" }
";

/// A change by an operator that was answered survives a kill. It does not matter whether the latest
/// snapshot is older than the change, newer, or missing.
#[test]
fn operator_changes_that_were_acknowledged_survive_a_kill() {
    let mut place = Place::new("by-hand");
    place.policy = place.directory.write("by-hand.toml", OPERATOR);
    let start = || place.start(&["--snapshot-interval", "1h"]);
    let ok = |output: Output| assert_eq!(output.code, 0, "{output:?}");
    let kill = |daemon: Daemon| {
        daemon.kill();
        drop(daemon);
    };
    let left = |daemon: &Daemon, limit: &str, who: &str| {
        let report =
            daemon.client_command(&["peek", "shop", "POST /x", who, "--json"]).json().remove(0);
        left(&report, limit)
    };
    let set = |daemon: &Daemon, limit: &str, who: &str, used: &str| {
        ok(daemon
            .client_command(&["set", "shop", "POST /x", who, "--limit", limit, "--used", used]));
    };

    let daemon = start();
    ok(daemon.admin_command(&["identity", "put", "api_key=k1", "account=a1"]));
    ok(daemon.admin_command(&["identity", "put", "api_key=k2", "account=a2"]));
    ok(daemon.admin_command(&["identity", "remove", "api_key=k2"]));
    ok(daemon.admin_command(&[
        "override",
        "set",
        "shop.slow",
        "account=a1",
        "70/day burst 70",
        "--who",
        "ada",
        "--reason",
        "ticket 7",
        "--until",
        "2199-01-01",
    ]));
    ok(daemon.admin_command(&["override", "set", "shop.held", "account=a9", "3"]));
    ok(daemon.admin_command(&["override", "remove", "shop.held", "account=a9"]));
    set(&daemon, "slow", "account=a1", "20");
    set(&daemon, "held", "account=a1", "600");
    set(&daemon, "held", "account=a2", "700");
    kill(daemon);
    assert!(place.snapshots().is_empty());

    // Without a snapshot, cluster time continues from the recorded changes.
    let daemon = start();
    let list = daemon.admin_command(&["override", "list", "--json"]).json().remove(0);
    let all = list["overrides"].as_array().unwrap();
    assert_eq!(all.len(), 1, "{list}");
    assert_eq!(
        (&all[0]["who"], &all[0]["reason"], &all[0]["until"], &all[0]["limit"]),
        (&"ada".into(), &"ticket 7".into(), &"2199-01-01T00:00:00Z".into(), &"slow".into()),
    );
    let list = daemon.admin_command(&["identity", "list", "--json"]).json().remove(0);
    assert_eq!((&list["all"], &list["identities"][0]["account"]), (&1.into(), &"a1".into()));
    assert_eq!(left(&daemon, "slow", "api_key=k1"), 50, "70 a day and 20 of them used");
    assert_eq!(left(&daemon, "held", "account=a1"), 400);

    // The snapshot has both the change of `a2` and the charge after it. A restart must not apply
    // the change again, because that would undo the charge.
    ok(daemon.client_command(&["check", "shop", "POST /x", "account=a2", "--cost", "7"]));
    take_snapshot(&daemon);
    set(&daemon, "held", "account=a1", "900");
    ok(daemon.client_command(&["reset", "shop", "POST /x", "account=a3"]));
    ok(daemon.admin_command(&["override", "remove", "shop.slow", "account=a1"]));
    kill(daemon);
    let daemon = start();
    assert_eq!(left(&daemon, "held", "account=a2"), 293);
    assert_eq!(left(&daemon, "held", "account=a1"), 100);
    // Without the override, the bucket has 50 units instead of 70, and 20 are still used.
    assert_eq!(left(&daemon, "slow", "account=a1"), 30);
    ok(daemon.client_command(&["check", "shop", "POST /x", "account=a2", "--cost", "3"]));
    take_snapshot(&daemon);
    kill(daemon);
    // The previous snapshot is older than the last charge and the changes before it. The server
    // applies the changes again, but the charge is lost.
    let daemon = place.start(&["--snapshot-interval", "1h", "--restore", "previous"]);
    assert_eq!(left(&daemon, "held", "account=a2"), 293);
    assert_eq!(left(&daemon, "held", "account=a1"), 100);
    stop(daemon);
    let daemon = start();
    assert_eq!(left(&daemon, "held", "account=a1"), 100);
    kill(daemon);

    // An incomplete record at the end is truncated. Damage before the end is an error.
    let path = place.data.join("changes");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes.extend_from_slice(b"CHNG torn");
    std::fs::write(&path, &bytes).unwrap();
    let daemon = start();
    assert_eq!(left(&daemon, "held", "account=a1"), 100);
    kill(daemon);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    let error = place.fail(&[]).stderr;
    for part in [path.to_str().unwrap(), "offset 40", "move it away"] {
        assert!(error.contains(part), "{part:?} is not in {error}");
    }
}

/// Sets a counter again and again, while snapshots are taken, and kills the server. After a
/// restart, the counter must have the number that was answered last, or the next one.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn setting_a_counter_during_snapshots_survives_a_kill() {
    let place = Place::new("set-and-snapshot");
    let mut used = 0;
    for round in 0..4_u64 {
        let daemon = place.start(&["--snapshot-interval", "100ms"]);
        let (answered, address) = (AtomicU64::new(used), daemon.address);
        std::thread::scope(|scope| {
            scope.spawn(|| set_on(&answered, address));
            until("a number is set", || answered.load(Ordering::Relaxed) > used);
            std::thread::sleep(Duration::from_millis(500 + 70 * round));
            daemon.kill();
        });
        drop(daemon);
        let answered = answered.load(Ordering::Relaxed);
        let daemon = place.start(&["--snapshot-interval", "1h"]);
        let found = 1_000_000_000 - left(&check(&daemon, "POST /x"), "held") - 1;
        // `set_on` charges one unit after each number. A crash may lose that charge.
        assert!((answered..=answered + 11).contains(&found), "round {round}: {answered}, {found}");
        used = found + 1;
        stop(daemon);
    }
}

/// For clients that wait for a slow disk, and take no answer for a charge unless the server gave it.
fn options() -> Options {
    Options { on_unavailable: OnUnavailable::Report, ..relaxed_options() }
}

/// Sets a level to 10, 20, 30, … and charges one unit after each. Records the last number that was
/// answered.
fn set_on(answered: &AtomicU64, address: SocketAddr) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connected = Client::connect(address.to_string(), options()).await;
        let Ok(client) = connected else { return };
        let Ok(handle) = client.prepare("shop", Some("x")).await else { return };
        let mut used = answered.load(Ordering::Relaxed).next_multiple_of(10);
        loop {
            used += 10;
            let arguments = CheckArgs::new().value("user", "u");
            if client.set(&handle, &arguments, None, used, None).await.is_err() {
                return;
            }
            answered.store(used, Ordering::Relaxed);
            if client.check(&handle, &arguments).await.is_err() {
                return;
            }
        }
    });
}

/// The charges sent to one server, and when they were answered.
#[derive(Default)]
struct Load {
    sent: AtomicU64,
    acknowledged: Mutex<Vec<SystemTime>>,
    is_over: AtomicBool,
}

/// Charges one unit after the other until the server is gone.
fn charge_on(load: &Load, address: SocketAddr) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connected = Client::connect(address.to_string(), options()).await;
        let Ok(client) = connected else { return };
        let Ok(handle) = client.prepare("shop", Some("x")).await else { return };
        while !load.is_over.load(Ordering::Relaxed) {
            load.sent.fetch_add(1, Ordering::Relaxed);
            let arguments = CheckArgs::new().value("user", "u");
            match client.check(&handle, &arguments).await {
                Ok(_) => load.acknowledged.lock().unwrap().push(SystemTime::now()),
                Err(_) => return,
            }
        }
    });
}

/// Kills the server at random moments under load. It must always start again, with all charges that
/// were answered before the latest snapshot. Prints how old that snapshot was.
fn kills(name: &str, kills: u64) {
    let place = Place::new(name);
    let (mut used, mut random) = (0_u64, 0x9E37_79B9_7F4A_7C15_u64 ^ u64::from(std::process::id()));
    let (mut forgotten, mut ages) = (0, Vec::new());
    for kill in 0..kills {
        let daemon = place.start(&["--snapshot-interval", "100ms"]);
        let (load, address) = (Load::default(), daemon.address);
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let killed_at = std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| charge_on(&load, address));
            }
            // On a slow disk, all other kills may come before a snapshot with charges.
            if kill + 1 == kills {
                until("a charge", || !load.acknowledged.lock().unwrap().is_empty());
                take_snapshot(&daemon);
            }
            std::thread::sleep(Duration::from_millis(200 + random % 800));
            let killed_at = SystemTime::now();
            daemon.kill();
            load.is_over.store(true, Ordering::Relaxed);
            killed_at
        });
        drop(daemon);
        let acknowledged = load.acknowledged.into_inner().unwrap();
        // The first kill may come before the first snapshot.
        let taken_at = place.snapshots().pop().map_or(SystemTime::UNIX_EPOCH, |last| {
            let nanos = inspect(&last).json().remove(0)["wall_ns"].as_u64().unwrap();
            SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos)
        });
        let kept = acknowledged.iter().filter(|at| **at < taken_at).count() as u64;
        let daemon = place.start(&["--snapshot-interval", "1h"]);
        let found = 1_000_000_000 - left(&check(&daemon, "POST /x"), "held") - 1;
        let (min_used, max_used) = (used + kept, used + load.sent.load(Ordering::Relaxed));
        assert!(
            min_used <= found && found <= max_used,
            "kill {kill}: {min_used} <= {found} <= {max_used}"
        );
        forgotten += (used + acknowledged.len() as u64).saturating_sub(found);
        ages.push(
            killed_at.duration_since(taken_at).unwrap_or_default().min(Duration::from_secs(9)),
        );
        used = found + 1;
        stop(daemon);
    }
    ages.sort();
    println!(
        "{kills} kills: {used} units kept, {forgotten} lost; the latest snapshot was {:?} old, \
         {:?} at most",
        ages[ages.len() / 2],
        ages[ages.len() - 1],
    );
    assert!(used > kills, "nothing was charged before the kill");
}

#[test]
fn a_kill_loses_at_most_the_charges_since_the_latest_snapshot() {
    kills("kills", 4);
}

#[test]
#[ignore = "takes minutes; .ci/long runs it"]
fn a_hundred_kills_lose_at_most_the_charges_since_the_latest_snapshot() {
    kills("hundred-kills", 100);
}
