//! Tests limits keyed by a bearer token, JWT claim, query parameter, cookie or host behind each
//! gateway, and attempts to evade them.
//!
//! Every limit skips requests that lack its attribute, so a successful evasion shows up as
//! status 200.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tollkeeper_testkit::{Directory, lock_exclusive};

use super::front::{front, installed, send_request};
use super::ingress::INGRESS;
use super::nodes::daemon;
use super::upstream::Upstream;
use super::{CADDY, ENVOY, Gateway, HAPROXY, NGINX, NGINX_LUA, NGINX_NJS, TRAEFIK};

/// The claim is in `team`, which the examples also take from a header that clients can send.
const POLICY: &str = r#"schema = 1
[api.media.attribute]
team    = { claim = "sub", verified_by_gateway = true }
key     = { query = "api_key" }
session = { cookie = "sid" }
site    = { host = true }
token   = { bearer = true }
[api.media.limit]
claim  = { on = "/claim",  per = ["team"],    bucket = "1/day", missing = "skip" }
query  = { on = "/query",  per = ["key"],     bucket = "1/day", missing = "skip" }
cookie = { on = "/cookie", per = ["session"], bucket = "1/day", missing = "skip" }
host   = { on = "/host",   per = ["site"],    bucket = "1/day", missing = "skip" }
bearer = { on = "/bearer", per = ["token"],   bucket = "1/day", missing = "skip" }
"#;

fn token(payload: &str) -> String {
    format!("eyJhbGciOiJIUzI1NiJ9.{}.c2ln", URL_SAFE_NO_PAD.encode(payload))
}

fn test_gateway(gateway: &Gateway) {
    let Some(binary) = installed(gateway) else { return };
    let _exclusive = lock_exclusive();
    let directory = Directory::new(&format!("carried-{}", gateway.directory));
    let daemon = daemon(&directory.write("policy.toml", POLICY));
    let upstream = Upstream::start();
    let front = front(gateway, &binary, &daemon, upstream.address);
    let expect = |statuses: &[u16], path: &str, headers: &[&str]| {
        let has_host = headers.iter().any(|header| header.starts_with("host:"));
        let host: &[&str] = if has_host { &[] } else { &["host: api.example"] };
        upstream.take();
        let response = send_request(front.address, path, &[host, headers].concat()).unwrap();
        assert!(statuses.contains(&response.status), "{path} {headers:?}: {response:?}");
        assert_eq!(upstream.take().len(), usize::from(response.status == 200), "{path}");
    };
    let passes = |path: &str, headers: &[&str]| expect(&[200], path, headers);
    let is_limited = |path: &str, headers: &[&str]| expect(&[429], path, headers);
    // Some gateways refuse such requests themselves, and some have one status for all denials.
    let is_refused =
        |path: &str, headers: &[&str]| expect(&[400, gateway.status_without_team], path, headers);

    let bearer = |payload: &str| format!("authorization: Bearer {}", token(payload));
    let (ann, fresh) = (bearer(r#"{"sub":"ann"}"#), bearer(r#"{"sub":"fresh"}"#));
    passes("/claim", &[&ann]);
    passes("/claim", &[&bearer(r#"{"sub":"bob"}"#)]);
    is_limited("/claim", &[&bearer(r#"{"iat":2,"s\u0075b":"\u0061nn"}"#)]);
    is_limited("/claim", &[&ann.replace("Bearer", "bEARER ")]);
    is_refused("/claim", &[&fresh, &ann]);
    is_refused("/claim", &[&ann, &fresh]);
    is_refused("/claim", &["authorization: Basic eA==", &ann]);
    is_refused("/claim", &[&ann.replace("Bearer ", "")]);
    is_refused("/claim", &[&bearer(r#"{"sub":"fresh","sub":"ann"}"#)]);
    let long = bearer(&format!(r#"{{"pad":"{}","sub":"ann"}}"#, "x".repeat(4000)));
    is_limited("/claim", &[&long]);
    // The scripts of the other gateways name the team themselves.
    if [CADDY, ENVOY, NGINX, TRAEFIK].iter().any(|known| known.directory == gateway.directory) {
        is_limited("/claim", &[&ann, "x-team: fresh"]);
        passes("/claim", &["x-team: ann"]);
    }

    passes("/bearer", &["authorization: Bearer sk-1"]);
    passes("/bearer", &["authorization: Bearer sk-2"]);
    is_limited("/bearer", &["authorization: bEARER   sk-1"]);
    is_refused("/bearer", &["authorization: Bearer sk-1 x"]);
    is_refused("/bearer", &["authorization: Bearer sk-3", "authorization: Bearer sk-1"]);

    passes("/query?api_key=k+1", &[]);
    passes("/query?api_key=k2", &[]);
    for query in ["x=1&api_key=k%201", "api%5Fkey=%6b+1", "api_key=k+1&api_key=k+1"] {
        is_limited(&format!("/query?{query}"), &[]);
    }
    is_limited("/query?api_key=k2", &["x-forwarded-uri: /query?api_key=fresh"]);
    for query in ["api_key=a&api_key=k2", "api_key=k2&api%5fkey=b", "api_key[]=k2", "API_KEY=k2"] {
        is_refused(&format!("/query?{query}"), &[]);
    }
    is_limited(&format!("/query?{0}&api_key=k2&{0}", "x".repeat(1000)), &[]);
    for query in ["x=1;api_key=k2", "api_key=k2;x=1"] {
        expect(&[400, 429], &format!("/query?{query}"), &[]);
    }
    passes("/other?api_key=a&api_key=b", &[]);

    passes("/cookie", &["cookie: sid=s1"]);
    passes("/cookie", &["cookie: a=1", "cookie: sid=s2"]);
    is_limited("/cookie", &["cookie: a=1; sid=\"%731\""]);
    is_limited("/cookie", &["cookie: a=1", "cookie: sid=s1", "cookie: b=2"]);
    let long = format!("cookie: a={0}; sid=s3; b={0}", "x".repeat(2000));
    passes("/cookie", &[&long]);
    is_limited("/cookie", &["cookie: sid=s3"]);
    expect(&[400, 429], "/cookie", &["cookie: sid=s1", "cookie: x1"]);
    is_refused("/cookie", &["cookie: sid=s1\u{a0}"]);
    is_refused("/cookie", &["cookie: sid=a; sid=s1"]);
    is_refused("/cookie", &["cookie: sid=b", "cookie: sid=s1"]);
    is_refused("/cookie", &["cookie: sid=s1", "cookie: sid=c"]);

    passes("/host", &["host: shop.example"]);
    passes("/host", &["host: [2001:db8::1]"]);
    for host in ["SHOP.Example", "shop.example:8443", "shop.example.", "[2001:DB8:0::1]:80"] {
        is_limited("/host", &[&format!("host: {host}")]);
    }
    is_limited("/host", &["host: shop.example", "x-forwarded-host: fresh.example"]);
    expect(&[400, 429], "/host", &["host: shop.example", "connection: close, x-forwarded-host"]);
}

macro_rules! tests {
    ($($name:ident: $gateway:ident),*) => {$(
        #[test]
        #[ignore = "needs a gateway; .ci/run runs it"]
        fn $name() {
            test_gateway(&$gateway);
        }
    )*};
}

tests!(caddy: CADDY, envoy: ENVOY, haproxy: HAPROXY, traefik: TRAEFIK);
tests!(nginx: NGINX, nginx_lua: NGINX_LUA, nginx_njs: NGINX_NJS, ingress_nginx: INGRESS);
