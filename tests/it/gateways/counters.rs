//! A node whose limits count each team's checks, reports and open permits.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use tollkeeper_testkit::http::{Response, read_to_end};
use tollkeeper_testkit::{Daemon, Directory};

use super::front::files;
use super::nodes::certificates;
use super::{Gateway, ROOT};

/// The quota of each limit that the tests read.
const QUOTA: u64 = 1000;

pub(super) struct Counters {
    pub(super) daemon: Daemon,
    /// Has the node's HTTP socket, which needs no TLS. The target directory's path may be too long.
    sockets: Directory,
}

impl Counters {
    pub(super) fn start(directory: &Directory, gateway: &Gateway) -> Self {
        Self::start_with_limits(directory, gateway, "")
    }

    /// `limits` are additional lines for the policy's table of limits.
    pub(super) fn start_with_limits(
        directory: &Directory,
        gateway: &Gateway,
        limits: &str,
    ) -> Self {
        let policy = std::fs::read_to_string(format!("{ROOT}/tests/fixtures/gateways/policy.toml"));
        let policy = directory.write("policy.toml", &(policy.unwrap() + limits));
        let name = directory.0.file_name().unwrap().display();
        let sockets = Directory(format!("/tmp/tollkeeper-{name}").into());
        std::fs::create_dir_all(&sockets.0).unwrap();

        let http = format!("127.0.0.1:0,unix:{}/http.sock", sockets.0.display());
        let mut flags = vec!["--policy", &policy, "--http", &http, "--rls", "127.0.0.1:0"];
        flags.extend(["--http-trusted", "127.0.0.1", "--http-headers", "team=X-Team"]);
        let certificates = certificates("node-1");
        if files(gateway).values().any(|text| text.contains("ca.crt")) {
            flags.extend(["--tls", &certificates]);
        }
        let counters = Self { daemon: Daemon::start_with(&flags), sockets };
        assert_eq!(counters.post("check", "GET", "/v1/closed", "first")["decision"], "allow");
        counters
    }

    /// Returns the units that a team has used, by limit.
    pub(super) fn used(&self, team: &str, method: &str) -> BTreeMap<String, u64> {
        self.used_on(team, method, "/")
    }

    /// Like [`Self::used`], for the limits that apply to `path`.
    pub(super) fn used_on(&self, team: &str, method: &str, path: &str) -> BTreeMap<String, u64> {
        let answer = self.post("peek", method, path, team);
        let limits = answer["limits"].as_array().unwrap_or_else(|| panic!("{answer}"));
        let used = limits.iter().map(|limit| {
            let name = limit["name"].as_str().unwrap().to_owned();
            (name, QUOTA - limit["remaining"].as_u64().unwrap())
        });
        used.collect()
    }

    fn post(&self, route: &str, method: &str, path: &str, team: &str) -> Value {
        let attributes = json!({ "team": team });
        let body =
            json!({ "api": "media", "method": method, "path": path, "attributes": attributes });
        let body = body.to_string();
        let request = format!(
            "POST /v1/{route} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = UnixStream::connect(self.sockets.0.join("http.sock")).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let response = String::from_utf8(read_to_end(&mut stream)).unwrap();
        Response::parse(&response).unwrap().json()
    }
}
