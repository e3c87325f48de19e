//! Shows the `TOLL.*` commands that never reached the service to the watchers of `tollkeeper tail`.

use std::net::IpAddr;

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_protocol::status::Code;
use tollkeeper_service::Service;
use tollkeeper_service::observe::tail::{Caller, Rejection, RequestKind};

use super::error::{ArgumentError, CommandError};
use super::parse::Arguments;

/// Shows a command that got `error`, unless the command needs no policy.
#[cold]
pub(super) fn record_rejection(
    service: &Service,
    address: IpAddr,
    arguments: Arguments<'_>,
    error: &CommandError,
) {
    let tail = service.tail();
    if !tail.is_watched() {
        return;
    }
    let api = String::from_utf8_lossy(arguments.get(1));
    let api = Some(&*api).filter(|api| !api.is_empty());
    let (kind, api) = match &arguments.get(0).to_ascii_uppercase()[..] {
        b"TOLL.CHECK" => (RequestKind::Check, api),
        b"TOLL.PEEK" => (RequestKind::Peek, api),
        b"TOLL.REPORT" => (RequestKind::Report, api),
        b"TOLL.RESERVE" => (RequestKind::Reserve, api),
        b"TOLL.PROLONG" => (RequestKind::Prolong, None),
        b"TOLL.SETTLE" => (RequestKind::Settle, None),
        b"TOLL.CANCEL" => (RequestKind::Cancel, None),
        b"TOLL.RELEASE" => (RequestKind::Release, None),
        b"TOLL.RENEW" => (RequestKind::Renew, None),
        _ => return,
    };

    let reply = error.to_string();
    let message = match error {
        // These replies quote a name, which is a value if the caller has left out an argument.
        CommandError::Argument(ArgumentError::Duplicate { .. }) => "a name is given twice",
        CommandError::Argument(ArgumentError::UnknownReservationOption { .. }) => {
            "the command has an unknown option"
        }
        _ => reply.split_once(' ').map_or(&*reply, |(_prefix, message)| message),
    };
    let malformed = Rejection { api, ..Rejection::new(kind, message) };
    let code = match error {
        CommandError::Argument(ArgumentError::UnknownApi { .. }) => Code::UnknownApi.name(),
        CommandError::Access(_) => Code::Forbidden.name(),
        _ => malformed.code,
    };
    tail.record_rejection(Caller::new(Protocol::Resp, address), &Rejection { code, ..malformed });
}
