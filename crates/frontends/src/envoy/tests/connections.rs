//! Tests of whole connections, with client and server on one thread: lifetimes, deadlines, health
//! watches and cancelled calls.

use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use hyper::header::HeaderMap;
use hyper::{Request, Response};
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, LocalSet, spawn_local, yield_now};
use tollkeeper_engine::time::Nanos;

use super::super::grpc::{Code, decode, frame, unframe};
use super::super::proto::{HealthCheckRequest, HealthCheckResponse, RateLimitResponse};
use super::super::{WATCHES_MAX, connection};
use super::{POLICY, RateLimitRequest, TestClient, UInt64Value, descriptor, metadata};
use crate::listener::AcceptedConnection;

const SHOULD_RATE_LIMIT: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
const CHECK: &str = "/grpc.health.v1.Health/Check";
const WATCH: &str = "/grpc.health.v1.Health/Watch";

/// A lifetime that no test reaches.
const LONG: Duration = Duration::from_secs(3600);

/// The client's end of a connection.
struct Client {
    send: SendRequest<Bytes>,
    /// Completes when the connection is closed.
    ended: JoinHandle<Result<(), h2::Error>>,
    /// Shuts the frontend down.
    stop: watch::Sender<bool>,
}

/// Opens a connection to a server, which finds these bytes in it. Also returns what shuts the
/// server down.
async fn open(
    service: &TestClient,
    lifetime: Duration,
    bytes: &[u8],
) -> (TcpStream, watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(bytes).await.unwrap();
    let stream = listener.accept().await.unwrap().0;
    let (stop, stopped) = watch::channel(false);
    let serve = connection::serve(service.decider.clone(), lifetime);
    spawn_local(serve.serve(AcceptedConnection::trusted(stream, stopped)));
    (client, stop)
}

/// Connects to a server whose connections live for `lifetime`, and runs the client.
fn connect<R, F: Future<Output = R>>(
    service: &TestClient,
    lifetime: Duration,
    run: impl FnOnce(Client) -> F,
) -> R {
    let client = async {
        let (stream, stop) = open(service, lifetime, b"").await;
        let (send, connection) = h2::client::handshake(stream).await.unwrap();
        run(Client { send, ended: spawn_local(connection), stop }).await
    };
    let client = async { tokio::time::timeout(Duration::from_secs(30), client).await.unwrap() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, client)
}

impl Client {
    /// Sends a call, with a header `grpc-timeout` unless `timeout` is empty.
    async fn start(&mut self, path: &str, timeout: &str, message: &impl Message) -> ResponseFuture {
        std::future::poll_fn(|context| self.send.poll_ready(context)).await.unwrap();
        let request = Request::post(format!("http://x{path}"));
        let request = request.header("content-type", "application/grpc");
        let request = match timeout {
            "" => request,
            timeout => request.header("grpc-timeout", timeout),
        };
        let (response, mut body) =
            self.send.send_request(request.body(()).unwrap(), false).unwrap();
        body.send_data(Bytes::from(frame(message)), true).unwrap();
        response
    }

    /// Sends a call and reads its reply.
    async fn call(&mut self, path: &str, timeout: &str, message: &impl Message) -> (u16, Vec<u8>) {
        let response = self.start(path, timeout, message).await;
        read(response.await.unwrap()).await
    }
}

