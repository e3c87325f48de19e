//! Tests the answers to an operator's questions during an incident: why a customer was denied,
//! which key is hot, and why the cluster is slow.

use std::time::Duration;

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, eventually, http, until};

use crate::support::hung_disks;
use crate::support::link_proxies::{NODES, Wire, Wires};

const INCOMPLETE: &str = "nothing found, but the search is incomplete";

/// Each limit denies the second request to the path of its name.
const DENYING: &str = "schema = 1
[api.shop]
log_attrs = ['account']
deny = [{ when = { ip = '192.0.2.66' }, code = 'banned' }]
[api.shop.limit]
own = { on = '/own', per = ['account'], bucket = '1/day' }
address = { on = '/address', per = ['ip'], bucket = '1/day' }
pair = { on = '/pair', per = ['account', 'ip'], bucket = '1/day' }
shared = { on = '/shared', per = [], bucket = '1/day' }
idle = { on = '/idle', per = ['ip'], bucket = '1/day' }
";

const GENEROUS: &str = "schema = 1
[api.shop]
log_attrs = ['user']
limit.plan = { per = ['user'], fixed = '1000000/min, 9000000/day' }
limit.all = { per = [], bucket = '1000000/s' }
[api.vault]
limit.plan = { per = ['api_key'], bucket = '1/day burst 1000000' }
";

fn serve(directory: &Directory, flags: &[&str]) -> Daemon {
    let policy = directory.write("p.toml", DENYING);
    let data = directory.0.join("data");
    Daemon::start_with(&[&["--policy", &policy, "--data", data.to_str().unwrap()], flags].concat())
}

fn check_twice(daemon: &Daemon, path: &str, ip: &str) {
    daemon.client_command(&["check", "shop", path, "account=acme", ip, "--count", "2"]);
}

fn denial_notes(daemon: &Daemon, words: &[&str]) -> String {
    daemon.admin_command(&[&["history", "denials", "shop"], words].concat()).assert_success().stderr
}

fn top(daemon: &Daemon) -> Value {
    daemon.admin_command(&["top", "--last", "hour", "--json"]).assert_success().json().remove(0)
}

/// Regression: a search by account printed "no denials" after a limit per IP had denied a request
/// of that account.
#[test]
fn a_search_by_customer_names_what_it_cannot_search() {
    let directory = Directory::new("on-call-unsearched");
    let daemon = serve(&directory, &[]);
    for path in ["/own", "/address", "/pair", "/shared"] {
        check_twice(&daemon, path, "ip=192.0.2.1");
    }
    check_twice(&daemon, "/", "ip=192.0.2.66");

    let search = |attributes: Value| {
        let query = json!({ "api": "shop", "attributes": attributes });
        let list = http::post(daemon.admin, "/v1/history/denials", &query.to_string()).json();
        ["denials", "unsearched"].map(|field| {
            let rows = list[field].as_array().unwrap().iter();
            let mut names: Vec<_> = rows.map(|row| row["name"].as_str().unwrap()).collect();
            names.sort_unstable();
            names.join(" ")
        })
    };
    eventually(|| {
        let all = search(json!({}));
        (all == ["address banned own pair shared", ""]).then_some(()).ok_or(all)
    });
    assert_eq!(search(json!({ "account": "acme" })), ["banned own pair shared", "address"]);
    assert_eq!(search(json!({ "ip": "192.0.2.1" })), ["address", "banned own pair shared"]);
    assert_eq!(
        search(json!({ "account": "acme", "ip": "192.0.2.1" })),
        ["address own pair", "banned shared"]
    );

    let notes = denial_notes(&daemon, &["account=other"]);
    let note = "`address` cannot be searched for this customer, because it counts per ip. It \
                denied 1 request";
    assert!(notes.contains(note) && notes.contains(INCOMPLETE), "{notes}");
    let page = r#"{"page":"subject","api":"shop","who":"account=acme"}"#;
    assert!(http::post(daemon.admin, "/v1/console", page).body.contains("cannot be searched"));

    let renamed = directory.write("new.toml", &DENYING.replace("address = ", "renamed = "));
    daemon.admin_command(&["policy", "apply", &renamed]).assert_success();
    let notes = denial_notes(&daemon, &["account=other"]);
    assert!(notes.contains("it is no longer in the policy"), "{notes}");
}

/// Regression: "no denials" was printed for a time at which the node had recorded nothing.
#[test]
fn a_period_without_history_is_not_called_free_of_denials() {
    let directory = Directory::new("on-call-period");
    let restart = |daemon: Daemon, flags: &[&str]| {
        daemon.terminate();
        assert!(daemon.wait().0.success());
        serve(&directory, flags)
    };

    let daemon = serve(&directory, &[]);
    let began = complete_since(&daemon);
    assert_eq!(denial_notes(&daemon, &["--from", &began]), "no denials\n");
    assert!(denial_notes(&daemon, &[]).starts_with(&format!("no denials since {began}")));
    for period in [
        ["--from", "1hour"],
        ["--from", "2020-01-02 14:03"],
        ["--to", "2020-01-02"],
        ["--from", "2099-01-02"],
    ] {
        let notes = denial_notes(&daemon, &period);
        assert!(notes.contains(INCOMPLETE) && !notes.contains("no denials"), "{notes}");
    }

    let daemon = restart(daemon, &["--history-days", "0"]);
    until("the next second", || {
        tollkeeper::policy::format_time(tollkeeper::clock::wall_now()) > began
    });
    let daemon = restart(daemon, &[]);
    assert!(denial_notes(&daemon, &["--from", &began]).contains(INCOMPLETE));
}

