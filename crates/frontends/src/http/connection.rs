//! One connection of a client that speaks HTTP, from its first byte to its last. A client that
//! sends nothing, reads nothing or stays too long loses its connection.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;
use tollkeeper_service::{LEFT_EARLY, UnservedCause};

use crate::client::lifetime_over;
use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::listener::{AcceptedConnection, ConnectionHandler, ConnectionRefusal, staying};
use crate::socket::Socket;
use crate::wakes::when_woken;

use super::exchange::{AnyPort, Exchange, Failure};
use super::general_way;
use super::router::Port;
use super::short_way::{End, ShortWay};

pub use super::maxima::Maxima;

/// How long a new connection has to send its first [`GREETING_BYTES`].
const GREETING_TIME_MAX: Duration = Duration::from_secs(10);

/// Length of what HTTP/2 begins with. A client that has sent as much has shown its version.
const GREETING_BYTES: usize = 24;

/// How often in [`Maxima::head_time`] a connection looks whether it is idle.
const IDLE_LOOKS: u32 = 12;

/// How long a client may go without reading what it is sent.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// The answer to a client that is turned away before its first request is read.
pub fn refuse(why: ConnectionRefusal) -> Option<Vec<u8>> {
    let status = match why {
        ConnectionRefusal::Full => "503 Service Unavailable",
        ConnectionRefusal::NeedsTls => "400 Bad Request",
        // Anybody may ask for this node's health. The router refuses the rest.
        ConnectionRefusal::NeedsCertificate => return None,
    };

    let error = json!({ "error": { "code": "REFUSED", "message": why.message() } }).to_string();
    let length = error.len();
    let answer = format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\
         connection: close\r\n\r\n{error}"
    );
    Some(answer.into_bytes())
}

/// Returns what serves the connections of one thread.
pub fn serve<P: Port>(port: Arc<P>) -> Box<dyn ConnectionHandler> {
    serve_any(port, &P::MAXIMA)
}

/// A future is compiled in each crate that polls it. So this function is not generic, and boxes it.
pub(super) fn serve_any(
    port: Arc<dyn AnyPort>,
    maxima: &'static Maxima,
) -> Box<dyn ConnectionHandler> {
    let slots = Rc::new(ConnectionSlots::default());
    staying(move |accepted| {
        let port = Arc::clone(&port);
        let slots = Rc::clone(&slots);
        Box::pin(async move {
            let client = accepted.client.address.ip();
            // A slot must be taken before the port runs out of file descriptors.
            let headroom = accepted.client.file_descriptors_max().saturating_sub(1) as usize;
            let take = |max: usize| slots.take(max.min(headroom), client);
            let slot = maxima.slots.map_or_else(Rc::default, take);
            connection(accepted, maxima, port, slot).await;
            None
        })
    })
}

async fn connection(
    accepted: AcceptedConnection,
    maxima: &'static Maxima,
    port: Arc<dyn AnyPort>,
    slot: Rc<ConnectionSlot>,
) {
    let AcceptedConnection { stream, client, mut stopped, .. } = accepted;
    let reporter = client.reporter.clone();
    let exchange = Rc::new(Exchange::new(port, client, slot));
    let Exchange { port, client, slot, .. } = &*exchange;

    let socket = Socket::new(stream, reporter, STALL_TIME_MAX, {
        let exchange = Rc::clone(&exchange);
        move |bytes: &[u8]| exchange.received.update(|count| count.saturating_add(bytes.len()))
    });
    // A proxy takes a reset for a dead node, and lets its request pass. It must get the 431 or 413.
    let lingers = Arc::new(AtomicBool::new(true));
    let socket = socket.lingering(maxima.close_time, Arc::clone(&lingers));
    let mut served = pin!(serve_requests(socket, &exchange, maxima));

    let lived = async {
        lifetime_over(client, maxima.connection_time).await;
        slot.may_end(maxima.connection_time).await;
    };
    let is_dropped = when_woken(async {
        tokio::select! {
            () = silence(&exchange, maxima.head_time) => true,
            () = slot.taken() => true,
            () = lived => false,
            _ = stopped.wait_for(|stopped| *stopped) => false,
        }
    });
    tokio::select! {
        biased;
        is_dropped = is_dropped => if is_dropped {
            return port.note_dropped();
        },
        served = served.as_mut() => {
            if let Err(failure) = served {
                report_failure(failure, &exchange);
                port.note_dropped();
            }
            return;
        }
    }

    // An idle client may not notice for long that the connection ends.
    lingers.store(false, Ordering::Relaxed);
    exchange.is_closing.set(true);
    tokio::select! {
        _ = served => {}
        () = slot.taken() => port.note_dropped(),
        () = close_time_over(slot, maxima, &mut stopped) => {}
    }
}

