//! Shows the calls that never reached the service to the watchers of `tollkeeper tail`.

use std::net::IpAddr;

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_protocol::status::Code as ErrorCode;
use tollkeeper_service::SharedDecider;
use tollkeeper_service::observe::tail::{Caller, Rejection, RequestKind};

use crate::error_subject::ErrorSubject;

use super::grpc::{CallError, Code};

/// Shows a call of the method at `path` that got `error`, or from which a part was dropped.
#[cold]
pub(super) fn record_rejection(
    decider: &SharedDecider,
    address: IpAddr,
    path: &str,
    error: &CallError,
) {
    let kind = match path.rsplit('/').next().unwrap_or_default() {
        _ if error.subject == ErrorSubject::Outcome => return,
        _ if path.starts_with("/grpc.health.") => return,
        "ShouldRateLimit" => RequestKind::Check,
        "CheckRateLimit" => RequestKind::Peek,
        "Report" => RequestKind::Adjust,
        "Reserve" => RequestKind::Reserve,
        "Commit" => RequestKind::Settle,
        _ => RequestKind::Unknown,
    };
    let malformed = Rejection { api: error.subject.api(), ..Rejection::new(kind, &error.message) };
    let code = match error.code {
        _ if error.is_unknown_api => ErrorCode::UnknownApi.name(),
        Code::PermissionDenied => ErrorCode::Forbidden.name(),
        Code::Unauthenticated => ErrorCode::Unauthenticated.name(),
        _ => malformed.code,
    };
    decider.with(|decider| {
        let caller = Caller::new(Protocol::Envoy, address);
        decider.service.tail().record_rejection(caller, &Rejection { code, ..malformed });
    });
}
