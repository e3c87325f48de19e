//! One connection of a client that speaks HTTP, from its first byte to its last. A client that
//! sends nothing, reads nothing or stays too long loses its connection.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::error::Error;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;
use tollkeeper_service::{LEFT_EARLY, UnservedCause};

use crate::Client;
use crate::access::lifetime_over;
use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::listener::{AcceptedConnection, ConnectionHandler, ConnectionRefusal, staying};
use crate::reporter::Reporter;
use crate::socket::Socket;
use crate::wakes::when_woken;

use super::response::HttpResponse;
use super::router::{Port, answer};

/// How long a new connection has to send its first [`GREETING_BYTES`].
const GREETING_TIME_MAX: Duration = Duration::from_secs(10);

/// Length of what HTTP/2 begins with. A client that has sent as much has shown its version.
const GREETING_BYTES: usize = 24;

/// How long a client may go without reading what it is sent.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// How often the server pings a quiet client of HTTP/2, and how long the client has to answer.
const PING_EVERY: Duration = Duration::from_secs(30);
const PING_TIME_MAX: Duration = Duration::from_secs(10);

/// The most requests at one time on one connection of HTTP/2.
const STREAMS_MAX: u32 = 128;

/// The most bytes of a head that are read over HTTP/2. Beyond it a client does not send its request,
/// or loses its connection. So it is above the 1 MiB that proxies in Go take, and the router answers
/// 431 to what exceeds [`Maxima::head_bytes`].
const HTTP2_HEAD_BYTES_MAX: u32 = 2 << 20;

/// What the connections of one port may do.
pub struct Maxima {
    /// The most bytes of a request's head.
    pub head_bytes: usize,
    /// The most headers of a request.
    pub headers: usize,
    /// How long a request's head may take. A connection that is idle for so long ends too.
    pub head_time: Duration,
    /// How long a connection lives. It still answers the request that it has begun, however long
    /// that takes.
    pub connection_time: Duration,
    /// How long the client may take with that last request and its answer, and the server too if it
    /// stops. Also how long the rest of a refused request is read.
    pub close_time: Duration,
    /// After this many requests of a connection, the other connections of its thread go first.
    pub requests_per_turn: usize,
    /// Whether clients may speak HTTP/2, which lets one connection send many requests at a time.
    pub http2: bool,
    /// The most connections of a thread. One more takes the slot of another. `None`: only the
    /// listener limits them.
    pub slots: Option<usize>,
}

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
fn serve_any(port: Arc<dyn AnyPort>, maxima: &'static Maxima) -> Box<dyn ConnectionHandler> {
    let slots = Rc::new(ConnectionSlots::default());
    staying(move |accepted| {
        let port = Arc::clone(&port);
        let slots = Rc::clone(&slots);
        Box::pin(async move {
            let client = accepted.client.address.ip();
            // A slot must be taken before the port runs out of descriptors.
            let headroom = accepted.client.descriptors_max().saturating_sub(1) as usize;
            let take = |max: usize| slots.take(max.min(headroom), client);
            let slot = maxima.slots.map_or_else(Rc::default, take);
            tokio::select! {
                () = connection(accepted, maxima, port.clone(), Rc::clone(&slot)) => {}
                () = when_woken(slot.taken()) => port.note_dropped(),
            }
            None
        })
    })
}

