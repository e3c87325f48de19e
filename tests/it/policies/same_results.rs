//! Tests that a node, `explain`, `policy test` and `replay` give the same results.
//!
//! Generated steps run on a node. Its responses become the assertions of a `[[test]]`, and the
//! expected decisions of a replay. Before each check, an explanation is compared with a peek.
//!
//! The node's clock also runs between the steps. That makes no difference, because the steps are
//! whole hours apart, and no quota frees a unit in less than five minutes.

use serde_json::{Value, json};
use tollkeeper::policy::parse_time;
use tollkeeper_testkit::{Daemon, Directory, command, http, run};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::random::Random;

const SEEDS: u64 = 8;

/// The first steps are checks and reports, which an access log can express.
const LOGGED_STEPS: usize = 60;

/// The later steps include adjustments and reservations.
const STEPS: usize = 160;

/// The time between two units of the limit `queue`.
const QUEUE_INTERVAL_MS: u64 = 300_000;

const HOUR_MS: u64 = 3_600_000;

fn policy(random: &mut Random) -> String {
    let mut mode = || random.pick(&["enforce", "enforce", "shadow"]);
    let [rate_mode, window_mode] = [mode(), mode()];
    let charge = random.pick(&["allowed", "always"]);
    let split = !random.one_in(3);
    let [burst, hourly, plan, overage] = [3, 3, 60, 60].map(|end| 1 + random.below(end));
    format!(
        r#"schema = 1
[api.shop]
deny = [{{ when = "/admin", code = "staff" }}]
[api.shop.limit]
rate = {{ on = ["/api", "/ai"], per = ["user"], bucket = "24/day burst {burst}", cost.attr.size = {{ free = 0, "*" = 1 }}, mode = "{rate_mode}" }}
window = {{ on = "/api", per = ["user"], fixed = "{hourly}/hour, 6/day", charge = "{charge}", mode = "{window_mode}" }}
plan = {{ on = "/ai", per = ["user"], meter = "tokens", calendar = "{plan}/day", keep = "9day", otherwise = "overage", split = {split} }}
overage = {{ on = {{ pays = "yes" }}, per = ["user"], meter = "tokens", calendar = "{overage}/day", keep = "9day" }}
queue = {{ on = "/queue", bucket = "12/hour burst 1", delay = "10min" }}
failures = {{ on = "/login", per = ["user"], fixed = "2/day", charge = {{ status = "401" }} }}
"#
    )
}

struct Request {
    path: &'static str,
    attributes: Vec<(&'static str, &'static str)>,
    tokens: usize,
}

impl Request {
    fn new(random: &mut Random, paths: &[&'static str]) -> Self {
        let mut attributes = vec![
            ("pays", random.pick(&["yes", "yes", "no"])),
            ("size", random.pick(&["free", "small", "small"])),
        ];
        if !random.one_in(20) {
            attributes.push(("user", random.pick(&["ann", "bob"])));
        }
        Self { path: random.pick(paths), attributes, tokens: 1 + random.below(30) }
    }

    /// Returns an HTTP body that has the request and the fields of `more`.
    fn body(&self, mut more: Value) -> Value {
        (more["api"], more["method"], more["path"]) =
            ("shop".into(), "GET".into(), self.path.into());
        more["attributes"] = self.attributes.iter().copied().collect();
        more
    }

    /// Returns the request as a test step writes it.
    fn text(&self) -> String {
        let attributes = self.attributes.iter().map(|(name, value)| format!(" {name}={value}"));
        format!("GET {}{}", self.path, attributes.collect::<String>())
    }
}

/// The steps that a node has run, with its results.
struct Recording {
    node: Daemon,
    start: String,
    hours: u64,
    test_steps: Vec<String>,
    log: Vec<String>,
    /// The end of each row that `replay --decisions` must write.
    decisions: Vec<String>,
}

impl Recording {
    /// Starts a node at half past an hour. The wait for a window to end then never ties with the
    /// wait for a bucket, so the node's running clock cannot change the binding limit.
    fn start(policy_path: &str) -> Self {
        let node = serve_policy(policy_path, &["--for-tests"]);
        let mut start = http::post(node.admin, "/v1/test/reset", "{}").json();
        let minute: u64 = start["now"].as_str().unwrap()[14..16].parse().unwrap();
        start = advance(&node, &format!("{}min", 90 - minute));
        let start = start["now"].as_str().unwrap().to_owned();
        Self { node, start, hours: 0, test_steps: vec![], log: vec![], decisions: vec![] }
    }

    fn post(&self, route: &str, body: &Value) -> Value {
        let port = if route == "explain" { self.node.admin } else { self.node.address_for("http") };
        http::post(port, &format!("/v1/{route}"), &body.to_string()).json()
    }

