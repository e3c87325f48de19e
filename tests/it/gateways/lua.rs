//! Tests the Lua client under nginx (Lua 5.1) and HAProxy (Lua 5.3).

use std::net::{SocketAddr, TcpListener};

use tollkeeper_testkit::{Daemon, Directory, lock_exclusive, until};

use super::front::{front_with, installed, send_request};
use super::nodes::{certificates, daemon};
use super::upstream::upstream;
use super::{Gateway, HAPROXY, NGINX_LUA};

const POLICY: &str = r#"
schema = 1
[api.media.limit]
calls = { on = ["POST /calls", "POST /jobs/:id/cancel", "POST /files/*"], per = ["team"], bucket = "1/day burst 2" }
pages = { on = "POST /pages/*", per = ["path"], bucket = "1/day burst 2" }
"#;

/// Runs a test against each host of the client, with changes to its config.
fn in_each_host(changes: &[(&str, &str)], test: impl Fn(SocketAddr)) {
    in_host(&NGINX_LUA, changes, &test);
    in_host(&HAPROXY, changes, &test);
}

fn in_host(gateway: &Gateway, changes: &[(&str, &str)], test: impl Fn(SocketAddr)) {
    let Some(binary) = installed(gateway) else { return };
    let _exclusive = lock_exclusive();
    println!("in {}", gateway.directory);
    let name = std::thread::current().name().unwrap().replace(':', "-");
    let directory = Directory::new(&format!("{name}-policy"));
    let daemon = daemon(&directory.write("policy.toml", POLICY));
    let front = front_with(gateway, &binary, &daemon, upstream(), changes);
    test(front.address);
}

fn status(front: SocketAddr, path: &str, team: &str) -> u16 {
    send_request(front, path, &["host: api.example", &format!("x-team: {team}")]).unwrap().status
}

/// Regression: HAProxy 2.6.12 crashed when two of its threads ran Lua.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn concurrent_requests_are_all_counted() {
    in_each_host(&[], |front| {
        std::thread::scope(|scope| {
            for caller in 0..8 {
                scope.spawn(move || {
                    for team in (0..100).map(|number| format!("{caller}-{number}")) {
                        assert_eq!(
                            [(); 3].map(|()| status(front, "/calls", &team)),
                            [200, 200, 429]
                        );
                    }
                });
            }
        });
    });
}

/// Regression: requests with a value of more than 1,024 bytes were denied.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn long_values_have_counters_of_their_own() {
    in_each_host(&[], |front| {
        let half = "x".repeat(3500);
        let teams = [1024, 1025, 1026].map(|bytes| "x".repeat(bytes));
        for team in teams.into_iter().chain([1, 2].map(|middle| format!("{half}{middle}{half}"))) {
            assert_eq!([(); 3].map(|()| status(front, "/calls", &team)), [200, 200, 429]);
        }
        let deep = "/ab".repeat(1000);
        for page in [format!("/{half}1"), format!("/{half}2"), format!("{deep}/1"), deep] {
            let spellings = ["/pages", "/%70ages/x/..", "//pages;a"];
            let statuses = spellings.map(|start| status(front, &format!("{start}{page}"), "t"));
            assert_eq!(statuses, [200, 200, 429], "{page:.20}");
        }
    });
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_long_path_matches_its_route() {
    in_each_host(&[], |front| {
        let long = "x".repeat(5000);
        let paths = [
            format!("/calls?{long}"),
            format!("/calls;{long}"),
            format!("/calls{}", "/".repeat(5000)),
            format!("/{long}/%2e%2E/%63alls"),
            format!("/{long}\\..\\calls"),
            format!("{}/calls", "/a/./..".repeat(700)),
            format!("http://api.example/jobs/{long}/cancel"),
            format!("/files{}", "/ab".repeat(2000)),
        ];
        for (team, path) in paths.iter().enumerate() {
            let statuses =
                [path, "/calls", path].map(|path| status(front, path, &team.to_string()));
            assert_eq!(statuses, [200, 200, 429], "path {team}");
        }
        assert_eq!(status(front, &format!("/jobs/{long}/free"), "0"), 200);
    });
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_node_that_never_responds_is_skipped() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let nodes = format!("nodes = {{ {{ host = \"127.0.0.1\", port = {port} }},");
    in_each_host(&[("nodes = {", &nodes)], |front| {
        assert_eq!([(); 3].map(|()| status(front, "/calls", "t")), [200, 200, 429]);
    });
}

/// Starts a node with this limit. Returns it, and the start of a list of nodes that has it first.
fn first_node(directory: &Directory, limit: &str) -> (Daemon, String) {
    let policy = format!("schema = 1\napi.media.limit.own = {{ per = ['team'], {limit} }}");
    let node = daemon(&directory.write("policy.toml", &policy));
    let nodes = format!("nodes = {{ {{ host = \"127.0.0.1\", port = {} }},", node.address.port());
    (node, nodes)
}

/// Regression: it went on to the next node after each local allow, and got the limit again there.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn the_client_stays_with_a_node_that_has_no_capacity() {
    let directory = Directory::new("lua-no-room");
    let (_node, nodes) = first_node(&directory, "bucket = '1/day burst 2', max_keys = 1");
    // The request that waits for the gateway takes the only counter.
    in_host(&NGINX_LUA, &[("nodes = {", &nodes)], |front| {
        assert_eq!([(); 3].map(|()| status(front, "/calls", "t")), [200, 200, 429]);
    });
}

/// Regression: a failed login went uncounted if its check had got no answer.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_request_that_passed_without_a_response_is_reported() {
    let directory = Directory::new("lua-unanswered");
    let (node, nodes) = first_node(&directory, "bucket = '1/day', charge = 'reported'");
    let unanswered =
        "= (function(api) client:warm(api) return client:unavailable(api, 'a test') end)(";
    in_host(&NGINX_LUA, &[("nodes = {", &nodes), ("= client:check(", unanswered)], |front| {
        assert_eq!(status(front, "/calls", "t"), 200);
        let peek = ["peek", "media", "POST /calls", "team=t"];
        let tls = ["--tls", &certificates("gateway")];
        until("the report is counted", || {
            node.client_command(&[&peek[..], &tls].concat()).code == 1
        });
    });
}

/// Without a decision the requests pass, so the node has seen none of them.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_node_with_another_name_in_its_certificate_is_not_queried() {
    let changes = [
        ("name = \"tollkeeper\"", "name = \"other\""),
        ("host tollkeeper", "host other"),
        ("fail_on_setup_error = true,", ""),
    ];
    in_each_host(&changes, |front| {
        assert_eq!([(); 3].map(|()| status(front, "/calls", "t")), [200; 3]);
    });
}
