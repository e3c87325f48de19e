//! Tests `tollkeeper init`, and the test mode in which a client can reset the server and advance
//! its clock.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, command, http, run};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.shop]
subject.account = ["key"]
[api.shop.limit]
minute = { on = "/minute", per = ["user"], fixed = "2/min" }
month = { on = "/month", per = ["user"], calendar = "2/month", keep = "400day" }
bucket = { on = "/bucket", per = ["user"], bucket = "2/hour" }
plan = { on = "/plan", per = ["account"], level = 1 }
"#;

#[test]
fn init_writes_policies_that_pass_their_tests_without_warnings() {
    let directory = Directory::new("init");
    let at = |words: &[&str]| run(command(words).current_dir(&directory.0));
    for case in ["address", "keys", "tokens"] {
        at(&["init", case, "--api", "my-api", "--output", case]).assert_success();
        let tested = at(&["policy", "test", case]).assert_success().stdout;
        assert!(
            tested.ends_with(" passed, 0 failed\n") && !tested.contains("\n0 passed"),
            "{tested}"
        );
        let checked = at(&["policy", "check", case]).assert_success();
        assert!(checked.stdout.contains("my-api"), "{checked:?}");
        assert!(!format!("{checked:?}").contains("warning"), "{checked:?}");
    }
    directory.write("policy.toml", "mine");
    assert!(at(&["init"]).stderr.contains("policy.toml already exists"));
    assert_eq!(std::fs::read_to_string(directory.0.join("policy.toml")).unwrap(), "mine");
    for wrong in ["", "a.b", "a b", "1st", "inline"] {
        let refused = at(&["init", "--api", wrong, "--output", "-"]);
        assert!(refused.code == 2 && refused.stdout.is_empty(), "{refused:?}");
    }
}

/// How many of three requests pass.
fn passes(daemon: &Daemon, path: &str) -> usize {
    let body =
        json!({ "api": "shop", "method": "GET", "path": path, "attributes": { "user": "u" } });
    let check = || http::post(daemon.admin, "/v1/check", &body.to_string()).json();
    (0..3).filter(|_| check()["decision"] == "allow").count()
}

fn advance(daemon: &Daemon, by: &str) -> http::Response {
    http::post(daemon.admin, "/v1/test/advance", &json!({ "by": by }).to_string())
}

#[test]
fn a_test_resets_the_server_and_moves_its_clock() {
    let directory = Directory::new("for-tests");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &["--for-tests"]);
    let all = || ["/minute", "/bucket", "/month"].map(|path| passes(&daemon, path));
    // Whatever today is, the rounds stay in the first days of a month.
    while &advance(&daemon, "1day").json()["now"].as_str().unwrap()[8..10] != "02" {}
    for _ in 0..2 {
        daemon.admin_command(&["identity", "put", "key=k", "account=a"]).assert_success();
        daemon
            .admin_command(&["override", "set", "shop.minute", "*", "off", "--reason", "x"])
            .assert_success();
        let reset: Value = http::post(daemon.admin, "/v1/test/reset", "{}").json();
        assert!(reset["now"].as_str().unwrap().ends_with(":00Z"), "{reset}");
        assert!(!daemon.admin_command(&["identity", "list"]).stdout.contains("key"));
        assert_eq!(all(), [2, 2, 2]);
        let totals =
            daemon.admin_command(&["history", "totals", "shop", "--json"]).assert_success().json();
        assert_eq!(totals.iter().map(|row| &row["units"]).collect::<Vec<_>>(), [2]);
        for (by, expected) in [("1min", [2, 0, 0]), ("30min", [2, 1, 0]), ("31day", [2, 2, 2])] {
            assert_eq!(advance(&daemon, by).status, 200);
            assert_eq!(all(), expected, "{by}");
        }
    }
    assert_eq!(advance(&daemon, "-1s").status, 400);
}

#[test]
fn only_a_server_for_tests_allows_that_and_it_can_hold_nothing_of_value() {
    let directory = Directory::new("not-for-tests");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    assert_eq!(passes(&daemon, "/bucket"), 2);
    assert_eq!(advance(&daemon, "1day").status, 409);
    assert_eq!(http::post(daemon.admin, "/v1/test/reset", "{}").status, 409);
    assert_eq!(passes(&daemon, "/bucket"), 0);
    for flags in [["--data=d", "--workers=1"], ["--listen=0.0.0.0:0", "--insecure=binary"]] {
        let refused = run(command(["serve", "--for-tests"]).args(flags).current_dir(&directory.0));
        assert!(refused.stderr.contains("`--for-tests` needs"), "{refused:?}");
    }
}
