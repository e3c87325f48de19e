//! Tests the ports with misconfigured clients and with few file descriptors.
//!
//! Gateways fail open when they get no decision, so the server must either serve a client or report
//! why it cannot.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;

use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::version::TLS12;
use tollkeeper_protocol::client::tls::{self, Credentials};
use tollkeeper_testkit::{
    Daemon, Directory, StartingDaemon, WAIT_TIMEOUT, binary, command_for, http, until,
};

use crate::frontends::http_and_redis::serve;
use crate::security::tls::{Certificates, block_on};
use crate::support::grpc_client::{self, Call, SHOULD_RATE_LIMIT, framed};

const ANY: &str = "127.0.0.1:0";
const PORTS: [&str; 8] = ["--listen", ANY, "--resp", ANY, "--http", ANY, "--rls", ANY];

const HTTP1: &[u8] = b"GET /v1/authorize/media HTTP/1.1\r\nhost: x\r\n\r\n";
const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const REDIS: &[u8] = b"*1\r\n$4\r\nPING\r\n";
const TLS: &[u8] = b"\x16\x03\x01\x00\x04\x01\x00\x00\x00";
const HELLO: &[u8] = b"\x18\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0TOLL\x01\0\x01\0";

/// The address of a port, by its name in the metrics.
fn port(daemon: &Daemon, protocol: &str) -> SocketAddr {
    let address = match protocol {
        "binary" => daemon.address,
        "admin" => daemon.admin,
        "envoy" => daemon.address_for("rls"),
        other => daemon.address_for(other),
    };
    ([127, 0, 0, 1], address.port()).into()
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

/// Sends bytes, and returns all that comes back until the server closes the connection.
fn send(address: SocketAddr, bytes: &[u8]) -> String {
    let (mut stream, mut answer) = (connect(address), Vec::new());
    stream.write_all(bytes).unwrap();
    let _ = stream.shutdown(Shutdown::Write);
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

/// The lines of the metric that are not zero, as `protocol cause count`.
pub(crate) fn unserved(daemon: &Daemon) -> Vec<String> {
    let page = http::get(daemon.admin, "/metrics").body;
    let lines = page.lines().filter(|line| line.starts_with("tollkeeper_unserved_total{"));
    let short = |line: &str| match line.split('"').collect::<Vec<_>>()[..] {
        [_, protocol, _, cause, count] => format!("{protocol} {cause}{}", &count[1..]),
        _ => panic!("{line}"),
    };
    lines.map(short).filter(|line| !line.ends_with(" 0")).collect()
}

/// Waits until the log and the console have these words.
pub(crate) fn assert_reported(daemon: &Daemon, words: &str) {
    until(words, || daemon.log().contains(words));
    let json = ["content-type: application/json"];
    let top = http::send_request(daemon.admin, "POST", "/v1/top", &json, "{}").unwrap().body;
    assert!(top.contains(words), "{words}: {top}");
}

#[test]
fn a_client_of_another_protocol_is_reported_once() {
    let wrong = "wrong_protocol";
    for (bytes, cause, words, protocols) in [
        (HTTP1, wrong, "speaks HTTP/1", &["binary", "resp", "envoy"][..]),
        (HTTP2, wrong, "speaks HTTP/2 or gRPC", &["binary", "admin", "resp"]),
        (REDIS, wrong, "speaks the Redis protocol", &["binary", "admin", "http", "envoy"]),
        (HELLO, wrong, "speaks the binary protocol", &["admin", "resp", "http", "envoy"]),
        (TLS, "unexpected_tls", "disable TLS", &["binary", "admin", "resp", "http", "envoy"]),
        (b"EHLO mail.example\r\n", wrong, "appProtocol: grpc", &["binary", "envoy"]),
    ] {
        let daemon = StartingDaemon::new(&PORTS).wait_ready();
        for protocol in protocols {
            send(port(&daemon, protocol), bytes);
        }
        let expected: Vec<_> = protocols.iter().map(|name| format!("{name} {cause} 1")).collect();
        assert_eq!(unserved(&daemon), expected);
        assert_reported(&daemon, words);
    }
}

#[test]
fn a_probe_that_only_connects_is_not_reported_but_a_client_without_tls_is() {
    let certs = Certificates::new("ports-probes");
    let (node, all) = (certs.path("node"), "0.0.0.0:0");
    let closed = ["--tls", &node, "--listen", all, "--resp", all, "--http", all, "--rls", all];
    let [plain, closed] =
        [&PORTS[..], &closed].map(|ports| StartingDaemon::new(ports).wait_ready());
    let protocols = ["binary", "resp", "http", "envoy"];
    for daemon in [&plain, &closed] {
        for protocol in protocols {
            send(port(daemon, protocol), b"");
        }
    }
    // The server reads on after it has closed its half, so a probe's report would come late.
    for (protocol, bytes) in protocols.into_iter().zip([HELLO, REDIS, HTTP1, HTTP2]) {
        send(port(&closed, protocol), bytes);
    }
    let expected = protocols.map(|protocol| format!("{protocol} needs_tls 1"));
    until("all are counted", || unserved(&closed) == expected);
    assert_reported(&closed, "`--rls` get no decision: a client does not speak TLS; enable TLS");
    assert_eq!(unserved(&plain), [""; 0]);
}

#[test]
fn calls_that_end_with_an_error_are_reported() {
    let daemon =
        StartingDaemon::new(&[&PORTS[..], &["--http-trusted", "127.0.0.1"]].concat()).wait_ready();
    let mut client = grpc_client::Client::connect(&daemon);
    let old = "/envoy.service.ratelimit.v2.RateLimitService/ShouldRateLimit";
    client.raw(old, framed(b"")).unwrap_err();
    let descriptors = vec![grpc_client::descriptor(&[("a", "b")])];
    client.call(&Call { domain: "shpo".into(), descriptors, hits_addend: 0 }).unwrap_err();
    assert_eq!(http::get(daemon.address_for("http"), "/v1/authorize/shpo").status, 400);
    // An operator's typing error is no caller without a decision.
    assert_eq!(http::get(daemon.admin, "/metricks").status, 404);
    assert_eq!(unserved(&daemon), ["http not_found 1", "envoy not_found 2"]);
    assert_reported(&daemon, "ratelimit.v2.RateLimitService");
    assert_reported(&daemon, "`domain` is `shpo`");
}

#[test]
fn an_unknown_api_or_class_is_counted_logged_and_raises_an_alarm_at_every_frontend() {
    let daemon = StartingDaemon::new(&PORTS).wait_ready();
    for [api, class] in [["binary_api", "/"], ["media", "binary_class"]] {
        assert_eq!(daemon.client_command(&["check", api, class]).code, 2);
    }
    for body in [r#"{"api":"http_api","class":"a"}"#, r#"{"api":"media","class":"http_class"}"#] {
        let json = ["content-type: application/json"];
        let answer = http::send_request(port(&daemon, "http"), "POST", "/v1/check", &json, body);
        assert_eq!(answer.unwrap().status, 400);
    }
    // The admin port serves checks too, but its other routes are for operators.
    for (path, api) in [("/v1/check", "admin_api"), ("/v1/peek", "typo")] {
        let body = format!(r#"{{"api":"{api}","class":"a"}}"#);
        assert_eq!(http::post(daemon.admin, path, &body).status, 400);
    }
    let commands = b"TOLL.CHECK resp_api GET /\r\nTOLL.RESERVE resp_api GET /\r\nQUIT\r\n";
    assert!(send(port(&daemon, "resp"), commands).starts_with("-ERR API is 'resp_api'"));
    let descriptors = vec![grpc_client::descriptor(&[("a", "b")])];
    let call = Call { domain: "envoy_api".into(), descriptors, hits_addend: 0 };
    grpc_client::Client::connect(&daemon).call(&call).unwrap_err();

    let counts = [
        "binary not_found 2",
        "admin not_found 1",
        "resp not_found 2",
        "http not_found 2",
        "envoy not_found 1",
    ];
    assert_eq!(unserved(&daemon), counts);
    let status = daemon.admin_command(&["status"]).stdout;
    assert_reported(&daemon, "admin_api");
    for name in [
        "binary_api",
        "binary_class",
        "admin_api",
        "http_api",
        "http_class",
        "resp_api",
        "envoy_api",
    ] {
        let is_alarm = |line: &str| line.starts_with("alarm ") && line.contains(name);
        assert!(status.lines().any(is_alarm), "{name}: {status}");
        until(name, || daemon.log().contains(name));
    }
}

#[test]
fn a_connection_above_the_maximum_is_reported() {
    let daemon = serve(&["--max-connections", "1"]);
    let mut held = connect(daemon.address_for("resp"));
    held.write_all(REDIS).unwrap();
    held.read_exact(&mut [0; 7]).unwrap();
    send(daemon.address_for("resp"), REDIS);
    assert_eq!(unserved(&daemon), ["resp too_many_connections 1"]);
    assert_reported(&daemon, "raise `--max-connections`");
}

/// Makes one call with this `:authority`, as HPACK writes it. Returns the type of the frame that
/// answers it.
fn call_with_authority(daemon: &Daemon, authority: &[u8]) -> u8 {
    let frame = |kind: u8, flags: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
    };
    let path = [&[4, SHOULD_RATE_LIMIT.len() as u8], SHOULD_RATE_LIMIT.as_bytes()].concat();
    let head =
        [b"\x83\x86", &path[..], b"\x41", authority, b"\x0f\x10\x10application/grpc"].concat();
    let descriptors = vec![grpc_client::descriptor(&[("team", "t")])];
    let call = Call { domain: "media".into(), descriptors, hits_addend: 0 };
    let body = frame(0, 1, &framed(&call.encode_to_vec()));
    let mut stream = connect(daemon.address_for("rls"));
    stream.write_all(&[HTTP2, &frame(1, 4, &head), &body].concat()).unwrap();
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).unwrap();
        let length = u16::from_be_bytes([header[1], header[2]]);
        stream.read_exact(&mut vec![0; length.into()]).unwrap();
        // DATA or RST_STREAM.
        if [0, 3].contains(&header[3]) {
            return header[3];
        }
    }
}

