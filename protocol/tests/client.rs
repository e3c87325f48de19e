//! Tests of the async client against scripted mock servers on a loopback address.

#![cfg(feature = "client")]

#[path = "client/permit_waits.rs"]
mod permit_waits;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use tollkeeper_protocol::client::{
    BatchItem, CheckArgs, Client, ClientError, Cluster, Event, Handle, OnEvent, OnUnavailable,
    Options,
};
use tollkeeper_protocol::codec::{List, Sparse};
use tollkeeper_protocol::limits::{COST_MAX, FRAME_BYTES_MAX};
use tollkeeper_protocol::request::{InlineLimit, InlineQuota, Release, Renew, decode_item};
use tollkeeper_protocol::reservation::{FollowUpAnswer, Receipt, Step, Usage};
use tollkeeper_protocol::response::{
    Answer, BatchResponse, Detail, ErrorAnswer, GoAway, HelloAnswer, LimitInfo, Maxima, PingAnswer,
    PrepareAnswer, Provenance, ReleaseAnswer, Rendered, RenewAnswer, SessionAnswer, SetAnswer,
    Slot, StaticHeader, Terse,
};
use tollkeeper_protocol::status::{Kind, Mode, SlotUse, WhenUnavailable};
use tollkeeper_protocol::{
    Assembler, Capabilities, Code, Decision, Envelope, Flags, Form, Intent, Op, Permit, PermitId,
    Reply, Request, RequestId, ReservationId, ReservationState, Response, Retry,
};

const ALLOW: Terse = Terse {
    decision: Decision::Allow,
    unmatched: false,
    failed_open: false,
    binding: Some(0),
    retry: Retry::None,
    provenance: Provenance { policy_version: 7, log_index: 0, position: 0, cluster_nanos: 1 },
};

fn terse(policy_version: u64) -> Response<'static> {
    let provenance = Provenance { policy_version, ..ALLOW.provenance };
    Response::Check(Terse { provenance, ..ALLOW }.into())
}

/// Encodes an answer to PREPARE with these slots.
fn prepared(layout: u64, names: &[&str], when_unavailable: WhenUnavailable, out: &mut Vec<u8>) {
    let slots: Vec<_> =
        names.iter().map(|name| Slot { usage: SlotUse::Key, required: true, name }).collect();
    let limits =
        [LimitInfo { kind: Kind::Bucket, mode: Mode::Enforce, limit: 120, name: "a", window: "" }];
    let fixed = [StaticHeader { name: "Cache-Control", value: b"no-store" }];
    let prepared = PrepareAnswer {
        handle: 1,
        when_unavailable,
        counts_reports: false,
        denied_status: 429,
        layout,
        policy_version: 7,
        api: "media",
        class: "",
        slots: List::from(&slots[..]),
        meters: List::from(&["requests"]),
        limits: List::from(&limits),
        headers: List::from(&["X-RateLimit-Limit"]),
        static_headers: List::from(&fixed),
    };
    prepared.encode_body(out).unwrap();
}

/// The server's side of one connection.
struct Peer {
    stream: TcpStream,
    assembler: Assembler,
    /// The flags of the client's HELLO.
    hello: Flags,
}

struct ReceivedRequest {
    op: Op,
    flags: Flags,
    call: u64,
    bytes: Vec<u8>,
}

impl ReceivedRequest {
    fn request<T>(&self, read: impl FnOnce(Request<'_>) -> T) -> T {
        let (frame, _) =
            tollkeeper_protocol::next_frame(&self.bytes, FRAME_BYTES_MAX).unwrap().unwrap();
        read(Request::decode(&frame.message()).unwrap())
    }
}

impl Peer {
    /// Accepts a connection and answers HELLO.
    async fn accept(listener: &TcpListener, in_flight: u64, instance: u8) -> Self {
        let (stream, _) = listener.accept().await.unwrap();
        let assembler = Assembler::new(FRAME_BYTES_MAX);
        let mut peer = Self { stream, assembler, hello: Flags::default() };
        let hello = peer.next().await.unwrap();
        peer.hello = hello.flags;
        let answer = Response::Hello(HelloAnswer {
            version: 1,
            capabilities: Capabilities::ALL,
            features: HelloAnswer::LOCAL_ANSWERS,
            instance: [instance; 16],
            node: 0,
            principal: "default",
            server: "scripted/1",
            maxima: Maxima::default().with(5, in_flight),
        });
        peer.answer(&hello, &answer).await;
        peer
    }

    async fn next(&mut self) -> Option<ReceivedRequest> {
        let mut bytes = [0; 4096];
        loop {
            if let Some(frame) = self.assembler.next_frame().unwrap() {
                let (op, flags, call) = (frame.header.op, frame.header.flags, frame.header.call);
                let mut whole = frame.header.length.to_le_bytes().to_vec();
                whole.extend_from_slice(&op.0.to_le_bytes());
                whole.extend_from_slice(&frame.header.flags.0.to_le_bytes());
                whole.extend_from_slice(&call.to_le_bytes());
                whole.extend_from_slice(frame.body);
                return Some(ReceivedRequest { op, flags, call, bytes: whole });
            }
            match self.stream.read(&mut bytes).await {
                Ok(0) | Err(_) => return None,
                Ok(count) => self.assembler.extend(&bytes[..count]),
            }
        }
    }

    async fn answer(&mut self, received: &ReceivedRequest, response: &Response<'_>) {
        let mut out = Vec::new();
        response.encode(received.op, Envelope::Call(received.call), &mut out).unwrap();
        self.write(&out).await;
    }

    /// Reads the next request, which must be this step of [`RESERVATION`].
    async fn expect_step(&mut self, step: Step<'_>) -> ReceivedRequest {
        let received = self.next().await.unwrap();
        received.request(|request| match request {
            Request::FollowUp(sent) => {
                assert_eq!((sent.reservation, sent.step), (RESERVATION, step))
            }
            other => panic!("{other:?}"),
        });
        received
    }

