//! A fuzz target that feeds arbitrary bytes to the HTTP port, as JSON bodies and as forward-auth
//! headers.

use std::cell::RefCell;
use std::sync::Arc;

use hyper::body::Bytes;
use hyper::header::{HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, StatusCode};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::Permissions;
use tollkeeper_service::SharedDecider;
use tollkeeper_service::fuzz::{ServiceKind, block_on, service};

use crate::Client;
use crate::connection_slots::ConnectionSlot;
use crate::http::hosts::AllowedHosts;
use crate::http::request::RequestBody;
use crate::http::router::handle_request;

use super::{ApiPort, ForwardedConfig};

/// Checks that no request panics and that every path exists.
///
/// The first byte selects the kind of service, and whether the remaining bytes are the body for one
/// path or are header lines. Header lines are sent to `/v1/authorize` and `/v1/report` for each
/// API.
pub(crate) fn http(input: &[u8]) {
    let Some((&first, rest)) = input.split_first() else { return };
    let kind = ServiceKind { is_clustered: first & 0x40 != 0, is_overridden: first & 0x20 != 0 };
    let service = service(kind, 100);
    let trusted = ["10.0.0.0/8".to_owned(), "::1".to_owned()];
    let named = ["team=X-Team".to_owned(), "uri=X-Uri".to_owned()];
    let named = if first & 8 == 0 { &named[..] } else { &[] };
    let forwarded = ForwardedConfig::parse(&trusted, named).expect("the settings are right");
    let decider = SharedDecider::new(Protocol::Http, &service);
    let port = ApiPort {
        service: Arc::clone(&service),
        decider,
        forwarded: Arc::new(forwarded),
        hosts: AllowedHosts::default(),
        has_releases: Arc::default(),
    };
    let mut client = Client::trusted(Permissions::ALL);
    client.address = crate::endpoints::Peer::Tcp([10, 0, 0, 1].into());
    let client = RefCell::new(client);
    let send = |path: &str, headers: HeaderMap, body: Bytes| {
        let mut request =
            Request::post(path).body(RequestBody::Buffered(body)).expect("the path is right");
        *request.headers_mut() = headers;
        request.headers_mut().entry(HOST).or_insert(HeaderValue::from_static("localhost"));
        let (head, body) = request.into_parts();
        let response =
            block_on(handle_request(&port, &client, &ConnectionSlot::default(), head.into(), body));
        assert_ne!(response.status, StatusCode::NOT_FOUND, "{path}");
    };
    let paths = ["/v1/check", "/v1/peek", "/v1/batch", "/v1/adjust", "/v1/release", "/v1/report"];
    let lease_paths = ["/v1/reserve", "/v1/prolong", "/v1/settle", "/v1/cancel", "/v1/renew"];
    let paths = if first & 0x80 == 0 { &paths[..] } else { &lease_paths };
    if let Some(path) = paths.get(usize::from(first & 7)) {
        let json = HeaderValue::from_static("application/json");
        let headers = [(hyper::header::CONTENT_TYPE, json)].into_iter().collect();
        return send(path, headers, Bytes::copy_from_slice(rest));
    }
    let mut headers = HeaderMap::new();
    for line in rest.split(|byte| *byte == b'\n') {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let (name, value) = (parts.next(), parts.next().unwrap_or_default().trim_ascii());
        if let Ok(name) = HeaderName::from_bytes(name.unwrap_or_default())
            && let Ok(value) = HeaderValue::from_bytes(value)
        {
            headers.append(name, value);
        }
    }
    for api in service.loaded().policy.apis() {
        send(&format!("/v1/authorize/{api}"), headers.clone(), Bytes::new());
        send(&format!("/v1/report/{api}"), headers.clone(), Bytes::new());
    }
}