/// Regression: Envoy sends the name of its cluster as `:authority`. With Istio's names every call
/// was reset, every request passed, and nothing said so.
#[test]
fn a_cluster_with_istios_name_is_served_and_a_reset_is_reported() {
    let daemon = StartingDaemon::new(&PORTS).wait_ready();
    assert_eq!(call_with_authority(&daemon, b"\x19outbound|8081||tollkeeper"), 0);
    assert_eq!(unserved(&daemon), [""; 0]);
    // `#` in Huffman's code. No character of a host name has a code of its length.
    assert_eq!(call_with_authority(&daemon, b"\x82\xff\xaf"), 3);
    until("the reset is counted", || unserved(&daemon) == ["envoy reset_stream 1"]);
    assert_reported(&daemon, "set `authority`");
}

/// Connects with at most TLS 1.2, as Envoy does by default.
async fn tls_12(
    address: SocketAddr,
    certificates: &str,
) -> std::io::Result<tokio_rustls::client::TlsStream<tokio::net::TcpStream>> {
    let credentials = Credentials::read(certificates.as_ref()).unwrap();
    let config = ClientConfig::builder_with_provider(tls::provider());
    let config = config.with_protocol_versions(&[&TLS12]).unwrap();
    let config = config.with_root_certificates(credentials.roots().unwrap());
    let (chain, key) = credentials.own.unwrap();
    let config = Arc::new(config.with_client_auth_cert(chain, key).unwrap());
    tls::connect(config, "127.0.0.1", tokio::net::TcpStream::connect(address).await?).await
}

