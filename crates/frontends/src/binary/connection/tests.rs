//! Tests of one connection over a socket, polled step by step.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_platform::clock::Clock;
use tollkeeper_policy::{Permissions, Policy, Source};
use tollkeeper_protocol::limits::{ANSWER_BYTES_MAX, IN_FLIGHT_MAX, TIED_PERMITS_MAX};
use tollkeeper_protocol::request::{
    CheckInline, Form, Hello, InlineLimit, InlineQuota, Intent, Ping, Request,
};
use tollkeeper_protocol::{Decision, Envelope, Flags, Response, next_frame};
use tollkeeper_service::tests::Log;
use tollkeeper_service::{LoadedPolicy, Service};

use super::*;

/// More than the buffers of two sockets.
const LONG: usize = 16 << 20;

const LEVEL: InlineQuota = InlineQuota::Level { units: 2 };

/// A call id, and the decision or error code of its response. A pong has neither.
type Reply = (u64, Option<Result<Decision, Code>>);

fn service() -> Arc<Service> {
    let seed = Seed::new([7; 16]);
    let text = "schema = 1\napi.shop.limit.all = { bucket = '3/min' }";
    let policy = Policy::compile(&[Source { name: "test", text }], &seed).unwrap();
    let loaded = LoadedPolicy::new(policy, "a test".to_owned(), UtcTime::from_nanos(0));
    Service::new(100_000, 10, [9; 16], &seed, Clock::start(), loaded).unwrap()
}

/// Both ends of a connection.
struct Pair {
    client: TcpStream,
    connection: Connection,
    next_call: u64,
}