    async fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    async fn prepare(&mut self, layout: u64, names: &[&str], unavailable: WhenUnavailable) {
        let received = self.next().await.unwrap();
        assert_eq!(received.op, Op::PREPARE);
        let mut body = Vec::new();
        prepared(layout, names, unavailable, &mut body);
        let answer = Response::Prepare(PrepareAnswer::decode_body(&body).unwrap());
        self.answer(&received, &answer).await;
    }
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    (listener, addr)
}

fn recording_events() -> (Options, Arc<Mutex<Vec<Event>>>) {
    let events = Arc::new(Mutex::new(Vec::new()));
    let sink = events.clone();
    let on_event: Arc<OnEvent> = Arc::new(move |event| sink.lock().unwrap().push(event.clone()));
    (Options { on_event: Some(on_event), ..Options::default() }, events)
}

#[tokio::test]
async fn answers_may_come_in_any_order_and_the_number_in_flight_is_limited() {
    let (listener, addr) = listen().await;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 4, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Allow).await;
        // Sixteen checks arrive, never more than four before an answer. The server answers them in
        // reverse order.
        for _ in 0..4 {
            let mut received = Vec::new();
            for _ in 0..4 {
                received.push(peer.next().await.unwrap());
            }
            let mut byte = [0; 1];
            let more = tokio::time::timeout(Duration::from_millis(30), peer.stream.peek(&mut byte));
            assert!(more.await.is_err(), "a fifth request came while four were in flight");
            for received in received.iter().rev() {
                let team = received.request(|request| match request {
                    Request::Check(check) => {
                        String::from_utf8(check.values.value(0).unwrap().to_vec()).unwrap()
                    }
                    other => panic!("{other:?}"),
                });
                peer.answer(received, &terse(team.parse().unwrap())).await;
            }
        }
    });
    let client = Client::connect(addr, Options::default()).await.unwrap();
    assert_eq!(client.server().principal, "default");
    let handle = client.prepare("media", None).await.unwrap();
    assert_eq!(handle.description().limits[0].name, "a");
    let mut tasks = Vec::new();
    for team in 0..16u64 {
        let (client, handle) = (client.clone(), handle.clone());
        tasks.push(tokio::spawn(async move {
            let args = CheckArgs::new().value("team", team.to_string());
            let answer = client.check(&handle, &args).await.unwrap();
            assert!(answer.is_allowed());
            assert_eq!(answer.provenance.policy_version, team);
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    server.await.unwrap();
}

#[tokio::test]
async fn a_stale_handle_is_prepared_again_and_the_check_repeated() {
    let (listener, addr) = listen().await;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        peer.prepare(1, &["team", "ip"], WhenUnavailable::Allow).await;
        let received = peer.next().await.unwrap();
        let mut body = Vec::new();
        prepared(2, &["ip", "zone", "team"], WhenUnavailable::Allow, &mut body);
        let stale = ErrorAnswer::new(Code::StaleHandle, "").with_detail(Detail::Layout(&body));
        peer.answer(&received, &Response::Error(stale)).await;
        let received = peer.next().await.unwrap();
        received.request(|request| match request {
            Request::Check(check) => {
                assert_eq!(check.layout, 2);
                let values: Vec<_> = check.values.iter().collect();
                assert_eq!(values, [(0, &b"::1"[..]), (2, b"t1")]);
            }
            other => panic!("{other:?}"),
        });
        peer.answer(&received, &terse(8)).await;
        // This error has no description of the handle, so the client must send PREPARE.
        let received = peer.next().await.unwrap();
        let unknown_handle = ErrorAnswer::new(Code::UnknownHandle, "");
        peer.answer(&received, &Response::Error(unknown_handle)).await;
        peer.prepare(3, &["team", "ip"], WhenUnavailable::Allow).await;
        let received = peer.next().await.unwrap();
        peer.answer(&received, &terse(9)).await;
    });
    let (options, events) = recording_events();
    let client = Client::connect(addr, options).await.unwrap();
    let handle = client.prepare("media", None).await.unwrap();
    let args = CheckArgs::new().value_at(0, "t1").value("ip", "::1");
    let answer = client.check(&handle, &args).await.unwrap();
    assert_eq!(answer.provenance.policy_version, 8);
    let args = CheckArgs::new().value("team", "t1");
    let answer = client.check(&handle, &args).await.unwrap();
    assert_eq!(answer.provenance.policy_version, 9);
    assert_eq!(handle.description().layout, 3);
    let changed = Event::HandleChanged { api: "media".into() };
    let times = events.lock().unwrap().iter().filter(|event| **event == changed).count();
    assert_eq!(times, 2);
    server.await.unwrap();
}

/// Costs and minimums went by position. When a new policy added a meter before `tokens`, the client
/// charged the tokens to that meter.
#[tokio::test]
async fn costs_follow_their_meters_when_the_policy_changes() {
    let (listener, addr) = listen().await;
    let (client, mut peer) = tokio::join!(
        Client::connect(addr, long_timeout_options()),
        Peer::accept(&listener, 256, 1)
    );
    let client = client.unwrap();
    let (handle, ()) =
        tokio::join!(client.prepare("media", None), peer.prepare(1, &[], WhenUnavailable::Allow));
    let handle = handle.unwrap();
    let args = CheckArgs::new().cost("tokens", 1).cost("tokens", 900).at_least("tokens", 50);
    let server = async {
        let mut received = peer.next().await.unwrap();
        // No limit counts tokens yet.
        assert_eq!(costs_and_minimums(&received), [vec![1], vec![COST_MAX]]);
        for (meters, costs, minimums) in [
            (&["requests", "tokens"][..], vec![1, 900], vec![COST_MAX, 50]),
            (&["requests", "images", "tokens"], vec![1, 0, 900], vec![COST_MAX, COST_MAX, 50]),
        ] {
            let (mut old, mut new) = (Vec::new(), Vec::new());
            prepared(meters.len() as u64, &[], WhenUnavailable::Allow, &mut old);
            let old = PrepareAnswer::decode_body(&old).unwrap();
            PrepareAnswer { meters: List::from(meters), ..old }.encode_body(&mut new).unwrap();
            let stale = ErrorAnswer::new(Code::StaleHandle, "").with_detail(Detail::Layout(&new));
            peer.answer(&received, &Response::Error(stale)).await;
            let repeated = peer.next().await.unwrap();
            let expected = [costs, minimums];
            assert_eq!(costs_and_minimums(&repeated), expected);
            peer.answer(&repeated, &terse(8)).await;
            received = peer.next().await.unwrap();
            assert_eq!(costs_and_minimums(&received), expected);
        }
        peer.answer(&received, &terse(8)).await;
    };
    tokio::join!(server, async {
        for _ in 0..3 {
            assert!(client.reserve(&handle, &args).await.unwrap().0.is_allowed());
        }
    });
}

fn costs_and_minimums(received: &ReceivedRequest) -> [Vec<u64>; 2] {
    received.request(|request| match request {
        Request::Reserve(sent) => {
            [sent.check.costs, sent.at_least].map(|list| list.iter().collect())
        }
        other => panic!("{other:?}"),
    })
}

#[tokio::test]
async fn connecting_to_a_closed_port_is_an_unreachable_error() {
    let (listener, addr) = listen().await;
    drop(listener);
    match Client::connect(addr.clone(), Options::default()).await {
        Err(ClientError::Unreachable { addr: reported, .. }) => assert_eq!(reported, addr),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn without_a_server_the_handle_decides_and_the_client_reports_it() {
    for (rule, allowed) in [(WhenUnavailable::Allow, true), (WhenUnavailable::Deny, false)] {
        let (listener, addr) = listen().await;
        let server = tokio::spawn(async move {
            let mut peer = Peer::accept(&listener, 256, 1).await;
            peer.prepare(1, &["team"], rule).await;
            // The server reads the check and closes without an answer.
            peer.next().await.unwrap();
        });
        let (options, events) = recording_events();
        let client = Client::connect(addr, options).await.unwrap();
        let handle = client.prepare("media", None).await.unwrap();
        let args = CheckArgs::new().value("team", "t1");
        let answer = client.check(&handle, &args).await.unwrap();
        assert_eq!((answer.is_allowed(), answer.failed_open), (allowed, allowed));
        assert!(matches!(*answer.unavailable.unwrap(), ClientError::Lost { .. }));
        server.await.unwrap();
        // Now nothing listens at the address.
        let answer = client.check(&handle, &args).await.unwrap();
        assert_eq!(answer.is_allowed(), allowed);
        if !allowed {
            let rendered = answer.rendered.unwrap();
            assert_eq!(rendered.status, 429);
            assert_eq!(rendered.headers, [("Cache-Control".into(), b"no-store".to_vec())]);
        }
        let counters = client.counters();
        let (open, closed) = if allowed { (2, 0) } else { (0, 2) };
        assert_eq!((counters.failed_open, counters.failed_closed), (open, closed));
        let is_report =
            |event: &&Event| matches!(event, Event::FailedOpen { .. } | Event::FailedClosed { .. });
        let reports = events.lock().unwrap().iter().filter(is_report).count();
        assert_eq!(reports, 2);
        // Only checks have a rule for this case; a PING returns the error.
        assert!(matches!(client.ping().await, Err(ClientError::Unreachable { .. })));
    }
}

/// A request without an attribute must not pass, even if requests pass while the server is away.
#[tokio::test]
async fn a_request_that_lacks_an_attribute_is_denied() {
    let (listener, addr) = listen().await;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Allow).await;
        let received = peer.next().await.unwrap();
        let detail = Detail::Attribute { limit: "a", attribute: "team", found: None };
        let error = ErrorAnswer::new(Code::BadAttribute, "").with_detail(detail);
        peer.answer(&received, &Response::Error(error)).await;
    });
    let client = Client::connect(addr, Options::default()).await.unwrap();
    let handle = client.prepare("media", None).await.unwrap();
    let answer = client.check(&handle, &CheckArgs::new()).await.unwrap();
    assert!(!answer.is_allowed() && !answer.failed_open);
    assert_eq!(answer.rendered.unwrap().status, 400);
    assert_eq!(client.counters().failed_closed, 1);
    server.await.unwrap();
}