#[test]
fn clients_may_speak_tls_1_2_but_peers_may_not() {
    let certs = Certificates::new("ports-tls12");
    certs.generate(&["node", "--cluster", "c", "1=127.0.0.1"]);
    let (ada, node) = (certs.path("ada"), certs.path("node-1"));
    let daemon = StartingDaemon::new(&[&["--tls", &node], &PORTS[..]].concat()).wait_ready();
    for protocol in ["binary", "admin", "resp", "http", "envoy"] {
        block_on(tls_12(port(&daemon, protocol), &ada)).unwrap();
    }
    block_on(async {
        let (mut stream, mut pong) =
            (tls_12(daemon.address_for("resp"), &ada).await.unwrap(), [0; 7]);
        stream.write_all(REDIS).await.unwrap();
        stream.read_exact(&mut pong).await.unwrap();
        assert_eq!(&pong, b"+PONG\r\n");
    });
    assert_eq!(unserved(&daemon), [""; 0]);

    let of_node = tollkeeper::tls::Tls::load(node.as_ref(), None).unwrap();
    block_on(async {
        let listener = tokio::net::TcpListener::bind(ANY).await.unwrap();
        let accept = async { of_node.accept_peer(listener.accept().await.unwrap().0).await };
        let (client, server) = tokio::join!(tls_12(listener.local_addr().unwrap(), &node), accept);
        assert!(client.is_err() && server.is_err());
    });
}

