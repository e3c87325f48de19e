//! Addresses in any spelling, long values, and the answer to a value that cannot be used.

use serde_json::json;

use crate::frontends::serve_policy;
use crate::support::{Daemon, Directory, until};
use crate::{grpc, http};

const POLICY: &str = "schema = 1
[api.a]
deny = [{ when = { route = '/closed', ip = ['203.0.113.0/24', '2001:db8::*'] } }]
headers.always.Access-Control-Allow-Origin = '{attr.origin}'
[api.a.limit]
ip = { on = '/ip', per = ['ip'], sliding = '1/day' }
token = { on = '/token', per = ['token'], sliding = '1/day' }
";

fn serve(name: &str) -> (Daemon, Directory) {
    let directory = Directory::new(name);
    let flags = ["--http-trusted", "[::1],127.0.0.1", "--http-headers", "X-Toll-*,ip=Forwarded"];
    (serve_policy(&directory.write("a.toml", POLICY), &flags), directory)
}

/// The status that a request gets from JSON, and then from Envoy's service.
fn twice(daemon: &Daemon, path: &str, name: &str, value: &str) -> String {
    let body = json!({"api": "a", "method": "GET", "path": path, "attributes": {name: value}});
    let report = http::post(daemon.serves("http"), "/v1/check", &body.to_string()).json();
    let descriptor = grpc::descriptor(&[("method", "GET"), ("path", path), (name, value)]);
    let answer = grpc::Client::connect(daemon).ask("a", &[descriptor]);
    format!("{} {}", report["status"], answer.metadata("status").unwrap())
}

fn authorize(daemon: &Daemon, path: &str, header: &str) -> http::Response {
    let uri = format!("x-forwarded-uri: {path}");
    let headers = ["x-forwarded-method: GET", "x-toll-origin: o", &uri, header];
    daemon.request("GET", "/v1/authorize", &headers, "")
}

#[test]
fn an_address_is_the_same_in_every_spelling() {
    let (daemon, _directory) = serve("spellings");
    for plain in ["203.0.113.9", "2001:db8::1"] {
        assert_eq!(twice(&daemon, "/ip", "ip", plain), "200 429");
    }
    for ip in [" 203.0.113.9:1 ", "[::FFFF:cb00:7109]:80", "[2001:0DB8:0:0:0:0:0:1%eth0]:443"] {
        assert_eq!(twice(&daemon, "/ip", "ip", ip), "429 429", "{ip}");
        assert_eq!(twice(&daemon, "/closed", "ip", ip), "403 403", "{ip}");
        let header = format!("forwarded: for=\"x, For=\"{ip}\";host=\"a,b\", for=\"[::1]:_p\"");
        assert_eq!(authorize(&daemon, "/ip", &header).status, 429, "{ip}");
    }
    assert_eq!(twice(&daemon, "/closed", "ip", "203.0.113.09"), "400 400");
    for (path, status) in [("/closed", 400), ("/ip", 400), ("/open", 200)] {
        let answer = authorize(&daemon, path, "forwarded: for=unknown");
        assert_eq!(answer.status, status, "{path}");
        assert_eq!(answer.header("access-control-allow-origin"), Some("o"));
    }
    assert_eq!(authorize(&daemon, "/open", "x-other: 1").status, 200);
    until("the log warns", || daemon.log().contains("lacks the header `Forwarded`"));
}

#[test]
fn long_values_are_counted_and_longer_ones_denied() {
    let (daemon, _directory) = serve("long-values");
    let token = |end: &str| "t".repeat(65_535) + end;
    for end in ["a", "b"] {
        assert_eq!(twice(&daemon, "/token", "token", &token(end)), "200 429");
    }
    assert_eq!(twice(&daemon, "/token", "token", &token("ab")), "400 400");
    for (end, status) in [("a", 429), ("c", 200), ("ab", 400)] {
        let header = format!("x-toll-token: {}", token(end));
        assert_eq!(authorize(&daemon, "/token", &header).status, status);
    }
    let huge = grpc::descriptor(&[("token", &"t".repeat(1 << 20))]);
    assert_eq!(grpc::Client::connect(&daemon).ask("a", &[huge]).code, grpc::OVER_LIMIT);
}
