//! Loads each example config of `examples/gateways` into the real gateway. 120 requests of a burst
//! must pass. The 121st must get the status, headers and body of the policy. When the server is
//! killed, `when_unavailable` must apply.
//!
//! A gateway that is not on PATH is skipped, with a line `SKIPPED gateways::…`. With
//! `TOLLKEEPER_GATEWAYS=all`, a missing gateway is a failure.

#![allow(clippy::print_stdout)]

mod envoy;
mod envoy_ai;

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::http::{self, Response};
use crate::machine::{reserve, turn};
use crate::support::{Daemon, Directory, skipped};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Longer than a gateway takes to start on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// A process. It is killed when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn request(address: SocketAddr, team: &str) -> std::io::Result<Response> {
    ask(address, "/v1/images?size=1", &["host: api.example", &format!("x-team: {team}")])
}

fn ask(address: SocketAddr, path: &str, headers: &[&str]) -> std::io::Result<Response> {
    http::ask(address, "POST", path, headers, "")
}

/// An upstream server that answers each login with 401, and other requests with 200 and `hello`.
fn upstream() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve(stream));
        }
    });
    address
}

fn serve(mut stream: TcpStream) {
    let mut reader = BufReader::new(stream.try_clone().unwrap());
    loop {
        let mut line = String::new();
        let _ = reader.read_line(&mut line);
        let status = if line.contains("/login") { "401 Unauthorized" } else { "200 OK" };
        // The requests have no bodies.
        while reader.read_line(&mut line).is_ok_and(|bytes| bytes > 2) {
            line.clear();
        }
        if line.is_empty() {
            return;
        }
        let response = format!("HTTP/1.1 {status}\r\nContent-Length: 5\r\n\r\nhello");
        if stream.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

fn daemon(policy: &str) -> Daemon {
    let http = ["--http", "127.0.0.1:0", "--http-trusted", "127.0.0.1"];
    let rest = ["--http-headers", "team=X-Team", "--rls", "127.0.0.1:0", "--policy", policy];
    Daemon::start_with(&[&http[..], &rest].concat())
}

fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    // Debian installs servers in a folder that is only on root's PATH.
    let folders = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
    folders.map(|folder| folder.join(program)).find(|file| file.is_file())
}

/// How to start a gateway, and how it differs from the others.
struct Gateway {
    folder: &'static str,
    program: &'static str,
    /// Files that must exist besides the program.
    needs: &'static [&'static str],
    arguments: &'static [&'static str],
    /// Files to copy in addition to those of its folder.
    also: &'static [&'static str],
    /// Whether a client sees the headers of an allowed request.
    has_headers_when_allowed: bool,
    /// Whether it applies the policy's `when_unavailable` when the server is gone.
    applies_when_unavailable: bool,
    /// The status that a client gets when the server is gone and `when_unavailable` is "allow".
    status_without_server: u16,
    /// More tests for this gateway.
    also_try: Option<fn(&Gateway, &Path)>,
}

/// A running gateway.
struct Front {
    address: SocketAddr,
    folder: PathBuf,
    process: Running,
}

fn logged(folder: &Path) -> String {
    let read = |name| std::fs::read_to_string(folder.join(name)).unwrap_or_default();
    format!("{}\n{}", read("log"), read("error.log"))
}

/// Starts a gateway with its example config, and waits until it serves.
fn front(gateway: &Gateway, program: &Path, daemon: &Daemon, upstream: SocketAddr) -> Front {
    front_with(gateway, program, daemon, upstream, &[])
}