/// Starts a server with all ports, after a shell has run `ulimit` with these arguments.
fn with_ulimit(limits: &str, more: &[&str]) -> Daemon {
    let script = format!("ulimit {limits} && exec \"$@\"");
    let mut shell = command_for("sh", ["-c", &script, "sh", binary(), "serve", "--workers", "1"]);
    StartingDaemon::spawn(shell.args(PORTS).args(more)).wait_ready()
}

#[test]
fn the_soft_limit_of_open_files_is_raised() {
    let hard = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    assert_eq!(Some(with_ulimit("-Sn 100", &[]).metric("process_max_fds")), hard);
}

/// Regression: the allocator mapped a gigabyte of the limit, which left next to nothing for counters.
#[test]
fn a_limit_of_memory_is_left_for_counters() {
    let daemon = with_ulimit("-d 1200000", &[]);
    let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
    let data = status.lines().find_map(|line| line.strip_prefix("VmData:")).unwrap();
    let kibibytes: u64 = data.trim_end_matches("kB").trim().parse().unwrap();
    assert!(kibibytes < 200_000, "{data}");
}

/// Regression: idle connections took all descriptors, and the nodes of a cluster ended because they
/// could not open the next file of their log.
#[test]
fn idle_connections_leave_descriptors_for_files_probes_and_other_ports() {
    let directory = Directory::new("ports-files");
    let data = directory.0.join("data");
    let daemon = with_ulimit("-n 200", &["--data", data.to_str().unwrap()]);
    daemon.wait_for_log("the open file limit of 200 allows only");
    let hold = |protocol| [(); 120].map(|()| connect(port(&daemon, protocol)));
    let held = ["resp", "binary", "admin"].map(hold);
    until("the port is full", || {
        unserved(&daemon).iter().any(|line| line.starts_with("resp open_files"))
    });
    assert_eq!(send(daemon.address_for("resp"), REDIS), "-ERR max number of clients reached\r\n");
    assert_eq!(http::get(daemon.admin, "/livez").status, 200);
    let json = ["content-type: application/json"];
    assert_eq!(
        http::send_request(daemon.admin, "POST", "/v1/snapshot", &json, "{}").unwrap().status,
        200
    );
    grpc_client::Client::connect(&daemon)
        .check("media", &[grpc_client::descriptor(&[("team", "t")])]);
    assert!(daemon.metric("process_open_fds") <= 200 - 30);
    assert_reported(&daemon, "raise the hard limit on open files");
    drop(held);
    until("there is room again", || send(daemon.address_for("resp"), REDIS) == "+PONG\r\n");
}

/// Something else than a client may use the descriptors up.
#[test]
fn a_port_that_cannot_accept_says_so_and_continues() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

    let daemon = StartingDaemon::new(&PORTS).wait_ready();
    let (pid, Rlimit { maximum, .. }) =
        (Pid::from_raw(daemon.pid() as i32), getrlimit(Resource::Nofile));
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(3), maximum }).unwrap();
    let mut waiting = connect(daemon.address_for("resp"));
    waiting.write_all(REDIS).unwrap();
    daemon.wait_for_log("cannot accept a connection");
    prlimit(pid, Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let mut pong = [0; 7];
    waiting.read_exact(&mut pong).unwrap();
    assert_eq!(&pong, b"+PONG\r\n");
}

