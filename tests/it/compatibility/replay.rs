//! Tests that this build applies old log entries exactly as the releases did.
//!
//! A log entry is applied under the rules of its apply version, however old. No program writes such
//! entries any more, so these tests guard the old rules with stored logs, and need no old binary.
//! `.ci/rules` checks that the tests detect the loss of each rule.
//!
//! # Fixtures
//!
//! Each directory in `tests/fixtures/replay/logs` has a node's `node` file and its whole log, as
//! compressed segments without their trailing zeros. Each file `COMMIT.jsonl.xz` has the output of
//! that release's own `log inspect --commands`, up to the last entry that the release can apply.
//! Never replace such a file with the output of a later build.
//!
//! | directory | origin |
//! | --- | --- |
//! | `recorded-4-to-11` | A cluster of one node under load, killed and restarted with each release in turn. |
//! | other `recorded-*` | A release in an upgrade test of commit b91ad085, alone or beside nodes of 0.7.0. |
//! | `generated-*` | Random entries, or a script of rare cases for seed 0, written with the encoders of 0.7.0. |
//!
//! The numbers after the prefix are apply versions. The generated logs have what a short recording
//! lacks, such as full memory, late charges, removed limits and the passing of months.
//!
//! `tests/fixtures/replay/redis-format-3` is the data directory of a standalone node of commit
//! 406ee3e, after three rounds of [`REDIS_REQUESTS`] and a graceful shutdown.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use lzma_rust2::XzReader;
use serde_json::{Value, json};
use tollkeeper::cluster::Host;
use tollkeeper::cluster::change::PolicyStep;
use tollkeeper::disk::InstanceIdentity;
use tollkeeper::engine::rules::RulesVersion;
use tollkeeper::engine::time::{Now, UtcTime};
use tollkeeper::node::{PolicySources, ServiceHost};
use tollkeeper_testkit::{Daemon, Directory, WAIT_TIMEOUT, command, run};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/replay");

/// Where a segment's header has the segment's full length.
const SEGMENT_LENGTH_OFFSET: usize = 48;

/// One request each to the moving window of Python's `limits`, and to the buckets of Traefik and
/// Spring Cloud Gateway. Each has a quota of 100, and neither expires nor refills within 100 years.
const REDIS_REQUESTS: [&str; 3] = [
    "EVALSHA 741eab638ba93ed71020bb821c45c022d0fa02c4 1 ann.window 0 100 4000000000 5",
    "EVALSHA 7d2a5c0821964964e7f36858db0f3c4a49951c4d 1 ann.bucket 1e-17 100 4000000000 0 0",
    "EVALSHA 0ad5736ed1c04aae6ec194376c784b89b8c08a7a 2 {ann}.tokens {ann}.timestamp 1e-10 100 0 7",
];

