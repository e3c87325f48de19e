//! Tests that Redis rate limiters keep their counts through an upgrade from the last release.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tollkeeper_testkit::{
    Daemon, Directory, Fleet, StartingDaemon, WAIT_TIMEOUT, binary, command_for,
};

use crate::compatibility::releases::last_release_binary;
use crate::support::background_load::POLICY;

const FIXED: &str = "EVALSHA 628bd136a573a06b346879695681af12ccef300f 1";
const MOVING: &str = "EVALSHA 741eab638ba93ed71020bb821c45c022d0fa02c4 1";
const MOVING_READ: &str = "EVALSHA ad795214f59fe26d6fdec07973836dd16586f5ec 1";
const TRAEFIK: &str = "EVALSHA 7d2a5c0821964964e7f36858db0f3c4a49951c4d 1";
const SPRING: &str = "EVALSHA 0ad5736ed1c04aae6ec194376c784b89b8c08a7a 2";

/// The size of each bucket. None gets a whole token during a test.
const BURST: i64 = 100_000;

/// The cost of each request in the moving window, whose quota is [`BURST`] times as much.
const COST: i64 = 5000;

/// More requests than fit in one log entry if each has a distinct timestamp.
const LONG: usize = 40_000;

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_standalone_node_keeps_the_counts_of_the_last_release() {
    let Some(old) = last_release_binary() else { return };
    let directory = Directory::new("redis-upgrade-single");
    let data = directory.0.join("data").display().to_string();
    let mut count = 0;
    for binary in [&old, binary(), binary()] {
        let mut serve = command_for(binary, ["serve", "--data", &data, "--resp", "127.0.0.1:0"]);
        let daemon = StartingDaemon::spawn(serve.args([
            "--listen",
            "127.0.0.1:0",
            "--admin",
            "127.0.0.1:0",
        ]))
        .wait_ready();
        let address = daemon.address_for("resp");
        if count == 0 {
            fill_long_window(address);
            (1..=3).for_each(|count| assert_eq!(request(address, "idle"), [Some(count); 4]));
        }
        for _ in 0..3 {
            count += 1;
            assert_eq!(request(address, "ann"), [Some(count); 4]);
        }
        assert!(
            send_command(address, &format!("{MOVING_READ} long 0 {LONG}"))
                .ends_with(&format!(":{LONG}"))
        );
        assert_eq!(send_command(address, &format!("{MOVING} long 0 {LONG} 3600 1")), "$-1");
        assert_usage(&daemon, "ann", count);
        assert_usage(&daemon, "idle", 3);
        if count == 9 {
            assert_keys_of_lua(address, "ann", count);
            assert_keys_of_lua(address, "idle", 3);
        }
        daemon.terminate();
        assert!(daemon.wait().0.success());
    }
}

/// Two nodes are upgraded, one of them is rolled back, and then all are upgraded. Each node leads
/// once it has restarted, and the other two serve a client throughout.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_cluster_of_the_last_release_keeps_its_counts_and_runs_lua_throughout() {
    let Some(old) = last_release_binary() else { return };
    let mut fleet = Fleet::plan("redis-upgrade", POLICY, 3).with_flags(&["--resp", "127.0.0.1:0"]);
    fleet.binaries.fill(old.clone());
    fleet.init(3);
    let address = |fleet: &Fleet, node: usize| fleet.node(node).address_for("resp");
    let mut counts = Counts::default();
    let idle = &idle_user(address(&fleet, 0));
    for (node, binary) in [(0, binary()), (1, binary()), (0, &old), (0, binary()), (2, binary())] {
        let others = [1, 2].map(|next| address(&fleet, (node + next) % 3));
        counts.during(others, || {
            fleet.admin_command(node, &["cluster", "snapshot"]).assert_success();
            fleet.stop(node);
            binary.clone_into(&mut fleet.binaries[node]);
            fleet.restart(&[node]);
            fleet.await_ready();
            fleet.make_leader(node);
        });
        counts.add(address(&fleet, node));
        assert_eq!(decided(&fleet, (node + 2) % 3, "EVAL return(1) 0"), ":1");
        if node == 1 {
            assert_eq!(decided(&fleet, 0, "INCREX mixed"), ":1 :1");
            fleet.assert_tables_are_equal();
        }
    }
    for node in 0..3 {
        counts.add(address(&fleet, node));
        assert_usage(fleet.node(node), idle, 3);
    }
    assert!(counts.ranges.iter().all(|[least, _]| *least > 5), "{:?}", counts.ranges);
    assert_keys_of_lua(address(&fleet, 1), idle, 3);
    assert_eq!(request(address(&fleet, 0), idle), [Some(4); 4]);
    fleet.assert_tables_are_equal();
}

/// A user with exactly three requests. A request that meets an election may have counted or not, so
/// then it begins again with another user.
fn idle_user(address: SocketAddr) -> String {
    let mut users = (0..).map(|number| format!("idle{number:04}"));
    tollkeeper_testkit::eventually(|| {
        let user = users.next().unwrap();
        for count in 1..=3 {
            let found = request(address, &user);
            if found.contains(&None) {
                return Err("the cluster has no leader");
            }
            assert_eq!(found, [Some(count); 4]);
        }
        Ok(user)
    })
}

/// For each of one client's keys, the minimum and maximum that it may have counted.
#[derive(Default)]
struct Counts {
    ranges: [[i64; 2]; 4],
}

