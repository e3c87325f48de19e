//! Tests who may send Lua scripts to the Redis port, and how failed commands and scripts are
//! reported.
//!
//! Rate limiter libraries swallow such errors and fail open, so the server has to tell the
//! operator.

use tollkeeper_testkit::{Daemon, Directory, Fleet, http};

use crate::frontends::http_and_redis::serve;
use crate::frontends::ports::{assert_reported, unserved};
use crate::security::tls::{self, Certificates, block_on};
use crate::support::background_load::POLICY;

const COUNT: &str = "\"return redis.call('INCR', 'n')\"";
const COUNT_HASH: &str = "22c5a5ca7ff231a047f64703c47b6d3eff32763a";
const TWO: &str = "'return 2'";
const TWO_HASH: &str = "7f923f79fe76194c868d7e1d0820de36700eb649";

/// A call of the known script of `@fastify/rate-limit`.
const KNOWN: &str = "EVALSHA b8a19d47785922bb04e7a9fdb49e90d89be1b8af 1 k 60000 5 false false";

/// The reply to one command, from a client that shows this token unless it is empty.
fn reply(daemon: &Daemon, token: &str, command: &str) -> String {
    let login = if token.is_empty() { "SELECT 0".to_owned() } else { format!("AUTH {token}") };
    let commands = format!("{login}\r\n{command}\r\nQUIT\r\n");
    let replies = http::send(daemon.address_for("resp"), commands.as_bytes());
    let reply = replies.strip_prefix("+OK\r\n").and_then(|rest| rest.strip_suffix("\r\n+OK\r\n"));
    reply.unwrap_or_else(|| panic!("{command}: {replies}")).to_owned()
}

/// What a client may do, of all that concerns scripts.
fn abilities(daemon: &Daemon, token: &str) -> String {
    let commands = [
        ("known", KNOWN.to_owned()),
        ("run", format!("EVALSHA {COUNT_HASH} 0")),
        ("eval", format!("EVAL {TWO} 0")),
        ("load", format!("SCRIPT LOAD {TWO}")),
        ("keys", "KEYS *".to_owned()),
        ("scan", "SCAN 0".to_owned()),
        ("lua-keys", "EVAL \"return redis.call('KEYS', '*')\" 0".to_owned()),
        ("lua-flush", "EVAL \"return redis.call('FLUSHDB')\" 0".to_owned()),
    ];
    let allowed = commands.into_iter().filter(|(_, command)| {
        let reply = reply(daemon, token, command);
        assert!(!reply.starts_with('-') || reply.contains("needs the right"), "{command}: {reply}");
        !reply.starts_with('-')
    });
    let mut names: Vec<_> = allowed.map(|(name, _)| name).collect();
    // Without the right it is answered too, but removes nothing.
    assert_eq!(reply(daemon, token, "SCRIPT FLUSH"), "+OK");
    let is_removed = reply(daemon, token, &format!("SCRIPT EXISTS {COUNT_HASH}")) == "*1\r\n:0";
    names.extend(is_removed.then_some("forget"));
    names.join(" ")
}

fn load(daemon: &Daemon, token: &str) {
    assert_eq!(
        reply(daemon, token, &format!("SCRIPT LOAD {COUNT}")),
        format!("$40\r\n{COUNT_HASH}")
    );
}

const EVERYTHING: &str = "known run eval load keys scan lua-keys lua-flush forget";

#[test]
fn without_principals_a_limiter_needs_only_the_address_and_its_password() {
    let directory = Directory::new("scripts-default");
    let (password, token) = ("secret", "0123456789abcdef");
    let files = [directory.write("password", password), directory.write("token", token)];
    let open = serve(&["--admin-token-file", &files[1]]);
    let closed = serve(&["--resp-password-file", &files[0]]);
    for (daemon, token) in [(&open, ""), (&open, token), (&closed, password)] {
        load(daemon, token);
        assert_eq!(abilities(daemon, token), EVERYTHING);
        assert_eq!(unserved(daemon), [""; 0]);
    }
    let unauthenticated = http::send(closed.address_for("resp"), b"EVAL 'return 2' 0\r\nQUIT\r\n");
    assert!(unauthenticated.starts_with("-NOAUTH"), "{unauthenticated}");
}

#[test]
fn a_principal_sends_scripts_only_with_the_right_or_as_an_administrator() {
    let daemon = serve(&[]);
    for (name, rights, expected) in [
        ("anonymous", "all", EVERYTHING),
        ("earlier", "check,peek,inline,permits,adjust,admin", EVERYTHING),
        ("cell", "check,inline", "known run"),
        ("most", "check,peek,inline,permits,adjust", "known run"),
        ("shop", "check,inline,scripts", "known run eval load forget"),
        ("resets", "check,inline,adjust,scripts", "known run eval load lua-flush forget"),
        ("deploys", "scripts", "load forget"),
    ] {
        let added =
            daemon.admin_command(&["principal", "add", name, "--rights", rights]).assert_success();
        let token = if name == "anonymous" { "" } else { added.stdout.trim() };
        load(&daemon, "");
        assert_eq!(abilities(&daemon, token), expected, "{name}");
    }
    daemon.wait_for_log("which `cell` lacks");
    assert!(unserved(&daemon).iter().any(|line| line.starts_with("resp refused_script")));
}

