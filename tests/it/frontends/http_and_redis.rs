//! Tests the HTTP and Redis frontends over real sockets.
//!
//! Broken, slow or hostile clients must get a clear error or a closed connection, while memory
//! stays bounded and other clients are still served.

// Some of these tests print measurements.
#![allow(clippy::print_stdout)]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tollkeeper_testkit::http::{self, send};
use tollkeeper_testkit::{Daemon, Directory, binary, lock_exclusive, report_skipped, until};

use crate::support::grpc_client;

const MIB: u64 = 1024 * 1024;

/// Requests to the ports for HTTP and Redis.
pub(crate) trait ClientPorts {
    fn resp(&self) -> SocketAddr;

    fn http(&self) -> SocketAddr;

    /// Asserts that other clients are served.
    fn assert_serves(&self);
}

impl ClientPorts for Daemon {
    fn resp(&self) -> SocketAddr {
        self.address_for("resp")
    }

    fn http(&self) -> SocketAddr {
        self.address_for("http")
    }

    fn assert_serves(&self) {
        assert_eq!(http::send(self.resp(), b"PING\r\nQUIT\r\n"), "+PONG\r\n+OK\r\n");
        let peek = r#"{"api":"media","class":"read","attributes":{"team":"x"}}"#;
        assert_eq!(http::post(self.http(), "/v1/peek", peek).status, 200);
    }
}

/// Starts a server with all frontends and the example policy `media.toml`.
pub(crate) fn serve(arguments: &[&str]) -> Daemon {
    let policy = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/policies/media.toml");
    serve_policy(policy, arguments)
}

/// Like [`serve`], with another policy.
pub(crate) fn serve_policy(policy: &str, arguments: &[&str]) -> Daemon {
    let all = ["--resp", "127.0.0.1:0", "--http", "127.0.0.1:0", "--rls", "127.0.0.1:0"];
    let policy = ["--workers", "1", "--policy", policy];
    Daemon::start_with(&[&all[..], &policy, arguments].concat())
}

#[test]
fn a_proxy_gets_the_response_for_its_client() {
    let untrusting = serve(&[]);
    let refused = untrusting.request("GET", "/v1/authorize/media", &[], "");
    assert_eq!(refused.status, 403, "{refused:?}");
    assert_eq!(
        refused.error(),
        ("FORBIDDEN".into(), "the proxy is not authorized to call the rate limiter".into())
    );
    untrusting.wait_for_log("start the daemon with --http-trusted");

    let daemon = serve(&["--http-trusted", "127.0.0.0/8", "--http-headers", "team=X-Team"]);
    let headers = ["x-forwarded-method: POST", "x-forwarded-uri: /v1/images?a=b", "x-team: t1"];
    let authorize =
        |method: &str, headers: &[&str]| daemon.request(method, "/v1/authorize/media", headers, "");
    for (index, method) in ["GET", "POST", "PUT", "HEAD"].into_iter().cycle().take(120).enumerate()
    {
        let response = authorize(method, &headers);
        assert_eq!(response.status, 200, "{index} {response:?}");
    }
    let mut answers = (0..60).map(|_| authorize("GET", &headers));
    let denied = answers.find(|response| response.status != 200).unwrap();
    assert_eq!(denied.status, 429);
    for (name, value) in
        [("retry-after", "1"), ("x-ratelimit-limit", "120"), ("content-type", "application/json")]
    {
        assert_eq!(denied.header(name), Some(value), "{denied:?}");
    }
    assert!(denied.body.contains("too_many_requests"), "{denied:?}");
    let original = ["x-original-method: GET", "x-original-url: http://h/v1/x", "x-team: t1"];
    let allowed = authorize("GET", &original);
    assert_eq!((allowed.status, allowed.header("x-ratelimit-limit")), (200, Some("1200")));
    for (headers, code) in [
        (&["x-forwarded-method: GET"][..], "BAD_REQUEST"),
        (
            &["x-forwarded-method: GET", "x-forwarded-uri: /a", "x-team: a", "x-team: b"],
            "BAD_ATTRIBUTE",
        ),
    ] {
        let refused = authorize("GET", headers);
        assert!(refused.status == 400 && refused.body.contains(code), "{refused:?}");
    }
    let refused = daemon.request("GET", "/v1/authorize/nobody", &[], "");
    assert!(refused.status == 400 && refused.body.contains("UNKNOWN_API"), "{refused:?}");
    assert_eq!(refused.error().1, "the proxy requested an unknown API");
    daemon.wait_for_log("choose one of media");
    // If the policy has only one API, the path need not name it.
    // A unit may have returned meanwhile.
    let mut statuses = (0..60).map(|_| daemon.request("GET", "/v1/authorize", &headers, "").status);
    assert_eq!(statuses.find(|status| *status != 200), Some(429));
}

