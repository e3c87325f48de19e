//! Tests that this build completely loads the data of every release.
//!
//! `tests/fixtures/releases` has each release's data directories and backups. The `scenario` and
//! `format_*` modules define their contents, and `record` creates them.

mod built_in;
mod format_4;
mod format_5;
mod format_6;
mod format_7;
mod format_8;
mod format_9;
mod history;
mod record;
mod scenario;
mod steps;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tollkeeper::engine::reservation::LATE_SETTLEMENT_MAX;
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, StartingDaemon, WAIT_TIMEOUT, binary, command, command_for,
    eventually_within, lock_shared, report_skipped, run,
};

use crate::billing::webhooks;
use crate::test_effort::tiered;

use scenario::{ORDER, ROUNDS, assert_counters, assert_round, policy};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/releases");
const FIRST: &str = RELEASES[0].0;
const RESP: [&str; 2] = ["--resp", "127.0.0.1:0"];

/// The file in which a node of format 7 reserves disk space for its deferred writes, and its size.
const DEFERRED_WRITES_RESERVE: &str = "debts-reserve";
const DEFERRED_WRITES_RESERVE_BYTES: u64 = 256 << 10;

/// Each release, and its newest data format.
const RELEASES: [(&str, u8); 8] = [
    ("4ba7ea8", 2),
    ("406ee3e", 3),
    ("4a8c29b", 4),
    ("7aae892", 5),
    ("18acff6", 6),
    ("c0dd18d", 7),
    ("99ff5d5b", 8),
    ("b91ad085", 9),
];

pub(crate) const LAST_RELEASE: &str = RELEASES[RELEASES.len() - 1].0;
const LAST_FORMAT: u8 = RELEASES[RELEASES.len() - 1].1;

/// Returns the path in `TOLLKEEPER_TEST_LAST_RELEASE`. Without that variable, reports that the test
/// is skipped.
pub(crate) fn last_release_binary() -> Option<String> {
    const VARIABLE: &str = "TOLLKEEPER_TEST_LAST_RELEASE";
    let skip =
        |_: &_| report_skipped(&format!("{VARIABLE} does not name the binary of {LAST_RELEASE}"));
    std::env::var(VARIABLE).inspect_err(skip).ok()
}

/// Returns the path of a fixture of the last release.
pub(crate) fn last_release_fixture(name: &str) -> PathBuf {
    [FIXTURES, LAST_RELEASE, name].iter().collect()
}

/// Returns the releases that have this data format or a later one.
fn releases_since(format: u8) -> impl Iterator<Item = &'static str> {
    RELEASES.into_iter().filter(move |(_, own)| *own >= format).map(|(release, _)| release)
}

/// Returns the fixtures of the release that introduced a data format.
fn fixtures_of_format(format: u8) -> PathBuf {
    Path::new(FIXTURES).join(releases_since(format).next().unwrap())
}

fn format_of(release: &str) -> u8 {
    RELEASES.iter().find(|(commit, _)| *commit == release).expect(release).1
}

/// A copy of what a release has stored.
pub(super) struct Stored {
    directory: Directory,
    format: u8,
    /// The ids that the release gave out, by place and round.
    recorded: Value,
    /// The binary that opens a standalone node.
    server: String,
}

impl Stored {
    pub(super) fn for_release(release: &str, test: &str) -> Self {
        let name = format!("{test}-{release}");
        Self::copy(&Path::new(FIXTURES).join(release), format_of(release), &name)
    }

    fn copy(from: &Path, format: u8, name: &str) -> Self {
        let directory = Directory::new(name);
        copy(from, &directory.0);
        directory.write("policy.toml", &policy(format));
        let recorded = serde_json::from_slice(&fs::read(from.join("given.json")).unwrap()).unwrap();
        Self { directory, format, recorded, server: binary().to_owned() }
    }

    fn path(&self, name: &str) -> String {
        self.directory.0.join(name).display().to_string()
    }