async fn serve_requests<S: FnMut(&[u8]) + Unpin + 'static>(
    mut socket: Socket<S>,
    exchange: &Rc<Exchange>,
    maxima: &'static Maxima,
) -> Result<(), Failure> {
    if maxima.short_way
        && let End::Closed =
            ShortWay::new(&mut socket, exchange).serve(maxima.requests_per_turn).await?
    {
        return Ok(());
    }
    // Boxed, so that other connections do not need this memory.
    Box::pin(general_way::serve(socket, exchange, maxima)).await
}

/// Tells the operator why a connection failed, if its client is the cause.
fn report_failure(failure: Failure, exchange: &Exchange) {
    let reporter = &exchange.client.borrow().reporter;
    match failure {
        Failure::Unreadable(why) => {
            let detail = format_args!("a request cannot be read as HTTP: {why}");
            reporter.report(UnservedCause::BadRequest, &detail);
        }
        // A request that has begun is counted by its batch, which knows if it is decided.
        Failure::Left if !exchange.slot.is_working.get() => {
            reporter.report_request(UnservedCause::GivenUp, &LEFT_EARLY);
        }
        Failure::Left | Failure::Other => {}
    }
}

/// Completes if the client does not send its greeting in time, or leaves the short way idle for
/// `idle_time`. hyper has its own timer for that.
async fn silence(exchange: &Exchange, idle_time: Duration) {
    sleep(GREETING_TIME_MAX).await;
    if exchange.received.get() < GREETING_BYTES {
        return;
    }

    let mut idle_looks = 0;
    while idle_looks < IDLE_LOOKS {
        let was_idle = exchange.is_idle.get();
        let received = exchange.received.get();
        sleep(idle_time / IDLE_LOOKS).await;
        let has_stayed_idle = was_idle && exchange.received.get() == received;
        idle_looks = if has_stayed_idle { idle_looks + 1 } else { 0 };
    }
}

/// Completes when a closing connection has had its time for the last request and its answer.
async fn close_time_over(
    slot: &ConnectionSlot,
    maxima: &Maxima,
    stopped: &mut watch::Receiver<bool>,
) {
    tokio::select! {
        () = work_done(slot, maxima.close_time) => {}
        _ = stopped.wait_for(|stopped| *stopped) => {}
    }
    sleep(maxima.close_time).await;
}

/// Completes once the server does not work on a request. Checks it every `interval`.
async fn work_done(slot: &ConnectionSlot, interval: Duration) {
    while slot.is_working.get() {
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
    use tollkeeper_service::ShownToken;

    use super::*;
    use crate::http::hosts::Hosts;
    use crate::http::request::HttpRequest;
    use crate::http::response::{HttpResult, respond};
    use crate::http::route::HttpRoute;

    #[derive(Default)]
    struct TestPort {
        hosts: Hosts,
        answered: AtomicUsize,
    }

    impl Port for TestPort {
        const ROUTES: &'static [HttpRoute<Self>] = &[HttpRoute::get("/", &wait)];

        const MAXIMA: Maxima = Maxima {
            head_bytes: 16 * 1024,
            headers: 100,
            head_time: Duration::from_secs(5),
            connection_time: Duration::from_secs(20),
            close_time: Duration::from_secs(1),
            requests_per_turn: 3,
            http2: false,
            short_way: true,
            slots: None,
        };

        fn principals(&self) -> Arc<Principals> {
            Arc::default()
        }

        fn token_pause(&self, _: IpAddr, _: ShownToken) -> Duration {
            Duration::ZERO
        }

        fn hosts(&self) -> &Hosts {
            &self.hosts
        }

        fn count_request(&self, _: &Method, _: bool, _: bool) {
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
    async fn a_pipeline_lets_the_runtime_look_for_other_input_after_each_turn() {
        let port = Arc::<TestPort>::default();
        let watch = async {
            let (mut seen, mut most) = (0, 0);
            while seen < 100 {
                // This returns only after the runtime has looked for input.
                tokio::task::yield_now().await;
                let answered = port.answered.load(Ordering::Relaxed);
                (seen, most) = (answered, most.max(answered - seen));
            }
            most
        };
        let requests = "GET / HTTP/1.1\r\nhost: x\r\n\r\n".repeat(100);
        let (answered, most) = tokio::join!(answers(&port, &requests), watch);
        assert_eq!(answered, 100);
        assert!(most <= 2 * TestPort::MAXIMA.requests_per_turn, "{most}");
    }
}
