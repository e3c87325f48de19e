//! Feeds any bytes to the operators' port as requests.

use std::cell::RefCell;
use std::sync::Arc;

use hyper::Request;
use hyper::body::Bytes;
use tollkeeper_frontends::http::Hosts;
use tollkeeper_frontends::http::request::RequestBody;
use tollkeeper_frontends::http::router::answer;
use tollkeeper_frontends::{Client, ConnectionSlot, PortAccess};
use tollkeeper_policy::{Principals, Rights};
use tollkeeper_service::fuzz::{Kind, service, wait};

use super::{AdminPort, Vitals};

/// The first [`POSTED`] of them get a body, the others a query.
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

const POSTED: usize = 11;

/// The most requests of one input.
const REQUESTS_MAX: usize = 12;

/// No request panics. A change that one input makes stays for the next inputs. Each request is a
/// byte for its path, two for the length of its body, and the body.
pub(crate) fn admin(input: &[u8]) {
    let service = service(Kind::default(), 100);
    let port_access = PortAccess::new(None, true, Rights::ALL, Principals::default());
    let vitals = Arc::new(Vitals::start(&service, Arc::new(port_access)));
    let port = AdminPort::new(service, vitals, Hosts::default());
    let client = RefCell::new(Client::trusted(Rights::ALL));
    let mut rest = input;
    for _ in 0..REQUESTS_MAX {
        let [path, low, high, after @ ..] = rest else { return };
        let length = usize::from(u16::from_le_bytes([*low, *high])).min(after.len());
        let (body, later) = after.split_at(length);
        rest = later;
        let index = usize::from(*path) % PATHS.len();
        let request = match core::str::from_utf8(body) {
            Ok(query) if index >= POSTED || *path >= 240 => {
                let request = Request::get(format!("{}?{query}", PATHS[index]));
                request.header("host", "localhost").body(Bytes::new())
            }
            _ => Request::post(PATHS[index])
                .header("host", "localhost")
                .header("content-type", "application/json")
                .body(Bytes::copy_from_slice(body)),
        };
        // The query may have bytes that no client can send.
        let Ok(request) = request else { continue };
        let (head, body) = request.into_parts();
        wait(answer(
            &port,
            &client,
            &ConnectionSlot::default(),
            head.into(),
            RequestBody::Whole(body),
        ));
    }
}
