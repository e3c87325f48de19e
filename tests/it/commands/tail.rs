//! Tests `tollkeeper tail` against real nodes, over every frontend.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};

use serde_json::{Value, json};
use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, WAIT_TIMEOUT, command, connect, eventually, http, reserve, run,
};

use crate::frontends::http_and_redis::{ClientPorts, serve_policy};
use crate::support::grpc_client::{self, Call, descriptor};

const POLICY: &str = r#"schema = 1
[api.shop]
attribute.user = { header = "X-User" }
[api.shop.limit]
orders = { on = "GET /orders/:id", per = ["user"], sliding = "2/day" }
login = { on = "POST /login", per = ["ip"], sliding = "5/day", clear = { status = "2*" } }
slots = { on = "POST /jobs", per = ["user"], concurrent = 9, lease = "1h" }
tokens = { on = "POST /chat", per = ["user"], sliding = "1000/day", meter = "tokens" }

[api.feed]
log_attrs = ["team"]
class.read = ["GET *"]
limit.reads = { on = "read", per = ["team"], sliding = "1000000/day" }
"#;

fn serve(directory: &Directory, flags: &[&str]) -> Daemon {
    let policy = directory.write("policy.toml", POLICY);
    serve_policy(&policy, &[&["--http-trusted", "127.0.0.1"], flags].concat())
}

/// A running `tail`. Killed on drop.
struct Watcher {
    child: Child,
    stdout: Receiver<String>,
    stderr: Receiver<String>,
    /// What the command printed on stderr, up to its first `watching`.
    greeting: String,
    /// In the order of their first appearance.
    hashes: Vec<String>,
}

impl Watcher {
    fn start(admin: impl ToString, arguments: &[&str]) -> Self {
        let mut tail = command(["tail", "--admin", &admin.to_string()]);
        tail.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = tail.spawn().unwrap();
        let stdout = lines_of(child.stdout.take().unwrap());
        let stderr = lines_of(child.stderr.take().unwrap());
        let mut watcher = Self { child, stdout, stderr, greeting: String::new(), hashes: vec![] };
        watcher.greeting = watcher.wait_for_note("watching");
        watcher
    }

    /// Returns the lines of stderr up to the next one that contains `needle`.
    #[track_caller]
    fn wait_for_note(&self, needle: &str) -> String {
        let mut notes = String::new();
        while !notes.contains(needle) {
            let Ok(note) = self.stderr.recv_timeout(WAIT_TIMEOUT) else { panic!("only: {notes}") };
            notes.extend([&note, "\n"]);
        }
        notes
    }

    #[track_caller]
    fn raw_line(&self) -> String {
        self.stdout.recv_timeout(WAIT_TIMEOUT).expect("a line")
    }

    /// Returns the next line without its time and a loopback caller. Hashes become `#1`, `#2` and so on.
    #[track_caller]
    fn line(&mut self) -> String {
        let line = self.raw_line().replace(" from=127.0.0.1", "");
        let (time, line) = line.split_once(' ').unwrap();
        assert_eq!(time.replace(char::is_numeric, "0"), "00:00:00.000");

        let mut pieces = line.split("=#");
        let mut text = pieces.next().unwrap().to_owned();
        for piece in pieces {
            let (hash, rest) = piece.split_at(piece.find([' ', '(']).unwrap_or(piece.len()));
            if !self.hashes.iter().any(|known| known == hash) {
                self.hashes.push(hash.to_owned());
            }
            let number = self.hashes.iter().position(|known| known == hash).unwrap() + 1;
            text += &format!("=#{number}{rest}");
        }
        text
    }

