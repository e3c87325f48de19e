//! Tests the example for nginx without extra modules, the setup advice that the server logs for
//! it, and the conversion of gRPC statuses.

use tollkeeper_testkit::{Directory, http};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"schema = 1
[api.a]
subject.account = ["api_key"]
attribute.api_key = { bearer = true }
headers.always.X-Left = "{binding.remaining}"
limit.busy = { on = "/busy", bucket = "1/day", status = 503 }
limit.plan = { on = "/plan", per = ["account"], bucket = "1/day" }
"#;

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn an_allow_leads_to_a_named_location_and_the_log_says_what_nginx_cannot_do() {
    let directory = Directory::new("nginx-route");
    let policy = directory.write("policy.toml", POLICY);
    let daemon = serve_policy(&policy, &["--http-trusted", "127.0.0.1"]);
    let send = |query: &str, path: &str| {
        let uri = format!("x-forwarded-uri: {path}");
        let headers = ["x-forwarded-method: GET", &uri, "authorization: Bearer unknown"];
        daemon.request("GET", &format!("/v1/authorize/a/nginx?{query}"), &headers, "")
    };
    for wrong in ["", "then=/admin", "then=@a%0d%0ax:y"] {
        assert_eq!(send(wrong, "/busy").error().0, "BAD_REQUEST", "{wrong}");
    }
    let allowed = send("then=@app&headers=RateLimit", "/busy");
    assert_eq!((allowed.status, allowed.header("x-accel-redirect")), (200, Some("@app")));
    daemon.wait_for_log("nginx drops the header `X-Left` of allowed requests");
    let denied = send("then=@app", "/busy");
    assert_eq!((denied.status, denied.header("x-accel-redirect")), (429, None));

    assert_eq!(send("then=@app", "/plan").status, 400);
    let advice = daemon.wait_for_log("tollkeeper identity put");
    assert!(!advice.contains("--http-headers"), "{advice}");
}

/// A client chooses its `Content-Type`, so that header alone must never turn a denial into a 200.
#[test]
fn only_the_nginx_route_denies_a_grpc_call_with_200_and_only_on_request() {
    let directory = Directory::new("nginx-grpc-denial");
    let policy = directory.write("policy.toml", POLICY);
    let daemon = serve_policy(&policy, &["--http-trusted", "127.0.0.1"]);
    let send = |route: &str, path: &str, content_type: &str| {
        let uri = format!("x-forwarded-uri: {path}");
        let content_type = format!("content-type: {content_type}");
        let headers = ["x-forwarded-method: POST", &uri, &content_type];
        let response = daemon.request("GET", &format!("/v1/authorize/a{route}"), &headers, "");
        let redirects = response.header("x-accel-redirect").is_some();
        (response.status, response.header("grpc-status").map(str::to_owned), redirects)
    };
    let grpc = "application/grpc+proto";
    let nginx = "/nginx?then=@app&grpc";
    let status = |code: &str| Some(code.to_owned());
    assert_eq!(send(nginx, "/busy", grpc), (200, None, true));
    assert_eq!(send(nginx, "/busy", grpc), (200, status("8"), false));
    assert_eq!(send(nginx, "/plan", grpc), (200, status("3"), false));
    assert_eq!(send(nginx, "/busy", "application/grpc-web"), (429, None, false));
    assert_eq!(send("/nginx?then=@app", "/busy", grpc), (429, None, false));
    assert_eq!(send("?grpc", "/busy", grpc), (503, status("8"), false));
    assert_eq!(send("", "/busy", grpc), (503, None, false));

    for (method, status) in [("x-forwarded-method: GET", 429), ("x-no-method: POST", 400)] {
        let headers = [method, "x-forwarded-uri: /busy", "content-type: application/grpc"];
        let response = daemon.request("GET", &format!("/v1/authorize/a{nginx}"), &headers, "");
        assert_eq!((response.status, response.header("grpc-status")), (status, None), "{method}");
    }
}

#[test]
fn a_grpc_status_replaces_only_a_reported_200() {
    let directory = Directory::new("nginx-grpc-report");
    let limits = ["200", "401", "500", "502"].map(|status| {
        format!("s{status} = {{ bucket = '99/day', charge = {{ status = '{status}' }} }}\n")
    });
    let text = format!("schema = 1\n[api.a.limit]\n{}", limits.concat());
    let policy = directory.write("policy.toml", &text);
    let daemon = serve_policy(&policy, &["--http-trusted", "127.0.0.1"]);
    let remaining = |name: &str| {
        let peek = r#"{"api": "a", "method": "POST", "path": "/"}"#;
        let answer = http::post(daemon.address_for("http"), "/v1/peek", peek).json();
        let limit = answer["limits"].as_array().unwrap().iter().find(|limit| limit["name"] == name);
        limit.unwrap()["remaining"].as_u64().unwrap()
    };
    for (end, limit) in [
        ("200", "s200"),
        ("200?grpc_status=", "s200"),
        ("200?grpc_status=0", "s200"),
        ("200?grpc_status=16", "s401"),
        ("200?grpc_status=17", "s500"),
        ("200?grpc_status=-1", "s500"),
        ("502?grpc_status=0", "s502"),
        ("502?then=@error_page", "s502"),
    ] {
        let headers = ["x-forwarded-method: POST", "x-forwarded-uri: /", "grpc-status: 7"];
        let before = remaining(limit);
        let response = daemon.request("GET", &format!("/v1/report/a/{end}"), &headers, "");
        assert_eq!(response.json()["counters"], 1, "{end}");
        assert_eq!(remaining(limit), before - 1, "{end}");
        let redirect = end.split_once("then=").map(|(_, location)| location);
        assert_eq!(response.header("x-accel-redirect"), redirect, "{end}");
    }
}
