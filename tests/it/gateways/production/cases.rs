//! The rows of the manual's tables. Each case sends requests, and returns what its caller saw.

use std::io::Write;

use bytes::Bytes;
use hyper::Request;
use tollkeeper_testkit::{WAIT_TIMEOUT, until};

use super::QUIET_PERIOD;
use super::application::WEBSOCKET_KEY;
use super::caller::{Caller, has_policy_headers, read_until};
use super::grpc;

/// What a caller saw.
pub(super) struct Seen {
    pub(super) method: &'static str,
    /// The number of requests that were allowed.
    pub(super) allowed: u64,
    /// The status that each report must have.
    pub(super) status: u16,
    /// The problems that the caller noticed.
    pub(super) remarks: Vec<&'static str>,
}

/// A row's title, and its test.
type Case = (&'static str, fn(&Caller<'_>) -> Seen);

pub(super) const ALL_GATEWAYS: &[Case] = &[
    ("Keep-alive", keep_alive),
    ("Concurrent HTTP/2 requests", http2),
    ("Denial", denial),
    ("Upstream has its own rate limit headers", own_headers),
    ("Caller sends gRPC and rate limit headers", forged_headers),
    ("Static file", |caller| one(caller, "GET", "/site/file.txt", 200, "file")),
    ("Single-page app", |caller| one(caller, "GET", "/site/orders/7", 200, "home")),
    ("Upstream fails, with an error page", upstream_fails),
    ("Upstream is retried", |caller| one(caller, "GET", "/retry/once", 200, "hello")),
    ("Streaming response", streaming),
    ("Caller disconnects before the response", disconnect_before_response),
    ("Caller disconnects during the response", disconnect_during_response),
    ("WebSocket", websocket),
    ("gRPC success", |caller| grpc_call(caller, "Login", "0", 200)),
    ("gRPC error before any message", |caller| grpc_call(caller, "Refuse", "16", 401)),
    ("gRPC error in trailers", |caller| grpc_call(caller, "Break", "16", 401)),
    ("gRPC bidirectional stream", grpc_stream),
    ("gRPC denial", grpc_denial),
];

pub(super) const NGINX_ONLY: &[Case] = &[
    ("`index`", |caller| one(caller, "GET", "/site/", 200, "home")),
    ("Missing static file", missing_file),
    ("`rewrite`", |caller| one(caller, "POST", "/old/ok", 200, "hello")),
    ("`try_files` to a named location", |caller| one(caller, "POST", "/named/", 200, "hello")),
    ("`proxy_intercept_errors`", |caller| one(caller, "POST", "/intercept/", 404, "not here")),
    ("`error_page` replaces a 401 with a 200", |caller| {
        failed_login(caller, "/login/page", 200, "home")
    }),
    ("`error_page` replaces a 401 with another upstream's 404", |caller| {
        failed_login(caller, "/login/custom", 404, "missing")
    }),
    ("`error_page` falls back after a 404", |caller| one(caller, "GET", "/fallback/", 200, "home")),
    ("Upstream is retried after a 404", |caller| one(caller, "GET", "/missing/once", 200, "hello")),
    ("`error_page` after a timeout", |caller| one(caller, "POST", "/slow/hang", 504, "sorry")),
    ("`error_page` to a backup upstream", |caller| one(caller, "POST", "/backup/", 200, "hello")),
    ("`X-Accel-Redirect` out of a limited location", |caller| {
        one(caller, "POST", "/v1/download", 200, "file")
    }),
    ("`X-Accel-Redirect` to a limited location", |caller| {
        one(caller, "POST", "/v1/handoff", 200, "hello")
    }),
    ("Redirect from an unlimited location", |caller| one(caller, "POST", "/open/", 200, "hello")),
    ("SSI, `mirror` and `auth_request`", |caller| {
        one(caller, "GET", "/page.html", 200, "file file")
    }),
    ("Location with its own `add_header`", own_add_header),
];

fn seen(method: &'static str, allowed: u64, status: u16) -> Seen {
    Seen { method, allowed, status, remarks: Vec::new() }
}

