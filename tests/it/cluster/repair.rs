//! Tests that a cluster repairs what it can, and tells the operator how to fix the rest.
//!
//! The cases are corrupted snapshots, stale and empty disks, cloned nodes, policies that do not fit
//! in memory, and keys imported from Redis.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use tollkeeper_testkit::{Daemon, Directory, Fleet, command, http, run, until};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"
schema = 1
[api.shop]
limit.calls = { per = ["user"], sliding = "3/300day", when_unavailable = "deny" }
"#;

fn begin(name: &str, spare: usize) -> Fleet {
    let fleet = Fleet::plan(name, POLICY, 3 + spare)
        .with_flags(&["--election-timeout", "500ms"])
        .started(3);
    fleet.make_leader(0);
    fleet
}

/// Lets a new customer use up the quota.
fn spend(fleet: &Fleet, user: &str) {
    fleet.wait_for("a denial", |fleet| {
        let output =
            fleet.node(0).client_command(&["check", "shop", "GET /", &format!("user={user}")]);
        output.stdout.starts_with("deny calls").then_some(())
    });
}

fn used(daemon: &Daemon, user: &str) -> u64 {
    let report = daemon
        .admin_command(&["usage", "shop", &format!("user={user}"), "--json"])
        .assert_success();
    report.json()[0]["limits"][0]["used"].as_u64().unwrap()
}

fn await_alarm_at_any(fleet: &Fleet, name: &str) -> String {
    let alarm = |node| Some(fleet.status(node)?["alarms"][name].as_str()?.to_owned());
    fleet.wait_for(name, |fleet| fleet.running().into_iter().find_map(alarm))
}

fn snapshots(data: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(data).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<_> =
        paths.filter(|path| path.extension().is_some_and(|end| end == "snap")).collect();
    paths.sort();
    paths
}

fn damage(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 16;
    fs::write(path, bytes).unwrap();
}

fn copy(from: &str, to: &str) {
    let _ = fs::remove_dir_all(to);
    assert!(std::process::Command::new("cp").args(["-a", from, to]).status().unwrap().success());
}