#[test]
fn a_certificate_may_send_scripts_until_its_principal_lacks_the_permission() {
    let certs = Certificates::new("scripts-certificates");
    let daemon = serve(&["--tls", &certs.path("node")]);
    let commands = format!("EVAL {TWO} 0\r\nQUIT\r\n");
    let eval = || {
        block_on(tls::send_with_certs(daemon.address_for("resp"), &certs.path("ada"), &commands))
    };
    assert_eq!(eval(), ":2\r\n+OK\r\n");
    daemon.admin_command(&["principal", "add", "anonymous", "--rights", "all"]).assert_success();
    for (rights, start) in [("check,inline", "-NOPERM"), ("check,inline,scripts", ":2")] {
        daemon
            .admin_command(&["principal", "add", "ada", "--rights", rights, "--certificate"])
            .assert_success();
        assert!(eval().starts_with(start), "{rights}: {}", eval());
    }
}

/// The nodes have different settings, so each finds scripts that it would not have loaded.
#[test]
fn a_node_runs_only_the_scripts_that_its_setting_allows() {
    let mut fleet =
        Fleet::plan("scripts-setting", POLICY, 3).with_flags(&["--resp", "127.0.0.1:0"]).started(3);
    for (node, allowed) in [(1, COUNT_HASH.to_uppercase()), (2, "none".to_owned())] {
        fleet.stop(node);
        fleet.flags.push(format!("--resp-scripts={allowed}"));
        fleet.restart(&[node]);
        fleet.flags.pop();
        fleet.await_ready();
    }
    fleet.wait_for("the cluster runs scripts", |fleet| {
        (reply(fleet.node(0), "", &format!("EVAL {TWO} 0")) == ":2").then_some(())
    });
    load(fleet.node(0), "");
    let (count, two) = ([COUNT, COUNT_HASH], [TWO, TWO_HASH]);
    for (node, [text, hash], is_allowed) in [(1, count, true), (1, two, false), (2, count, false)] {
        let daemon = fleet.node(node);
        for command in
            [format!("EVALSHA {hash} 0"), format!("EVAL {text} 0"), format!("SCRIPT LOAD {text}")]
        {
            let reply = reply(daemon, "", &command);
            assert_eq!(reply.starts_with('-'), !is_allowed, "{command}: {reply}");
            let queued = format!("MULTI\r\n{command}\r\nEXEC\r\nQUIT\r\n");
            let replies = http::send(daemon.address_for("resp"), queued.as_bytes());
            assert_eq!(replies.contains("\n-"), !is_allowed, "{command}: {replies}");
        }
        if !is_allowed {
            assert_reported(daemon, hash);
        }
        assert!(reply(daemon, "", KNOWN).starts_with("*2\r\n"));
    }
    assert_eq!(reply(fleet.node(2), "", "GET n"), "$1\r\n4");
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn each_command_and_script_that_fails_is_in_the_log_the_metric_and_the_console() {
    let daemon = serve(&[]);
    assert_eq!(reply(&daemon, "", "HSET h f 1"), ":1");
    let failures = [
        ("SLOWLOG GET", "SLOWLOG"),
        ("XADD customer-7 * f 1", "XADD"),
        ("EVAL 'return (' 0", "728acb63e2aaef0ee859ece5db586bff5d800d1e"),
        ("EVAL 'while true do end' 0", "694a5fe1ddb97a4c6a1bf299d9537c7d3d0f84e7"),
        ("EVAL \"error('boom')\" 0", "82903a0434f1503e152f89c03c9acd881a0e8150"),
        ("INCR h", "WRONGTYPE"),
    ];
    for (command, _) in failures {
        assert!(reply(&daemon, "", command).starts_with('-'), "{command}");
    }
    let counts = ["resp refused_script 2", "resp failed_command 2", "resp unknown_command 2"];
    assert_eq!(unserved(&daemon), counts);
    for (_, words) in failures {
        assert_reported(&daemon, words);
    }
    assert!(!daemon.log().contains("customer-7"));
    assert_eq!(http::get(daemon.admin, "/readyz").status, 200);

    (0..20).for_each(|number| _ = reply(&daemon, "", &format!("UNKNOWN{number}")));
    let top = http::post(daemon.admin, "/v1/top", "{}").json();
    let last = top["trouble"].as_array().unwrap().last().unwrap();
    assert_eq!(last, "14 more problems are not shown: see the log", "{top}");
}

#[test]
fn what_working_limiters_cause_is_not_reported() {
    let daemon = serve(&[]);
    for command in [
        "CLIENT MAINT_NOTIFICATIONS ON",
        &format!("EVALSHA {COUNT_HASH} 0"),
        "EVAL \"return redis.error_reply('over the limit')\" 0",
    ] {
        assert!(reply(&daemon, "", command).starts_with('-'), "{command}");
    }
    assert_eq!(
        reply(
            &daemon,
            "",
            "EVAL \"redis.call('HSET', 'h', 'f', 1) redis.pcall('GET', 'h') return 1\" 0"
        ),
        ":1"
    );
    assert_eq!(unserved(&daemon), [""; 0]);
}

/// StackExchange.Redis subscribes to a channel of its own whenever it connects.
#[test]
fn only_the_channels_of_an_application_cause_a_warning() {
    let daemon = serve(&[]);
    let own = "__Booksleeve_MasterChanged";
    for command in ["SUBSCRIBE OWN", "subscribe shop:OWN", "UNSUBSCRIBE OWN", "PUBLISH OWN *"] {
        assert!(reply(&daemon, "", &command.replace("OWN", own)).starts_with("-ERR unknown"));
    }
    assert!(reply(&daemon, "", "PSUBSCRIBE switch-master +slave").starts_with("-ERR unknown"));
    assert_eq!(unserved(&daemon), [""; 0]);

    for command in ["SUBSCRIBE jobs", "SUBSCRIBE OWN jobs", "SUBSCRIBE", "PUBLISH jobs OWN"] {
        assert!(reply(&daemon, "", &command.replace("OWN", own)).starts_with("-ERR unknown"));
    }
    assert_eq!(unserved(&daemon), ["resp unknown_command 4"]);
}
