//! Tests how the console and `top` show each node's decision paths, version and capacity.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Fleet, eventually, http};

use crate::compatibility::releases::binary_of_format;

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
#[ignore = "needs the program of a release; .ci/long runs it"]
fn nodes_of_format_7_and_of_this_build_show_each_others_details() {
    assert_details_are_shown(7, "0.5.0");
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn nodes_of_format_8_and_of_this_build_show_each_others_details() {
    assert_details_are_shown(8, "0.6.0");
}

fn assert_details_are_shown(format: u8, version: &str) {
    let Some(old) = binary_of_format(format) else { return };
    let name = format!("console-format-{format}");
    let mut fleet = Fleet::plan(&name, POLICY, 3).with_long_election_timeout();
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

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn a_node_of_an_older_release_shows_what_it_tells() {
    let Some(older) = binary_of_format(6) else { return };
    let mut fleet = Fleet::plan("console-older", POLICY, 3).with_long_election_timeout();
    let current = fleet.binaries[0].clone();
    fleet.binaries.fill(older);
    let mut fleet = fleet.started(3);
    fleet.stop(0);
    fleet.binaries[0] = current;
    fleet.restart(&[0]);

    await_path(fleet.node(0), "/many", fleet.node(0), "log");
    eventually(|| {
        let text = fleet.admin_command(0, &["top"]).assert_success().stdout;
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        (words.matches(" older – 1 ").count() == 2 && words.contains(VERSION))
            .then_some(())
            .ok_or(text)
    });
    shows(fleet.node(0), "overview", "excluding nodes 2, 3");
    shows(fleet.node(0), "cluster", "This node runs an older release");
    fleet.admin_command(1, &["top"]).assert_success();
}
