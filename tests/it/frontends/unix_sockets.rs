//! Tests Unix sockets: all four protocols, access control, and the lifecycle of the socket files.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};

use tollkeeper_protocol::client::Cluster;
use tollkeeper_testkit::{
    Daemon, Directory, Output, StartingDaemon, WAIT_TIMEOUT, command, relaxed_options, run,
};

use crate::frontends::envoy::image;
use crate::frontends::ports::assert_reported;
use crate::support::grpc_client::{Call, Connection, OK};

const POLICY: &str = "schema = 1\n[api.a.limit]\neach = { per = ['ip'], bucket = '1/day' }\n";

/// A directory whose path is short enough for sockets, wherever the build is.
fn directory(name: &str) -> Directory {
    let path = std::env::temp_dir().join(format!("toll-{name}-{}", std::process::id()));
    fs::create_dir_all(&path).unwrap();
    Directory(path)
}

/// Starts a server in the directory. In `flags`, `DIR` stands for its path.
fn serve(directory: &Directory, flags: &str) -> Result<Daemon, String> {
    let flags = flags.replace("DIR", directory.0.to_str().unwrap());
    let mut serve = command(["serve"]);
    serve.args(flags.split(' ')).env("TOLLKEEPER_LISTEN", "127.0.0.1:0");
    StartingDaemon::spawn(serve.current_dir(&directory.0)).try_wait_ready()
}

/// Runs another command in the same way.
fn run_client(directory: &Directory, line: &str) -> Output {
    let line = line.replace("DIR", directory.0.to_str().unwrap());
    run(command(line.split(' ')).current_dir(&directory.0))
}

/// Sends a request after which the server closes the connection, and returns the reply.
fn exchange(directory: &Directory, socket: &str, request: &str) -> String {
    let mut stream = UnixStream::connect(directory.0.join(socket)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    reply
}

/// Regression: both ends waited for each other, and the client's retries charged again.
#[test]
fn a_long_pipeline_is_answered_although_the_client_reads_only_afterwards() {
    let directory = directory("pipeline");
    let _daemon = serve(&directory, "--resp unix:DIR/r").unwrap();
    let texts = || (0..10_000).map(|number| format!("{number:0200}"));
    let commands: String = texts().map(|text| format!("ECHO {text}\r\n")).collect();
    let expected: String = texts().map(|text| format!("$200\r\n{text}\r\n")).collect();
    assert!(exchange(&directory, "r", &(commands + "QUIT\r\n")) == expected + "+OK\r\n");
}

/// Regression: the log advised a longer timeout.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_pipeline_that_is_too_long_is_named_as_the_cause() {
    let directory = directory("too-long");
    let daemon = serve(&directory, "--resp unix:DIR/r --max-memory 2GB").unwrap();
    let commands = format!("ECHO {:01000}\r\n", 0).repeat(50_000);
    let mut stream = UnixStream::connect(directory.0.join("r")).unwrap();
    stream.write_all(commands.as_bytes()).unwrap_err();
    assert_reported(&daemon, "a retry runs them again: send shorter pipelines");
}