    fn push_step(&mut self, settings: &str) {
        self.test_steps.push(format!(r#"{{ at = "{}s", {settings} }}"#, self.hours * 3600));
    }

    /// Checks a request, and reports its `status` if it is allowed.
    fn check(&mut self, mut request: Request, status: &'static str) {
        let tokens = request.tokens;
        let mut body = request.body(json!({ "cost": { "tokens": tokens } }));
        let explained = self.post("explain", &body);
        body["can_wait"] = true.into();
        assert_explains(&explained, &self.post("peek", &body));

        let checked = self.post("check", &body);
        assert_eq!(explained["decision"], checked["decision"], "{explained}\n{checked}");
        let delay = checked["delay_ms"].as_u64().unwrap_or(0).next_multiple_of(QUEUE_INTERVAL_MS);
        self.push_step(&format!(r#"{}, delay = "{delay}ms""#, assertions(&request, &checked)));

        request.attributes.push(("status", status));
        if checked["decision"] == "allow" {
            self.post("report", &request.body(json!({ "cost": { "tokens": tokens } })));
            let text = request.text();
            self.push_step(&format!(r#"report = "{text}", cost = {{ tokens = {tokens} }}"#));
        }

        let start_ms = parse_time(&self.start).unwrap().as_nanos() / 1_000_000;
        let time = start_ms + self.hours * HOUR_MS + self.log.len() as u64;
        let mut line =
            json!({ "time": time, "method": "GET", "path": request.path, "tokens": tokens });
        for (name, value) in request.attributes {
            line[name] = value.into();
        }
        self.log.push(line.to_string());
        self.decisions.push(match (checked["decision"] == "allow", &checked["binding"]) {
            (true, _) => "allow,".to_owned(),
            (false, Value::Null) if request.path == "/admin" => "deny,rule staff".to_owned(),
            (false, Value::Null) => "deny,no valid user".to_owned(),
            (false, binding) => format!("deny,{}", qualified_name(binding)),
        });
    }

    /// Adjusts a limit. A test cannot express an adjustment that changes no counter.
    fn adjust(&mut self, request: &Request, limit: &str, by: i64, only: bool) {
        let body = request.body(json!({ "limit": limit, "by": by, "only": only }));
        if self.post("adjust", &body)["counters"].as_u64() > Some(0) {
            let text = request.text();
            self.push_step(&format!(
                r#"send = "{text}", adjust = "{limit}", by = {by}, only = {only}"#
            ));
        }
    }

    /// Reserves the request's tokens, and settles with `used`.
    fn reserve(&mut self, request: &Request, used: usize) {
        let body = request.body(json!({ "cost": { "tokens": request.tokens } }));
        let reserved = self.post("reserve", &body);
        let name = format!("r{}", self.test_steps.len());
        self.push_step(&format!(r#"{}, reserve = "{name}""#, assertions(request, &reserved)));

        if let Some(id) = reserved["reservation"]["id"].as_str() {
            self.post("settle", &json!({ "reservation": id, "cost": { "tokens": used } }));
            self.push_step(&format!(r#"settle = "{name}", cost = {{ tokens = {used} }}"#));
        }
    }

    fn assert_test_passes(&self, directory: &Directory, policy: &str) {
        let (start, steps) = (&self.start, self.test_steps.join(",\n"));
        let text =
            format!("{policy}[[test]]\napi = 'shop'\nstart = '{start}'\nsteps = [\n{steps}]");
        let tested = run(&mut command(["policy", "test", &directory.write("test.toml", &text)]));
        assert_eq!(tested.code, 0, "{text}\n{tested:?}");
    }

    fn assert_replay_agrees(&self, directory: &Directory, policy: &str) {
        directory.write("log", &self.log.join("\n"));
        let words = ["replay", "--policy", "policy.toml", "log", "--decisions", "decisions"];
        run(command(words).current_dir(&directory.0)).assert_success();
        let rows = std::fs::read_to_string(directory.0.join("decisions")).unwrap();
        let replayed = rows.lines().skip(1).filter_map(|row| row.splitn(4, ',').last());
        assert_eq!(replayed.collect::<Vec<_>>(), self.decisions, "{policy}{:#?}", self.log);
    }
}

fn advance(node: &Daemon, by: &str) -> Value {
    http::post(node.admin, "/v1/test/advance", &json!({ "by": by }).to_string()).json()
}

fn qualified_name(limit: &Value) -> String {
    let parts = ["name", "window"].map(|field| limit[field].as_str());
    parts.into_iter().flatten().collect::<Vec<_>>().join(".")
}

/// Returns the settings of a test step that sends `request` and expects `response`.
fn assertions(request: &Request, response: &Value) -> String {
    let name = response["paid_by"][0].as_str().map_or_else(
        || {
            if response["decision"] == "deny" {
                qualified_name(&response["binding"])
            } else {
                String::new()
            }
        },
        str::to_owned,
    );
    let limits = response["limits"].as_array().unwrap().iter();
    let remaining: Vec<String> = limits
        .map(|limit| format!(r#""{}" = {}"#, qualified_name(limit), limit["remaining"]))
        .collect();
    format!(
        r#"send = "{}", cost = {{ tokens = {} }}, expect = "{} {name}", status = {}, remaining = {{ {} }}"#,
        request.text(),
        request.tokens,
        response["decision"].as_str().unwrap(),
        response["status"],
        remaining.join(", "),
    )
}

fn assert_explains(explained: &Value, peeked: &Value) {
    assert_eq!(explained["decision"], peeked["decision"], "{explained}\n{peeked}");
    if !peeked["error"].is_null() {
        return;
    }

    let applying =
        explained["limits"].as_array().unwrap().iter().filter(|row| row["applies"] == true);
    let mut found: Vec<_> = applying
        .map(|row| json!([row["limit"], row["remaining"], row["retry"], row["binds"]]).to_string())
        .collect();
    let row = |limit: &Value| {
        let binds = qualified_name(limit) == qualified_name(&peeked["binding"]);
        json!([qualified_name(limit), limit["remaining"], limit["retry"], binds]).to_string()
    };
    let mut expected: Vec<_> = peeked["limits"].as_array().unwrap().iter().map(row).collect();
    found.sort();
    expected.sort();
    assert_eq!(found, expected, "{explained}\n{peeked}");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn generated_steps_give_the_same_results_everywhere() {
    for seed in 0..SEEDS {
        let random = &mut Random(seed);
        let policy = policy(random);
        let directory = Directory::new(&format!("same-results-{seed}"));
        let mut recording = Recording::start(&directory.write("policy.toml", &policy));

        for step in 0..STEPS {
            if step == LOGGED_STEPS {
                recording.assert_replay_agrees(&directory, &policy);
            }
            if random.one_in(12) {
                let hours = random.pick(&[1, 1, 3, 20]);
                advance(&recording.node, &format!("{hours}hour"));
                recording.hours += hours;
            }

            match if step < LOGGED_STEPS { None } else { Some(random.below(8)) } {
                Some(0 | 1) => {
                    let limit = random.pick(&["plan", "plan", "overage"]);
                    let by = random.below(60) as i64 - 40;
                    recording.adjust(&Request::new(random, &["/ai"]), limit, by, random.one_in(3));
                }
                Some(2) => {
                    let limit = random.pick(&["rate", "window", "window.day"]);
                    let by = random.pick(&[-2, -1, 1]);
                    recording.adjust(&Request::new(random, &["/api"]), limit, by, false);
                }
                Some(3) => recording.reserve(&Request::new(random, &["/ai"]), random.below(40)),
                _ => {
                    let paths =
                        ["/ai", "/ai", "/api", "/api", "/queue", "/queue", "/login", "/admin"];
                    recording.check(Request::new(random, &paths), random.pick(&["200", "401"]));
                }
            }
        }
        recording.assert_test_passes(&directory, &policy);
    }
}

/// Regression: a test's refund missed the overage that the customer had since opted out of, and
/// left 29 units of the plan.
#[test]
fn a_refund_reaches_a_fallback_that_the_request_does_not_match() {
    let policy = r#"schema = 1
[api.shop.limit]
plan = { per = ["team"], meter = "tokens", calendar = "100/year", keep = "800day", otherwise = "overage", split = true }
overage = { per = ["team"], meter = "tokens", calendar = "500/year", keep = "800day", on = { pays = "yes" } }
"#;
    let directory = Directory::new("same-results-refund");
    let mut recording = Recording::start(&directory.write("policy.toml", policy));
    let request = |pays, tokens| Request {
        path: "/",
        attributes: vec![("team", "t1"), ("pays", pays)],
        tokens,
    };
    let check = |recording: &mut Recording, request: Request| {
        let body = request.body(json!({ "cost": { "tokens": request.tokens } }));
        let checked = recording.post("check", &body);
        recording.push_step(&assertions(&request, &checked));
        checked
    };

    check(&mut recording, request("yes", 120));
    recording.adjust(&request("no", 0), "plan", -30, false);
    assert_eq!(check(&mut recording, request("no", 1))["limits"][0]["remaining"], 9);
    recording.assert_test_passes(&directory, policy);
}

/// Regression: `explain` said that a request from an unknown address would be allowed.
#[test]
fn explain_denies_an_unknown_address_that_a_limit_needs() {
    let policy =
        "schema = 1\n[api.shop.limit]\noffice = { on = { ip = '10.0.0.0/8' }, fixed = '5/day' }\n";
    let directory = Directory::new("same-results-address");
    let recording = Recording::start(&directory.write("policy.toml", policy));
    let request = Request { path: "/", attributes: vec![("ip", "(not an address)")], tokens: 0 };
    let body = request.body(json!({}));

    assert_eq!(recording.post("check", &body)["decision"], "deny");
    let explained = recording.post("explain", &body);
    assert_eq!(explained["decision"], "deny", "{explained}");
    assert_eq!(explained["limits"][0]["binds"], true, "{explained}");
}