    fn serve(&self, data: &str) -> Daemon {
        StartingDaemon::spawn(&mut self.serve_command(data)).wait_ready()
    }

    fn serve_command(&self, data: &str) -> Command {
        let mut serve = command_for(&self.server, ["serve", "--listen", "127.0.0.1:0"]);
        serve.args(["--data", &self.path(data), "--policy", &self.path("policy.toml")]).args(RESP);
        serve
    }

    /// Compares the values that were stored at a place, `single` or `cluster`, and changes none.
    pub(super) fn assert_values(&self, daemon: &Daemon, place: &str) {
        ROUNDS.iter().for_each(|round| assert_round(daemon, round, &self.recorded[place][round]));
        if self.format > 3 {
            format_4::assert_values(daemon, &self.recorded[place]);
        }
        if self.format > 4 {
            format_5::assert_values(daemon, &self.recorded[place]);
        }
        if self.format > 5 {
            let totals = match self.format {
                6 => "values, in format 6 only",
                _ => "values, from format 7 on",
            };
            format_6::assert_rounds(daemon, totals, &self.recorded[place]);
            format_6::assert_rounds(daemon, "values", &self.recorded[place]);
        }
        if self.format > 6 {
            format_7::assert_values(daemon, &self.recorded[place]);
        }
        if self.format > 7 {
            format_8::assert_values(daemon, &self.recorded[place]);
        }
        if self.format > 8 {
            format_9::assert_values(daemon, &self.recorded[place]);
        }
        if self.recorded[place]["before_skip"].is_object() {
            match self.format {
                5 => format_5::assert_once(daemon, "values after the skip, in format 5 only"),
                _ => format_6::run_once(binary(), daemon, "values after the skip"),
            }
        }
    }

    /// Compares what the permits and reservations of a place give back. That ends them.
    fn assert_ends(&self, daemon: &Daemon, place: &str) {
        if self.format > 3 {
            format_4::assert_ends(daemon, &self.recorded[place]);
        }
        if self.format > 4 {
            format_5::assert_ends(daemon, &self.recorded[place]);
        }
        if self.format == 6 {
            format_6::assert_rounds(daemon, "end, in format 6 only", &self.recorded[place]);
        }
        if self.format > 5 {
            format_6::assert_rounds(daemon, "end", &self.recorded[place]);
        }
        if self.format > 6 {
            format_7::assert_ends(daemon, &self.recorded[place]);
        }
        if self.format > 8 {
            format_9::assert_ends(daemon, &self.recorded[place]);
        }
        if self.format > 7 {
            format_8::assert_ends(daemon, self.format);
        }
    }

    /// Restores a backup of a place as a single node, and compares all of its values.
    fn assert_backup(&self, file: &str, place: &str) {
        let restore = ["restore", &self.path(file), "--data", &self.path("new")];
        run(&mut command_for(&self.server, restore)).assert_success();
        let daemon = self.serve("new");
        self.assert_values(&daemon, place);
        self.assert_ends(&daemon, place);
    }

    /// Starts the single node, and compares all of its values.
    fn assert_single_node(&self) -> Daemon {
        let daemon = self.serve("single");
        self.assert_values(&daemon, "single");
        // Only the file of operator changes has these.
        assert_eq!(scenario::left(&daemon, &["PUT /files", "user=late"])["storage"], 58);
        if self.format > 3 {
            format_4::assert_late_values(&daemon);
        }
        if self.format > 4 {
            format_5::assert_once(&daemon, "values late");
            format_5::assert_rounds(&daemon, "values of the directory", &self.recorded["single"]);
        }
        if self.format > 5 {
            format_6::run_once(binary(), &daemon, "values late");
        }
        if self.format > 6 {
            format_7::run(binary(), &daemon, "values late");
        }
        if self.format > 7 {
            format_8::assert_history(&daemon, &self.recorded["single"]["late_policy_history"]);
        }
        if self.format > 8 {
            format_9::run(binary(), &daemon, "values late");
        }
        daemon
    }

