//! Tests the admin port: metrics, checks over HTTP, readiness and `tollkeeper status`.

use std::collections::{HashMap, HashSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tollkeeper_protocol::client::{CheckArgs, Client};
use tollkeeper_protocol::request::{Form, InlineLimit, InlineQuota};
use tollkeeper_protocol::status::Retry;
use tollkeeper_testkit::http::{self, Response};
use tollkeeper_testkit::{Daemon, Directory, command, relaxed_options, run};

use crate::frontends::graceful_shutdown::never_read;

/// Requests to the admin port.
trait AdminPort {
    fn get(&self, path: &str) -> Response;

    fn post(&self, path: &str, body: &str) -> Response;

    fn check(&self, body: &Value) -> Value;

    fn send(&self, request: &str) -> Response;
}

impl AdminPort for Daemon {
    fn get(&self, path: &str) -> Response {
        http::get(self.admin, path)
    }

    fn post(&self, path: &str, body: &str) -> Response {
        http::post(self.admin, path, body)
    }

    fn check(&self, body: &Value) -> Value {
        let response = self.post("/v1/check", &body.to_string());
        assert_eq!(response.status, 200, "{}", response.body);
        response.json()
    }

    fn send(&self, request: &str) -> Response {
        Response::parse(&http::send(self.admin, request.as_bytes())).unwrap()
    }
}

/// Parses a page in Prometheus' text format, strictly by its grammar.
fn samples(page: &str) -> HashMap<String, f64> {
    let mut samples = HashMap::new();
    let (mut helps, mut types): (HashSet<&str>, HashMap<&str, &str>) = Default::default();
    let is_name = |name: &str| {
        !name.is_empty()
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
    };
    assert!(page.ends_with('\n'));
    for line in page.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').unwrap();
            assert!(is_name(name) && !help.is_empty() && helps.insert(name), "{line}");
            continue;
        }
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
            assert!(types.insert(name, kind).is_none(), "{line}");
            continue;
        }
        let (series, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
        let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
        assert!(value.is_finite(), "{line}");
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        let family = ["_bucket", "_sum", "_count"]
            .iter()
            .filter_map(|suffix| name.strip_suffix(suffix))
            .find(|family| types.get(family) == Some(&"histogram"))
            .unwrap_or(name);
        assert!(is_name(name) && helps.contains(family) && types.contains_key(family), "{line}");
        assert_eq!(types[family] == "counter", family.ends_with("_total"), "{line}");
        let mut rest = labels;
        while rest != "}" {
            let (label, value) = rest.split_once("=\"").unwrap_or_else(|| panic!("{line}"));
            assert!(is_name(label), "{line}");
            let end = value
                .char_indices()
                .scan(false, |escaped, (at, char)| {
                    let ends = char == '"' && !*escaped;
                    *escaped = char == '\\' && !*escaped;
                    Some((at, ends))
                })
                .find_map(|(at, ends)| ends.then_some(at))
                .unwrap_or_else(|| panic!("{line}"));
            rest = &value[end + 1..];
            rest = rest.strip_prefix(',').unwrap_or(rest);
        }
        assert!(samples.insert(series.to_owned(), value).is_none(), "{line} twice");
    }
    samples
}

fn image(team: &str) -> Value {
    let attributes = json!({ "team": team, "request_id": "r1" });
    json!({ "api": "media", "method": "POST", "path": "/v1/images", "attributes": attributes })
}

