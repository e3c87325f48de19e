//! One HTTP/2 connection: its handshake, its gRPC calls, keepalive pings and graceful shutdown.
//!
//! A client can cancel a call at any time. If the response carried a permit, this module releases
//! the permit, because the client never will.

use std::cell::{Cell, RefCell};
use std::collections::hash_map::RandomState;
use std::fmt::Display;
use std::future::poll_fn;
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request;
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tollkeeper_engine::time::Timestamp;
use tollkeeper_platform::tls::Stream;
use tollkeeper_policy::Permissions;
use tollkeeper_service::{SharedDecider, UnservedCause};

use crate::Client;
use crate::access::Access;
use crate::buffer_memory::BufferMemoryGuard;
use crate::client::{self, INVALID_TOKEN, bearer_token, lifetime_elapsed};
use crate::frame_scanner::FrameScanner;
use crate::listener::{AcceptedConnection, ConnectionHandler, non_migrating};
use crate::socket::Socket;
use crate::wakes::{FlagWaker, poll_when_woken};

use super::authority::AuthorityRewriter;
use super::grpc::{self, CallError, Code, PREFIX_BYTES};
use super::resets::AcquiredPermits;
use super::session::{self, CallReply};
use super::stream::{grpc_response, read_body_with_timeout, send, trailers};
use super::{
    BUFFERED_BYTES_MAX, CALLS_MAX, CLOSE_TIME_MAX, HEADER_BYTES_MAX, MESSAGE_BYTES_MAX,
    PING_INTERVAL, PING_TIME_MAX, PREFACE_TIME_MAX, STALL_TIME_MAX, STREAMS_MAX, WATCHES_MAX,
    health, tail,
};

const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Only feeds the jitter, so relaxed ordering is enough.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Returns the connection handler. A connection stays on one worker, so its future always returns
/// `None` instead of a `Migration`.
pub(super) fn serve(decider: Arc<SharedDecider>, lifetime: Duration) -> Box<dyn ConnectionHandler> {
    let hasher = RandomState::new();
    non_migrating(move |accepted| {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let lifetime = with_jitter(lifetime, hasher.hash_one(id));
        let decider = Arc::clone(&decider);
        Box::pin(async move {
            run(accepted, decider, lifetime).await;
            None
        })
    })
}

/// Varies `lifetime` by up to 10% either way, so that clients do not all reconnect at once.
fn with_jitter(lifetime: Duration, random: u64) -> Duration {
    let range = lifetime / 5;
    let part = (random >> 32) as u32;
    let nanos = (range.as_nanos() * u128::from(part)) >> 32;
    lifetime - range / 2 + Duration::from_nanos(nanos as u64)
}

/// The state that the calls of a connection share.
struct ConnectionState {
    decider: Arc<SharedDecider>,
    client: RefCell<Client>,
    permits: RefCell<AcquiredPermits>,
    /// The highest stream id seen in the input.
    last_stream: Cell<u32>,
    calls: Cell<usize>,
    watches: Cell<usize>,
    /// Ends the health watches when set.
    closing: watch::Sender<bool>,
}

impl ConnectionState {
    fn report(&self, cause: UnservedCause, detail: &dyn Display) {
        self.client.borrow().reporter.report(cause, detail);
    }

    #[cold]
    fn report_error(&self, path: &str, error: &CallError) {
        tail::record_rejection(&self.decider, self.client.borrow().address.ip(), path, error);
        let CallError { code, message, is_unknown_api, .. } = error;
        let cause = match code {
            _ if *is_unknown_api => {
                return self.client.borrow().reporter.report_unknown_name(message);
            }
            Code::Unimplemented => {
                let detail = format_args!("`{}` is not supported: {message}", grpc::excerpt(path));
                return self.report(UnservedCause::NotFound, &detail);
            }
            Code::InvalidArgument => UnservedCause::BadRequest,
            Code::DeadlineExceeded => UnservedCause::CallerGone,
            Code::PermissionDenied | Code::Unauthenticated => UnservedCause::NotAllowed,
            // The service counts undecided requests itself. The other two codes concern health
            // checks.
            Code::Unavailable | Code::NotFound | Code::ResourceExhausted => return,
        };
        self.report(cause, message);
    }

