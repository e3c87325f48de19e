//! Tests of the session without sockets, including property tests with random, damaged and split
//! input.

pub(crate) mod fuzz;

#[cfg(test)]
mod delays;
#[cfg(test)]
mod moves;
#[cfg(test)]
mod permit_waits;
#[cfg(test)]
mod plain;
#[cfg(test)]
mod reservations;

use core::task::{Context, Waker};
use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_engine::time::{Nanos, UtcTime};
use tollkeeper_platform::clock::Clock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_platform::tls::sha256;
use tollkeeper_policy::{Permissions, Policy, Principal, Source};
use tollkeeper_protocol::codec::{List, Sparse};
use tollkeeper_protocol::limits::{
    ANSWER_BYTES_MAX, HEADER_BYTES, PROTOCOL_ERRORS_MAX, TERSE_BYTES, TIED_PERMITS_MAX,
};
use tollkeeper_protocol::request::{
    Adjust, AdjustInline, BatchRequest, Check, CheckInline, Form, Hello, InlineLimit, InlineQuota,
    Intent, Ping, Prepare, Release, Renew, Reply, Request, Set,
};
use tollkeeper_protocol::response::Detail;
use tollkeeper_protocol::status::Align;
use tollkeeper_protocol::usage::UsageAnswer;
use tollkeeper_protocol::{Decision, Flags, Op, PermitId, RequestId, Response, Retry};
use tollkeeper_service::tests::{Log, moment, reload};
use tollkeeper_service::{Service, TokenValidity};

use crate::port_access::PortAccess;

use super::*;

/// The maximum number of bytes that one call may append: the write buffer may be almost full when
/// the last replies, some of them long, are added.
const OUT_BYTES_MAX: usize = WRITE_BUFFER_BYTES_MAX
    + LONG_REPLIES_MAX * ANSWER_BYTES_MAX
    + IN_FLIGHT_MAX * (HEADER_BYTES + TERSE_BYTES);

/// Bytes of the body that the API `wide` sends with a denial.
const BODY_BYTES: usize = 60_000;

fn service() -> Arc<Service> {
    service_for(1000)
}

fn service_for(keys_max: u64) -> Arc<Service> {
    let body = "x".repeat(BODY_BYTES);
    let text = format!(
        "schema = 1\n[api.narrow]\nclass.all = ['GET *']\n[api.narrow.limit]\n\
         team = {{ on = 'all', per = ['team'], bucket = '3/min' }}\n\
         [api.wide]\nclass.all = ['GET *']\n[api.wide.limit]\n\
         team = {{ on = 'all', per = ['team'], bucket = '3/min' }}\n\
         user = {{ on = 'all', per = ['user'], fixed = '5/day' }}\n\
         [api.wide.denied]\nbody = '\"{body}\"'\n"
    );
    service_with(&text, keys_max)
}

fn service_with(text: &str, keys_max: u64) -> Arc<Service> {
    let seed = Seed::new([7; 16]);
    let policy = Policy::compile(&[Source { name: "laws", text }], &seed).unwrap();
    let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
    Service::new(keys_max, 10, [9; 16], &seed, Clock::start(), loaded).unwrap()
}

/// A client and its session on the server. Time passes only when the test says so.
struct TestClient {
    now: Now,
    /// How far the clock advances whenever the server reads it.
    tick: Nanos,
    session: Session,
    workspace: Workspace,
    unread: Vec<u8>,
    out: Vec<u8>,
    frames: usize,
    closed: bool,
}

impl TestClient {
    fn new(service: &Arc<Service>) -> Self {
        Self {
            now: moment(),
            tick: Nanos::ZERO,
            session: Session::new(Client::trusted(Permissions::ALL.difference(Permissions::ADMIN))),
            workspace: Workspace::new(Decider::new(Protocol::Binary, Arc::clone(service))),
            unread: Vec::new(),
            out: Vec::new(),
            frames: 0,
            closed: false,
        }
    }

    /// Lets time pass.
    fn pass(&mut self, nanos: u64) {
        self.now = self.now.after(Nanos::new(nanos));
        self.workspace.decider.service.clock().sync_to_entry(self.now);
    }

    /// The clock of one call of the session.
    fn clock(&self) -> impl FnMut() -> Now + use<> {
        let (mut now, tick) = (self.now, self.tick);
        move || {
            let read = now;
            now = now.after(tick);
            read
        }
    }

    /// Closes the connection, as its `Drop` does.
    fn close(&mut self) {
        let clock = &mut DecisionClock::new(self.clock());
        self.session.end(&self.workspace.decider.service, clock);
        self.session =
            Session::new(Client::trusted(Permissions::ALL.difference(Permissions::ADMIN)));
        self.send(&hello());
    }

    /// Sends bytes. The session handles them as a connection would after one read.
    fn send(&mut self, bytes: &[u8]) {
        self.unread.extend_from_slice(bytes);
        let mut more = !self.closed;
        while more {
            let mut out = Vec::new();
            let clock = &mut DecisionClock::new(self.clock());
            let progress =
                self.session.handle_bytes(&mut self.workspace, clock, &self.unread, &mut out);
            if progress.is_pending && self.poll_wait(&mut out).is_none() {
                return;
            }
            assert!(progress.replies <= IN_FLIGHT_MAX);
            assert!(out.len() <= OUT_BYTES_MAX, "{} bytes", out.len());
            assert!(!progress.has_more || progress.consumed > 0, "no progress");
            self.unread.drain(..progress.consumed);
            self.record(progress, out);
            more = progress.has_more && !self.closed;
        }
    }

    fn record(&mut self, progress: ParseProgress, mut out: Vec<u8>) {
        self.out.append(&mut out);
        self.frames += progress.replies;
        self.closed |= progress.should_close;
    }

    /// Writes the replies that wait for the cluster, if it has decided.
    fn poll_wait(&mut self, out: &mut Vec<u8>) -> Option<ParseProgress> {
        let context = &mut Context::from_waker(Waker::noop());
        let read = self.session.poll_decided(&mut self.workspace, context)?;
        let (progress, clock) = (read.progress, &mut DecisionClock::new(self.clock()));
        self.session.write_replies(read, &mut self.workspace, clock, out);
        Some(progress)
    }

    /// Writes the replies that waited for the cluster, which must have decided.
    fn finish_wait(&mut self) {
        let mut out = Vec::new();
        let progress = self.poll_wait(&mut out).expect("the cluster has decided");
        self.unread.drain(..progress.consumed);
        self.record(progress, out);
    }

