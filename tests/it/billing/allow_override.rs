//! Tests that an `allow` override stops every kind of denial, and leaves no total silently wrong.

use serde_json::{Value, json};
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, Output, avoid_midnight, eventually, http, until,
};

use crate::frontends::http_and_redis::serve_policy;

/// Each route has another cause of denials.
const DENIALS: &str = r#"schema = 1
[api.other.limit]
calls = { fixed = "1/day" }
[api.closed]
deny = [{ when = { user = "*" }, code = "closed" }]
[api.shop]
tiers = ["free", "pro"]
deny = [{ when = "/rule", code = "closed" }]
[api.shop.limit]
bucket = { on = "/bucket", per = ["user"], bucket = "1/day" }
sliding = { on = "/sliding", per = ["user"], sliding = "1/hour, 9/day" }
jobs = { on = "/jobs", per = ["user"], concurrent = 1, lease = "1h" }
level = { on = "/level", per = ["user"], level = 1 }
size = { on = "/size", cap = 1 }
credits = { on = "/credits", per = ["user"], prepaid = true }
plan = { on = "/chain", per = ["user"], fixed = "1/day", otherwise = "extra" }
extra = { per = ["user"], fixed = "1/day" }
tiered = { on = "/tier", per = ["user"], fixed.tier = { free = "block", pro = "9/day" } }
teams = { on = "/missing", per = ["team"], fixed = "9/day" }
contract = { on = "/contract", per = ["user"], fixed = "999/day" }
banned = { on = "/banned", per = ["ip"], fixed = "999/day" }
dormant = { on = "/dormant", per = ["user"], fixed = "1/day", mode = "off" }
"#;

const ROUTES: [&str; 13] = [
    "/rule",
    "/bucket",
    "/sliding",
    "/jobs",
    "/level",
    "/size",
    "/credits",
    "/chain",
    "/tier",
    "/missing",
    "/contract",
    "/banned",
    "/dormant",
];

fn operate(daemon: &Daemon, words: &str) -> Output {
    daemon.admin_command(&words.split(' ').collect::<Vec<_>>())
}

fn post(daemon: &Daemon, operation: &str, body: &Value) -> Value {
    http::post(daemon.address_for("http"), &format!("/v1/{operation}"), &body.to_string()).json()
}

/// Returns whether any of a few requests is not allowed.
fn denies(daemon: &Daemon, api: &str, path: &str) -> bool {
    let attributes = json!({ "user": "ada", "tier": "free", "ip": "192.0.2.1" });
    let mut request =
        json!({ "api": api, "method": "GET", "path": path, "attributes": attributes });
    if path == "/size" {
        request["cost"] = 2.into();
    }
    (0..4).any(|_| post(daemon, "check", &request)["decision"] != "allow")
}

fn denying_routes(daemon: &Daemon) -> Vec<&'static str> {
    ROUTES.into_iter().filter(|path| denies(daemon, "shop", path)).collect()
}

fn serve_denials(directory: &Directory) -> Daemon {
    let data = directory.0.join("data").display().to_string();
    serve_policy(&directory.write("p.toml", DENIALS), &["--data", &data])
}

#[test]
fn nothing_is_denied_until_the_override_is_removed() {
    avoid_midnight();
    let directory = Directory::new("allow-denials");
    let daemon = serve_denials(&directory);
    for words in ["contract user=ada 1/day", "banned ip=192.0.2.0/24 block", "dormant * enforce"] {
        operate(&daemon, &format!("override set shop.{words}")).assert_success();
    }
    assert_eq!(denying_routes(&daemon), ROUTES);

    let stderr = operate(&daemon, "override set shop.* * allow").assert_success().stderr;
    assert!(stderr.contains("`tollkeeper override remove 'shop.*' '*'`"), "{stderr}");
    assert_eq!(denying_routes(&daemon), [""; 0]);
    assert!(denies(&daemon, "other", "/") && denies(&daemon, "closed", "/"));
    for path in ["/rule", "/chain", "/contract"] {
        operate(&daemon, &format!("explain shop {path} user=ada")).assert_success();
    }
    daemon.wait_for_log("has stopped all denials of `shop`");

    let later = operate(&daemon, "override set shop.bucket user=ada block").assert_success();
    assert!(later.stderr.contains("nothing is denied until"), "{later:?}");
    daemon.terminate();
    daemon.wait();
    let daemon = serve_denials(&directory);
    assert_eq!(denying_routes(&daemon), [""; 0]);

    operate(&daemon, "override remove shop.* *").assert_success();
    assert_eq!(denying_routes(&daemon), ROUTES);
}

