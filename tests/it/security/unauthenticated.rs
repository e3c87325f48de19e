//! Tests the protections against unauthenticated clients, web pages and other local users.

use std::fs::{Permissions, set_permissions};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use tollkeeper_testkit::http::{self, Response};
use tollkeeper_testkit::{Daemon, Directory};

use crate::frontends::http_and_redis::serve;

const JSON: &str = "content-type: application/json";

/// Regression: clients that sent half a request kept out health probes, so an orchestrator restarted
/// a healthy node.
#[test]
fn a_probe_gets_a_response_however_many_clients_send_half_a_request() {
    let daemon = Daemon::start();
    let halves = [
        String::new(),
        "GET /livez HTTP/1.1\r\nhost: x\r\n".to_owned(),
        format!("POST /v1/peek HTTP/1.1\r\nhost: x\r\n{JSON}\r\ncontent-length: 9\r\n\r\n{{"),
    ];
    let hold = |half: &String| {
        let mut stream = TcpStream::connect(daemon.admin).unwrap();
        // The server may have closed the connection already.
        let _ = stream.write_all(half.as_bytes());
        stream
    };
    let held: Vec<TcpStream> = halves.iter().cycle().take(300).map(hold).collect();
    let began = Instant::now();
    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(http::get(daemon.admin, path).status, 200);
    }
    // Half a request has five seconds.
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    drop(held);
}

/// Regression: a web page that an operator opened could switch off all limits. The page pointed its
/// own host name at the operator's machine, and the server did not check the name.
#[test]
fn a_web_page_cannot_use_the_server() {
    let proxy = ["--http-trusted", "127.0.0.1", "--http-headers", "team=X-Team"];
    let daemon = serve(&[&["--allowed-hosts", "toll.example.com"], &proxy[..]].concat());
    let (admin, api) = (daemon.admin, daemon.address_for("http"));
    let send = |address, method: &str, path: &str, headers: &[&str]| -> Response {
        http::send_request(address, method, path, &[headers, &[JSON]].concat(), "{}").unwrap()
    };
    let page = "host: evil.example:7442";
    for (address, method, path) in [
        (admin, "POST", "/v1/overrides"),
        (admin, "GET", "/v1/identities"),
        (admin, "GET", "/v1/status"),
        (api, "POST", "/v1/check"),
    ] {
        let refused = send(address, method, path, &[page]);
        assert_eq!(refused.status, 403, "{path}: {refused:?}");
        assert!(refused.error().1.ends_with("--allowed-hosts evil.example"), "{refused:?}");
        let refused =
            send(address, method, path, &["host: localhost", "origin: http://evil.example"]);
        assert_eq!(refused.status, 403, "{path}: {refused:?}");
        let accepted = send(address, method, path, &["host: toll.example.com"]);
        assert!([200, 400].contains(&accepted.status), "{path}: {accepted:?}");
    }
    // Probes and Prometheus use any name of the service.
    for path in ["/livez", "/readyz", "/metrics"] {
        assert_eq!(send(admin, "GET", path, &["host: toll-1.example.net:7442"]).status, 200);
    }
    // A proxy passes on the host and the origin of its own client.
    let forwarded = ["x-forwarded-method: GET", "x-forwarded-uri: /v1/x", "x-team: t"];
    let client = ["host: shop.example", "origin: https://shop.example"];
    let allowed = send(api, "GET", "/v1/authorize/media", &[&forwarded[..], &client].concat());
    assert_eq!(allowed.status, 200, "{allowed:?}");
}

#[test]
fn a_request_has_one_host() {
    let daemon = Daemon::start();
    let status = |version: &str, hosts: &str| {
        let request = format!("GET /livez HTTP/{version}\r\n{hosts}connection: close\r\n\r\n");
        Response::parse(&http::send(daemon.admin, request.as_bytes())).unwrap().status
    };
    assert_eq!(status("1.1", "host: x\r\n"), 200);
    assert_eq!(status("1.1", ""), 400);
    assert_eq!(status("1.1", "host: x\r\nhost: x\r\n"), 400);
    // Some health checks still speak HTTP/1.0, which needs no host.
    assert_eq!(status("1.0", ""), 200);
}

#[test]
fn secrets_that_other_users_can_read_are_reported() {
    let directory = Directory::new("modes");
    let token = directory.write("token", "0123456789abcdef\n");
    let data = directory.0.join("data");
    std::fs::create_dir(&data).unwrap();
    let data = data.to_str().unwrap();
    let start = |modes: [u32; 2]| {
        for (path, mode) in [data, &token].into_iter().zip(modes) {
            set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        Daemon::start_with(&["--data", data, "--admin-token-file", &token])
    };
    let exposed = start([0o755, 0o644]);
    exposed.wait_for_log(&format!("run `chmod o-rwx {data}`"));
    exposed.wait_for_log(&format!("run `chmod o-rwx {token}`"));
    drop(exposed);
    let closed = start([0o700, 0o640]);
    closed.terminate();
    let (_, log) = closed.wait();
    assert!(!log.contains("chmod"), "{log}");
}

/// Regression: `override list` printed what others had written as the reason, and so let them
/// command the operator's terminal.
#[test]
fn untrusted_text_cannot_command_the_terminal() {
    let daemon = Daemon::start();
    let set = ["override", "set", "media.*", "*", "shadow", "--reason", "\u{1b}[2J\nfine"];
    assert_eq!(daemon.admin_command(&set).code, 0);
    let list = daemon.admin_command(&["override", "list"]).stdout;
    assert!(list.contains(r"\u001b[2J\u000afine") && !list.contains('\u{1b}'), "{list:?}");
}