/// Reads the status of a call and its message.
async fn read(response: Response<RecvStream>) -> (u16, Vec<u8>) {
    let (head, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    while let Some(data) = body.data().await {
        bytes.extend_from_slice(&data.unwrap());
    }
    (status_of(&body.trailers().await.unwrap().unwrap_or(head.headers)), bytes)
}

fn status_of(trailers: &HeaderMap) -> u16 {
    trailers["grpc-status"].to_str().unwrap().parse().unwrap()
}

fn call_of_team(team: &str) -> RateLimitRequest {
    let descriptors = vec![descriptor(&[("team", team)])];
    RateLimitRequest { domain: "a".to_owned(), descriptors, hits_addend: 0 }
}

/// The server closes a connection after its lifetime, although the client would keep it.
#[test]
fn a_connection_ends_after_its_lifetime() {
    connect(&TestClient::new(POLICY), Duration::from_millis(100), async |mut client| {
        let (status, _) = client.call(CHECK, "", &HealthCheckRequest::default()).await;
        assert_eq!(status, 0);
        client.ended.await.unwrap().unwrap();
        assert!(client.send.ready().await.is_err());
    });
}

/// A check whose deadline has passed is not applied, and so costs nothing. An adjustment is applied
/// however late it is.
#[test]
fn a_late_check_is_not_charged() {
    connect(&TestClient::new(POLICY), LONG, async |mut client| {
        let left = |body: &[u8]| {
            let answer: RateLimitResponse = decode(unframe(body).unwrap()).unwrap();
            answer.statuses[0].limit_remaining
        };
        let (status, body) = client.call(SHOULD_RATE_LIMIT, "20S", &call_of_team("t")).await;
        assert_eq!((status, left(&body)), (0, 4));
        let (status, _) = client.call(SHOULD_RATE_LIMIT, "0m", &call_of_team("t")).await;
        assert_eq!(status, Code::DeadlineExceeded as u16);
        let (status, _) = client.call(SHOULD_RATE_LIMIT, "soon", &call_of_team("t")).await;
        assert_eq!(status, Code::InvalidArgument as u16);
        let mut back = call_of_team("t");
        back.descriptors[0].is_negative_hits = true;
        assert_eq!(client.call(SHOULD_RATE_LIMIT, "0m", &back).await.0, 0);
        let (status, body) = client.call(SHOULD_RATE_LIMIT, "", &call_of_team("t")).await;
        assert_eq!((status, left(&body)), (0, 4));
    });
}

/// Regression: a release whose body arrived after the call's deadline was not applied, and Envoy
/// does not send it again.
#[test]
fn a_permit_is_released_however_late_the_body_arrives() {
    let service = TestClient::new(SLOTS);
    connect(&service, LONG, async |mut client| {
        let check = client.call(SHOULD_RATE_LIMIT, "", &call_of_team("t")).await;
        let answer: RateLimitResponse = decode(unframe(&check.1).unwrap()).unwrap();
        let permit = metadata(&answer)["permit"].clone();
        let release = RateLimitRequest {
            descriptors: vec![descriptor(&[("permit", &permit)])],
            ..call_of_team("t")
        };
        let request = Request::post(format!("http://x{SHOULD_RATE_LIMIT}"))
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "1u");
        let (response, mut body) =
            client.send.send_request(request.body(()).unwrap(), false).unwrap();
        let late_at = service.decider.cluster_time().after(Nanos::new(10_000_000));
        while service.decider.cluster_time() < late_at {
            yield_now().await;
        }
        body.send_data(Bytes::from(frame(&release)), true).unwrap();
        assert_eq!(read(response.await.unwrap()).await.0, 0);
        let (_, body) = client.call(SHOULD_RATE_LIMIT, "", &call_of_team("t")).await;
        let answer: RateLimitResponse = decode(unframe(&body).unwrap()).unwrap();
        assert_eq!(answer.statuses[0].limit_remaining, 3);
    });
}

/// Envoy gives a call up once its timeout has passed. If the server is busy, it reads that together
/// with the call.
#[test]
fn a_permit_is_released_when_the_call_is_cancelled() {
    let service = TestClient::new(SLOTS);
    connect(&service, LONG, async |mut client| {
        let (_, body) = client.call(SHOULD_RATE_LIMIT, "", &call_of_team("t")).await;
        let answer: RateLimitResponse = decode(unframe(&body).unwrap()).unwrap();
        let descriptors = vec![descriptor(&[("permit", &metadata(&answer)["permit"])])];
        let release = frame(&RateLimitRequest { descriptors, ..call_of_team("t") });
        // `:method POST` and `:scheme http` are in HPACK's static table. The other headers have a
        // name from it and a literal value.
        let path = SHOULD_RATE_LIMIT.as_bytes();
        let head =
            [&[0x83, 0x86, 0x04, path.len() as u8], path, b"\x01\x01x\x0f\x10\x10application/grpc"];
        let http2 = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
            let head = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
            [&head[..], payload].concat()
        };
        let settings = http2(4, 0, 0, b"");
        let call = [http2(1, 4, 1, &head.concat()), http2(0, 1, 1, &release)].concat();
        let reset = http2(3, 0, 1, &[0, 0, 0, 8]);
        let all = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..], &call, &reset].concat();
        let _given_up = open(&service, LONG, &all).await;
        let mut peek = call_of_team("t");
        peek.descriptors[0].hits_addend = Some(UInt64Value { value: 0 });
        // Calls repeatedly, so that the other call is read meanwhile.
        let mut free = 0;
        for _ in 0..100 {
            let (_, body) = client.call(SHOULD_RATE_LIMIT, "", &peek).await;
            let answer: RateLimitResponse = decode(unframe(&body).unwrap()).unwrap();
            free = answer.statuses[0].limit_remaining;
        }
        assert_eq!(free, 4);
    });
}