impl Counts {
    /// Sends a request. One that gets no decision may have counted.
    fn add(&mut self, address: SocketAddr) {
        for ([min_count, max_count], found) in self.ranges.iter_mut().zip(request(address, "busy"))
        {
            *max_count += 1;
            if let Some(count) = found {
                assert!(
                    *min_count < count && count <= *max_count,
                    "{count} after {min_count}, of {max_count}"
                );
                *min_count = count;
            }
        }
    }

    /// Sends requests to the two nodes alternately until `work` returns.
    fn during(&mut self, addresses: [SocketAddr; 2], work: impl FnOnce()) {
        struct SetOnDrop<'a>(&'a AtomicBool);
        impl Drop for SetOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    addresses.into_iter().for_each(|address| self.add(address));
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
            let _also_in_a_panic = SetOnDrop(&is_done);
            work();
        });
    }
}

/// Counts one request in a counter, a moving window and both buckets. Returns what each has counted
/// then, or `None` if the cluster had no leader.
fn request(address: SocketAddr, user: &str) -> [Option<i64>; 4] {
    let last = |command: String| {
        let reply = send_command(address, &command);
        let number = || reply.rsplit([' ', ':']).next()?.parse::<f64>().ok();
        (!reply.starts_with("-CLUSTERDOWN")).then(|| number().expect(&reply) as i64)
    };
    let (quota, spring) = (BURST * COST, format!("{{{user}}}.tokens {{{user}}}.timestamp"));
    [
        last(format!("{FIXED} {user}.count 3600 1")),
        last(format!("{MOVING} {user}.window 0 {quota} 3600 {COST}"))
            .and_then(|_| last(format!("{MOVING_READ} {user}.window 0 {quota}")))
            .map(|units| units / COST),
        last(format!("{TRAEFIK} {user}.bucket 1e-10 {BURST} 3600 0 0")).map(|left| BURST - left),
        last(format!("{SPRING} {spring} 0.0001 {BURST} 0 1")).map(|left| BURST - left),
    ]
}

fn fill_long_window(address: SocketAddr) {
    let stream = TcpStream::connect(address).unwrap();
    let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
    let request = format!("{MOVING} long 0 {LONG} 3600 1\r\n");
    for _ in 0..LONG {
        (&stream).write_all(request.as_bytes()).unwrap();
        assert_eq!(read(&mut lines).unwrap(), ":1");
    }
}

fn assert_usage(daemon: &Daemon, user: &str, count: i64) {
    let report = daemon
        .admin_command(&["usage", "redis", &format!("key={user}"), "--json"])
        .assert_success()
        .json();
    let rows = report[0]["limits"].as_array().unwrap().iter();
    let mut found: Vec<_> =
        rows.map(|row| (row["limit"].as_str().unwrap(), row["used"].as_i64().unwrap())).collect();
    found.sort_unstable();
    let expected = [("limits", count * COST), ("spring-cloud-gateway", count), ("traefik", count)];
    assert_eq!(found, [&[("limits", count)][..], &expected].concat());
}

/// Reads the keys with plain commands, and Spring's time before its tokens.
fn assert_keys_of_lua(address: SocketAddr, user: &str, count: i64) {
    let number = |command: &str| -> f64 {
        let reply = send_command(address, &command.replace("USER", user));
        reply.trim_start_matches(':').parse().expect(&reply)
    };
    let now = number("EVAL return(redis.call('time')[1]) 0");
    let times = [
        number("GET {USER}.timestamp"),
        number("HGET USER.bucket last") / 1e6,
        number("LINDEX USER.window -1"),
    ];
    assert!(times.iter().all(|time| (now - 3600.0..now + 2.0).contains(time)), "{times:?} {now}");
    let counts =
        ["GET USER.count", "LLEN USER.window", "HGET USER.bucket tokens", "GET {USER}.tokens"];
    let expected = [count, count * COST, BURST - count, BURST - count];
    assert_eq!(counts.map(|command| number(command) as i64), expected);
}

/// Retries while there is no leader.
fn decided(fleet: &Fleet, node: usize, command: &str) -> String {
    fleet.wait_for(command, |fleet| {
        Some(send_command(fleet.node(node).address_for("resp"), command))
            .filter(|reply| !reply.starts_with("-CLUSTERDOWN"))
    })
}

/// Sends a command, and returns the values of its reply with blanks between them.
pub(crate) fn send_command(address: SocketAddr, command: &str) -> String {
    send_commands(address, &[&command.split(' ').collect::<Vec<_>>()]).expect(command)
}

/// Like [`send_command`], for commands on one connection. Returns `None` if the connection fails.
pub(crate) fn send_commands(address: SocketAddr, commands: &[&[&str]]) -> Option<String> {
    let stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let mut replies = Vec::new();
    for command in commands {
        let words = command.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
        let bytes = format!("*{}\r\n{}", command.len(), words.collect::<String>());
        (&stream).write_all(bytes.as_bytes()).ok()?;
        replies.push(read(&mut lines)?);
    }
    Some(replies.join(" "))
}

fn read(lines: &mut impl Iterator<Item = String>) -> Option<String> {
    let line = lines.next()?;
    match (&line[..1], line[1..].parse::<usize>()) {
        ("*", Ok(count)) => {
            Some((0..count).map(|_| read(lines)).collect::<Option<Vec<_>>>()?.join(" "))
        }
        ("$", Ok(_)) => lines.next(),
        _ => Some(line),
    }
}
