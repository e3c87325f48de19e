//! Tests a gateway that is configured for three nodes, of which only the first is running.
//!
//! The first 120 requests of a burst must pass, and the 121st must get the policy's status, headers
//! and body. When the node is killed, the gateway must behave as documented in
//! `examples/gateways/README.md`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use tollkeeper_testkit::{Directory, lock_exclusive, until};

use super::front::{front, installed, request, send_request};
use super::nodes::daemon;
use super::upstream::upstream;
use super::{Gateway, ROOT};

pub(super) fn test_gateway(gateway: &Gateway) {
    let Some(binary) = installed(gateway) else { return };
    let _exclusive = lock_exclusive();
    let daemon = daemon(&format!("{ROOT}/examples/policies/media.toml"));
    let front = front(gateway, &binary, &daemon, upstream());
    burst(gateway, front.address);
    let without_team = send_request(front.address, "/v1/images", &["host: api.example"]).unwrap();
    assert_eq!(without_team.status, gateway.status_without_team, "{without_team:?}");
    drop(daemon);
    let response = request(front.address, "t1").unwrap();
    assert!(gateway.statuses_without_server.contains(&response.status), "{response:?}");
    refuse_unknown_keys(gateway, &binary);
    release_permits_or_be_warned(gateway, &binary);
    if gateway.applies_when_unavailable {
        deny_without_server(gateway, &binary);
    }
}

pub(super) fn burst(gateway: &Gateway, front: SocketAddr) {
    let burst = Instant::now();
    for index in 0..120 {
        let response = request(front, "t1").unwrap();
        assert_eq!(response.status, 200, "{index}: {response:?}");
        assert_eq!(response.body, "hello", "{response:?}");
        if gateway.has_headers_when_allowed {
            assert_eq!(response.header("x-ratelimit-limit"), Some("120"), "{response:?}");
            if burst.elapsed() < Duration::from_secs(1) {
                let left = (119 - index).to_string();
                assert_eq!(response.header("x-ratelimit-remaining"), Some(&*left));
            }
        }
    }
    // One unit returns each second, so on a slow machine a few more requests pass before the bucket
    // is empty.
    let spare = burst.elapsed().as_secs() + 1;
    let denied = (0..=spare)
        .map(|_| request(front, "t1").unwrap())
        .find(|response| response.status != 200)
        .expect("the bucket is never empty");
    assert_eq!(denied.status, 429, "{denied:?}");
    assert_eq!(denied.header("retry-after"), Some("1"), "{denied:?}");
    assert_eq!(request(front, "t2").unwrap().status, 200);
    assert_eq!(denied.header("x-ratelimit-limit"), Some("120"), "{denied:?}");
    assert_eq!(denied.header("x-ratelimit-remaining"), Some("0"), "{denied:?}");
    assert_eq!(denied.header("cache-control"), Some("no-store"), "{denied:?}");
    assert!(denied.header("content-type").unwrap().starts_with("application/json"), "{denied:?}");
    let message = "\"message\": \"Rate limit exceeded for images_post. Retry after 1s.\"";
    assert!(denied.body.contains("\"code\": \"too_many_requests\""), "{denied:?}");
    assert!(denied.body.contains(message), "{denied:?}");
}

/// A key that is unknown or missing must get the policy's 401, with its header and body.
pub(super) fn refuse_unknown_keys(gateway: &Gateway, binary: &Path) {
    let text = r#"schema = 1
[api.media]
subject.account = ["team"]
deny = [{ when = { account = false, method = "POST" }, unless = { team = "warm" }, status = 401 }]
headers.denied.WWW-Authenticate = "Bearer"
denied.body = '{"error": "unknown key"}'
"#;
    let directory = Directory::new(&format!("unknown-{}", gateway.directory));
    let daemon = daemon(&directory.write("policy.toml", text));
    let front = front(gateway, binary, &daemon, upstream());
    let without_key = send_request(front.address, "/v1/images", &["host: api.example"]);
    for response in [request(front.address, "t1").unwrap(), without_key.unwrap()] {
        let found = (response.status, response.header("www-authenticate"), &*response.body);
        assert_eq!(found, (401, Some("Bearer"), r#"{"error": "unknown key"}"#), "{response:?}");
    }
}

/// Regression: behind nginx, `concurrent = 3` denied the fourth request in a row.
fn release_permits_or_be_warned(gateway: &Gateway, binary: &Path) {
    let text = "schema = 1\n[api.media.limit]\n\
                jobs = { per = ['team'], concurrent = 1, lease = '1hour' }";
    let directory = Directory::new(&format!("permits-{}", gateway.directory));
    let daemon = daemon(&directory.write("policy.toml", text));
    let front = front(gateway, binary, &daemon, upstream());
    let passes = || request(front.address, "t1").unwrap().status == 200;
    if gateway.releases {
        (0..5).for_each(|_| until("the permit is free", passes));
    } else {
        assert_eq!([passes(), passes()], [true, false]);
        until("the log warns", || daemon.log().contains("no proxy has released one on this node"));
    }
}

/// When the server is gone, the gateway must also respect `when_unavailable = "deny"`.
pub(super) fn deny_without_server(gateway: &Gateway, binary: &Path) {
    let text = std::fs::read_to_string(format!("{ROOT}/examples/policies/media.toml")).unwrap();
    let text = text.replace(
        "bucket = \"60/min burst 120\" }",
        "bucket = \"60/min burst 120\", when_unavailable = \"deny\" }",
    );
    let directory = Directory::new(&format!("deny-{}", gateway.directory));
    let daemon = daemon(&directory.write("policy.toml", &text));
    let front = front(gateway, binary, &daemon, upstream());
    drop(daemon);
    let response = request(front.address, "t1").unwrap();
    assert_eq!(response.status, 429, "{response:?}");
    assert_eq!(response.header("cache-control"), Some("no-store"), "{response:?}");
}