    #[cold]
    fn report_cancelled(&self, path: &str) {
        if path != health::CHECK {
            self.report(UnservedCause::CallerGone, &"a client has reset a call before its reply");
        }
    }
}

async fn run(accepted: AcceptedConnection, decider: Arc<SharedDecider>, lifetime: Duration) {
    let AcceptedConnection { stream, client, mut stopped, .. } = accepted;
    let state = Rc::new(ConnectionState {
        decider,
        client: RefCell::new(client),
        permits: RefCell::default(),
        last_stream: Cell::new(0),
        calls: Cell::new(0),
        watches: Cell::new(0),
        closing: watch::Sender::new(false),
    });

    let io = AuthorityRewriter::new(watch_resets(stream, &state));
    let Ok(Ok(mut connection)) = timeout(PREFACE_TIME_MAX, http2_settings().handshake(io)).await
    else {
        return state.decider.count_dropped();
    };

    let stopped = async { drop(stopped.wait_for(|stopped| *stopped).await) };
    if accept_calls(&state, &mut connection, lifetime, stopped).await {
        connection.graceful_shutdown();
        state.closing.send_replace(true);
        let _ = timeout(CLOSE_TIME_MAX, start_calls(&state, &mut connection)).await;
    }
    state.closing.send_replace(true);
}

fn http2_settings() -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        // One extra byte lets an oversized message be detected instead of stalling.
        .initial_window_size((MESSAGE_BYTES_MAX + PREFIX_BYTES + 1) as u32)
        .initial_connection_window_size(BUFFERED_BYTES_MAX)
        .max_concurrent_reset_streams(STREAMS_MAX as usize)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize);
    builder
}

/// Serves calls. Returns true if a graceful shutdown should follow, and false if the connection has
/// ended.
async fn accept_calls<S>(
    state: &Rc<ConnectionState>,
    connection: &mut Connection<AuthorityRewriter<Socket<S>>, Bytes>,
    lifetime: Duration,
    stopped: impl Future<Output = ()>,
) -> bool
where
    S: FnMut(&[u8]) + Unpin,
{
    let pings = connection.ping_pong();
    let is_alive = poll_when_woken(async {
        tokio::select! {
            () = ping_timeout(pings) => false,
            () = lifetime_elapsed(&state.client, lifetime) => true,
            () = stopped => true,
        }
    });

    tokio::select! {
        ended = start_calls(state, connection) => match ended {
            Ok(()) => return false,
            Err(error) if error.is_library() => {
                let detail = format_args!("a client violated the HTTP/2 protocol: {error}");
                state.report(UnservedCause::BadRequest, &detail);
            }
            Err(_) => {}
        },
        is_alive = is_alive => if is_alive {
            return true;
        },
    }

    state.decider.count_dropped();
    false
}

/// Drives the connection and starts its calls until it ends.
///
/// Each poll of the connection writes the responses that are ready. Calls that arrive together are
/// therefore started together, so that their responses share one write.
async fn start_calls<S>(
    state: &Rc<ConnectionState>,
    connection: &mut Connection<AuthorityRewriter<Socket<S>>, Bytes>,
) -> Result<(), h2::Error>
where
    S: FnMut(&[u8]) + Unpin,
{
    let waker = FlagWaker::new().await;
    let mut arrived = Vec::new();
    poll_fn(|_| {
        while let Some(mut context) = waker.take_woken() {
            let end = match connection.poll_accept(&mut context) {
                Poll::Ready(Some(Ok((request, responder)))) => {
                    let is_last = responder.stream_id().as_u32() >= state.last_stream.get();
                    arrived.push((request, responder));
                    if !is_last && arrived.len() < STREAMS_MAX as usize {
                        waker.mark_woken();
                        continue;
                    }
                    None
                }
                Poll::Ready(Some(Err(error))) => Some(Err(error)),
                Poll::Ready(None) => Some(Ok(())),
                Poll::Pending if arrived.is_empty() => break,
                Poll::Pending => None,
            };

            waker.mark_woken();
            let arrived_at = state.decider.arrival_time();
            for (request, responder) in arrived.drain(..) {
                start_call(state, request, arrived_at, responder);
            }
            if let Some(end) = end {
                return Poll::Ready(end);
            }
        }
        Poll::Pending
    })
    .await
}