#[test]
fn the_override_expires_and_covers_an_api_without_limits() {
    let directory = Directory::new("allow-expiry");
    let daemon = serve_policy(&directory.write("p.toml", DENIALS), &["--for-tests"]);
    let check = || daemon.client_command(&["check", "closed", "/", "user=ada"]).code;
    operate(&daemon, "override set closed.* * allow --for 1h").assert_success();
    assert!(check() == 0 && !denies(&daemon, "closed", "/"));

    assert_eq!(http::post(daemon.admin, "/v1/test/advance", r#"{"by":"61min"}"#).status, 200);
    assert!(check() == 1 && denies(&daemon, "closed", "/"));

    for words in ["shop.bucket * allow", "shop.* user=ada allow"] {
        let refused = operate(&daemon, &format!("override set {words}"));
        assert!(refused.code == 2 && refused.stderr.contains("only to a whole API"), "{refused:?}");
    }
}

/// Regression: `off` for a whole API left customers with a quota override denied, and said nothing.
#[test]
fn an_override_for_all_keys_warns_of_what_still_denies() {
    let directory = Directory::new("allow-warnings");
    let daemon = serve_policy(&directory.write("p.toml", DENIALS), &[]);
    let set = |words: &str| operate(&daemon, &format!("override set {words}")).assert_success();
    set("shop.contract user=ada 1/day");
    set("shop.bucket user=ada unlimited");

    for (words, causes) in [
        ("shop.contract * shadow", [true, false, false]),
        ("shop.bucket * off", [false, false, false]),
        ("shop.* * off", [true, true, false]),
        ("shop.* * unlimited", [true, true, true]),
        ("shop.* * enforce", [false, false, false]),
        ("other.* * off", [false, false, false]),
    ] {
        let stderr = set(words).stderr;
        let found = ["more specific overrides", "deny rules", "prepaid balances"]
            .map(|cause| stderr.contains(cause));
        assert_eq!(found, causes, "{words}: {stderr}");
        assert_eq!(stderr.contains("'*' allow`"), causes.contains(&true), "{words}: {stderr}");
    }
}

/// The settings of the limit `a`, and of its fallback `b` if there is one. Each pays for 10 units.
const PRICE_MODELS: [(&str, &str); 10] = [
    ("calendar = '10/month'", ""),
    ("calendar = '10/month', charge = 'debt'", ""),
    ("calendar = '10/month', charge = 'reported'", ""),
    ("prepaid = true", ""),
    ("prepaid = true, charge = 'debt'", ""),
    ("calendar = '10/month'", "calendar = '10/month'"),
    ("calendar = '10/month'", "prepaid = true"),
    ("calendar = '10/month', split = true", "calendar = '10/month'"),
    ("calendar = '10/month', split = true, charge = 'debt'", "prepaid = true"),
    ("calendar = '10/month', split = true, charge = 'reported'", "prepaid = true"),
];

const COST: u64 = 5;

/// A customer of one price model, and the requests that the customer sends.
#[derive(Clone, Copy, Debug)]
struct Customer {
    model: usize,
    blocked_limit: Option<&'static str>,
    reserves: bool,
    requests: u64,
}

impl Customer {
    fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for (model, (a, b)) in PRICE_MODELS.into_iter().enumerate() {
            let blocks =
                [None, Some("a"), Some("b")].into_iter().take(3 - usize::from(b.is_empty()));
            // A reservation charges nothing to a single limit that counts reports.
            let can_reserve = !a.contains("reported") || !b.is_empty();
            for blocked_limit in blocks {
                for (reserves, requests) in
                    [(false, 2), (false, 4), (false, 7), (true, 2), (true, 7)]
                {
                    if can_reserve || !reserves {
                        all.push(Self { model, blocked_limit, reserves, requests });
                    }
                }
            }
        }
        all
    }

    fn subject(self) -> Value {
        let Self { model, blocked_limit, reserves, requests } = self;
        let account = format!("{}-{reserves}-{requests}", blocked_limit.unwrap_or("none"));
        json!({ "api": format!("m{model}"), "attributes": { "account": account } })
    }

    /// Returns whether the limits that can pay have enough units for all requests.
    fn is_within_quota(self) -> bool {
        let has_fallback =
            !PRICE_MODELS[self.model].1.is_empty() && self.blocked_limit != Some("b");
        self.requests * COST <= if has_fallback { 20 } else { 10 }
    }

    fn send_requests(self, daemon: &Daemon) {
        let mut request = self.subject();
        request["method"] = "GET".into();
        request["path"] = "/".into();
        request["cost"] = COST.into();
        for _ in 0..self.requests {
            let response = post(daemon, if self.reserves { "reserve" } else { "check" }, &request);
            assert_eq!(response["decision"], "allow", "{self:?}: {response}");
            let response = if self.reserves {
                post(daemon, "settle", &json!({ "reservation": response["reservation"]["id"] }))
            } else if PRICE_MODELS[self.model].0.contains("reported") {
                post(daemon, "report", &request)
            } else {
                continue;
            };
            assert!(response["error"].is_null(), "{self:?}: {response}");
        }
    }
}

/// Returns the sum of a customer's totals, and whether all of them are complete.
fn totals(daemon: &Daemon, subject: &Value) -> (u64, bool) {
    let page = http::post(daemon.admin, "/v1/history/totals", &subject.to_string()).json();
    let rows = page["totals"].as_array().unwrap();
    let units = rows.iter().map(|row| row["units"].as_u64().unwrap()).sum();
    (units, rows.iter().all(|row| row["complete"] == true))
}

fn price_policy() -> String {
    let common = "per = ['account'], keep = '40day'";
    let mut policy = "schema = 1\n".to_owned();
    for (model, (a, b)) in PRICE_MODELS.into_iter().enumerate() {
        policy += &format!("[api.m{model}]\nlog_attrs = ['account']\n");
        policy += &match b {
            "" => format!("limit.a = {{ {common}, {a} }}\n"),
            _ => format!(
                "limit.a = {{ {common}, {a}, otherwise = 'b' }}\nlimit.b = {{ {common}, {b} }}\n"
            ),
        };
    }
    policy
}

#[test]
fn totals_are_exact_within_the_quota_and_list_a_gap_beyond_it() {
    avoid_midnight();
    let directory = Directory::new("allow-totals");
    let data = directory.0.join("data").display().to_string();
    let daemon = serve_policy(&directory.write("p.toml", &price_policy()), &["--data", &data]);
    let customers = Customer::all();

    let mut grants = "limit,account,amount,id\n".to_owned();
    let mut overrides = "limit,key,quota\n".to_owned();
    for customer in &customers {
        let Customer { model, blocked_limit, .. } = *customer;
        let subject = customer.subject();
        let account = subject["attributes"]["account"].as_str().unwrap();
        let (a, b) = PRICE_MODELS[model];
        for (limit, _) in [("a", a), ("b", b)].iter().filter(|(_, text)| text.contains("prepaid")) {
            grants += &format!("m{model}.{limit},{account},10,{account}\n");
        }
        overrides.extend(
            blocked_limit.map(|limit| format!("m{model}.{limit},account={account},block\n")),
        );
    }
    overrides.extend((0..PRICE_MODELS.len()).map(|model| format!("m{model}.*,*,allow\n")));
    for (kind, text) in [("credits", grants), ("override", overrides)] {
        daemon
            .admin_command(&[kind, "import", &directory.write("rows.csv", &text)])
            .assert_success();
    }

    for customer in &customers {
        customer.send_requests(&daemon);
    }
    // Gaps are recorded in the background, so look at the exact totals last.
    let (within, beyond): (Vec<_>, Vec<_>) =
        customers.into_iter().partition(|customer| customer.is_within_quota());
    eventually(|| {
        let is_silently_wrong = |customer: &&Customer| {
            let (units, is_complete) = totals(&daemon, &customer.subject());
            units > customer.requests * COST || (units < customer.requests * COST && is_complete)
        };
        let wrong: Vec<_> = beyond.iter().filter(is_silently_wrong).collect();
        if wrong.is_empty() { Ok(()) } else { Err(wrong) }
    });
    let inexact = within
        .into_iter()
        .map(|customer| (customer, totals(&daemon, &customer.subject())))
        .filter(|(customer, found)| *found != (customer.requests * COST, true));
    let inexact: Vec<_> = inexact.collect();
    assert!(inexact.is_empty(), "{inexact:?}");
}

#[test]
fn a_skipped_rule_is_billed_and_an_unusable_attribute_leaves_a_gap() {
    avoid_midnight();
    let directory = Directory::new("allow-unusable");
    let policy = "schema = 1\n[api.shop]\nlog_attrs = ['account']\ntiers = ['pro']\n\
        deny = [{ when = { account = 'ruled' } }]\n\
        limit.a = { per = ['account'], calendar.tier = { pro = '9/month' }, keep = '40day' }";
    let daemon = serve_policy(&directory.write("p.toml", policy), &[]);
    operate(&daemon, "override set shop.* * allow").assert_success();
    for words in [["account=ruled", "tier=pro"], ["account=odd", "tier=unknown"]] {
        daemon.client_command(&[&["check", "shop", "/"], &words[..]].concat()).assert_success();
    }

    let subject = |account| json!({ "api": "shop", "attributes": { "account": account } });
    until("the total lists a gap", || totals(&daemon, &subject("odd")) == (0, false));
    assert_eq!(totals(&daemon, &subject("ruled")), (1, true));
}

/// Starts a server for `limits`, sets `overrides`, and makes one check for `known`, whose total
/// shows the gaps of all customers.
fn serve_overridden(directory: &Directory, limits: &str, overrides: &[&str]) -> Daemon {
    avoid_midnight();
    let policy = format!("schema = 1\n[api.s]\nlog_attrs = ['account']\ntiers = ['pro']\n{limits}");
    let daemon = serve_policy(&directory.write("p.toml", &policy), &[]);
    send(&daemon, "check", &json!({ "account": "known", "tier": "pro" }), 1);
    for words in overrides {
        operate(&daemon, &format!("override set s.{words}")).assert_success();
    }
    daemon
}

fn send(daemon: &Daemon, operation: &str, attributes: &Value, cost: u64) -> Value {
    let request =
        json!({ "api": "s", "method": "GET", "path": "/", "attributes": attributes, "cost": cost });
    let response = post(daemon, operation, &request);
    assert!(response["error"].is_null() && response["decision"] != "deny", "{response}");
    response
}

fn totals_of(daemon: &Daemon, account: &str) -> (u64, bool) {
    totals(daemon, &json!({ "api": "s", "attributes": { "account": account } }))
}

/// Regression: the gap went only on the links that had a charge, so a plan without `keep` hid it.
#[test]
fn a_blocked_or_unreached_limit_lists_the_gap_of_an_overrun() {
    let kept = "per = ['account'], calendar = '10/month', keep = '40day'";
    let chain = |split: bool| {
        format!(
            "limit.a = {{ per = ['account'], calendar = '10/month', otherwise = 'b', split = {split} }}\n\
             limit.b = {{ {kept} }}"
        )
    };
    for (limits, overrides) in [
        (chain(false), &["b account=ada block", "* * allow"][..]),
        (chain(true), &["b account=ada block", "* * allow"]),
        (chain(false), &["b account=ada off", "* * allow"]),
        (chain(false), &["b account=ada block", "* * shadow"]),
        (chain(true), &["a * shadow"]),
        (format!("limit.a = {{ {kept}, mode = 'shadow' }}"), &["a account=ada block"]),
        (
            format!("limit.a = {{ {kept}, mode = 'shadow', charge = 'debt' }}"),
            &["a account=ada block"],
        ),
    ] {
        let directory = Directory::new("allow-cut-links");
        let daemon = serve_overridden(&directory, &limits, overrides);
        send(&daemon, "check", &json!({ "account": "ada" }), 15);
        until(&format!("{overrides:?} leave a gap"), || totals_of(&daemon, "ada") == (0, false));
        assert!(totals_of(&daemon, "known").1, "{overrides:?}");
    }
}

/// Regression: a gateway that stopped sending the account left all totals complete.
#[test]
fn a_request_that_an_override_passes_without_a_key_leaves_a_gap() {
    let limit = |settings: &str| {
        format!(
            "limit.a = {{ per = ['account'], calendar.tier = {{ pro = '9/month' }}, \
             keep = '40day', {settings} }}"
        )
    };
    for (settings, overrides, affects_everyone) in [
        ("mode = 'enforce'", &["* * allow"][..], true),
        ("mode = 'enforce'", &["a * shadow"], true),
        ("mode = 'enforce'", &["a * off"], true),
        ("missing = 'skip'", &["* * allow"], false),
        ("missing = 'skip'", &["a * off"], false),
        ("mode = 'shadow'", &[], false),
    ] {
        let directory = Directory::new("allow-no-key");
        let daemon = serve_overridden(&directory, &limit(settings), overrides);
        send(&daemon, "check", &json!({ "tier": "pro" }), 1);
        send(&daemon, "check", &json!({ "account": "odd", "tier": "unknown" }), 1);
        until("an invalid tier leaves a gap", || totals_of(&daemon, "odd") == (0, false));
        let expected = (1, !affects_everyone);
        until(&format!("{settings}, {overrides:?}"), || totals_of(&daemon, "known") == expected);
    }
}

/// Gateways reserve on one limit and report to another, so a settlement must not bill as well.
#[test]
fn a_single_limit_that_counts_reports_bills_a_reserved_call_once() {
    let limit = "limit.a = { per = ['account'], calendar = '99/month', keep = '40day', \
        charge = 'reported' }";
    for overrides in [&[][..], &["a * shadow"], &["* * allow"]] {
        let directory = Directory::new("allow-reported");
        let daemon = serve_overridden(&directory, limit, overrides);
        let ada = json!({ "account": "ada" });
        let id = &send(&daemon, "reserve", &ada, 7)["reservation"]["id"];
        post(&daemon, "settle", &json!({ "reservation": id, "cost": 5 }));
        send(&daemon, "report", &ada, 5);
        assert_eq!(totals_of(&daemon, "ada"), (5, true), "{overrides:?}");
    }
}

#[test]
#[ignore = "starts a cluster; .ci/run runs it"]
fn every_node_allows_even_without_a_quorum() {
    avoid_midnight();
    let policy = "schema = 1\n[api.shop]\nlog_attrs = ['account']\nlimit.a = { per = ['account'], \
        calendar = '1/month', keep = '40day', when_unavailable = 'deny' }";
    let mut fleet = Fleet::plan("allow-cluster", policy, 3).with_long_election_timeout().started(3);
    fleet.wait_for("the cluster accepts the override", |fleet| {
        let output = fleet.admin_command(0, &["override", "set", "shop.*", "*", "allow"]);
        (output.code == 0 && !output.stderr.contains("confirm")).then_some(())
    });
    let request = |account: &str| json!({ "api": "shop", "method": "GET", "path": "/", "attributes": { "account": account } });
    let assert_allows = |node: &Daemon, account: &str| {
        let response = http::post(node.admin, "/v1/check", &request(account).to_string()).json();
        assert_eq!(response["decision"], "allow", "{response}");
    };
    (0..3).for_each(|node| assert_allows(fleet.node(node), "early"));

    fleet.kill(1);
    fleet.kill(2);
    (0..3).for_each(|_| assert_allows(fleet.node(0), "late"));
    fleet.restart(&[1, 2]);
    fleet.await_ready();
    let subject = json!({ "api": "shop", "attributes": { "account": "late" } });
    until("the requests are billed, or leave a gap", || {
        let (units, is_complete) = totals(fleet.node(0), &subject);
        units == 3 || !is_complete
    });
}
