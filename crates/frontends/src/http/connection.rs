//! The lifecycle of an HTTP connection: timeouts, eviction and graceful shutdown.
//!
//! A connection is closed if its client sends nothing, stops reading, or exceeds the maximum
//! lifetime.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;
use tollkeeper_service::{DISCONNECTED_EARLY, UnservedCause};

use crate::client::lifetime_elapsed;
use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::listener::{AcceptedConnection, ConnectionHandler, ConnectionRefusal, non_migrating};
use crate::socket::Socket;
use crate::wakes::poll_when_woken;

use super::context::{ConnectionContext, ConnectionError, DynPort};
use super::fast_path::{FastPath, FastPathExit};
use super::router::Port;
use super::slow_path;

pub use super::port_limits::PortLimits;

/// How long a new connection has to send its first [`PREFACE_BYTES`].
const PREFACE_TIME_MAX: Duration = Duration::from_secs(10);

/// The length of the HTTP/2 preface, which is enough to determine the HTTP version.
const PREFACE_BYTES: usize = 24;

/// How many times per [`PortLimits::head_timeout`] a connection is checked for idleness.
const IDLE_CHECKS: u32 = 12;

/// How long a write may stay blocked because the client is not reading.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Encodes the response to a connection that is rejected before its first request is read. Returns
/// `None` if HTTP does not reject connections for this reason.
pub fn encode_refusal(reason: ConnectionRefusal) -> Option<Vec<u8>> {
    let status = match reason {
        ConnectionRefusal::Full => "503 Service Unavailable",
        ConnectionRefusal::NeedsTls => "400 Bad Request",
        // Health probes need no credentials. The router rejects all other requests.
        ConnectionRefusal::NeedsCertificate => return None,
    };

    let error = json!({ "error": { "code": "REFUSED", "message": reason.message() } }).to_string();
    let length = error.len();
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\
         connection: close\r\n\r\n{error}"
    );
    Some(response.into_bytes())
}

/// Returns the connection handler for one thread.
pub fn serve<P: Port>(port: Arc<P>) -> Box<dyn ConnectionHandler> {
    serve_dyn(port, &P::LIMITS)
}

/// The non-generic part of [`serve`]. A future is compiled in every crate that polls it, so this
/// function boxes the future to have it compiled only once.
pub(super) fn serve_dyn(
    port: Arc<dyn DynPort>,
    limits: &'static PortLimits,
) -> Box<dyn ConnectionHandler> {
    let slots = Rc::new(ConnectionSlots::default());
    non_migrating(move |accepted| {
        let port = Arc::clone(&port);
        let slots = Rc::clone(&slots);
        Box::pin(async move {
            let client = accepted.client.address.ip();
            // Eviction must start before the port runs out of file descriptors.
            let headroom = accepted.client.file_descriptors_max().saturating_sub(1) as usize;
            let acquire = |max: usize| slots.acquire(max.min(headroom), client);
            let slot = limits.slots.map_or_else(Rc::default, acquire);
            serve_connection(accepted, limits, port, slot).await;
            None
        })
    })
}

async fn serve_connection(
    accepted: AcceptedConnection,
    limits: &'static PortLimits,
    port: Arc<dyn DynPort>,
    slot: Rc<ConnectionSlot>,
) {
    let AcceptedConnection { stream, client, mut stopped, .. } = accepted;
    let reporter = client.reporter.clone();
    let context = Rc::new(ConnectionContext::new(port, client, slot));
    let ConnectionContext { port, client, slot, .. } = &*context;

    let socket = Socket::new(stream, reporter, STALL_TIME_MAX, {
        let context = Rc::clone(&context);
        move |bytes: &[u8]| context.received_bytes.update(|count| count.saturating_add(bytes.len()))
    });
    // Drain unread input before closing, so that the client gets its 431 or 413 instead of a TCP
    // reset. A proxy treats a reset as a dead node, and fails open.
    let should_linger = Arc::new(AtomicBool::new(true));
    let socket = socket.with_linger(limits.close_timeout, Arc::clone(&should_linger));
    let mut served = pin!(serve_requests(socket, &context, limits));

    let lifetime_expired = async {
        lifetime_elapsed(client, limits.connection_lifetime).await;
        slot.wait_until_closable(limits.connection_lifetime).await;
    };
    let is_dropped = poll_when_woken(async {
        tokio::select! {
            () = idle_timeout(&context, limits.head_timeout) => true,
            () = slot.evicted() => true,
            () = lifetime_expired => false,
            _ = stopped.wait_for(|stopped| *stopped) => false,
        }
    });
    tokio::select! {
        biased;
        is_dropped = is_dropped => if is_dropped {
            return port.record_dropped();
        },
        served = served.as_mut() => {
            if let Err(error) = served {
                report_failure(error, &context);
                port.record_dropped();
            }
            return;
        }
    }

    // Do not linger on a graceful close, because an idle client may take a long time to notice it.
    should_linger.store(false, Ordering::Relaxed);
    context.is_closing.set(true);
    tokio::select! {
        _ = served => {}
        () = slot.evicted() => port.record_dropped(),
        () = close_timeout(slot, limits, &mut stopped) => {}
    }
}

async fn serve_requests<S: FnMut(&[u8]) + Unpin + 'static>(
    mut socket: Socket<S>,
    context: &Rc<ConnectionContext>,
    limits: &'static PortLimits,
) -> Result<(), ConnectionError> {
    if limits.fast_path
        && let FastPathExit::Closed =
            FastPath::new(&mut socket, context).serve(limits.requests_per_yield).await?
    {
        return Ok(());
    }
    // Boxed to keep the future small for connections that stay on the fast path.
    Box::pin(slow_path::serve(socket, context, limits)).await
}

