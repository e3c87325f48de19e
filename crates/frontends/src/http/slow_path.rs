//! Serves a connection with hyper, which knows all of HTTP/1 and HTTP/2.
//!
//! A connection comes here at once, or when the [short way](super::fast_path) meets a request that
//! it does not read, such as one with a chunked body.

use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::rt::Executor;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;

use crate::socket::Socket;

use super::context::{ConnectionContext, ConnectionError};
use super::port_limits::PortLimits;
use super::request::RequestBody;

/// How often the server pings a quiet client of HTTP/2, and how long the client has to answer.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIME_MAX: Duration = Duration::from_secs(10);

/// The most requests at one time on one connection of HTTP/2.
const STREAMS_MAX: u32 = 128;

/// The most bytes of a head that are read over HTTP/2. Beyond it a client does not send its
/// request, or loses its connection. So it is above the 1 MiB that proxies in Go take, and the
/// router answers 431 to what exceeds [`PortLimits::head_bytes`].
const HTTP2_HEAD_BYTES_MAX: u32 = 2 << 20;

pub(super) async fn serve<S: FnMut(&[u8]) + Unpin + 'static>(
    socket: Socket<S>,
    exchange: &Rc<ConnectionContext>,
    limits: &'static PortLimits,
) -> Result<(), ConnectionError> {
    let mut builder = builder_for(limits);
    if !limits.http2 || exchange.requests.get() > 0 {
        builder = builder.http1_only();
    }
    let service = service_fn(|request| handle_request(Rc::clone(exchange), limits, request));
    let mut served = pin!(builder.serve_connection(TokioIo::new(socket), service));

    let mut is_shutting_down = false;
    let ended = poll_fn(|context| {
        // Poll before any shutdown, so that hyper begins the request that it was given.
        let polled = served.as_mut().poll(context);
        if polled.is_ready() || is_shutting_down || !exchange.is_closing.get() {
            return polled;
        }
        is_shutting_down = true;
        served.as_mut().graceful_shutdown();
        served.as_mut().poll(context)
    });
    ended.await.map_err(|error| classify_error(&*error))
}

async fn handle_request(
    context: Rc<ConnectionContext>,
    limits: &PortLimits,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    // hyper would answer hundreds of pipelined requests before the runtime looks for input.
    if context.begin_request().is_multiple_of(limits.requests_per_yield) {
        tokio::task::yield_now().await;
    }
    let (head, body) = request.into_parts();
    let answer =
        context.port.handle_request(&context, head.into(), RequestBody::Streaming(body)).await;

    let mut response = Response::new(Full::new(answer.body));
    *response.status_mut() = answer.status;
    answer.headers.append_to(response.headers_mut());
    Ok(response)
}

fn classify_error(error: &(dyn Error + 'static)) -> ConnectionError {
    match error.downcast_ref::<hyper::Error>() {
        Some(error) if error.is_parse() => ConnectionError::Malformed(error.to_string()),
        Some(error) if error.is_incomplete_message() => ConnectionError::Disconnected,
        _ => ConnectionError::Other,
    }
}

/// Configures hyper with the maxima of a port.
fn builder_for(limits: &PortLimits) -> auto::Builder<LocalExecutor> {
    let mut builder = auto::Builder::new(LocalExecutor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head_timeout)
        .max_buf_size(limits.head_bytes)
        .max_headers(limits.headers);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HTTP2_HEAD_BYTES_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIME_MAX);
    builder
}

/// Runs the requests of an HTTP/2 connection beside each other, on the connection's thread.
#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F: Future<Output = ()> + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}
