//! Tests TLS on the client ports, with certificates from `tollkeeper cert`.
//!
//! Most of these servers listen on all addresses, because a loopback address requires no
//! certificate.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tollkeeper::tls::issue::{self, CertificateSubject, Validity};
use tollkeeper_protocol::client::tls::{self, Credentials};
use tollkeeper_protocol::client::{Client, OnUnavailable, Options};
use tollkeeper_testkit::http::{self, Response};
use tollkeeper_testkit::{
    Daemon, Directory, Output, StartingDaemon, WAIT_TIMEOUT, command, lock_exclusive,
    relaxed_options, run, until,
};

use crate::support::grpc_client::{self, HEALTH, SHOULD_RATE_LIMIT, framed};

const CHECK: [&str; 4] = ["check", "media", "POST /v1/images", "team=t"];

/// A directory with a CA, and certificates for a server and for the client `ada`.
pub(crate) struct Certificates(pub(crate) Directory);

impl Certificates {
    pub(crate) fn new(name: &str) -> Self {
        let certs = Self(Directory::new(name));
        for arguments in [&["ca"][..], &["node", "127.0.0.1"], &["client", "ada"]] {
            certs.generate(arguments);
        }
        certs
    }

    /// An empty directory with the CA of another one.
    pub(crate) fn with_ca(name: &str, other: &Self) -> Self {
        let certs = Self(Directory::new(name));
        std::fs::create_dir(certs.path("ca")).unwrap();
        for file in ["ca/ca.crt", "ca/ca.key"] {
            std::fs::copy(other.path(file), certs.path(file)).unwrap();
        }
        certs
    }

    /// Runs `tollkeeper cert ARGUMENTS` in the directory.
    pub(crate) fn try_generate(&self, arguments: &[&str]) -> Output {
        run(command([&["cert"], arguments].concat()).current_dir(&self.0.0))
    }

    pub(crate) fn generate(&self, arguments: &[&str]) -> String {
        let output = self.try_generate(arguments);
        assert_eq!(output.code, 0, "{arguments:?}: {output:?}");
        output.stdout
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.0.0.join(name).to_str().unwrap().to_owned()
    }

    /// Starts a server that listens on all addresses and needs certificates everywhere.
    fn serve(&self, more: &[&str]) -> Daemon {
        let all = "0.0.0.0:0";
        let ports = ["--listen", all, "--admin", all, "--resp", all, "--http", all, "--rls", all];
        StartingDaemon::new(&[&["--tls", &self.path("node")], &ports[..], more].concat())
            .wait_ready()
    }

    fn options(&self, client: &str) -> Options {
        let credentials = Credentials::read(self.path(client).as_ref()).unwrap();
        let tls = Some(Arc::new(credentials.client_config().unwrap()));
        Options { tls, on_unavailable: OnUnavailable::Report, ..relaxed_options() }
    }
}

/// The same port on a loopback address.
fn local(address: SocketAddr) -> String {
    format!("127.0.0.1:{}", address.port())
}

/// Runs a command against the binary port, with the certificates in a directory.
fn check(address: &str, certificates: Option<&str>) -> Output {
    let mut check = command(CHECK);
    check.args(["--server", address]);
    check.args(certificates.into_iter().flat_map(|path| ["--tls", path]));
    run(&mut check)
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, future).await.unwrap() })
}