    /// Moves the cluster's data directories into a fleet, and starts no node. The caller can choose
    /// each node's binary, and must hold the socket until the fleet is dropped.
    ///
    /// The first node has half of the state in its snapshot and half in its log. The second has
    /// everything in its snapshot, and the third has everything in its log.
    pub(super) fn plan_cluster(&self) -> (UdpSocket, Fleet) {
        let (lock, fleet) = fleet_of("stored-cluster", &policy(self.format));
        for node in 0..3 {
            fs::rename(self.path(&format!("node-{}", node + 1)), fleet.data_directory(node))
                .unwrap();
        }
        // A peek fails during an election, which a busy machine could cause.
        let mut fleet = fleet.with_long_election_timeout();
        if self.format > 4 {
            fleet.flags.push("--self-replace".to_owned());
        }
        (lock, fleet)
    }

    /// Waits until the running nodes are ready, and compares all values at each of them.
    pub(super) fn assert_cluster_values(&self, fleet: &Fleet) {
        fleet.await_ready();
        if self.format > 3 {
            // This brings back the limit that the last policy lacks.
            fleet.leader_command(&["policy", "apply", &self.path("policy.toml")]).assert_success();
        }
        for node in fleet.running() {
            fleet.await_caught_up(node, fleet.leader());
            self.assert_values(fleet.node(node), "cluster");
        }
    }

    /// Starts the whole cluster, and compares all values and the nodes' state hashes.
    fn assert_cluster(&self) {
        let (_lock, mut fleet) = self.plan_cluster();
        if self.format > 3 {
            let replayed = &self.recorded["cluster"]["replayed"];
            let to = replayed["to"].to_string();
            assert_eq!(
                inspect(&fleet.data_directory(2), &["--to", &to])["state_hash"],
                replayed["hash"]
            );
        }
        let started = Instant::now();
        fleet.restart(&[0, 1, 2]);
        self.assert_cluster_values(&fleet);
        if self.format > 4 {
            let recorded = &self.recorded["cluster"];
            assert_eq!(members(&fleet), recorded["members"]);
            format_5::assert_rounds(fleet.node(2), "values of the directory", recorded);
            // Only format 6 records a gap for a node that is replaced after a graceful shutdown.
            // From format 8 on, a member has died.
            let has_replacement_gap = self.format == 6 && recorded["had_outage"] == true;
            match has_replacement_gap || recorded["failures"].is_object() {
                true => format_6::run_once(binary(), fleet.node(2), "values after the outage"),
                false => format_5::assert_once(fleet.node(2), "values of the cluster"),
            }
        }
        if self.format > 5 {
            format_6::assert_deferred_writes_flushed(&fleet);
        }
        if self.format > 6 {
            format_7::assert_deferred_writes(&fleet);
        }
        assert!(
            started.elapsed().as_secs() < LATE_SETTLEMENT_MAX.as_secs_ceil(),
            "the machine is too slow: the fixture's expired reservations can no longer be settled"
        );
        self.assert_ends(fleet.node(1), "cluster");
        let leader = fleet.leader();
        let to = fleet.status(leader).unwrap()["applied"].to_string();
        (0..3).for_each(|node| fleet.await_caught_up(node, leader));
        (0..3).for_each(|node| fleet.kill(node));
        let hashes = [0, 1, 2]
            .map(|node| inspect(&fleet.data_directory(node), &["--to", &to])["state_hash"].take());
        assert!(hashes[0].is_string() && hashes.iter().all(|it| *it == hashes[0]), "{hashes:?}");
    }
}

