//! Shows a session's requests to the watchers of `tollkeeper tail`.

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_protocol::Op;
use tollkeeper_protocol::status::Code;
use tollkeeper_service::observe::tail::{Caller, Rejection, RequestKind, TailOutcome};

use crate::Client;

use super::SessionContext;
use super::error::RequestError;

impl<F> SessionContext<'_, F> {
    /// Shows a request that never reached the service.
    #[cold]
    pub(super) fn tail_error(&self, client: &Client, op: Op, error: RequestError) {
        if !self.decider.service.tail().is_watched() {
            return;
        }
        let loaded = self.view.loaded;
        let handle = match error {
            RequestError::StaleHandle(number) | RequestError::Check(number, _) => {
                loaded.policy.handle(number)
            }
            _ => None,
        };
        let outcome = match error {
            RequestError::NotLeader(_) | RequestError::TooManyTiedPermits => TailOutcome::Error,
            _ => TailOutcome::Invalid,
        };
        error.with_reply(loaded, None, |reply| {
            let api = handle.map(|handle| handle.api());
            let malformed = Rejection::new(request_kind(op), reply.message);
            let rejection = Rejection { outcome, api, code: reply.code.name(), ..malformed };
            self.decider.service.tail().record_rejection(caller(client), &rejection);
        });
    }

    /// Shows a PREPARE that failed. A client sends no check for that API.
    #[cold]
    pub(super) fn tail_prepare_error(&self, client: &Client, api: &str, code: Code, message: &str) {
        let malformed = Rejection::new(RequestKind::Prepare, message);
        let rejection = Rejection { api: Some(api), code: code.name(), ..malformed };
        self.decider.service.tail().record_rejection(caller(client), &rejection);
    }
}

pub(super) fn caller(client: &Client) -> Caller {
    Caller::new(Protocol::Binary, client.address.ip())
}

fn request_kind(op: Op) -> RequestKind {
    match op {
        Op::CHECK | Op::CHECK_INLINE => RequestKind::Check,
        Op::PEEK | Op::PEEK_INLINE => RequestKind::Peek,
        Op::REPORT => RequestKind::Report,
        Op::RESERVE => RequestKind::Reserve,
        Op::PROLONG => RequestKind::Prolong,
        Op::SETTLE => RequestKind::Settle,
        Op::CANCEL => RequestKind::Cancel,
        Op::RELEASE => RequestKind::Release,
        Op::RENEW => RequestKind::Renew,
        Op::ADJUST | Op::ADJUST_INLINE => RequestKind::Adjust,
        Op::SET | Op::SET_INLINE => RequestKind::Set,
        Op::PREPARE => RequestKind::Prepare,
        _ => RequestKind::Unknown,
    }
}