/// A watch reports the health at once, and again when it changes. The number of watches is limited.
#[test]
fn a_health_watch_lasts_until_the_frontend_shuts_down() {
    let service = TestClient::new(POLICY);
    connect(&service, LONG, async |mut client| {
        let health = |data: Option<Result<Bytes, h2::Error>>| {
            let data = data.unwrap().unwrap();
            decode::<HealthCheckResponse>(unframe(&data).unwrap()).unwrap().status
        };
        let request = |service: &str| HealthCheckRequest { service: service.to_owned() };
        let mut watching = Vec::new();
        for index in 0..WATCHES_MAX {
            let (service, expected) = if index == 0 { ("x", 3) } else { ("", 1) };
            let response = client.start(WATCH, "", &request(service)).await.await.unwrap();
            let mut body = response.into_body();
            assert_eq!(health(body.data().await), expected);
            watching.push(body);
        }
        let (status, _) = client.call(WATCH, "", &request("")).await;
        assert_eq!(status, Code::ResourceExhausted as u16);
        // A watch that ends frees capacity for another.
        watching.pop();
        let again = loop {
            let response = client.start(WATCH, "", &request("")).await.await.unwrap();
            if !response.headers().contains_key("grpc-status") {
                break response;
            }
        };
        let mut again = again.into_body();
        assert_eq!(health(again.data().await), 1);
        watching.push(again);
        service.decider.with(|decider| decider.service.drain());
        for watched in &mut watching[1..] {
            assert_eq!(health(watched.data().await), 2);
        }
        client.stop.send_replace(true);
        for mut watched in watching {
            assert!(watched.data().await.is_none());
            let trailers = watched.trailers().await.unwrap().unwrap();
            assert_eq!(status_of(&trailers), 14);
        }
    });
}

const SLOTS: &str = "schema = 1\n[api.a.limit]\n\
                     slots = { per = ['team'], concurrent = 4, lease = '1hour' }\n";

/// Sends calls and gives them up at different times, from before the server reads them to after its
/// reply. Returns how many calls were answered, and how many of the limit's four slots are lost:
/// taken, although no client holds their permit.
fn cancel_calls() -> (u32, u32) {
    connect(&TestClient::new(SLOTS), LONG, async |mut client| {
        let (call, mut answered) = (call_of_team("t"), 0);
        for round in 0..400 {
            let mut response = client.start(SHOULD_RATE_LIMIT, "", &call).await;
            for _ in 0..round % 40 {
                yield_now().await;
            }
            let response = tokio::select! {
                biased;
                response = &mut response => response.unwrap(),
                () = std::future::ready(()) => continue,
            };
            answered += 1;
            let (_, body) = read(response).await;
            let answer: RateLimitResponse = decode(unframe(&body).unwrap()).unwrap();
            if let Some(permit) = metadata(&answer).get("permit") {
                let descriptors = vec![descriptor(&[("permit", permit)])];
                let release = RateLimitRequest { descriptors, ..call_of_team("t") };
                assert_eq!(client.call(SHOULD_RATE_LIMIT, "", &release).await.0, 0);
            }
        }
        let mut peek = call_of_team("t");
        peek.descriptors[0].hits_addend = Some(UInt64Value { value: 0 });
        // Calls repeatedly, so that the calls in progress finish meanwhile.
        let mut free = 0;
        for _ in 0..100 {
            let (_, body) = client.call(SHOULD_RATE_LIMIT, "", &peek).await;
            let answer: RateLimitResponse = decode(unframe(&body).unwrap()).unwrap();
            free = answer.statuses[0].limit_remaining;
        }
        (answered, 4 - free)
    })
}

#[test]
fn cancelled_calls_hold_no_slots() {
    let (answered, lost) = cancel_calls();
    assert!((1..400).contains(&answered), "{answered} of 400 were answered");
    assert_eq!(lost, 0);
}