    /// Checks that each reply is a frame that a client understands, and that no reply follows the
    /// error that closes the connection.
    fn assert_replies(&self) {
        let (mut rest, mut answers, mut closes) = (&self.out[..], 0, false);
        while let Some((frame, bytes)) = next_frame(rest, ANSWER_BYTES_MAX).unwrap() {
            assert!(!closes, "a reply follows the error that closes the connection");
            let message = frame.message();
            if message.op == Op::USAGE.answer() {
                let usage = UsageAnswer::decode(&message).unwrap();
                serde_json::from_slice::<serde_json::Value>(usage.json).unwrap();
            } else if let Response::Error(error) = Response::decode(&message).unwrap() {
                closes = error.closes;
            }
            answers += 1;
            rest = &rest[bytes..];
        }
        assert!(rest.is_empty());
        assert_eq!(closes, self.closed);
        match closes {
            false => assert_eq!(answers, self.frames),
            // The error that closes may come on top: it belongs to no frame.
            true => assert!(answers <= self.frames + 1),
        }
    }
}

fn encode(request: &Request<'_>, call: u64, out: &mut Vec<u8>) {
    request.encode(Envelope::Call(call), out).unwrap();
}

fn hello() -> Vec<u8> {
    hello_with(b"")
}

/// A HELLO with this token, unless it is empty.
fn hello_with(token: &[u8]) -> Vec<u8> {
    let hello = Hello {
        version_min: 1,
        version_max: 1,
        client: "laws",
        credential_scheme: if token.is_empty() { 0 } else { Hello::TOKEN },
        credential: token,
    };
    let mut out = Vec::new();
    encode(&Request::Hello(hello), 1, &mut out);
    out
}

/// A valid request. It has one of a few names and keys, so that requests share counters.
#[derive(Clone, Debug)]
enum TestRequest {
    Ping(Vec<u8>),
    Prepare(bool),
    Check(Intent, Form, usize, Option<u64>, Option<u64>, Vec<Option<Vec<u8>>>),
    Set(usize, u64, Vec<Option<Vec<u8>>>),
    Adjust(usize, i64, bool, Vec<Option<Vec<u8>>>),
    AdjustInline(i64, u8, u8),
    /// Of a permit that does not exist. The flag says whether the client wants a reply.
    Release(bool),
    /// Like `Release`.
    Renew(bool),
    Session,
    Inline(Intent, bool, Vec<(u64, u8, u8)>),
    Batch(Vec<TestRequest>),
}

/// API and class of the handles. The first has a single counter; the second finds its class by
/// route.
const HANDLES: [(&str, Option<&str>); 2] = [("narrow", Some("all")), ("wide", None)];

fn single_request() -> impl Strategy<Value = TestRequest> {
    let intent = || prop_oneof![Just(Intent::Charge), Just(Intent::Peek)];
    let form = any::<(bool, bool)>().prop_map(|(numbers, rendered)| Form { numbers, rendered });
    let value = prop_oneof![
        Just(b"GET".to_vec()),
        Just(b"POST".to_vec()),
        Just(b"/v1/images".to_vec()),
        vec(any::<u8>(), 0..4),
    ];
    let values = vec(option::weighted(0.9, value), 4);
    let deadline = option::weighted(0.1, prop_oneof![Just(0), Just(u64::MAX)]);
    prop_oneof![
        (intent(), form, 0..2usize, option::weighted(0.2, 0..4u64), deadline, values).prop_map(
            |(intent, form, api, cost, deadline, values)| {
                TestRequest::Check(intent, form, api, cost, deadline, values)
            }
        ),
        (intent(), any::<bool>(), vec((0..4u64, 0..7u8, 0..3u8), 1..4))
            .prop_map(|(intent, numbers, limits)| TestRequest::Inline(intent, numbers, limits)),
        (-4..4i64, 0..7u8, 0..3u8)
            .prop_map(|(units, kind, key)| TestRequest::AdjustInline(units, kind, key)),
        Just(TestRequest::Release(true)),
        Just(TestRequest::Renew(true)),
    ]
}

fn any_request() -> impl Strategy<Value = TestRequest> {
    let values = vec(option::weighted(0.9, vec(any::<u8>(), 0..4)), 4);
    prop_oneof![
        1 => vec(any::<u8>(), 0..64).prop_map(TestRequest::Ping),
        1 => any::<bool>().prop_map(TestRequest::Prepare),
        1 => (0..2usize, 0..6u64, values.clone())
            .prop_map(|(api, used, values)| TestRequest::Set(api, used, values)),
        1 => (0..2usize, -6..6i64, any::<bool>(), values)
            .prop_map(|(api, units, reply, values)| TestRequest::Adjust(api, units, reply, values)),
        1 => any::<bool>().prop_map(TestRequest::Release),
        1 => any::<bool>().prop_map(TestRequest::Renew),
        1 => Just(TestRequest::Session),
        1 => vec(single_request(), 1..6).prop_map(TestRequest::Batch),
        6 => single_request(),
    ]
}

