//! Tests how operators see limits with one counter per entry of a quota table, and requests of zero
//! cost.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, until};

const POLICY: &str = r#"
schema = 1
[api.llm]
log_attrs = ["org"]
headers.preset = "x-ratelimit"
[api.llm.limit.calls]
per = ["org", "model/entry"]
sliding.attr.model = { "haiku-*" = "3/day", "opus-*" = "2/day", "*" = "1/day" }
cost.route = { "/models" = 0, "*" = 1 }
[api.llm.limit.slots]
on = "/models"
per = ["org"]
concurrent = 1
lease = "1min"
cost = 0
"#;

fn admin(daemon: &Daemon, words: &str) -> Value {
    let words: Vec<&str> = words.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&daemon.admin_command(&words).assert_success().stdout).unwrap()
}

fn check(daemon: &Daemon, route: &str, model: &str) -> Value {
    daemon
        .client_command(&["check", "llm", route, "org=o", &format!("model={model}"), "--json"])
        .json()
        .remove(0)
}

/// The entry of each counter of `calls`, and what is left of it.
fn usage(daemon: &Daemon, subject: &str) -> Value {
    let usage = admin(daemon, &format!("usage llm {subject}"));
    let calls =
        usage["limits"].as_array().unwrap().iter().filter(|limit| limit["limit"] == "calls.day");
    calls.map(|limit| json!([limit["key"]["model/entry"], limit["remaining"]])).collect()
}

#[test]
fn operators_name_the_counter_of_an_entry_and_it_outlives_other_entries() {
    let directory = Directory::new("families");
    let daemon = Daemon::start_with(&["--policy", &directory.write("llm.toml", POLICY)]);
    let decisions = ["opus-3", "opus-4", "opus-5", "haiku-4"];
    let decisions = decisions.map(|model| check(&daemon, "POST /", model)["decision"].take());
    assert_eq!(decisions, ["allow", "allow", "deny", "allow"]);
    assert_eq!(usage(&daemon, "org=o"), json!([["haiku-*", 2], ["opus-*", 0], ["*", 1]]));
    assert_eq!(usage(&daemon, "org=o model=opus-9"), json!([["opus-*", 0]]));
    until("`top` names the entry", || {
        admin(&daemon, "top").to_string().contains("org=o model=opus-*")
    });
    let explained = daemon.admin_command(&["explain", "llm", "POST /", "org=o", "model=haiku-1"]);
    assert!(explained.stdout.contains("model/entry=haiku-*"), "{}", explained.stdout);

    let more = POLICY.replace("{ \"haiku-*\"", "{ \"a-*\" = \"7/day\", \"haiku-*\"");
    directory.write("llm.toml", &more);
    daemon.signal("HUP");
    let expected = json!([["a-*", 7], ["haiku-*", 2], ["opus-*", 0], ["*", 1]]);
    until("the new entry is in force", || usage(&daemon, "org=o") == expected);

    admin(&daemon, "override set llm.calls org=o model=opus-4 5/day --reason test");
    assert!(admin(&daemon, "override list").to_string().contains("opus-*"));
    daemon.client_command(&["reset", "llm", "POST /", "org=o", "model=haiku-*"]).assert_success();
    let expected = json!([["a-*", 7], ["haiku-*", 3], ["opus-*", 3], ["*", 1]]);
    assert_eq!(usage(&daemon, "org=o"), expected);
    let wrong = ["override", "set", "llm.calls", "org=o", "model=opos-*", "5/day", "--reason", "x"];
    let stderr = daemon.admin_command(&wrong).stderr;
    assert!(stderr.contains("its entries are a-*, haiku-*, opus-*, *"), "{stderr}");
}

#[test]
fn a_free_request_makes_no_counter_and_passes_a_block() {
    let directory = Directory::new("free");
    let daemon = Daemon::start_with(&["--policy", &directory.write("llm.toml", POLICY)]);
    let free = check(&daemon, "GET /models", "opus-4");
    assert_eq!((&free["decision"], &free["permit"]), (&json!("allow"), &Value::Null), "{free}");
    assert_eq!(free["headers"]["X-RateLimit-Remaining"], "2", "{free}");
    assert_eq!(free["limits"][0]["mode"], "enforce", "{free}");
    assert_eq!(daemon.metric(r#"tollkeeper_keys{api="llm",limit="calls.day"}"#), 0);
    admin(&daemon, "override set llm.calls org=o block --reason test");
    assert_eq!(check(&daemon, "POST /", "opus-4")["decision"], "deny");
    assert_eq!(check(&daemon, "GET /models", "opus-4")["decision"], "allow");
}