impl Pair {
    async fn open(service: Arc<Service>, flags: Flags) -> Self {
        let state = Rc::new(RefCell::new(WorkerState::new(service, Duration::ZERO)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let server = listener.accept().await.unwrap().0;
        client.set_nodelay(true).unwrap();
        server.set_nodelay(true).unwrap();
        let connection_state =
            ConnectionState::new(Client::trusted(Permissions::ALL), &mut state.borrow_mut());
        let stream = tollkeeper_platform::tls::Plain(server);
        let connection = Connection::new(stream, Placement::default(), connection_state, state);

        let hello = Hello {
            version_min: 1,
            version_max: 1,
            client: "a test",
            credential_scheme: 0,
            credential: b"",
        };
        let mut request = Vec::new();
        Request::Hello(hello).encode(Envelope::Call(0), &mut request).unwrap();
        flags.set_in(&mut request);
        client.write_all(&request).await.unwrap();

        let mut pair = Self { client, connection, next_call: 1 };
        while !pair.connection.session.is_open() {
            pair.poll_once().await;
        }
        assert!(pair.client.read(&mut [0; 4096]).await.unwrap() > 0);
        pair
    }

    /// Lets the server do what it can now.
    async fn poll_once(&mut self) {
        let poll = |context: &mut Context<'_>| {
            assert!(self.connection.poll(context).is_pending());
            Poll::Ready(())
        };
        poll_fn(poll).await;
        tokio::task::yield_now().await;
    }

    /// Sends `request` in a write of its own, and waits until the server has read it or has stopped
    /// reading.
    async fn send(&mut self, request: Request<'_>) {
        let mut bytes = Vec::new();
        request.encode(Envelope::Call(self.next_call), &mut bytes).unwrap();
        self.client.write_all(&bytes).await.unwrap();
        self.next_call += 1;

        let service = Arc::clone(&self.connection.state.borrow().workspace.decider.service);
        let parsed = || service.cells().sum(|worker| &worker.requests);
        let before = parsed();
        while parsed() == before
            && (self.connection.session.backlog().is_empty() || self.connection.can_read_more())
        {
            self.poll_once().await;
        }
        self.poll_once().await;
    }

    async fn check(&mut self, intent: Intent, quota: InlineQuota, key: &[u8]) {
        let limits = [InlineLimit { cost: 1, quota, key }];
        let check = CheckInline {
            intent,
            form: Form::TERSE,
            tied: matches!(quota, InlineQuota::Concurrent { .. }),
            no_forward: false,
            id: None,
            deadline_nanos: None,
            limits: limits[..].into(),
        };
        self.send(Request::CheckInline(check)).await;
    }

    /// Waits for exactly `count` responses.
    async fn receive(&mut self, count: usize) -> Vec<Reply> {
        let mut input = Vec::new();
        let mut replies = Vec::new();
        while replies.len() < count {
            self.poll_once().await;
            let _ = self.client.try_read_buf(&mut input);
            while let Some((frame, bytes)) = next_frame(&input, ANSWER_BYTES_MAX).unwrap() {
                let result = match Response::decode(&frame.message()).unwrap() {
                    Response::Check(answer) => Some(Ok(answer.terse.decision)),
                    Response::Error(error) => Some(Err(error.code)),
                    _ => None,
                };
                replies.push((frame.header.call, result));
                input.drain(..bytes);
            }
        }
        assert_eq!(replies.len(), count);
        replies
    }
}

const ALLOW: Option<Result<Decision, Code>> = Some(Ok(Decision::Allow));
const DENY: Option<Result<Decision, Code>> = Some(Ok(Decision::Deny));

/// Regression: once a client had read a long reply, it could be idle for ten seconds only, instead
/// of ten minutes.
#[tokio::test]
async fn a_client_may_be_idle_after_a_long_reply() {
    let mut pair = Pair::open(service(), Flags::default()).await;
    let deadline = Rc::clone(&pair.connection.deadline);
    // As if the next request had this reply.
    pair.connection.unsent = vec![0; LONG];
    pair.poll_once().await;
    assert_eq!(deadline.wait_state.get(), WaitState::ClientToRead);

    let mut buffer = vec![0; 1 << 16];
    let mut read = 0;
    while read < LONG {
        pair.poll_once().await;
        read += pair.client.try_read(&mut buffer).unwrap_or(0);
    }
    pair.poll_once().await;
    assert_eq!(deadline.wait_state.get(), WaitState::Frame);
}

#[tokio::test]
async fn only_with_may_reorder_a_read_enters_the_log_behind_another() {
    for (flags, batches) in [(Flags::default(), 1), (Flags::MAY_REORDER, 3)] {
        let service = service();
        let log = Log::decides_for(&service);
        let mut pair = Pair::open(service, flags).await;
        log.pause();
        for _ in 0..3 {
            pair.check(Intent::Charge, LEVEL, b"key").await;
        }
        assert_eq!(log.batches(), batches);

        log.resume();
        assert_eq!(pair.receive(3).await, [(1, ALLOW), (2, ALLOW), (3, DENY)]);
    }
}

#[tokio::test]
async fn a_denial_overtakes_a_read_in_the_log_but_a_pong_and_a_peek_do_not() {
    let service = service();
    let log = Log::decides_for(&service);
    let mut pair = Pair::open(service, Flags::MAY_REORDER).await;
    for key in [b"spent", b"spent", b"other"] {
        pair.check(Intent::Charge, LEVEL, key).await;
    }
    assert_eq!(pair.receive(3).await, [(1, ALLOW), (2, ALLOW), (3, ALLOW)]);

    log.pause();
    pair.check(Intent::Charge, LEVEL, b"other").await;
    pair.send(Request::Ping(Ping { payload: b"" })).await;
    pair.check(Intent::Peek, LEVEL, b"other").await;
    pair.check(Intent::Charge, LEVEL, b"spent").await;
    assert_eq!(pair.receive(1).await, [(7, DENY)]);

    log.resume();
    assert_eq!(pair.receive(3).await, [(4, ALLOW), (5, None), (6, DENY)]);
    assert_eq!(log.batches(), 4);
}

#[tokio::test]
async fn large_reads_stop_a_connection_before_it_has_many() {
    let service = service();
    let log = Log::decides_for(&service);
    let mut pair = Pair::open(service, Flags::MAY_REORDER).await;
    log.pause();
    for _ in 0..200 {
        pair.check(Intent::Charge, LEVEL, &[b'k'; 500]).await;
    }
    assert!((110..130).contains(&log.batches()), "{}", log.batches());
    log.resume();
    assert_eq!(pair.receive(200).await.iter().filter(|reply| reply.1 == ALLOW).count(), 2);
}

#[tokio::test]
async fn reads_in_the_log_count_towards_the_limits_of_their_connection() {
    let service = service();
    let log = Log::decides_for(&service);
    let mut pair = Pair::open(service, Flags::MAY_REORDER).await;
    let permits = InlineQuota::Concurrent { units: 5000, lease_nanos: 60_000_000_000 };
    for _ in 0..TIED_PERMITS_MAX - 1 {
        pair.check(Intent::Charge, permits, b"key").await;
        assert_eq!(pair.receive(1).await[0].1, ALLOW);
    }

    log.pause();
    let before = log.batches();
    pair.check(Intent::Charge, permits, b"key").await;
    pair.check(Intent::Charge, permits, b"key").await;
    for number in 0..IN_FLIGHT_MAX {
        pair.check(Intent::Charge, LEVEL, &number.to_le_bytes()).await;
    }
    // The second permit is refused without the log, and the last two checks are not read.
    assert_eq!(log.batches() - before, IN_FLIGHT_MAX - 1);

    log.resume();
    let replies = pair.receive(IN_FLIGHT_MAX + 2).await;
    assert_eq!([replies[0].1, replies[1].1], [ALLOW, Some(Err(Code::Overloaded))]);
    assert!(replies[2..].iter().all(|(_, result)| *result == ALLOW));
}