    /// Asserts that the next lines are those of `expected`, ignoring indentation.
    #[track_caller]
    fn assert_lines(&mut self, expected: &str) {
        let expected: Vec<&str> = expected.trim().lines().map(str::trim).collect();
        let mut found = Vec::new();
        for _ in &expected {
            found.push(self.line());
        }
        assert!(found == expected, "the lines are:\n{}", found.join("\n"));
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lines_of(output: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = channel();
    let mut output = BufReader::new(output).lines().map_while(Result::ok);
    std::thread::spawn(move || output.try_for_each(|line| sender.send(line)));
    lines
}

fn post(address: SocketAddr, path: &str, body: Value) -> Value {
    http::post(address, path, &body.to_string()).json()
}

fn shop(route: &str, attributes: Value) -> Value {
    let (method, path) = route.split_once(' ').unwrap();
    json!({ "api": "shop", "method": method, "path": path, "attributes": attributes })
}

fn redis(daemon: &Daemon, command: &str) -> String {
    http::send(daemon.resp(), format!("{command}\r\nQUIT\r\n").as_bytes())
}

/// Returns the first permit or reservation id in `text`.
fn first_id(text: &str) -> String {
    let mut words = text.split(|c: char| !c.is_ascii_hexdigit());
    words.find(|word| word.len() == 32).unwrap_or_else(|| panic!("no id in {text}")).to_owned()
}

/// Sends checks without flags, which take the fast path unless a watcher has capacity.
fn send_plain_checks(daemon: &Daemon, count: u64) {
    let target = ["bench", "--api=feed", "--class=read", "--keys=1", "--connections=1"];
    daemon
        .client_command(&[&target[..], &[&format!("--requests={count}")]].concat())
        .assert_success();
}

/// Subscribes without the command, and reads only the head of the response.
fn subscribe(admin: SocketAddr, query: &str) -> (String, BufReader<TcpStream>) {
    let mut stream = TcpStream::connect(admin).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let head = "POST /v1/tail HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{query}", query.len());
    stream.write_all(request.as_bytes()).unwrap();
    let mut stream = BufReader::new(stream);
    let mut status = String::new();
    stream.read_line(&mut status).unwrap();
    (status, stream)
}

#[test]
fn json_requests_of_every_kind_are_shown() {
    let directory = Directory::new("tail-json");
    let daemon = serve(&directory, &[]);
    let mut watcher = Watcher::start(daemon.admin, &[]);
    assert_eq!(watcher.greeting, format!("tollkeeper: watching {}\n", daemon.admin));
    let send = |path: &str, body| post(daemon.http(), path, body);
    let ann = || json!({ "user": "ann" });

    send("/v1/peek", shop("GET /orders/1", ann()));
    for _ in 0..3 {
        send("/v1/check", shop("GET /orders/1?page=2", ann()));
    }
    let mut refund = shop("GET /orders/1", ann());
    refund["by"] = json!(-1);
    send("/v1/adjust", refund);
    send("/v1/check", shop("GET /v2/orders/1", ann()));
    send("/v1/check", shop("GET /orders/1", json!({})));
    watcher.assert_lines(
        r#"
        http peek shop allow GET route="GET /orders/:id" path=#1 user=#2 missing=ip limits=orders.day(2/2)
        http check shop allow GET route="GET /orders/:id" path=#1 user=#2 missing=ip limits=orders.day(1/2)
        http check shop allow GET route="GET /orders/:id" path=#1 user=#2 missing=ip limits=orders.day(0/2)
        http check shop deny GET route="GET /orders/:id" path=#1 user=#2 missing=ip limits=orders.day(0/2,denied)
        http adjust shop ok GET route="GET /orders/:id" path=#1 user=#2 missing=ip limits=orders.day(1/2)
        http check shop unmatched GET route=none path=#3 user=#2 missing=ip
        http check shop invalid GET route="GET /orders/:id" path=#1 missing=ip,user error=BAD_ATTRIBUTE "attribute `user` (the header `x-user`) is missing; limit `orders` needs it"
        "#,
    );

    let permit = first_id(&send("/v1/check", shop("POST /jobs", ann()))["permit"].to_string());
    for path in ["/v1/renew", "/v1/release", "/v1/release"] {
        send(path, json!({ "permit": permit }));
    }
    let mut chat = shop("POST /chat", ann());
    chat["cost"] = json!({ "tokens": 100 });
    let id = send("/v1/reserve", chat)["reservation"]["id"].clone();
    send("/v1/prolong", json!({ "reservation": id, "cost": { "tokens": 200 } }));
    send("/v1/settle", json!({ "reservation": id, "cost": { "tokens": 150 } }));
    send("/v1/cancel", json!({ "reservation": id }));
    watcher.assert_lines(
        r#"
        http check shop allow POST route="POST /jobs" path=#4 user=#2 missing=ip limits=slots(8/9) permit=#5
        http renew - ok permit=#5
        http release - ok permit=#5
        http release - unmatched permit=#5 "the permit has expired or was already released"
        http reserve shop allow POST route="POST /chat" path=#6 user=#2 missing=ip cost=requests:1,tokens:100 limits=tokens.day(900/1000) reservation=#7
        http prolong - ok cost=tokens:200 reservation=#7
        http settle - ok cost=tokens:150 reservation=#7
        http cancel - unmatched reservation=#7 "the reservation is not open"
        "#,
    );

    let feed = json!({ "api": "feed", "class": "read", "attributes": { "team": "t1" } });
    let unknown = json!({ "api": "shopp", "class": "read" });
    send("/v1/batch", json!({ "checks": [unknown, feed] }));
    send("/v1/check", json!({ "api": "shop" }));
    send("/v1/chekc", json!({}));
    // The service refuses this request, so the error must not be shown a second time.
    let mut long_lease = shop("POST /chat", ann());
    long_lease["lease_ms"] = json!(0);
    send("/v1/reserve", long_lease);
    daemon.admin_command(&["status"]).assert_success();
    post(daemon.admin, "/v1/check", feed);
    watcher.assert_lines(
        r#"
        http check shopp invalid error=UNKNOWN_API "the policy has no such API: choose one of feed, shop"
        http check feed allow class=read team=t1 limits=reads.day(999999/1000000)
        http check shop invalid error=BAD_REQUEST "a check needs either `method` and `path`, or `class`, but it has none"
        http request - invalid path=#8 error=NOT_FOUND "this port has no such path"
        http reserve shop invalid POST route="POST /chat" path=#6 user=#2 missing=ip cost=requests:1,tokens:0 error=BAD_LIMIT "the lease must be between 1 ms and 12 hours, but is 0 ns"
        admin check feed allow class=read team=t1 limits=reads.day(999998/1000000)
        "#,
    );
}

#[test]
fn forward_auth_lines_reveal_a_gateways_mistakes() {
    let directory = Directory::new("tail-forward-auth");
    let daemon = serve(&directory, &[]);
    let mut watcher = Watcher::start(daemon.admin, &[]);
    let send = |path: &str, more: &[&str]| {
        let route = ["x-forwarded-method: POST", "x-forwarded-uri: /login"];
        daemon.request("GET", path, &[&route, more].concat(), "")
    };

    let client = ["x-forwarded-for: 203.0.113.9", "x-user: ann"];
    send("/v1/authorize/shop", &client);
    send("/v1/report/shop/401", &client);
    send("/v1/report/shop/200", &client);
    send("/v1/report/shop", &client);
    send("/v1/authorize/shop", &["x-user:"]);
    send("/v1/authorize/shop", &["x-forwarded-for: 203.0.113.9, 10.0.0.7"]);
    send("/v1/authorize/shop/orders/secret", &client);
    send("/v1/report/shopp/200?then=@app", &client);
    daemon.request("GET", "/v1/authorize/shop", &client, "");
    watcher.assert_lines(
        r#"
        forward-auth check shop allow POST route="POST /login" path=#1 ip=#2(public) user=#3 limits=login.day(4/5) expects=report
        forward-auth report shop unmatched POST route="POST /login" path=#1 ip=#2(public) status=#4 user=#3
        forward-auth report shop ok POST route="POST /login" path=#1 ip=#2(public) status=#5 user=#3 limits=login.day(5/5,cleared)
        forward-auth report shop unmatched POST route="POST /login" path=#1 ip=#2(public) user=#3 missing=status
        forward-auth check shop allow POST route="POST /login" path=#1 ip=#6(caller) user="" limits=login.day(4/5) expects=report
        forward-auth check shop allow POST route="POST /login" path=#1 ip=#7(private) missing=user limits=login.day(4/5) expects=report
        forward-auth check shop/... invalid error=UNKNOWN_API "the policy has no such API: choose one of feed, shop"
        forward-auth report shopp invalid error=UNKNOWN_API "the policy has no such API: choose one of feed, shop"
        forward-auth check shop invalid error=BAD_REQUEST "the request's method is missing; send it in one of the headers x-forwarded-method, x-original-method"
        "#,
    );
}

#[test]
fn redis_commands_are_shown_if_they_use_the_policy() {
    let directory = Directory::new("tail-redis");
    let daemon = serve(&directory, &[]);
    let mut watcher = Watcher::start(daemon.admin, &[]);

    let permit = first_id(&redis(&daemon, "TOLL.CHECK shop POST /jobs user ann"));
    redis(&daemon, "CL.THROTTLE key 1 1 1\r\nSET key 1\r\nDEL key\r\nNOSUCH");
    redis(&daemon, &format!("TOLL.RELEASE {permit}"));
    let id = first_id(&redis(&daemon, "TOLL.RESERVE shop POST /chat user ann @cost.tokens 5"));
    for command in [
        &format!("TOLL.CANCEL {id}"),
        "TOLL.REPORT shop POST /login ip ::1 status 200",
        "TOLL.CHECK feed GET / team t1 @request_id r1",
        "TOLL.CHECK feed GET / team t1 @request_id r1",
        "TOLL.CHECK feed PUT / team t1",
        "TOLL.CHECK shopp GET /",
        "TOLL.PEEK shop GET / user",
    ] {
        redis(&daemon, command);
    }
    watcher.assert_lines(
        r#"
        redis check shop allow POST route="POST /jobs" path=#1 user=#2 missing=ip limits=slots(8/9) permit=#3
        redis release - ok permit=#3
        redis reserve shop allow POST route="POST /chat" path=#4 user=#2 missing=ip cost=requests:1,tokens:5 limits=tokens.day(995/1000) reservation=#5
        redis cancel - ok reservation=#5
        redis report shop ok POST route="POST /login" path=#6 ip=#7(loopback) status=#8 missing=user limits=login.day(5/5,cleared)
        redis check feed allow GET route="GET *" path=#9 team=t1 limits=reads.day(999999/1000000)
        redis check feed allow GET route="GET *" path=#9 team=t1 limits=reads.day(999999/1000000) repeated
        redis check feed unmatched PUT route=none path=#9 team=t1
        redis check shopp invalid error=UNKNOWN_API "the policy has no such API: choose one of feed, shop"
        redis peek shop invalid error=BAD_REQUEST "syntax error: the last name has no value"
        "#,
    );
}

#[test]
fn each_descriptor_of_an_envoy_call_has_a_line() {
    let directory = Directory::new("tail-envoy");
    let daemon = serve(&directory, &[]);
    let mut watcher = Watcher::start(daemon.admin, &[]);
    let mut envoy = grpc_client::Client::connect(&daemon);

    let job = descriptor(&[("method", "POST"), ("path", "/jobs"), ("user", "ann")]);
    let answer = envoy.check("shop", &[job, descriptor(&[("remote_address", "10.0.0.7")])]);
    envoy.check("shop", &[descriptor(&[("permit", answer.metadata("permit").unwrap())])]);
    let login = [("method", "POST"), ("path", "/login"), ("ip", "203.0.113.9"), ("status", "204")];
    envoy.check("shop", &[descriptor(&[&login[..], &[("report", "1")]].concat())]);
    let read = [("method", "GET"), ("path", "/"), ("team", "t1"), ("@cost", "secret")];
    envoy.check("feed", &[descriptor(&read)]);
    for (domain, descriptors) in [("shopp", vec![descriptor(&read)]), ("shop", vec![])] {
        envoy.call(&Call { domain: domain.to_owned(), descriptors, hits_addend: 0 }).err().unwrap();
    }
    watcher.assert_lines(
        r#"
        envoy check shop allow POST route="POST /jobs" path=#1 user=#2 missing=ip limits=slots(8/9) descriptor=1/2 permit=#3
        envoy check shop unmatched route=none missing=method,path,ip,user descriptor=2/2 permit=#3
        envoy release - ok permit=#3
        envoy report shop ok POST route="POST /login" path=#4 ip=#5(public) status=#6 missing=user limits=login.day(5/5,cleared)
        envoy check feed invalid error=BAD_REQUEST "descriptors[0]: the cost of `requests` must be a whole number"
        envoy check feed allow GET route="GET *" path=#7 team=t1 cost=requests:1 limits=reads.day(999999/1000000)
        envoy check shopp invalid error=UNKNOWN_API "the policy has no such API: choose one of feed, shop"
        envoy check shop invalid error=BAD_REQUEST "a call must have 1 to 1024 descriptors, but has 0"
        "#,
    );
}

#[tokio::test]
async fn binary_requests_are_shown_with_and_without_flags() {
    let directory = Directory::new("tail-binary");
    let daemon = serve(&directory, &[]);
    let mut watcher = Watcher::start(daemon.admin, &[]);

    send_plain_checks(&daemon, 1);
    let plain = watcher.line();
    assert!(plain.starts_with("binary check feed allow class=read team="), "{plain}");
    assert!(plain.ends_with(" limits=reads.day(999999/1000000)"), "{plain}");

    daemon.client_command(&["check", "shop", "GET /orders/1", "user=ann"]).assert_success();
    daemon.client_command(&["reset", "shop", "GET /orders/1", "user=ann"]).assert_success();
    let client = connect(daemon.address, WAIT_TIMEOUT).await;
    client.prepare("shopp", None).await.err().unwrap();
    let handle = client.prepare("shop", None).await.unwrap();
    let job = CheckArgs::new().value("method", "POST").value("path", "/jobs");
    let _ = client.check(&handle, &job).await;
    client.check(&handle, &job.value("user", "ann").tied()).await.unwrap();
    drop(client);
    // The client's task closes the connection, so this thread must not block.
    let lines = tokio::task::spawn_blocking(move || {
        watcher.assert_lines(
            r#"
            binary check shop allow GET route="GET /orders/:id" path=#1 user=#2 missing=ip limits=orders.day(1/2)
            binary set shop ok GET route="GET /orders/:id" path=#1 user=#2 missing=ip limits=orders.day(2/2)
            binary prepare shopp invalid error=UNKNOWN_API "the policy has no such API: choose one of feed, shop"
            binary check shop invalid POST route="POST /jobs" path=#3 missing=ip,user error=BAD_ATTRIBUTE "attribute `user` (the header `x-user`) is missing; limit `slots` needs it"
            binary check shop allow POST route="POST /jobs" path=#3 user=#2 missing=ip limits=slots(8/9) permit=#4
            binary release - ok permit=#4 "the connection has closed"
            "#,
        );
    });
    lines.await.unwrap();
}

#[test]
fn filters_select_lines_and_hidden_values_are_audited() {
    let directory = Directory::new("tail-filters");
    let daemon = serve(&directory, &[]);
    let mut by_api = Watcher::start(daemon.admin, &["--api", "feed"]);
    let mut by_outcome = Watcher::start(daemon.admin, &["--outcome", "unmatched,invalid"]);
    let mut by_user = Watcher::start(daemon.admin, &["user=secret-ann", "--show", "path"]);
    let audit = daemon.wait_for_log("changed");
    assert!(audit.contains("tail") && audit.contains("shows path, filters on user #"), "{audit}");

    let permits = ["bob", "secret-ann"]
        .map(|user| first_id(&redis(&daemon, &format!("TOLL.CHECK shop POST /jobs user {user}"))));
    for permit in permits {
        redis(&daemon, &format!("TOLL.RELEASE {permit}"));
    }
    redis(&daemon, "TOLL.CHECK shop GET /other?key=1 user secret-ann");
    redis(&daemon, "TOLL.CHECK feed GET / team t1");
    by_api.assert_lines(
        r#"redis check feed allow GET route="GET *" path=#1 team=t1 limits=reads.day(999999/1000000)"#,
    );
    by_outcome.assert_lines("redis check shop unmatched GET route=none path=#1 user=#2 missing=ip");
    by_user.assert_lines(
        r#"
        redis check shop allow POST route="POST /jobs" path=/jobs user=#1 missing=ip limits=slots(8/9) permit=#2
        redis release - ok permit=#2
        redis check shop unmatched GET route=none path=/other user=#1 missing=ip
        "#,
    );

    let hash = format!("#{}", by_user.hashes[0]);
    assert!(audit.contains(&hash), "{audit}");
    let by_hash = Watcher::start(daemon.admin, &[&format!("user={hash}"), "--json"]);
    redis(&daemon, "TOLL.CHECK shop GET /orders/1 user bob");
    redis(&daemon, "TOLL.CHECK shop GET /orders/1 user secret-ann");
    let line: Value = serde_json::from_str(&by_hash.raw_line()).unwrap();
    assert_eq!(line["hashes"]["user"], hash);
    assert_eq!(line["attributes"], json!({ "method": "GET" }));
    assert_eq!(line["limits"], json!([{ "name": "orders.day", "remaining": 1, "quota": 2 }]));
    assert!(!daemon.log().contains("secret-ann"));
}

#[test]
fn a_filter_finds_its_value_in_any_part_and_in_any_slot() {
    let directory = Directory::new("tail-parts");
    let policy = "schema = 1
[api.one]
limit.calls = { per = ['user'], sliding = '9/day' }
[api.two]
limit.calls = { per = ['area', 'user', 'zone'], sliding = '9/day' }
";
    let daemon = serve_policy(&directory.write("p.toml", policy), &[]);
    let mut watcher = Watcher::start(daemon.admin, &["user=ann", "--show=user"]);

    let users = ["bob", "ann", "eve"].map(|user| descriptor(&[("user", user)]));
    grpc_client::Client::connect(&daemon).check("one", &users);
    let check =
        |api, values| json!({ "api": api, "method": "GET", "path": "/", "attributes": values });
    let checks = [
        check("one", json!({ "user": "bob" })),
        check("two", json!({ "area": "ann", "user": "bob", "zone": "ann" })),
        check("two", json!({ "area": "bob", "user": "ann", "zone": "bob" })),
        check("two", json!({ "user": "ann" })),
        check("one", json!({ "user": "ann" })),
    ];
    post(daemon.http(), "/v1/batch", json!({ "checks": checks }));

    for start in ["envoy check one", "http check two", "http check two", "http check one"] {
        let line = watcher.line();
        assert!(line.starts_with(start) && line.contains(" user=ann "), "{line}");
    }
}

/// Most rejected HTTP requests had no API, so `--api` hid them.
#[test]
fn the_api_filter_shows_rejected_requests() {
    let directory = Directory::new("tail-rejected");
    let daemon = serve(&directory, &[]);
    let mut watcher = Watcher::start(daemon.admin, &["--api", "shop"]);

    let route = ["x-forwarded-method: POST", "x-forwarded-uri: /login"];
    for api in ["feed", "shop"] {
        let body = json!({ "api": api, "pth": "/" });
        for path in ["/v1/check", "/v1/report", "/v1/reserve"] {
            post(daemon.http(), path, body.clone());
        }
        post(daemon.http(), "/v1/batch", json!({ "checks": [7, body] }));
        for rest in ["ok", "200?permit=x", "ok?then=@app"] {
            daemon.request("GET", &format!("/v1/report/{api}/{rest}"), &route, "");
        }
    }
    for expected in [
        "http check shop invalid error=BAD_REQUEST \"unknown field `pth`",
        "http report shop invalid error=BAD_REQUEST \"unknown field `pth`",
        "http reserve shop invalid error=BAD_REQUEST \"unknown field `pth`",
        "http check shop invalid error=BAD_REQUEST \"unknown field `pth`",
        "forward-auth report shop invalid error=BAD_ATTRIBUTE \"the status must",
        "forward-auth report shop invalid error=BAD_REQUEST \"field `permit` must",
        "forward-auth report shop invalid error=BAD_ATTRIBUTE \"the status must",
    ] {
        let line = watcher.line();
        assert!(line.starts_with(expected), "{line} instead of {expected}");
    }
}

/// These filters compared bytes, and so showed nothing.
#[test]
fn a_filter_accepts_any_spelling_of_a_method_or_an_address() {
    let directory = Directory::new("tail-spelling");
    let daemon = serve(&directory, &[]);
    let cases = [("203.0.113.9", "::ffff:203.0.113.9"), ("2001:DB8:0::1", "2001:db8::1")];
    for (filter, sent) in cases {
        let filters = ["method=post", &format!("ip={filter}"), "--show=user"];
        let mut watcher = Watcher::start(daemon.admin, &filters);
        redis(&daemon, &format!("TOLL.CHECK shop GET /login ip {sent} user other"));
        redis(&daemon, "TOLL.CHECK shop POST /login ip 203.0.113.10 user other");
        redis(&daemon, &format!("TOLL.CHECK shop POST /login ip {sent} user ann"));
        let line = watcher.line();
        assert!(line.contains(" user=ann "), "{line}");
    }
}

#[test]
fn values_stay_harmless_and_hidden() {
    let directory = Directory::new("tail-values");
    let daemon = serve(&directory, &[]);
    let text = Watcher::start(daemon.admin, &[]);
    let json = Watcher::start(daemon.admin, &["--json"]);
    let shown = Watcher::start(daemon.admin, &["--show", "user,path,method"]);

    let hostile = "a b\u{1b}[2J\n00:00:00.000 forged\r\u{9b}\u{202e}\"";
    let bodies = [
        json!({ "api": "feed", "class": "read", "attributes": { "team": hostile } }),
        json!({ "api": hostile, "class": "read" }),
        shop("SECRET /SECRET;SECRET?key=QUERY", json!({ "user": "SECRET", "ip": "SECRET" })),
        shop("GET /", json!({ "user": format!("{hostile}{}", "SECRET".repeat(5000)) })),
        shop("GET /", json!({ "user": ["QUERY"] })),
        json!({ "api": "shop", "class": "read", "cost": "QUERY" }),
        json!("QUERY"),
    ];
    for body in &bodies {
        post(daemon.http(), "/v1/check", body.clone());
    }
    post(daemon.http(), "/SECRET?QUERY", json!({}));
    post(daemon.http(), "/v1/release", json!({ "permit": "QUERY" }));
    redis(&daemon, "TOLL.RELEASE QUERY");
    redis(&daemon, "TOLL.CHECK shop GET / QUERY a QUERY b");
    redis(&daemon, r#"TOLL.CHECK feed GET / team "\xff\x00""#);

    let [text, json, shown] = [text, json, shown].map(|watcher| {
        let lines: Vec<String> = (0..bodies.len() + 5).map(|_| watcher.raw_line()).collect();
        for line in &lines {
            assert!(!line.contains(|c: char| c.is_control() || c == '\u{202e}'), "{line:?}");
            assert!(!line.contains("QUERY") && line.len() < 1000, "{line}");
        }
        assert!(lines.last().unwrap().contains('\u{fffd}'), "one line per request: {lines:#?}");
        lines
    });
    assert!(!text.concat().contains("SECRET") && !json.concat().contains("SECRET"));
    assert!(text[0].contains(r#" team="a b\u{1b}[2J\n00:00:00.000 forged\r"#), "{}", text[0]);
    assert_eq!(serde_json::from_str::<Value>(&json[0]).unwrap()["attributes"]["team"], hostile);
    assert!(shown[2].contains(" path=/SECRET ip=#") && shown[2].contains(" user=SECRET "));
}

#[test]
fn every_check_of_a_flood_is_shown_or_reported_as_dropped() {
    const CHECKS: u64 = 20_000;
    let directory = Directory::new("tail-flood");
    let daemon = serve(&directory, &[]);
    let watcher = Watcher::start(daemon.admin, &["--json"]);
    let (_, _stalled) = subscribe(daemon.admin, "{}");
    send_plain_checks(&daemon, CHECKS);

    let (mut shown, mut dropped) = (0, 0);
    while shown + dropped < CHECKS {
        let line: Value = serde_json::from_str(&watcher.raw_line()).unwrap();
        match line["dropped"].as_u64() {
            Some(count) if line["exact"] == true => dropped += count,
            _ if line["outcome"] == "allow" => shown += 1,
            _ => panic!("{line}"),
        }
    }
    assert_eq!(shown + dropped, CHECKS);
    // A machine may be too slow to exceed the rate.
    if dropped > 0 {
        watcher.wait_for_note(&format!("{} dropped ", daemon.admin));
    }
}

#[test]
fn a_subscription_ends_with_its_connection() {
    let directory = Directory::new("tail-watchers");
    let daemon = serve(&directory, &[]);
    let mut streams: Vec<_> = (0..8).map(|_| subscribe(daemon.admin, "{}")).collect();
    assert!(streams.iter().all(|(status, _)| status.contains("200")));
    let refused = daemon.admin_command(&["tail"]);
    assert!(refused.code == 2 && refused.stderr.contains("already has 8 watchers"), "{refused:?}");

    streams.pop();
    eventually(|| {
        let output = daemon.admin_command(&["tail", "--for", "1ms"]);
        if output.code == 0 { Ok(()) } else { Err(output) }
    });
}

#[test]
fn mistakes_in_the_command_are_reported() {
    let directory = Directory::new("tail-mistakes");
    let token = directory.write("token", "a-token-that-is-long-enough-0123456789");
    let daemon = serve(&directory, &["--admin-token-file", &token]);
    let tail = |arguments: &[&str]| {
        daemon.admin_command(&[&["tail", "--for=1ms", "--token-file", &token], arguments].concat())
    };

    let down = reserve(1)[0].to_string();
    for (output, code, message) in [
        (daemon.admin_command(&["tail"]), 2, "needs the `admin` permission"),
        (run(&mut command(["tail", "--admin", &down])), 2, "unreachable"),
        (tail(&["usr=ann"]), 2, "the policy reads no attribute `usr`"),
        (tail(&["user=a", "user=b"]), 2, "`user` is given twice"),
        (tail(&["--show", "usr"]), 0, "the policy reads no attribute `usr`"),
        (tail(&["--api", "shopp"]), 0, "the policy has no API `shopp`"),
    ] {
        assert!(output.code == code && output.stderr.contains(message), "{output:?}");
    }
}

#[test]
fn a_watcher_stops_with_its_principal() {
    let directory = Directory::new("tail-principal");
    let root = directory.write("root", "a-token-that-is-long-enough-0123456789");
    let daemon = serve(&directory, &["--admin-token-file", &root]);
    let principal = |arguments: &[&str]| {
        let words = [&["principal"], arguments, &["--json", "--token-file", &root]].concat();
        daemon.admin_command(&words).assert_success().json().remove(0)
    };
    principal(&["add", "bob", "--rights", "admin"]);
    let added = principal(&["add", "ann", "--rights", "admin"]);
    let token = directory.write("ann", added["token"].as_str().unwrap());

    let watcher = Watcher::start(daemon.admin, &["--token-file", &token]);
    principal(&["remove", "ann"]);
    assert!(watcher.wait_for_note("no principal has this token").contains("lost "));
}

#[test]
fn the_streams_of_three_nodes_are_merged() {
    let fleet = Fleet::plan("tail-cluster", POLICY, 3).with_long_election_timeout();
    let mut fleet = fleet.started(3);
    let admin = [0, 1, 2].map(|node| fleet.node_addresses[node].admin);
    // Two names for the first node must not double its lines.
    let first_twice = format!("{},localhost:{}", admin[0], admin[0].port());
    let mut watcher = Watcher::start(first_twice, &["user=ann"]);
    if !watcher.greeting.contains("watching nodes 1, 2, 3") {
        watcher.wait_for_note("watching nodes 1, 2, 3");
    }

    let job = |node: usize, user: &str| {
        let arguments = ["check", "shop", "POST /jobs", &format!("user={user}"), "--json"];
        let output = fleet.node(node).client_command(&arguments).assert_success();
        first_id(&output.json()[0]["permit"].to_string())
    };
    for permit in [job(0, "bob"), job(0, "ann")] {
        fleet.node(1).client_command(&["release", &permit]).assert_success();
    }
    job(2, "ann");
    let mut lines = [watcher.line(), watcher.line(), watcher.line()];
    // A node that is slow to send its lines can be overtaken, which changes the hashes' numbers.
    lines.sort_by_key(|line| line.chars().next_back());
    let field = |node: usize, name: &str| {
        lines[node].split(' ').find(|field| field.starts_with(name)).unwrap_or_default()
    };
    assert!(lines[0].starts_with("binary check shop allow") && lines[0].ends_with(" node=1"));
    assert_eq!(lines[1], format!("binary release - ok {} node=2", field(0, "permit=")));
    assert!(lines[2].ends_with(" node=3") && field(2, "user=") == field(0, "user="), "{lines:?}");

    let token = fleet.directory.write("token", "a-token-that-is-long-enough-0123456789");
    let with_token = fleet.admin_command(0, &["tail", "--for=1ms", "--token-file", &token]);
    assert!(with_token.stderr.contains("watching node 1\n"), "{with_token:?}");
    assert!(with_token.stderr.contains("cannot watch node 2: "), "{with_token:?}");

    fleet.kill(2);
    watcher.wait_for_note("lost node 3");
    let partial = Watcher::start(format!("{},{}", admin[0], admin[1]), &["--outcome=unmatched"]);
    assert!(partial.greeting.contains("cannot watch node 3"), "{}", partial.greeting);
    assert!(partial.greeting.ends_with("watching nodes 1, 2\n"), "{}", partial.greeting);
    post(admin[1], "/v1/check", shop("GET /other", json!({})));
    assert!(partial.raw_line().ends_with(" node=2"));

    fleet.restart(&[2]);
    watcher.wait_for_note("watching nodes 1, 2, 3");
    partial.wait_for_note("watching nodes 1, 2, 3");
}
