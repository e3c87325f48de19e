//! Tests the Envoy frontend's limits on concurrent calls and connections: what a client sees at a
//! limit, and that other clients are still served.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use h2::Reason;
use hyper::Request;
use prost::Message;
use tollkeeper_testkit::http;

use crate::frontends::envoy::image;
use crate::frontends::http_and_redis::ClientPorts;
use crate::frontends::http_and_redis::serve;
use crate::support::grpc_client::{Call, Client, OK, SHOULD_RATE_LIMIT, framed, read};

/// Most calls that a connection may have at one time (`STREAMS_MAX` of the frontend).
const STREAMS_MAX: u32 = 1024;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// A client that can exceed the protocol limits. HTTP/2 libraries do not send more than the server
/// allows.
struct Raw(TcpStream);

#[derive(Debug)]
struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Raw {
    fn connect(address: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        let mut raw = Self(stream);
        raw.write(SETTINGS, 0, 0, &[]);
        raw
    }

    fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        bytes.extend_from_slice(&[kind, flags]);
        bytes.extend_from_slice(&stream.to_be_bytes());
        bytes.extend_from_slice(payload);
        self.0.write_all(&bytes).unwrap();
    }

    /// Begins a call without sending its body.
    fn begin(&mut self, stream: u32) {
        // `:method POST` and `:scheme http` are in HPACK's static table. The other headers have a
        // name from it and a literal value.
        let mut head = vec![0x83, 0x86, 0x04, SHOULD_RATE_LIMIT.len() as u8];
        head.extend_from_slice(SHOULD_RATE_LIMIT.as_bytes());
        head.extend_from_slice(b"\x01\x01x\x0f\x10\x10application/grpc");
        self.write(HEADERS, END_HEADERS, stream, &head);
    }

    fn end(&mut self, stream: u32, team: &str) {
        self.write(DATA, END_STREAM, stream, &call(team));
    }

    /// Reads frames until `is_it` accepts one.
    fn until(&mut self, mut is_it: impl FnMut(&Frame) -> bool) -> Frame {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).unwrap();
            let [l0, l1, l2, kind, flags, s0, s1, s2, s3] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, l0, l1, l2]) as usize];
            self.0.read_exact(&mut payload).unwrap();
            let stream = u32::from_be_bytes([s0, s1, s2, s3]);
            let frame = Frame { kind, flags, stream, payload };
            assert_ne!(frame.kind, GOAWAY, "{frame:?}");
            if is_it(&frame) {
                return frame;
            }
        }
    }

    /// Reads the answer to a call, up to the last frame of its stream.
    fn answered(&mut self, stream: u32) -> Vec<u8> {
        let mut message = Vec::new();
        self.until(|frame| {
            assert!(frame.stream != stream || frame.kind != RST_STREAM, "{frame:?}");
            if frame.stream == stream && frame.kind == DATA {
                message.extend_from_slice(&frame.payload);
            }
            frame.stream == stream && frame.flags & END_STREAM != 0
        });
        message
    }
}

fn call(team: &str) -> Vec<u8> {
    let descriptors = vec![image(team)];
    let call = Call { domain: "media".to_owned(), descriptors, hits_addend: 0 };
    framed(&call.encode_to_vec()).to_vec()
}

/// Asserts that the answer's overall code is OK: its message begins with that field.
fn assert_passed(message: &[u8]) {
    assert_eq!(message.get(5..7), Some(&[8, OK as u8][..]), "{message:?}");
}

#[test]
fn a_call_above_the_maximum_is_refused_and_the_others_are_answered() {
    let daemon = serve(&[]);
    let mut other = Client::connect(&daemon);
    let mut raw = Raw::connect(daemon.address_for("rls"));
    for place in 0..STREAMS_MAX {
        raw.begin(2 * place + 1);
    }
    let past = 2 * STREAMS_MAX + 1;
    raw.begin(past);
    // The reason is REFUSED_STREAM, from which a proxy knows that it may send the call again
    // elsewhere.
    let refused = raw.until(|frame| frame.kind == RST_STREAM);
    assert_eq!((refused.stream, &*refused.payload), (past, &[0, 0, 0, 7][..]));
    // Other connections are not affected, nor are the earlier calls of this one.
    assert_eq!(other.check("media", &[image("other")]).code, OK);
    raw.end(1, "first");
    assert_passed(&raw.answered(1));
    // The end of a call frees capacity for another.
    raw.begin(past + 2);
    raw.end(past + 2, "late");
    assert_passed(&raw.answered(past + 2));
    raw.end(3, "second");
    assert_passed(&raw.answered(3));
    daemon.assert_serves();
}

/// A client that respects the maximum waits, and is answered when one of its earlier calls has
/// ended.
#[test]
fn a_client_that_respects_the_maximum_waits() {
    let daemon = serve(&[]);
    let mut client = Client::connect(&daemon);
    // After the first answer, the client knows the maximum.
    assert_eq!(client.check("media", &[image("t")]).code, OK);
    let Client { runtime, connection } = &mut client;
    let send = &mut connection.send;
    let begin = |send: &mut h2::client::SendRequest<bytes::Bytes>| {
        let request = Request::post(format!("http://x{SHOULD_RATE_LIMIT}"))
            .header("content-type", "application/grpc")
            .body(())
            .unwrap();
        send.send_request(request, false).unwrap()
    };
    runtime.block_on(async {
        let mut held = Vec::new();
        for _ in 0..STREAMS_MAX {
            *send = send.clone().ready().await.unwrap();
            held.push(begin(send));
        }
        *send = send.clone().ready().await.unwrap();
        let (mut waits, mut body) = begin(send);
        body.send_data(call("t").into(), true).unwrap();
        let early = tokio::time::timeout(Duration::from_millis(200), &mut waits).await;
        assert!(early.is_err(), "{early:?}");
        let (first, mut body) = held.swap_remove(0);
        body.send_data(call("t").into(), true).unwrap();
        assert_passed(&read(first.await.unwrap()).await.unwrap());
        assert_passed(&read(waits.await.unwrap()).await.unwrap());
    });
}

#[test]
fn a_connection_above_the_maximum_is_closed_with_a_reason_and_the_others_are_served() {
    let daemon = serve(&["--max-connections", "3"]);
    let mut clients: Vec<Client> = (0..3).map(|_| Client::connect(&daemon)).collect();
    for client in &mut clients {
        assert_eq!(client.check("media", &[image("t")]).code, OK);
    }
    // The server sends GOAWAY with a reason and closes.
    let bytes = http::send(daemon.address_for("rls"), b"");
    let goaway = [0, 0, 8, GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11];
    assert!(bytes.as_bytes().ends_with(&goaway), "{bytes:?}");
    let mut refused = Client::connect(&daemon);
    let response = refused.connection.begin(SHOULD_RATE_LIMIT, call("t").into());
    let error = refused.runtime.block_on(response).unwrap_err();
    // The client's own writes may fail first, because the server has closed the socket.
    assert!(error.reason() == Some(Reason::ENHANCE_YOUR_CALM) || error.is_io(), "{error:?}");
    for client in &mut clients {
        assert_eq!(client.check("media", &[image("t")]).code, OK);
    }
    // When a connection closes, there is capacity for another.
    drop(clients.pop());
    let began = Instant::now();
    while daemon.metric("tollkeeper_connections{protocol=\"envoy\"}") > 2 {
        assert!(began.elapsed() < Duration::from_secs(20));
    }
    let mut next = Client::connect(&daemon);
    assert_eq!(next.check("media", &[image("t")]).code, OK);
    daemon.assert_serves();
}
