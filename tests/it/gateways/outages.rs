//! Tests all gateways against one cluster, in which a node is first partitioned and then the only
//! one left.
//!
//! A gateway must avoid that node while another node is ready, and must use its decisions when no
//! node is ready.

use std::cell::Cell;
use std::net::SocketAddr;

use tollkeeper_testkit::http::{self, Response};
use tollkeeper_testkit::{Fleet, lock_exclusive, until};

use super::envoy_ai::{self, ENVOY_AI};
use super::front::{front, installed, send_request};
use super::nodes::plan;
use super::odd::Post;
use super::upstream::upstream;
use super::{CADDY, ENVOY, Gateway, HAPROXY, NGINX, NGINX_LUA, NGINX_NJS, TRAEFIK};
use crate::support::link_proxies::{Wire, Wires};

const GATEWAYS: [Gateway; 8] =
    [ENVOY, ENVOY_AI, NGINX, NGINX_LUA, NGINX_NJS, HAPROXY, CADDY, TRAEFIK];

const QUOTA: usize = 3;

const MEDIA: &str = r#"
[api.media]
headers.always.X-RateLimit-Remaining = "{binding.remaining}"
[api.media.limit]
calls  = { on = "POST /calls", per = ["team"], bucket = "1/day burst 3" }
busy   = { on = "POST /busy", per = ["team"], bucket = "1/day burst 1", status = 503 }
logins = { on = "POST /login", per = ["team"], charge = { status = "401" }, sliding = "3/10min", block = "30min" }
"#;

/// Where a gateway listens, and how many teams it has seen.
struct Endpoint<'g> {
    gateway: &'g Gateway,
    address: SocketAddr,
    teams: Cell<usize>,
}

#[test]
#[ignore = "needs a gateway; .ci/run runs it"]
fn gateways_prefer_a_ready_node_and_take_any_before_none() {
    let _exclusive = lock_exclusive();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.unwrap();
    let tokens = envoy_ai::policy().replace("1000/min\"", "300/day\", align = \"first\"");
    let mut fleet = plan("outages", &(tokens + MEDIA));
    // The wires must read who connects.
    fleet.flags.push("--peer-tls=off".to_owned());
    let wires = Wires::in_front_of(&mut fleet, &runtime);
    fleet.init(3);
    let (mut fronts, mut endpoints) = (Vec::new(), Vec::new());
    for gateway in &GATEWAYS {
        let Some(binary) = installed(gateway) else { continue };
        let front = front(gateway, &binary, fleet.node(0), upstream());
        endpoints.push(Endpoint { gateway, address: front.address, teams: Cell::new(0) });
        fronts.push(front);
    }
    if_ready_changes_only_a_status(&fleet);

    // The Lua client begins with the first node.
    wires.around(0, Wire::Cut);
    fleet.wait_for("it is not ready", |fleet| {
        (http::get(fleet.node_addresses[0].admin, "/readyz").status == 503).then_some(())
    });
    fleet.await_nodes_ready(&[1, 2]);
    if_ready_is_declined(&fleet);
    together(&mut endpoints, Endpoint::leaves_the_sick_node);

    // Paused nodes still accept connections, so they are harder to skip than dead ones.
    fleet.node(1).pause();
    fleet.node(2).pause();
    together(&mut endpoints, Endpoint::passes_on_local_answers);
}

/// Runs a step for all gateways at once, because they mostly wait.
fn together<'g>(endpoints: &mut [Endpoint<'g>], step: fn(&Endpoint<'g>)) {
    std::thread::scope(|scope| {
        for endpoint in endpoints {
            scope.spawn(move || step(endpoint));
        }
    });
}

/// Queries the first node through forward-auth.
fn authorize(fleet: &Fleet, query: &str, target: &str, team: &str) -> Response {
    let (target, team) = (format!("x-forwarded-uri: {target}"), format!("x-team: {team}"));
    let headers = ["x-forwarded-method: POST", &target, &team];
    send_request(
        fleet.node(0).address_for("http"),
        &format!("/v1/authorize/media{query}"),
        &headers,
    )
    .unwrap()
}

