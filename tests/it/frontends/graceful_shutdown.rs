//! Tests graceful shutdown: the server notifies its clients, responds to their pending requests and
//! exits.
//!
//! Also tests that a paused server, once resumed, does not charge requests whose deadline has
//! passed.

use std::io::{ErrorKind, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use tollkeeper_protocol::limits::ANSWER_BYTES_MAX;
use tollkeeper_protocol::request::{
    Check, CheckInline, Form, Hello, InlineLimit, InlineQuota, Intent, Ping, Prepare,
};
use tollkeeper_protocol::response::Response;
use tollkeeper_protocol::{Code, Envelope, Request, next_frame};
use tollkeeper_testkit::http::read_to_end;
use tollkeeper_testkit::{Daemon, Fleet, WAIT_TIMEOUT, lock_exclusive};

/// The time that `tollkeeper serve --help` promises.
const DRAINED_WITHIN: Duration = Duration::from_secs(4);

/// If the server reads nothing for this long, twice in a row, it has stopped reading.
const QUIET: Duration = Duration::from_millis(500);

fn connect(daemon: &Daemon) -> TcpStream {
    let stream = TcpStream::connect(daemon.address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

fn frame(call: u64, request: &Request<'_>) -> Vec<u8> {
    let mut frame = Vec::new();
    request.encode(Envelope::Call(call), &mut frame).unwrap();
    frame
}

fn hello() -> Vec<u8> {
    let hello = Hello {
        version_min: 1,
        version_max: 1,
        client: "test",
        credential_scheme: 0,
        credential: &[],
    };
    frame(1, &Request::Hello(hello))
}

fn ping(call: u64) -> Vec<u8> {
    frame(call, &Request::Ping(Ping { payload: &[] }))
}

/// Reads one answer. Bytes that arrived after it stay in `bytes`.
fn read_answer<R>(
    stream: &mut TcpStream,
    bytes: &mut Vec<u8>,
    on_response: impl FnOnce(u64, &Response<'_>) -> R,
) -> R {
    use std::io::Read;
    loop {
        if let Some((frame, length)) = next_frame(bytes, ANSWER_BYTES_MAX).unwrap() {
            let result =
                on_response(frame.header.call, &Response::decode(&frame.message()).unwrap());
            bytes.drain(..length);
            return result;
        }
        let mut chunk = [0; 4096];
        let read = stream.read(&mut chunk).unwrap();
        assert!(read > 0, "the server closed the connection");
        bytes.extend_from_slice(&chunk[..read]);
    }
}

#[test]
fn on_sigterm_the_server_sends_goaway_and_exits_0() {
    let daemon = Daemon::start();
    let mut stream = connect(&daemon);
    let mut bytes = Vec::new();
    stream.write_all(&hello()).unwrap();
    read_answer(&mut stream, &mut bytes, |_, answer| {
        assert!(matches!(answer, Response::Hello(_)));
    });
    // Before the signal, requests are answered as usual.
    stream.write_all(&[ping(2), ping(3)].concat()).unwrap();
    for call in [2, 3] {
        let answered = read_answer(&mut stream, &mut bytes, |call, _| call);
        assert_eq!(answered, call);
    }
    let signalled_at = Instant::now();
    daemon.terminate();
    read_answer(&mut stream, &mut bytes, |call, answer| {
        let Response::GoAway(goaway) = answer else { panic!("{answer:?} instead of GOAWAY") };
        assert_eq!((call, goaway.code), (0, Code::ShuttingDown));
    });
    // The server closes the connection, even if the client does not.
    assert_eq!(read_to_end(&mut stream), b"");
    let (status, log) = daemon.wait();
    let took = signalled_at.elapsed();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(took < DRAINED_WITHIN, "{took:?}");
}

#[test]
fn a_silent_connection_does_not_delay_the_exit() {
    let daemon = Daemon::start();
    let _silent = connect(&daemon);
    let signalled_at = Instant::now();
    daemon.terminate();
    let (status, log) = daemon.wait();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(signalled_at.elapsed() < DRAINED_WITHIN);
}

/// Regression: a check with a deadline of 50 ms was charged after the process had been paused for
/// 600 ms, because the server counted from when it read the bytes.
#[test]
fn a_check_that_waited_while_the_server_was_paused_is_not_charged() {
    let daemon = Daemon::start();
    let mut stream = connect(&daemon);
    let mut bytes = Vec::new();
    stream.write_all(&hello()).unwrap();
    read_answer(&mut stream, &mut bytes, |_, _| ());
    let check = |call, deadline_nanos| {
        let check = CheckInline {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            id: None,
            deadline_nanos,
            limits:
                [InlineLimit { cost: 1, quota: InlineQuota::Level { units: 9 }, key: b"k" }][..]
                    .into(),
        };
        frame(call, &Request::CheckInline(check))
    };
    daemon.pause();
    stream.write_all(&check(2, Some(50_000_000))).unwrap();
    std::thread::sleep(Duration::from_millis(600));
    daemon.signal("CONT");
    read_answer(&mut stream, &mut bytes, |call, answer| {
        let Response::Error(error) = answer else { panic!("{answer:?} to call {call}") };
        assert_eq!(error.code, Code::DeadlineExceeded);
    });
    stream.write_all(&check(3, Some(60_000_000_000))).unwrap();
    read_answer(&mut stream, &mut bytes, |_, answer| {
        assert!(!matches!(answer, Response::Error(_)), "{answer:?}");
    });
}

/// Sends requests without reading answers, until the server stops reading too.
pub(crate) fn never_read(daemon: &Daemon) -> TcpStream {
    let mut stream = connect(daemon);
    let mut bytes = Vec::new();
    stream.write_all(&hello()).unwrap();
    read_answer(&mut stream, &mut bytes, |_, _| ());
    stream
        .write_all(&frame(2, &Request::Prepare(Prepare { api: "media", class: Some("read") })))
        .unwrap();
    let (handle, layout) = read_answer(&mut stream, &mut bytes, |_, answer| match answer {
        Response::Prepare(prepared) => (prepared.handle, prepared.layout),
        other => panic!("{other:?} instead of a handle"),
    });
    let values = [Some(&b"t"[..])];
    let check = frame(
        3,
        &Request::Check(Check {
            intent: Intent::Peek,
            form: Form::FULL,
            tied: false,
            no_forward: false,
            handle,
            layout,
            id: None,
            deadline_nanos: None,
            costs: [][..].into(),
            values: values[..].into(),
        }),
    );
    let many = check.repeat(256);
    stream.set_write_timeout(Some(QUIET)).unwrap();
    let (mut sent, mut quiet) = (0, 0);
    while quiet < 2 {
        match stream.write(&many[sent..]) {
            Ok(written) => (sent, quiet) = ((sent + written) % many.len(), 0),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                quiet += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    stream
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_client_that_never_reads_does_not_delay_the_exit() {
    let _exclusive = lock_exclusive();
    let daemon = Daemon::start();
    let stuck = never_read(&daemon);
    let signalled_at = Instant::now();
    daemon.terminate();
    let (status, log) = daemon.wait();
    let took = signalled_at.elapsed();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(took < DRAINED_WITHIN, "{took:?}");
    let _ = stuck.shutdown(Shutdown::Both);
}

/// A leader first waited for another node to take over, and only then for its clients.
#[test]
#[ignore = "slow; .ci/long runs it"]
fn a_leader_that_nobody_can_replace_exits_in_time() {
    let _exclusive = lock_exclusive();
    let policy = "schema = 1\n[api.media]\nclass.read = ['GET *']\n[api.media.limit]\n\
                  read = { on = 'read', per = ['team'], bucket = '60/min' }\n";
    let mut fleet = Fleet::plan("drain-leader", policy, 3).started(3);
    let leader = fleet.leader();
    let _stuck = never_read(fleet.node(leader));
    for node in (0..3).filter(|&node| node != leader) {
        fleet.kill(node);
    }
    let daemon = fleet.nodes[leader].take().unwrap();
    let signalled_at = Instant::now();
    daemon.terminate();
    let (status, log) = daemon.wait();
    let took = signalled_at.elapsed();
    assert_eq!(status.code(), Some(0), "{log}");
    assert!(took < DRAINED_WITHIN, "{took:?}");
}

#[test]
fn a_second_signal_ends_the_server_at_once() {
    let daemon = Daemon::start();
    // Because of this client, the server needs as long as possible to exit.
    let _stuck = never_read(&daemon);
    daemon.terminate();
    // Wait until the server has handled the first signal. Otherwise the system could deliver both
    // as one.
    daemon.wait_for_log("draining");
    daemon.terminate();
    let (status, log) = daemon.wait();
    assert_eq!(status.code(), Some(1), "{log}");
}
