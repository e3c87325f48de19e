//! The text that the demo prints at startup: the console's address, and commands to paste.

use std::net::SocketAddr;

use crate::cli::shell::{binary_command, quote};
use crate::policy::{ExampleRequest, Policy};

use super::nodes::{DemoNode, NodeState};
use super::requests::{USER, check_body};

pub(super) fn console_hint(nodes: &[DemoNode]) -> String {
    // Prefer a follower, whose console stays up when the leader is killed.
    let node = nodes.iter().rfind(|node| node.state == NodeState::Follower).unwrap_or(&nodes[0]);
    format!("Three nodes are running. The console is at http://{}", node.addresses.admin)
}

/// Returns three shell commands that send `request`, each with a different protocol and to a
/// different node.
pub(super) fn commands(policy: &Policy, request: &ExampleRequest, nodes: &[DemoNode]) -> String {
    // Forward-auth would look for declared attributes in cookies, tokens and the like, so an API
    // that declares any gets a JSON request.
    let api = policy.find_handle(&request.api, None);
    let needs_json = api.is_some_and(|api| api.slots().declares_attributes());
    let curl = if needs_json { curl_json } else { curl_forward_auth };

    format!(
        "  {}\n  {}\n  {}",
        curl(request, nodes[0].addresses.http),
        redis_cli(request, nodes[1].addresses.redis),
        check_command(request, nodes[2].addresses.binary),
    )
}

fn curl_forward_auth(request: &ExampleRequest, http: SocketAddr) -> String {
    let ExampleRequest { api, method, path, costs, .. } = request;
    let mut headers =
        vec![format!("X-Forwarded-Method: {method}"), format!("X-Forwarded-Uri: {path}")];
    for (name, value) in request.attributes(USER) {
        headers.push(match name {
            "ip" => format!("X-Forwarded-For: {value}"),
            _ => format!("X-Toll-{}: {value}", name.replace('_', "-")),
        });
    }
    for (meter, units) in costs {
        headers.push(format!("X-Toll-Cost-{}: {units}", meter.replace('_', "-")));
    }

    let mut line = format!("curl -i {http}/v1/authorize/{api}");
    for header in headers {
        line += &format!(" -H {}", quote(&header));
    }
    line
}

fn curl_json(request: &ExampleRequest, http: SocketAddr) -> String {
    let body = quote(&check_body(request, USER).to_string());
    format!("curl {http}/v1/check -H 'Content-Type: application/json' -d {body}")
}

fn redis_cli(request: &ExampleRequest, redis: SocketAddr) -> String {
    let ExampleRequest { api, method, path, costs, .. } = request;
    let port = redis.port();
    let mut line =
        format!("redis-cli -p {port} TOLL.CHECK {api} {} {}", quote(method), quote(path));
    for (name, value) in request.attributes(USER) {
        line += &format!(" {} {}", quote(name), quote(value));
    }
    for (meter, units) in costs {
        line += &format!(" @cost.{meter} {units}");
    }
    line
}

fn check_command(request: &ExampleRequest, binary: SocketAddr) -> String {
    let ExampleRequest { api, method, path, costs, .. } = request;
    let mut line =
        format!("{} check {api} {}", binary_command(), quote(&format!("{method} {path}")));
    for (name, value) in request.attributes(USER) {
        // `tollkeeper check` would read `@NAME` as a file.
        let escape = if value.starts_with('@') { "@" } else { "" };
        line += &format!(" {}", quote(&format!("{name}={escape}{value}")));
    }
    for (meter, units) in costs {
        line += &format!(" --cost {meter}={units}");
    }
    format!("{line} --server {binary}")
}