#[tokio::test]
async fn after_a_goaway_requests_go_to_the_next_connection() {
    let (listener, addr) = listen().await;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Allow).await;
        let first = peer.next().await.unwrap();
        let mut out = Vec::new();
        let code = Code::ShuttingDown;
        GoAway { code, grace_millis: 1_000, message: "bye" }.encode(&mut out).unwrap();
        peer.write(&out).await;
        // Requests in flight are still answered.
        peer.answer(&first, &terse(1)).await;
        // The client connects again. Its next request crosses a GOAWAY and is refused, so the
        // client sends it once more.
        let mut peer = Peer::accept(&listener, 256, 2).await;
        let crossed = peer.next().await.unwrap();
        let mut out = Vec::new();
        GoAway { code, grace_millis: 1_000, message: "bye" }.encode(&mut out).unwrap();
        peer.write(&out).await;
        let refused = ErrorAnswer::new(code, "");
        peer.answer(&crossed, &Response::Error(refused)).await;
        let mut peer = Peer::accept(&listener, 256, 2).await;
        let again = peer.next().await.unwrap();
        peer.answer(&again, &terse(2)).await;
    });
    let (options, events) = recording_events();
    let client = Client::connect(addr, options).await.unwrap();
    let handle = client.prepare("media", None).await.unwrap();
    let args = CheckArgs::new().value("team", "t1");
    assert_eq!(client.check(&handle, &args).await.unwrap().provenance.policy_version, 1);
    assert_eq!(client.check(&handle, &args).await.unwrap().provenance.policy_version, 2);
    server.await.unwrap();
    assert_eq!(client.counters().reconnects, 2);
    assert_eq!(client.counters().failed_open, 0);
    let events = events.lock().unwrap();
    assert!(events.contains(&Event::GoAway { message: "bye".into() }));
    assert!(events.contains(&Event::Reconnected { instance_changed: true }));
}

#[tokio::test]
async fn errors_deadlines_and_mistakes_reach_the_caller() {
    let (listener, addr) = listen().await;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Allow).await;
        let received = peer.next().await.unwrap();
        let detail = Detail::Attribute { limit: "a", attribute: "team", found: Some(b"?") };
        let error = ErrorAnswer::new(Code::BadAttribute, "no such team").with_detail(detail);
        peer.answer(&received, &Response::Error(error)).await;
        let silent = peer.next().await.unwrap();
        silent.request(|request| match request {
            Request::Check(check) => assert_eq!(check.deadline_nanos, Some(20_000_000)),
            other => panic!("{other:?}"),
        });
        // The client ignores a late answer, and still gets the next one.
        let received = peer.next().await.unwrap();
        peer.answer(&silent, &terse(1)).await;
        let ping = PingAnswer { cluster_nanos: 1, wall_nanos: 2, payload: &[] };
        peer.answer(&received, &Response::Ping(ping)).await;
    });
    let options = Options { on_unavailable: OnUnavailable::Report, ..Options::default() };
    let client = Client::connect(addr, options).await.unwrap();
    let handle = client.prepare("media", None).await.unwrap();
    let args = CheckArgs::new().value("team", "?");
    match client.check(&handle, &args).await {
        Err(ClientError::Refused(error)) => {
            assert_eq!(error.code, Code::BadAttribute);
            assert_eq!(error.attribute.unwrap().2, Some(b"?".to_vec()));
        }
        other => panic!("{other:?}"),
    }
    let args = args.deadline(Duration::from_millis(20));
    let late = client.check(&handle, &args).await;
    assert!(matches!(late, Err(ClientError::TimedOut { .. })), "{late:?}");
    let unknown = client.check(&handle, &CheckArgs::new().value("tame", "t1")).await;
    assert!(matches!(unknown, Err(ClientError::UnknownSlot { .. })), "{unknown:?}");
    let long = client.check(&handle, &CheckArgs::new().value("team", vec![0; 1025])).await;
    assert!(matches!(long, Err(ClientError::BadArgument(_))), "{long:?}");
    client.ping().await.unwrap();
    server.await.unwrap();
}