fn one(caller: &Caller<'_>, method: &'static str, path: &str, status: u16, body: &str) -> Seen {
    caller.expect(method, path, status, body);
    seen(method, 1, status)
}

/// Regression: with no ready node, a response that nginx generated itself was not reported.
fn missing_file(caller: &Caller<'_>) -> Seen {
    assert_eq!(caller.send("GET", "/assets/missing.css", &[]).status, 404);
    seen("GET", 1, 404)
}

/// Regression: a failed login was reported with the error page's status, and cleared the lockout.
fn failed_login(caller: &Caller<'_>, path: &str, status: u16, body: &str) -> Seen {
    Seen { status: 401, ..one(caller, "POST", path, status, body) }
}

/// In nginx, `/old/` takes an internal redirect, after which a request must not be mistaken for an
/// earlier request on its connection.
fn keep_alive(caller: &Caller<'_>) -> Seen {
    let mut stream = caller.open("/old/ok", "");
    for _ in 0..2 {
        read_until(&mut stream, "hello");
        caller.write_request(&mut stream, "/old/ok", "");
    }
    read_until(&mut stream, "hello");
    seen("GET", 3, 200)
}

fn http2(caller: &Caller<'_>) -> Seen {
    grpc::block_on(async {
        let mut client = grpc::connect(caller).await;
        let mut responses = Vec::new();
        for _ in 0..5 {
            let request = Request::get("http://x/old/ok").header("x-team", &caller.team);
            client = client.ready().await.unwrap();
            responses.push(client.send_request(request.body(()).unwrap(), true).unwrap().0);
        }
        for response in responses {
            let mut response = response.await.unwrap();
            assert_eq!(response.status(), 200);
            while response.body_mut().data().await.is_some() {}
        }
    });
    seen("GET", 5, 200)
}

fn denial(caller: &Caller<'_>) -> Seen {
    let response = caller.send("GET", "/v1/closed", &[]);
    assert!(response.status == 429 && has_policy_headers(&response), "{response:?}");
    // Regression: the content type alone turned a denial into a 200.
    for method in ["GET", "POST"] {
        let response = caller.send(method, "/v1/closed", &["content-type: application/grpc"]);
        assert_eq!(response.status, 429, "{method}: {response:?}");
    }
    for (method, content_type) in [("GET", "application/grpc"), ("POST", "application/grpc-web")] {
        let request = Request::builder()
            .method(method)
            .uri("http://x/v1/closed")
            .header("content-type", content_type)
            .header("x-team", &caller.team);
        let status = grpc::block_on(async {
            let mut client = grpc::connect(caller).await;
            let (response, _) = client.send_request(request.body(()).unwrap(), true).unwrap();
            response.await.unwrap().status()
        });
        assert_eq!(status, 429, "{method} {content_type}");
    }
    assert!(!caller.application.has_received(&caller.team));
    seen("GET", 0, 200)
}

fn own_headers(caller: &Caller<'_>) -> Seen {
    // The policy has no headers for this path, and the gateway must not send empty ones.
    let other = Caller { team: "other".to_owned(), ..*caller };
    let response = other.send("GET", "/v1/free", &["x-ratelimit-limit: 7"]);
    assert_eq!((response.status, response.header("x-ratelimit-limit")), (200, None));

    let is_replaced = has_policy_headers(&caller.send("GET", "/v1/ok", &[]));
    let remarks = if is_replaced { Vec::new() } else { vec!["upstream's headers"] };
    Seen { remarks, ..seen("GET", 1, 200) }
}

fn forged_headers(caller: &Caller<'_>) -> Seen {
    let headers = [
        "content-type: application/grpc",
        "grpc-status: 16",
        "x-toll-permit: 00",
        "x-toll-report: false",
        "x-accel-redirect: @allowed",
        "x-request-id: same",
    ];
    for _ in 0..2 {
        assert_eq!(caller.send("POST", "/old/ok?grpc_status=16", &headers).body, "hello");
    }
    seen("POST", 2, 200)
}

