//! Shows the HTTP requests that never reached the service to the watchers of `tollkeeper tail`.

use std::net::IpAddr;

use hyper::Uri;
use hyper::body::Bytes;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::SharedDecider;
use tollkeeper_service::observe::tail::{Caller, Rejection, RequestKind, TailOutcome};

use crate::error_subject::ErrorSubject;

use super::json::Fields;
use super::response::HttpError;

/// The parts of a request that can name its API. Most errors do not name the API, so without this
/// copy a filter on the API would hide them.
pub(super) struct RequestCopy {
    uri: Uri,
    /// Empty until the body has been read.
    pub(super) body: Bytes,
}

impl RequestCopy {
    #[cold]
    pub(super) fn new(uri: &Uri) -> Box<Self> {
        Box::new(Self { uri: uri.clone(), body: Bytes::new() })
    }

    pub(super) fn api(&self, route: &str) -> Option<String> {
        api_in_path(route, &self.uri)
            .or_else(|| Fields::parse(&self.body).ok()?.take_text("api").ok()?)
    }
}

/// Returns the segment of the path that `route` calls `{api}`.
pub(super) fn api_in_path(route: &str, uri: &Uri) -> Option<String> {
    let (prefix, _) = route.split_once("{api}")?;
    let api = uri.path().strip_prefix(prefix)?.split('/').next()?;
    (!api.is_empty()).then(|| api.to_owned())
}

/// Shows a request that got `error`. `route` is the path in the route table, if one matched.
/// `find_api` is called if the error does not name the API.
#[cold]
pub(super) fn record_rejection(
    decider: &SharedDecider,
    address: IpAddr,
    route: Option<&str>,
    error: &HttpError,
    find_api: &dyn Fn() -> Option<String>,
) {
    decider.with(|decider| {
        let tail = decider.service.tail();
        if !tail.is_watched() || error.subject == ErrorSubject::Outcome {
            return;
        }
        let protocol = decider.cells.protocol();
        let kind = match (route, protocol) {
            (None, Protocol::Admin) => None,
            (None, _) => Some(RequestKind::Unknown),
            (Some(route), _) => request_kind(route),
        };
        let Some(kind) = kind else { return };

        let caller = match route {
            Some(route) if route.contains("{api}") => Caller::forward_auth(address),
            _ => Caller::new(protocol, address),
        };
        let is_node_error = error.status.is_server_error();
        let path = error.subject.path();
        let api = error.subject.api().map(str::to_owned).or_else(find_api);
        let rejection = Rejection {
            kind,
            outcome: if is_node_error { TailOutcome::Error } else { TailOutcome::Invalid },
            api: api.as_deref(),
            path,
            code: &error.report.code,
            // The message would quote the path, which a proxy may have taken from its client.
            message: path.map_or(&error.report.message, |_| "this port has no such path"),
        };
        tail.record_rejection(caller, &rejection);
    });
}

/// Returns `None` for a route whose requests watchers do not see.
fn request_kind(route: &str) -> Option<RequestKind> {
    Some(match route.strip_prefix("/v1/")?.split('/').next()? {
        "check" | "batch" | "authorize" => RequestKind::Check,
        "peek" => RequestKind::Peek,
        "report" => RequestKind::Report,
        "reserve" => RequestKind::Reserve,
        "prolong" => RequestKind::Prolong,
        "settle" => RequestKind::Settle,
        "cancel" => RequestKind::Cancel,
        "release" => RequestKind::Release,
        "renew" => RequestKind::Renew,
        "adjust" => RequestKind::Adjust,
        _ => return None,
    })
}