#[tokio::test]
async fn batches_inline_limits_and_sets_are_answered() {
    let (listener, addr) = listen().await;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Deny).await;
        let received = peer.next().await.unwrap();
        let mut out = Vec::new();
        received.request(|request| {
            let Request::Batch(batch) = request else { panic!("{request:?}") };
            let ops: Vec<_> = batch.items.iter().map(|item| item.op).collect();
            assert_eq!(ops, [Op::PEEK, Op::CHECK_INLINE, Op::CHECK]);
            assert!(batch.items.iter().all(|item| decode_item(&item).is_ok()));
            let mut answers = BatchResponse::begin(received.call, 3, &mut out);
            let headers: [Option<&[u8]>; 1] = [Some(b"120")];
            let rendered = Rendered {
                status: 200,
                headers: Sparse::from(&headers[..]),
                content_type: "",
                body: None,
            };
            let mut answer: Answer<'_> = ALLOW.into();
            answer.rendered = Some(rendered);
            answers.answer(Op::PEEK, &answer);
            answers.error(&ErrorAnswer::new(Code::Forbidden, "no"));
            answers.error(&ErrorAnswer::new(Code::TableFull, "full"));
            answers.finish();
        });
        peer.write(&out).await;
        let received = peer.next().await.unwrap();
        assert_eq!(received.op, Op::CHECK_INLINE);
        peer.answer(&received, &terse(3)).await;
        for op in [Op::SET, Op::SET_INLINE] {
            let received = peer.next().await.unwrap();
            assert_eq!(received.op, op);
            let set = SetAnswer { counters: 1, provenance: ALLOW.provenance };
            peer.answer(&received, &Response::Set(set)).await;
        }
    });
    let client = Client::connect(addr, Options::default()).await.unwrap();
    let handle = &client.prepare("media", None).await.unwrap();
    let args = &CheckArgs::new().value("team", "t1").form(Form::RENDERED);
    let quota = InlineQuota::Bucket { units: 1, window_nanos: 1_000_000_000, burst: 1 };
    let limits = [InlineLimit { cost: 1, quota, key: b"k" }];
    let items = [
        BatchItem::Handle { handle, intent: Intent::Peek, args },
        BatchItem::Inline { intent: Intent::Charge, form: Form::TERSE, limits: &limits },
        BatchItem::Handle { handle, intent: Intent::Charge, args },
    ];
    let answers = client.batch(&items).await.unwrap();
    let rendered = answers[0].as_ref().unwrap().rendered.as_ref().unwrap();
    assert_eq!(rendered.headers, [("X-RateLimit-Limit".into(), b"120".to_vec())]);
    assert!(matches!(&answers[1], Err(ClientError::Refused(e)) if e.code == Code::Forbidden));
    // TABLE_FULL is not a decision, so the handle's `when_unavailable` refuses the request.
    let full = answers[2].as_ref().unwrap();
    assert!(!full.is_allowed() && full.unavailable.is_some());
    assert_eq!(client.counters().failed_closed, 1);
    let answer = client.check_inline(&limits, Form::TERSE).await.unwrap();
    assert_eq!(answer.provenance.policy_version, 3);
    assert_eq!(client.set(handle, args, None, 0, None).await.unwrap().counters, 1);
    assert_eq!(client.set_inline(limits[0], None).await.unwrap().counters, 1);
    server.await.unwrap();
}

const PERMIT: Permit = Permit { id: PermitId([7; 16]), expires_nanos: 30_000_000_000 };

fn granted() -> Response<'static> {
    Response::Check(Answer { permit: Some(PERMIT), ..ALLOW.into() })
}

const PONG: Response<'static> =
    Response::Ping(PingAnswer { cluster_nanos: 1, wall_nanos: 2, payload: &[] });

#[tokio::test]
async fn permits_are_granted_renewed_and_released() {
    let (listener, addr) = listen().await;
    let permit = PERMIT.id;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 1, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Allow).await;
        let received = peer.next().await.unwrap();
        received.request(|request| match request {
            Request::Check(check) => assert!(check.tied),
            other => panic!("{other:?}"),
        });
        peer.answer(&received, &granted()).await;
        let provenance = ALLOW.provenance;
        for lease_nanos in [None, Some(60_000_000_000)] {
            let received = peer.next().await.unwrap();
            let renew = Renew { permit, lease_nanos, reply: Reply::Wanted };
            received.request(|request| assert_eq!(request, Request::Renew(renew)));
            let answer = RenewAnswer { expires_nanos: lease_nanos, provenance };
            peer.answer(&received, &Response::Renew(answer)).await;
        }
        let received = peer.next().await.unwrap();
        let release = Release { permit, reply: Reply::Wanted };
        received.request(|request| assert_eq!(request, Request::Release(release)));
        peer.answer(&received, &Response::Release(ReleaseAnswer { units: 1, provenance })).await;
        // The server allows one request in flight. Requests with NO_REPLY do not count, so the
        // client may send several.
        for _ in 0..2 {
            let received = peer.next().await.unwrap();
            let release = Release { permit, reply: Reply::None };
            received.request(|request| assert_eq!(request, Request::Release(release)));
        }
        let received = peer.next().await.unwrap();
        peer.answer(&received, &PONG).await;
        // A RELEASE without an answer arrives even if the client is dropped right after sending it.
        assert_eq!(peer.next().await.unwrap().op, Op::RELEASE);
        assert!(peer.next().await.is_none());
    });
    let client = Client::connect(addr, Options::default()).await.unwrap();
    let handle = client.prepare("media", None).await.unwrap();
    let args = CheckArgs::new().value("team", "t1").tied();
    let answer = client.check(&handle, &args).await.unwrap();
    assert_eq!(answer.permit, Some(PERMIT));
    assert_eq!(client.renew(permit, None).await.unwrap().expires_nanos, None);
    let renewed = client.renew(permit, Some(Duration::from_secs(60))).await.unwrap();
    assert_eq!(renewed.expires_nanos, Some(60_000_000_000));
    assert_eq!(client.release(permit).await.unwrap().units, 1);
    client.release_and_forget(permit).unwrap();
    client.release_and_forget(permit).unwrap();
    client.ping().await.unwrap();
    client.release_and_forget(permit).unwrap();
    drop(client);
    server.await.unwrap();
}

/// If a permit arrives after the caller's deadline, only the driver knows its id. If the driver did
/// not release it, the units would be held for the whole lease.
#[tokio::test]
async fn a_permit_that_arrives_too_late_is_released() {
    let (listener, addr) = listen().await;
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Allow).await;
        let late = peer.next().await.unwrap();
        let after = peer.next().await.unwrap();
        peer.answer(&late, &granted()).await;
        let received = peer.next().await.unwrap();
        let release = Release { permit: PERMIT.id, reply: Reply::None };
        received.request(|request| assert_eq!(request, Request::Release(release)));
        peer.answer(&after, &PONG).await;
    });
    let client = Client::connect(addr, Options::default()).await.unwrap();
    let handle = client.prepare("media", None).await.unwrap();
    let args = CheckArgs::new().value("team", "t1").deadline(Duration::from_millis(20));
    let answer = client.check(&handle, &args).await.unwrap();
    assert!(answer.unavailable.is_some() && answer.permit.is_none());
    client.ping().await.unwrap();
    server.await.unwrap();
}

