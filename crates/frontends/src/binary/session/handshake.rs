//! The start and the end of a session: HELLO and GOAWAY.

use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_protocol::limits::{VERSION_MAX, VERSION_MIN};
use tollkeeper_protocol::request::{Hello, Request};
use tollkeeper_protocol::response::{Detail, ErrorAnswer, GoAway, HelloAnswer, Maxima};
use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::{Envelope, Flags, Frame, Op};
use tollkeeper_service::{TokenValidity, UnservedCause};

use crate::Client;
use crate::binary::convert;
use crate::client::INVALID_TOKEN;

use super::error::{RequestError, STOPPING, encode_error};
use super::queue::ReplyQueue;
use super::{Session, SessionContext, SessionState};

/// The code of the connection limit in `Maxima`.
const CONNECTIONS_CODE: usize = 7;

const NEEDS_CREDENTIAL: &str = "the client must present a certificate or a token";

const SERVER: &str = concat!("tollkeeper/", env!("CARGO_PKG_VERSION"));

/// The assumed timeout of a retrying client until it sends a deadline.
const DEFAULT_RETRY_TIMEOUT: Nanos = Nanos::from_millis(500);

const NO_CREDENTIAL: u8 = 0;

impl Session {
    /// Appends GOAWAY and rejects further requests. Closes a session that has not sent HELLO.
    pub(crate) fn begin_drain(&mut self, grace_millis: u32, out: &mut Vec<u8>) {
        match self.state {
            SessionState::Open => {
                self.end_waits(out);
                self.state = SessionState::Draining;
                let goaway = GoAway { code: Code::ShuttingDown, grace_millis, message: STOPPING };
                // The message is constant, and fits in a frame.
                let _ = goaway.encode(out);
            }
            SessionState::AwaitingHello => self.close(Code::ShuttingDown, STOPPING, out),
            SessionState::Draining | SessionState::Closed => {}
        }
    }

    /// Handles a frame before the handshake or after GOAWAY. Returns whether a reply was queued.
    #[cold]
    pub(super) fn parse_frame_when_not_open<F>(
        &mut self,
        queue: &mut ReplyQueue,
        context: &SessionContext<'_, F>,
        frame: &Frame<'_>,
    ) -> bool {
        let message = frame.message();
        let call = frame.header.call;
        if self.state == SessionState::Draining {
            let has_reply = message.wants_reply();
            if has_reply {
                self.reject(queue, call, message.op, RequestError::Draining, has_reply);
            }
            return has_reply;
        }

        let text;
        let refusal = match Request::decode(&message) {
            _ if message.op != Op::HELLO => {
                ErrorAnswer::new(Code::Unauthenticated, "the first frame must be HELLO")
            }
            Ok(Request::Hello(hello)) => {
                let address = self.client.address.ip();
                let hello_result = handle_hello(&mut self.client, context, &hello);
                if hello.credential_scheme == Hello::TOKEN {
                    let token = match &hello_result {
                        Err(error) if error.message == INVALID_TOKEN => TokenValidity::Invalid,
                        _ => TokenValidity::Valid,
                    };
                    let auth_delay = context.decider.auth_delay(address, token);
                    self.auth_delay = Some(auth_delay).filter(|auth_delay| !auth_delay.is_zero());
                }

                match hello_result {
                    Ok(reply) => {
                        self.state = SessionState::Open;
                        self.retry_timeout =
                            message.flags.contains(Flags::RETRIES).then_some(DEFAULT_RETRY_TIMEOUT);
                        self.wants_subjects = message.flags.contains(Flags::SUBJECTS);
                        self.may_reorder = message.flags.contains(Flags::MAY_REORDER);
                        self.permit_waits =
                            message.flags.contains(Flags::PERMIT_WAITS).then(Box::default);
                        // The names in this reply are short, so encoding cannot fail.
                        let _ = queue.push_encoded(|out| reply.encode(Envelope::Call(call), out));
                        return true;
                    }
                    Err(error) => error,
                }
            }
            Ok(_) => ErrorAnswer::new(Code::Internal, "HELLO was decoded as another request"),
            Err(error) => {
                text = error.to_string();
                ErrorAnswer::from_decode(&error, &text)
            }
        };

        let cause = match refusal.code {
            Code::Unauthenticated if message.op == Op::HELLO => UnservedCause::NotAllowed,
            _ => UnservedCause::BadRequest,
        };
        self.client.reporter.report(cause, &refusal.message);

        self.state = SessionState::Closed;
        queue.push_encoded(|out| encode_error(&refusal.closing(), Envelope::Call(call), out));
        true
    }
}

/// Negotiates the version and authenticates the client.
fn handle_hello<'c, F>(
    client: &'c mut Client,
    context: &SessionContext<'_, F>,
    hello: &Hello<'_>,
) -> Result<HelloAnswer<'c>, ErrorAnswer<'static>> {
    if hello.version_min > VERSION_MAX || hello.version_max < VERSION_MIN {
        let detail = Detail::Versions { min: VERSION_MIN, max: VERSION_MAX };
        let message = "client and server have no protocol version in common";
        return Err(ErrorAnswer::new(Code::UnsupportedVersion, message).with_detail(detail));
    }

    let refused = |message| Err(ErrorAnswer::new(Code::Unauthenticated, message));
    match (hello.credential_scheme, hello.credential) {
        (NO_CREDENTIAL, []) => {}
        (Hello::TOKEN, token) => {
            if !client.authenticate_token(token, &context.view.loaded.principals) {
                return refused(INVALID_TOKEN);
            }
        }
        _ => return refused("`credential scheme` must be 0 (no credential) or 1 (token)"),
    }

    let access = client.access(&context.view.loaded.principals);
    if !access.is_known() {
        return refused(NEEDS_CREDENTIAL);
    }

    let service = &context.decider.service;
    Ok(HelloAnswer {
        version: hello.version_max.min(VERSION_MAX),
        capabilities: convert::capabilities(access.permissions()),
        features: HelloAnswer::LOCAL_ANSWERS,
        instance: service.id(),
        node: service.peers().node(),
        principal: &access.name,
        server: SERVER,
        maxima: Maxima::default()
            .with(CONNECTIONS_CODE, service.connections(Protocol::Binary).effective_max()),
    })
}