/// Like [`front`], with changes to the config.
fn front_with(
    gateway: &Gateway,
    program: &Path,
    daemon: &Daemon,
    upstream: SocketAddr,
    changes: &[(&str, &str)],
) -> Front {
    let address = reserve(1)[0];
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!(
        "gateway-{}-{}",
        gateway.folder,
        std::process::id()
    ));
    std::fs::create_dir_all(&folder).unwrap();
    let examples = Path::new(ROOT).join("examples/gateways");
    let own = std::fs::read_dir(examples.join(gateway.folder)).unwrap();
    let files = own.map(|entry| entry.unwrap().path());
    for file in files.chain(gateway.also.iter().map(|also| Path::new(ROOT).join(also))) {
        let text = std::fs::read_to_string(&file).unwrap();
        // Replace the fixed addresses of the examples by free ones.
        let text = text
            .replace(":8080", &format!(":{}", address.port()))
            .replace("port_value: 8080", &format!("port_value: {}", address.port()))
            .replace("port_value: 8081", &format!("port_value: {}", daemon.serves("rls").port()))
            .replace("port_value: 9000", &format!("port_value: {}", upstream.port()))
            .replace("127.0.0.1:9000", &upstream.to_string())
            .replace("127.0.0.1:7443", &daemon.serves("http").to_string())
            .replace("port = 7440", &format!("port = {}", daemon.address.port()));
        // On a slow machine, Envoy would let requests pass that the server denies too late.
        let text = text.replace("timeout: 0.25s", "timeout: 20s");
        let text = changes.iter().fold(text, |text, (old, new)| text.replace(old, new));
        std::fs::write(folder.join(file.file_name().unwrap()), text).unwrap();
    }
    let log = std::fs::File::create(folder.join("log")).unwrap();
    let arguments = gateway.arguments.iter();
    let arguments = arguments.map(|text| text.replace("DIR", folder.to_str().unwrap()));
    let child = Command::new(program)
        .args(arguments)
        .current_dir(&folder)
        .env("HOME", &folder)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap();
    let process = Running(child);
    let began = Instant::now();
    // Wait for the start with requests of another team, so that they do not count towards the
    // burst.
    while !request(address, "warm").is_ok_and(|response| response.status == 200) {
        assert!(
            began.elapsed() < PATIENCE,
            "{} does not start: {}",
            gateway.folder,
            logged(&folder)
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    Front { address, folder, process }
}

/// Finds a gateway's program, or skips the test if it is not installed.
fn installed(gateway: &Gateway) -> Option<PathBuf> {
    let missing = gateway.needs.iter().find(|file| !Path::new(file).exists());
    let (Some(program), None) = (find(gateway.program), missing) else {
        let why = format!("there is no {}", missing.unwrap_or(&gateway.program));
        let all = std::env::var("TOLLKEEPER_GATEWAYS").is_ok_and(|which| which == "all");
        assert!(!all, "{why}");
        skipped(&why);
        return None;
    };
    Some(program)
}

/// Tests a gateway.
fn try_out(gateway: &Gateway) {
    let Some(program) = installed(gateway) else { return };
    let _turn = turn();
    let daemon = daemon(&format!("{ROOT}/examples/policies/media.toml"));
    let upstream = upstream();
    let Front { address: front, folder, process } = front(gateway, &program, &daemon, upstream);
    let logged = || logged(&folder);

    let burst = Instant::now();
    for index in 0..120 {
        let response = request(front, "t1").unwrap();
        assert_eq!(response.status, 200, "{index}: {response:?} {}", logged());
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
    assert_eq!(denied.header("x-ratelimit-limit"), Some("120"), "{denied:?}");
    assert_eq!(denied.header("x-ratelimit-remaining"), Some("0"), "{denied:?}");
    assert_eq!(denied.header("retry-after"), Some("1"), "{denied:?}");
    assert_eq!(denied.header("cache-control"), Some("no-store"), "{denied:?}");
    assert!(denied.header("content-type").unwrap().starts_with("application/json"), "{denied:?}");
    let message = "\"message\": \"Rate limit exceeded for images_post. Retry after 1s.\"";
    assert!(denied.body.contains("\"code\": \"too_many_requests\""), "{denied:?}");
    assert!(denied.body.contains(message), "{denied:?}");
    assert_eq!(request(front, "t2").unwrap().status, 200);
    // Envoy has one status for all denials.
    let without_team = ask(front, "/v1/images", &["host: api.example"]).unwrap();
    let expected = if gateway.folder == "envoy" { 429 } else { 400 };
    assert_eq!(without_team.status, expected, "{without_team:?}");
    let took = burst.elapsed();

    drop(daemon);
    let response = request(front, "t1").unwrap();
    assert_eq!(response.status, gateway.status_without_server, "{response:?} {}", logged());
    drop(process);
    println!("{}: {} requests in {took:?}", gateway.folder, 121 + spare);
    if let Some(also_try) = gateway.also_try {
        also_try(gateway, &program);
    }
    if gateway.applies_when_unavailable {
        deny_status_without_server(gateway, &program, upstream, &folder);
    }
    let _ = std::fs::remove_dir_all(&folder);
}

/// When the server is gone, the gateway must also respect `when_unavailable = "deny"`.
fn deny_status_without_server(
    gateway: &Gateway,
    program: &Path,
    upstream: SocketAddr,
    folder: &Path,
) {
    let text = std::fs::read_to_string(format!("{ROOT}/examples/policies/media.toml")).unwrap();
    let text = text.replace(
        "bucket = \"60/min burst 120\" }",
        "bucket = \"60/min burst 120\", when_unavailable = \"deny\" }",
    );
    let policy = folder.join("policy.toml");
    std::fs::write(&policy, text).unwrap();
    let daemon = daemon(policy.to_str().unwrap());
    let front = front(gateway, program, &daemon, upstream);
    drop(daemon);
    let response = request(front.address, "t1").unwrap();
    assert_eq!(response.status, 429, "{response:?} {}", logged(&front.folder));
    assert_eq!(response.header("cache-control"), Some("no-store"), "{response:?}");
    let _ = std::fs::remove_dir_all(&front.folder);
}

/// The gateway must report how the upstream server answers, so that the policy can count failures.
fn report_failed_logins(gateway: &Gateway, program: &Path) {
    let policy = "schema = 1\n[api.media.limit]\nlogins = { on = 'POST /login', per = ['team'], \
                  charge = { status = '401' }, sliding = '3/10min', block = '30min' }\n";
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!(
        "{}-{}.toml",
        gateway.folder,
        std::process::id()
    ));
    std::fs::write(&file, policy).unwrap();
    let daemon = daemon(file.to_str().unwrap());
    let front = front(gateway, program, &daemon, upstream());
    let login = |team| {
        let team = format!("x-team: {team}");
        ask(front.address, "/login", &["host: api.example", &team]).unwrap()
    };
    let began = Instant::now();
    let mut failed = 0;
    // A report arrives shortly after the answer, so a few more logins may pass.
    let denied = loop {
        let response = login("t1");
        if response.status != 401 {
            break response;
        }
        failed += 1;
        assert!(began.elapsed() < PATIENCE, "never blocked: {}", logged(&front.folder));
    };
    assert!(denied.status == 429 && failed >= 3, "{failed}: {denied:?}");
    assert_eq!(login("t2").status, 401);
    let _ = std::fs::remove_file(file);
}

/// Regression: behind Caddy, clients evaded limits per address with the header `X-Toll-Ip`. Behind
/// nginx, they chose the path whose limits counted with `X-Forwarded-Uri`.
fn refuse_forged_headers(gateway: &Gateway, program: &Path) {
    let directory = Directory::new(&format!("forged-{}", gateway.folder));
    let limit = "uploads = { on = \"POST /uploads\", per = [\"ip\"], bucket = \"1/day burst 3\" }";
    let policy = format!("schema = 1\n[api.media.limit]\n{limit}\n");
    let daemon = daemon(&directory.write("media.toml", &policy));
    let front = front(gateway, program, &daemon, upstream());
    let status =
        |forged| ask(front.address, "/uploads", &["host: api.example", forged]).unwrap().status;
    let honest = [(); 4].map(|()| status("x-team: t1"));
    assert_eq!(honest, [200, 200, 200, 429], "{}", logged(&front.folder));
    for forged in [
        "x-toll-ip: 9.9.9.9",
        "x-real-ip: 9.9.9.9",
        "x-forwarded-for: 9.9.9.9",
        "x-forwarded-uri: /free",
        "x-forwarded-method: GET",
        "x-original-uri: /free",
        "x-original-url: /free",
        "x-original-method: GET",
    ] {
        assert_eq!(status(forged), 429, "{forged}: {}", logged(&front.folder));
    }
    let _ = std::fs::remove_dir_all(&front.folder);
}

const NGINX: &[&str] =
    &["-p", "DIR", "-c", "DIR/nginx.conf", "-e", "DIR/error.log", "-g", "daemon off;"];

const ENVOY: Gateway = Gateway {
    folder: "envoy",
    program: "envoy",
    needs: &[],
    arguments: &["-c", "envoy.yaml", "--use-dynamic-base-id", "--log-level", "warning"],
    also: &[],
    has_headers_when_allowed: true,
    applies_when_unavailable: false,
    status_without_server: 200,
    also_try: Some(envoy::try_out),
};

#[test]
fn envoy() {
    try_out(&ENVOY);
}

/// `auth_request` passes on no body, so there is less to test.
#[test]
fn nginx() {
    let gateway = Gateway {
        folder: "nginx",
        program: "nginx",
        needs: &[],
        arguments: NGINX,
        also: &[],
        has_headers_when_allowed: false,
        applies_when_unavailable: false,
        status_without_server: 429,
        also_try: None,
    };
    if let Some(program) = installed(&gateway) {
        let _turn = turn();
        refuse_forged_headers(&gateway, &program);
    }
}

#[test]
fn nginx_lua() {
    try_out(&Gateway {
        folder: "nginx-lua",
        program: "nginx",
        needs: &["/usr/lib/nginx/modules/ngx_http_lua_module.so"],
        arguments: NGINX,
        also: &["clients/lua/tollkeeper.lua"],
        has_headers_when_allowed: true,
        applies_when_unavailable: true,
        status_without_server: 200,
        also_try: Some(report_failed_logins),
    });
}

#[test]
fn nginx_njs() {
    try_out(&Gateway {
        folder: "nginx-njs",
        program: "nginx",
        needs: &["/usr/lib/nginx/modules/ngx_http_js_module.so"],
        arguments: NGINX,
        also: &[],
        has_headers_when_allowed: true,
        applies_when_unavailable: false,
        status_without_server: 200,
        also_try: None,
    });
}

#[test]
fn haproxy() {
    try_out(&Gateway {
        folder: "haproxy",
        program: "haproxy",
        needs: &[],
        arguments: &["-f", "haproxy.cfg", "-db"],
        also: &["clients/lua/tollkeeper.lua"],
        has_headers_when_allowed: true,
        applies_when_unavailable: true,
        status_without_server: 200,
        also_try: Some(report_failed_logins),
    });
}

#[test]
fn caddy() {
    try_out(&Gateway {
        folder: "caddy",
        program: "caddy",
        needs: &[],
        arguments: &["run", "--config", "Caddyfile", "--adapter", "caddyfile"],
        also: &[],
        has_headers_when_allowed: true,
        applies_when_unavailable: false,
        status_without_server: 200,
        also_try: Some(refuse_forged_headers),
    });
}

/// Traefik denies requests when the server is gone, whatever the policy says.
#[test]
fn traefik() {
    try_out(&Gateway {
        folder: "traefik",
        program: "traefik",
        needs: &[],
        arguments: &["--configFile=traefik.toml"],
        also: &[],
        has_headers_when_allowed: false,
        applies_when_unavailable: false,
        status_without_server: 500,
        also_try: Some(refuse_forged_headers),
    });
}