/// A [`Port`] without its type. hyper's code is large, and this way it is compiled only once.
trait AnyPort {
    fn answer(
        self: Arc<Self>,
        client: Rc<RefCell<Client>>,
        slot: Rc<ConnectionSlot>,
        request: Request<Incoming>,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, Infallible>>>>;

    fn note_dropped(&self);
}

impl<P: Port> AnyPort for P {
    fn answer(
        self: Arc<Self>,
        client: Rc<RefCell<Client>>,
        slot: Rc<ConnectionSlot>,
        request: Request<Incoming>,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, Infallible>>>> {
        Box::pin(async move { Ok(answer(&*self, &client, &slot, request).await) })
    }

    fn note_dropped(&self) {
        self.count_dropped();
    }
}

async fn connection(
    accepted: AcceptedConnection,
    maxima: &Maxima,
    port: Arc<dyn AnyPort>,
    slot: Rc<ConnectionSlot>,
) {
    let AcceptedConnection { stream, client, mut stopped, .. } = accepted;
    let reporter = client.reporter.clone();
    let client = Rc::new(RefCell::new(client));
    let builder = builder_for(maxima);

    let requests = Cell::new(0_usize);
    let service = service_fn(|request| {
        requests.set(requests.get().wrapping_add(1));
        let is_turn_over = requests.get().is_multiple_of(maxima.requests_per_turn);
        let answer = Arc::clone(&port).answer(Rc::clone(&client), Rc::clone(&slot), request);
        async move {
            // hyper would answer hundreds of pipelined requests before the runtime looks for input.
            if is_turn_over {
                tokio::task::yield_now().await;
            }
            answer.await
        }
    });
    // hyper would wait for the greeting forever, so the socket counts what has come.
    let received = Rc::new(Cell::new(0_usize));
    let io = Socket::new(stream, reporter.clone(), STALL_TIME_MAX, {
        let received = Rc::clone(&received);
        move |bytes: &[u8]| received.set(received.get().saturating_add(bytes.len()))
    });
    // A proxy takes a reset for a dead node, and lets its request pass. It must get the 431 or 413.
    let lingers = Arc::new(AtomicBool::new(true));
    let io = io.lingering(maxima.close_time, Arc::clone(&lingers));
    let silent = greeting_missed(&received);
    let lived = async {
        lifetime_over(&client, maxima.connection_time).await;
        slot.may_end(maxima.connection_time).await;
    };
    let is_silent = when_woken(async {
        tokio::select! {
            () = silent => true,
            () = lived => false,
            _ = stopped.wait_for(|stopped| *stopped) => false,
        }
    });
    let mut served = pin!(builder.serve_connection(TokioIo::new(io), service));
    tokio::select! {
        served = served.as_mut() => {
            if let Err(error) = served {
                report_failure(&*error, &reporter, &slot);
                port.note_dropped();
            }
            return;
        }
        is_silent = is_silent => if is_silent {
            return port.note_dropped();
        },
    }

    // An idle client may not notice for long that the connection ends.
    lingers.store(false, Ordering::Relaxed);
    served.as_mut().graceful_shutdown();
    tokio::select! {
        _ = served => {}
        () = close_time_over(&slot, maxima, &mut stopped) => {}
    }
}

/// Configures hyper with the maxima of a port.
fn builder_for(maxima: &Maxima) -> auto::Builder<OnThisThread> {
    let mut builder = auto::Builder::new(OnThisThread);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(maxima.head_time)
        .max_buf_size(maxima.head_bytes)
        .max_headers(maxima.headers);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HTTP2_HEAD_BYTES_MAX)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_TIME_MAX);
    if !maxima.http2 {
        builder = builder.http1_only();
    }
    builder
}

/// Tells the operator why a connection failed, if its client is the cause.
fn report_failure(error: &(dyn Error + 'static), reporter: &Reporter, slot: &ConnectionSlot) {
    if error.downcast_ref().is_some_and(hyper::Error::is_parse) {
        let detail = format_args!("a request cannot be read as HTTP: {error}");
        reporter.report(UnservedCause::BadRequest, &detail);
    }
    // A request that has begun is counted by its batch, which knows if it is decided.
    let has_left = error.downcast_ref().is_some_and(hyper::Error::is_incomplete_message);
    if has_left && !slot.is_working.get() {
        reporter.report_request(UnservedCause::GivenUp, &LEFT_EARLY);
    }
}

/// Completes only if the client does not send its greeting in time. `received` counts its bytes.
async fn greeting_missed(received: &Cell<usize>) {
    sleep(GREETING_TIME_MAX).await;
    if received.get() >= GREETING_BYTES {
        std::future::pending().await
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

/// Runs the requests of an HTTP/2 connection beside each other, on the connection's thread.
#[derive(Clone, Copy)]
struct OnThisThread;

impl<F: Future<Output = ()> + 'static> Executor<F> for OnThisThread {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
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
    use crate::http::response::{HttpResult, respond};
    use crate::http::router::{HttpRequest, HttpRoute};

    #[derive(Default)]
    struct TestPort {
        hosts: Hosts,
        answered: AtomicUsize,
    }

    impl Port for TestPort {
        const ROUTES: &'static [HttpRoute<Self>] = &[HttpRoute::get("/", &wait)];

        const MAXIMA: Maxima = Maxima {
            head_bytes: 16 * 1024,
            headers: 64,
            head_time: Duration::from_secs(5),
            connection_time: Duration::from_secs(20),
            close_time: Duration::from_secs(1),
            requests_per_turn: 3,
            http2: false,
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