/// Regression: a byte order mark became part of a password, and made a token invalid.
#[test]
fn files_work_as_windows_saves_them() {
    let utf8: fn(String) -> Vec<u8> = String::into_bytes;
    let utf16: fn(String) -> Vec<u8> =
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, encode) in [("ports-utf8", utf8), ("ports-utf16", utf16)] {
        let certs = Certificates::new(name);
        let save = |file: &str, text: &str| {
            let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            std::fs::write(certs.path(file), encode(text)).unwrap();
            certs.path(file)
        };
        let save_again =
            |file: &str| save(file, &std::fs::read_to_string(certs.path(file)).unwrap());
        save_again("ca/ca.crt");
        save_again("ca/ca.key");
        certs.generate(&["client", "bob"]);
        for owner in ["node", "bob"] {
            for file in ["ca.crt", "tls.crt", "tls.key"] {
                save_again(&format!("{owner}/{file}"));
            }
        }
        let (password, token) = (save("pw", "sesame\n"), save("token", "0123456789abcdefghij\n"));
        let secret = save("secret", &format!("{}\n{}\n", "A".repeat(64), "A".repeat(24)));
        let config = format!(
            "resp = '{ANY}'\nresp_password_file = '{password}'\nadmin_token_file = '{token}'\n\
             webhook_secret_file = '{secret}'\ntls = '{}'\n",
            certs.path("node")
        );
        // No limit of the policy notifies, so nothing is sent.
        let webhook = "http://127.0.0.1:9/";
        let daemon =
            Daemon::start_with(&["--config", &save("c.toml", &config), "--webhook", webhook]);
        assert_eq!(send(daemon.address_for("resp"), b"AUTH sesame\r\n"), "+OK\r\n");
        let bob = certs.path("bob");
        daemon
            .admin_command(&["override", "list", "--token-file", &token, "--tls", &bob])
            .assert_success();
    }
}

#[test]
fn a_webhook_without_ca_certificates_is_warned_about() {
    let directory = Directory::new("ports-ca");
    let (secret, empty) =
        (directory.write("secret", &"A".repeat(32)), directory.write("ca.pem", ""));
    let mut serve = command_for(binary(), ["serve", "--listen", ANY]);
    // No limit of the policy notifies, so nothing is sent.
    serve.args(["--webhook", "https://127.0.0.1:9/", "--webhook-secret-file", &secret]);
    let daemon =
        StartingDaemon::spawn(serve.env("SSL_CERT_FILE", empty).env_remove("SSL_CERT_DIR"))
            .wait_ready();
    daemon.wait_for_log("this system has no CA certificates");
}

/// Regression: the host was empty, and Spring Boot missed a field and reported the server as down.
#[test]
fn a_standalone_node_on_all_addresses_names_the_one_that_was_dialled() {
    let daemon = Daemon::start_with(&["--resp", "0.0.0.0:0", "--insecure", "resp"]);
    for host in [[127, 0, 0, 1], [127, 0, 0, 5]] {
        let address = SocketAddr::from((host, daemon.address_for("resp").port()));
        let send_command = |command: &str| send(address, format!("{command}\r\n").as_bytes());
        for command in [
            "CLUSTER SLOTS",
            "CLUSTER SHARDS",
            "SENTINEL MASTERS",
            "SENTINEL GET-MASTER-ADDR-BY-NAME x",
        ] {
            assert!(
                send_command(command).contains(&format!("$9\r\n{}\r\n", address.ip())),
                "{command}"
            );
        }
        assert!(send_command("CLUSTER NODES").contains(&format!(" {address}@")));
        assert!(
            send_command("CLUSTER INFO")
                .contains("\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\n")
        );
        assert!(send_command("SENTINEL MASTER x").contains("\r\nquorum\r\n$1\r\n1\r\n"));
    }
}