/// Passes the request to `take`, with the handles of this service.
fn with_request(service: &Service, request: &TestRequest, f: impl FnOnce(&Request<'_>)) {
    let loaded = service.loaded();
    let handle = |api: usize| loaded.policy.find_handle(HANDLES[api].0, HANDLES[api].1).unwrap();
    let borrow = |values: &'_ [Option<Vec<u8>>], api: usize| -> Vec<Option<Vec<u8>>> {
        values[..handle(api).slots().len().min(values.len())].to_vec()
    };
    match request {
        TestRequest::Ping(payload) => f(&Request::Ping(Ping { payload })),
        TestRequest::Prepare(known) => {
            let api = if *known { "narrow" } else { "none" };
            f(&Request::Prepare(Prepare { api, class: None }));
        }
        TestRequest::Check(intent, form, api, cost, deadline_nanos, values) => {
            let (handle, values) = (handle(*api), borrow(values, *api));
            let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
            let costs: Vec<u64> = cost.iter().copied().collect();
            f(&Request::Check(Check {
                intent: *intent,
                form: *form,
                tied: false,
                no_forward: false,
                handle: handle.number(),
                layout: handle.layout(),
                id: None,
                deadline_nanos: *deadline_nanos,
                costs: List::from(&costs[..]),
                values: Sparse::from(&values[..]),
            }));
        }
        TestRequest::Set(api, used, values) => {
            let (handle, values) = (handle(*api), borrow(values, *api));
            let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
            f(&Request::Set(Set {
                handle: handle.number(),
                layout: handle.layout(),
                used: *used,
                limit: None,
                id: None,
                reply: Reply::Wanted,
                values: Sparse::from(&values[..]),
            }));
        }
        TestRequest::Adjust(api, units, wants_reply, values) => {
            let (handle, values) = (handle(*api), borrow(values, *api));
            let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
            f(&Request::Adjust(Adjust {
                handle: handle.number(),
                layout: handle.layout(),
                units: *units,
                charged_at: (units % 2 == 0).then(|| moment().time.as_nanos()),
                limit: None,
                id: None,
                reply: reply(*wants_reply),
                values: Sparse::from(&values[..]),
            }));
        }
        TestRequest::AdjustInline(units, kind, key) => {
            let key = [*key];
            let limit = InlineLimit { cost: 0, quota: inline_quota(*kind), key: &key };
            f(&Request::AdjustInline(AdjustInline {
                units: *units,
                charged_at: (units % 2 == 0).then(|| moment().time.as_nanos()),
                id: None,
                reply: Reply::Wanted,
                limit,
            }));
        }
        TestRequest::Release(wants_reply) => {
            let permit = PermitId([7; 16]);
            f(&Request::Release(Release { permit, reply: reply(*wants_reply) }));
        }
        TestRequest::Renew(wants_reply) => {
            let permit = PermitId([7; 16]);
            f(&Request::Renew(Renew { permit, lease_nanos: None, reply: reply(*wants_reply) }));
        }
        TestRequest::Session => f(&Request::Session),
        TestRequest::Inline(intent, numbers, limits) => {
            let keys: Vec<[u8; 1]> = limits.iter().map(|(_, _, key)| [*key]).collect();
            let limits: Vec<_> = limits
                .iter()
                .zip(&keys)
                .map(|((cost, kind, _), key)| InlineLimit {
                    cost: *cost,
                    quota: inline_quota(*kind),
                    key,
                })
                .collect();
            f(&Request::CheckInline(CheckInline {
                intent: *intent,
                form: Form { numbers: *numbers, rendered: false },
                tied: false,
                no_forward: false,
                id: None,
                deadline_nanos: None,
                limits: List::from(&limits[..]),
            }));
        }
        TestRequest::Batch(_) => {}
    }
}

fn inline_quota(kind: u8) -> InlineQuota {
    let (units, window_nanos) = (3, 60_000_000_000);
    match kind {
        0 => InlineQuota::Bucket { units, window_nanos, burst: 5 },
        1 => InlineQuota::Fixed { units, window_nanos, align: Align::Clock },
        2 => InlineQuota::Fixed { units, window_nanos, align: Align::First },
        3 => InlineQuota::Sliding { units, window_nanos },
        4 => InlineQuota::Concurrent { units, lease_nanos: window_nanos },
        5 => InlineQuota::Level { units },
        _ => InlineQuota::Cap { units },
    }
}

fn reply(wants_reply: bool) -> Reply {
    if wants_reply { Reply::Wanted } else { Reply::None }
}

/// HELLO, and then a valid frame for each request.
fn stream(service: &Service, requests: &[TestRequest]) -> Vec<u8> {
    let mut stream = hello();
    for (call, request) in (2..).zip(requests) {
        if let TestRequest::Batch(items) = request {
            let mut batch = BatchRequest::begin(call, &mut stream);
            for item in items {
                with_request(service, item, |request| batch.push(request).unwrap());
            }
            batch.finish();
        } else {
            with_request(service, request, |request| encode(request, call, &mut stream));
        }
    }
    stream
}

/// A frame with a correct length and usually a known operation. Flags and body are random.
fn random_frame() -> impl Strategy<Value = Vec<u8>> {
    let op = prop_oneof![4 => 0u16..0x30, 1 => any::<u16>()];
    let flags = prop_oneof![3 => Just(0u16), 2 => 0u16..16, 1 => any::<u16>()];
    let body = vec(prop_oneof![Just(0u8), 0u8..4, any::<u8>()], 0..120);
    (op, flags, any::<u64>(), body).prop_map(|(op, flags, call, body)| {
        let mut frame = ((HEADER_BYTES + body.len()) as u32).to_le_bytes().to_vec();
        frame.extend_from_slice(&op.to_le_bytes());
        frame.extend_from_slice(&flags.to_le_bytes());
        frame.extend_from_slice(&call.to_le_bytes());
        frame.extend_from_slice(&body);
        frame
    })
}

/// Cuts `bytes` into pieces. A cut is a position in 65,536ths of the length.
fn cut_at<'a>(bytes: &'a [u8], cuts: &[u16]) -> Vec<&'a [u8]> {
    let position = |cut: &u16| bytes.len() * usize::from(*cut) / 65_536;
    let mut cuts: Vec<usize> = cuts.iter().map(position).chain([0, bytes.len()]).collect();
    cuts.sort_unstable();
    cuts.windows(2).map(|pair| &bytes[pair[0]..pair[1]]).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(24, 128, 128)))]

    #[test]
    fn random_bytes_get_valid_replies_or_a_close(
        greets: bool,
        bytes in vec(any::<u8>(), 0..600),
        cuts in vec(any::<u16>(), 0..4),
    ) {
        let mut client = TestClient::new(&service());
        let mut input = if greets { hello() } else { Vec::new() };
        input.extend_from_slice(&bytes);
        cut_at(&input, &cuts).into_iter().for_each(|piece| client.send(piece));
        client.assert_replies();
    }

    #[test]
    fn each_random_frame_gets_a_reply_or_a_close(
        frames in vec(random_frame(), 0..40),
        cuts in vec(any::<u16>(), 0..4),
    ) {
        let mut client = TestClient::new(&service());
        let input = [hello(), frames.concat()].concat();
        cut_at(&input, &cuts).into_iter().for_each(|piece| client.send(piece));
        client.assert_replies();
    }

    #[test]
    fn each_damaged_frame_gets_a_reply_or_a_close(
        requests in vec(any_request(), 1..20),
        damaged in vec((any::<u16>(), any::<u8>()), 1..8),
    ) {
        let service = service();
        let mut input = stream(&service, &requests);
        for (at, byte) in damaged {
            let at = input.len() * usize::from(at) / 65_536;
            input[at] = byte;
        }
        let mut client = TestClient::new(&service);
        client.send(&input);
        client.assert_replies();
    }

    #[test]
    fn a_stream_cut_into_pieces_gets_the_same_replies(
        requests in vec(any_request(), 1..60),
        cuts in vec(any::<u16>(), 0..12),
    ) {
        let (one, other) = (service(), service());
        let input = stream(&one, &requests);
        let (mut whole, mut pieces) = (TestClient::new(&one), TestClient::new(&other));
        whole.send(&input);
        cut_at(&input, &cuts).into_iter().for_each(|piece| pieces.send(piece));
        whole.assert_replies();
        prop_assert!(!whole.closed && whole.unread.is_empty());
        let wants_reply = |request: &&TestRequest| {
            use TestRequest::{Adjust, Release, Renew};
            !matches!(request, Adjust(_, _, false, _) | Release(false) | Renew(false))
        };
        // HELLO gets one too.
        prop_assert_eq!(whole.frames, 1 + requests.iter().filter(wants_reply).count());
        prop_assert!(whole.out == pieces.out, "the replies differ");
    }
}