/// Copies a directory. Fixtures omit the trailing zeros of preallocated files, and this restores them.
fn copy(from: &Path, to: &Path) {
    for (name, bytes) in files(from) {
        let path = to.join(&name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, &bytes).unwrap();
        let length = if is_segment(&name) {
            u64::from_le_bytes(bytes[48..56].try_into().unwrap())
        } else if name.ends_with(DEFERRED_WRITES_RESERVE) {
            DEFERRED_WRITES_RESERVE_BYTES
        } else {
            continue;
        };
        fs::File::options().write(true).open(path).unwrap().set_len(length).unwrap();
    }
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|ending| ending == "log")
}

/// Reads all files below a directory except locks, in order. Preallocated files lose their trailing zeros.
fn files(top: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let (mut paths, mut files) = (vec![top.to_owned()], Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if !path.ends_with("lock") {
            let mut bytes = fs::read(&path).unwrap();
            if is_segment(&path) || path.ends_with(DEFERRED_WRITES_RESERVE) {
                let last_page = bytes.chunks(512).rposition(|page| page != [0; 512]);
                bytes.truncate(last_page.map_or(0, |page| 512 * (page + 1)));
            }
            files.push((path.strip_prefix(top).unwrap().to_owned(), bytes));
        }
    }
    files.sort();
    files
}

/// Three nodes and a spare one, at the peer addresses that the fixtures have. The socket keeps other tests
/// from them. It comes first, so that it is dropped after the nodes have ended.
fn fleet_of(name: &str, policy: &str) -> (UdpSocket, Fleet) {
    let address = |node: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, 19_440 + node));
    // Otherwise this could hold the addresses while it waits for a test that needs the whole machine.
    lock_shared();
    // Another test may have them for as long as it takes to record a cluster.
    let lock = eventually_within(10 * WAIT_TIMEOUT, || UdpSocket::bind(address(0)));
    let mut fleet = Fleet::plan(name, policy, 4);
    // The log records this path, and a fixture must have none of the machine that made it.
    fleet.policy = "policy.toml".to_owned();
    fleet.flags = RESP.map(str::to_owned).to_vec();
    for (node, addresses) in (1..).zip(&mut fleet.node_addresses) {
        (addresses.peers, addresses.advertised) = (address(node), address(node));
    }
    (lock, fleet)
}

/// The number and the role of each member.
fn members(fleet: &Fleet) -> Value {
    let status = fleet.status(0).unwrap();
    let nodes = status["nodes"].as_array().unwrap();
    nodes.iter().map(|member| json!([member["node"], member["role"]])).collect()
}

/// Gives a server a webhook, and returns its receiver. The file `secret` goes to the directory.
fn add_webhook(serve: &mut Command, directory: &Directory) -> TcpListener {
    let receiver = TcpListener::bind("127.0.0.1:0").unwrap();
    receiver.set_nonblocking(true).unwrap();
    let url = format!("http://{}/hook", receiver.local_addr().unwrap());
    let secret = directory.write("secret", &BASE64_STANDARD.encode(webhooks::SECRET));
    serve.args(["--webhook", &url, "--webhook-secret-file", &secret]);
    receiver
}

fn inspect(data: &str, more: &[&str]) -> Value {
    run(command(["log", "inspect", "--json", "--data", data]).args(more))
        .assert_success()
        .json()
        .remove(0)
}

