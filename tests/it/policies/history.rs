//! Tests `policy history`, `policy rollback` and the safety checks of `policy apply`.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, Output, StartingDaemon, binary, command, command_for, http, run,
    until,
};

use crate::compatibility::releases::last_release_binary;

/// Returns a policy with this daily quota, and a second limit per `attribute`.
fn policy(quota: u64, attribute: &str) -> String {
    format!(
        "schema = 1\n[api.shop.limit]\n\
         daily = {{ per = ['user'], sliding = '{quota}/day' }}\n\
         burst = {{ per = ['{attribute}'], sliding = '1000000/min' }}\n"
    )
}

fn serve(program: &str, data: &str, policy: &str) -> Daemon {
    let mut serve = command_for(program, ["serve", "--listen", "127.0.0.1:0", "--workers", "1"]);
    serve.args(["--http", "127.0.0.1:0", "--data", data, "--policy", policy]);
    StartingDaemon::spawn(&mut serve).wait_ready()
}

fn stop(daemon: Daemon) {
    daemon.terminate();
    assert!(daemon.wait().0.success());
}

fn path(directory: &Directory, name: &str) -> String {
    directory.0.join(name).display().to_string()
}

/// Starts a standalone node with a quota of 1000.
fn standalone(directory: &Directory) -> Daemon {
    serve(binary(), &path(directory, "data"), &directory.write("own.toml", &policy(1000, "user")))
}

fn policy_command(admin: SocketAddr, arguments: &[&str]) -> Output {
    let mut command = command(["policy"]);
    run(command.args(arguments).args(["--admin", &admin.to_string()]).env("USER", "ada"))
}

fn apply(admin: SocketAddr, directory: &Directory, quota: u64, flags: &[&str]) -> Output {
    let file = directory.write(&format!("{quota}.toml"), &policy(quota, "user"));
    policy_command(admin, &[&["apply", &file], flags].concat())
}

/// Returns the entries of the history, newest first.
fn history(admin: SocketAddr) -> Vec<Value> {
    let report = policy_command(admin, &["history", "--json"]).assert_success().json().remove(0);
    report["policies"].as_array().unwrap().clone()
}

/// Returns the sequence number and the daily quota of each stored policy, newest first.
fn quotas(admin: SocketAddr) -> Vec<(u64, u64)> {
    let quota = |entry: &Value| {
        let sequence = entry["sequence"].as_u64().unwrap();
        let stored = http::get(admin, &format!("/v1/policy?sequence={sequence}")).body;
        let quota = stored.split_once("/day").unwrap().0.rsplit_once('\'').unwrap().1;
        (sequence, quota.parse().unwrap())
    };
    history(admin).iter().map(quota).collect()
}

fn running_text(admin: SocketAddr) -> String {
    policy_command(admin, &["show", "--source"]).assert_success().stdout
}

#[track_caller]
fn assert_refused(output: &Output, reason: &str) {
    assert!(output.code == 2 && output.stderr.contains(reason), "{output:?}");
}

fn check(address: SocketAddr, user: &str) -> http::Response {
    let attributes = json!({ "user": user });
    let body = json!({ "api": "shop", "method": "GET", "path": "/", "attributes": attributes });
    http::post(address, "/v1/check", &body.to_string())
}

/// Runs `test` while one user sends checks to `address`, after at least 50 such checks.
fn under_traffic<T>(address: SocketAddr, test: impl FnOnce() -> T) -> T {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_over = AtomicBool::new(false);
    let sent = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                check(address, "ann");
                sent.fetch_add(1, Ordering::Relaxed);
                // Paces the load, so that it stays below a quota of 5000 for 50 seconds.
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        until("there is a baseline", || sent.load(Ordering::Relaxed) >= 50);
        test()
    })
}