/// The replies as text, without their position in the log.
fn without_log_position(out: &[u8]) -> Vec<String> {
    fn text(response: &Response<'_>) -> String {
        if let Response::Batch(batch) = response {
            let items = batch.items.iter().map(|item| text(&Response::decode(&item).unwrap()));
            return items.collect::<Vec<String>>().join(", ");
        }
        let text = format!("{response:?}");
        let mut parts = text.split("Provenance {");
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |all, part| all + part.split_once('}').map_or(part, |(_, rest)| rest))
    }
    let (mut rest, mut answers) = (out, Vec::new());
    while let Some((frame, bytes)) = next_frame(rest, ANSWER_BYTES_MAX).unwrap() {
        answers.push(text(&Response::decode(&frame.message()).unwrap()));
        rest = &rest[bytes..];
    }
    answers
}

/// The same request, changed so that a cluster must answer it like a single node. A peek becomes a
/// check, because a cluster answers peeks after all other requests of their read. A deadline that
/// lies ahead is removed, because such a request is decided after the others, at a later time.
fn comparable(request: TestRequest) -> TestRequest {
    match request {
        TestRequest::Check(_, form, api, cost, Some(1..), values) => {
            TestRequest::Check(Intent::Charge, form, api, cost, None, values)
        }
        TestRequest::Check(_, form, api, cost, deadline, values) => {
            TestRequest::Check(Intent::Charge, form, api, cost, deadline, values)
        }
        TestRequest::Inline(_, numbers, limits) => {
            TestRequest::Inline(Intent::Charge, numbers, limits)
        }
        TestRequest::Batch(items) => {
            TestRequest::Batch(items.into_iter().map(comparable).collect())
        }
        other => other,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(24, 128, 128)))]

    #[test]
    fn a_cluster_answers_like_a_standalone_node(
        requests in vec(any_request().prop_map(comparable), 1..40),
        cuts in vec(any::<u16>(), 0..8),
    ) {
        let (one, other) = (service(), service());
        let _log = Log::decides_for(&other);
        let input = stream(&one, &requests);
        let (mut alone, mut clustered) = (TestClient::new(&one), TestClient::new(&other));
        alone.send(&input);
        cut_at(&input, &cuts).into_iter().for_each(|piece| clustered.send(piece));
        clustered.assert_replies();
        prop_assert_eq!(without_log_position(&alone.out), without_log_position(&clustered.out));
    }
}

/// Regression: a batch that wanted no reply got one.
/// `USAGE` has the body of a check, so one damaged byte can turn a check into a valid request.
#[test]
fn a_check_whose_op_is_changed_to_usage_gets_the_usage() {
    let service = service();
    let form = Form { numbers: false, rendered: false };
    let check = TestRequest::Check(Intent::Charge, form, 0, None, None, vec![None; 4]);
    let mut input = stream(&service, &[check]);
    input[hello().len() + 4] = Op::USAGE.0 as u8;

    let mut client = TestClient::new(&service);
    client.send(&input);
    client.assert_replies();
    let (_, hello_bytes) = next_frame(&client.out, ANSWER_BYTES_MAX).unwrap().unwrap();
    let (reply, _) = next_frame(&client.out[hello_bytes..], ANSWER_BYTES_MAX).unwrap().unwrap();
    assert_eq!(reply.message().op, Op::USAGE.answer());
}

#[test]
fn a_batch_that_wants_no_reply_is_applied_and_gets_none() {
    let service = service();
    let check = TestRequest::Inline(Intent::Charge, true, vec![(1, 0, 1)]);
    let batch = stream(&service, &[TestRequest::Batch(vec![check.clone()])]);
    let mut silent = batch.clone();
    silent[hello().len() + 6] = Flags::NO_REPLY.0 as u8;
    let mut client = TestClient::new(&service);
    client.send(&silent);
    client.assert_replies();
    assert_eq!(client.frames, 1);
    client.send(&batch[hello().len()..]);
    client.assert_replies();
    let answers = without_log_position(&client.out);
    assert!(answers[1].contains("remaining: 3"), "the first was not charged: {answers:?}");
}

/// Regression: the session once decided all requests of a read before it counted the bytes of their
/// replies. With as many rendered denials as may be in flight, that came to 15 MB.
#[test]
fn long_replies_stop_at_the_write_buffers_maximum() {
    let service = service();
    let values: Vec<_> = [&b"GET"[..], b"/", b"t", b"u"].map(|value| Some(value.to_vec())).into();
    let request = TestRequest::Check(Intent::Charge, Form::FULL, 1, None, None, values);
    let input = stream(&service, &vec![request; IN_FLIGHT_MAX]);
    let mut client = TestClient::new(&service);
    client.send(&input);
    client.assert_replies();
    assert!(client.out.len() > 250 * BODY_BYTES);
}

/// Regression: checks behind the sixteenth protocol error of a read were charged, and answered
/// after the error that closes the connection.
#[test]
fn checks_after_the_error_that_closes_are_not_charged() {
    let service = service();
    let check = |key| TestRequest::Inline(Intent::Charge, true, vec![(1, 0, key)]);
    let mut input = stream(&service, &[check(0)]);
    let mut bad = Vec::new();
    with_request(&service, &check(1), |request| encode(request, 100, &mut bad));
    // CHECK_INLINE does not allow the flag RENDERED.
    bad[6] = Flags::RENDERED.0 as u8;
    input.extend_from_slice(&bad.repeat(PROTOCOL_ERRORS_MAX));
    with_request(&service, &check(1), |request| encode(request, 200, &mut input));
    let mut client = TestClient::new(&service);
    client.send(&input);
    client.assert_replies();
    assert!(client.closed);

    let mut other = TestClient::new(&service);
    other.send(&stream(&service, &[check(1)]));
    let (_, hello_bytes) = next_frame(&other.out, ANSWER_BYTES_MAX).unwrap().unwrap();
    let (frame, _) = next_frame(&other.out[hello_bytes..], ANSWER_BYTES_MAX).unwrap().unwrap();
    let Ok(Response::Check(response_future)) = Response::decode(&frame.message()) else {
        panic!("not a reply to a check")
    };
    assert_eq!(response_future.terse.decision, Decision::Allow);
    let throttle_params = response_future.numbers.unwrap();
    assert_eq!(throttle_params.limits.iter().next().unwrap().remaining, 4);
}

