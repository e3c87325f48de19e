//! Runs the last step of each gateway's guide: one request through the gateway must make
//! `tollkeeper tail` print the guide's lines.

use std::fs::File;
use std::process::Child;

use tollkeeper_testkit::{Directory, command, eventually, http, until};

use super::counters::Counters;
use super::front::{PATIENT, front_with, installed};
use super::guides::GUIDE_NGINX;
use super::ingress::INGRESS;
use super::upstream::upstream;
use super::{CADDY, ENVOY, Gateway, HAPROXY, NGINX, NGINX_LUA, NGINX_NJS, ROOT, TRAEFIK};

const EXAMPLES: &str = "examples/gateways/README.md";

/// Kills the process on drop.
struct Watcher(Child);

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the lines of the page that apply to the gateway, with the API of the examples.
fn documented_lines(gateway: &Gateway, page: &str) -> Vec<String> {
    let page = std::fs::read_to_string(format!("{ROOT}/{page}")).unwrap();
    let (_, block) = page.split_once("test=tests/it/gateways/tail.rs\n").unwrap();
    let lines = block.lines().take_while(|line| *line != "```");
    let lines = lines.filter(|line| gateway.reports || !line.contains(" report "));
    let lines = lines.filter(|line| gateway.releases || !line.contains(" release "));
    lines.map(|line| line.replace("shop", "media")).collect()
}

/// In `pattern`, `…` stands for any text.
fn matches(pattern: &str, line: &str) -> bool {
    let mut parts = pattern.split('…');
    parts.try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

fn test_gateway(gateway: &Gateway, page: &str) {
    let Some(binary) = installed(gateway) else { return };
    let test = std::thread::current().name().unwrap().replace(':', "-");
    let directory = Directory::new(&format!("{test}-files"));
    let counters = Counters::start(&directory, gateway);
    let front = front_with(gateway, &binary, &counters.daemon, upstream(), &PATIENT);

    // The filter hides the end of the request that waited for the gateway to start.
    let mut tail = command(["tail", "team=ann", "--admin", &counters.daemon.admin.to_string()]);
    let create = |name| File::create(directory.0.join(name)).unwrap();
    let read = |name| std::fs::read_to_string(directory.0.join(name)).unwrap();
    let _watcher = Watcher(tail.stdout(create("lines")).stderr(create("notes")).spawn().unwrap());
    until("`tail` is watching", || read("notes").contains("watching"));

    let response = http::send_request(front.address, "GET", "/", &["x-team: ann"], "").unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    let patterns = documented_lines(gateway, page);
    eventually(|| {
        let lines = read("lines");
        let is_printed = |pattern: &String| lines.lines().any(|line| matches(pattern, line));
        let is_complete =
            lines.lines().count() == patterns.len() && patterns.iter().all(is_printed);
        if is_complete { Ok(()) } else { Err(format!("{patterns:?} in {lines}")) }
    });
}

macro_rules! tests {
    ($($name:ident: $gateway:ident, $page:expr;)*) => {$(
        #[test]
        #[ignore = "needs a gateway; .ci/run runs it"]
        fn $name() {
            test_gateway(&$gateway, $page);
        }
    )*};
}

tests! {
    caddy: CADDY, EXAMPLES;
    envoy: ENVOY, "docs/guides/envoy.md";
    haproxy: HAPROXY, EXAMPLES;
    ingress_nginx: INGRESS, "docs/guides/ingress-nginx.md";
    nginx: NGINX, EXAMPLES;
    nginx_lua: NGINX_LUA, "docs/guides/nginx.md";
    nginx_njs: NGINX_NJS, "docs/guides/nginx.md";
    nginx_of_the_guide: GUIDE_NGINX, "docs/guides/forward-auth.md";
    traefik: TRAEFIK, EXAMPLES;
}