#[test]
fn stored_policies_can_be_shown_compared_and_restored() {
    let directory = Directory::new("policy-history-commands");
    let daemon = standalone(&directory);
    let admin = daemon.admin;
    assert_refused(&policy_command(admin, &["rollback"]), "the history has no earlier policy");

    let applied = apply(admin, &directory, 20, &[]).assert_success();
    assert!(applied.stdout.contains("~ limit daily"), "{applied:?}");
    let again = apply(admin, &directory, 20, &["--json"]).assert_success().json().remove(0);
    assert_eq!([&again["sequence"], &again["changes"]], [&json!(2), &json!([])]);
    let entries = history(admin);
    assert_eq!(entries[0]["author"], "ada (default at 127.0.0.1)");
    assert_eq!(entries[1]["author"], Value::Null);
    assert!(entries.iter().all(|entry| entry["applied_at"].is_string()), "{entries:?}");
    let page = http::post(admin, "/v1/console", r#"{"page":"policy"}"#).body;
    assert!(page.contains("ada (default at 127.0.0.1)"), "{page}");

    let version = &entries[1]["version"].as_str().unwrap()[..8];
    for (selector, quota) in [("1", 1000), (version, 1000), ("2", 20), ("running", 20)] {
        let shown = policy_command(admin, &["show", selector, "--source"]).assert_success();
        assert_eq!(shown.stdout, policy(quota, "user"));
    }
    assert_refused(&policy_command(admin, &["show", "3"]), "the history has no policy `3`");
    let [own, new] = ["own.toml", "20.toml"].map(|name| path(&directory, name));
    let diff = |arguments: &[&str]| policy_command(admin, arguments).assert_success().stdout;
    assert_eq!(diff(&["diff", "1", "running"]), diff(&["diff", &own, &new]));
    assert_eq!(diff(&["diff", &own]), diff(&["diff", &new, &own]));

    let rollback = policy_command(admin, &["rollback"]).assert_success();
    assert!(rollback.stdout.contains("the usage since then is not restored"), "{rollback:?}");
    assert_eq!(running_text(admin), policy(1000, "user"));
    daemon.wait_for_log("from rollback to policy 1");
    assert_refused(&policy_command(admin, &["rollback"]), "already a rollback");
    policy_command(admin, &["rollback", "2"]).assert_success();
    assert_eq!(quotas(admin), [(4, 20), (3, 1000), (2, 20), (1, 1000)]);

    // Policy 2 has the running text, but is not the running entry.
    let files = json!([{ "name": "a.toml", "text": policy(7, "user") }]);
    let stale = json!({ "origin": "test", "files": files, "replaces": 2 });
    assert_eq!(http::post(admin, "/v1/policy", &stale.to_string()).status, 409);
    assert_eq!(running_text(admin), policy(20, "user"));
}

#[test]
fn a_standalone_history_survives_a_crash_an_edit_and_a_restore() {
    let directory = Directory::new("policy-history-standalone");
    let daemon = standalone(&directory);
    directory.write("own.toml", &policy(10, "user"));
    daemon.signal("HUP");
    until("the node reloads its file", || history(daemon.admin).len() == 2);
    apply(daemon.admin, &directory, 20, &[]).assert_success();
    let before = history(daemon.admin);
    let backup = path(&directory, "backup");
    daemon.admin_command(&["backup", &backup]).assert_success();
    drop(daemon);

    let data = path(&directory, "data");
    let edited = directory.write("own.toml", &policy(30, "user"));
    let daemon = serve(binary(), &data, &edited);
    assert_eq!(history(daemon.admin)[1..], before);
    assert_eq!(quotas(daemon.admin), [(4, 30), (3, 20), (2, 10), (1, 1000)]);
    drop(daemon);

    directory.write("data/policy-history", "[{");
    let daemon = serve(binary(), &data, &edited);
    daemon.wait_for_log("cannot read the policy history");
    assert_eq!(quotas(daemon.admin), [(1, 30)]);

    let restored = path(&directory, "restored");
    run(&mut command(["restore", &backup, "--data", &restored])).assert_success();
    let daemon = serve(binary(), &restored, &format!("{restored}/policy"));
    assert_eq!(history(daemon.admin), before);
    policy_command(daemon.admin, &["rollback"]).assert_success();
    assert_eq!(running_text(daemon.admin), policy(10, "user"));
}

/// Regression: `per = ["acount"]` passed `check`, `diff` and `apply --strict`, and then every
/// request failed.
#[test]
fn strict_refuses_a_misspelled_attribute_only_if_traffic_has_the_old_one() {
    let directory = Directory::new("policy-history-typo");
    let daemon = standalone(&directory);
    let admin = daemon.admin;
    let typo = directory.write("typo.toml", &policy(1000, "usr"));
    let warning = "the attribute `usr` is one typo away from `user`";
    for output in
        [run(&mut command(["policy", "check", &typo])), policy_command(admin, &["diff", &typo])]
    {
        assert!(output.code == 0 && output.stderr.contains(warning), "{output:?}");
    }

    let without_traffic = policy_command(admin, &["apply", &typo, "--strict"]).assert_success();
    assert!(without_traffic.stderr.contains(warning), "{without_traffic:?}");
    assert!(without_traffic.stdout.contains("callers of `shop` must send `usr`\n"));
    policy_command(admin, &["rollback"]).assert_success();

    until("a check is sampled", || {
        check(admin, "ann");
        http::get(admin, "/v1/policy/traffic").json()["nodes"]["0"]["attributes"]["shop"]
            == json!(["method", "path", "user"])
    });
    let refused = policy_command(admin, &["apply", &typo, "--strict"]);
    assert_refused(&refused, "nothing was applied: in `shop.burst`, the attribute `usr` replaces");
    assert_eq!(running_text(admin), policy(1000, "user"));
    policy_command(admin, &["apply", &typo, "--strict", "--confirm-rename"]).assert_success();

    // Correcting the typo needs no confirmation, and neither does an unrelated attribute.
    assert_eq!(apply(admin, &directory, 1000, &["--strict"]).code, 0);
    let team = directory.write("team.toml", &policy(1000, "team"));
    let applied = policy_command(admin, &["apply", &team, "--strict", "--json"]).assert_success();
    let required = json!([{ "api": "shop", "name": "team", "classes": [], "or": [] }]);
    assert_eq!(applied.json()[0]["required_attributes"], required);
    assert_eq!(applied.stderr, "");
}

/// `apply` makes several requests, but a pipe can be read only once.
#[test]
fn apply_accepts_a_token_from_a_pipe() {
    let directory = Directory::new("policy-history-token");
    let daemon = standalone(&directory);
    let added = daemon.admin_command(&["principal", "add", "ops", "--rights", "all", "--json"]);
    let token = added.assert_success().json()[0]["token"].as_str().unwrap().to_owned();

    let file = directory.write("new.toml", &policy(5, "user"));
    let mut apply = command(["policy", "apply", &file, "--token-file", "/dev/stdin"]);
    apply.args(["--admin", &daemon.admin.to_string()]);
    let mut child = apply.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(token.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success());
}

#[test]
#[ignore = "holds an election; .ci/run runs it"]
fn a_cluster_history_survives_a_leader_change_a_restart_and_a_restore() {
    let fleet = Fleet::plan("policy-history-cluster", &policy(1000, "user"), 3);
    let mut fleet = fleet.with_long_election_timeout().started(3);
    let admins: Vec<SocketAddr> = fleet.node_addresses.iter().map(|node| node.admin).collect();
    let leader = fleet.leader();
    let other = (leader + 1) % 3;
    apply(admins[other], &fleet.directory, 20, &[]).assert_success();
    // One node restarts from a snapshot, and the others from the log.
    fleet.admin_command(other, &["cluster", "snapshot"]).assert_success();
    fleet.make_leader(other);
    fleet.stop(leader);
    apply(admins[other], &fleet.directory, 30, &[]).assert_success();
    let expected = history(admins[other]);
    assert_eq!(quotas(admins[other]), [(3, 30), (2, 20), (1, 1000)]);
    assert_eq!(expected[1]["author"], "ada (default at 127.0.0.1)");
    let backup = path(&fleet.directory, "backup");
    fleet.admin_command(other, &["backup", &backup]).assert_success();

    fleet.stop_all();
    fleet.restart(&[0, 1, 2]);
    fleet.await_ready();
    for admin in &admins {
        until("the node has the whole history", || history(*admin) == expected);
    }
    fleet.stop_all();

    let mut restored = Fleet::plan("policy-history-restored", "", 1);
    restored.policy.clear();
    let mut restore = command(["restore", &backup, "--data", &restored.data_directory(0)]);
    run(restore.args(["--cluster", "test", "--member", &restored.member_arg(0)])).assert_success();
    restored.restart(&[0]);
    restored.await_ready();
    let admin = restored.node_addresses[0].admin;
    assert_eq!(history(admin), expected);
    policy_command(admin, &["rollback"]).assert_success();
    assert_eq!(quotas(admin)[0], (4, 20));
}

/// Runs `action` for each of three nodes at the same time.
fn concurrently(action: impl Fn(usize) -> Output + Sync) -> [Output; 3] {
    let action = &action;
    std::thread::scope(|scope| {
        [0, 1, 2].map(|node| scope.spawn(move || action(node))).map(|thread| thread.join().unwrap())
    })
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn concurrent_changes_never_undo_each_other_unnoticed() {
    let fleet = Fleet::plan("policy-history-races", &policy(1000, "user"), 3);
    let fleet = fleet.with_long_election_timeout().started(3);
    let admins: Vec<SocketAddr> = fleet.node_addresses.iter().map(|node| node.admin).collect();
    let directory = &fleet.directory;
    let await_entries = |count: usize| {
        until("all nodes agree", || admins.iter().all(|admin| history(*admin).len() == count));
    };

    // Each apply ends by showing its difference from the policy that it really replaces.
    let applies = concurrently(|node| apply(admins[node], directory, 11 + node as u64, &[]));
    await_entries(4);
    for [(_, new), (_, old)] in quotas(admins[0]).array_windows() {
        let output = &applies[*new as usize - 11];
        let diffs: Vec<&str> = output.stdout.lines().filter(|line| line.contains('~')).collect();
        assert!(
            output.code == 0 && diffs.last().unwrap().contains(&format!("{old}/day")),
            "{output:?}"
        );
        assert_eq!(output.stderr.matches("has changed in the meantime").count(), diffs.len() - 1);
    }

    let previous = quotas(admins[0])[1].1;
    let rollbacks = concurrently(|node| policy_command(admins[node], &["rollback"]));
    let mut codes = rollbacks.each_ref().map(|output| output.code);
    codes.sort_unstable();
    assert_eq!(codes, [0, 2, 2], "{rollbacks:?}");
    await_entries(5);
    assert_eq!(quotas(admins[0])[0], (5, previous));

    let files = json!([{ "name": "a.toml", "text": policy(7, "user") }]);
    let stale = json!({ "origin": "test", "files": files, "replaces": 4 }).to_string();
    let (_, message) = http::post(admins[1], "/v1/policy", &stale).error();
    assert_eq!(message, "another policy change came first: the active policy is number 5, not 4");

    // A watch does not roll back somebody else's change.
    std::thread::scope(|scope| {
        let watch = scope.spawn(|| apply(admins[0], directory, 21, &["--watch", "1min"]));
        await_entries(6);
        apply(admins[1], directory, 22, &[]).assert_success();
        assert_refused(&watch.join().unwrap(), "stopped watching: the policy has changed");
    });
    assert_eq!(quotas(admins[1])[0], (7, 22));
}

#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn a_watch_rolls_back_harmful_policies_and_keeps_a_harmless_one() {
    let good = policy(5000, "user");
    let fleet =
        Fleet::plan("policy-history-watch", &good, 3).with_long_election_timeout().started(3);
    let [admin, other] = [0, 1].map(|node| fleet.node_addresses[node].admin);
    let watch = |text: &str, duration: &str| {
        let file = fleet.directory.write("new.toml", text);
        policy_command(admin, &["apply", &file, "--watch", duration, "--json"])
    };

    // The traffic goes to another node than the command.
    under_traffic(other, || {
        for (harmful, evidence) in [
            (policy(50, "user"), "`shop.daily` newly denies most checks of 1 of"),
            (policy(5000, "usr"), "invalid checks of `shop`"),
        ] {
            let output = watch(&harmful, "1min");
            assert!(output.code == 1 && output.stderr.contains(evidence), "{output:?}");
            assert_eq!(output.json()[0]["watch"], "rolled_back");
            assert_eq!(running_text(admin), good);
        }

        let harmless = policy(500_000, "user");
        let output = watch(&harmless, "3s").assert_success();
        assert_ne!(output.json()[0]["watch"], "rolled_back", "{output:?}");
        assert_eq!(running_text(admin), harmless);
    });
}

/// Starts a watch of `file`, and kills the command once the policy is in effect.
fn interrupt_watch(admin: SocketAddr, file: &str) {
    let mut apply = command(["policy", "apply", file, "--watch", "1h", "--admin"]);
    let mut apply = apply.arg(admin.to_string()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(apply.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("watching for")));
    apply.kill().unwrap();
    apply.wait().unwrap();
    assert_eq!(history(admin)[0]["watch"], "pending");
}

/// Judges the traffic since the interrupted watch of `file` began.
fn resume_watch(admin: SocketAddr, file: &str) -> (Value, Output) {
    let output = policy_command(admin, &["apply", file, "--watch", "1ms", "--json"]);
    (output.json()[0]["watch"].clone(), output)
}

/// Sends ten checks for each of eight customers.
fn send_customers(address: SocketAddr) {
    (0..80).for_each(|count| _ = check(address, &format!("customer-{}", count % 8)));
}

/// Regression: a repeated command exited 0 without a verdict. A watch passed a policy that denied
/// every customer while an attacker sent most requests, and blamed a policy for another API's burst.
#[test]
fn an_interrupted_watch_is_resumed_and_judges_the_customers_of_the_changed_api() {
    let directory = Directory::new("policy-watch-resume");
    let auth = "[api.auth.limit]\nlogin = { per = ['user'], sliding = '1/day' }\n";
    let [own, raised, low] = [100, 200, 5]
        .map(|quota| directory.write(&format!("{quota}.toml"), &(policy(quota, "user") + auth)));
    let data = path(&directory, "data");
    let daemon = serve(binary(), &data, &own);
    let flood = |daemon: &Daemon, api: &str| {
        daemon.client_command(&["check", api, "/", "user=flood", "--count", "4000"]);
        send_customers(daemon.admin);
    };
    flood(&daemon, "shop");

    interrupt_watch(daemon.admin, &low);
    flood(&daemon, "shop");
    let (verdict, output) = resume_watch(daemon.admin, &low);
    assert!(verdict == "rolled_back" && output.code == 1, "{output:?}");
    assert!(output.stderr.contains("`shop.daily` newly denies"), "{output:?}");

    interrupt_watch(daemon.admin, &raised);
    flood(&daemon, "auth");
    let (verdict, output) = resume_watch(daemon.admin, &raised);
    assert!(verdict == "passed" && output.code == 0, "{output:?}");
    let (verdict, output) = resume_watch(daemon.admin, &raised);
    assert!(verdict.is_null() && output.stderr.contains("nothing to watch"), "{output:?}");

    // A restart loses the earlier traffic.
    interrupt_watch(daemon.admin, &low);
    stop(daemon);
    let daemon = serve(binary(), &data, &own);
    send_customers(daemon.admin);
    let (verdict, output) = resume_watch(daemon.admin, &low);
    assert!(verdict == "rolled_back" && output.stderr.contains("no known earlier"), "{output:?}");

    let watches =
        Value::from_iter(history(daemon.admin).iter().map(|entry| entry["watch"].clone()));
    assert_eq!(watches, json!([null, "rolled_back", "passed", null, "rolled_back", null]));
    let again = policy_command(daemon.admin, &["apply", &low]).assert_success();
    assert!(again.stderr.contains("policy 5, which its watch rolled back"), "{again:?}");
}

#[test]
#[ignore = "starts a cluster; .ci/run runs it"]
fn a_cluster_sums_the_samples_of_many_limits_and_replicates_verdicts() {
    // Each limit has its own route. The last one is beyond the first page of a node's response.
    let text = |last_quota: u64| {
        let limit = |number: u64| {
            let quota = if number == 199 { last_quota } else { 1000 };
            format!("l{number} = {{ on = '/{number}', per = ['user'], sliding = '{quota}/day' }}\n")
        };
        format!("schema = 1\n[api.shop.limit]\n{}", (100..200).map(limit).collect::<String>())
    };
    let fleet = Fleet::plan("policy-watch-cluster", &text(1000), 3);
    let fleet = fleet.with_long_election_timeout().started(3);
    let admins: Vec<SocketAddr> = fleet.node_addresses.iter().map(|node| node.admin).collect();
    let outcomes = |admin: SocketAddr| http::get(admin, "/v1/policy/outcomes?api=shop");
    until("watches are enabled", || admins.iter().all(|admin| outcomes(*admin).status == 200));
    let send = |node: usize, route: u64, user: &str| {
        let body = json!({ "method": "GET", "path": format!("/{route}"), "api": "shop",
            "attributes": { "user": user } });
        http::post(admins[node], "/v1/check", &body.to_string());
    };
    let send_all = || {
        (100..199).for_each(|route| send(1 + usize::from(route % 3 == 0), route, "ann"));
        (0..30).for_each(|count| send(count % 3, 199, "bob"));
    };
    let await_watch = |position: usize, watch: &str| {
        let has_watch = |admin: &SocketAddr| {
            history(*admin).get(position).is_some_and(|entry| entry["watch"] == watch)
        };
        until("all nodes have the status", || admins.iter().all(has_watch));
    };
    send_all();

    let raised = fleet.directory.write("raised.toml", &text(2000));
    interrupt_watch(admins[0], &raised);
    await_watch(0, "pending");
    send_all();
    let report = outcomes(admins[0]).json();
    for period in ["before", "after"] {
        assert_eq!(report[period]["requests"]["apis"]["shop"]["requests"], 129);
        let limits = report[period]["apis"]["shop"]["limits"].as_object().unwrap();
        let allowed = limits.values().map(|limit| limit["allowed"].as_u64().unwrap());
        assert_eq!(Vec::from_iter(allowed), [[1; 99].as_slice(), &[30]].concat());
    }
    assert_eq!(resume_watch(admins[1], &raised).0, "passed");
    await_watch(0, "passed");

    let low = fleet.directory.write("low.toml", &text(1));
    interrupt_watch(admins[2], &low);
    await_watch(0, "pending");
    send_all();
    assert_eq!(resume_watch(admins[0], &low).0, "rolled_back");
    await_watch(1, "rolled_back");
}

#[test]
fn apply_replaces_only_the_named_policy_and_warns_of_one_that_was_rolled_back() {
    let directory = Directory::new("policy-replaces");
    let daemon = standalone(&directory);
    let admin = daemon.admin;
    let replace = |quota, named: &str| apply(admin, &directory, quota, &["--replaces", named]);
    let first = history(admin)[0]["version"].as_str().unwrap().to_owned();

    // The repeat changes nothing.
    replace(20, "1").assert_success();
    replace(20, "1").assert_success();
    for stale in ["1", &first, "9", "", "x\ny"] {
        assert_refused(&replace(30, stale), "but the running policy has version");
    }
    assert_eq!(quotas(admin), [(2, 20), (1, 1000)]);

    policy_command(admin, &["rollback"]).assert_success();
    assert_eq!(replace(30, &first[..6]).assert_success().stderr, "");
    let again = replace(20, "4").assert_success();
    assert!(again.stderr.contains("policy 2, which was rolled back (policy 3,"), "{again:?}");
    assert_eq!(apply(admin, &directory, 20, &[]).assert_success().stderr, "");
}

/// Regression: a long origin made `policy history` panic, and a newline forged lines in `status`.
#[test]
fn authors_and_origins_are_shown_as_one_short_line() {
    let directory = Directory::new("policy-labels");
    let daemon = standalone(&directory);
    let label = format!("a\nforged {}\nforged", "é".repeat(70_000));
    let files = json!([{ "name": "a.toml", "text": policy(7, "user") }]);
    let body = json!({ "origin": label, "who": label, "files": files });
    assert_eq!(http::post(daemon.admin, "/v1/policy", &body.to_string()).status, 200);
    let stale = apply(daemon.admin, &directory, 8, &["--replaces", "1"]);
    let status = daemon.admin_command(&["status"]).assert_success();
    let listed = policy_command(daemon.admin, &["history"]).assert_success();
    policy_command(daemon.admin, &["rollback"]).assert_success();
    let rollback = policy_command(daemon.admin, &["rollback", "2"]).assert_success();

    for output in [stale, status, listed, rollback] {
        let text = output.stdout + &output.stderr;
        assert!(text.contains(r"a\u000aforged"), "{text}");
        assert!(
            text.lines().all(|line| !line.starts_with("forged") && line.len() < 1000),
            "{text}"
        );
    }
}

#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn a_watch_notices_a_missing_api_and_missing_traffic() {
    let directory = Directory::new("policy-history-watch-standalone");
    let daemon = standalone(&directory);
    let idle = apply(daemon.admin, &directory, 5000, &["--watch", "1s"]).assert_success();
    assert!(idle.stderr.contains("too little traffic to judge: `shop` had 0 of"), "{idle:?}");

    let renamed = directory.write("renamed.toml", &policy(5000, "user").replace("shop", "store"));
    for (port, address) in [("http", daemon.address_for("http")), ("admin", daemon.admin)] {
        let output = under_traffic(address, || {
            policy_command(daemon.admin, &["apply", &renamed, "--watch", "1min"])
        });
        let rise = format!("the {port} protocol rose");
        assert!(output.code == 1 && output.stderr.contains(&rise), "{output:?}");
        assert_eq!(running_text(daemon.admin), policy(5000, "user"));
    }
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn nodes_of_the_last_release_and_of_this_build_share_one_history() {
    let Some(old) = last_release_binary() else { return };
    let mut fleet = Fleet::plan("policy-history-mixed", &policy(1000, "user"), 3);
    fleet.binaries[2] = old;
    let fleet = fleet.with_long_election_timeout().started(3);
    let admins: Vec<SocketAddr> = fleet.node_addresses.iter().map(|node| node.admin).collect();

    // Each build leads while the other receives the commands.
    for (leader, node, quota) in [(2, 0, 20), (0, 2, 30)] {
        fleet.make_leader(leader);
        apply(admins[node], &fleet.directory, quota, &[]).assert_success();
        policy_command(admins[node], &["rollback"]).assert_success();
    }
    assert_eq!(quotas(admins[2]), [(5, 1000), (4, 30), (3, 1000), (2, 20), (1, 1000)]);

    // Through either build, a watch rolls back a harmful policy.
    for node in [0, 2] {
        let output = under_traffic(admins[1], || {
            apply(admins[node], &fleet.directory, 1, &["--watch", "1min"])
        });
        assert_eq!(output.code, 1, "{output:?}");
        until("all nodes have rolled back", || {
            admins.iter().all(|at| running_text(*at) == policy(1000, "user"))
        });
    }
    until("all nodes agree", || admins.iter().all(|at| history(*at) == history(admins[2])));
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_standalone_history_does_not_prevent_a_downgrade() {
    let Some(old) = last_release_binary() else { return };
    let directory = Directory::new("policy-history-downgrade");
    let [data, own, backup, restored] =
        ["data", "own.toml", "backup", "restored"].map(|name| path(&directory, name));
    let daemon = standalone(&directory);
    apply(daemon.admin, &directory, 20, &[]).assert_success();
    assert_eq!(check(daemon.admin, "ann").json()["decision"], "allow");
    daemon.admin_command(&["snapshot", "now"]).assert_success();
    daemon.admin_command(&["backup", &backup]).assert_success();
    stop(daemon);

    let assert_is_intact = |daemon: &Daemon| {
        assert_eq!(running_text(daemon.admin), policy(20, "user"));
        assert_eq!(check(daemon.admin, "ann").json()["limits"][1]["remaining"], 18);
    };
    run(&mut command_for(&old, ["restore", &backup, "--data", &restored])).assert_success();
    assert_is_intact(&serve(&old, &restored, &format!("{restored}/policy")));
    let daemon = serve(&old, &data, &own);
    assert_is_intact(&daemon);
    apply(daemon.admin, &directory, 30, &[]).assert_success();
    stop(daemon);

    let daemon = serve(binary(), &data, &own);
    assert_eq!(quotas(daemon.admin), [(3, 30), (2, 20), (1, 1000)]);
}

/// Regression: the author counted towards the size, so a policy that 0.5.0 accepts was refused.
#[test]
fn the_largest_policy_is_applied_with_its_author() {
    const BYTES_MAX: usize = 800 << 10;
    let fleet = Fleet::plan("history-largest", &policy(1000, "user"), 3);
    let fleet = fleet.with_long_election_timeout().started(3);
    let follower = fleet.node_addresses[(fleet.leader() + 1) % 3].admin;
    let directory = Directory::new("history-largest-file");
    let apply_padded = |padding: usize| {
        let text = format!("{}#{}\n", policy(2000, "user"), "x".repeat(padding));
        policy_command(follower, &["apply", &directory.write("large.toml", &text)])
    };

    let refusal = apply_padded(BYTES_MAX).stderr;
    let (_, size) = refusal.split_once("819200 bytes, but has ").expect(&refusal);
    let excess = size[..6].parse::<usize>().unwrap() - BYTES_MAX;
    assert_ne!(apply_padded(BYTES_MAX - excess + 1).code, 0);
    apply_padded(BYTES_MAX - excess).assert_success();
    assert!(history(follower)[0]["author"].as_str().unwrap().starts_with("ada "));
}

/// Regression: the command stayed with the dead node, so the bad policy stayed too.
#[test]
#[ignore = "starts a cluster; .ci/run runs it"]
fn a_watch_continues_at_another_node() {
    let fleet = Fleet::plan("history-failover", &policy(5000, "user"), 3);
    let mut fleet = fleet.with_long_election_timeout().started(3);
    fleet.make_leader(1);
    let [first, second] = [0, 1].map(|node| fleet.node_addresses[node].admin);
    let directory = Directory::new("history-failover-file");
    let file = directory.write("low.toml", &policy(1, "user"));
    let mut apply = command(["policy", "apply", &file, "--watch", "30s"]);
    apply.args(["--admin", &format!("{first},{second}")]).stdout(Stdio::piped());

    let mut apply = apply.spawn().unwrap();
    let mut lines = BufReader::new(apply.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("watching for")));
    fleet.kill(0);
    fleet.node(1).client_command(&["check", "shop", "/", "user=ann", "--count", "50"]);
    assert_eq!(apply.wait().unwrap().code(), Some(1));
    assert_eq!(quotas(second), [(3, 5000), (2, 1), (1, 5000)]);
}

/// Regression: `policy diff` of two files failed if an unused variable was invalid. With an empty
/// variable, a diff of a stored policy called the default address, or connected without TLS.
#[test]
fn invalid_connection_variables_fail_only_a_diff_of_stored_policies() {
    let directory = Directory::new("policy-diff-variables");
    let old = directory.write("old.toml", &policy(10, "user"));
    let new = directory.write("new.toml", &policy(20, "user"));
    let diff = |policies: &[&str]| {
        let mut diff = command(["policy", "diff"]);
        diff.args(policies);
        diff
    };
    let expected = run(&mut diff(&[&old, &new])).assert_success().stdout;

    for (variable, value, complaint) in [
        ("TOLLKEEPER_ADMIN", &b""[..], "--admin"),
        ("TOLLKEEPER_ADMIN", b"7442", "--admin"),
        ("TOLLKEEPER_ADMIN", b":7442", "--admin"),
        ("TOLLKEEPER_ADMIN", b"\xff", "UTF-8"),
        ("TOLLKEEPER_TLS", b"", "--tls"),
        ("TOLLKEEPER_TOKEN_FILE", b"", "--token-file"),
    ] {
        let value = OsStr::from_bytes(value);
        let of_files = run(diff(&[&old, &new]).env(variable, value));
        assert_eq!(of_files.assert_success().stdout, expected, "{variable}={value:?}");

        for policies in [&[&*new][..], &["running", &new], &[&old, "3"]] {
            let output = diff(policies).env(variable, value).output().unwrap();
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(2), "{variable}={value:?} {policies:?}");
            assert!(stderr.contains(complaint), "{variable}={value:?} {policies:?}: {stderr}");
        }
    }
}

/// Regression: `policy apply` failed if the login name was not UTF-8.
#[test]
fn an_author_from_the_environment_need_not_be_utf8() {
    let directory = Directory::new("policy-author-encoding");
    let daemon = standalone(&directory);
    let admin = daemon.admin.to_string();
    let file = directory.write("new.toml", &policy(2, "user"));

    let mut apply = command(["policy", "apply", &file, "--admin", &admin]);
    run(apply.env("USER", OsStr::from_bytes(b"ren\xe9"))).assert_success();

    let history =
        run(&mut command(["policy", "history", "--admin", &admin])).assert_success().stdout;
    assert!(history.contains("ren\u{fffd}"), "{history}");
}