#[tokio::test]
async fn changes_keep_their_request_id_when_sent_again() {
    let (listener, addr) = listen().await;
    let id = |sequence| Some(RequestId { session: 5, sequence });
    let server = tokio::spawn(async move {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        peer.prepare(1, &["team"], WhenUnavailable::Allow).await;
        let received = peer.next().await.unwrap();
        received.request(|request| assert_eq!(request, Request::Session));
        let session = SessionAnswer { session: 5, window: 1_024, idle_nanos: 3_600_000_000_000 };
        peer.answer(&received, &Response::Session(session)).await;
        let set_response = Response::Set(SetAnswer { counters: 1, provenance: ALLOW.provenance });
        // A request with a stale handle is not applied, so the second attempt has the same id.
        for layout in [1, 2] {
            let received = peer.next().await.unwrap();
            received.request(|request| match request {
                Request::Adjust(adjust) => {
                    assert_eq!((adjust.layout, adjust.units), (layout, -3));
                    assert_eq!((adjust.id, adjust.limit), (id(1), None));
                    assert_eq!(adjust.values.value(0), Some(&b"t1"[..]));
                }
                other => panic!("{other:?}"),
            });
            if layout == 2 {
                peer.answer(&received, &set_response).await;
                break;
            }
            let mut body = Vec::new();
            prepared(2, &["team"], WhenUnavailable::Allow, &mut body);
            let stale = ErrorAnswer::new(Code::StaleHandle, "").with_detail(Detail::Layout(&body));
            peer.answer(&received, &Response::Error(stale)).await;
        }
        let received = peer.next().await.unwrap();
        received.request(|request| match request {
            Request::Set(set) => assert_eq!((set.used, set.id), (9, id(2))),
            other => panic!("{other:?}"),
        });
        peer.answer(&received, &set_response).await;
        let received = peer.next().await.unwrap();
        received.request(|request| match request {
            Request::AdjustInline(adjust) => assert_eq!((adjust.units, adjust.id), (4, id(3))),
            other => panic!("{other:?}"),
        });
        let forgotten = ErrorAnswer::new(Code::UnknownSession, "forgotten");
        peer.answer(&received, &Response::Error(forgotten)).await;
    });
    let client = Client::connect(addr, Options::default()).await.unwrap();
    let handle = &client.prepare("media", None).await.unwrap();
    let session = client.session().await.unwrap();
    assert_eq!((session.window(), session.idle()), (1_024, Duration::from_secs(3_600)));
    let args = &CheckArgs::new().value("team", "t1");
    let set_response =
        client.adjust(handle, args, None, -3, Some(session.next_id())).await.unwrap();
    assert_eq!(set_response.counters, 1);
    let set_response = client.set(handle, args, Some(0), 9, Some(session.next_id())).await.unwrap();
    assert_eq!(set_response.counters, 1);
    let limit = InlineLimit { cost: 0, quota: InlineQuota::Level { units: 10 }, key: b"k" };
    match client.adjust_inline(limit, 4, None, Some(session.next_id())).await {
        Err(ClientError::Refused(error)) => assert_eq!(error.code, Code::UnknownSession),
        other => panic!("{other:?}"),
    }
    let far = client.adjust_inline(limit, i64::MIN, None, None).await;
    assert!(matches!(far, Err(ClientError::BadArgument(_))), "{far:?}");
    server.await.unwrap();
}

/// How a cluster node treats the checks that it receives.
#[derive(Clone, Copy, PartialEq)]
enum Node {
    /// Closes the connection instead of answering.
    Closes,
    /// Never answers.
    Hangs,
    Answers,
    /// Has forgotten the first session that it opened.
    Forgot,
}