/// Completes when the client fails to acknowledge a ping.
async fn ping_timeout(pings: Option<PingPong>) {
    let Some(mut pings) = pings else { return std::future::pending().await };
    loop {
        sleep(PING_INTERVAL).await;
        if !matches!(timeout(PING_TIME_MAX, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
            return;
        }
    }
}

/// Starts `run_call` for one stream, or refuses the stream if `CALLS_MAX` calls are running.
fn start_call(
    state: &Rc<ConnectionState>,
    request: Request<RecvStream>,
    arrived_at: Timestamp,
    mut responder: SendResponse<Bytes>,
) {
    let calls = state.calls.get();
    if calls >= CALLS_MAX {
        responder.send_reset(Reason::REFUSED_STREAM);
        return;
    }

    state.calls.set(calls + 1);
    let state = Rc::clone(state);
    let mut call = Box::pin(async move {
        run_call(&state, request, arrived_at, responder).await;
        state.calls.set(state.calls.get() - 1);
    });
    // A call that completes at once needs no task. Otherwise the task polls it again, with a real
    // waker.
    if call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        tokio::task::spawn_local(call);
    }
}

/// Responds to a call. Runs to completion even if the client cancels, because an acquired permit
/// must be released.
async fn run_call(
    state: &Rc<ConnectionState>,
    request: Request<RecvStream>,
    arrived_at: Timestamp,
    mut responder: SendResponse<Bytes>,
) {
    let stream = responder.stream_id().as_u32();
    let (head, body) = request.into_parts();
    let content_type = head.headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    let is_grpc = content_type.starts_with(b"application/grpc");
    if head.method != Method::POST || !is_grpc {
        let status = match is_grpc {
            true => StatusCode::METHOD_NOT_ALLOWED,
            false => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        };
        let mut response = Response::new(());
        *response.status_mut() = status;
        // One request, which got an error.
        state.decider.count_requests(1, 1);
        state.report(UnservedCause::WrongProtocol, &"a client speaks HTTP/2 without gRPC");
        let _ = responder.send_response(response, true);
        return;
    }

    if head.uri.path() == health::WATCH {
        // Boxing keeps the future of an ordinary call small.
        return Box::pin(watch_health(state, body, responder)).await;
    }

    let cancelled = poll_fn(|context| responder.poll_reset(context).map(drop));
    let Some(answer) = handle_call(state, &head, arrived_at, body, cancelled).await else {
        return state.report_cancelled(head.uri.path());
    };
    state.decider.count_requests(1, answer.is_err().into());
    if let Err(error) = &answer {
        state.report_error(head.uri.path(), error);
    }

    let is_decided_without_delay = answer.as_ref().is_ok_and(|reply| !reply.was_parked);
    let permit = answer.as_ref().ok().and_then(|reply| reply.permit);
    let is_client_waiting = match permit {
        Some(permit) => state.permits.borrow_mut().record_reply(stream, permit),
        None => true,
    };
    if is_client_waiting && send(&mut responder, head.headers, answer).is_ok() {
        return;
    }

    // A client that cancels during a limit's delay has not missed a decision, and an error was
    // already handled above.
    if is_decided_without_delay {
        state.report_cancelled(head.uri.path());
    }
    if let Some(permit) = permit {
        let _ = state.permits.borrow_mut().record_reset(stream);
        session::release(&state.decider, permit).await;
    }
}

/// Authenticates, reads and decides a unary call. Returns `None` if the client cancelled it.
///
/// The body is read even after the call's deadline, because it may release a permit.
async fn handle_call(
    state: &Rc<ConnectionState>,
    head: &request::Parts,
    arrived_at: Timestamp,
    body: RecvStream,
    cancelled: impl Future<Output = ()>,
) -> Option<Result<CallReply, CallError>> {
    let path = head.uri.path();
    let access = match path {
        // Health checks need no credentials.
        health::CHECK => Arc::default(),
        _ => match authenticate(state, &head.headers).await {
            Ok(access) => access,
            Err(error) => return Some(Err(error)),
        },
    };

    let header = head.headers.get(GRPC_TIMEOUT);
    let timeout = match header.map(|value| grpc::parse_timeout(value.as_bytes())).transpose() {
        Ok(timeout) => timeout,
        Err(error) => return Some(Err(error)),
    };
    let deadline = timeout.map(|timeout| arrived_at.after(timeout));

    let mut memory = BufferMemoryGuard::new(&state.client.borrow().reporter);
    match read_body_with_timeout(body, &mut memory).await {
        Ok(body) => {
            let from = state.client.borrow().address.ip();
            let decider = &state.decider;
            Some(session::dispatch(decider, &access, from, path, &body, deadline, cancelled).await)
        }
        // Deny instead of failing. A proxy fails open, so its clients could otherwise bypass the
        // limit by sending an oversized descriptor value.
        Err(Some(error)) if grpc::is_too_long(&error) => {
            let Some(body) = session::deny_too_long(path, &error) else { return Some(Err(error)) };
            state.report_error(path, &error);
            Some(Ok(body.into()))
        }
        Err(error) => error.map(Err),
    }
}

