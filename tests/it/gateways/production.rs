//! Runs each example with a production-like configuration, and compares Tollkeeper's charges,
//! reports and open permits with what the callers saw.
//!
//! `docs/reference/gateways.md` lists the cases, and each gateway's exceptions. A test fails if the
//! page differs from the results, so the page also records what a gateway cannot do.

mod application;
mod caller;
mod cases;
mod config;
mod grpc;

use std::collections::BTreeMap;
use std::time::Duration;

use tollkeeper_testkit::{Directory, eventually, reserve};

use self::application::Application;
use self::caller::Caller;
use self::cases::{ALL_GATEWAYS, NGINX_ONLY, Seen};
use super::counters::Counters;
use super::front::{Files, front_with, installed};
use super::guides::GUIDE_NGINX;
use super::ingress::INGRESS;
use super::{CADDY, ENVOY, Gateway, HAPROXY, NGINX, NGINX_LUA, NGINX_NJS, ROOT, TRAEFIK};

/// How long a test waits for a report or a release that must not arrive.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// The example for nginx without modules, which finds no ready node and falls back to any node.
const NGINX_NOT_READY: Gateway = Gateway { prepare: mark_ready_nodes_down, ..NGINX };

fn mark_ready_nodes_down(files: &mut Files) {
    let config = files.get_mut("nginx.conf").unwrap();
    let (start, down) = ("upstream ready-nodes {", "server 127.0.0.1:7443 down; }");
    assert!(config.contains(start));
    *config = config.replace(start, &format!("{start} {down} upstream unused {{"));
}

/// The cells of one gateway, by case.
type Column = BTreeMap<String, String>;

fn test_gateway(title: &str, gateway: &Gateway, fixture: &str) {
    let Some(binary) = installed(gateway) else { return };
    let directory = Directory::new(&format!("production-{}", title.replace([' ', '`'], "")));
    let counters = Counters::start(&directory, gateway);
    let application = Application::start();
    let free = reserve(2);
    let addresses = config::Addresses {
        application: application.address,
        grpc: grpc::start_server(),
        http2: free[0],
        closed: free[1],
    };
    let changes = config::changes(gateway, fixture, &directory, &addresses);
    let changes: Vec<_> = changes.iter().map(|(old, new)| (old.as_str(), new.as_str())).collect();
    let front = front_with(gateway, &binary, &counters.daemon, application.address, &changes);

    let is_nginx = gateway.binary == "nginx";
    let documented = documented_column(title, is_nginx);
    let cases = ALL_GATEWAYS.iter().chain(NGINX_ONLY.iter().filter(|_| is_nginx));
    let results = cases.enumerate().map(|(index, (name, run))| {
        println!("{name}");
        let caller = Caller {
            address: front.address,
            // nginx 1.22 needs a separate port for HTTP/2 without TLS.
            http2_address: if is_nginx { addresses.http2 } else { front.address },
            team: format!("team-{index}"),
            is_nginx,
            documented: documented.get(*name).map_or("", String::as_str),
            application: &application,
            counters: &counters,
        };
        (*name, run(&caller), caller.team)
    });
    let results: Vec<_> = results.collect();

    let compare = || {
        let cells = results.iter().map(|(name, seen, team)| (*name, cell(&counters, team, seen)));
        let wrong = cells.filter(|(name, cell)| documented.get(*name) != Some(cell));
        let wrong: Vec<_> = wrong.collect();
        if wrong.is_empty() { Ok(()) } else { Err(format!("the manual must say {wrong:?}")) }
    };
    eventually(compare);
    std::thread::sleep(QUIET_PERIOD);
    compare().unwrap();
    assert_eq!(documented.len(), results.len(), "the manual has cases that no test runs");

    let log = front.file("error.log");
    for problem in ["[alert]", "uninitialized", "redirection cycle", "tollkeeper: "] {
        assert!(!log.contains(problem), "{problem} in {log}");
    }
}

/// Describes how Tollkeeper's counters differ from what the caller saw.
fn cell(counters: &Counters, team: &str, seen: &Seen) -> String {
    let used = counters.used(team, seen.method);
    let mut problems: Vec<String> = seen.remarks.iter().map(|text| (*text).to_owned()).collect();
    if used["calls"] != seen.allowed {
        problems.push(format!("{} charges for {} requests", used["calls"], seen.allowed));
    }
    match used["reports"] {
        reports if reports == seen.allowed => {
            if used[&format!("status_{}", seen.status)] != reports {
                problems.push("wrong status".to_owned());
            }
        }
        0 => problems.push("no report".to_owned()),
        reports => problems.push(format!("{reports} reports for {} requests", seen.allowed)),
    }
    if used["open"] > 0 {
        problems.push("no release".to_owned());
    }
    if problems.is_empty() { "ok".to_owned() } else { problems.join(", ") }
}

/// Reads the cells of the gateway with this title from the manual: "ok", or else the exception.
fn documented_column(title: &str, is_nginx: bool) -> Column {
    let page = std::fs::read_to_string(format!("{ROOT}/docs/reference/gateways.md")).unwrap();
    let mut exceptions = table_rows(&page, "| Example |");
    exceptions.retain(|row| row[1].split(", ").any(|example| example == title));
    let other = exceptions.iter().position(|row| row[2] == "Any other allowed request");
    let other_result = other.map_or("ok", |index| exceptions.remove(index)[3]);

    let mut column = Column::new();
    for row in table_rows(&page, "| Gateways |").iter().filter(|row| is_nginx || row[1] == "All") {
        for case in row[2].split("; ") {
            let result = if case.to_lowercase().ends_with("denial") { "ok" } else { other_result };
            column.insert(case.to_owned(), result.to_owned());
        }
    }
    for row in exceptions {
        column.extend(row[2].split("; ").map(|case| (case.to_owned(), row[3].to_owned())));
    }
    column
}

/// Returns the rows of the table that starts with `header`. The first cell has the index 1.
fn table_rows<'p>(page: &'p str, header: &str) -> Vec<Vec<&'p str>> {
    let table = page.split("\n\n").find(|paragraph| paragraph.starts_with(header)).unwrap();
    table.lines().skip(2).map(|row| row.split('|').map(str::trim).collect()).collect()
}

macro_rules! tests {
    ($tier:literal: $($name:ident: $title:literal, $gateway:ident, $fixture:literal;)*) => {$(
        #[test]
        #[ignore = $tier]
        fn $name() {
            test_gateway($title, &$gateway, $fixture);
        }
    )*};
}

tests! {
    "needs a gateway; .ci/run runs it":
    nginx_of_the_guide: "Guide", GUIDE_NGINX, "nginx.conf";
    nginx_plain: "`nginx`", NGINX, "nginx.conf";
    nginx_not_ready: "`nginx` with no ready node", NGINX_NOT_READY, "nginx.conf";
    nginx_njs: "`nginx-njs`", NGINX_NJS, "nginx.conf";
    nginx_lua: "`nginx-lua`", NGINX_LUA, "nginx-lua.conf";
    nginx_ingress: "`ingress-nginx` (emulated)", INGRESS, "nginx-lua.conf";
}

tests! {
    "needs a gateway; .ci/long runs it":
    long_envoy: "`envoy`", ENVOY, "envoy.yaml";
    long_haproxy: "`haproxy`", HAPROXY, "haproxy.cfg";
    long_caddy: "`caddy`", CADDY, "Caddyfile";
    long_traefik: "`traefik`", TRAEFIK, "traefik.toml";
}