/// Reports a connection failure to the operator, if the client caused it.
fn report_failure(error: ConnectionError, context: &ConnectionContext) {
    let reporter = &context.client.borrow().reporter;
    match error {
        ConnectionError::Malformed(reason) => {
            let detail = format_args!("a request cannot be read as HTTP: {reason}");
            reporter.report(UnservedCause::BadRequest, &detail);
        }
        // If a handler has started, its batch counts the request, because only the batch knows
        // whether the request was decided.
        ConnectionError::Disconnected if !context.slot.is_busy.get() => {
            reporter.report_request(UnservedCause::CallerGone, &DISCONNECTED_EARLY);
        }
        ConnectionError::Disconnected | ConnectionError::Other => {}
    }
}

/// Completes if the client does not send [`PREFACE_BYTES`] in time, or leaves the fast path idle
/// for `idle_time`. On the slow path, hyper has its own idle timer.
async fn idle_timeout(context: &ConnectionContext, idle_time: Duration) {
    sleep(PREFACE_TIME_MAX).await;
    if context.received_bytes.get() < PREFACE_BYTES {
        return;
    }

    let mut idle_checks = 0;
    while idle_checks < IDLE_CHECKS {
        let was_idle = context.is_idle.get();
        let received_bytes = context.received_bytes.get();
        sleep(idle_time / IDLE_CHECKS).await;
        let has_stayed_idle = was_idle && context.received_bytes.get() == received_bytes;
        idle_checks = if has_stayed_idle { idle_checks + 1 } else { 0 };
    }
}

/// Completes when a closing connection has used up its time for the last request and response.
async fn close_timeout(
    slot: &ConnectionSlot,
    limits: &PortLimits,
    stopped: &mut watch::Receiver<bool>,
) {
    tokio::select! {
        () = wait_until_idle(slot, limits.close_timeout) => {}
        _ = stopped.wait_for(|stopped| *stopped) => {}
    }
    sleep(limits.close_timeout).await;
}

/// Completes once no request is being handled, checking every `interval`.
async fn wait_until_idle(slot: &ConnectionSlot, interval: Duration) {
    while slot.is_busy.get() {
        sleep(interval).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::atomic::AtomicUsize;

    use hyper::{Method, StatusCode};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::watch;
    use tollkeeper_policy::Principals;
    use tollkeeper_service::TokenValidity;

    use super::*;
    use crate::http::hosts::AllowedHosts;
    use crate::http::request::HttpRequest;
    use crate::http::response::{HttpResult, respond};
    use crate::http::route::HttpRoute;

    #[derive(Default)]
    struct TestPort {
        hosts: AllowedHosts,
        answered: AtomicUsize,
    }

    impl Port for TestPort {
        const ROUTES: &'static [HttpRoute<Self>] = &[HttpRoute::get("/", &wait)];

        const LIMITS: PortLimits = PortLimits {
            head_bytes: 16 * 1024,
            headers: 100,
            head_timeout: Duration::from_secs(5),
            connection_lifetime: Duration::from_secs(20),
            close_timeout: Duration::from_secs(1),
            requests_per_yield: 3,
            http2: false,
            fast_path: true,
            slots: None,
        };

        fn principals(&self) -> Arc<Principals> {
            Arc::default()
        }

        fn auth_delay(&self, _: IpAddr, _: TokenValidity) -> Duration {
            Duration::ZERO
        }

        fn hosts(&self) -> &AllowedHosts {
            &self.hosts
        }

        fn record_request(&self, _: &Method, _: bool, _: bool) {
            self.answered.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn wait(_: &TestPort, request: HttpRequest) -> HttpResult {
        if request.parameter("long").is_some() {
            sleep(Duration::from_secs(600)).await;
        }
        Ok(respond(StatusCode::OK, "text/plain", "done"))
    }

    /// Serves a connection until it ends. Returns how many requests were answered on it.
    async fn answers(port: &Arc<TestPort>, requests: &str) -> usize {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = listener.accept().await.unwrap().0;
        client.write_all(requests.as_bytes()).await.unwrap();
        stream.readable().await.unwrap();
        tokio::time::pause();
        let (_stop, stopped) = watch::channel(false);
        serve(Arc::clone(port)).serve(AcceptedConnection::trusted(stream, stopped)).await;
        let mut answers = String::new();
        client.read_to_string(&mut answers).await.unwrap();
        answers.matches("done").count()
    }

    /// A snapshot that took more than 20 s was written, but its connection had been closed.
    #[tokio::test]
    async fn a_connection_outlives_its_time_while_the_server_works() {
        assert_eq!(answers(&Arc::default(), "GET /?long HTTP/1.1\r\nhost: x\r\n\r\n").await, 1);
    }

    /// One client that pipelined `/metrics` held `/livez` up for seconds.
    #[tokio::test]
    async fn a_pipeline_lets_the_runtime_poll_for_other_input_regularly() {
        let port = Arc::<TestPort>::default();
        let watch = async {
            let (mut seen, mut max_per_poll) = (0, 0);
            while seen < 100 {
                // This returns only after the runtime has looked for input.
                tokio::task::yield_now().await;
                let answered = port.answered.load(Ordering::Relaxed);
                (seen, max_per_poll) = (answered, max_per_poll.max(answered - seen));
            }
            max_per_poll
        };
        let requests = "GET / HTTP/1.1\r\nhost: x\r\n\r\n".repeat(100);
        let (answered, max_per_poll) = tokio::join!(answers(&port, &requests), watch);
        assert_eq!(answered, 100);
        assert!(max_per_poll <= 2 * TestPort::LIMITS.requests_per_yield, "{max_per_poll}");
    }
}