/// Returns the time from which the history is complete.
fn complete_since(daemon: &Daemon) -> String {
    let list = http::post(daemon.admin, "/v1/history/denials", r#"{"api":"shop"}"#).json();
    list["since"].as_str().unwrap().to_owned()
}

/// Regression: "no denials" was printed although the node that had denied had lost its denials.
#[test]
fn a_crash_or_a_removal_makes_the_history_incomplete_but_a_restart_does_not() {
    let mut fleet = Fleet::plan("on-call-lost", DENYING, 3).with_long_election_timeout().started(3);
    fleet.make_leader(0);
    let notes = |fleet: &Fleet, from: &str| {
        eventually(|| {
            let output = fleet.admin_command(0, &["history", "denials", "shop", "--from", from]);
            (output.code == 0).then(|| output.stderr.clone()).ok_or(output)
        })
    };

    let began = complete_since(fleet.node(0));
    fleet.stop(2);
    fleet.restart(&[2]);
    assert_eq!(notes(&fleet, &began), "no denials\n");

    fleet.kill(2);
    fleet.restart(&[2]);
    assert!(notes(&fleet, &began).contains(INCOMPLETE));

    fleet.leader_command(&["cluster", "remove", "3"]).assert_success();
    assert!(notes(&fleet, &began).contains(INCOMPLETE));
}

/// Regression: after a rollback, a search by account missed the denials under the other `per`.
#[test]
fn a_search_by_customer_names_a_limit_whose_keys_have_changed() {
    for (old, new, path, reason) in [
        ("per = ['account'],", "per = ['ip'],", "/own", "its `per` has changed"),
        ("log_attrs = ['account']", "", "/pair", "`log_attrs` has changed"),
    ] {
        let directory = Directory::new("on-call-changed-keys");
        let daemon = serve(&directory, &[]);
        complete_since(&daemon);
        let changed = directory.write("new.toml", &DENYING.replace(old, new));
        daemon.admin_command(&["policy", "apply", &changed]).assert_success();
        check_twice(&daemon, path, "ip=192.0.2.1");
        daemon.admin_command(&["policy", "rollback"]).assert_success();
        eventually(|| {
            let notes = denial_notes(&daemon, &["account=acme"]);
            (notes.contains(reason) && notes.contains(INCOMPLETE)).then_some(()).ok_or(notes)
        });
    }
}

#[test]
fn the_busiest_keys_of_all_nodes_are_listed_once_and_secret_keys_by_hash() {
    let fleet = Fleet::plan("on-call-busiest", GENEROUS, 2).with_long_election_timeout().started(2);
    // So few checks are all sampled.
    for (node, api, key, count) in [
        (0, "shop", "user=hot", "12"),
        (1, "shop", "user=hot", "13"),
        (1, "shop", "user=calm", "2"),
        (1, "vault", "api_key=s3cret", "9"),
    ] {
        fleet.node(node).client_command(&["check", api, "/", key, "--count", count]);
    }

    let report = eventually(|| {
        let report = top(fleet.node(0));
        let rows = report["busiest"].as_array().unwrap().iter();
        let rows: Value = rows.map(|row| json!([row["name"], row["score"]])).collect();
        (rows == json!([["user=hot", 25], ["", 9], ["user=calm", 2]])).then_some(report).ok_or(rows)
    });
    assert!(!report.to_string().contains("s3cret"));
    let hash = format!("@hash={}", report["busiest"][1]["hash"].as_str().unwrap());
    eventually(|| {
        let usage = fleet.admin_command(0, &["usage", "vault", &hash, "--json"]);
        (usage.code == 0 && usage.json()[0]["limits"][0]["used"] == 9).then_some(()).ok_or(usage)
    });

    // Regression: a follower compared its current index with the leader's earlier one.
    let leader = fleet.leader();
    for _ in 0..3 {
        fleet.node(1 - leader).client_command(&["check", "shop", "/", "user=hot"]);
        let report = top(fleet.node(1 - leader));
        let row = &report["nodes"][leader];
        assert!(row["state"] != "leader" || row["lag"].as_u64().unwrap_or(0) == 0, "{row}");
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn top_names_a_slow_link_and_a_disk_that_hangs() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut fleet = Fleet::plan("on-call-stages", GENEROUS, NODES).with_long_election_timeout();
    hung_disks::prepare(&mut fleet);
    let wires = Wires::in_front_of(&mut fleet, &runtime);
    fleet.init(NODES);
    fleet.make_leader(0);
    let await_dominant = |stage: &str| {
        eventually(|| {
            fleet.node(0).client_command(&["check", "shop", "/", "user=ada"]);
            let text = fleet.admin_command(0, &["top"]).stdout;
            text.contains(&format!("dominant stage, last 10 s: {stage}")).then_some(()).ok_or(text)
        });
    };

    wires.set(1, 2, Wire::Far(Duration::from_millis(150)));
    await_dominant("round trip between nodes 2 and 3");
    wires.set(1, 2, Wire::Whole);
    hung_disks::hang(&fleet, 2);
    await_dominant("fsync on node 3");
    hung_disks::free(&fleet, 2);

    for series in [
        "queue_duration_seconds_count{queue=\"local\"}",
        "queue_duration_seconds_count{queue=\"leader\"}",
        "fsync_duration_seconds_count",
        "peer_round_trip_seconds_count{peer=\"2\"}",
    ] {
        assert!(fleet.node(0).metric(&format!("tollkeeper_cluster_{series}")) > 0, "{series}");
    }
}
