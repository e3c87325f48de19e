//! Tests what `explain`, overrides and the console tell operators about an exhausted token plan.

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Directory, Output, avoid_midnight, http};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.llm]
log_attrs = ["account"]
[api.llm.limit]
plan = { per = ["account"], meter = "tokens", calendar = "1234567/month", otherwise = "overage" }
overage = { per = ["account"], meter = "tokens", calendar = "500/month", keep = "9day" }
pictures = { per = ["account"], meter = "images", calendar = "5/month", keep = "9day" }
"#;

struct Llm {
    daemon: Daemon,
    directory: Directory,
}

impl Llm {
    /// The account `a` has spent its plan.
    fn start(name: &str) -> Self {
        avoid_midnight();
        let directory = Directory::new(&format!("spent-{name}"));
        let llm = Self { daemon: serve_policy(&directory.write("p.toml", POLICY), &[]), directory };
        llm.spend("account=a", "tokens=1234567");
        llm
    }

    fn spend(&self, who: &str, cost: &str) {
        self.daemon
            .client_command(&["check", "llm", "GET /", who, "--cost", cost])
            .assert_success();
    }

    fn run(&self, words: &str) -> Output {
        self.daemon.admin_command(&words.split(' ').collect::<Vec<_>>())
    }

    fn assert_shown(&self, query: &Value, words: &str) {
        let page = http::post(self.daemon.admin, "/v1/console", &query.to_string()).body;
        assert!(page.contains(words), "{words} is not in {page}");
    }
}

/// Regression: without a cost, `explain` checked 0 tokens, and said that the exhausted plan allows
/// and pays.
#[test]
fn explain_needs_no_cost_to_see_that_a_limit_is_exhausted() {
    let llm = Llm::start("explain");
    let report = llm.run("explain llm / account=a --json").assert_success().json().remove(0);
    let payer = report["limits"].as_array().unwrap().iter().find(|limit| limit["pays"] == true);
    assert_eq!(payer.unwrap()["limit"], "overage.month");

    llm.spend("account=a", "tokens=500");
    llm.spend("account=b", "images=5");
    for request in ["account=a", "account=b", "account=b --cost tokens=7"] {
        let Output { code, stdout, .. } = llm.run(&format!("explain llm / {request}"));
        assert!(code == 1 && stdout.contains("no cost was given"), "{stdout}");
    }
    llm.run("explain llm / account=a --cost tokens=0").assert_success();
    assert!(!llm.run("explain llm / account=c").assert_success().stdout.contains("no cost"));

    let query = json!({ "page": "explain", "api": "llm", "request": "/", "who": "account=a" });
    llm.assert_shown(&query, "Denied by");
}

#[test]
fn an_override_says_if_requests_will_not_be_billed() {
    let llm = Llm::start("override");
    let file = llm.directory.write("f", "api,limit,account,mode\nllm,pictures,z,off\n");
    for (words, warns) in [
        ("set llm.pictures account=b off", true),
        ("set llm.pictures.month account=c shadow", true),
        ("set llm.pictures account=d unlimited", false),
        ("set llm.plan account=e off", true),
        ("set llm.overage account=f off", false),
        (&format!("import {file}"), true),
    ] {
        let stderr = llm.run(&format!("override {words}")).assert_success().stderr;
        assert_eq!(
            stderr.contains("not be billed") && stderr.contains("`unlimited`"),
            warns,
            "{stderr}"
        );
    }

    llm.spend("account=d", "images=777");
    assert!(llm.run("history totals llm").assert_success().stdout.contains("777"));
}

#[test]
fn the_console_shows_amounts_with_separators_and_their_meter() {
    let llm = Llm::start("console");
    let subject = json!({ "page": "subject", "api": "llm", "who": "account=a" });
    let explain = json!({ "page": "explain", "api": "llm", "request": "/", "who": "account=a" });
    for query in [&subject, &explain] {
        llm.assert_shown(query, "1,234,567 tokens");
    }
    let limit = json!({ "page": "limits", "limit": "llm.plan.month" });
    for query in [subject, json!({ "page": "limits" }), limit] {
        llm.assert_shown(&query, "1,234,567/month (tokens)");
    }
}
