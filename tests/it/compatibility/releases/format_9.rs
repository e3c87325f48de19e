//! The state that release 0.7.0 adds to [`super::format_8`], and its expected values after loading.
//!
//! The steps that commands can express are in `format_9.txt`.

use std::fs;

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, binary, command, http};

use super::format_8::read_history;
use super::scenario::policy;
use super::steps::Steps;
use super::{LAST_FORMAT, fixtures_of_format};

/// The APIs that precede the policy of format 8.
pub(super) const POLICY: &str = include_str!("../../../fixtures/releases/policy-9.toml");

/// Returns the policy with which a recording starts. [`store`] shortens its `keep`.
pub(super) fn first_policy() -> String {
    policy(LAST_FORMAT).replace(r#"keep = "1day""#, r#"keep = "400day""#)
}

/// Runs the steps below a heading with the binary `client`.
pub(super) fn run(client: &str, daemon: &Daemon, heading: &str) -> Value {
    Steps { format: 9, client, daemon, round: "" }.run(heading, &json!({}))
}

fn post(daemon: &Daemon, path: &str, body: &Value) -> Value {
    let response = http::post(daemon.admin, path, &body.to_string());
    assert_eq!(response.status, 200, "{}", response.body);
    response.json()
}

/// Stores the state of both places, and adds the ids that the server returned to `recorded`. The
/// policy with the shorter `keep` is watched, and passes.
pub(super) fn store(client: &str, daemon: &Daemon, recorded: &mut Value) {
    recorded["queued"] = run(client, daemon, "store");
    let files = json!([{ "name": "policy.toml", "text": policy(LAST_FORMAT) }]);
    for watch in ["pending", "passed"] {
        let replaces = read_history(daemon)[0]["sequence"].take();
        let body = json!({ "origin": "watched.toml", "files": files, "watch": watch, "replaces": replaces });
        post(daemon, "/v1/policy", &body);
    }
}

/// Returns the deletions that the shorter `keep` has scheduled.
pub(super) fn read_deletions(daemon: &Daemon) -> Value {
    let files = json!([{ "name": "policy.toml", "text": policy(9) }]);
    post(daemon, "/v1/policy/deletions", &json!({ "files": files }))["deletions"].take()
}

/// Checks all values that a backup has too, and changes none. `recorded` belongs to one place.
pub(super) fn assert_values(daemon: &Daemon, recorded: &Value) {
    run(binary(), daemon, "values");
    if recorded["before_skip"].is_object() {
        run(binary(), daemon, "values after the skip");
    }

    let deletions = read_deletions(daemon);
    assert!(deletions[0]["api"] == "queued" && deletions[0]["at"].is_string(), "{deletions}");
    assert_eq!(deletions, recorded["deletions"]);

    let history = read_history(daemon);
    let mut entries = history.as_array().unwrap().iter();
    assert!(entries.any(|entry| entry["watch"] == "passed"), "{history:#}");
}

/// Releases the permit and removes the override, and checks what they have held back.
pub(super) fn assert_ends(daemon: &Daemon, recorded: &Value) {
    Steps { format: 9, client: binary(), daemon, round: "" }.run("end", &recorded["queued"]);
}

#[test]
fn the_fixtures_have_format_9() {
    let top = fixtures_of_format(9);
    for name in ["single", "node-1", "node-2"] {
        assert_eq!(fs::read(top.join(name).join("instance")).unwrap()[8], 9, "{name}");
    }
    // The format of a standalone node's backup does not reflect the policy's language.
    for (name, format) in [("single.backup", 7), ("cluster.backup", 9)] {
        let mut inspect = command(["snapshot", "inspect", "--json"]);
        let inspected = tollkeeper_testkit::run(inspect.arg(top.join(name))).assert_success();
        assert_eq!(inspected.json()[0]["data_format"], format, "{name}");
    }
}