/// Sends `request` and passes the first reply to `read`.
fn reply_to<T>(
    client: &mut TestClient,
    request: &Request<'_>,
    read: impl FnOnce(Response<'_>) -> T,
) -> T {
    let (mut input, before) = (Vec::new(), client.out.len());
    encode(request, 9, &mut input);
    client.send(&input);
    let (frame, _) = next_frame(&client.out[before..], ANSWER_BYTES_MAX).unwrap().unwrap();
    read(Response::decode(&frame.message()).unwrap())
}

fn open_session(client: &mut TestClient) -> u64 {
    reply_to(client, &Request::Session, |response| match response {
        Response::Session(answer) => answer.session,
        other => panic!("{other:?}"),
    })
}

/// Checks one inline limit with a request id. Returns whether it was allowed, the remaining units,
/// and the permit.
fn check_once(
    client: &mut TestClient,
    quota: InlineQuota,
    id: Option<RequestId>,
) -> (bool, u64, Option<PermitId>) {
    let limits = [InlineLimit { cost: 1, quota, key: b"k" }];
    let check = CheckInline {
        intent: Intent::Charge,
        form: Form::NUMBERS,
        tied: false,
        no_forward: false,
        id,
        deadline_nanos: None,
        limits: List::from(&limits),
    };
    reply_to(client, &Request::CheckInline(check), |response| match response {
        Response::Check(response_future) => {
            let throttle_params = response_future.numbers.unwrap();
            let remaining = throttle_params.limits.iter().next().unwrap().remaining;
            let allowed = response_future.terse.decision == Decision::Allow;
            (allowed, remaining, response_future.permit.map(|permit| permit.id))
        }
        other => panic!("{other:?}"),
    })
}

proptest! {
    /// Two connections send checks of one session of request ids, some of them repeatedly and in
    /// any order. A check that is allowed is charged once. Repeating it is allowed too, and returns
    /// the same permit.
    #[test]
    fn a_repeated_check_with_a_request_id_is_charged_once(
        tries in vec((any::<bool>(), option::weighted(0.9, 1..12u64)), 1..60),
    ) {
        let service = service();
        let mut clients = [TestClient::new(&service), TestClient::new(&service)];
        clients.iter_mut().for_each(|client| client.send(&hello()));
        let session = open_session(&mut clients[0]);
        let quota = InlineQuota::Concurrent { units: 8, lease_nanos: 60_000_000_000 };
        let (mut charged, mut granted) = (0, BTreeMap::new());
        for (second, sequence) in tries {
            let id = sequence.map(|sequence| RequestId { session, sequence });
            let client = &mut clients[usize::from(second)];
            let (allowed, remaining, permit) = check_once(client, quota, id);
            let known = sequence.and_then(|sequence| granted.get(&sequence).copied());
            let fits = known.is_some() || charged < 8;
            charged += u64::from(fits && known.is_none());
            prop_assert_eq!((allowed, remaining), (fits, 8 - charged));
            prop_assert_eq!(permit.is_some(), fits);
            if let Some(known) = known {
                prop_assert_eq!(permit, Some(known));
            }
            if let (Some(sequence), Some(permit)) = (sequence, permit) {
                granted.insert(sequence, permit);
            }
        }
    }
}

/// What clients do with checks that have a request id and are tied to their connection.
#[derive(Clone, Copy, Debug)]
enum TiedStep {
    /// Sends the check with this sequence over one of the connections.
    Check(usize, u64),
    /// Releases the permit of this check.
    Release(u64),
    /// Closes a connection, and connects again.
    Close(usize),
    /// Advances time by the given number of seconds.
    Pass(u64),
}

fn tied_step() -> impl Strategy<Value = TiedStep> {
    prop_oneof![
        6 => (0..3usize, 0..6u64).prop_map(|(client, check)| TiedStep::Check(client, check)),
        1 => (0..6u64).prop_map(TiedStep::Release),
        2 => (0..3usize).prop_map(TiedStep::Close),
        1 => (1..40u64).prop_map(TiedStep::Pass),
    ]
}

/// A check as a plain model knows it.
#[derive(Clone, Debug, Default)]
struct ModelCheck {
    /// The permit that it holds.
    permit: Option<PermitId>,
    /// The connections whose answers named the permit.
    connections: Vec<usize>,
    /// When the permit ends, or the last one ended, in seconds. `None`: it never had one.
    ends_at: Option<u64>,
}

/// Sends a tied check of a concurrency limit for three and of a limit that never denies. Returns
/// whether it was allowed, what remains of both limits, and the permit.
fn check_tied(client: &mut TestClient, id: RequestId) -> (bool, Vec<u64>, Option<PermitId>) {
    let held = InlineQuota::Concurrent { units: 3, lease_nanos: 60_000_000_000 };
    let limits = [held, InlineQuota::Level { units: 1000 }];
    let limits = limits.map(|quota| InlineLimit { cost: 1, quota, key: b"k" });
    let check = CheckInline {
        intent: Intent::Charge,
        form: Form::NUMBERS,
        tied: true,
        no_forward: false,
        id: Some(id),
        deadline_nanos: None,
        limits: List::from(&limits),
    };
    reply_to(client, &Request::CheckInline(check), |response| match response {
        Response::Check(response_future) => {
            let throttle_params = response_future.numbers.unwrap();
            let remaining = throttle_params.limits.iter().map(|limit| limit.remaining).collect();
            let allowed = response_future.terse.decision == Decision::Allow;
            (allowed, remaining, response_future.permit.map(|permit| permit.id))
        }
        other => panic!("{other:?}"),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(tiered(48, 256, 256)))]

    /// However often a check is sent, and whichever connection closes: a check that is allowed
    /// holds a permit until the last of its connections has closed, no more permits are held than
    /// the limit has, and other limits are charged once.
    ///
    /// Regression: a check that was sent again after its first connection had died was allowed
    /// without a permit. If it was sent before, its permit vanished with the first connection.
    #[test]
    fn a_repeated_check_holds_a_permit_until_its_last_connection_closes(
        in_cluster: bool, steps in vec(tied_step(), 1..60),
    ) {
        let service = service();
        let _log = in_cluster.then(|| Log::decides_for(&service));
        let mut clients = [(); 3].map(|()| TestClient::new(&service));
        clients.iter_mut().for_each(|client| client.send(&hello()));
        let session = open_session(&mut clients[0]);
        let (mut checks, mut now) = (vec![ModelCheck::default(); 6], 0);
        for step in steps {
            match step {
                TiedStep::Pass(seconds) => {
                    now += seconds;
                    clients.iter_mut().for_each(|client| client.pass(seconds * 1_000_000_000));
                    for check in checks.iter_mut().filter(|check| check.ends_at <= Some(now)) {
                        (check.permit, check.connections) = (None, Vec::new());
                    }
                }
                TiedStep::Close(closed) => {
                    clients[closed].close();
                    for check in checks.iter_mut().filter(|check| check.permit.is_some()) {
                        check.connections.retain(|client| *client != closed);
                        if check.connections.is_empty() {
                            (check.permit, check.ends_at) = (None, Some(now));
                        }
                    }
                }
                TiedStep::Release(check) => {
                    let check = &mut checks[check as usize];
                    let Some(permit) = check.permit.take() else { continue };
                    check.connections.clear();
                    let release = Request::Release(Release { permit, reply: Reply::Wanted });
                    let released = reply_to(&mut clients[0], &release, |response| match response {
                        Response::Release(answer) => answer.units,
                        other => panic!("{other:?}"),
                    });
                    prop_assert_eq!(released, 1);
                }
                TiedStep::Check(client, which) => {
                    let id = RequestId { session, sequence: which + 1 };
                    let (allowed, remaining, permit) = check_tied(&mut clients[client], id);
                    let held = checks.iter().filter(|check| check.permit.is_some()).count();
                    let check = &mut checks[which as usize];
                    // An old frame that arrives after the client has released the permit.
                    let is_over = check.permit.is_none() && check.ends_at > Some(now);
                    let fits = check.permit.is_some() || is_over || held < 3;
                    prop_assert_eq!((allowed, permit.is_some()), (fits, fits && !is_over));
                    if check.permit.is_some() {
                        prop_assert_eq!(permit, check.permit);
                    }
                    if permit.is_some() {
                        check.connections.push(client);
                        (check.permit, check.ends_at) = (permit, Some(now + 60));
                    }
                    let held = checks.iter().filter(|check| check.permit.is_some()).count();
                    let charged = checks.iter().filter(|check| check.ends_at.is_some()).count();
                    prop_assert_eq!(remaining, [3 - held as u64, 1000 - charged as u64]);
                }
            }
        }
    }
}

#[test]
fn an_unknown_session_is_an_error_even_if_the_limits_fail_open() {
    let service = service();
    let mut client = TestClient::new(&service);
    client.send(&hello());
    let values: [Option<&[u8]>; 4] = [Some(b"GET"), Some(b"/"), Some(b"t"), Some(b"u")];
    let loaded = service.loaded();
    for (api, class) in HANDLES {
        let handle = loaded.policy.find_handle(api, class).unwrap();
        let slots = handle.slots().len().min(values.len());
        let check = Check {
            intent: Intent::Charge,
            form: Form::FULL,
            tied: false,
            no_forward: false,
            id: Some(RequestId { session: 1, sequence: 1 }),
            handle: handle.number(),
            layout: handle.layout(),
            deadline_nanos: None,
            costs: List::EMPTY,
            values: Sparse::from(&values[..slots]),
        };
        reply_to(&mut client, &Request::Check(check), |response| match response {
            Response::Error(error) => assert_eq!(error.code, Code::UnknownSession, "{api}"),
            other => panic!("{other:?}"),
        });
        let id = Some(RequestId { session: open_session(&mut client), sequence: 1 });
        let again: Vec<_> = (0..2)
            .map(|_| {
                reply_to(&mut client, &Request::Check(Check { id, ..check }), |response| {
                    let Response::Check(response_future) = response else { panic!("{response:?}") };
                    let throttle_params = response_future.numbers.unwrap();
                    let remaining: Vec<u64> =
                        throttle_params.limits.iter().map(|limit| limit.remaining).collect();
                    (
                        response_future.terse.decision,
                        remaining,
                        response_future.rendered.unwrap().body.map(<[u8]>::to_vec),
                    )
                })
            })
            .collect();
        assert_eq!(again[0], again[1], "{api}");
    }
}

/// Ids that were answered from memory leave a gap in the sequences. The limit here uses the log, so
/// the flag changes nothing.
#[test]
fn a_check_that_may_forget_its_id_is_charged_once_by_the_log() {
    for is_clustered in [false, true] {
        let service = service();
        let _log = is_clustered.then(|| Log::decides_for(&service));
        let mut client = TestClient::new(&service);
        client.send(&hello());
        let (session, loaded) = (open_session(&mut client), service.loaded());
        let handle = loaded.policy.find_handle("narrow", Some("all")).unwrap();
        let values = [Some(&b"t"[..])];
        let check = |sequence| Check {
            intent: Intent::Charge,
            form: Form::NUMBERS,
            tied: false,
            no_forward: false,
            id: Some(RequestId { session, sequence }),
            handle: handle.number(),
            layout: handle.layout(),
            deadline_nanos: None,
            costs: List::EMPTY,
            values: Sparse::from(&values[..]),
        };
        let remaining = |response: Response<'_>| {
            let Response::Check(response_future) = response else { panic!("{response:?}") };
            assert!(!response_future.terse.provenance.is_from_memory());
            response_future.numbers.unwrap().limits.iter().next().unwrap().remaining
        };
        for (sequence, left) in [(1, 2), (5_000_000_000, 1)] {
            let (mut first, before) = (Vec::new(), client.out.len());
            check(sequence).encode_first_try(Envelope::Call(9), &mut first).unwrap();
            client.send(&first);
            let (frame, _) = next_frame(&client.out[before..], ANSWER_BYTES_MAX).unwrap().unwrap();
            assert_eq!(remaining(Response::decode(&frame.message()).unwrap()), left);
            assert_eq!(reply_to(&mut client, &Request::Check(check(sequence)), remaining), left);
        }
    }
}

