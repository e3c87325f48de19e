//! Loads each configuration in `examples/gateways` into the real gateway, and sends requests
//! through it.
//!
//! Each gateway has one test from [`one_node`] and one from [`three_nodes`]. The tests in
//! [`outages`] cover all gateways together, and those in [`production`] check the manual's tables.
//!
//! A gateway that is not on the `PATH` is skipped with a `SKIPPED gateways::…` line. With
//! `TOLLKEEPER_GATEWAYS=all`, a missing gateway fails the test instead.

#![allow(clippy::print_stdout)]

mod balancer;
mod caddy;
mod carried;
mod counters;
mod deployed;
mod envoy;
mod envoy_ai;
mod front;
mod guides;
mod ingress;
mod logged;
mod login;
mod lua;
mod nginx;
mod nginx_site;
mod nodes;
mod odd;
mod one_node;
mod outages;
mod production;
mod replayed;
mod setup_errors;
mod tail;
mod three_nodes;
mod unix;
mod upstream;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// How to start a gateway, and how it differs from the others.
struct Gateway {
    directory: &'static str,
    binary: &'static str,
    /// The nginx modules that are required in addition to the binary.
    modules: &'static [&'static str],
    arguments: &'static [&'static str],
    environment: &'static [(&'static str, &'static str)],
    /// Files to copy in addition to those in the example's directory.
    also: &'static [&'static str],
    /// A script in the example's directory that edits the configuration first.
    sed_script: Option<&'static str>,
    /// Adapts the example's files if they cannot run unchanged.
    prepare: fn(&mut front::Files),
    /// Whether a client sees the headers of an allowed request.
    has_headers_when_allowed: bool,
    /// Whether a client sees a denial's status 503 as it is.
    passes_on_503: bool,
    /// Whether it applies the policy's `when_unavailable` when the server is gone.
    applies_when_unavailable: bool,
    /// The statuses that a client may get when the server is gone and `when_unavailable` is "allow".
    statuses_without_server: &'static [u16],
    /// The status of a request that lacks an attribute.
    status_without_team: u16,
    /// Whether it reports how a request was answered.
    reports: bool,
    /// Whether it releases the permits of requests with `X-Team`.
    releases: bool,
    /// Whether it finds the leader with a health check.
    probes_for_leader: bool,
}

/// What most gateways have in common.
const USUAL: Gateway = Gateway {
    directory: "",
    binary: "",
    modules: &[],
    arguments: &[],
    environment: &[],
    also: &[],
    sed_script: None,
    prepare: |_| {},
    has_headers_when_allowed: true,
    passes_on_503: true,
    applies_when_unavailable: false,
    statuses_without_server: &[200],
    status_without_team: 400,
    reports: true,
    releases: true,
    probes_for_leader: false,
};

const ENVOY: Gateway = Gateway {
    directory: "envoy",
    binary: "envoy",
    arguments: &["-c", "envoy.yaml", "--use-dynamic-base-id", "--log-level", "warning"],
    passes_on_503: false,
    status_without_team: 429,
    probes_for_leader: true,
    ..USUAL
};

/// In one process, nginx keeps its user, and leaves no worker behind when it is killed.
const ONE_PROCESS: &str = "daemon off; master_process off;";

const SOME_NGINX: Gateway = Gateway {
    binary: "nginx",
    arguments: &["-p", "DIR", "-c", "DIR/nginx.conf", "-e", "DIR/error.log", "-g", ONE_PROCESS],
    ..USUAL
};

const NGINX: Gateway = Gateway {
    directory: "nginx",
    passes_on_503: false,
    statuses_without_server: &[502],
    ..SOME_NGINX
};

const NGINX_LUA: Gateway = Gateway {
    directory: "nginx-lua",
    modules: &["ngx_http_lua_module.so"],
    also: &["clients/lua/tollkeeper.lua"],
    applies_when_unavailable: true,
    ..SOME_NGINX
};

const NGINX_NJS: Gateway =
    Gateway { directory: "nginx-njs", modules: &["ngx_http_js_module.so"], ..SOME_NGINX };

const HAPROXY: Gateway = Gateway {
    directory: "haproxy",
    binary: "haproxy",
    arguments: &["-f", "haproxy.cfg", "-db"],
    also: &["clients/lua/tollkeeper.lua"],
    applies_when_unavailable: true,
    probes_for_leader: true,
    ..USUAL
};

const CADDY: Gateway = Gateway {
    directory: "caddy",
    binary: "caddy",
    arguments: &["run", "--config", "Caddyfile", "--adapter", "caddyfile"],
    environment: &[("TOLL_TLS", "on")],
    releases: false,
    ..USUAL
};

const TRAEFIK: Gateway = Gateway {
    directory: "traefik",
    binary: "traefik",
    arguments: &["--configFile=traefik.toml"],
    has_headers_when_allowed: false,
    statuses_without_server: &[502, 503],
    reports: false,
    releases: false,
    ..USUAL
};

macro_rules! tests {
    ($($gateway:ident: $one:ident, $three:ident;)*) => {$(
        #[test]
        #[ignore = "needs a gateway; .ci/run runs it"]
        fn $one() {
            one_node::test_gateway(&$gateway);
        }

        #[test]
        #[ignore = "needs a gateway; .ci/run runs it"]
        fn $three() {
            three_nodes::test_gateway(&$gateway);
        }
    )*};
}

tests! {
    ENVOY: envoy_with_one_node, envoy_with_three_nodes;
    NGINX: nginx_with_one_node, nginx_with_three_nodes;
    NGINX_LUA: nginx_lua_with_one_node, nginx_lua_with_three_nodes;
    NGINX_NJS: nginx_njs_with_one_node, nginx_njs_with_three_nodes;
    HAPROXY: haproxy_with_one_node, haproxy_with_three_nodes;
    CADDY: caddy_with_one_node, caddy_with_three_nodes;
    TRAEFIK: traefik_with_one_node, traefik_with_three_nodes;
}