async fn authenticate(
    state: &Rc<ConnectionState>,
    headers: &HeaderMap,
) -> Result<Arc<Access>, CallError> {
    let token = headers.get(AUTHORIZATION).and_then(|value| bearer_token(value.as_bytes()));
    let principals = state.decider.principals();
    let pause = |client, token| state.decider.auth_delay(client, token);
    let access = client::authenticate(&state.client, token, &principals, pause).await;
    let access = access.ok_or_else(|| CallError::new(Code::Unauthenticated, INVALID_TOKEN))?;
    // For an unknown client, `permission_error` returns `UnknownClient` and ignores its argument.
    if !access.is_known() {
        return Err(CallError::new(
            Code::Unauthenticated,
            access.permission_error(Permissions::NONE).to_string(),
        ));
    }
    Ok(access)
}

async fn watch_health(
    state: &Rc<ConnectionState>,
    body: RecvStream,
    mut responder: SendResponse<Bytes>,
) {
    let mut memory = BufferMemoryGuard::new(&state.client.borrow().reporter);
    let service = match read_body_with_timeout(body, &mut memory).await {
        Ok(body) => health::parse(&body),
        Err(Some(error)) => Err(error),
        Err(None) => return,
    };

    let watches = state.watches.get();
    let service = match service {
        Ok(_) if watches >= WATCHES_MAX => {
            let message = format!("the connection already has {watches} watches, the maximum");
            Err(CallError::new(Code::ResourceExhausted, message))
        }
        parsed => parsed,
    };
    state.decider.count_requests(1, service.is_err().into());
    let service = match service {
        Ok(service) => service,
        Err(error) => return drop(send(&mut responder, HeaderMap::new(), Err(error))),
    };

    state.watches.set(watches + 1);
    if let Ok(mut stream) = responder.send_response(grpc_response(HeaderMap::new()), false)
        && health::watch(&state.decider, &service, &mut stream, state.closing.subscribe())
            .await
            .is_ok()
    {
        let _ = stream.send_trailers(trailers(HeaderValue::from(Code::Unavailable as u16)));
    }
    state.watches.set(state.watches.get() - 1);
}

/// Wraps `stream` so that resetting a call releases the permit that the call acquired.
fn watch_resets(
    stream: Stream,
    state: &Rc<ConnectionState>,
) -> Socket<impl FnMut(&[u8]) + Unpin + use<>> {
    let mut scanner = FrameScanner::for_client();
    let state = Rc::clone(state);
    let reporter = state.client.borrow().reporter.clone();
    Socket::new(stream, reporter, STALL_TIME_MAX, move |bytes| {
        scanner.scan(bytes, |stream, _| {
            let Some(permit) = state.permits.borrow_mut().record_reset(stream) else { return };
            let state = Rc::clone(&state);
            tokio::task::spawn_local(async move {
                session::release(&state.decider, permit).await;
            });
        });
        state.last_stream.set(scanner.last_stream);
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn lifetimes_differ_by_a_tenth_at_most(millis in 1_u64..10_000_000, random: u64) {
            let lifetime = Duration::from_millis(millis);
            let found = with_jitter(lifetime, random);
            prop_assert!(lifetime * 9 / 10 <= found && found <= lifetime * 11 / 10, "{found:?}");
        }
    }

    #[test]
    fn lifetimes_use_the_whole_range() {
        let lifetime = Duration::from_secs(1800);
        assert_eq!(with_jitter(lifetime, 0), lifetime * 9 / 10);
        assert!(with_jitter(lifetime, u64::MAX) > lifetime * 109 / 100);
    }
}