/// A denial may have status 200. But a proxy that gets 200 lets the request pass.
#[test]
fn a_denial_with_status_200_is_a_denial_for_every_gateway() {
    let directory = Directory::new("status-200");
    let policy = directory.write(
        "shop.toml",
        "schema = 1
[api.shop]
deny = [{ when = '/admin', status = 200, code = 'no' }]
denied.body = '{\"errors\": [{\"message\": \"{binding.name}\"}]}'
[api.shop.limit]
points = { fixed = '1/day', align = 'first', status = 200 }
",
    );
    let daemon = serve_policy(&policy, &["--http-trusted", "127.0.0.1"]);
    let authorize = |path: &str| {
        let headers = ["x-forwarded-method: GET", &format!("x-forwarded-uri: {path}")];
        let response = daemon.request("GET", "/v1/authorize", &headers, "");
        (response.status, response.body)
    };
    assert_eq!(authorize("/"), (200, String::new()));
    assert_eq!(authorize("/"), (429, r#"{"errors": [{"message": "points"}]}"#.to_owned()));
    assert_eq!(authorize("/admin"), (403, r#"{"errors": [{"message": "no"}]}"#.to_owned()));
    let check = json!({"api": "shop", "method": "GET", "path": "/"}).to_string();
    let report = http::post(daemon.http(), "/v1/check", &check).json();
    assert_eq!((&report["decision"], &report["status"]), (&json!("deny"), &json!(200)));
    let reply = http::send(daemon.resp(), b"TOLL.CHECK shop GET /\r\nQUIT\r\n");
    assert!(reply.contains("decision\r\n$4\r\ndeny\r\n$6\r\nstatus\r\n:200\r\n"), "{reply}");
}

/// Forward-auth once replaced the policy's type, and the other frontends sent two. The first denial
/// at each of them also takes the last unit of the day.
#[test]
fn every_frontend_sends_the_policys_type_once_and_the_wait_after_the_denial() {
    let text = "schema = 1\n[api.shop]\n\
                limit.a = { per = ['user'], fixed = '1/min, 2/day', align = 'first', charge = 'always' }\n\
                denied = { type = 'text', body = '<p>{attr.user} {retry_after}' }\n\
                headers.denied.content-TYPE = 'text/html'\n";
    let directory = Directory::new("content-type");
    let flags = ["--http-trusted", "127.0.0.1", "--http-headers", "user=X-User"];
    let began = std::time::Instant::now();
    let daemon = serve_policy(&directory.write("shop.toml", text), &flags);
    let assert_is_rest_of_day = |seconds: u64| {
        let rest = 86_400 - began.elapsed().as_secs()..=86_400;
        assert!(rest.contains(&seconds), "{seconds}");
    };

    let headers = ["x-forwarded-method: GET", "x-forwarded-uri: /", "x-user: <a"];
    let [_, denied] = [(); 2].map(|()| daemon.request("GET", "/v1/authorize", &headers, ""));
    assert_eq!(denied.header("content-type"), Some("text/html"));
    assert_is_rest_of_day(denied.body.strip_prefix("<p>&lt;a ").unwrap().parse().unwrap());
    assert_eq!(denied.head.to_lowercase().matches("content-type").count(), 1);
    let refused = daemon.request("GET", "/v1/authorize", &headers[..2], "");
    assert_eq!((refused.status, refused.header("content-type")), (400, Some("application/json")));

    let check = r#"{"api":"shop","method":"GET","path":"/","attributes":{"user":"b"}}"#;
    let [_, report] = [(); 2].map(|()| http::post(daemon.http(), "/v1/check", check).json());
    assert_eq!(report["content_type"], "text/html");
    let wait = report["headers"]["Retry-After"].as_str().unwrap();
    assert_is_rest_of_day(wait.parse().unwrap());
    assert_eq!(report["headers"], json!({"Retry-After": wait, "Cache-Control": "no-store"}));

    let check = b"TOLL.CHECK shop GET / user c\r\nQUIT\r\n";
    let [_, reply] = [(); 2].map(|()| http::send(daemon.resp(), check).to_lowercase());
    assert_eq!(reply.matches("content-type").count(), 1, "{reply}");
    assert!(reply.contains("text/html"), "{reply}");
    let millis = reply.split_once("_ms\r\n:").unwrap().1.lines().next().unwrap();
    assert_is_rest_of_day(millis.parse::<u64>().unwrap().div_ceil(1000));

    let entries = [("method", "GET"), ("path", "/"), ("user", "d")];
    let mut envoy = grpc_client::Client::connect(&daemon);
    let [_, answer] = [(); 2].map(|()| envoy.check("shop", &[grpc_client::descriptor(&entries)]));
    let types = answer.headers.iter().filter(|header| header.key == "content-type");
    assert_eq!(types.map(|header| &header.value).collect::<Vec<_>>(), ["text/html"]);
    let until_reset = answer.statuses[0].until_reset.as_ref().unwrap();
    assert_is_rest_of_day(until_reset.seconds.unsigned_abs());
}

/// Once, 130 of 130 requests passed without a word because the gateway sent an attribute under
/// another name. Each frontend must say what is missing and how to send it, and so must the log.
#[test]
fn a_missing_attribute_is_loud_at_every_frontend() {
    let text = "schema = 1\n[api.pay.limit]\n\
                calls = { per = [\"account\", \"api_mode\"], bucket = \"100/s\" }\n\
                trial = { per = [\"region\"], bucket = \"100/s\", mode = \"shadow\" }\n";
    let directory = Directory::new("missing-attribute");
    let path = directory.write("pay.toml", text);
    let settings = ["--http-trusted", "127.0.0.1", "--http-headers", "X-Toll-*"];
    let daemon = serve_policy(&path, &settings);
    const MISSING: &str = "attribute `api_mode` is missing; limit `calls` needs it";

    let headers = ["x-forwarded-method: GET", "x-forwarded-uri: /x", "x-toll-account: a"];
    let wrong = [&headers[..], &["x-toll-env: live"]].concat();
    let denied = daemon.request("GET", "/v1/authorize/pay", &wrong, "");
    assert_eq!(denied.status, 400, "{denied:?}");
    let (code, message) = denied.error();
    let how = "the proxy must send it in the header `X-Toll-Api-Mode`";
    assert_eq!((&*code, message), ("BAD_ATTRIBUTE", MISSING.to_owned()));
    until("the advice is logged", || daemon.log().contains(how));
    let right = [&headers[..], &["x-toll-api-mode: live"]].concat();
    assert_eq!(daemon.request("GET", "/v1/authorize/pay", &right, "").status, 200);

    let body = r#"{"api":"pay","method":"GET","path":"/x","attributes":{"account":"a"}}"#;
    let report = http::post(daemon.address_for("http"), "/v1/check", body).json();
    assert_eq!((&report["decision"], &report["status"]), (&json!("deny"), &json!(400)));
    assert_eq!(report["error"]["message"], format!("{MISSING}: send it in `attributes`"));

    let entries = [("method", "GET"), ("path", "/x"), ("account", "a")];
    let mut envoy = grpc_client::Client::connect(&daemon);
    let answer = envoy.check("pay", &[grpc_client::descriptor(&entries)]);
    assert_eq!((answer.code, answer.metadata("status")), (grpc_client::OVER_LIMIT, Some("400")));
    let how = "send an entry `api_mode` in the descriptor";
    let error = format!("BAD_ATTRIBUTE {MISSING}: {how}");
    assert_eq!(answer.metadata("error"), Some(&*error));

    let line = daemon.wait_for_log("\"missing\":\"api_mode\"");
    let line: Value = serde_json::from_str(&line).unwrap();
    let entry = &line["fields"];
    assert_eq!(
        (&line["level"], &entry["api"], &entry["limit"]),
        (&json!("WARN"), &json!("pay"), &json!("calls"))
    );
    assert!(entry["message"].as_str().unwrap().contains("checks are rejected"), "{line}");
    // This line may come before the other one.
    let region = "\"missing\":\"region\"";
    until("the other limit is logged", || daemon.log().contains(region));
    let log = daemon.log();
    let entry = log.lines().find(|line| line.contains(region)).unwrap();
    assert!(entry.contains("would be denied") && entry.contains("\"limit\":\"trial\""), "{entry}");
    let status = daemon.admin_command(&["status", "--json"]).json().remove(0);
    let missing = &status["missing"][0];
    assert_eq!((&missing["attribute"], &missing["denials"]), (&json!("api_mode"), &json!(3)));
}

#[test]
fn the_admin_api_answers_a_peek_like_the_http_frontend() {
    let daemon = serve(&[]);
    let body = json!({"api": "media", "class": "read", "attributes": {"team": "t"}}).to_string();
    let [mut here, mut there] =
        [daemon.http(), daemon.admin].map(|address| http::post(address, "/v1/peek", &body).json());
    for report in [&mut here, &mut there] {
        report["headers"].as_object_mut().unwrap().remove("X-RateLimit-Reset");
    }
    assert_eq!(here, there);
    assert_eq!(daemon.metric("tollkeeper_requests_total{protocol=\"http\"}"), 1);
}

/// The Python client is written from `SPEC.md` alone. Its own tests start the server.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn the_python_client_agrees_with_the_server() {
    let output = Command::new("python3")
        .args(["-B", "-m", "unittest"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/python"))
        .env("TOLLKEEPER", binary())
        .output();
    let Ok(output) = output else { return report_skipped("there is no python3") };
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn invalid_redis_commands_get_an_error() {
    let daemon = serve(&[]);
    let long = "x".repeat(262_144);
    for (bytes, expected) in [
        ("*99999999\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        ("*-5\r\nPING\r\nQUIT\r\n", "+PONG\r\n+OK\r\n"),
        ("*1\r\n$99999999999\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        ("*2\r\n$4\r\nECHO\r\n$262145\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        (&long, "-ERR Protocol error: a command has at most 262144 bytes\r\n"),
        ("GET / HTTP/1.1\r\nHost: x\r\n", "-ERR wrong number of arguments for 'get'"),
        ("\x16\x03\x01\x02\r\nQUIT\r\n", "-ERR unknown command"),
    ] {
        let answer = send(daemon.resp(), bytes.as_bytes());
        assert!(answer.starts_with(expected), "{bytes:.60}: {answer}");
    }
    daemon.assert_serves();
}

#[test]
fn a_gateway_may_probe_the_port_for_checks_by_any_name() {
    let daemon = serve(&[]);
    for path in ["/livez", "/readyz"] {
        let probe = format!(
            "GET {path} HTTP/1.1\r\nhost: toll.example.com\r\nauthorization: Bearer wrong\r\n\
             connection: close\r\n\r\n"
        );
        let answer = send(daemon.http(), probe.as_bytes());
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("\r\nok\n"), "{answer}");
    }
}

#[test]
fn a_request_with_as_many_headers_as_nginx_takes_is_decided() {
    let daemon = serve(&["--http-trusted", "127.0.0.1", "--http-headers", "team=X-Team"]);
    let many: Vec<String> = (0..1000).map(|index| format!("h{index}: x")).collect();
    let own = ["x-forwarded-method: POST", "x-forwarded-uri: /v1/images", "x-team: t1"];
    let headers: Vec<&str> = many.iter().map(String::as_str).chain(own).collect();
    assert_eq!(daemon.request("GET", "/v1/authorize/media", &headers, "").status, 200);
    assert_eq!(daemon.metric("tollkeeper_checks_total{api=\"media\",decision=\"allow\"}"), 1);
}

/// Requests that exceed a maximum by more than the buffers of sockets hold, with their statuses.
pub(crate) fn oversized_requests() -> [(String, &'static str); 3] {
    let (long, post) = ("x".repeat(8 << 20), "POST /v1/check HTTP/1.1\r\nhost: x\r\n");
    let body = format!("content-type: application/json\r\ncontent-length: {}", long.len());
    [
        (format!("{post}h: {long}\r\n\r\n"), "HTTP/1.1 431"),
        (format!("{post}{}{body}\r\n\r\n{long}", "h: x\r\n".repeat(2000)), "HTTP/1.1 431"),
        (format!("{post}{body}\r\n\r\n{long}"), "HTTP/1.1 413"),
    ]
}

#[test]
fn a_proxy_can_send_all_of_an_oversized_request_and_then_read_the_refusal() {
    let daemon = serve(&[]);
    for (request, expected) in oversized_requests() {
        let (mut stream, mut answer) = (TcpStream::connect(daemon.http()).unwrap(), String::new());
        std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
        std::io::Read::read_to_string(&mut stream, &mut answer).unwrap();
        assert!(answer.starts_with(expected), "{answer}");
    }
}

/// Regression: behind Traefik, requests over their quota passed if they had huge headers. It had dropped
/// a refusal that came while it was still sending. These heads never end, so the server's patience does.
#[test]
fn a_refusal_waits_for_the_end_of_the_head() {
    let daemon = serve(&["--max-connections", "1"]);
    let connections = || daemon.metric("tollkeeper_connections{protocol=\"http\"}");
    let assert_waits = |headers: &str, expected: &str| {
        let began = Instant::now();
        let (mut stream, mut answer) = (TcpStream::connect(daemon.http()).unwrap(), [0; 12]);
        write!(stream, "GET /v1/authorize/media HTTP/1.1\r\nhost: x\r\n{headers}").unwrap();
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer, expected.as_bytes());
        assert!(began.elapsed() >= Duration::from_secs(1), "{expected}");
    };
    assert_waits(&format!("h: {}\r\n", "x".repeat(300_000)), "HTTP/1.1 431");
    until("the connection has ended", || connections() == 0);
    let _held = TcpStream::connect(daemon.http()).unwrap();
    until("the server is full", || connections() == 1);
    assert_waits("", "HTTP/1.1 503");
}

#[test]
fn an_oversized_head_over_http2_gets_431_and_its_connection_continues() {
    let daemon = serve(&[]);
    crate::security::tls::block_on(async {
        let stream = tokio::net::TcpStream::connect(daemon.http()).await.unwrap();
        let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        for (bytes, status) in [(1 << 20, 431), (300_000, 431), (200_000, 200)] {
            let request = hyper::Request::get("http://x/livez").header("h", "x".repeat(bytes));
            client = client.ready().await.unwrap();
            let (answer, _) = client.send_request(request.body(()).unwrap(), true).unwrap();
            assert_eq!(answer.await.unwrap().status(), status, "{bytes}");
        }
    });
}

#[test]
fn invalid_http_requests_get_an_error() {
    let daemon = serve(&[]);
    let many: String = (0..1100).map(|index| format!("h{index}: x\r\n")).collect();
    let long = format!("h: {}\r\n", "x".repeat(600_000));
    for (bytes, expected) in [
        (format!("GET / HTTP/1.1\r\nhost: x\r\n{many}\r\n"), "HTTP/1.1 431"),
        (format!("GET / HTTP/1.1\r\nhost: x\r\n{long}\r\n"), "HTTP/1.1 431"),
        (format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(70_000)), "HTTP/1.1 414"),
        ("nonsense nonsense nonsense nonsense\r\n\r\n".to_owned(), "HTTP/1.1 400"),
        (
            "POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n\
             content-length: 99999999999\r\nconnection: close\r\n\r\n"
                .to_owned(),
            "HTTP/1.1 413",
        ),
        (
            format!(
                "POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n\
                 transfer-encoding: chunked\r\nconnection: close\r\n\r\n80001\r\n{}",
                "x".repeat(0x80001)
            ),
            "HTTP/1.1 413",
        ),
    ] {
        let answer = send(daemon.http(), bytes.as_bytes());
        assert!(answer.starts_with(expected), "{bytes:.60}: {answer}");
    }
    daemon.assert_serves();
}

#[test]
fn a_connection_above_the_maximum_gets_an_error() {
    let daemon = serve(&["--max-connections", "4"]);
    let held: Vec<TcpStream> = (0..4)
        .flat_map(|_| [daemon.resp(), daemon.http()])
        .map(|address| TcpStream::connect(address).unwrap())
        .collect();
    let began = Instant::now();
    let full = |protocol: &str| {
        daemon.metric(&format!("tollkeeper_connections{{protocol=\"{protocol}\"}}")) == 4
    };
    while !(full("resp") && full("http")) {
        assert!(began.elapsed() < Duration::from_secs(20));
    }
    assert_eq!(send(daemon.resp(), b""), "-ERR max number of clients reached\r\n");
    assert!(send(daemon.http(), b"").starts_with("HTTP/1.1 503"));
    drop(held);
    while full("resp") || full("http") {
        assert!(began.elapsed() < Duration::from_secs(20));
    }
    daemon.assert_serves();
}

/// These clients send many requests and read no answer. The server must stop reading from them.
#[test]
#[ignore = "slow; .ci/long runs it"]
fn clients_that_never_read_use_bounded_memory() {
    let _exclusive = lock_exclusive();
    let daemon = serve(&[]);
    daemon.assert_serves();
    let before = daemon.resident_bytes();
    let check = "TOLL.CHECK media POST /v1/images team t\r\n".repeat(500);
    let info = "INFO\r\n".repeat(4000);
    let batch = |checks| {
        let check = json!({"api": "media", "class": "read", "attributes": {"team": "t"}});
        let body = json!({"checks": vec![check; checks]}).to_string();
        format!(
            "POST /v1/batch HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    // Only some clients send the largest batches. A debug build would need seconds to serve each client
    // once, and a new connection has only ten to be read.
    let (large, small) = (batch(64), batch(4).repeat(16));
    let mut held = Vec::new();
    let clients = 60;
    for index in 0..clients {
        let (address, text) = match index % 3 {
            0 => (daemon.resp(), check.as_str()),
            1 => (daemon.resp(), info.as_str()),
            _ if index < 9 => (daemon.http(), large.as_str()),
            _ => (daemon.http(), small.as_str()),
        };
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_nonblocking(true).unwrap();
        // Send until the server stops reading, which it does when its answers fill their buffer.
        let text = text.repeat(100);
        let mut sent = 0;
        while let Ok(written) = stream.write(&text.as_bytes()[sent..]) {
            sent += written;
            if sent == text.len() {
                break;
            }
        }
        held.push(stream);
    }
    daemon.assert_serves();
    std::thread::sleep(Duration::from_secs(2));
    let grown = daemon.resident_bytes().saturating_sub(before);
    println!("{clients} clients that never read: {} KiB each", grown / 1024 / clients);
    assert!(grown < clients * MIB, "{grown} bytes");
    daemon.assert_serves();
    drop(held);
}

#[test]
fn silent_connections_use_little_memory() {
    let _exclusive = lock_exclusive();
    let daemon = serve(&[]);
    daemon.assert_serves();
    let before = daemon.resident_bytes();
    let count = 400;
    let held: Vec<TcpStream> = (0..count)
        .map(|index| {
            let address = if index % 2 == 0 { daemon.resp() } else { daemon.http() };
            let mut stream = TcpStream::connect(address).unwrap();
            stream.write_all(if index % 2 == 0 { b"*3\r\n$4\r\nEC" } else { b"GET /v1" }).unwrap();
            stream
        })
        .collect();
    let began = Instant::now();
    while daemon.metric("tollkeeper_connections{protocol=\"http\"}") < count / 2 {
        assert!(began.elapsed() < Duration::from_secs(20));
    }
    let grown = daemon.resident_bytes().saturating_sub(before);
    println!("{count} silent connections: {} bytes each", grown / count);
    assert!(grown < count * 64 * 1024, "{grown} bytes");
    daemon.assert_serves();
    drop(held);
}

#[test]
#[ignore = "waits for deadlines of ten seconds; .ci/long runs it"]
fn a_request_that_is_not_finished_in_time_closes_the_connection() {
    let daemon = serve(&[]);
    let (resp, http) = (daemon.resp(), daemon.http());
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut stream = TcpStream::connect(resp).unwrap();
            // Sending a byte now and then must not extend the deadline.
            let mut answer = String::new();
            stream.write_all(b"*2\r\n$4\r\nECHO\r\n$100\r\n").unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            while began.elapsed() < Duration::from_secs(40) {
                if stream.write_all(b"x").is_err() || stream.read_to_string(&mut answer).is_ok() {
                    break;
                }
            }
            assert!(answer.starts_with("-ERR the rest of a command did not arrive"), "{answer}");
            assert!(began.elapsed() < Duration::from_secs(25), "{:?}", began.elapsed());
        });
        scope.spawn(|| {
            assert_eq!(send(http, b"GET /v1"), "");
            assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
        });
        scope.spawn(|| {
            let head = "POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n\
                        content-length: 10\r\nconnection: close\r\n\r\n{";
            assert!(send(http, head.as_bytes()).starts_with("HTTP/1.1 408"));
        });
    });
    daemon.assert_serves();
}

#[test]
fn a_reservation_is_found_from_any_frontend_and_after_a_restart() {
    let directory = Directory::new("reserve");
    let limit = "tokens = { per = ['org'], meter = 'tokens', level = 1000, cost = 2 }";
    let policy = directory.write("policy.toml", &format!("schema = 1\n[api.a.limit]\n{limit}\n"));
    let data = directory.0.join("data");
    let start = || serve_policy(&policy, &["--data", data.to_str().unwrap()]);
    let daemon = start();
    let reserve = json!({ "api": "a", "method": "GET", "path": "/", "attributes": { "org": "o" },
                          "cost": { "tokens": 100 } });
    let reserved = http::post(daemon.http(), "/v1/reserve", &reserve.to_string()).json();
    let id = reserved["reservation"]["id"].as_str().unwrap();
    daemon.terminate();
    daemon.wait();

    let daemon = start();
    let redis = |command: &str| send(daemon.resp(), format!("{command}\r\nQUIT\r\n").as_bytes());
    let usage = || {
        let report = daemon
            .admin_command(&["usage", "a", "org=o", "--json"])
            .assert_success()
            .json()
            .remove(0);
        ["used", "reserved"].map(|field| report["limits"][0][field].as_u64().unwrap())
    };
    assert_eq!(usage(), [200, 200]);
    let prolonged = redis(&format!("TOLL.PROLONG {id} @cost.tokens 900 @at_least.tokens 1"));
    assert!(prolonged.contains("open") && prolonged.contains("tokens\r\n:500\r"), "{prolonged}");
    assert!(redis(&format!("TOLL.SETTLE {id} @cost.token 1")).contains("no such meter"));
    for state in ["closed", "unknown"] {
        let settle = json!({ "reservation": id, "cost": { "tokens": 30 } }).to_string();
        assert_eq!(http::post(daemon.http(), "/v1/settle", &settle).json()["state"], state);
        assert_eq!(usage(), [60, 0]);
    }
    assert!(redis("TOLL.RESERVE a GET / org o @lease 0").starts_with("-ERR the lease"));
    assert!(redis("TOLL.RESERVE a GET / org o @cost.tokens 70 @lease 1").contains("reservation"));
    until("the reservation expires", || usage() == [60, 0]);
    assert_eq!(daemon.metric("tollkeeper_reservations_open"), 0);
}
