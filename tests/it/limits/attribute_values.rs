//! Tests the normalization of IP addresses, long attribute values, and the response to an unusable
//! value.

use serde_json::json;
use tollkeeper_testkit::{Daemon, Directory, Fleet, command, http, run, until};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client;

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
    let report = http::post(daemon.address_for("http"), "/v1/check", &body.to_string()).json();
    let descriptor = grpc_client::descriptor(&[("method", "GET"), ("path", path), (name, value)]);
    let answer = grpc_client::Client::connect(daemon).check("a", &[descriptor]);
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
    let huge = grpc_client::descriptor(&[("token", &"t".repeat(1 << 20))]);
    let mut client = grpc_client::Client::connect(&daemon);
    assert_eq!(client.check("a", &[huge]).code, grpc_client::OVER_LIMIT);
    for method in ["CheckRateLimit", "Report", "Reserve"] {
        let path = format!("/kuadrant.service.ratelimit.v1.RateLimitService/{method}");
        let answer = client.raw(&path, grpc_client::framed(&vec![0; (1 << 20) + 1])).unwrap();
        // After gRPC's prefix comes field 1, which is the code in each answer.
        assert_eq!(answer[5..7], [1 << 3, grpc_client::OVER_LIMIT as u8], "{method}");
    }
    let value = format!("token={}", token("a"));
    for command in [&["usage", "a", &value][..], &["explain", "a", "GET /token", &value]] {
        let stdout = daemon.admin_command(command).stdout;
        assert!(stdout.contains(&format!("token={}… (65536 bytes)", "t".repeat(64))), "{stdout}");
    }
}

#[test]
fn a_glob_that_misses_the_common_spelling_gets_a_warning() {
    let directory = Directory::new("globs");
    let usual = ["2001:db8:*", "2001:db8:0:*", "10.0.*", "10.0*"].map(|glob| (glob, false));
    let unusual = ["2001:DB8:*", "2001:0db8:*", "::ffff:10.*", "[2001:*"].map(|glob| (glob, true));
    for (glob, warns) in usual.into_iter().chain(unusual) {
        let policy = directory.write("a.toml", &POLICY.replace("2001:db8::*", glob));
        let output = run(&mut command(["policy", "check", &policy])).assert_success();
        assert_eq!(
            (output.stdout + &output.stderr).contains("in their canonical form"),
            warns,
            "{glob}"
        );
    }
}

const ACCOUNTS: &str = "schema = 1
[api.a]
subject.account = ['ip']
log_attrs = ['ip']
[api.a.limit]
ip = { per = ['ip'], level = 2 }
net = { per = ['client/64'], level = 9, missing = 'skip' }
account = { per = ['account'], level = 9, missing = 'skip' }
";

const SPELLINGS: [&str; 4] =
    ["192.0.2.1", "192.0.2.1:443", "::ffff:192.0.2.1", "[::FFFF:C000:201%eth0]:80"];

fn admin(daemon: &Daemon, words: &str) -> String {
    daemon.admin_command(&words.split(' ').collect::<Vec<_>>()).assert_success().stdout
}

fn usage(daemon: &Daemon, ip: &str) -> serde_json::Value {
    daemon
        .admin_command(&["usage", "a", &format!("ip={ip}"), "--json"])
        .assert_success()
        .json()
        .remove(0)
}

fn listed(daemon: &Daemon, what: &str) -> Vec<serde_json::Value> {
    http::get(daemon.admin, &format!("/v1/{what}")).json()[what].as_array().unwrap().clone()
}

/// Changes are made at `one` node, and checks at an `other`. `sync` waits until both have applied
/// them.
fn one_address_is_one_subject(one: &Daemon, other: &Daemon, sync: impl Fn()) {
    let [plain, with_port, mapped, odd] = SPELLINGS;
    admin(one, &format!("identity put ip={with_port} account=first"));
    admin(one, &format!("identity put ip={odd} account=ada"));
    admin(one, &format!("override set a.ip ip={mapped} 1"));
    admin(one, &format!("override set a.ip ip={odd} 3"));
    admin(one, "override set a.net client=[2001:DB8::1]:443 5");
    sync();
    let keys: Vec<_> = listed(other, "overrides").iter().map(|row| row["key"].clone()).collect();
    assert_eq!(keys, [json!({"ip": plain}), json!({"client": "2001:db8::1"})]);
    assert_eq!(listed(other, "identities").len(), 1);

    let binary =
        |ip: &str| other.client_command(&["check", "a", "GET /", &format!("ip={ip}")]).stdout;
    let redis = |ip: &str| {
        let command = format!("TOLL.CHECK a GET / ip {ip}\r\nQUIT\r\n");
        http::send(other.address_for("resp"), command.as_bytes())
    };
    assert!(binary(with_port).starts_with("allow"));
    assert!(redis(mapped).contains("allow"));
    assert!(binary(odd).starts_with("allow"));
    sync();
    for ip in SPELLINGS.into_iter().rev() {
        assert!(binary(ip).starts_with("deny") && redis(ip).contains("deny"), "{ip}");
        let usage = usage(one, ip);
        assert_eq!(usage["account"], "ada", "{ip}");
        let used = |name: &str| {
            let limits = usage["limits"].as_array().unwrap();
            let limit = limits.iter().find(|row| row["limit"] == name).unwrap();
            (limit["key"][name].as_str().unwrap(), limit["used"].as_u64().unwrap())
        };
        assert_eq!([used("ip"), used("account")], [(plain, 3), ("ada", 3)], "{ip}");
        let stdout = one.admin_command(&["explain", "a", "GET /", &format!("ip={ip}")]).stdout;
        assert!(stdout.contains(&format!("ip={plain} ")), "{stdout}");
        assert!(admin(one, &format!("identity get ip={ip}")).contains("ada"), "{ip}");
    }
    until("`top` names the address", || {
        binary(odd);
        admin(other, "top").contains(&format!("ip={plain}\n"))
    });

    admin(one, &format!("override remove a.ip ip={with_port}"));
    admin(one, "override remove a.net client=2001:db8:0::1");
    admin(one, &format!("identity remove ip={mapped}"));
    sync();
    assert!(listed(other, "overrides").is_empty() && listed(other, "identities").is_empty());
}