#[test]
fn metrics_count_checks_in_prometheus_format() {
    let daemon = Daemon::start();
    let before = samples(&daemon.get("/metrics").body);
    let mut bulk = image("t1");
    bulk["cost"] = json!(119);
    assert_eq!(daemon.check(&bulk)["decision"], "allow");
    assert_eq!(daemon.check(&image("t1"))["decision"], "allow");
    assert_eq!(daemon.check(&bulk)["decision"], "deny");
    let unmatched = json!({ "api": "media", "method": "DELETE", "path": "/v1/images" });
    assert_eq!(daemon.check(&unmatched)["limits"], json!([]));
    daemon.check(&json!({ "api": "media", "class": "read" }));
    assert_eq!(daemon.post("/v1/peek", &image("t9").to_string()).status, 200);
    assert_eq!(daemon.post("/v1/check", "{}").status, 400);

    let response = daemon.get("/metrics");
    let kind = response.header("content-type").unwrap();
    assert!(kind.starts_with("text/plain; version=0.0.4"), "{kind}");
    let after = samples(&response.body);
    let grown = |series: &str| after[series] - before[series];
    let checks = |decision: &str| {
        grown(&format!("tollkeeper_checks_total{{api=\"media\",decision=\"{decision}\"}}"))
    };
    assert_eq!(
        ["allow", "deny", "unavailable", "error"].map(checks),
        [3.0, 2.0, 0.0, 0.0],
        "each check once, peeks not"
    );
    assert_eq!(grown("tollkeeper_unmatched_total{api=\"media\"}"), 1.0);
    let missing = "tollkeeper_missing_attributes_total{api=\"media\",attribute=\"team\"}";
    assert_eq!(grown(missing), 1.0);
    let images = "api=\"media\",limit=\"images_post\"";
    let decisions = |outcome: &str| {
        grown(&format!("tollkeeper_decisions_total{{{images},outcome=\"{outcome}\"}}"))
    };
    assert_eq!(["allow", "deny"].map(decisions), [2.0, 1.0]);
    assert_eq!(grown(&format!("tollkeeper_units_total{{{images}}}")), 120.0);
    assert_eq!(grown(&format!("tollkeeper_keys{{{images}}}")), 1.0);
    assert_eq!(grown("tollkeeper_requests_total{protocol=\"admin\"}"), 8.0);
    assert_eq!(grown("tollkeeper_request_errors_total{protocol=\"admin\"}"), 1.0);
    let duration = "tollkeeper_decision_duration_seconds";
    assert_eq!(grown(&format!("{duration}_count{{protocol=\"admin\"}}")), 6.0);
    assert_eq!(after[&format!("{duration}_bucket{{protocol=\"admin\",le=\"+Inf\"}}")], 6.0);
    assert_eq!(after["tollkeeper_keys_max"], 16_777_216.0);
    assert!(after["process_resident_memory_bytes"] > 1e6 && after["process_open_fds"] > 3.0);
    // No label contains the value of a request's attribute.
    assert!(!response.body.contains("t1\"") && !response.body.contains("t9"));
}

#[test]
fn a_check_over_http_gets_the_same_answer_as_over_the_binary_protocol() {
    let daemon = Daemon::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = Client::connect(daemon.address.to_string(), relaxed_options()).await.unwrap();
        let handle = client.prepare("media", None).await.unwrap();
        let arguments = |cost: u64| {
            CheckArgs::new()
                .value("method", "POST")
                .value("path", "/v1/images")
                .value("team", "t1")
                .value("request_id", "r1")
                .cost("requests", cost)
                .form(Form::FULL)
        };
        let description = handle.description();
        // Both protocols use the same bucket.
        for (cost, decision) in [(50, "allow"), (50, "allow"), (100, "deny"), (200, "deny")] {
            let mut body = image("t1");
            body["cost"] = json!(cost);
            let path = if decision == "allow" { "/v1/check" } else { "/v1/peek" };
            let began = Instant::now();
            let response = daemon.post(path, &body.to_string());
            let by_http = response.json();
            let binary = client.peek(&handle, &arguments(cost)).await.unwrap();
            // The server has another clock than this test.
            let took = began.elapsed() * 2;
            assert_eq!(by_http["decision"], decision);

            let numbers = &binary.numbers.as_ref().unwrap().limits[0];
            let limit = &by_http["limits"][0];
            let name = &description.limits[usize::from(numbers.index)].name;
            assert_eq!((&limit["name"], &limit["kind"]), (&json!(name), &json!("bucket")));
            assert_eq!(by_http["binding"], json!({ "name": name, "window": null }));
            assert_eq!(limit["limit"], numbers.limit);
            // One unit returns per second, and the binary protocol was queried a little later.
            let remaining = limit["remaining"].as_u64().unwrap();
            assert!(
                (remaining..=remaining + 1 + took.as_secs()).contains(&numbers.remaining),
                "{by_http}"
            );
            let later = limit["full_ns"].as_u64().unwrap() - numbers.full_nanos;
            assert!(Duration::from_nanos(later) < took, "{by_http}");
            if decision == "allow" {
                continue;
            }
            // Neither request was charged, so the answers are the same.
            assert!(!binary.is_allowed());
            let rendered = binary.rendered.as_ref().unwrap();
            assert_eq!(by_http["status"], rendered.status);
            assert_eq!(by_http["content_type"], rendered.content_type);
            assert_eq!(limit["retry_after_ns"].is_null(), cost > 120, "{by_http}");
            assert_eq!(matches!(binary.retry, Retry::Never), cost > 120);
            let headers = by_http["headers"].as_object().unwrap();
            assert_eq!(headers.len(), rendered.headers.len());
            for (name, value) in &rendered.headers {
                // Except for headers that count down.
                if !name.ends_with("Remaining") && name != "Retry-After" {
                    assert_eq!(headers[name].as_str().unwrap().as_bytes(), value, "{name}");
                }
            }
            let body = by_http["body"].as_str().unwrap();
            assert!(body.contains("\"request_id\": \"r1\""), "{body}");
            if cost > 120 {
                assert_eq!(body.as_bytes(), rendered.body.as_ref().unwrap());
            }
        }
    });
}

