//! Tests that nginx's access log records the status that the client received.

use tollkeeper_testkit::{Directory, eventually};

use super::front::{front_with, installed, send_request};
use super::nodes::daemon;
use super::upstream::upstream;
use super::{Gateway, NGINX, NGINX_LUA, NGINX_NJS};

/// These make the gateway send nothing after a request, a report, and a release.
const LIMITS: [&str; 3] = [
    "",
    "logins = { per = ['team'], charge = { status = '401' }, sliding = '9/day' }",
    "running = { per = ['team'], concurrent = 9, lease = '1min' }",
];

fn test_gateway(gateway: &Gateway, directive: &str) {
    let Some(binary) = installed(gateway) else { return };
    for limit in LIMITS {
        let directory = Directory::new(&format!("logged-{}", gateway.directory));
        let policy = format!(
            "schema = 1\n[api.media.limit]\n\
             once = {{ on = '/once', per = ['team'], bucket = '1/day' }}\n{limit}\n"
        );
        let daemon = daemon(&directory.write("policy.toml", &policy));
        let changes = [("access_log off;", directive)];
        let front = front_with(gateway, &binary, &daemon, upstream(), &changes);

        let mut lines = Vec::new();
        let mut send = |path: &str, headers: &[&str]| {
            let response = send_request(front.address, path, headers).unwrap();
            lines.push(format!("\"POST {path} HTTP/1.1\" {} ", response.status));
            response.status
        };
        let paths = ["/once?first", "/once", "/login", "/crash"];
        assert_eq!(paths.map(|path| send(path, &["x-team: t1"])), [200, 429, 401, 502]);
        assert_eq!(send("/once?nobody", &[]), 400);
        drop(daemon);
        assert!(gateway.statuses_without_server.contains(&send("/alone", &["x-team: t1"])));

        eventually(|| {
            let log = front.file("access.log");
            let is_whole = lines.iter().all(|line| log.matches(line).count() == 1);
            if is_whole { Ok(()) } else { Err(format!("{limit}: {lines:?} in {log}")) }
        });
        assert!(!front.file("error.log").contains("uninitialized"));
    }
}

/// It logged 204, the status of the report.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn nginx_logs_the_status_of_the_client() {
    test_gateway(&NGINX, "access_log access.log client;");
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn nginx_lua_logs_the_status_of_the_client() {
    test_gateway(&NGINX_LUA, "access_log access.log;");
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn nginx_njs_logs_the_status_of_the_client() {
    test_gateway(&NGINX_NJS, "access_log access.log;");
}
