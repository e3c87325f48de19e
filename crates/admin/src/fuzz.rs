//! A fuzz target that sends arbitrary requests to the admin port.

use std::cell::RefCell;
use std::sync::Arc;

use hyper::Request;
use hyper::body::Bytes;
use tollkeeper_frontends::http::AllowedHosts;
use tollkeeper_frontends::http::request::RequestBody;
use tollkeeper_frontends::http::router::handle_request;
use tollkeeper_frontends::{Client, ConnectionSlot, PortAccess};
use tollkeeper_policy::{Permissions, Principals};
use tollkeeper_service::fuzz::{ServiceKind, block_on, service};

use super::{AdminPort, NodeMonitor};

const PATHS: [&str; 15] = [
    "/v1/overrides",
    "/v1/overrides/remove",
    "/v1/identities",
    "/v1/identities/remove",
    "/v1/check",
    "/v1/peek",
    "/v1/explain",
    "/v1/usage",
    "/v1/reset",
    "/v1/top",
    "/v1/console",
    "/metrics",
    "/v1/status",
    "/v1/identities",
    "/readyz",
];

/// The number of leading entries in `PATHS` that take POST.
const POST_PATH_COUNT: usize = 11;

const REQUESTS_MAX: usize = 12;

/// Checks that no request in `input` panics. Each request is a path index (1 byte), a length (2
/// bytes, little-endian) and a body or query string.
///
/// Changes made by one input persist for later inputs.
pub(crate) fn admin(input: &[u8]) {
    let service = service(ServiceKind::default(), 100);
    let port_access = PortAccess::new(None, true, Permissions::ALL, Principals::default());
    let node_stats = Arc::new(NodeMonitor::start(&service, Arc::new(port_access)));
    let port = AdminPort::new(service, node_stats, AllowedHosts::default());
    let client = RefCell::new(Client::trusted(Permissions::ALL));
    let mut rest = input;
    for _ in 0..REQUESTS_MAX {
        let [path, low, high, after @ ..] = rest else { return };
        let length = usize::from(u16::from_le_bytes([*low, *high])).min(after.len());
        let (body, later) = after.split_at(length);
        rest = later;
        let index = usize::from(*path) % PATHS.len();
        let request = match core::str::from_utf8(body) {
            Ok(query) if index >= POST_PATH_COUNT || *path >= 240 => {
                let request = Request::get(format!("{}?{query}", PATHS[index]));
                request.header("host", "localhost").body(Bytes::new())
            }
            _ => Request::post(PATHS[index])
                .header("host", "localhost")
                .header("content-type", "application/json")
                .body(Bytes::copy_from_slice(body)),
        };
        // The query may contain bytes that are invalid in a URI.
        let Ok(request) = request else { continue };
        let (head, body) = request.into_parts();
        block_on(handle_request(
            &port,
            &client,
            &ConnectionSlot::default(),
            head.into(),
            RequestBody::Buffered(body),
        ));
    }
}