#[test]
fn generated_logs_replay_as_in_their_releases() {
    assert_logs_replay("generated-");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn recorded_logs_replay_as_in_their_releases() {
    assert_logs_replay("recorded-");
}

fn assert_logs_replay(prefix: &str) {
    let mut fixtures = list(&Path::new(FIXTURES).join("logs"));
    fixtures.retain(|fixture| file_name(fixture).starts_with(prefix));
    assert!(!fixtures.is_empty());

    for fixture in fixtures {
        let data = unpack(&fixture);
        let mut outputs = list(&fixture);
        outputs.retain(|path| file_name(path).ends_with(".jsonl.xz"));
        assert!(!outputs.is_empty(), "{fixture:?}");
        for output in outputs {
            assert_same_replay(&data, &output);
        }
    }
}

/// Compares the replay of `data` with a release's stored `output`.
fn assert_same_replay(data: &Directory, output: &Path) {
    let expected = decompress(output);
    let expected: Vec<Value> =
        expected.lines().map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect();
    let summary = expected.last().unwrap();
    assert!(summary["state_hash"].is_string(), "{output:?}");

    let mut inspect = command(["log", "inspect", "--commands"]);
    inspect.args(["--to", &summary["replayed_to"].to_string(), "--data"]).arg(&data.0);
    let found = run(&mut inspect).assert_success().json();
    for (found, expected) in found.iter().zip(&expected) {
        for field in ["index", "position", "outcome", "hashes", "state_hash"] {
            assert_eq!(found[field], expected[field], "{output:?}: {field} of {expected}");
        }
    }
    assert_eq!(found.len(), expected.len(), "{output:?}");
}

/// Returns a data directory with the log of `fixture`.
fn unpack(fixture: &Path) -> Directory {
    let data = Directory::new(&format!("replay-{}", file_name(fixture)));
    fs::copy(fixture.join("node"), data.0.join("node")).unwrap();
    let log = data.0.join("log");
    fs::create_dir(&log).unwrap();

    for path in list(&fixture.join("log")) {
        let Some(segment) = file_name(&path).strip_suffix(".xz") else {
            fs::copy(&path, log.join(file_name(&path))).unwrap();
            continue;
        };
        let bytes = decompress(&path);
        let length = u64::from_le_bytes(*bytes[SEGMENT_LENGTH_OFFSET..].first_chunk().unwrap());
        let mut file = File::create(log.join(segment)).unwrap();
        file.write_all(&bytes).unwrap();
        file.set_len(length).unwrap();
    }
    data
}

fn list(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> =
        fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

fn file_name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

fn decompress(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    XzReader::new(&fs::read(path).unwrap()[..], false).read_to_end(&mut bytes).unwrap();
    bytes
}

/// The state hash does not cover the policy history. Release 0.6.0 ignores the bytes after the
/// author and the precondition of a policy change, so its history has no watches.
#[test]
fn a_policy_watch_is_recorded_only_from_apply_version_11_on() {
    let texts = vec![("policy.toml".to_owned(), "schema = 1\napi.a.limit.l.level = 1".to_owned())];
    let sources = PolicySources { origin: "a test".to_owned(), texts };
    let change = sources.to_change(PolicyStep::Activate).unwrap();
    // An empty author, and the flags of a pending watch.
    let change = [&change[..], &[0; 4], &[0b10]].concat();

    let has_watch = [10, 11].map(|apply_version| {
        let identity =
            InstanceIdentity { id: [1; 16], seed: [2; 16], created_at: UtcTime::default() };
        let host = ServiceHost::empty(identity, 1000, 1).unwrap();
        host.state().reset_rules_version(RulesVersion::for_apply_version(apply_version));
        host.apply_change(&change, Now::default()).unwrap();
        host.service.policies().history().entries().next_back().unwrap().watch.is_some()
    });
    assert_eq!(has_watch, [false, true]);
}

/// The first start reads the keys in format 3, and its requests convert them. The second start reads
/// the converted keys.
#[test]
fn the_redis_buckets_and_moving_window_of_format_3_keep_their_units() {
    let data = Directory::new("replay-redis-format-3");
    for path in list(&Path::new(FIXTURES).join("redis-format-3")) {
        fs::copy(&path, data.0.join(file_name(&path))).unwrap();
    }

    for rounds in [3, 4] {
        let daemon =
            Daemon::start_with(&["--data", data.0.to_str().unwrap(), "--resp", "127.0.0.1:0"]);
        assert_redis_usage(&daemon, rounds);

        // Both buckets reply with their remaining tokens.
        let [window, traefik, spring] = REDIS_REQUESTS.map(|request| last_number(&daemon, request));
        assert_eq!([window, traefik, spring], [1, 100 - (rounds + 1), 100 - 7 * (rounds + 1)]);
        assert_eq!(last_number(&daemon, "LLEN ann.window"), 5 * (rounds + 1));
        assert_redis_usage(&daemon, rounds + 1);

        daemon.terminate();
        assert!(daemon.wait().0.success());
    }
}

fn assert_redis_usage(daemon: &Daemon, rounds: i64) {
    let report = daemon.admin_command(&["usage", "redis", "key=ann", "--json"]).assert_success();
    let report = report.json().remove(0);
    let rows = report["limits"].as_array().unwrap().iter();
    let used: Value =
        rows.map(|row| (row["limit"].as_str().unwrap(), row["used"].clone())).collect();
    let expected =
        json!({ "limits": 5 * rounds, "traefik": rounds, "spring-cloud-gateway": 7 * rounds });
    assert_eq!(used, expected, "{report}");
}

/// Sends a Redis command, and returns the last value of its reply, rounded down.
fn last_number(daemon: &Daemon, request: &str) -> i64 {
    let mut stream = TcpStream::connect(daemon.address_for("resp")).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(format!("{request}\r\nPING\r\n").as_bytes()).unwrap();
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let last = lines.take_while(|line| line != "+PONG").last().unwrap();
    last.trim_start_matches(':').parse::<f64>().expect(&last) as i64
}