/// A client whose connection holds this many tied permits.
fn client_with_tied(service: &Arc<Service>, permits: usize) -> TestClient {
    let mut client = TestClient::new(service);
    client.send(&hello());
    client.out.clear();
    let quota = Quota::concurrent(1 << 20, Nanos::from_secs(3600)).unwrap();
    let key = service.inline().concurrent.key_of_one(b"held");
    let charge = [Charge::new(key, quota, 1, LimitId::INLINE)];
    let (table, mut readings) = (service.state().table(), Vec::new());
    for _ in 0..permits {
        let decision =
            table.pin().check(&charge, &mut DecisionClock::new(moment), &mut readings).unwrap();
        client
            .session
            .tied_permits
            .push(TiedPermit { permit: decision.permit.unwrap().id, id: None });
    }
    client
}

fn inline_check(quota: InlineQuota, tied: bool, call: u64, out: &mut Vec<u8>) {
    inline_check_within(None, quota, tied, call, out);
}

fn inline_check_within(
    deadline_nanos: Option<u64>,
    quota: InlineQuota,
    tied: bool,
    call: u64,
    out: &mut Vec<u8>,
) {
    let limits = [InlineLimit { cost: 1, quota, key: b"k" }];
    let check = CheckInline {
        intent: Intent::Charge,
        form: Form::NUMBERS,
        tied,
        no_forward: false,
        id: None,
        deadline_nanos,
        limits: List::from(&limits),
    };
    encode(&Request::CheckInline(check), call, out);
}

