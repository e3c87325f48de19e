//! Tests each gateway behind a load balancer, with the guides' settings for client addresses and
//! for headers that the policy declares. Without those settings, all clients would share the load
//! balancer's counter.

use std::net::Ipv4Addr;

use tollkeeper_testkit::{Daemon, Directory, until};

use super::balancer::{BALANCER, Client, NETWORK, balancer};
use super::envoy_ai::{self, ENVOY_AI};
use super::front::{Front, files, front, front_with, installed};
use super::guides::{GUIDE_NGINX, block};
use super::ingress::{self, INGRESS};
use super::nodes::{certificates, daemon};
use super::upstream::upstream;
use super::{CADDY, ENVOY, Gateway, HAPROXY, NGINX, NGINX_LUA, NGINX_NJS, TRAEFIK};

const GUIDE: &str = "forward-auth";

const CONTENT_TYPE: &str = "application/problem+json";

const LIMITS: &str = r#"[api.media]
attribute.site = { host = true }
denied.body = '{"title": "slow down"}'
limit.visits = { on = "GET /visits", per = ["ip", "site"], bucket = "1/day" }
limit.logins = { on = "POST /login", per = ["ip"], charge = { status = "401" }, sliding = "1/day" }
"#;

/// The guide's policy for browsers, with small quotas and additional limits.
fn policy() -> String {
    let browsers = block(GUIDE, "limit.preflights")
        .replace("[api.shop]\n", LIMITS)
        .replace("shop", "media")
        .replace("api_key", "app")
        .replace("X-Api-Key", "X-App")
        .replace("600/min", "2/day")
        .replace("\"60/min\"", "\"1/day\", on = \"/headers\"");
    format!("schema = 1\n{browsers}denied.Content-Type = \"{CONTENT_TYPE}\"\n")
}

/// An example, and what the guides tell its user to change.
struct Setup {
    gateway: Gateway,
    changes: Vec<(&'static str, String)>,
    /// The server's `--http-trusted`.
    trusted: String,
    has_tls: bool,
}

impl Setup {
    fn new(gateway: Gateway) -> Self {
        Self { gateway, changes: Vec::new(), trusted: "127.0.0.1".to_owned(), has_tls: true }
    }

    /// Puts `lines` in place of `old`, with its indentation.
    fn replace(mut self, old: &'static str, lines: &str) -> Self {
        let text: String = files(&self.gateway).into_values().collect();
        let (indent, _) = text.lines().find_map(|line| line.split_once(old)).expect(old);

        let lines = lines.trim_end().replace('\n', &format!("\n{indent}"));
        self.changes.push((old, lines.replace("10.0.0.0", NETWORK)));
        self
    }

    fn before(self, next: &'static str, lines: &str) -> Self {
        self.replace(next, &format!("{lines}{next}"))
    }

    fn with_real_ip(self) -> Self {
        self.before("listen 127", &block(GUIDE, "set_real_ip_from"))
    }

    fn with_trust_of_server(self) -> Self {
        Self { trusted: format!("127.0.0.1,{NETWORK}/24"), ..self }
    }

    fn daemon(&self, policy: &str) -> Daemon {
        let certificates = self.has_tls.then(|| certificates("node-1"));
        let mut flags = vec!["--http", "127.0.0.1:0", "--rls", "127.0.0.1:0"];
        flags.extend(["--policy", policy, "--http-trusted", &self.trusted]);
        if let Some(certificates) = &certificates {
            flags.extend(["--tls", certificates]);
        }
        Daemon::start_with(&flags)
    }