/// Runs a node that answers PREPARE, opens sessions with numbers from `session` on, and records the
/// ids of checks.
async fn node(
    listener: TcpListener,
    behavior: Node,
    session: u64,
    seen: Arc<Mutex<Vec<RequestId>>>,
) {
    let mut opened = session;
    loop {
        let mut peer = Peer::accept(&listener, 256, 1).await;
        while let Some(received) = peer.next().await {
            let id = received.request(|request| match request {
                Request::Check(check) => check.id,
                _ => None,
            });
            match received.op {
                Op::PREPARE => {
                    let mut body = Vec::new();
                    prepared(1, &["team"], WhenUnavailable::Deny, &mut body);
                    let answer = Response::Prepare(PrepareAnswer::decode_body(&body).unwrap());
                    peer.answer(&received, &answer).await;
                }
                Op::SESSION => {
                    let answer = SessionAnswer { session: opened, window: 4, idle_nanos: 1 << 40 };
                    opened += 1;
                    peer.answer(&received, &Response::Session(answer)).await;
                }
                Op::CHECK => {
                    let id = id.unwrap();
                    seen.lock().unwrap().push(id);
                    let forgot = behavior == Node::Forgot && id.session == session;
                    match behavior {
                        Node::Closes => break,
                        Node::Hangs => {}
                        Node::Forgot if forgot => {
                            let error = ErrorAnswer::new(Code::UnknownSession, "");
                            peer.answer(&received, &Response::Error(error)).await;
                        }
                        Node::Answers | Node::Forgot => peer.answer(&received, &terse(7)).await,
                    }
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

struct Nodes {
    addrs: Vec<String>,
    seen: Vec<Arc<Mutex<Vec<RequestId>>>>,
}

impl Nodes {
    async fn start(behavior: &[Node]) -> Self {
        let mut nodes = Self { addrs: Vec::new(), seen: Vec::new() };
        for (number, behavior) in (1..).zip(behavior) {
            let (listener, addr) = listen().await;
            let seen = Arc::new(Mutex::new(Vec::new()));
            tokio::spawn(node(listener, *behavior, number * 100, seen.clone()));
            nodes.addrs.push(addr);
            nodes.seen.push(seen);
        }
        nodes
    }

    fn seen(&self, node: usize) -> Vec<RequestId> {
        self.seen[node].lock().unwrap().clone()
    }
}

#[tokio::test]
async fn a_check_without_a_response_goes_to_the_next_node_with_the_same_id() {
    let nodes = Nodes::start(&[Node::Closes, Node::Hangs, Node::Answers]).await;
    let options = Options { deadline: Duration::from_secs(2), ..Options::default() };
    let cluster = Cluster::connect(nodes.addrs.clone(), options).await.unwrap();
    let handle = cluster.prepare("media", None).await.unwrap();
    let args = CheckArgs::new().value("team", "t1");
    let answer = cluster.check(&handle, &args).await.unwrap();
    assert!(answer.unavailable.is_none());
    let id = RequestId { session: 100, sequence: 1 };
    assert_eq!([0, 1, 2].map(|node| nodes.seen(node)), [vec![id], vec![id], vec![id]]);
    // From now on, the client starts with the node that responded.
    cluster.check(&handle, &args).await.unwrap();
    assert_eq!([0, 1, 2].map(|node| nodes.seen(node).len()), [1, 1, 2]);
    assert_eq!(nodes.seen(2)[1], RequestId { session: 100, sequence: 2 });
}

#[tokio::test]
async fn if_no_node_answers_the_handle_decides_within_the_deadline() {
    let nodes = Nodes::start(&[Node::Hangs, Node::Closes]).await;
    let deadline = Duration::from_millis(300);
    let options = Options { deadline, ..Options::default() };
    let cluster = Cluster::connect(nodes.addrs.clone(), options).await.unwrap();
    let handle = cluster.prepare("media", None).await.unwrap();
    let began = std::time::Instant::now();
    let answer = cluster.check(&handle, &CheckArgs::new().value("team", "t1")).await.unwrap();
    assert!(answer.unavailable.is_some() && !answer.is_allowed());
    assert!(began.elapsed() < 4 * deadline, "{:?}", began.elapsed());
    assert_eq!(cluster.counters().failed_closed, 1);
}

/// If the server has forgotten a session, a check that was never charged is sent again with an id
/// of a new session.
#[tokio::test]
async fn a_forgotten_session_is_replaced() {
    let nodes = Nodes::start(&[Node::Forgot]).await;
    let cluster = Cluster::connect(nodes.addrs.clone(), Options::default()).await.unwrap();
    let handle = cluster.prepare("media", None).await.unwrap();
    let answer = cluster.check(&handle, &CheckArgs::new().value("team", "t1")).await.unwrap();
    assert!(answer.unavailable.is_none());
    let ids = [100, 101].map(|session| RequestId { session, sequence: 1 });
    assert_eq!(nodes.seen(0), ids);
}

/// The server remembers only the latest ids of a session, here 4. So the client needs more sessions
/// for more requests at a time. The test also shows that a spawned task can run a check.
#[tokio::test]
async fn a_session_never_has_more_requests_in_progress_than_the_server_remembers() {
    let nodes = Nodes::start(&[Node::Hangs]).await;
    let options = Options { deadline: Duration::from_millis(400), ..Options::default() };
    let cluster = Cluster::connect(nodes.addrs.clone(), options).await.unwrap();
    let handle = cluster.prepare("media", None).await.unwrap();
    let checks: Vec<_> = (0..10)
        .map(|_| {
            let (cluster, handle) = (cluster.clone(), handle.clone());
            tokio::spawn(async move {
                cluster.check(&handle, &CheckArgs::new().value("team", "t1")).await
            })
        })
        .collect();
    for check in checks {
        assert!(check.await.unwrap().unwrap().unavailable.is_some());
    }
    let mut ids: Vec<RequestId> = nodes.seen(0);
    ids.sort_unstable_by_key(|id| (id.session, id.sequence));
    ids.dedup();
    assert_eq!(ids.len(), 10);
    assert!(ids.iter().all(|id| id.sequence <= 4), "{ids:?}");
}

/// A client of a cluster with one scripted node, whose first session has the number 100.
async fn cluster_with_peer() -> (Cluster, Handle, Peer) {
    let (listener, addr) = listen().await;
    let accept = Peer::accept(&listener, 256, 1);
    let (cluster, mut peer) =
        tokio::join!(Cluster::connect([&addr], long_timeout_options()), accept);
    let cluster = cluster.unwrap();
    let prepare = peer.prepare(1, &["team"], WhenUnavailable::Allow);
    let (handle, ()) = tokio::join!(cluster.prepare("media", None), prepare);
    (cluster, handle.unwrap(), peer)
}

impl Peer {
    async fn open_session(&mut self, session: u64) {
        let received = self.next().await.unwrap();
        assert_eq!(received.op, Op::SESSION);
        let answer = SessionAnswer { session, window: 4, idle_nanos: 1 << 50 };
        self.answer(&received, &Response::Session(answer)).await;
    }

    /// Answers the next check or reservation. Returns its session and sequence, and whether the
    /// server may forget them.
    async fn decide(&mut self, response: &Response<'_>) -> (u64, u64, bool) {
        let received = self.next().await.unwrap();
        self.answer(&received, response).await;
        let RequestId { session, sequence } = received.request(|request| match request {
            Request::Check(check) => check.id.unwrap(),
            Request::Reserve(reserve) => reserve.check.id.unwrap(),
            other => panic!("{other:?}"),
        });
        (session, sequence, received.flags.contains(Flags::MAY_FORGET_ID))
    }
}

fn refusal(code: Code) -> Response<'static> {
    Response::Error(ErrorAnswer::new(code, ""))
}

#[tokio::test]
async fn only_the_first_attempt_of_a_check_may_be_answered_from_a_share() {
    let (cluster, handle, mut peer) = cluster_with_peer().await;
    let args = CheckArgs::new().value("team", "t1");
    let (answer, attempts) = tokio::join!(cluster.check(&handle, &args), async {
        peer.open_session(100).await;
        [peer.decide(&refusal(Code::UnknownOutcome)).await, peer.decide(&terse(7)).await]
    });
    assert!(!answer.unwrap().is_from_memory());
    assert_eq!(attempts, [(100, 1, true), (100, 1, false)]);

    let allow = terse(7);
    let (_, seen) = tokio::join!(cluster.reserve(&handle, &args), peer.decide(&allow));
    assert_eq!(seen, (100, 2, false));
    let once = args.once(RequestId { session: 5, sequence: 6 });
    let (_, (.., may_forget)) = tokio::join!(cluster.check(&handle, &once), peer.decide(&allow));
    assert!(!may_forget);
}

/// Regression: `Cluster` replaced the caller's idempotency key with one of its own, so a repeated
/// call was charged again.
#[tokio::test]
async fn a_cluster_sends_the_callers_idempotency_key_with_every_attempt() {
    let (cluster, handle, mut peer) = cluster_with_peer().await;
    let args = CheckArgs::new().value("team", "t1").once(RequestId { session: 5, sequence: 6 });
    let (allow, sent) = (terse(7), (5, 6, false));
    for _ in 0..2 {
        let (answer, attempts) = tokio::join!(cluster.check(&handle, &args), async {
            [peer.decide(&refusal(Code::UnknownOutcome)).await, peer.decide(&allow).await]
        });
        assert!(answer.unwrap().is_allowed());
        assert_eq!(attempts, [sent; 2]);
    }
    let (_, seen) = tokio::join!(cluster.reserve(&handle, &args), peer.decide(&allow));
    assert_eq!(seen, sent);

    // A new key could charge the request a second time, so the caller gets the error.
    let expired = refusal(Code::UnknownSession);
    let (answer, _) = tokio::join!(cluster.check(&handle, &args), peer.decide(&expired));
    assert!(matches!(answer, Err(ClientError::Refused(e)) if e.code == Code::UnknownSession));
}

#[tokio::test]
async fn a_last_attempt_keeps_the_callers_idempotency_key() {
    let (cluster, handle, [first, _]) = two_nodes(Some(Code::NoQuorum)).await;
    let args = CheckArgs::new().once(RequestId { session: 5, sequence: 6 });
    assert!(cluster.check(&handle, &args).await.unwrap().is_local());
    assert!(cluster.peek(&handle, &args).await.unwrap().is_local());
    assert_eq!(first.lock().unwrap().last_attempts, [true, false]);
}

/// The server has seen none of the ids, and has forgotten their session when a check needs the log.
#[tokio::test]
async fn a_check_is_decided_after_many_answers_from_memory() {
    let (cluster, handle, mut peer) = cluster_with_peer().await;
    let provenance = Provenance { position: Provenance::MEMORY_POSITION, ..ALLOW.provenance };
    let from_memory = Response::Check(Terse { provenance, ..ALLOW }.into());
    let server = async {
        peer.open_session(100).await;
        for sequence in 1..=50 {
            assert_eq!(peer.decide(&from_memory).await, (100, sequence, true));
        }
        assert_eq!(peer.decide(&refusal(Code::UnknownSession)).await, (100, 51, true));
        peer.open_session(101).await;
        assert_eq!(peer.decide(&terse(8)).await, (101, 1, false));
    };
    let client = async {
        let args = CheckArgs::new().value("team", "t1");
        for _ in 0..50 {
            assert!(cluster.check(&handle, &args).await.unwrap().is_from_memory());
        }
        cluster.check(&handle, &args).await.unwrap()
    };
    let (answer, ()) = tokio::join!(client, server);
    assert_eq!((answer.provenance.policy_version, answer.failed_open), (8, false));
}

/// A node that decides last attempts locally, and responds to all other requests with `code`.
/// Without a code, its decisions are exact.
#[derive(Default)]
struct PartitionedNode {
    code: Option<Code>,
    /// Whether each last attempt had a request id.
    last_attempts: Vec<bool>,
    other_attempts: usize,
}

impl PartitionedNode {
    async fn start(code: Option<Code>) -> (String, Arc<Mutex<Self>>) {
        let ((listener, addr), node) =
            (listen().await, Arc::new(Mutex::new(Self { code, ..Self::default() })));
        let shared = node.clone();
        tokio::spawn(async move {
            let mut peer = Peer::accept(&listener, 256, 1).await;
            assert_eq!(
                peer.hello,
                Flags::RETRIES.union(Flags::MAY_REORDER).union(Flags::PERMIT_WAITS)
            );
            let mut body = Vec::new();
            prepared(1, &[], WhenUnavailable::Allow, &mut body);
            while let Some(received) = peer.next().await {
                let response = match received.op {
                    Op::PREPARE => Response::Prepare(PrepareAnswer::decode_body(&body).unwrap()),
                    _ => shared.lock().unwrap().answer(&received),
                };
                peer.answer(&received, &response).await;
            }
        });
        (addr, node)
    }

    fn answer(&mut self, received: &ReceivedRequest) -> Response<'static> {
        let is_last = received.flags.contains(Flags::LAST_TRY);
        self.last_attempts.extend(is_last.then_some(received.flags.contains(Flags::REQUEST_ID)));
        self.other_attempts += usize::from(!is_last && received.op == Op::CHECK);
        let (log_index, position) = match self.code {
            Some(_) if is_last => (0, Provenance::LOCAL_POSITION),
            Some(code) => return refusal(code),
            None if received.op == Op::SESSION => {
                return Response::Session(SessionAnswer {
                    session: 1,
                    window: 4,
                    idle_nanos: 1 << 50,
                });
            }
            None => (5, 0),
        };
        let provenance = Provenance { log_index, position, ..ALLOW.provenance };
        Response::Check(Terse { provenance, failed_open: log_index == 0, ..ALLOW }.into())
    }
}

/// A client of two nodes that begin with `code`.
async fn two_nodes(code: Option<Code>) -> (Cluster, Handle, [Arc<Mutex<PartitionedNode>>; 2]) {
    let (first, second) = (PartitionedNode::start(code).await, PartitionedNode::start(code).await);
    let options = Options { deadline: Duration::from_secs(4), ..long_timeout_options() };
    let cluster = Cluster::connect([first.0, second.0], options).await.unwrap();
    let handle = cluster.prepare("media", None).await.unwrap();
    (cluster, handle, [first.1, second.1])
}

#[tokio::test]
async fn a_client_that_starts_in_an_outage_gets_local_decisions_until_another_node_decides() {
    let (cluster, handle, [first, second]) = two_nodes(Some(Code::NoQuorum)).await;
    let args = CheckArgs::new();
    for _ in 0..3 {
        assert!(cluster.check(&handle, &args).await.unwrap().is_local());
    }
    assert!(cluster.peek(&handle, &args).await.unwrap().is_local());
    assert_eq!(first.lock().unwrap().last_attempts, [false; 4]);
    assert_eq!(cluster.counters().failed_open, 4);

    second.lock().unwrap().code = None;
    while cluster.check(&handle, &args).await.unwrap().is_local() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        (first.lock().unwrap().other_attempts, second.lock().unwrap().other_attempts),
        (0, 1)
    );
}

#[tokio::test]
async fn a_last_attempt_keeps_its_id_only_if_an_earlier_attempt_may_have_been_charged() {
    let outage = async |code, has_id| {
        let (cluster, handle, nodes) = two_nodes(None).await;
        let is_local = async || cluster.check(&handle, &CheckArgs::new()).await.unwrap().is_local();
        assert!(!is_local().await);
        nodes.iter().for_each(|node| node.lock().unwrap().code = Some(code));
        assert!(is_local().await && is_local().await);
        assert!(nodes[1].lock().unwrap().other_attempts > 0);
        // An exact decision for a last attempt ends the outage.
        nodes[0].lock().unwrap().code = None;
        assert!(!is_local().await);
        let last_attempts = nodes[0].lock().unwrap().last_attempts.clone();
        assert!(!is_local().await);
        assert_eq!(nodes[0].lock().unwrap().last_attempts, last_attempts);
        assert_eq!(last_attempts[..2], [has_id, false]);
    };
    tokio::join!(outage(Code::UnknownOutcome, true), outage(Code::NoQuorum, false));
}

#[tokio::test]
async fn the_only_attempt_of_a_check_with_a_deadline_is_its_last() {
    let (listener, addr) = listen().await;
    let (client, mut peer) = tokio::join!(
        Client::connect(addr, long_timeout_options()),
        Peer::accept(&listener, 256, 1)
    );
    let client = client.unwrap();
    let (handle, ()) =
        tokio::join!(client.prepare("media", None), peer.prepare(1, &[], WhenUnavailable::Allow));
    assert_eq!(peer.hello, Flags::PERMIT_WAITS);
    let (handle, timed) =
        (handle.unwrap(), CheckArgs::new().deadline(long_timeout_options().deadline));
    let once = timed.clone().once(RequestId { session: 5, sequence: 6 });
    for (args, is_last) in [(CheckArgs::new(), false), (timed, true), (once, false)] {
        let (answer, ()) = tokio::join!(client.check(&handle, &args), async {
            let asked = peer.next().await.unwrap();
            assert_eq!(asked.flags.contains(Flags::LAST_TRY), is_last);
            peer.answer(&asked, &terse(7)).await;
        });
        assert!(!answer.unwrap().is_local());
    }
}

const RESERVATION: ReservationId = ReservationId([9; 16]);

fn reserved() -> Response<'static> {
    let receipt = Some(Receipt { id: RESERVATION, expires_nanos: 1, granted: List::from(&[10]) });
    Response::Check(Answer { receipt, ..ALLOW.into() })
}

fn long_timeout_options() -> Options {
    let minute = Duration::from_secs(60);
    Options { deadline: minute, connect_within: minute, ..Options::default() }
}

#[tokio::test]
async fn a_dropped_reservation_is_settled_or_cancelled_even_if_the_connection_breaks() {
    let (listener, addr) = listen().await;
    let (client, mut peer) = tokio::join!(
        Client::connect(addr, long_timeout_options()),
        Peer::accept(&listener, 256, 1)
    );
    let client = client.unwrap();
    let (handle, ()) =
        tokio::join!(client.prepare("media", None), peer.prepare(1, &[], WhenUnavailable::Allow));
    let (handle, args) = (handle.unwrap(), CheckArgs::new());
    let seven = Step::Settle(List::from(&[Usage { meter: "requests", amount: 7 }]));
    for (noted_costs, step) in [
        (&[][..], Step::Cancel),
        (&[("requests", 3), ("requests", 4)], seven),
        (&[("not_limited", 3)], Step::Settle(List::EMPTY)),
    ] {
        let (answer, ()) = tokio::join!(client.reserve(&handle, &args), async {
            let received = peer.next().await.unwrap();
            peer.answer(&received, &reserved()).await;
        });
        let mut reservation = answer.unwrap().1.unwrap();
        assert_eq!(reservation.granted("requests"), 10);
        noted_costs.iter().for_each(|&(meter, units)| reservation.note(meter, units));
        std::thread::spawn(|| drop(reservation)).join().unwrap();
        peer.expect_step(step).await;
        drop(peer);
        peer = Peer::accept(&listener, 256, 1).await;
        let received = peer.expect_step(step).await;
        let (state, provenance) = (ReservationState::Closed, ALLOW.provenance);
        let closed = FollowUpAnswer { state, provenance, expires_nanos: 0, granted: List::EMPTY };
        peer.answer(&received, &Response::FollowUp(closed)).await;
    }
}

#[test]
fn a_settlement_is_reported_if_its_time_or_its_runtime_ends() {
    for (hours, why) in [(12, "the client has stopped"), (13, "no server answered in time")] {
        let (sender, events) = std::sync::mpsc::channel();
        let on_event: Arc<OnEvent> = Arc::new(move |event| {
            if let Event::NotSettled { reason, .. } = event {
                sender.send(reason.clone()).unwrap();
            }
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (listener, addr) = listen().await;
            let backoff_max = Duration::from_secs(600);
            let options =
                Options { on_event: Some(on_event), backoff_max, ..long_timeout_options() };
            let (client, mut peer) =
                tokio::join!(Client::connect(addr, options), Peer::accept(&listener, 256, 1));
            let client = client.unwrap();
            let prepared = peer.prepare(1, &[], WhenUnavailable::Allow);
            let handle = tokio::join!(client.prepare("media", None), prepared).0.unwrap();
            let args = CheckArgs::new();
            let (answer, ()) = tokio::join!(client.reserve(&handle, &args), async {
                let asked = peer.next().await.unwrap();
                peer.answer(&asked, &reserved()).await;
            });
            let mut reservation = answer.unwrap().1.unwrap();
            reservation.note("requests", 7);

            tokio::time::pause();
            reservation.settle().await.unwrap_err();
            tokio::time::sleep(Duration::from_secs(hours * 3600)).await;
        });
        drop(runtime);

        let expected = format!(
            "stopped sending `settle {RESERVATION} --cost requests=7`, which may have counted: {why}"
        );
        assert_eq!(events.try_iter().collect::<Vec<_>>(), [expected]);
    }
}

/// A gateway drops the future of a request if its caller hangs up.
#[tokio::test]
async fn a_reservation_that_nobody_waits_for_is_cancelled() {
    let (listener, addr) = listen().await;
    let accept = || Peer::accept(&listener, 256, 1);
    let (client, mut peer) = tokio::join!(Client::connect(&addr, long_timeout_options()), accept());
    let client = client.unwrap();
    let (handle, ()) =
        tokio::join!(client.prepare("media", None), peer.prepare(1, &[], WhenUnavailable::Allow));
    let (handle, args) = (handle.unwrap(), CheckArgs::new());
    let received = tokio::select! {
        _ = client.reserve(&handle, &args) => panic!("the server has not answered"),
        received = peer.next() => received.unwrap(),
    };
    peer.answer(&received, &reserved()).await;
    peer.expect_step(Step::Cancel).await;

    let (cluster, mut peer) =
        tokio::join!(Cluster::connect([&addr], long_timeout_options()), accept());
    let cluster = cluster.unwrap();
    let received = tokio::select! {
        _ = cluster.reserve(&handle, &args) => panic!("the server has not answered"),
        received = peer.next() => received.unwrap(),
    };
    let session = SessionAnswer { session: 5, window: 1_024, idle_nanos: 3_600_000_000_000 };
    peer.answer(&received, &Response::Session(session)).await;
    let received = peer.next().await.unwrap();
    peer.answer(&received, &reserved()).await;
    peer.expect_step(Step::Cancel).await;
}

/// Regression: `Cluster::server` panicked once the preferred node was one that had refused every
/// handshake.
#[tokio::test]
async fn a_cluster_describes_a_server_even_if_the_preferred_node_had_no_handshake() {
    let (listener, addr) = listen().await;
    let (refusing, refusing_addr) = listen().await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = refusing.accept().await {
            let assembler = Assembler::new(FRAME_BYTES_MAX);
            let mut peer = Peer { stream, assembler, hello: Flags::default() };
            if let Some(hello) = peer.next().await {
                peer.answer(&hello, &refusal(Code::Unauthenticated)).await;
            }
        }
    });
    let connect = Cluster::connect([&addr, &refusing_addr], long_timeout_options());
    let (cluster, mut peer) = tokio::join!(connect, Peer::accept(&listener, 256, 1));
    let cluster = cluster.unwrap();

    let refuse = async {
        let received = peer.next().await.unwrap();
        peer.answer(&received, &refusal(Code::Overloaded)).await;
    };
    let (prepared, ()) = tokio::join!(cluster.prepare("media", None), refuse);
    let Err(ClientError::Refused(error)) = prepared else { panic!("{prepared:?}") };
    assert_eq!(error.code, Code::Unauthenticated);
    assert_eq!(cluster.server().instance, [1; 16]);
}