#[test]
fn metrics_count_each_protocol_separately() {
    let daemon = Daemon::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = runtime.block_on(async {
        let client = Client::connect(daemon.address.to_string(), relaxed_options()).await.unwrap();
        let read = client.prepare("media", Some("read")).await.unwrap();
        for _ in 0..3 {
            client.check(&read, &CheckArgs::new().value("team", "t1")).await.unwrap();
        }
        let quota = InlineQuota::Bucket { units: 10, window_nanos: 60_000_000_000, burst: 10 };
        for _ in 0..2 {
            let limit = InlineLimit { cost: 7, quota, key: b"k" };
            client.check_inline(&[limit], Form::TERSE).await.unwrap();
        }
        client
    });
    let metrics = samples(&daemon.get("/metrics").body);
    let is = |series: &str, value: f64| assert_eq!(metrics[series], value, "{series}");
    is("tollkeeper_checks_total{api=\"media\",decision=\"allow\"}", 3.0);
    is("tollkeeper_decisions_total{api=\"media\",limit=\"read\",outcome=\"allow\"}", 3.0);
    is("tollkeeper_checks_total{api=\"inline\",decision=\"allow\"}", 1.0);
    is("tollkeeper_checks_total{api=\"inline\",decision=\"deny\"}", 1.0);
    is("tollkeeper_units_total{api=\"inline\",limit=\"inline\"}", 7.0);
    is("tollkeeper_keys{api=\"inline\",limit=\"inline\"}", 1.0);
    // HELLO, PREPARE, three checks and two inline checks. No HTTP request came before this one.
    is("tollkeeper_requests_total{protocol=\"binary\"}", 7.0);
    is("tollkeeper_requests_total{protocol=\"admin\"}", 0.0);
    is("tollkeeper_connections{protocol=\"binary\"}", 1.0);
    is("tollkeeper_connections_max{protocol=\"binary\"}", 10_000.0);
    drop(client);
}