    fn run(self) {
        let gateway = &self.gateway;
        let Some(binary) = installed(gateway) else { return };
        let Some(nginx) = installed(&NGINX) else { return };

        let directory = Directory::new(&std::thread::current().name().unwrap().replace(':', "-"));
        let daemon = self.daemon(&directory.write("policy.toml", &policy()));
        let changes: Vec<_> = self.changes.iter().map(|(old, new)| (*old, new.as_str())).collect();
        let front = front_with(gateway, &binary, &daemon, upstream(), &changes);
        let balancer = balancer(&nginx, &daemon, &front);

        each_client_has_one_counter(&balancer, &front);
        nothing_can_be_forged(Client::numbered(10), &balancer);
        nothing_can_be_forged(Client::numbered(11), &front);
        nothing_can_be_forged(Client(Ipv4Addr::LOCALHOST), &front);
        if gateway.reports {
            a_report_counts_for_its_client(&balancer);
        }
        the_application_sees_what_was_counted(&balancer);
        preflights_pass_within_their_own_limit(gateway, &balancer);
        a_page_can_read_a_denial(&balancer);
        a_denial_has_the_content_type_of_the_policy(&front);
    }
}

fn visit(client: Client, front: &Front, headers: &[&str]) -> u16 {
    client.send(front, "GET /visits", headers).status
}

fn each_client_has_one_counter(balancer: &Front, gateway: &Front) {
    let clients = [1, 2, 3].map(Client::numbered);
    assert_eq!(clients.map(|client| visit(client, balancer, &[])), [200; 3]);
    assert_eq!(clients.map(|client| visit(client, balancer, &[])), [429; 3]);
    assert_eq!(clients.map(|client| visit(client, gateway, &[])), [429; 3]);

    // Other balancers have clients with IPv6, add a line of their own, or write no space.
    for address in ["2001:db8::1", "2001:db8::2", "192.0.2.1"] {
        let line = format!("x-forwarded-for: {address}");
        let list = format!("x-forwarded-for: 192.0.2.9,{address}");
        assert_eq!(visit(BALANCER, gateway, &[&line]), 200, "{line}");
        assert_eq!(visit(BALANCER, gateway, &["x-forwarded-for: 192.0.2.9", &line]), 429, "{line}");
        assert_eq!(visit(BALANCER, gateway, &[&list]), 429, "{list}");
    }
}

fn nothing_can_be_forged(client: Client, front: &Front) {
    assert_eq!(visit(client, front, &[]), 200, "{client:?}");

    let via_balancer = format!("x-forwarded-for: 192.0.2.9, {}", BALANCER.0);
    let long_list = format!("x-forwarded-for: {}", ["192.0.2.9"; 50].join(", "));
    for forged in [
        "x-forwarded-for: 192.0.2.9",
        "x-forwarded-for: 192.0.2.9, 127.0.0.1",
        "x-forwarded-for: 192.0.2.9\r\nx-forwarded-for: 192.0.2.8",
        "x-forwarded-for: 192.0.2.9 \"",
        "x-forwarded-for: unknown",
        &via_balancer,
        &long_list,
        "forwarded: for=192.0.2.9",
        "x-real-ip: 192.0.2.9",
        "x-envoy-external-address: 192.0.2.9",
        "x-forwarded-host: other.example",
        "x-forwarded-method: PUT",
        "x-forwarded-uri: /free",
        "x-original-method: PUT",
        "x-original-uri: /free",
        "x-original-url: /free",
        "tollkeeper-token: wrong",
        "origin: https://app.example\r\naccess-control-request-method: GET",
    ] {
        assert_eq!(visit(client, front, &[forged]), 429, "{client:?} with {forged}");
    }
}

fn a_report_counts_for_its_client(balancer: &Front) {
    let login = |number| Client::numbered(number).send(balancer, "POST /login", &[]).status;
    assert_eq!(login(1), 401);
    until("the client is locked out", || login(1) == 429);
    assert_eq!(login(2), 401);
}

fn the_application_sees_what_was_counted(balancer: &Front) {
    let send_headers =
        |headers: &[&str]| Client::numbered(1).send(balancer, "GET /headers", headers);
    let apps = ["x-app: spent", "X-APP: spent", "x-app: a, b", "x-app: a, c", "x-app: c, b"];
    assert_eq!(apps.map(|app| send_headers(&[app]).status), [200, 429, 200, 200, 200]);

    for headers in [
        ["x-app: first", "x-app: spent"],
        ["x-app: spent", "x-app: last"],
        ["x-app: hyphen", "x_app: spent"],
        ["x-app: host", "x-forwarded-host: spent"],
    ] {
        let response = send_headers(&headers);
        assert!([200, 400, 429].contains(&response.status), "{headers:?}: {response:?}");
        assert!(!response.body.lines().any(|line| line.ends_with(": spent")), "{response:?}");
    }
}

fn preflights_pass_within_their_own_limit(gateway: &Gateway, balancer: &Front) {
    let status = |number, request, headers: &[&str]| {
        let preflight = ["origin: https://app.example", "access-control-request-method: GET"];
        Client::numbered(number).send(balancer, request, &[&preflight[..], headers].concat()).status
    };
    let statuses = [1, 1, 1, 2].map(|number| status(number, "OPTIONS /headers", &[]));
    assert_eq!(statuses, [200, 200, 429, 200]);

    assert_eq!(status(3, "OPTIONS /headers", &["x-app: options"]), 200);
    assert_eq!(status(3, "GET /headers", &["x-app: options"]), 429);
    let disguised = status(3, "GET /headers", &["x-forwarded-method: OPTIONS"]);
    assert_eq!(disguised, gateway.status_without_team);
}

fn a_page_can_read_a_denial(balancer: &Front) {
    let headers = ["origin: https://app.example", "x-app: page"];
    let [allowed, denied] =
        [(); 2].map(|()| Client::numbered(1).send(balancer, "GET /headers", &headers));
    assert_eq!((allowed.status, allowed.header("access-control-allow-origin")), (200, None));

    assert_eq!((denied.status, &*denied.body), (429, r#"{"title": "slow down"}"#));
    assert_eq!(denied.header("access-control-allow-origin"), Some("https://app.example"));
    for name in denied.header("access-control-expose-headers").unwrap().split(", ") {
        assert!(denied.header(name).is_some(), "{name} in {denied:?}");
    }
}

/// Queries the gateway directly, because the balancer would hide a duplicate of the header.
fn a_denial_has_the_content_type_of_the_policy(gateway: &Front) {
    let [_, denied] = [(); 2].map(|()| Client::numbered(20).send(gateway, "GET /visits", &[]));
    let head = denied.head.to_lowercase();
    let types: Vec<_> =
        head.lines().filter_map(|line| line.strip_prefix("content-type: ")).collect();
    assert_eq!(types, [CONTENT_TYPE]);
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn nginx_of_the_guide() {
    let setup = || Setup { has_tls: false, ..Setup::new(GUIDE_NGINX) };
    setup().with_trust_of_server().run();
    setup().with_real_ip().run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn nginx() {
    Setup::new(NGINX).with_real_ip().run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn nginx_lua() {
    Setup::new(NGINX_LUA)
        .with_real_ip()
        .before("ip = function", &block(GUIDE, "app = function"))
        .before("proxy_pass http://127", &block(GUIDE, "proxy_set_header X-App"))
        .run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn nginx_njs() {
    Setup::new(NGINX_NJS)
        .with_real_ip()
        .before("attributes['@host']", &block(GUIDE, "attributes.app"))
        .before("proxy_pass http://127", &block(GUIDE, "proxy_set_header X-App"))
        .run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn ingress_nginx() {
    let guide = "ingress-nginx";
    Setup::new(INGRESS)
        .before("lua_package_path", &ingress::real_ip(&block(guide, "enable-real-ip")))
        .before("ip = ngx.var", &block(guide, "app = ngx.var"))
        .before("access_by_lua_block", &block(guide, "proxy_set_header X-App"))
        .run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn haproxy() {
    Setup::new(HAPROXY)
        .before("http-request set-var", &block(GUIDE, "set-src"))
        .before("ip = txn.f", &block(GUIDE, "app = txn"))
        .before("http-request lua.toll_check", &block(GUIDE, "set-header X-App"))
        .run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn caddy() {
    Setup::new(CADDY).before("max_header_size", &block(GUIDE, "trusted_proxies")).run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn traefik() {
    let lines = format!("[entryPoints.web]\n{}", block(GUIDE, "trustedIPs"));
    Setup::new(TRAEFIK).replace("[entryPoints.web]", &lines).with_trust_of_server().run();
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn envoy() {
    Setup::new(ENVOY)
        .replace("use_remote_address: true", &block("envoy", "xff_trusted_cidrs"))
        .before("- request_headers: { header_name: x-team", &block("envoy", "descriptor_key: app"))
        .before("virtual_hosts:", &block("envoy", "request_headers_to_add"))
        .before("route_config:", &block("envoy", "headers_with_underscores_action"))
        .run();
}

/// It counts by tenant, so no address matters.
#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn envoy_ai() {
    let Some(binary) = installed(&ENVOY_AI) else { return };
    let Some(nginx) = installed(&NGINX) else { return };

    let directory = Directory::new("deployed-envoy-ai");
    let policy = envoy_ai::policy().replace("1000/min\"", "50/day\", align = \"first\"");
    let daemon = daemon(&directory.write("policy.toml", &policy));
    let front = front(&ENVOY_AI, &binary, &daemon, upstream());
    let balancer = balancer(&nginx, &daemon, &front);

    let call = |number, tenant| Client::numbered(number).send(&balancer, "POST /calls", &[tenant]);
    until("the tokens are used up", || call(1, "x-tenant-id: ada").status == 429);
    assert_eq!(call(2, "x-tenant-id: ada").status, 429);
    assert_eq!(call(1, "x-tenant-id: bob").status, 200);
    assert_eq!(Client::numbered(1).send(&balancer, "OPTIONS /calls", &[]).status, 200);
}