/// Sends one request with the certificates in a directory, and returns all that comes back.
pub(crate) async fn send_with_certs(port: SocketAddr, certificates: &str, request: &str) -> String {
    let config = Credentials::read(certificates.as_ref()).unwrap().client_config().unwrap();
    let stream = tokio::net::TcpStream::connect(local(port)).await.unwrap();
    let mut stream = tls::connect(Arc::new(config), "127.0.0.1", stream).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // A server may close without TLS's `close_notify`.
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

fn get(port: SocketAddr, certificates: &str, path: &str) -> u16 {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    Response::parse(&block_on(send_with_certs(port, certificates, &request))).unwrap().status
}

#[test]
fn a_client_with_a_certificate_can_use_every_port() {
    let certs = Certificates::new("tls-ports");
    let (daemon, ada) = (certs.serve(&[]), certs.path("ada"));
    let checked = check(&local(daemon.address), Some(&ada));
    assert!(checked.stdout.starts_with("allow images_post"), "{checked:?}");
    let admin = local(daemon.admin);
    let status = run(&mut command(["status", "--admin", &admin, "--tls", &ada]));
    assert_eq!(status.code, 0, "{status:?}");
    // Changes need no other secret: the certificate says who the client is.
    let change = ["override", "set", "media.images_post", "*", "1/day", "--admin", &admin];
    let changed = run(command(change).args(["--tls", &ada]));
    assert_eq!(changed.code, 0, "{changed:?}");
    let pong = block_on(send_with_certs(daemon.address_for("resp"), &ada, "PING\r\nQUIT\r\n"));
    assert_eq!(pong, "+PONG\r\n+OK\r\n");
    assert_eq!(get(daemon.address_for("http"), &ada, "/v1/authorize/media"), 403);
    assert!(block_on(grpc_status(daemon.address_for("rls"), &ada, SHOULD_RATE_LIMIT)) != 16);
}

#[test]
fn the_refusal_of_an_oversized_request_arrives_over_tls() {
    let certs = Certificates::new("tls-oversized");
    let daemon =
        StartingDaemon::new(&["--tls", &certs.path("node"), "--http", "127.0.0.1:0"]).wait_ready();
    for (request, expected) in crate::frontends::http_and_redis::oversized_requests() {
        let answer =
            block_on(send_with_certs(daemon.address_for("http"), &certs.path("ada"), &request));
        assert!(answer.starts_with(expected), "{answer}");
    }
}

/// Calls a method with an empty message, and returns gRPC's status.
async fn grpc_status(port: SocketAddr, certificates: &str, method: &str) -> u16 {
    let config = Credentials::read(certificates.as_ref()).unwrap().client_config().unwrap();
    let stream = tokio::net::TcpStream::connect(local(port)).await.unwrap();
    let stream = tls::connect(Arc::new(config), "127.0.0.1", stream).await.unwrap();
    let answer = grpc_client::Connection::over(stream).await.raw(method, framed(&[])).await;
    answer.err().map_or(0, |refused| refused.status)
}

/// An orchestrator has no certificate, and must see that the node is healthy.
#[test]
fn without_a_certificate_only_health_can_be_asked() {
    let certs = Certificates::new("tls-strangers");
    let daemon = certs.serve(&[]);
    std::fs::remove_file(certs.path("ada/tls.crt")).unwrap();
    std::fs::remove_file(certs.path("ada/tls.key")).unwrap();
    let unauthenticated = certs.path("ada");
    for path in ["/livez", "/readyz", "/healthz"] {
        assert_eq!(get(daemon.admin, &unauthenticated, path), 200, "{path}");
    }
    for path in ["/metrics", "/v1/status", "/v1/identities"] {
        assert_eq!(get(daemon.admin, &unauthenticated, path), 401, "{path}");
    }
    assert_eq!(get(daemon.address_for("http"), &unauthenticated, "/v1/authorize/media"), 401);
    let rls = daemon.address_for("rls");
    assert_eq!(block_on(grpc_status(rls, &unauthenticated, HEALTH)), 0);
    assert_eq!(block_on(grpc_status(rls, &unauthenticated, SHOULD_RATE_LIMIT)), 16);
    let refused =
        block_on(send_with_certs(daemon.address_for("resp"), &unauthenticated, "PING\r\n"));
    assert!(refused.starts_with("-NOAUTH the client must show a certificate"), "{refused}");
    let refused = check(&local(daemon.address), Some(&unauthenticated));
    assert!(refused.stderr.contains("the client must show a certificate"), "{refused:?}");
}

#[test]
fn each_mistake_gets_an_error_that_says_what_it_is() {
    let (certs, others) = (Certificates::new("tls-mistakes"), Certificates::new("tls-others"));
    let daemon = certs.serve(&[]);
    let address = local(daemon.address);
    let fails = |address: &str, certificates: Option<&str>, why: &str| {
        let failed = check(address, certificates);
        assert!(failed.code == 2 && failed.stderr.contains(why), "{why}: {failed:?}");
    };
    let ada = certs.path("ada");
    // The client trusts another CA.
    fails(&address, Some(&others.path("ada")), "not issued by the CA in ca.crt");
    // The client trusts the server's CA, but its own certificate is from another one.
    std::fs::copy(certs.path("ca/ca.crt"), others.path("ada/ca.crt")).unwrap();
    fails(
        &address,
        Some(&others.path("ada")),
        "the peer refused the connection with a TLS alert: UnknownCA",
    );
    // The server's certificate is not for this address.
    fails(&format!("127.0.0.2:{}", daemon.address.port()), Some(&ada), "only valid for");
    // The client does not speak TLS, or the server does not.
    fails(&address, None, "only speaks TLS");
    let plain = Daemon::start();
    fails(&plain.address.to_string(), Some(&ada), "the peer does not speak TLS");
    let plain_http =
        http::send(local(daemon.admin).parse().unwrap(), b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n");
    assert!(plain_http.starts_with("HTTP/1.1 400") && plain_http.contains("only speaks TLS"));
    // The client's certificate was valid for a day in 1970.
    let key = std::fs::read_to_string(certs.path("ca/ca.key")).unwrap();
    let long_ago = Validity { now: Duration::from_secs(1_000_000), days: 1 };
    let expired =
        issue::generate_certificate(&CertificateSubject::Client("ada"), long_ago, &key).unwrap();
    std::fs::write(certs.path("ada/tls.crt"), expired.certificate).unwrap();
    std::fs::write(certs.path("ada/tls.key"), expired.key).unwrap();
    fails(
        &address,
        Some(&ada),
        "the peer refused the connection with a TLS alert: CertificateExpired",
    );
    // The files do not belong together.
    std::fs::remove_file(certs.path("ada/tls.key")).unwrap();
    fails(&address, Some(&ada), "tls.key is missing");
}

#[test]
fn the_network_is_refused_without_certificates() {
    let start = |more: &[&str]| {
        let listen = ["serve", "--listen", "0.0.0.0:0", "--admin", "127.0.0.1:0"];
        run(&mut command([&listen, more].concat()))
    };
    let refused = start(&[]);
    assert_eq!(refused.code, 2);
    for part in ["`listen` is 0.0.0.0:0", "tollkeeper cert ca", "--insecure binary"] {
        assert!(refused.stderr.contains(part), "{part}: {refused:?}");
    }
    let certs = Certificates::new("tls-no-ca");
    std::fs::remove_file(certs.path("node/ca.crt")).unwrap();
    let refused = start(&["--tls", &certs.path("node")]);
    assert!(refused.code == 2 && refused.stderr.contains("has no ca.crt"), "{refused:?}");
    let open = StartingDaemon::new(&["--listen", "0.0.0.0:0", "--insecure", "binary"]).wait_ready();
    assert_eq!(check(&local(open.address), None).code, 0);
}

/// On loopback, clients may go on without TLS, so that they can move to it one after the other.
#[test]
fn on_loopback_both_kinds_of_clients_are_served() {
    let certs = Certificates::new("tls-both");
    let daemon = Daemon::start_with(&["--tls", &certs.path("node")]);
    for certificates in [None, Some(certs.path("ada"))] {
        let checked = check(&daemon.address.to_string(), certificates.as_deref());
        assert_eq!(checked.code, 0, "{checked:?}");
    }
}

#[test]
fn certificates_are_secret_and_never_overwritten() {
    let certs = Certificates::new("tls-files");
    let mode =
        |name: &str| std::fs::metadata(certs.path(name)).unwrap().permissions().mode() & 0o777;
    for key in ["ca/ca.key", "node/tls.key", "ada/tls.key"] {
        assert_eq!(mode(key), 0o600, "{key}");
    }
    assert_eq!((mode("ca"), mode("node")), (0o700, 0o700));
    let before = std::fs::read(certs.path("ca/ca.key")).unwrap();
    for arguments in [&["ca"][..], &["node", "10.0.0.1"], &["client", "ada"]] {
        let again = certs.try_generate(arguments);
        assert!(again.code == 2 && again.stderr.contains("already exists"), "{again:?}");
    }
    assert_eq!(std::fs::read(certs.path("ca/ca.key")).unwrap(), before);
    let half = certs.try_generate(&["node", "1=10.0.0.1"]);
    assert!(half.code == 2 && half.stderr.contains("--cluster"), "{half:?}");
}

/// Regression: `cert node a b` made a certificate for `a`, failed at `b`, and blamed a directory
/// that it had just made.
#[test]
fn certificates_are_made_for_all_servers_or_for_none() {
    let certs = Certificates(Directory::new("tls-all-or-none"));
    certs.generate(&["ca"]);
    certs.generate(&["node", "--cluster", "shop", "3=c"]);
    for (arguments, why) in [
        (&["a", "b"][..], "several servers, but no --cluster"),
        (&["--cluster", "shop", "1=a", "1=b"], "node 1 is listed twice"),
        (&["--cluster", "shop", "1=a", "2=b", "3=c"], "node-3 already exists"),
    ] {
        let refused = certs.try_generate(&[&["node"], arguments].concat());
        assert!(refused.code == 2 && refused.stderr.contains(why), "{refused:?}");
        let left = std::fs::read_dir(&certs.0.0).unwrap().count();
        assert_eq!(left, 2, "{arguments:?} left files");
    }
}

/// Replaces the certificates of a server by those of a new CA, while a client sends checks.
#[test]
fn new_certificates_are_used_without_a_restart() {
    let (certs, next) = (Certificates::new("tls-reload"), Certificates::new("tls-reload-next"));
    let daemon = certs.serve(&[]);
    let (address, ada) = (local(daemon.address), certs.path("ada"));
    let (stop, answers) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let load = {
        let (options, address) = (certs.options("ada"), address.clone());
        let (stop, answers) = (Arc::clone(&stop), Arc::clone(&answers));
        std::thread::spawn(move || {
            block_on(async move {
                let client = Client::connect(address, options).await.unwrap();
                while !stop.load(Ordering::Relaxed) {
                    client.ping().await.unwrap();
                    answers.fetch_add(1, Ordering::Relaxed);
                }
                client.counters().reconnects
            })
        })
    };
    until("the client is connected", || answers.load(Ordering::Relaxed) > 0);
    let replace = |names: &[&str]| {
        for name in names.iter().map(|name| format!("node/{name}")) {
            std::fs::copy(next.path(&name), certs.path(&name)).unwrap();
        }
    };
    // A certificate with the key of another one.
    replace(&["tls.crt"]);
    daemon.wait_for_log("cannot reload certificates, keeping the previous ones");
    assert_eq!(check(&address, Some(&ada)).code, 0);
    replace(&["tls.key", "ca.crt"]);
    daemon.signal("HUP");
    daemon.wait_for_log("reloaded");
    let refused = check(&address, Some(&ada));
    assert!(refused.stderr.contains("not issued by the CA"), "{refused:?}");
    assert_eq!(check(&address, Some(&next.path("ada"))).code, 0);
    // The open connection was served all the time.
    let before = answers.load(Ordering::Relaxed);
    until("another answer", || answers.load(Ordering::Relaxed) > before);
    stop.store(true, Ordering::Relaxed);
    assert_eq!(load.join().unwrap(), 0);
}

/// Each client starts a handshake and never completes it. The clients exceed the server's capacity,
/// and the handshake timeout is five seconds.
#[test]
fn half_open_handshakes_hold_up_nobody() {
    let _exclusive = lock_exclusive();
    let certs = Certificates::new("tls-half-open");
    let daemon = certs.serve(&["--workers", "1", "--max-connections", "8"]);
    let (address, ada) = (local(daemon.address), certs.path("ada"));
    let began = Instant::now();
    let _held: Vec<TcpStream> = (0..600)
        .map(|_| {
            let mut stream = TcpStream::connect(&address).unwrap();
            // The start of a ClientHello of 512 bytes.
            stream.write_all(&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xFC, 3, 3]).unwrap();
            stream
        })
        .collect();
    assert_eq!(check(&address, Some(&ada)).code, 0);
    assert!(
        began.elapsed() < Duration::from_secs(5),
        "the server waited for the others to give up"
    );
}

/// Regression: clients without a certificate could hold all connections of a port: for two minutes
/// on the HTTP port, and for half an hour on Envoy's.
#[test]
fn unauthenticated_clients_keep_no_client_out() {
    let certs = Certificates::new("tls-places");
    let daemon = certs.serve(&["--workers", "1", "--max-connections", "8"]);
    let (ada, unauthenticated) = (certs.path("ada"), certs.path("ca"));
    block_on(async {
        let config = Credentials::read(unauthenticated.as_ref()).unwrap().client_config().unwrap();
        let (config, mut held) = (Arc::new(config), Vec::new());
        for port in [daemon.address_for("http"), daemon.address_for("rls")] {
            for _ in 0..12 {
                let stream = tokio::net::TcpStream::connect(local(port)).await.unwrap();
                held.push(tls::connect(Arc::clone(&config), "127.0.0.1", stream).await.unwrap());
            }
        }
        let request = "GET /v1/authorize/media HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
        let answer = send_with_certs(daemon.address_for("http"), &ada, request).await;
        assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
        assert_eq!(grpc_status(daemon.address_for("rls"), &ada, HEALTH).await, 0);
    });
}

#[test]
fn certificates_that_expire_soon_are_reported() {
    let certs = Certificates::with_ca("tls-soon", &Certificates::new("tls-later"));
    certs.generate(&["node", "127.0.0.1", "--days", "10"]);
    let daemon = Daemon::start_with(&["--tls", &certs.path("node")]);
    let line = daemon.wait_for_log("expires soon");
    assert!(line.contains("node/tls.crt") && line.contains("\"days\":9"), "{line}");
    let status = daemon.admin_command(&["status"]).stdout;
    assert!(status.contains("\ncertificates tls.crt expires in 9 d 23 h\n\n"), "{status}");
    let expires = |file| {
        daemon.metric(&format!(
            "tollkeeper_certificate_expiration_timestamp_seconds{{file=\"{file}\"}}"
        ))
    };
    assert_eq!((expires("ca.crt") - expires("tls.crt")).div_ceil(86_400), 3640);
}

#[test]
fn failed_handshakes_are_counted_and_logged() {
    let (certs, others) = (Certificates::new("tls-failed"), Certificates::new("tls-strange"));
    let daemon = Daemon::start_with(&["--tls", &certs.path("node")]);
    assert_eq!(check(&daemon.address.to_string(), Some(&others.path("ada"))).code, 2);
    let line = daemon.wait_for_log(
        "TLS failed with a client: the peer refused the connection with a TLS alert: UnknownCA",
    );
    assert!(line.contains("127.0.0.1") && line.contains("binary"), "{line}");
    assert_eq!(daemon.metric("tollkeeper_tls_handshake_failures_total{protocol=\"binary\"}"), 1);
    assert_eq!(daemon.metric("tollkeeper_tls_handshake_failures_total{protocol=\"admin\"}"), 0);
}
