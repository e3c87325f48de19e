//! Tests of the tower layer against a mock server on a loopback address. The scenarios in
//! `clients/tests` test it against real servers.

#![cfg(feature = "tower")]

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request as HttpRequest, Response as HttpResponse};
use http_body::Body;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tower_layer::Layer;
use tower_service::Service;

use tollkeeper_protocol::client::tower::{Builder, Limiter, ResponseBody};
use tollkeeper_protocol::codec::{List, Sparse};
use tollkeeper_protocol::limits::FRAME_BYTES_MAX;
use tollkeeper_protocol::response::{
    Answer, ErrorAnswer, HelloAnswer, Maxima, PrepareAnswer, Provenance, ReleaseAnswer, Rendered,
    RenewAnswer, SessionAnswer, SetAnswer, Slot, StaticHeader, Terse,
};
use tollkeeper_protocol::status::{SlotUse, WhenUnavailable};
use tollkeeper_protocol::wait::{Ticket, Wait, WaitAnswer};
use tollkeeper_protocol::{
    Assembler, Capabilities, Code, Decision, Envelope, Flags, Op, Permit, PermitId, Request,
    Response, Retry,
};

const SLOTS: [&str; 5] = ["method", "path", "ip", "key", "status"];
const ORIGIN: Provenance =
    Provenance { policy_version: 7, log_index: 0, position: 0, cluster_nanos: 1 };
const LONG: Duration = Duration::from_secs(600);

/// A request that the mock server leaves to the test, as text, and the means to respond to it.
struct PendingRequest {
    text: String,
    op: Op,
    call: u64,
    output: mpsc::UnboundedSender<Vec<u8>>,
}

impl PendingRequest {
    fn encode(&self, response: &Response<'_>) -> Vec<u8> {
        let mut frame = Vec::new();
        response.encode(self.op, Envelope::Call(self.call), &mut frame).unwrap();
        frame
    }

    fn answer(&self, response: &Response<'_>) {
        let _ = self.output.send(self.encode(response));
    }

    fn deny_provisionally(&self) {
        let mut frame = self.encode(&decision(Decision::Deny, None));
        Ticket(1).append(Flags::WAITING, 0, &mut frame);
        let _ = self.output.send(frame);
    }

    fn answer_ready(&self) {
        let mut frame = Vec::new();
        WaitAnswer { is_ready: true }.encode(Envelope::Call(self.call), &mut frame);
        let _ = self.output.send(frame);
    }

    fn fail(&self, code: Code) {
        self.answer(&Response::Error(ErrorAnswer::new(code, "")));
    }
}

fn decision(decision: Decision, lease: Option<Duration>) -> Response<'static> {
    const HEADERS: &[Option<&[u8]>] = &[Some(b"9")];
    let (headers, retry) = (Sparse::from(HEADERS), Retry::None);
    let rendered = match decision {
        Decision::Allow => Rendered { status: 200, headers, content_type: "", body: None },
        Decision::Deny => Rendered { status: 429, headers, content_type: "a/b", body: Some(b"no") },
    };
    let (unmatched, failed_open, binding) = (false, false, None);
    let terse = Terse { decision, unmatched, failed_open, binding, retry, provenance: ORIGIN };
    let permit =
        lease.map(|lease| Permit { id: PermitId([1; 16]), expires_nanos: lease.as_nanos() as u64 });
    Response::Check(Answer { rendered: Some(rendered), permit, ..terse.into() })
}

/// Responds to HELLO, PREPARE and SESSION automatically. Its policy fails closed.
struct Mock {
    requests: mpsc::UnboundedReceiver<PendingRequest>,
    addr: String,
    log: Arc<Mutex<Vec<String>>>,
    sessions: Arc<Mutex<u64>>,
}

impl Mock {
    async fn start(counts_reports: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let ((sender, requests), sessions) =
            (mpsc::unbounded_channel(), Arc::<Mutex<u64>>::default());
        let opened = sessions.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, counts_reports, sender.clone(), opened.clone()));
            }
        });
        Self { requests, addr, log: Arc::default(), sessions }
    }

    fn builder(&self) -> Builder {
        let log = self.log.clone();
        Limiter::builder("shop")
            .servers([&self.addr])
            .timeout(LONG)
            .attributes(|request| {
                ["key", "unread"].map(|name| (name, request.headers.get(name).cloned()))
            })
            .log(move |line| log.lock().unwrap().push(line.into()))
    }

    async fn expect(&mut self, start: &str) -> PendingRequest {
        let pending = self.requests.recv().await.unwrap();
        assert!(pending.text.starts_with(start), "expected {start}, found {}", pending.text);
        pending
    }

    fn lines(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }
}