#[test]
fn an_invalid_request_gets_an_error_that_names_the_problem() {
    let daemon = Daemon::start();
    for (body, code, words) in [
        ("{", "BAD_REQUEST", "not JSON"),
        (r#"{"api":"media","class":"read","klass":1}"#, "BAD_REQUEST", "unknown field `klass`"),
        (r#"{"api":"media","class":"read","api":"x"}"#, "BAD_REQUEST", "field `api` appears twice"),
        (r#"{"api":"media","class":"read","cost":"5"}"#, "BAD_COST", "but is \"5\""),
        (r#"{"api":"nope","class":"read"}"#, "UNKNOWN_API", "choose one of media"),
        (r#"{"api":"media","class":"nope"}"#, "UNKNOWN_CLASS", "images_post"),
    ] {
        let response = daemon.post("/v1/check", body);
        let (found, message) = response.error();
        assert_eq!((response.status, found.as_str()), (400, code), "{message}");
        assert!(message.contains(words), "{message}");
    }
    let oversized = daemon.post("/v1/check", &" ".repeat(524_289));
    assert_eq!((oversized.status, oversized.error().0.as_str()), (413, "TOO_LARGE"));
    assert!(oversized.error().1.contains("524289") && oversized.error().1.contains("524288"));
    // A body of unknown length is not read beyond the maximum either.
    let chunk = format!("81000\r\n{}\r\n0\r\n\r\n", " ".repeat(0x81000));
    let chunked_with = |chunks: &str| {
        daemon.send(&format!(
            "POST /v1/check HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
             content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n{chunks}"
        ))
    };
    let chunked = chunked_with(&chunk);
    assert_eq!((chunked.status, chunked.error().0.as_str()), (413, "TOO_LARGE"));

    let form =
        "POST /v1/check HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}";
    assert_eq!(daemon.send(form).status, 415);
    let wrong_method = daemon.get("/v1/check");
    assert_eq!((wrong_method.status, wrong_method.error().1.contains("must be POST")), (405, true));
    let wrong_path = daemon.get("/nope");
    assert_eq!((wrong_path.status, wrong_path.error().1.contains("/metrics")), (404, true));
    assert_eq!(daemon.send("\x16\x03\x01 not HTTP\r\n\r\n").status, 400);
    let head = format!("GET /livez HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(20_000));
    assert_eq!(daemon.send(&head).status, 431);
    let headers = format!("GET /livez HTTP/1.1\r\n{}\r\n", "x: y\r\n".repeat(65));
    assert_eq!(daemon.send(&headers).status, 431);
    assert_eq!(daemon.get("/livez").status, 200);
}

#[test]
fn a_check_that_cannot_be_decided_is_answered_by_when_unavailable() {
    let directory = Directory::new("admin");
    let policy = "schema = 1\n\
        [api.a]\nclass.open = [\"GET /open\"]\nclass.shut = [\"GET /shut\"]\n[api.a.limit]\n\
        open = { on = \"open\", per = [\"user\"], bucket = \"9/min\", when_unavailable = \"allow\" }\n\
        shut = { on = \"shut\", per = [\"user\"], bucket = \"9/min\", when_unavailable = \"deny\" }\n";
    let policy = directory.write("a.toml", policy);
    let daemon = Daemon::start_with(&["--max-keys", "1", "--policy", &policy]);
    let check = |class: &str, attributes: Value| {
        daemon.check(&json!({ "api": "a", "class": class, "attributes": attributes }))
    };
    let first = check("open", json!({ "user": "u1" }));
    assert_eq!((&first["decision"], &first["error"]), (&json!("allow"), &Value::Null));
    for (class, attributes, code, decision, status) in [
        ("open", json!({ "user": "u2" }), "TABLE_FULL", "allow", 200),
        ("shut", json!({ "user": "u2" }), "TABLE_FULL", "deny", 429),
        // A missing attribute is no outage.
        ("open", json!({}), "BAD_ATTRIBUTE", "deny", 400),
        ("shut", json!({}), "BAD_ATTRIBUTE", "deny", 400),
    ] {
        let report = check(class, attributes);
        let found = (&report["decision"], &report["status"], &report["error"]["code"]);
        assert_eq!(found, (&json!(decision), &json!(status), &json!(code)), "{class}");
        assert!(report["binding"].is_null() && report["body"].is_null());
    }
    // A peek needs no new counter, and the metric does not count it as a check.
    let body = json!({ "api": "a", "class": "shut", "attributes": { "user": "u2" } });
    let peek = daemon.post("/v1/peek", &body.to_string());
    assert!(peek.body.contains("\"remaining\":9"), "{}", peek.body);
    let metrics = samples(&daemon.get("/metrics").body);
    assert_eq!(metrics["tollkeeper_unavailable_total{api=\"a\"}"], 2.0);
    assert_eq!(metrics["tollkeeper_missing_attributes_total{api=\"a\",attribute=\"user\"}"], 2.0);
    let status = daemon.admin_command(&["status"]).stdout;
    assert!(status.contains("\n             2 in a for lack of `user` · the last "), "{status}");
    assert_eq!(metrics["tollkeeper_keys{api=\"a\",limit=\"open\"}"], 1.0);
}

#[test]
fn a_stopping_server_is_unready_before_it_closes_connections() {
    let daemon = Daemon::start();
    for path in ["/livez", "/readyz", "/healthz", "/healthcheck"] {
        let response = daemon.get(path);
        assert_eq!((response.status, response.body.as_str()), (200, "ok\n"));
    }
    let verbose = daemon.get("/readyz?verbose").body;
    assert!(verbose.contains("[+] policy ok: built-in example \"media\""), "{verbose}");

    // The server waits for this client as long as it may. For an idle one it waits only 100 ms.
    let stuck = never_read(&daemon);
    let mut probe = TcpStream::connect(daemon.admin).unwrap();
    probe.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    daemon.terminate();
    let began_at = Instant::now();
    let refused = loop {
        assert!(began_at.elapsed() < Duration::from_secs(5), "the server never became unready");
        probe.write_all(b"GET /readyz HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let mut bytes = [0; 4096];
        let count = probe.read(&mut bytes).unwrap();
        assert!(count > 0, "the server closed the admin address while it was ready");
        let response = Response::parse(std::str::from_utf8(&bytes[..count]).unwrap()).unwrap();
        if response.status != 200 {
            break response;
        }
    };
    assert_eq!(refused.status, 503);
    assert!(refused.body.contains("[-] serving failed: the node is draining"), "{}", refused.body);
    drop(stuck);
    let admin = daemon.admin;
    assert!(daemon.wait().0.success());
    assert!(began_at.elapsed() < Duration::from_secs(4));
    assert!(TcpStream::connect(admin).is_err());
}

#[test]
fn status_shows_a_summary_or_that_the_server_cannot_be_reached() {
    let daemon = Daemon::start_with(&["--max-keys", "1000", "--max-connections", "7"]);
    for _ in 0..3 {
        daemon.check(&image("t1"));
    }
    let mut never = image("t1");
    never["cost"] = json!(121);
    daemon.check(&never);
    let admin = daemon.admin.to_string();
    let status = |arguments: &[&str]| {
        let mut command = command(["status", "--admin", &admin]);
        // The command must ignore the proxy settings of the environment.
        command.env("http_proxy", "http://127.0.0.1:1").env("HTTP_PROXY", "http://127.0.0.1:1");
        run(command.args(arguments))
    };
    let text = status(&[]).stdout;
    for words in [
        "built-in example \"media\" · version ",
        "keys         1 of 1000 · table",
        "checks       4 · ",
        "denials      1 · ",
        "connections  0 of 7",
    ] {
        assert!(text.contains(words), "{words:?} is not in\n{text}");
    }
    let images = text.lines().find(|line| line.contains("images_post")).unwrap();
    let cells: Vec<&str> = images.split_whitespace().collect();
    assert_eq!(cells, ["media", "images_post", "bucket", "enforce", "1", "800", "1", "4", "0"]);

    let found = status(&["--json"]).json().remove(0);
    assert_eq!((&found["checks"]["total"], &found["denials"]["total"]), (&json!(4), &json!(1)));
    assert_eq!(found["apis"], json!(["media"]));
    assert!(found["checks"]["per_second"].as_f64().unwrap() > 0.0);

    drop(daemon);
    let output = status(&[]);
    let expected = format!("tollkeeper: cannot reach {admin}; is `tollkeeper serve` running?\n");
    assert_eq!((output.code, output.stderr), (2, expected));
}
