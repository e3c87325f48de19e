//! Tests the example in `clients/java` against a real server.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tollkeeper_testkit::{Directory, http, report_skipped, until};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"
schema = 1
[api.shop]
headers.preset = "x-ratelimit"
denied.body = '{"by": "{binding.name}", "for": "{attr.customer} é"}'
[api.shop.limit]
search = { on = "GET /search", per = ["customer"], bucket = "2/day" }
logins = { on = "/login", per = ["ip"], bucket = "1/day", charge = { status = "401" } }
uploads = { on = "/upload", per = ["customer"], concurrent = 1, lease = "3s" }
"#;

struct Application(Child);

impl Drop for Application {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a node that is not ready. It denies the first request that insists with 418, and then ends.
fn unhealthy_node() -> SocketAddr {
    // No other test listens on this address, so none takes the port afterwards.
    let listener = TcpListener::bind("127.0.0.78:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = BufReader::new(&stream);
            let lines = request.by_ref().lines().map(|line| line.unwrap().to_lowercase());
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            request.read_exact(&mut vec![0; length.unwrap().parse().unwrap()]).unwrap();
            let (status, body) = match head[0].contains("?if_ready") {
                true => (503, r#"{"error": {"code": "NOT_READY"}}"#),
                false => (200, r#"{"decision": "deny", "status": 418}"#),
            };
            let fields = format!("connection: close\r\ncontent-length: {}", body.len());
            write!(stream, "HTTP/1.1 {status} \r\n{fields}\r\n\r\n{body}").unwrap();
            if status == 200 {
                break;
            }
        }
    });
    address
}

#[test]
#[ignore = "needs Java; .ci/run runs it"]
fn the_java_example_checks_renews_reports_and_releases() {
    let jars = ["databind", "core", "annotations"];
    let jars = jars.map(|name| format!("/usr/share/java/jackson-{name}.jar"));
    if !Path::new(&jars[0]).exists() {
        return report_skipped("there is no Jackson");
    }
    let directory = Directory::new("java");
    let classes = directory.0.display().to_string();
    let path = format!("{classes}:{}", jars.join(":"));
    let Ok(compiled) = Command::new("javac")
        .args(["-Xlint:all,-path", "-Werror", "-cp", &path, "-d", &classes])
        .args(["Tollkeeper.java", "Shop.java"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/java"))
        .output()
    else {
        return report_skipped("there is no javac");
    };
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));

    let daemon = serve_policy(&directory.write("shop.toml", POLICY), &[]);
    // No test listens on this address, so the first node is down.
    let dead = TcpListener::bind("127.0.0.77:0").unwrap().local_addr().unwrap();
    let nodes =
        [dead, unhealthy_node(), daemon.address_for("http")].map(|node| format!("http://{node}"));
    let mut java = Command::new("java");
    java.args(["-Dtollkeeper.ms=60000", "-cp", &path, "Shop", "0"])
        .args(nodes)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut shop = Application(java.spawn().unwrap());
    let line = BufReader::new(shop.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let address: SocketAddr = line.replace("listening ", "127.0.0.1:").parse().unwrap();
    let get = |path, customer| {
        http::send_request(address, "GET", path, &[&format!("x-customer: {customer}")], "").unwrap()
    };

    assert_eq!(get("/search", "ada").header("x-ratelimit-remaining"), Some("1"));
    assert_eq!(get("/search?q=1", "ada").status, 200);
    let denied = get("/search", "ada");
    assert_eq!((denied.status, &*denied.body), (429, r#"{"by": "search", "for": "ada é"}"#));
    assert_eq!(denied.header("content-type"), Some("application/json"));
    assert_eq!(http::get(address, "/search").status, 400);
    assert_eq!([get("/login", "ada").status, get("/login", "ada").status], [401, 429]);

    let mut upload = TcpStream::connect(address).unwrap();
    upload
        .write_all(b"PUT /upload HTTP/1.1\r\nx-customer: ada\r\ncontent-length: 1\r\n\r\n")
        .unwrap();
    let peek = r#"{"api":"shop","method":"PUT","path":"/upload","attributes":{"customer":"ada"}}"#;
    let lease_left = || {
        let answer = http::post(daemon.admin, "/v1/peek", peek).json();
        answer["limits"][0]["retry_after_ns"].as_u64()
    };
    let mut before = None;
    until("the lease grows", || {
        let now = lease_left();
        std::mem::replace(&mut before, now).is_some_and(|before| now > Some(before))
    });
    // A permit that is still renewed would never end.
    drop(upload);
    until("the permit is released", || lease_left().is_none());

    daemon.kill();
    until("a node that is not ready decides", || get("/search", "ada").status == 418);
    until("requests pass without a server", || get("/search", "ada").status == 200);
}