#[test]
fn a_leader_whose_snapshot_is_damaged_writes_a_new_one_for_the_node_that_needs_it() {
    let mut fleet = begin("repair-snapshot", 1);
    spend(&fleet, "ann");
    fleet.admin_command(0, &["cluster", "snapshot"]).assert_success();
    let damaged = snapshots(&fleet.data_directory(0)).pop().unwrap();
    damage(&damaged);
    fleet.join(3);
    assert_eq!(used(fleet.node(3), "ann"), 3);
    assert!(fleet.await_alarm(0, "damaged_file").contains(".snap is damaged"));
    fleet.wait_for("the damaged file to go", |_| (!damaged.exists()).then_some(()));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_starts_without_its_damaged_snapshot_if_the_log_has_the_rest_and_else_is_replaced() {
    let mut fleet = begin("repair-start", 1);
    spend(&fleet, "ann");
    fleet.admin_command(2, &["snapshot", "now"]).assert_success();
    spend(&fleet, "bob");
    fleet.await_caught_up(2, 0);
    fleet.kill(2);
    damage(&snapshots(&fleet.data_directory(2)).pop().unwrap());
    fleet.restart(&[2]);
    fleet.await_ready();
    assert_eq!(["ann", "bob"].map(|user| used(fleet.node(2), user)), [3, 3]);

    fleet.admin_command(2, &["cluster", "snapshot"]).assert_success();
    fleet.stop(2);
    damage(&snapshots(&fleet.data_directory(2)).pop().unwrap());
    let log = fleet.start(2).try_wait_ready().err().unwrap();
    assert!(log.contains("is damaged") && log.contains("cluster replace 3 NEW"), "{log}");
    assert!(!log.contains("--restore previous"), "{log}");

    // The advice works, at the old address, and can be followed twice.
    fleet.node_addresses[3] = fleet.node_addresses[2];
    let starting = fleet.start(3);
    for _ in 0..2 {
        let replaced = fleet.leader_command(&["cluster", "replace", "3", "4"]).assert_success();
        assert_eq!(replaced.stdout, "node 4 has replaced node 3 and is now a voter\n");
    }
    fleet.nodes[3] = Some(starting.wait_ready());
    let status = fleet.status(0).unwrap();
    let members: Vec<_> =
        status["nodes"].as_array().unwrap().iter().map(|node| &node["node"]).collect();
    assert_eq!(members, [1, 2, 4]);
    assert_eq!(used(fleet.node(3), "ann"), 3);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_node_with_an_older_or_empty_disk_takes_no_part_and_raises_an_alarm() {
    let mut fleet = begin("repair-older", 0);
    let (data, old, new) =
        (fleet.data_directory(2), fleet.data_directory(8), fleet.data_directory(9));
    fleet.stop(2);
    copy(&data, &old);
    fleet.restart(&[2]);
    fleet.await_ready();
    spend(&fleet, "ann");
    fleet.await_caught_up(2, 0);
    fleet.stop(2);
    copy(&data, &new);

    copy(&old, &data);
    let log = match fleet.start(2).try_wait_ready() {
        Ok(daemon) => daemon.wait().1,
        Err(log) => log,
    };
    assert!(log.contains("older copy") && log.contains("cluster replace 3 NEW"), "{log}");
    // It stops at the first peer that knows better, so the other one may never meet it.
    let alarm = await_alarm_at_any(&fleet, "replace_node");
    assert!(alarm.starts_with("node 3 has started from an older copy"), "{alarm}");

    fs::remove_dir_all(&data).unwrap();
    let empty = fleet.start(2);
    fleet.wait_for("the leader to say so", |fleet| {
        fleet.await_alarm(0, "replace_node").contains("has an empty data").then_some(())
    });
    let admin = fleet.node_addresses[2].admin.to_string();
    fleet.wait_for("the node to say so", |_| {
        let own = run(&mut command(["cluster", "status", "--admin", &admin]));
        own.stdout.contains("replace this node").then_some(())
    });
    empty.terminate();

    // With its true data it is welcome again.
    copy(&new, &data);
    fleet.restart(&[2]);
    fleet.await_ready();
    fleet.wait_for("the alarm to end", |fleet| {
        fleet.status(0)?["alarms"]["replace_node"].is_null().then_some(())
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_clone_is_refused_and_named_and_the_true_node_continues() {
    let fleet = begin("repair-clone", 1);
    spend(&fleet, "ann");
    fleet.node(2).pause();
    copy(&fleet.data_directory(2), &fleet.data_directory(3));
    fleet.node(2).signal("CONT");
    spend(&fleet, "bob");
    fleet.await_caught_up(2, 0);
    let mut clone = command([
        "serve",
        "--cluster",
        "test",
        "--node-id",
        "3",
        "--data",
        &fleet.data_directory(3),
    ]);
    for flag in ["--listen", "--admin", "--peer-listen"] {
        clone.args([flag, "127.0.0.1:0"]);
    }
    let ended = run(&mut clone);
    assert!(ended.code == 5 && ended.stderr.contains("clone"), "{ended:?}");
    let alarm = await_alarm_at_any(&fleet, "cloned_node");
    assert!(alarm.starts_with("a clone of node 3 has connected from 127.0.0.1:"), "{alarm}");
    spend(&fleet, "eve");
    fleet.await_caught_up(2, 0);
    assert!(fleet.status(0).unwrap()["alarms"]["replace_node"].is_null());
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_policy_that_the_smallest_member_has_no_memory_for_is_refused() {
    let mut fleet = begin("repair-policy", 0);
    fleet.stop(2);
    fleet.flags.extend(["--max-memory", "100MB"].map(String::from));
    fleet.restart(&[2]);
    let classes: String = (0..500).map(|at| format!("class.c{at} = ['GET /r{at}']\n")).collect();
    let limit =
        |at| format!("limit.l{at} = {{ on = {{ org = 'o{at}' }}, fixed = '9/min, 99/day' }}\n");
    let limits: String = (0..50).map(limit).collect();
    let large =
        fleet.directory.write("large.toml", &format!("{POLICY}[api.large]\n{classes}{limits}"));
    fleet.wait_for("the leader to know the budget", |fleet| {
        (fleet.node(0).metric("tollkeeper_memory_state_bytes_max") < 100_000_000).then_some(())
    });
    let refused = fleet.admin_command(0, &["policy", "apply", &large]);
    assert!(refused.code == 2 && refused.stderr.contains("raise --max-memory"), "{refused:?}");
    assert_eq!(
        fleet.admin_command(2, &["policy", "show", "--source"]).assert_success().stdout,
        POLICY
    );
}

#[test]
fn a_standalone_node_keeps_an_applied_policy_until_its_own_files_change() {
    let directory = Directory::new("repair-apply");
    let (own, data) = (directory.write("own.toml", POLICY), directory.0.join("data"));
    let start = || serve_policy(&own, &["--data", data.to_str().unwrap()]);
    let source = |daemon: &Daemon| {
        daemon.admin_command(&["policy", "show", "--source"]).assert_success().stdout
    };
    let applied = POLICY.replace("calls", "applied");
    let failing = format!(
        "{applied}[[test]]\nname = 't'\napi = 'shop'\nsteps = [{{ send = 'GET / user=a', expect = 'deny' }}]\n"
    );
    let daemon = start();
    for (text, doubt) in
        [("schema = 1\n[api.shop]\n", "has no limits"), (&failing, "fails 1 of its tests")]
    {
        let (path, before) = (directory.write("new.toml", text), source(&daemon));
        let refused = daemon.admin_command(&["policy", "apply", &path, "--strict"]);
        assert!(refused.code == 2 && refused.stderr.contains(doubt), "{refused:?}");
        assert_eq!(source(&daemon), before);
        assert!(
            daemon
                .admin_command(&["policy", "apply", &path])
                .assert_success()
                .stderr
                .contains(doubt)
        );
        assert_eq!(source(&daemon), text);
    }
    daemon
        .admin_command(&["policy", "apply", &directory.write("new.toml", &applied), "--strict"])
        .assert_success();
    daemon.client_command(&["check", "shop", "GET /", "user=ann"]).assert_success();
    daemon.terminate();
    daemon.wait();

    let daemon = start();
    daemon.signal("HUP");
    daemon.wait_for_log("keeping the policy set by `policy apply`");
    assert_eq!((source(&daemon), used(&daemon, "ann")), (applied, 1));
    let edited = format!("{POLICY}# edited\n");
    directory.write("own.toml", &edited);
    until("the edit", || source(&daemon) == edited);
    drop(daemon);
    assert_eq!(source(&start()), edited);
}

fn redis(daemon: &Daemon, commands: &str) -> String {
    let commands = format!("{}\r\nQUIT\r\n", commands.replace('\n', "\r\n"));
    http::send(daemon.address_for("resp"), commands.as_bytes())
}

/// `tests/redis/limiters.py` imports from a real Redis. Here another server stands in for it.
#[test]
fn an_import_copies_each_type_with_its_expiry_and_a_dry_run_nothing() {
    let [from, to] = [(); 2].map(|()| Daemon::start_with(&["--resp", "127.0.0.1:0"]));
    let fill = "EVAL \"for i = 1, 3000 do redis.call('zadd', 'q:log', i / 2, 'm' .. i) end\" 0";
    let writes =
        "SET q:n 7 EX 9000\nRPUSH q:l a a b\nSADD q:s x\nHSET q:h f \"\\x00 v\"\nSET other 1";
    redis(&from, &format!("{writes}\n{fill}\nEXPIRE q:log 9000\nSELECT 3\nSET q:n 9"));
    redis(&to, "SET q:n 1");
    let [source, target] = [&from, &to].map(|daemon| daemon.address_for("resp").to_string());
    let import = |more: &[&str]| {
        run(command(["redis", "import", &source, "--to", &target, "--pattern", "q:*"]).args(more))
            .assert_success()
            .stdout
    };
    assert_eq!(import(&["--dry-run"]), "would copy 6 keys · 1 replaced\n");
    assert_eq!(redis(&to, "DBSIZE"), ":1\r\n+OK\r\n");
    assert_eq!(import(&["--keep-existing"]), "copied 5 keys · 1 kept\n");
    assert_eq!(import(&[]), "copied 6 keys · 6 replaced\n");
    let reads = "GET q:n\nLRANGE q:l 0 -1\nSMEMBERS q:s\nHGETALL q:h\nZRANGE q:log 0 -1 WITHSCORES\nTTL q:l\nSELECT 3\nGET q:n";
    assert_eq!(redis(&to, reads), redis(&from, reads));
    assert_eq!(redis(&to, "EXISTS other"), ":0\r\n+OK\r\n");
    for key in ["q:n", "q:log"] {
        let seconds: u64 =
            redis(&to, &format!("TTL {key}")).lines().next().unwrap()[1..].parse().unwrap();
        assert!((8000..=9000).contains(&seconds), "{key}: {seconds}");
    }
    let wrong = run(&mut command(["redis", "import", &to.admin.to_string(), "--to", &target]));
    assert!(wrong.code == 2 && wrong.stderr.contains("is not in the Redis protocol"), "{wrong:?}");
}

/// Regression: the cleanup exceeded the budget and was undone, at each request again.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_cleanup_of_a_long_log_finishes_and_a_failure_on_it_names_the_key() {
    let daemon = Daemon::start_with(&["--resp", "127.0.0.1:0"]);
    let fill = |from| {
        format!(
            "EVAL \"for i = {from}, {from} + 99 do redis.call('rpush', 'log', i .. ('x'):rep(6000)) end\" 0\n"
        )
    };
    redis(&daemon, &(0..20).map(|part| fill(part * 100)).collect::<String>());
    let read = "local all = redis.call('lrange', 'log', 0, -1)";
    assert!(
        redis(&daemon, &format!("EVAL \"{read} local s = ('x'):rep(2^29)\" 0"))
            .contains("over budget")
    );
    daemon.wait_for_log("the key `log` has 12 MiB");
    let cleanup =
        format!("EVAL \"{read} redis.call('ltrim', 'log', #all - 1, -1) return #all\" 0\nLLEN log");
    assert_eq!(redis(&daemon, &cleanup), ":2000\r\n:1\r\n+OK\r\n");
}

#[test]
fn a_connection_that_ends_early_is_no_problem_with_certificates() {
    let directory = Directory::new("repair-tls");
    for arguments in [&["cert", "ca"][..], &["cert", "node", "--cluster", "test", "1=127.0.0.1"]] {
        run(command(arguments).current_dir(&directory.0)).assert_success();
    }
    let daemon = Daemon::start_with(&["--tls", directory.0.join("node-1").to_str().unwrap()]);
    for bytes in [&b""[..], b"\x16\x03\x01", b"\x16\x03\x01\x02\x00\x01"] {
        TcpStream::connect(daemon.address).unwrap().write_all(bytes).unwrap();
    }
    // This one is wrong, and is told after those.
    http::send(daemon.address, b"\x16\x03\x01\x00\x04\x0e\x00\x00\x00");
    daemon.wait_for_log("TLS failed with a client");
    daemon.terminate();
    let log = daemon.wait().1;
    assert!(!log.contains("eof") && !log.contains("reset") && !log.contains("speak TLS"), "{log}");
}