/// Regression: nginx's stock `error_page 502` kept the permit until its lease ended.
fn upstream_fails(caller: &Caller<'_>) -> Seen {
    let response = caller.send("POST", "/v1/crash", &[]);
    assert!([502, 503].contains(&response.status), "{response:?}");
    assert_eq!(response.body.trim(), "sorry");
    let remarks = if has_policy_headers(&response) { Vec::new() } else { vec!["no headers"] };
    Seen { remarks, ..seen("POST", 1, response.status) }
}

fn streaming(caller: &Caller<'_>) -> Seen {
    let mut stream = caller.open("/stream/finite", "");
    read_until(&mut stream, "first");
    let remarks = caller.early_release();
    caller.application.finish_stream(&caller.team);
    read_until(&mut stream, "0\r\n\r\n");
    Seen { remarks, ..seen("GET", 1, 200) }
}

fn disconnect_before_response(caller: &Caller<'_>) -> Seen {
    let _stream = caller.open("/v1/hang", "");
    until("the application has the request", || caller.application.has_received(&caller.team));
    seen("GET", 1, 499)
}

fn disconnect_during_response(caller: &Caller<'_>) -> Seen {
    read_until(&mut caller.open("/stream/endless", ""), "first");
    seen("GET", 1, 200)
}

fn websocket(caller: &Caller<'_>) -> Seen {
    let headers = format!(
        "connection: Upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
         sec-websocket-key: {WEBSOCKET_KEY}\r\n"
    );
    let mut stream = caller.open("/stream/websocket", &headers);
    let head = read_until(&mut stream, "\r\n\r\n");
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    stream.write_all(b"ping").unwrap();
    read_until(&mut stream, "ping");
    Seen { remarks: caller.early_release(), ..seen("GET", 1, 101) }
}

/// Regression: a failed gRPC login was reported with status 200, and cleared the lockout.
fn grpc_call(caller: &Caller<'_>, method: &str, grpc_status: &str, status: u16) -> Seen {
    assert_eq!(grpc::call(caller, method), grpc_status);
    seen("POST", 1, status)
}

fn grpc_stream(caller: &Caller<'_>) -> Seen {
    const BUFFERED: &str = "request is buffered";
    let remarks = grpc::block_on(async {
        let (mut pending, mut stream) = grpc::start_call(caller, "Chat").await;
        let patience = if caller.documented == BUFFERED { QUIET_PERIOD } else { WAIT_TIMEOUT / 2 };
        let early = tokio::time::timeout(patience, &mut pending).await.ok();
        let remarks = if early.is_some() { Vec::new() } else { vec![BUFFERED] };
        stream.send_data(Bytes::new(), true).unwrap();
        let response = match early {
            Some(response) => response,
            None => pending.await,
        };
        assert_eq!(grpc::read_status(response.unwrap()).await, "0");
        remarks
    });
    Seen { remarks, ..seen("POST", 1, 200) }
}

fn grpc_denial(caller: &Caller<'_>) -> Seen {
    let statuses = ["Closed", "Unknown"].map(|method| grpc::call(caller, method));
    let remarks = match statuses.each_ref().map(String::as_str) {
        ["8", "16"] => Vec::new(),
        ["8", "8"] => vec!["401 also becomes `RESOURCE_EXHAUSTED`"],
        ["HTTP 429", "HTTP 401"] => vec!["HTTP 429"],
        other => panic!("{other:?}"),
    };
    Seen { remarks, ..seen("POST", 0, 200) }
}

/// A location with its own `add_header` inherits none, so the fixture repeats the example's line.
fn own_add_header(caller: &Caller<'_>) -> Seen {
    let response = caller.send("GET", "/cached/", &[]);
    assert_eq!(response.header("cache-control"), Some("max-age=60"), "{response:?}");
    assert!(has_policy_headers(&response), "{response:?}");
    // The example must not hide the headers that the server adds.
    let response = caller.send("GET", "/v1/ok", &[]);
    assert_eq!(response.header("x-frame-options"), Some("DENY"), "{response:?}");
    seen("GET", 2, 200)
}
