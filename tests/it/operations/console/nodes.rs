//! Tests how the console and `top` show each node's decision paths, version and capacity.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, command_for, eventually, http, run};

use crate::compatibility::releases::last_release_binary;

const POLICY: &str = "schema = 1
[api.shop]
deny = [{ when = '/admin', code = 'closed' }]
limit.many = { on = '/many', per = ['user'], sliding = '1000000/day' }
limit.once = { on = '/once', per = ['user'], sliding = '1/day' }
";

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn top(daemon: &Daemon) -> Value {
    http::post(daemon.admin, "/v1/top", "{}").json()
}

fn shows(daemon: &Daemon, page: &str, words: &str) {
    eventually(|| {
        let page =
            http::post(daemon.admin, "/v1/console", &json!({ "page": page }).to_string()).body;
        page.contains(words).then_some(()).ok_or(page)
    });
}

/// Sends checks to one node until another reports their decision path. Returns all paths that the
/// other node reports.
fn await_path(target: &Daemon, path: &str, reporting: &Daemon, decision_path: &str) -> Vec<Value> {
    eventually(|| {
        target.client_command(&["check", "shop", path, "user=ada", "--count", "5"]);
        let answers = top(reporting)["answers"].take();
        let decision_paths: Vec<_> =
            answers["ways"].as_array().unwrap().iter().map(|row| row["way"].clone()).collect();
        if decision_paths.contains(&json!(decision_path)) && answers["p99"].is_object() {
            Ok(decision_paths)
        } else {
            Err(answers)
        }
    })
}

#[test]
fn a_standalone_node_shows_itself_and_no_time_before_it_has_measured_one() {
    let directory = Directory::new("console-alone");
    let daemon = Daemon::start_with(&["--policy", &directory.write("p.toml", POLICY)]);
    assert_eq!(
        top(&daemon)["answers"],
        json!({ "p50": null, "p99": null, "commit_p50_ns": null, "ways": [], "without": [] })
    );
    assert_eq!(await_path(&daemon, "/many", &daemon, "alone"), ["alone"]);

    let status = daemon.admin_command(&["status", "--json"]).json().remove(0);
    let own = top(&daemon)["alone"].take();
    assert_eq!((&own["keys"], &own["keys_max"]), (&json!(1), &status["keys"]["max"]));
    shows(&daemon, "cluster", &format!("runs version {VERSION}"));
    let text = daemon.admin_command(&["top"]).assert_success().stdout;
    assert!(text.contains(&format!("standalone node · version {VERSION}")), "{text}");
}

#[test]
fn a_node_shows_the_decision_paths_of_the_others_and_invents_nothing_for_a_dead_one() {
    let fast =
        "limit.fast = { on = '/fast', per = ['user'], sliding = '1000000/day', answer = 'memory' }";
    let mut fleet = Fleet::plan("console-ways", &format!("{POLICY}{fast}"), 3)
        .with_long_election_timeout()
        .started(3);
    let mut earlier = Vec::new();
    for (path, decision_path) in
        [("/many", "log"), ("/admin", "policy"), ("/once", "table_denial"), ("/fast", "memory")]
    {
        assert!(!earlier.contains(&json!(decision_path)), "{earlier:?}");
        earlier = await_path(fleet.node(1), path, fleet.node(0), decision_path);
    }

    fleet.kill(2);
    let dead = top(fleet.node(0))["nodes"][2].take();
    assert!(dead["profile"].is_null() && dead["is_older"] == false, "{dead}");
    shows(fleet.node(0), "overview", "excluding node 3");

    fleet.kill(1);
    await_path(fleet.node(0), "/many", fleet.node(0), "local");
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn nodes_of_the_last_release_and_of_this_build_show_each_others_details() {
    let Some(old) = last_release_binary() else { return };
    let mut fleet = Fleet::plan("console-mixed", POLICY, 3).with_long_election_timeout();
    let printed = run(&mut command_for(&old, ["--version"])).assert_success().stdout;
    let version = printed.split_whitespace().nth(1).unwrap();
    fleet.binaries[1..].fill(old);
    let fleet = fleet.started(3);

    await_path(fleet.node(1), "/many", fleet.node(0), "log");
    for node in [0, 1] {
        eventually(|| {
            let text = fleet.admin_command(node, &["top"]).assert_success().stdout;
            let nodes = text.split("\n\n").find(|table| table.starts_with("Nodes\n"));
            let count = |version| nodes.map_or(0, |table| table.matches(version).count());
            let versions = [version, VERSION].map(count);
            (versions == [2, 1]).then_some(()).ok_or(text)
        });
    }
}