#[tokio::test]
async fn all_protocols_respond_and_a_stop_removes_the_files() {
    let directory = directory("all");
    let flags =
        "--listen 127.0.0.1:0,unix:DIR/b --resp unix://DIR/r --http unix:DIR/h --rls unix:DIR/e";
    let daemon = serve(&directory, flags).unwrap();
    let binary = format!("unix:{}/b", directory.0.display());
    assert!(daemon.ready_line.contains(&binary), "{}", daemon.ready_line);
    assert_eq!(fs::metadata(directory.0.join("b")).unwrap().mode() & 0o777, 0o660);

    run_client(&directory, "check media read team=t --server unix:DIR/b").assert_success();
    run_client(&directory, &format!("bench --requests 100 --server {binary},{}", daemon.address))
        .assert_success();
    Cluster::connect([format!("{binary}-gone"), binary], relaxed_options()).await.unwrap();

    let reply = exchange(&directory, "r", "INCR k\r\nCLUSTER SLOTS\r\nQUIT\r\n");
    assert!(reply.starts_with(":1\r\n-ERR this node has no TCP address"), "{reply}");

    let body = r#"{"api":"media","class":"read","attributes":{"team":"t"}}"#;
    let head = "POST /v1/check HTTP/1.0\r\nhost: %2Frun%2Fh.sock\r\ncontent-type: application/json";
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let reply = exchange(&directory, "h", &request);
    assert!(reply.contains(r#""allow""#), "{reply}");

    let stream = tokio::net::UnixStream::connect(directory.0.join("e")).await.unwrap();
    let call = Call { domain: "media".to_owned(), descriptors: vec![image("t")], hits_addend: 0 };
    assert_eq!(Connection::over(stream).await.call(&call).await.unwrap().code, OK);

    daemon.terminate();
    let (status, log) = tokio::task::spawn_blocking(|| daemon.wait()).await.unwrap();
    assert!(status.success(), "{log}");
    assert_eq!(fs::read_dir(&directory.0).unwrap().count(), 0);
}

#[test]
fn a_proxy_is_trusted_only_on_the_socket() {
    let directory = directory("proxy");
    directory.write("p.toml", POLICY);
    let daemon = serve(&directory, "--policy p.toml --http unix:DIR/h,127.0.0.1:0").unwrap();
    let status = |header: &str| {
        let route = "x-forwarded-method: GET\r\nx-forwarded-uri: /";
        let request = format!("GET /v1/authorize/a HTTP/1.0\r\n{route}\r\n{header}\r\n\r\n");
        exchange(&directory, "h", &request)[9..12].to_owned()
    };
    let statuses = [1, 2, 1].map(|host| status(&format!("x-forwarded-for: 192.0.2.{host}")));
    assert_eq!(statuses, ["200", "200", "429"]);
    assert_eq!(daemon.request("GET", "/v1/authorize/a", &[], "").status, 403);

    assert_eq!(status("accept: */*"), "200");
    daemon.wait_for_log("lacks the header `X-Forwarded-For`");
}

#[test]
fn a_socket_needs_no_tls_but_principals_apply() {
    let directory = directory("tls");
    for line in ["cert ca", "cert node 127.0.0.1", "cert client gateway"] {
        run_client(&directory, line).assert_success();
    }
    let daemon = serve(&directory, "--tls node --listen 0.0.0.0:0,unix:DIR/b").unwrap();
    let check =
        |flags: &str| run_client(&directory, &format!("check media read team=t --server {flags}"));
    check("unix:DIR/b").assert_success();
    check("unix:DIR/b --tls gateway").assert_success();
    assert_eq!(check(&format!("127.0.0.1:{}", daemon.address.port())).code, 2);

    let added =
        daemon.admin_command(&["principal", "add", "ops", "--rights", "all"]).assert_success();
    directory.write("token", &added.stdout);
    assert_eq!(check("unix:DIR/b").code, 2);
    check("unix:DIR/b --token-file token").assert_success();
}

#[test]
fn a_stale_socket_is_replaced_and_a_successor_is_kept() {
    let directory = directory("stale");
    let path = directory.0.join("r");
    drop(serve(&directory, "--resp unix:DIR/r").unwrap());
    let group = fs::metadata(&path).unwrap().gid();

    let config =
        format!("resp = 'unix:{}'\nsocket_mode = 666\nsocket_group = {group}", path.display());
    directory.write("c.toml", &config);
    let daemon = serve(&directory, "--config c.toml").unwrap();
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o666);
    assert_eq!(exchange(&directory, "r", "QUIT\r\n"), "+OK\r\n");

    fs::remove_file(&path).unwrap();
    let _successor = UnixListener::bind(&path).unwrap();
    daemon.terminate();
    daemon.wait();
    UnixStream::connect(&path).unwrap();
}

#[test]
fn a_wrong_setting_is_explained_and_touches_nothing() {
    let directory = directory("wrong");
    let file = directory.write("file", "admin = 'unix:/a'");
    symlink("nowhere", directory.0.join("link")).unwrap();
    let _live = UnixListener::bind(directory.0.join("live")).unwrap();
    let long = format!("--resp unix:DIR/{}", "x".repeat(108));
    let joining = "--cluster c --node-id 1 --data d --peer-listen 127.0.0.1:0 --rls unix:DIR/live";
    for (flags, words) in [
        ("--resp unix:DIR/a --http unix:DIR/live", "is in use"),
        (joining, "is in use"),
        ("--resp unix:DIR/file", "not a socket"),
        ("--resp unix:DIR/link", "not a socket"),
        ("--resp unix:DIR/missing/a", "directory does not exist"),
        (&long, "too long"),
        ("--resp unix:DIR/a --http unix://DIR/./a", "`resp` and `http` use the same socket"),
        ("--resp unix:DIR/a,unix:DIR/b", "at most one"),
        ("--resp DIR/a", "as `unix:/"),
        ("--resp unix:a", "absolute path"),
        ("--resp 0.0.0.0:0,unix:DIR/a", "needs certificates"),
        ("--admin unix:DIR/a", "needs IP:PORT"),
        ("--peer-listen unix:DIR/a", "needs IP:PORT"),
        ("--config file", "needs IP:PORT"),
        ("--resp unix:DIR/a --socket-mode 680", "octal"),
        ("--resp unix:DIR/a --socket-group no-such-group", "no-such-group"),
    ] {
        let log = serve(&directory, flags).err().expect(flags);
        assert!(log.contains(words), "{flags}: {log}");
        assert!(!directory.0.join("a").exists(), "{flags}");
    }
    assert_eq!(fs::read_to_string(file).unwrap(), "admin = 'unix:/a'");
    UnixStream::connect(directory.0.join("live")).unwrap();

    assert!(
        run_client(&directory, "check media read --server DIR/a").stderr.contains("unix:/PATH")
    );
    assert!(
        run_client(&directory, "check media read --server unix:DIR/a").stderr.contains("running?")
    );
}