/// A proxy must not take the 503 of a policy for that of a node that is not ready.
fn if_ready_changes_only_a_status(fleet: &Fleet) {
    let status = |query| authorize(fleet, query, "/busy", "direct").status;
    until("the quota is used up", || status("?if_ready") == 429);
    assert_eq!(status(""), 503);
}

fn if_ready_is_declined(fleet: &Fleet) {
    let address = fleet.node(0).address_for("http");
    let body =
        r#"{"api": "media", "method": "POST", "path": "/calls", "attributes": {"team": "d"}}"#;
    let by_json = ["check", "peek", "report"]
        .map(|route| http::post(address, &format!("/v1/{route}?if_ready"), body));
    let by_headers = [
        authorize(fleet, "?if_ready", "/calls", "d"),
        http::get(address, "/v1/report/media/401?if_ready"),
    ];
    for response in by_json.iter().chain(&by_headers) {
        assert_eq!((response.status, &*response.error().0), (503, "NOT_READY"), "{response:?}");
    }
    // Nothing was charged, and the query of the proxy's client does not count.
    let local = authorize(fleet, "", "/calls?if_ready", "d");
    let found = (local.status, local.header("x-ratelimit-remaining"), local.header("x-toll-error"));
    assert_eq!(found, (200, Some("2"), Some("NO_QUORUM")), "{local:?}");
}

impl Endpoint<'_> {
    fn new_team(&self) -> String {
        format!("{}-{}", self.gateway.directory, self.teams.replace(self.teams.get() + 1))
    }

    fn post(&self, path: &str, team: &str) -> Response {
        send_request(self.address, path, &["host: api.example", &format!("x-team: {team}")])
            .unwrap()
    }

    /// Returns whether a new team gets its quota, and is then denied `denials` times in a row.
    fn limits_a_new_team(&self, denials: usize) -> bool {
        let team = self.new_team();
        let status = || Post::default().send(self.address, team.as_bytes());
        let passed = (0..10 * QUOTA).take_while(|_| status() == Some(200)).count();
        // Tokens are charged after the answer, so a few more requests may pass.
        let is_late = self.gateway.directory == ENVOY_AI.directory && passed > QUOTA;
        (passed == QUOTA || is_late) && (0..denials).all(|_| status() == Some(429))
    }

    /// The sick node would grant a quota of its own. A health check takes a moment to find it.
    fn leaves_the_sick_node(&self) {
        let directory = self.gateway.directory;
        until(&format!("{directory} asks only ready nodes"), || self.limits_a_new_team(40));
        if directory == ENVOY_AI.directory {
            return;
        }
        let team = self.new_team();
        let statuses = [(); 4].map(|()| self.post("/busy", &team).status);
        let denied = if self.gateway.passes_on_503 { 503 } else { 429 };
        assert_eq!(statuses, [200, denied, denied, denied], "{directory}");
    }

    fn passes_on_local_answers(&self) {
        let directory = self.gateway.directory;
        until(&format!("{directory} asks the node that is left"), || self.limits_a_new_team(3));
        if directory == ENVOY_AI.directory {
            return;
        }
        let team = self.new_team();
        for left in (0..QUOTA).rev() {
            let allowed = self.post("/calls?if_ready", &team);
            assert_eq!(allowed.status, 200, "{directory}: {allowed:?}");
            if self.gateway.has_headers_when_allowed {
                let found = allowed.header("x-ratelimit-remaining");
                assert_eq!(found, Some(&*left.to_string()), "{directory}: {allowed:?}");
            }
        }
        let denied = self.post("/calls", &team);
        let found = (denied.status, denied.header("retry-after").is_some());
        assert_eq!(found, (429, true), "{directory}: {denied:?}");
        if self.gateway.reports {
            until(&format!("{directory} reports"), || self.post("/login", &team).status == 429);
        }
    }
}