#[test]
fn an_address_is_one_subject_at_a_standalone_node() {
    let directory = Directory::new("one-subject");
    let daemon = serve_policy(&directory.write("a.toml", ACCOUNTS), &[]);
    one_address_is_one_subject(&daemon, &daemon, || ());
}

#[test]
fn an_address_is_one_subject_in_a_cluster() {
    let fleet = Fleet::plan("one-subjects", ACCOUNTS, 3)
        .with_flags(&["--resp", "127.0.0.1:0"])
        .with_long_election_timeout()
        .started(3);
    let leader = fleet.leader();
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let sync = || [one, other].into_iter().for_each(|node| fleet.await_caught_up(node, leader));
    one_address_is_one_subject(fleet.node(one), fleet.node(other), sync);
}

/// With plain keys an address is stored as it is typed, which is how 406ee3e stores all of them.
#[test]
fn records_with_an_uncommon_spelling_hold_and_can_be_replaced_and_removed() {
    let directory = Directory::new("stored-spellings");
    let data = directory.0.join("data");
    let serve = |policy: &str| {
        serve_policy(&directory.write("a.toml", policy), &["--data", data.to_str().unwrap()])
    };
    let daemon = serve(&ACCOUNTS.replace("[api.a]", "[api.a]\nenvoy.keys = 'plain'"));
    for ip in ["192.0.2.1:1", "192.0.2.2:1", "192.0.2.2:2"] {
        admin(&daemon, &format!("override set a.ip ip={ip} 7"));
        admin(&daemon, &format!("identity put ip={ip} account=ada"));
    }
    daemon.terminate();
    daemon.wait();

    let daemon = serve(ACCOUNTS);
    assert_eq!([listed(&daemon, "overrides").len(), listed(&daemon, "identities").len()], [3, 3]);
    assert_eq!(usage(&daemon, "192.0.2.1:1")["account"], "ada");
    assert!(
        daemon
            .client_command(&["check", "a", "GET /", "ip=192.0.2.1"])
            .stdout
            .contains("6 of 7 left")
    );
    let query = json!({"page": "subject", "api": "a", "who": "ip=192.0.2.1"});
    let page = http::post(daemon.admin, "/v1/console", &query.to_string()).body;
    assert!(page.contains("id=\"a.ip/ip=192.0.2.1:1\"") && !page.contains("192.0.2.2"), "{page}");
    admin(&daemon, "override set a.ip ip=::ffff:192.0.2.1 5");
    admin(&daemon, "override remove a.ip ip=192.0.2.2");
    let keys: Vec<_> = listed(&daemon, "overrides").iter().map(|row| row["key"].clone()).collect();
    assert_eq!(keys, [json!({"ip": "192.0.2.1"})]);
    assert!(admin(&daemon, "identity put ip=192.0.2.1:1 account=bob").contains("ada"));
    admin(&daemon, "identity put ip=192.0.2.2 account=eve");
    admin(&daemon, "identity remove ip=192.0.2.2:1");
    admin(&daemon, "identity remove ip=192.0.2.2:2");
    assert_eq!(usage(&daemon, "192.0.2.1")["account"], "bob");
    assert_eq!(listed(&daemon, "identities").len(), 1);
}

#[test]
fn the_key_of_an_override_takes_what_a_check_takes() {
    let (daemon, _directory) = serve("override-numbers");
    let change = |path: &str, mut body: serde_json::Value, token: &serde_json::Value| {
        (body["api"], body["limit"]) = (json!("a"), json!("token"));
        body["key"] = json!({"token": token});
        http::post(daemon.admin, path, &body.to_string())
    };
    for (token, text) in [(json!(401), "401"), (json!(7.0), "7"), (json!(true), "true")] {
        assert_eq!(change("/v1/overrides", json!({"quota": "5/day"}), &token).status, 200);
        assert_eq!(listed(&daemon, "overrides")[0]["key"], json!({"token": text}));
        let stdout =
            daemon.client_command(&["check", "a", "GET /token", &format!("token={text}")]).stdout;
        assert!(stdout.contains("4 of 5 left"), "{stdout}");
        let removed = change("/v1/overrides/remove", json!({}), &token).json();
        assert_eq!(removed, json!({"removed": true}));
    }
    for token in [json!(null), json!([1]), json!(1e300)] {
        assert_eq!(change("/v1/overrides", json!({"quota": "5/day"}), &token).status, 400);
    }
}
