//! Tests gateways that reach a node through its Unix sockets, while its TCP ports use TLS.

use std::net::SocketAddr;

use tollkeeper_testkit::{Daemon, Directory, StartingDaemon, until};

use super::front::{front_with, installed, send_request};
use super::nodes::certificates;
use super::upstream::upstream;
use super::{ENVOY, Gateway, HAPROXY, NGINX, NGINX_LUA};

const POLICY: &str = r#"
schema = 1
[api.media.limit]
calls = { on = "POST /calls", per = ["team"], bucket = "1/day burst 2" }
jobs = { on = "POST /jobs", per = ["team"], concurrent = 1, lease = "1hour" }
"#;

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn the_scripts_put_the_examples_on_a_socket() {
    for gateway in [NGINX, NGINX_LUA, ENVOY] {
        let gateway = Gateway { sed_script: Some("unix.sed"), ..gateway };
        // Not every system has that user.
        test_gateway(&gateway, "script", &[("user www-data;", "")]);
    }
}

/// Among other nodes, the options for TLS stay in the config.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn the_lua_client_takes_a_socket_as_its_host_or_among_its_nodes() {
    let host = "host = 'unix:/run/tollkeeper/binary.sock', unused = {";
    let nodes = "nodes = { { host = 'unix:/run/tollkeeper/missing.sock' }, \
                 { host = 'unix:///run/tollkeeper/binary.sock', tls = false } }, unused = {";
    for gateway in [NGINX_LUA, HAPROXY] {
        test_gateway(&gateway, "host", &[("nodes = {", host), ("tls = ", "unused_tls = ")]);
        test_gateway(&gateway, "nodes", &[("nodes = {", nodes)]);
    }
}

/// The quota holds, permits come back, and the gateway finds the node again after a restart.
fn test_gateway(gateway: &Gateway, case: &str, changes: &[(&str, &str)]) {
    let Some(binary) = installed(gateway) else { return };
    println!("{case} in {}", gateway.directory);
    // A path in the target directory may be too long for a socket.
    let sockets = format!("/tmp/tollkeeper-{case}-{}", std::process::id());
    std::fs::create_dir_all(&sockets).unwrap();
    let directory = Directory(sockets.clone().into());
    let first = node(&directory);
    let changes = [changes, &[("/run/tollkeeper", sockets.as_str())]].concat();
    let front = front_with(gateway, &binary, &first, upstream(), &changes);

    assert_eq!([(); 3].map(|()| status(front.address, "/calls")), [200, 200, 429]);
    for _ in 0..3 {
        until("the permit is free", || status(front.address, "/jobs") == 200);
    }

    drop(first);
    assert!(gateway.statuses_without_server.contains(&status(front.address, "/calls")));
    let _second = node(&directory);
    until("the new node denies", || status(front.address, "/calls") == 429);
}

fn node(directory: &Directory) -> Daemon {
    let both = |name: &str| format!("127.0.0.1:0,unix:{}/{name}.sock", directory.0.display());
    let flags = [
        ["--listen", &both("binary")],
        ["--http", &both("http")],
        ["--rls", &both("rls")],
        ["--http-headers", "team=X-Team"],
        ["--tls", &certificates("node-1")],
        ["--policy", &directory.write("policy.toml", POLICY)],
    ];
    StartingDaemon::new(flags.as_flattened()).wait_ready()
}

fn status(front: SocketAddr, path: &str) -> u16 {
    send_request(front, path, &["host: api.example", "x-team: t"]).unwrap().status
}