async fn serve(
    mut stream: TcpStream,
    counts_reports: bool,
    to_test: mpsc::UnboundedSender<PendingRequest>,
    sessions: Arc<Mutex<u64>>,
) -> std::io::Result<()> {
    let (output, mut frames) = mpsc::unbounded_channel::<Vec<u8>>();
    let (mut assembler, mut bytes) = (Assembler::new(FRAME_BYTES_MAX), [0; 4096]);
    let slots = SLOTS.map(|name| Slot { usage: SlotUse::Key, required: false, name });
    let values = |values: Sparse<'_>| -> String {
        let pair = |(slot, value)| format!(" {}={}", SLOTS[slot], String::from_utf8_lossy(value));
        values.iter().map(|(slot, value): (usize, _)| pair((slot, value))).collect()
    };
    loop {
        tokio::select! {
            Some(frame) = frames.recv() => match frame.is_empty() {
                true => return Ok(()),
                false => stream.write_all(&frame).await?,
            },
            read = stream.read(&mut bytes) => match read? {
                0 => return Ok(()),
                count => assembler.extend(&bytes[..count]),
            },
        }
        while let Some(frame) = assembler.next_frame().unwrap() {
            let (op, call) = (frame.header.op, frame.header.call);
            let mut pending =
                PendingRequest { text: String::new(), op, call, output: output.clone() };
            let mut message = frame.message();
            if op == Op::WAIT {
                let is_leaving = Wait::decode(&message).unwrap().timeout_nanos == 0;
                pending.text = if is_leaving { "leave" } else { "wait" }.into();
                let _ = to_test.send(pending);
                continue;
            }
            let ticket = Ticket::take(&mut message, Flags::RESUMED);
            match Request::decode(&message).unwrap() {
                Request::Hello(hello) if !hello.credential.is_empty() => {
                    pending.fail(Code::Unauthenticated)
                }
                Request::Hello(_) => pending.answer(&Response::Hello(HelloAnswer {
                    version: 1,
                    capabilities: Capabilities::ALL,
                    features: HelloAnswer::LOCAL_ANSWERS,
                    instance: [1; 16],
                    node: 1,
                    principal: "default",
                    server: "mock/1",
                    maxima: Maxima::default(),
                })),
                Request::Prepare(_) => pending.answer(&Response::Prepare(PrepareAnswer {
                    handle: 1,
                    when_unavailable: WhenUnavailable::Deny,
                    counts_reports,
                    denied_status: 418,
                    layout: 1,
                    policy_version: 7,
                    api: "shop",
                    class: "",
                    slots: List::from(&slots),
                    meters: List::from(&["requests"]),
                    limits: List::EMPTY,
                    headers: List::from(&["X-Left"]),
                    static_headers: List::from(&[StaticHeader { name: "X-Static", value: b"1" }]),
                })),
                Request::Session => {
                    let mut session = sessions.lock().unwrap();
                    *session += 1;
                    let answer =
                        SessionAnswer { session: *session, window: 1024, idle_nanos: 1 << 50 };
                    pending.answer(&Response::Session(answer));
                }
                request => {
                    pending.text = match request {
                        Request::Check(check) if op == Op::PEEK => {
                            format!("peek{}", values(check.values))
                        }
                        Request::Check(check) => {
                            let sequence = check.id.map_or(0, |id| id.sequence);
                            format!("check {sequence}{}", values(check.values))
                        }
                        Request::Report(report) => format!("report{}", values(report.values)),
                        other => format!("{other:?}"),
                    };
                    if ticket.is_some() {
                        pending.text.insert_str(0, "resumed ");
                    }
                    if frame.header.flags.contains(Flags::LAST_TRY) {
                        pending.text.insert_str(0, "last ");
                    }
                    let _ = to_test.send(pending);
                }
            }
        }
    }
}

/// Answers 401. It panics for `/panic`, and waits for its `Notify` for `/wait`. Like tower's
/// `Buffer`, it must be ready before a call, and its clones are not.
#[derive(Default)]
struct App {
    is_ready: bool,
    entered: Arc<Notify>,
    go: Arc<Notify>,
}

impl Clone for App {
    fn clone(&self) -> Self {
        Self { is_ready: false, entered: self.entered.clone(), go: self.go.clone() }
    }
}