#[test]
fn a_standalone_node_of_each_release_loads_completely() {
    // The first release needs an upgrade, and the last one has all kinds of state.
    let [first, .., last] = RELEASES;
    for (release, _) in tiered(vec![first, last], RELEASES.to_vec(), RELEASES.to_vec()) {
        let stored = Stored::for_release(release, "single");
        let log = stored.assert_single_node().log();
        assert_eq!(log.contains("upgraded the data directory from format 2"), release == FIRST);
        let daemon = stored.assert_single_node();
        assert!(!daemon.log().contains("upgraded"));
        stored.assert_ends(&daemon, "single");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_cluster_of_each_release_loads_completely() {
    RELEASES
        .iter()
        .for_each(|(release, _)| Stored::for_release(release, "cluster").assert_cluster());
}

/// The remaining nodes never learn which version the missing member runs.
#[test]
#[ignore = "slow; .ci/run runs it"]
#[allow(clippy::print_stdout, reason = "the output names the case that fails")]
fn a_cluster_of_each_release_loads_with_one_member_missing() {
    let quorums = [[0, 1], [0, 2], [1, 2]].into_iter().cycle();
    for ((release, _), nodes) in RELEASES.into_iter().zip(quorums) {
        println!("the nodes {nodes:?} of {release}");
        let stored = Stored::for_release(release, "quorum");
        let (_lock, mut fleet) = stored.plan_cluster();
        fleet.restart(&nodes);
        stored.assert_cluster_values(&fleet);
    }
}

/// The releases up to data format 3 stored a bucket without its rate.
#[test]
fn a_bucket_that_a_release_has_stored_keeps_its_units_under_another_rate() {
    for (release, _) in RELEASES {
        let stored = Stored::for_release(release, "bucket");
        let daemon = stored.serve("single");
        let set = ["override", "set", "shop.bucket", "user=ada", "50/day burst 5000"];
        daemon.admin_command(&set).assert_success();
        let left = scenario::left(&daemon, &[ORDER[0], ORDER[1], "user=ada"]);
        assert_eq!(left["bucket"], 5000 - 7, "{release}");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn backups_and_snapshots_of_each_release_are_restored() {
    let backups = releases_since(3).flat_map(|release| {
        [(release, "single.backup", "single"), (release, "cluster.backup", "cluster")]
    });
    for (release, file, place) in backups.chain([(FIRST, "node-2/000000000001.snap", "cluster")]) {
        let stored = Stored::for_release(release, "restore");
        let report = run(&mut command(["snapshot", "inspect", &stored.path(file), "--json"]))
            .assert_success();
        assert_eq!(report.json()[0]["sessions"], 2);
        stored.assert_backup(file, place);
    }
}

#[test]
fn the_webhook_events_that_a_release_could_not_deliver_are_delivered() {
    for release in releases_since(4) {
        let stored = Stored::for_release(release, "notices");
        let mut serve = stored.serve_command("single");
        let receiver = add_webhook(&mut serve, &stored.directory);
        let _daemon = StartingDaemon::spawn(&mut serve).wait_ready();

        // An event may overtake one whose delivery is slow.
        let low_balances = usize::from(stored.format > 5);
        let events = (0..ROUNDS.len() + low_balances).map(|_| webhooks::receive(&receiver, 200));
        let (low, reached): (Vec<_>, Vec<_>) =
            events.partition(|event| event["data"]["low"].is_number());
        assert_eq!(low.len(), low_balances);
        for event in reached {
            assert_eq!([&event["data"]["percent"], &event["data"]["remaining"]], [80, 15]);
        }
        for event in low {
            assert_eq!([&event["data"]["low"], &event["data"]["balance"]], [10, 6]);
        }
    }
}

/// Such a snapshot has neither the policy nor overrides and identities.
#[test]
fn the_snapshot_of_a_standalone_node_of_the_first_release_restores_its_counters() {
    let stored = Stored::for_release(FIRST, "counters");
    let (file, data) = (stored.path("single/000000000002.snap"), stored.path("new"));
    let restore = ["restore", &file, "--data", &data];
    let refused = run(command(restore).args(["--cluster", "c", "--member", "1=127.0.0.1:1"]));
    assert!(refused.code == 2 && refused.stderr.contains("has no policy"), "{refused:?}");
    let restored = run(&mut command(restore)).assert_success();
    assert!(restored.stderr.contains("no policy, overrides or identities"), "{restored:?}");
    let daemon = stored.serve("new");
    ROUNDS
        .iter()
        .for_each(|round| assert_counters(&daemon, round, &stored.recorded["single"][round]));
}

#[test]
fn an_upgrade_keeps_the_old_files_and_hashes_api_keys() {
    let stored = Stored::for_release(FIRST, "old-files");
    let _ = stored.serve("single");
    run(&mut command(["cluster", "recover", "--data", &stored.path("node-1"), "--lost", "2,3"]))
        .assert_success();
    for (name, old) in [("single", "format-2"), ("node-1", "before-recovery/format-2")] {
        let (data, fixture) = (stored.directory.0.join(name), Path::new(FIXTURES).join(FIRST));
        assert!(files(&data.join(old)) == files(&fixture.join(name)), "{name}");
        let has_key = |bytes: &[u8]| bytes.windows(7).any(|window| window == b"secret-");
        let mut with_keys = files(&data).into_iter().filter(|(_, bytes)| has_key(bytes)).peekable();
        assert!(with_keys.peek().is_some() && with_keys.all(|(path, _)| path.starts_with(old)));
    }
}

#[test]
fn what_cannot_be_upgraded_stays_as_it_is() {
    let stored = Stored::for_release(FIRST, "refused");
    let (policy, single) = (stored.path("policy.toml"), stored.path("single"));
    let wrong = stored.directory.write("wrong.toml", "schema = 1\nnothing = 1\n");
    let flip = |name: &str, at: usize| {
        let mut bytes = fs::read(stored.path(name)).unwrap();
        bytes[at] ^= 1;
        fs::write(stored.path(name), bytes).unwrap();
    };
    let refuses = |data: &str, flags: &[&str], words: &str| {
        let before = files(Path::new(data));
        let output = run(command(["serve", "--data", data]).args(flags));
        assert!(output.code != 0 && output.stderr.contains(words), "{output:?}");
        assert!(files(Path::new(data)) == before, "{words}");
    };
    refuses(&single, &["--policy", &wrong], "nothing");
    flip("single/changes", 60);
    refuses(&single, &["--policy", &policy], "changes");
    let node = ["--cluster", "test", "--node-id", "1"];
    refuses(&stored.path("strict"), &node, "a policy that this version rejects");
    flip("node-1/log/000000000001.log", 600);
    refuses(&stored.path("node-1"), &node, "is damaged at offset");
    let before = files(Path::new(&stored.path("node-3")));
    assert!(inspect(&stored.path("node-3"), &[])["state_hash"].is_string());
    assert!(files(Path::new(&stored.path("node-3"))) == before);
}

/// `strace` kills the server before its first call of a kind, then in a new copy before its second,
/// and so on until it gets past the upgrade.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn an_upgrade_that_is_killed_at_any_step_continues_at_the_next_start() {
    let traces = Command::new("strace").args(["-o", "/dev/null", "true"]).status();
    if !traces.is_ok_and(|status| status.success()) {
        return report_skipped("strace is not installed, or not permitted");
    }
    lock_shared();
    // A server that is not killed ends because its port is taken.
    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    let occupied = occupied.local_addr().unwrap().to_string();
    let whole =
        inspect(&Stored::for_release(FIRST, "killed").path("node-1"), &[])["state_hash"].take();
    for name in ["single", "node-1"] {
        let mut killed = 0;
        loop {
            let stored = Stored::for_release(FIRST, "killed");
            let (data, policy) = (stored.path(name), stored.path("policy.toml"));
            let inject = format!("inject=/^rename:signal=KILL:when={}", killed + 1);
            let mut serve =
                command_for("strace", ["-o", "/dev/null", "-e", &inject, binary(), "serve"]);
            serve.args([
                "--data", &data, "--policy", &policy, "--listen", &occupied, "--admin", &occupied,
            ]);
            if name != "single" {
                serve.args(["--cluster", "test", "--node-id", "1", "--peer-listen", &occupied]);
            }
            let was_killed = serve.output().unwrap().status.signal().is_some();
            match name {
                "single" => drop(stored.assert_single_node()),
                _ => assert_eq!(inspect(&data, &[])["state_hash"], whole, "after {killed} renames"),
            }
            if !was_killed {
                break;
            }
            killed += 1;
        }
        assert!(killed >= 8, "{name}: {killed}");
    }
}