const CONCURRENT: InlineQuota = InlineQuota::Concurrent { units: 9, lease_nanos: 60_000_000_000 };

/// For each reply whether the check was allowed, or the code of the error.
fn allowed_or_code(out: &[u8]) -> Vec<Result<bool, Code>> {
    let (mut rest, mut answers) = (out, Vec::new());
    while let Some((frame, bytes)) = next_frame(rest, ANSWER_BYTES_MAX).unwrap() {
        answers.push(match Response::decode(&frame.message()).unwrap() {
            Response::Check(response_future) => {
                Ok(response_future.terse.decision == Decision::Allow)
            }
            Response::Error(error) => Err(error.code),
            other => panic!("{other:?}"),
        });
        rest = &rest[bytes..];
    }
    answers
}

/// Regression: a connection with the maximum number of tied permits requests one more, and then
/// sends another request. In a cluster, frames were once parsed a second time after the decision.
/// If there was capacity for the permit by then, the first request took the outcome of the second.
/// The second was reported as undecided, although it had been charged.
#[test]
fn a_refused_request_does_not_take_the_outcome_of_the_next() {
    let service = service_for(10_000);
    let mut client = client_with_tied(&service, TIED_PERMITS_MAX);
    let log = Log::decides_for(&service);
    log.pause();
    let mut input = Vec::new();
    inline_check(CONCURRENT, true, 1, &mut input);
    inline_check(InlineQuota::Level { units: 9 }, false, 2, &mut input);
    client.send(&input);
    assert_eq!(log.commands(), 1);
    // The tied permits are released meanwhile. There is capacity now, but the first request was
    // already refused.
    let table = service.state().table();
    for tied_permits in &client.session.tied_permits {
        table.pin().release(tied_permits.permit, &mut DecisionClock::new(moment));
    }
    log.resume();
    client.finish_wait();
    assert_eq!(allowed_or_code(&client.out), [Err(Code::Overloaded), Ok(true)]);
}

/// Regression: a check whose deadline had passed made the others of its read fail.
#[test]
fn a_deadline_applies_to_its_own_request_only() {
    let service = service();
    let log = Log::decides_for(&service);
    let mut client = TestClient::new(&service);
    client.send(&hello());
    client.out.clear();
    let limits = [InlineLimit { cost: 1, quota: InlineQuota::Level { units: 9 }, key: b"k" }];
    let mut input = Vec::new();
    for (call, deadline_nanos) in (1..).zip([None, None, Some(1), None, Some(1 << 40), Some(0)]) {
        let check = CheckInline {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            id: None,
            deadline_nanos,
            limits: List::from(&limits),
        };
        encode(&Request::CheckInline(check), call, &mut input);
    }
    client.send(&input);
    let late = Err(Code::DeadlineExceeded);
    assert_eq!(allowed_or_code(&client.out), [Ok(true), Ok(true), late, Ok(true), Ok(true), late]);
    assert_eq!(log.commands(), 4, "a late check was charged");
    // Regression: each deadline got its own command batch, which waited for the previous one.
    assert_eq!(log.batches(), 1);
}

/// Regression: only a deadline of 0 ever expired. A check with a deadline of 50 ms was charged
/// although the process had been paused for longer since the check arrived.
#[test]
fn a_check_is_not_charged_after_its_deadline() {
    for in_cluster in [false, true] {
        let service = service();
        let log = in_cluster.then(|| Log::decides_for(&service));
        let mut client = TestClient::new(&service);
        client.send(&hello());
        client.out.clear();
        client.tick = Nanos::new(100_000_000);
        let mut input = Vec::new();
        let level = InlineQuota::Level { units: 9 };
        for (call, millis) in (1..).zip([50, 60_000, 50]) {
            inline_check_within(Some(millis * 1_000_000), level, false, call, &mut input);
        }
        client.send(&input);
        let late = Err(Code::DeadlineExceeded);
        assert_eq!(allowed_or_code(&client.out), [late, Ok(true), late], "{in_cluster}");
        let (_, remaining, _) = check_once(&mut client, level, None);
        assert_eq!(remaining, 7);
        assert!(log.is_none_or(|log| log.commands() == 2));
    }
}

/// The client learns what was wrong with a value, and that waiting does not change a rule.
#[test]
fn answers_say_what_the_client_can_do() {
    const TEXT: &str = "schema = 1\n[api.a]\ntiers = ['free', 'pro']\nclass.all = ['GET *']\n\
        deny = [{ when = { team = 'gone' } }]\n[api.a.limit]\n\
        team = { per = ['team'], bucket.tier = { free = '3/min', pro = '9/min' } }\n";
    let service = service();
    reload(&service, TEXT);
    let mut client = TestClient::new(&service);
    client.send(&hello());
    let loaded = service.loaded_arc();
    let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
    let mut send = |team: &'static [u8], tier: &'static [u8], read: &dyn Fn(Response<'_>)| {
        let mut values = vec![None; handle.slots().len()];
        values[handle.slot("team").unwrap()] = Some(team);
        values[handle.slot("tier").unwrap()] = Some(tier);
        let check = Check {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            id: None,
            handle: handle.number(),
            layout: handle.layout(),
            deadline_nanos: None,
            costs: List::EMPTY,
            values: Sparse::from(&values[..]),
        };
        reply_to(&mut client, &Request::Check(check), read);
    };
    send(b"gone", b"free", &|response| {
        let Response::Check(response_future) = response else { panic!("{response:?}") };
        assert_eq!(
            (response_future.terse.decision, response_future.terse.retry),
            (Decision::Deny, Retry::Never)
        );
    });
    send(b"t", b"gold", &|response| {
        let Response::Error(error) = response else { panic!("{response:?}") };
        let detail = Detail::Attribute { limit: "team", attribute: "tier", found: Some(b"gold") };
        assert_eq!((error.code, error.detail), (Code::BadAttribute, detail));
    });
}