impl Service<HttpRequest<()>> for App {
    type Response = HttpResponse<String>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.is_ready = true;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest<()>) -> Self::Future {
        assert!(std::mem::take(&mut self.is_ready));
        assert_ne!(request.uri(), "/panic");
        self.entered.notify_one();
        let go = self.go.clone();
        Box::pin(async move {
            if request.uri() == "/wait" {
                go.notified().await;
            }
            Ok(HttpResponse::builder().status(401).body("ok".into()).unwrap())
        })
    }
}

type Reply = HttpResponse<ResponseBody<String>>;

fn send(limiter: &Limiter, app: &App, request: http::request::Builder) -> JoinHandle<Reply> {
    let mut service = limiter.layer(app.clone());
    tokio::spawn(async move {
        poll_fn(|context| service.poll_ready(context)).await.unwrap();
        service.call(request.body(()).unwrap()).await.unwrap()
    })
}

fn get(limiter: &Limiter, path: &str) -> JoinHandle<Reply> {
    send(limiter, &App::default(), HttpRequest::get(path))
}

/// The status, headers and body.
async fn text(reply: JoinHandle<Reply>) -> String {
    let (head, mut body) = reply.await.unwrap().into_parts();
    let mut text = format!("{} {:?} ", head.status.as_u16(), head.headers);
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        text += str::from_utf8(frame.unwrap().data_ref().unwrap()).unwrap();
    }
    text
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[test]
fn wrong_settings_are_errors_and_right_ones_need_no_runtime() {
    let shop = || Limiter::builder("shop");
    let wrong = [
        (Limiter::builder("shop/"), "API/CLASS"),
        (shop().servers([""; 0]), "is empty"),
        (shop().servers(["localhost"]), "HOST:PORT"),
        (shop().servers(["http://localhost:1"]), "HOST:PORT"),
        (shop().timeout(Duration::MAX), "timeout"),
        (shop().token(""), "token"),
    ];
    for (builder, word) in wrong {
        assert!(builder.build().unwrap_err().to_string().contains(word), "{word}");
    }
    Limiter::builder("shop/search").servers(["[::1]:1"]).build().unwrap();
}

