//! Tests authentication and permissions of principals at every frontend.

// The table of rights is printed.
#![allow(clippy::print_stdout)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use prost::Message;
use tollkeeper_protocol::client::{CheckArgs, Client, ClientError, OnUnavailable, Options};
use tollkeeper_protocol::status::Code;
use tollkeeper_testkit::{
    Daemon, Directory, Output, WAIT_TIMEOUT, command, http, relaxed_options, run, until,
};

use crate::security::tls::Certificates;
use crate::support::grpc_client::{self, Call, SHOULD_RATE_LIMIT, descriptor, framed};

const POLICY: &str = "schema = 1
[api.shop]
class.all = [\"*\"]
[api.shop.limit]
user = { per = [\"user\"], bucket = \"1000/s\" }
[api.mail.limit]
user = { per = [\"user\"], bucket = \"1000/s\" }
[api.keys]
subject.account = [\"api_key\"]
[api.keys.limit]
all = { per = [\"account\"], bucket = \"10/day burst 10\" }
";

const PERMIT: &str = "0123456789abcdef0123456789abcdef";

/// The principals of the table, and their rights. `nobody` has no token.
const PEOPLE: [(&str, &str); 9] = [
    ("ops", "all"),
    ("gateway", "check,peek,permits"),
    ("checks", "check"),
    ("reads", "peek"),
    ("cell", "check,inline"),
    ("permits", "permits"),
    ("fixes", "adjust"),
    ("mails", "check,peek,inline,permits,adjust,scripts,credits"),
    ("nobody", ""),
];

/// A frontend, a request to it, and the permissions that the request needs.
const REQUESTS: [(&str, &str, &str); 27] = [
    ("binary", "check", "check"),
    ("binary", "peek", "peek"),
    ("binary", "release", "permits"),
    ("binary", "adjust", "adjust"),
    ("binary", "set", "adjust"),
    ("resp", "TOLL.CHECK shop GET / user u", "check"),
    ("resp", "TOLL.PEEK shop GET / user u", "peek"),
    ("resp", "TOLL.RELEASE 0123456789abcdef0123456789abcdef", "permits"),
    ("resp", "CL.THROTTLE k 9 9 9", "check,inline"),
    ("resp", "CL.THROTTLE k 9 9 9 -1", "adjust,inline"),
    ("resp", "DEL k", "adjust,inline"),
    ("resp", "INCR n", "check,inline"),
    ("resp", "GET n", "peek,inline"),
    ("resp", "FLUSHDB", "adjust,inline"),
    ("http", "/v1/check", "check"),
    ("http", "/v1/peek", "peek"),
    ("http", "/v1/adjust", "adjust"),
    ("http", "/v1/release", "permits"),
    ("http", "/v1/authorize/shop", "check"),
    ("rls", "check", "check"),
    ("rls", "adjust", "adjust"),
    ("admin", "/v1/check", "check"),
    ("admin", "/v1/explain", "peek"),
    ("admin", "GET /v1/overrides", "admin"),
    ("admin", "GET /v1/identities", "admin"),
    ("admin", "GET /v1/principals", "admin"),
    ("admin", "/v1/overrides/remove", "admin"),
];

struct Server {
    directory: Directory,
    daemon: Daemon,
}

impl Server {
    fn start(name: &str, more: &[&str]) -> Self {
        let directory = Directory::new(name);
        directory.write("policy.toml", POLICY);
        let daemon = Self::serve(&directory, more);
        Self { directory, daemon }
    }

    fn serve(directory: &Directory, more: &[&str]) -> Daemon {
        let any = "127.0.0.1:0";
        let policy = directory.0.join("policy.toml");
        let policy = ["--workers", "1", "--policy", policy.to_str().unwrap()];
        let ports = ["--resp", any, "--http", any, "--rls", any, "--http-trusted", "127.0.0.1"];
        let headers = ["--http-headers", "X-Toll-*"];
        Daemon::start_with(&[&policy[..], &ports, &headers, more].concat())
    }

    /// Adds a principal, and keeps its token in a file with its name.
    fn add(&self, name: &str, rights: &str, more: &[&str]) -> String {
        let add = ["principal", "add", name, "--rights", rights];
        let added = self.as_ops(&[&add, more].concat());
        assert_eq!(added.code, 0, "{added:?}");
        self.directory.write(name, &added.stdout);
        added.stdout.trim().to_owned()
    }

    /// Runs a command at the admin address, with the token of `ops` once that exists.
    fn as_ops(&self, words: &[&str]) -> Output {
        let mut command = command(words);
        command.args(["--admin", &self.daemon.admin.to_string()]);
        let token = self.directory.0.join("ops");
        if token.exists() {
            command.arg("--token-file").arg(token);
        }
        run(&mut command)
    }

    /// Whether a client with this token may do something.
    fn may(&self, frontend: &str, what: &str, name: &str, token: &str) -> bool {
        let json = "content-type: application/json";
        let bearer = match token {
            "" => "x: y".to_owned(),
            token => format!("authorization: Bearer {token}"),
        };
        let check = r#""api": "shop", "method": "GET", "path": "/", "attributes": {"user": "u"}"#;
        match frontend {
            "binary" => {
                let request = ["shop", "GET /", "user=u"];
                let mut words = vec![what];
                match what {
                    "release" => words.push(PERMIT),
                    _ => words.extend(request),
                }
                words.extend(match what {
                    "adjust" => &["--by", "1"][..],
                    "set" => &["--used", "1"],
                    _ => &[],
                });
                let mut command = command(words);
                command.args(["--server", &self.daemon.address.to_string()]);
                if !token.is_empty() {
                    command.arg("--token-file").arg(self.directory.0.join(name));
                }
                let output = run(&mut command);
                let refusals = ["FORBIDDEN", "UNAUTHENTICATED"];
                !refusals.iter().any(|refusal| output.stderr.contains(refusal))
            }
            "resp" => {
                let login =
                    if token.is_empty() { String::new() } else { format!("AUTH {token}\r\n") };
                let text = format!("{login}{what}\r\nQUIT\r\n");
                let replies = http::send(self.daemon.address_for("resp"), text.as_bytes());
                !replies.contains("-NOPERM") && !replies.contains("-NOAUTH")
            }
            "rls" => {
                let mut client = grpc_client::Client::connect(&self.daemon);
                client.connection.token = (!token.is_empty()).then(|| token.to_owned());
                let mut user = descriptor(&[("user", "u")]);
                user.is_negative_hits = what == "adjust";
                let call = Call { domain: "shop".into(), descriptors: vec![user], hits_addend: 1 };
                let refused = client.raw(SHOULD_RATE_LIMIT, framed(&call.encode_to_vec())).err();
                !refused.is_some_and(|refused| [7, 16].contains(&refused.status))
            }
            _ => {
                let address = if frontend == "admin" {
                    self.daemon.admin
                } else {
                    self.daemon.address_for("http")
                };
                let answer = match what.strip_prefix("GET ") {
                    Some(path) => http::send_request(address, "GET", path, &[&bearer], ""),
                    None if what.contains("authorize") => {
                        let own = format!("tollkeeper-token: {token}");
                        let own = if token.is_empty() { "x: y" } else { &own };
                        let forwarded_headers =
                            ["x-forwarded-method: GET", "x-forwarded-uri: /", "x-toll-user: u"];
                        http::send_request(
                            address,
                            "GET",
                            what,
                            &[&[own], &forwarded_headers[..]].concat(),
                            "",
                        )
                    }
                    None => {
                        let body = match what {
                            "/v1/release" => format!(r#"{{"permit": "{PERMIT}"}}"#),
                            "/v1/adjust" => format!(r#"{{{check}, "by": 1}}"#),
                            "/v1/overrides/remove" => {
                                r#"{"api": "shop", "limit": "user", "key": "*"}"#.to_owned()
                            }
                            _ => format!("{{{check}}}"),
                        };
                        http::send_request(address, "POST", what, &[&bearer, json], &body)
                    }
                };
                let answer = answer.unwrap();
                let may = ![401, 403].contains(&answer.status);
                assert!(!may || answer.status == 200, "{frontend} {what}: {answer:?}");
                may
            }
        }
    }
}

/// Tries each request with each principal, and prints the table.
#[test]
fn each_principal_may_do_what_its_permissions_say_at_every_frontend() {
    let server = Server::start("principals", &[]);
    let tokens = PEOPLE.map(|(name, rights)| match name {
        "nobody" => String::new(),
        "mails" => server.add(name, rights, &["--api", "mail"]),
        _ => server.add(name, rights, &[]),
    });
    let names = PEOPLE.map(|(name, _)| name);
    println!("| frontend | request | needs | {} |", names.join(" | "));
    println!("|{}", " --- |".repeat(3 + names.len()));
    let mut wrong = Vec::new();
    for (frontend, what, needs) in REQUESTS {
        let cells = [0, 1, 2, 3, 4, 5, 6, 7, 8].map(|person| {
            let (name, rights) = PEOPLE[person];
            let found = server.may(frontend, what, name, &tokens[person]);
            let has =
                |right: &str| rights == "all" || rights.split(',').any(|granted| granted == right);
            // All but these requests are about the API `shop`, which is not that of `mails`.
            let is_free = needs == "permits" || needs.ends_with("inline");
            let expected = needs.split(',').all(has) && (name != "mails" || is_free);
            if found != expected {
                wrong.push(format!("{name}: {frontend} {what}: {found}"));
            }
            if found { "yes" } else { "-" }
        });
        println!("| {frontend} | `{what}` | {needs} | {} |", cells.join(" | "));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn principals_survive_a_restart_and_lose_their_permissions_at_once() {
    let directory = Directory::new("principals-kept");
    let data = directory.0.join("data");
    let data = ["--data", data.to_str().unwrap()];
    let mut server = Server::start("principals-again", &data);
    server.add("ops", "all", &[]);
    let tokens = ["first", "second"].map(|name| server.add(name, "check", &[]));
    let last = server.as_ops(&["principal", "remove", "ops"]);
    assert!(last.code == 2 && last.stderr.contains("must keep the `admin` permission"), "{last:?}");
    server.daemon.kill();
    until("the server has exited", || server.daemon.has_exited());
    // The files hold no token. A running server could delete a file while grep reads the directory.
    for token in &tokens {
        let found = run(std::process::Command::new("grep").args(["-r", token, data[1]]));
        assert_eq!(found.code, 1, "{found:?}");
    }
    server.daemon = Server::serve(&server.directory, &data);
    let listed = server.as_ops(&["principal", "list"]);
    assert!(listed.stdout.contains("second  check"), "{listed:?}");
    // A backup has the secret of all keys.
    let path = |name: &str| server.directory.0.join(name).to_str().unwrap().to_owned();
    let (backup, first) = (path("backup"), path("first"));
    let admin = server.daemon.admin.to_string();
    let refused = run(&mut command(["backup", &backup, "--admin", &admin, "--token-file", &first]));
    assert!(refused.code == 2 && refused.stderr.contains("right `admin`"), "{refused:?}");
    assert_eq!(server.as_ops(&["backup", &backup]).code, 0);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connect = |token: &str| {
            let options = Options {
                token: Some(token.to_owned()),
                on_unavailable: OnUnavailable::Report,
                ..relaxed_options()
            };
            Client::connect(server.daemon.address.to_string(), options)
        };
        let (first, second) =
            (connect(&tokens[0]).await.unwrap(), connect(&tokens[1]).await.unwrap());
        assert_eq!(second.server().principal, "second");
        let handle = first.prepare("shop", None).await.unwrap();
        let args = CheckArgs::new().value("method", "GET").value("path", "/").value("user", "u");
        assert!(first.check(&handle, &args).await.unwrap().is_allowed());
        assert_eq!(server.as_ops(&["principal", "remove", "first"]).code, 0);
        match first.check(&handle, &args).await {
            Err(ClientError::Refused(error)) => assert_eq!(error.code, Code::Forbidden),
            other => panic!("{other:?}"),
        }
        let handle = second.prepare("shop", None).await.unwrap();
        assert!(second.check(&handle, &args).await.unwrap().is_allowed());
        assert!(connect(&tokens[0]).await.is_err());
    });
}

/// Guesses a password on many connections at once, also without waiting for the answers. That must
/// be slow, and others at the same address must still get in.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn guessing_is_slow_counted_and_logged() {
    let directory = Directory::new("principals-guess");
    let password = directory.write("password", "correct horse\n");
    let server = Server::start("principals-guessed", &["--resp-password-file", &password]);
    let address = server.daemon.address_for("resp");
    // How long the answer to a password takes, if it comes in time.
    let answer = |password: &str, timeout: Duration| {
        let (mut stream, began) = (TcpStream::connect(address).unwrap(), Instant::now());
        stream.set_read_timeout(Some(timeout)).unwrap();
        stream.write_all(format!("AUTH \"{password}\"\r\n").as_bytes()).unwrap();
        stream.read_exact(&mut [0; 5]).ok().map(|()| began.elapsed())
    };
    let (soon, late) = (Duration::from_millis(50), Duration::from_secs(3));
    // A pause would delay all of these answers, and a busy machine only some.
    assert!((0..20).any(|_| answer("correct horse", WAIT_TIMEOUT).unwrap() < soon));
    // Regression: the right password was always answered at once. So whoever heard nothing knew that
    // the password was wrong, and could try the next one.
    for _ in 0..30 {
        assert!(answer("wrong", Duration::from_millis(1)).is_none_or(|took| took > soon));
    }
    let counted = "tollkeeper_authentication_failures_total{protocol=\"resp\"}";
    until("the server has read the guesses", || server.daemon.metric(counted) >= 30);
    assert!(answer("correct horse", soon).is_none_or(|took| took > soon));
    println!("the right password took {:?}", answer("correct horse", late).unwrap());

    let began = Instant::now();
    let guesses = std::thread::scope(|scope| {
        let guess = |_| {
            scope.spawn(|| {
                let mut stream = TcpStream::connect(address).unwrap();
                let _ = stream.set_read_timeout(Some(late));
                stream.write_all("AUTH wrong\r\n".repeat(1000).as_bytes()).unwrap();
                let replies = BufReader::new(stream).lines();
                replies.map_while(Result::ok).take_while(|_| began.elapsed() < late).count()
            })
        };
        let threads: Vec<_> = (0..20).map(guess).collect();
        std::thread::sleep(Duration::from_secs(1));
        println!("meanwhile it took {:?}", answer("correct horse", late).unwrap());
        threads.into_iter().map(|thread| thread.join().unwrap()).sum::<usize>()
    });
    println!("{guesses} guesses were answered in {:?}", began.elapsed());
    assert!(guesses < 60, "{guesses}");
    assert!(server.daemon.metric(counted) >= guesses as u64);
    let logged = server.daemon.wait_for_log("invalid tokens");
    assert!(logged.contains("127.0.0.1") && logged.contains("resp"), "{logged}");
}

/// A customer's API key must not stand in the data directory, the log, a list, or arguments. The log
/// has one line for each change.
#[test]
fn changes_are_logged_and_keys_of_customers_are_kept_nowhere() {
    const SECRET: &str = "sk_live_4eC39HqLyjWDarjtT1";
    let data = Directory::new("principals-secrets");
    let server = Server::start("principals-audit", &["--data", data.0.to_str().unwrap()]);
    server.add("ops", "all", &[]);
    let file = server.directory.write("key", &format!("{SECRET}\n"));
    let (from_file, token) = (format!("api_key=@{file}"), server.directory.0.join("ops"));
    let ops = |words: &[&str]| {
        let output = server.as_ops(words);
        assert_eq!(output.code, 0, "{words:?}: {output:?}");
        output.stdout
    };
    ops(&["identity", "put", &from_file, "account=a6"]);
    ops(&["identity", "put", &from_file, "account=a7"]);
    let listed = ops(&["identity", "list"]);
    assert!(listed.contains("a7") && !listed.contains(SECRET), "{listed}");
    let mut get = command(["identity", "get", "api_key=@-", "--admin"]);
    get.arg(server.daemon.admin.to_string()).arg("--token-file").arg(&token);
    let found = run(get.stdin(std::fs::File::open(&file).unwrap()));
    assert!(found.code == 0 && found.stdout.contains("a7"), "{found:?}");
    ops(&["override", "set", "keys.all", "account=a7", "3/day burst 3", "--who", "ann"]);
    let run_client = |words: &[&str]| {
        let mut run_client = command(words);
        run_client
            .args(["--server", &server.daemon.address.to_string()])
            .arg("--token-file")
            .arg(&token);
        run(&mut run_client)
    };
    let checked = run_client(&["check", "keys", "GET /", &from_file]);
    assert!(checked.stdout.contains("2 of 3 left"), "{checked:?}");
    assert_eq!(run_client(&["set", "keys", "GET /", &from_file, "--used", "3"]).code, 0);
    assert_eq!(run_client(&["adjust", "keys", "GET /", &from_file, "--by=-1"]).code, 0);
    let secret = std::fs::read_to_string(&token).unwrap();
    let login = format!("AUTH {}\r\nCL.THROTTLE k 9 9 9\r\nDEL k\r\nQUIT\r\n", secret.trim());
    assert!(
        http::send(server.daemon.address_for("resp"), login.as_bytes()).ends_with(":1\r\n+OK\r\n")
    );
    ops(&["override", "remove", "keys.all", "account=a7"]);
    ops(&["identity", "remove", &from_file]);
    ops(&["snapshot", "now"]);
    server.daemon.terminate();
    let (_, log) = server.daemon.wait();
    let changes: Vec<serde_json::Value> = log
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["fields"].take())
        .filter(|fields| fields["message"] == "changed")
        .collect();
    for change in &changes {
        println!("{change}");
    }
    let expected = [
        ("default", "principal ops", "none", "may check"),
        ("ops", "identity keys.api_key ", "none", "account a6"),
        ("ops", "identity keys.api_key ", "account a6", "account a7"),
        ("ops", "override of keys.all for account=a7", "none", "quota 3/day burst 3, by \"ann\""),
        ("ops", "counters of keys api_key ", "2 of 3 left", "0 of 3 left"),
        ("ops", "counters of keys api_key ", "0 of 3 left", "1 of 3 left"),
        ("ops", "counter of an inline limit", "used", "unused"),
        ("ops", "override of keys.all for account=a7", "mode unchanged, quota 3/day", "none"),
        ("ops", "identity keys.api_key ", "account a7", "none"),
    ];
    assert_eq!(changes.len(), expected.len(), "{changes:#?}");
    for (change, (who, what, before, after)) in changes.iter().zip(expected) {
        let has = |name: &str, text: &str| change[name].as_str().unwrap().contains(text);
        assert!(change["who"] == who && change["from"] == "127.0.0.1", "{change}");
        assert!(has("what", what) && has("before", before) && has("after", after), "{change}");
    }
    assert!(!log.contains(SECRET), "{log}");
    let found = run(std::process::Command::new("grep").args(["-ra", SECRET]).arg(&data.0));
    assert_eq!(found.code, 1, "{found:?}");
}

/// Once, `tollkeeper bench` could not show a token. So it could not measure a server that needs one.
#[test]
fn a_load_can_show_its_token() {
    let server = Server::start("principals-load", &[]);
    server.add("ops", "all", &[]);
    let bench = |more: &[&str]| {
        let target = ["--api", "shop", "--class", "all", "--connections", "1", "--requests", "9"];
        let address = server.daemon.address.to_string();
        run(command(["bench", "--server", &address, "--json"]).args(target).args(more))
    };
    let refused = bench(&[]);
    assert!(refused.code == 2 && refused.stderr.contains("UNAUTHENTICATED"), "{refused:?}");
    let token = server.directory.0.join("ops");
    let output = bench(&["--token-file", token.to_str().unwrap()]);
    assert_eq!((output.code, &output.json()[0]["allowed"]), (0, &9.into()), "{output:?}");
}

#[test]
fn a_certificate_has_the_permissions_of_the_principal_with_its_name() {
    let certs = Certificates::new("principals-certificates");
    certs.generate(&["client", "eve"]);
    let server = Server::start("principals-named", &["--tls", &certs.path("node")]);
    server.add("ops", "all", &[]);
    let add = ["principal", "add", "ada", "--rights", "peek", "--certificate"];
    assert_eq!(server.as_ops(&add).stdout, "added\n");
    let send = |what: &str, client: &str| {
        let address = server.daemon.address.to_string();
        let request = [what, "shop", "GET /", "user=u", "--server", &address, "--tls"];
        run(command(request).arg(certs.path(client)))
    };
    assert_eq!(send("peek", "ada").code, 0);
    assert!(send("check", "ada").stderr.contains("FORBIDDEN"));
    assert!(send("peek", "eve").stderr.contains("UNAUTHENTICATED"));
}
