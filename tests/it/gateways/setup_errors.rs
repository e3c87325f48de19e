//! Tests that the examples with a script do not mistake a setup error for an outage, and that they
//! log a report that the server rejects.

use tollkeeper_testkit::{Daemon, Directory, until};

use super::front::{front_with, installed, send_request};
use super::ingress::INGRESS;
use super::nodes::{certificates, daemon};
use super::upstream::upstream;
use super::{Gateway, HAPROXY, NGINX_LUA, NGINX_NJS};

const POLICY: &str = "schema = 1\napi.media.limit.calls = { per = ['team'], bucket = '9/day' }";

/// Starts a gateway with a working setup, and returns the status of a request after the API has
/// been renamed.
fn status_without_api(gateway: &Gateway, changes: &[(&str, &str)]) -> Option<u16> {
    let binary = installed(gateway)?;
    let directory = Directory::new(&format!("setup-api-{}-{}", gateway.directory, changes.len()));
    let policy = directory.write("policy.toml", POLICY);
    let daemon = daemon(&policy);
    let front = front_with(gateway, &binary, &daemon, upstream(), changes);

    directory.write("policy.toml", &POLICY.replace("media", "other"));
    daemon.signal("HUP");
    let check = ["peek", "other", "/", "team=t", "--tls", &certificates("gateway")];
    until("the policy is reloaded", || daemon.client_command(&check).code == 0);

    let response = send_request(front.address, "/", &["x-team: t"]).unwrap();
    assert!(!response.body.contains("media"), "{response:?}");
    let log = front.file("error.log") + &front.file("log");
    assert!(log.contains("`media`"), "{}: {log}", gateway.directory);
    Some(response.status)
}

/// Regression: with a wrong API name, all requests were allowed.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn an_unknown_api_gets_500() {
    for gateway in [NGINX_LUA, INGRESS, HAPROXY, NGINX_NJS] {
        let Some(status) = status_without_api(&gateway, &[]) else { continue };
        assert_eq!(status, 500, "{}", gateway.directory);
    }
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn the_lua_client_fails_open_without_the_option() {
    let changes = [("fail_on_setup_error = true,", "")];
    let Some(status) = status_without_api(&NGINX_LUA, &changes) else { return };
    assert_eq!(status, 200);
}

/// Returns the status that a second Lua client with these options gives a request. The example's
/// own client lets the gateway start.
fn status_with_options(daemon: &Daemon, options: &str, changes: &[(&str, &str)]) -> Option<u16> {
    let binary = installed(&NGINX_LUA)?;
    let location = format!(
        r#"location /second {{ access_by_lua_block {{
            local node = {{ host = "127.0.0.1", port = {}, pool = {{ pool = "second" }} }}
            local second = tollkeeper.new {{
                nodes = {{ node }}, socket = ngx.socket.tcp, timeout = 10000, fail_on_setup_error = true, {options}
            }}
            tollkeeper.nginx.check(second, "media", attributes)
        }} content_by_lua_block {{ ngx.print("hello") }} }}
        location / {{"#,
        daemon.address.port()
    );
    let changes = [changes, &[("location / {", &location)]].concat();
    let front = front_with(&NGINX_LUA, &binary, daemon, upstream(), &changes);
    Some(send_request(front.address, "/second", &["x-team: t"]).unwrap().status)
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_wrong_token_or_a_missing_permission_gets_500() {
    let directory = Directory::new("setup-tokens");
    let policy = directory.write("policy.toml", POLICY);
    let ports = ["--http", "127.0.0.1:0", "--rls", "127.0.0.1:0"];
    let daemon = Daemon::start_with(&[&["--policy", &policy][..], &ports].concat());
    let add = |name: &str, rights: &str| {
        let added = daemon.admin_command(&["principal", "add", name, "--rights", rights]);
        added.assert_success().stdout.trim().to_owned()
    };
    add("anonymous", "all");
    let tokens = [(add("good", "check"), 200), (add("reader", "peek"), 500), ("wrong".into(), 500)];
    for (token, expected) in tokens {
        let without_tls = [("tls = {", "unused_tls = {")];
        let options = format!("token = '{token}'");
        let Some(status) = status_with_options(&daemon, &options, &without_tls) else { return };
        assert_eq!(status, expected, "{token}");
    }
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_certificate_with_another_name_gets_500() {
    let directory = Directory::new("setup-certificate");
    let daemon = daemon(&directory.write("policy.toml", POLICY));
    let options = "tls = { name = 'other', directory = client.tls.directory }";
    let Some(status) = status_with_options(&daemon, options, &[]) else { return };
    assert_eq!(status, 500);
}

/// Regression: the client failed open if nginx lost the verification error, which happens when the
/// server's part of the handshake arrives before nginx's first read. This socket always loses it.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_verification_error_that_nginx_loses_gets_500() {
    let directory = Directory::new("setup-lost-verification");
    let daemon = daemon(&directory.write("policy.toml", POLICY));
    for (name, expected) in [("other", 500), ("tollkeeper", 200)] {
        let options = format!(
            "tls = {{ name = '{name}', directory = client.tls.directory }},
            socket = function()
                local socket = ngx.socket.tcp()
                local handshake = socket.sslhandshake
                socket.sslhandshake = function(...) handshake(...) return true end
                return socket
            end"
        );
        let Some(status) = status_with_options(&daemon, &options, &[]) else { return };
        assert_eq!(status, expected, "{name}");
    }
}

/// Regression: `report` returned a table for a bad attribute, which the examples took for success.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn a_rejected_report_is_logged() {
    const REPORTED: &str = "schema = 1\napi.media.limit.calls = { per = ['team'], bucket = '9/day', charge = 'reported' }";
    let without_team = [(
        "function Client:report(api, values, cost)",
        "function Client:report(api, values, cost) values.team = nil",
    )];
    for gateway in [NGINX_LUA, HAPROXY] {
        let Some(binary) = installed(&gateway) else { continue };
        let directory = Directory::new("setup-rejected-report");
        let daemon = daemon(&directory.write("policy.toml", REPORTED));
        let front = front_with(&gateway, &binary, &daemon, upstream(), &without_team);
        until("the gateway logs the report", || {
            let log = front.file("error.log") + &front.file("log");
            log.lines().any(|line| line.contains("no report: ") && line.contains("`team`"))
        });
    }
}