#[tokio::test]
async fn answers_in_any_order_reach_their_requests_over_one_session() {
    let mut mock = Mock::start(false).await;
    let limiter = mock.builder().build().unwrap();
    let address: SocketAddr = "[::ffff:192.0.2.1]:5".parse().unwrap();
    let request = HttpRequest::post("/a?b").extension(address).header("key", "k");
    let first = send(&limiter, &App::default(), request.header("unread", "x".repeat(2_000)));
    let second = get(&limiter, "/b");
    let one = mock.expect("check 1 method=POST path=/a ip=192.0.2.1 key=k").await;
    mock.expect("check 2 method=GET path=/b").await.answer(&decision(Decision::Deny, None));
    assert_eq!(text(second).await, r#"429 {"x-left": "9", "content-type": "a/b"} no"#);
    one.answer(&decision(Decision::Allow, None));
    assert_eq!(text(first).await, r#"401 {"x-left": "9"} ok"#);
    assert_eq!((*mock.sessions.lock().unwrap(), mock.lines().len()), (1, 0));
}

#[cfg(feature = "axum")]
#[tokio::test]
async fn axum_gives_the_whole_path_and_the_address() {
    use axum::extract::{ConnectInfo, OriginalUri};
    let mut mock = Mock::start(false).await;
    let request = HttpRequest::get("/b")
        .extension(OriginalUri("/a/b?c".parse().unwrap()))
        .extension(ConnectInfo(SocketAddr::from(([192, 0, 2, 1], 5))));
    send(&mock.builder().build().unwrap(), &App::default(), request);
    mock.expect("check 1 method=GET path=/a/b ip=192.0.2.1").await;
}

#[tokio::test]
async fn what_the_server_would_refuse_or_misread_is_never_sent() {
    let mut mock = Mock::start(false).await;
    let costs = |request: &http::request::Parts| match request.uri.path() {
        "/fail" => Err("no cost"),
        path => Ok([("requests", if path == "/dear" { u64::MAX } else { 1 })]),
    };
    let limiter = mock.builder().try_costs(costs).build().unwrap();
    until(|| limiter.description().is_some()).await;
    for path in [&format!("/{}", "a".repeat(1_024)), "/dear"] {
        assert!(text(get(&limiter, path)).await.starts_with(r#"400 {"x-static": "1""#), "{path}");
    }
    assert!(text(get(&limiter, "/fail")).await.starts_with("500"));
    get(&limiter, &format!("/{}", "%7C".repeat(341)));
    mock.expect("check 1 method=GET path=/%7C").await;
    get(&limiter, r"/a\b/;c/..;d/e;f/...");
    mock.expect("check 2 method=GET path=/a%5Cb/%3Bc/..%3Bd/e;f/...").await;
}

#[tokio::test]
async fn a_dot_segment_is_sent_only_if_no_limit_is_for_it_as_text() {
    let mut mock = Mock::start(false).await;
    let limiter = mock.builder().build().unwrap();
    let Response::Check(mut seen) = decision(Decision::Allow, None) else { unreachable!() };
    for (path, as_text) in [("/a/../b", "/a/.../b"), ("/a/.%2E", "/a/..."), ("/./.b", "/.../.b")] {
        let reply = get(&limiter, path);
        mock.expect(&format!("peek method=GET path={as_text}"))
            .await
            .answer(&Response::Check(seen));
        assert!(text(reply).await.starts_with(r#"400 {"x-static": "1""#), "{path}");
    }
    let reply = get(&limiter, "/a/../b");
    mock.expect("peek").await.fail(Code::Forbidden);
    assert!(text(reply).await.starts_with("400"));

    get(&limiter, "/a/../b");
    seen.terse.unmatched = true;
    mock.expect("peek").await.answer(&Response::Check(seen));
    mock.expect("check 1 method=GET path=/a/../b").await;
}

#[tokio::test]
async fn the_body_holds_and_renews_the_permit() {
    let mut mock = Mock::start(false).await;
    let limiter = mock.builder().build().unwrap();
    let reply = get(&limiter, "/");
    mock.expect("check").await.answer(&decision(Decision::Allow, Some(Duration::from_millis(3))));
    let reply = reply.await.unwrap();
    for nanos in [3_000_000, 1 << 50] {
        let renewed = RenewAnswer { expires_nanos: Some(nanos), provenance: ORIGIN };
        mock.expect("Renew").await.answer(&Response::Renew(renewed));
    }
    drop(reply);
    get(&limiter, "/");
    let release = mock.expect("Release").await;
    mock.expect("check 2").await;
    release.fail(Code::NoQuorum);
    let released = ReleaseAnswer { units: 1, provenance: ORIGIN };
    mock.expect("Release").await.answer(&Response::Release(released));
}

#[tokio::test]
async fn a_permit_is_released_if_the_caller_leaves_during_the_check() {
    let mut mock = Mock::start(false).await;
    let limiter = mock.builder().build().unwrap();
    let reply = get(&limiter, "/");
    let check = mock.expect("check").await;
    reply.abort();
    assert!(reply.await.unwrap_err().is_cancelled());
    check.answer(&decision(Decision::Allow, Some(LONG)));
    mock.expect("Release").await;
}

#[tokio::test]
async fn a_request_waits_for_a_permit_and_is_denied_if_no_decision_follows() {
    let mut mock = Mock::start(false).await;
    let limiter = mock.builder().build().unwrap();
    let reply = get(&limiter, "/");
    mock.expect("check 1").await.deny_provisionally();
    mock.expect("wait").await.answer_ready();
    mock.expect("resumed check 2").await.answer(&decision(Decision::Allow, Some(LONG)));
    assert!(text(reply).await.starts_with("401"));
    mock.expect("Release").await;

    let reply = get(&limiter, "/");
    mock.expect("check 3").await.deny_provisionally();
    mock.expect("wait").await.fail(Code::UnsupportedOp);
    mock.expect("resumed check 4").await.fail(Code::UnsupportedFlag);
    assert!(text(reply).await.starts_with("429"));
}

#[tokio::test]
async fn a_caller_that_leaves_stops_waiting_and_keeps_no_permit() {
    for counts_reports in [false, true] {
        let mut mock = Mock::start(counts_reports).await;
        let limiter = mock.builder().build().unwrap();
        // Leave during the first attempt, during the WAIT, and during the next attempt.
        for steps in 0..3 {
            // The application panics if it is called, which is reported.
            let reply = get(&limiter, "/panic");
            let mut pending = mock.expect("check").await;
            if steps > 0 {
                pending.deny_provisionally();
                pending = mock.expect("wait").await;
            }
            if steps > 1 {
                pending.answer_ready();
                pending = mock.expect("resumed check").await;
            }
            reply.abort();
            assert!(reply.await.unwrap_err().is_cancelled());
            if steps == 0 {
                pending.deny_provisionally();
            }
            mock.expect("leave").await;
            if steps > 1 {
                pending.answer(&decision(Decision::Allow, Some(LONG)));
                mock.expect("Release").await;
            }
        }
        assert!(mock.requests.is_empty());
    }
}

#[tokio::test]
async fn a_status_is_reported_after_a_panic_and_after_the_caller_has_left() {
    let mut mock = Mock::start(true).await;
    let (limiter, app) = (mock.builder().build().unwrap(), App::default());
    let reply = get(&limiter, "/panic");
    mock.expect("check").await.answer(&decision(Decision::Allow, None));
    let reported = Response::Set(SetAnswer { counters: 1, provenance: ORIGIN });
    mock.expect("report method=GET path=/panic status=500").await.answer(&reported);
    assert!(reply.await.unwrap_err().is_panic());

    let reply = send(&limiter, &app, HttpRequest::get("/wait"));
    mock.expect("check").await.answer(&decision(Decision::Allow, Some(LONG)));
    app.entered.notified().await;
    reply.abort();
    mock.expect("Release").await;
    app.go.notify_one();
    mock.expect("report method=GET path=/wait status=401").await;
}

#[tokio::test]
async fn a_request_that_passes_is_reported_even_if_its_caller_left_during_the_check() {
    let mut mock = Mock::start(true).await;
    let limiter = mock.builder().build().unwrap();
    let reply = get(&limiter, "/");
    let check = mock.expect("check").await;
    reply.abort();
    assert!(reply.await.unwrap_err().is_cancelled());
    check.answer(&decision(Decision::Allow, Some(LONG)));
    mock.expect("Release").await;
    mock.expect("report method=GET path=/ status=401").await;
}

#[tokio::test]
async fn a_truncated_damaged_or_huge_answer_is_requested_again_with_the_same_id() {
    let mut mock = Mock::start(false).await;
    let limiter = mock.builder().build().unwrap();
    let reply = get(&limiter, "/");
    let damages: [fn(&mut Vec<u8>); 3] =
        [|frame| frame[16] = 9, |frame| frame[3] = 0xff, |frame| frame.truncate(20)];
    for damage in damages {
        let check = mock.expect("check 1 ").await;
        let mut frame = check.encode(&decision(Decision::Allow, None));
        damage(&mut frame);
        let is_cut = frame.len() == 20;
        check.output.send(frame).unwrap();
        if is_cut {
            check.output.send(Vec::new()).unwrap();
        }
    }
    mock.expect("check 1 ").await.answer(&decision(Decision::Deny, None));
    assert!(text(reply).await.starts_with("429"));
}

#[tokio::test]
async fn a_permit_is_released_if_it_comes_after_its_call_has_failed() {
    let (mut slow, mut full) = (Mock::start(false).await, Mock::start(false).await);
    // An attempt at one of two nodes takes half of the timeout.
    let builder = slow.builder().servers([&slow.addr, &full.addr]).timeout(Duration::from_secs(10));
    let limiter = builder.build().unwrap();
    let reply = get(&limiter, "/");
    let late = slow.expect("check 1 ").await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(5)).await;
    tokio::time::resume();
    full.expect("check 1 ").await.fail(Code::TableFull);
    assert!(text(reply).await.starts_with(r#"418 {"x-static": "1""#));
    late.answer(&decision(Decision::Allow, Some(LONG)));
    full.expect("Release").await;

    let reply = get(&limiter, "/");
    full.expect("check 2 ").await.answer(&decision(Decision::Allow, None));
    assert!(text(reply).await.starts_with("401"));
    let lines = [
        "tollkeeper: no decision, so a request was denied: TABLE_FULL",
        "tollkeeper: decisions are back (0 more requests had none)",
    ];
    assert_eq!(slow.lines(), lines);
}

#[tokio::test]
async fn a_node_that_fails_open_is_left_unless_the_log_has_decided_so() {
    let (mut first, mut second) = (Mock::start(false).await, Mock::start(false).await);
    let limiter = first.builder().servers([&first.addr, &second.addr]).build().unwrap();
    let reply = get(&limiter, "/");
    let Response::Check(mut open) = decision(Decision::Allow, None) else { unreachable!() };
    open.terse.failed_open = true;
    first.expect("check 1 ").await.answer(&Response::Check(open));
    open.terse.provenance.log_index = 5;
    second.expect("check 1 ").await.answer(&Response::Check(open));
    assert!(text(reply).await.starts_with("401"));
    assert!(first.lines()[0].contains("the server failed open"));
}

#[tokio::test]
async fn a_local_decision_counts_normally_and_an_allow_is_logged() {
    let mut mock = Mock::start(true).await;
    let limiter = mock.builder().timeout(Duration::from_secs(4)).build().unwrap();
    let local = |verdict| {
        let Response::Check(mut answer) = decision(verdict, None) else { unreachable!() };
        answer.terse.provenance.position = Provenance::LOCAL_POSITION;
        answer.terse.failed_open = verdict == Decision::Allow;
        Response::Check(answer)
    };
    // A node whose table is full may decide any attempt locally.
    let reply = get(&limiter, "/");
    mock.expect("check 1 ").await.answer(&local(Decision::Allow));
    let reported = Response::Set(SetAnswer { counters: 1, provenance: ORIGIN });
    mock.expect("report").await.answer(&reported);
    assert_eq!(text(reply).await, r#"401 {"x-left": "9"} ok"#);

    let reply = get(&limiter, "/");
    let mut pending = mock.expect("check 3 ").await;
    while !pending.text.starts_with("last check") {
        pending.fail(Code::NoQuorum);
        pending = mock.expect("").await;
    }
    pending.answer(&local(Decision::Deny));
    assert_eq!(text(reply).await, r#"429 {"x-left": "9", "content-type": "a/b"} no"#);
    let line =
        "tollkeeper: a node gave a local answer, so a request passed without an exact decision";
    assert_eq!(mock.lines(), [line]);
}

#[tokio::test]
async fn a_wrong_token_is_no_outage() {
    let mock = Mock::start(false).await;
    let limiter = mock.builder().token("wrong").build().unwrap();
    for _ in 0..3 {
        assert!(text(get(&limiter, "/")).await.starts_with("500"));
    }
    assert!(mock.lines()[0].contains("UNAUTHENTICATED"));
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_delays_only_the_first_request() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let builder = Limiter::builder("shop").servers([silent.local_addr().unwrap().to_string()]);
    let limiter = builder.when_unavailable(WhenUnavailable::Deny).log(|_| ()).build().unwrap();
    for seconds in [2, 0, 0] {
        let sent_at = tokio::time::Instant::now();
        assert!(text(get(&limiter, "/")).await.starts_with("503"));
        assert_eq!(sent_at.elapsed().as_secs(), seconds);
    }
}

#[tokio::test]
async fn one_call_more_than_the_maximum_gets_no_decision_at_once() {
    let mock = Mock::start(false).await;
    let limiter = mock.builder().build().unwrap();
    until(|| limiter.description().is_some()).await;
    let replies: Vec<_> = (0..10_001).map(|_| get(&limiter, "/")).collect();
    let finished = || replies.iter().filter(|reply| reply.is_finished()).count();
    until(|| finished() > 0).await;
    assert_eq!(finished(), 1);
    assert!(mock.lines()[0].ends_with("10000 calls are waiting"));
}

/// A test cannot set variables of its own process, so it runs again in another one.
#[tokio::test]
async fn variables_switch_the_layer_off_or_send_it_to_the_server_of_a_test() {
    const NAME: &str = "variables_switch_the_layer_off_or_send_it_to_the_server_of_a_test";
    if std::env::var_os("IS_SECOND_PROCESS").is_some() {
        let limiter = Limiter::builder("shop").servers(["127.0.0.1:1"]).build().unwrap();
        return assert!(text(get(&limiter, "/")).await.starts_with("401"));
    }
    let run = |name: &str, value: &str| {
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        command.args([NAME, "--nocapture"]).env("IS_SECOND_PROCESS", "").env(name, value);
        tokio::task::spawn_blocking(move || format!("{:?}", command.output().unwrap()))
    };
    let off = run("TOLLKEEPER_OFF", "1").await.unwrap();
    assert!(off.contains("1 passed") && off.contains("TOLLKEEPER_OFF is set"), "{off}");
    assert!(!off.contains("no decision"), "{off}");
    assert!(run("TOLLKEEPER_OFF", "no").await.unwrap().contains("must be 1, true"));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let child = run("TOLLKEEPER_TEST_SERVER", &listener.local_addr().unwrap().to_string());
    tokio::time::timeout(Duration::from_secs(60), listener.accept()).await.unwrap().unwrap();
    drop(listener);
    child.await.unwrap();
}
