//! Serves a connection with hyper, which implements all of HTTP/1 and HTTP/2.
//!
//! A connection either starts here, or moves here when the [fast path](super::fast_path) meets an
//! unsupported request, such as one with a chunked body.

use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use http_body_util::{Either, Full};
use hyper::body::{Body, Bytes, Frame, Incoming};
use hyper::rt::Executor;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::sync::mpsc;

use crate::socket::Socket;

use super::context::{ConnectionContext, ConnectionError};
use super::port_limits::PortLimits;
use super::request::RequestBody;

// The interval and timeout of keep-alive pings to an idle HTTP/2 client.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIME_MAX: Duration = Duration::from_secs(10);

/// The maximum number of concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 128;

/// The maximum header list size for HTTP/2.
///
/// Beyond this size, a client either does not send its request or loses its connection. The value
/// therefore exceeds the 1 MiB that Go proxies accept, and the router responds with 431 to any head
/// above [`PortLimits::head_bytes`].
const HTTP2_HEAD_BYTES_MAX: u32 = 2 << 20;

pub(super) async fn serve<S: FnMut(&[u8]) + Unpin + 'static>(
    socket: Socket<S>,
    connection: &Rc<ConnectionContext>,
    limits: &'static PortLimits,
) -> Result<(), ConnectionError> {
    let mut builder = builder_for(limits);
    if !limits.http2 || connection.requests.get() > 0 {
        builder = builder.http1_only();
    }
    let service = service_fn(|request| handle_request(Rc::clone(connection), limits, request));
    let mut served = pin!(builder.serve_connection(TokioIo::new(socket), service));

    let mut is_shutting_down = false;
    let ended = poll_fn(|context| {
        // Poll before shutting down, so that hyper starts the request that it was handed.
        let polled = served.as_mut().poll(context);
        if polled.is_ready() || is_shutting_down || !connection.is_closing.get() {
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
) -> Result<Response<Either<Full<Bytes>, StreamBody>>, Infallible> {
    // Otherwise hyper would serve hundreds of pipelined requests before the runtime polls for I/O.
    if context.begin_request().is_multiple_of(limits.requests_per_yield) {
        tokio::task::yield_now().await;
    }
    let (head, body) = request.into_parts();
    let port_response =
        context.port.handle_request(&context, head.into(), RequestBody::Streaming(body)).await;

    let mut response = Response::new(match port_response.stream {
        None => Either::Left(Full::new(port_response.body)),
        Some(chunks) => Either::Right(StreamBody(chunks)),
    });
    *response.status_mut() = port_response.status;
    port_response.headers.append_to(response.headers_mut());
    Ok(response)
}

struct StreamBody(mpsc::Receiver<Bytes>);

impl Body for StreamBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

fn classify_error(error: &(dyn Error + 'static)) -> ConnectionError {
    match error.downcast_ref::<hyper::Error>() {
        Some(error) if error.is_parse() => ConnectionError::Malformed(error.to_string()),
        Some(error) if error.is_incomplete_message() => ConnectionError::Disconnected,
        _ => ConnectionError::Other,
    }
}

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

/// An executor that runs the requests of an HTTP/2 connection concurrently, on the connection's
/// thread.
#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F: Future<Output = ()> + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}