/// Regression: a node of a cluster did not answer a frame with an illegal length behind other
/// frames. The connection hung until its deadline.
#[test]
fn a_cluster_reports_an_illegal_length_at_once() {
    let service = service();
    let _log = Log::decides_for(&service);
    let mut client = TestClient::new(&service);
    let mut input = stream(&service, &[TestRequest::Inline(Intent::Charge, true, vec![(1, 0, 1)])]);
    input.extend_from_slice(&u32::MAX.to_le_bytes());
    client.send(&input);
    client.assert_replies();
    assert!(client.closed);
    assert_eq!(client.frames, 2);
}

/// The policy changes while checks wait for the log. They are resolved again from their values, and
/// the new policy decides them. If the new policy changed the handle's layout, they get an error.
#[test]
fn a_waiting_check_is_resolved_again_if_the_policy_changes() {
    const TEXT: &str = "schema = 1\n[api.a]\nclass.all = ['GET *']\n[api.a.limit]\n\
        team = { on = 'all', per = ['team'], bucket = '3/min' }\n";
    for (text, expected) in [
        (TEXT.replace("3/min", "2/min"), vec![Ok(true), Ok(true), Ok(false)]),
        (TEXT.replace("per = ['team']", "per = ['user']"), vec![Err(Code::StaleHandle); 3]),
    ] {
        let service = service();
        reload(&service, TEXT);
        let log = Log::decides_for(&service);
        let mut client = TestClient::new(&service);
        client.send(&hello());
        client.out.clear();
        log.pause();
        let loaded = service.loaded_arc();
        let handle = loaded.policy.find_handle("a", Some("all")).unwrap();
        let values: Vec<Option<&[u8]>> = vec![Some(b"t"); handle.slots().len()];
        let check = Check {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            id: None,
            handle: handle.number(),
            layout: handle.layout(),
            deadline_nanos: None,
            costs: List::EMPTY,
            values: Sparse::from(&values[..]),
        };
        let mut input = Vec::new();
        (1..4).for_each(|call| encode(&Request::Check(check), call, &mut input));
        client.send(&input);
        reload(&service, &text);
        log.resume();
        client.finish_wait();
        assert_eq!(allowed_or_code(&client.out), expected);
    }
}

/// A connection that closes while its checks wait releases the permits that they get.
#[tokio::test]
async fn permits_granted_after_the_connection_closed_are_released() {
    let service = service();
    service.clock().sync_to_entry(moment());
    let log = Log::decides_for(&service);
    let mut client = TestClient::new(&service);
    client.send(&hello());
    log.pause();
    let mut input = Vec::new();
    inline_check(CONCURRENT, false, 1, &mut input);
    inline_check(CONCURRENT, false, 2, &mut input);
    inline_check_within(Some(1 << 40), CONCURRENT, false, 3, &mut input);
    client.send(&input);
    assert_eq!((log.batches(), log.commands()), (1, 3));
    drop(client);
    log.resume();
    while log.batches() < 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(log.commands(), 3 + 3);
    let quota = Quota::concurrent(9, Nanos::from_secs(60)).unwrap();
    let key = service.inline().concurrent.key_of_one(b"k");
    let charge = [Charge::new(key, quota, 9, LimitId::INLINE)];
    let (table, now) = (service.state().table(), service.now());
    let peeked =
        table.pin().peek(&charge, &mut DecisionClock::new(|| now), &mut Vec::new()).unwrap();
    assert_eq!(peeked.verdict, Verdict::Allow);
}

/// Regression: invalid checks took capacity for tied permits from the valid checks after them.
#[test]
fn an_invalid_check_takes_no_capacity_for_tied_permits() {
    let service = service_for(10_000);
    let mut client = client_with_tied(&service, TIED_PERMITS_MAX - 1);
    let mut input = Vec::new();
    let wrong = InlineQuota::Concurrent { units: 9, lease_nanos: 1 };
    inline_check(wrong, true, 1, &mut input);
    inline_check(CONCURRENT, true, 2, &mut input);
    inline_check(CONCURRENT, true, 3, &mut input);
    client.send(&input);
    let answers = allowed_or_code(&client.out);
    assert!(matches!(answers[..], [Err(_), Ok(true), Err(Code::Overloaded)]), "{answers:?}");
    assert_eq!(client.session.tied_permits.len(), TIED_PERMITS_MAX);
}

/// While others at a client's address guess tokens, the reply to the client's own token is delayed.
/// If the requests behind it were applied meanwhile, a guesser could see their effects before the
/// reply.
#[test]
fn nothing_is_applied_before_a_token_is_answered() {
    const TOKEN: &[u8] = b"0123456789abcdef";
    let principal = Principal {
        name: "gateway".into(),
        token: Some(sha256(TOKEN)),
        permissions: Permissions::ALL,
        apis: Box::default(),
    };
    let port_access =
        PortAccess::new(None, true, Permissions::NONE, [principal].into_iter().collect());
    let address = crate::endpoints::Peer::Tcp([10, 0, 0, 1].into());
    let mut session = Session::new(Client::new(Arc::new(port_access), address, None));
    let mut workspace = Workspace::new(Decider::new(Protocol::Binary, service()));
    workspace.decider.auth_delay(address.ip(), TokenValidity::Invalid);
    let mut input = hello_with(TOKEN);
    encode(&Request::Ping(Ping { payload: b"" }), 2, &mut input);
    let (clock, mut out) = (&mut DecisionClock::new(moment), Vec::new());
    let first = session.handle_bytes(&mut workspace, clock, &input, &mut out);
    assert!(first.frames == 1 && first.has_more && session.take_auth_delay().is_some());
    let rest = &input[first.consumed..];
    let second = session.handle_bytes(&mut workspace, clock, rest, &mut out);
    assert!(second.frames == 1 && !second.has_more && session.take_auth_delay().is_none());
}
