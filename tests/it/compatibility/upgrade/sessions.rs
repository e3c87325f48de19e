//! Compares this build's handling of sessions with that of the last release.
//!
//! The state hash does not cover sessions, so equal hashes in a mixed cluster would not show a
//! difference. These tests send both builds the same checks, and compare the responses.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use tollkeeper_protocol::limits::ANSWER_BYTES_MAX;
use tollkeeper_protocol::request::{Check, Hello, Prepare};
use tollkeeper_protocol::{
    Code, Decision, Envelope, Form, Intent, Request, RequestId, Response, next_frame,
};
use tollkeeper_testkit::{Directory, Fleet, StartingDaemon, binary, command_for};

use crate::cluster::chaos::Random;
use crate::compatibility::releases::last_release_binary;

/// No result depends on the time, as long as the test ends within the lease.
const POLICY: &str = "schema = 1
[api.a]
class.plain = ['GET *']
class.permit = ['POST *']
limit.level = { on = ['plain', 'permit'], per = ['team'], level = 700 }
limit.slots = { on = 'permit', per = ['team'], concurrent = 40, lease = '1hour' }
";

/// The checks of one write, which a node reads together and a cluster applies as one batch.
const CHECKS_PER_WRITE: usize = 100;

#[derive(Debug, PartialEq)]
enum Seen {
    Decided { decision: Decision, remaining: Vec<u64>, has_permit: bool },
    Error(Code),
}

/// Sends `requests` in one write, and passes each response to `read`.
fn call<T>(
    stream: &mut TcpStream,
    requests: &[Request<'_>],
    read: impl Fn(Response<'_>) -> T,
) -> Vec<T> {
    let mut bytes = Vec::new();
    for (call, request) in (1..).zip(requests) {
        request.encode(Envelope::Call(call), &mut bytes).unwrap();
    }
    stream.write_all(&bytes).unwrap();

    let next = |_| {
        let mut frame = vec![0; 4];
        stream.read_exact(&mut frame).unwrap();
        frame.resize(u32::from_le_bytes(frame[..].try_into().unwrap()) as usize, 0);
        stream.read_exact(&mut frame[4..]).unwrap();
        let (frame, _) = next_frame(&frame, ANSWER_BYTES_MAX).unwrap().unwrap();
        read(Response::decode(&frame.message()).unwrap())
    };
    requests.iter().map(next).collect()
}

/// Connects, and returns the handle and layout of each class.
fn connect(address: SocketAddr) -> (TcpStream, Vec<(u32, u64)>) {
    let mut stream = TcpStream::connect(address).unwrap();
    let hello =
        Hello { version_min: 1, version_max: 1, client: "", credential_scheme: 0, credential: b"" };
    call(&mut stream, &[Request::Hello(hello)], |_| ());

    let prepares =
        ["plain", "permit"].map(|class| Request::Prepare(Prepare { api: "a", class: Some(class) }));
    let handles = call(&mut stream, &prepares, |response| match response {
        Response::Prepare(prepared) => (prepared.handle, prepared.layout),
        other => panic!("{other:?}"),
    });
    (stream, handles)
}

/// A client with three sessions, whose checks depend only on the seed.
struct Sender {
    random: Random,
    /// Each session's id and highest sequence number. Empty until the first connection.
    sessions: Vec<(u64, u64)>,
    current: usize,
    seen: Vec<Seen>,
}

impl Sender {
    fn new() -> Self {
        Self { random: Random(109), sessions: Vec::new(), current: 0, seen: Vec::new() }
    }

    /// Returns a new number, a duplicate, one that slides the window, or one at the window's edge.
    fn next_id(&mut self) -> RequestId {
        if self.random.below(10) == 0 {
            self.current = self.random.below(3) as usize;
        }
        let (session, highest) = &mut self.sessions[self.current];
        let sequence = match self.random.below(50) {
            0 => *highest + 1020 + self.random.below(8),
            1..4 => *highest + self.random.below(400),
            4..9 => highest.saturating_sub(1020 + self.random.below(8)),
            9..22 => highest.saturating_sub(self.random.below(6)),
            _ => *highest + 1,
        };
        *highest = sequence.max(*highest);
        RequestId { session: *session, sequence: sequence.max(1) }
    }

    fn send(&mut self, address: SocketAddr, writes: usize) {
        let (mut stream, handles) = connect(address);
        if self.sessions.is_empty() {
            let opens = [Request::Session, Request::Session, Request::Session];
            self.sessions = call(&mut stream, &opens, |response| match response {
                Response::Session(opened) => (opened.session, 0),
                other => panic!("{other:?}"),
            });
        }

        let teams = [[Some(&b"ada"[..])], [Some(&b"bob"[..])]];
        for _ in 0..writes {
            let check = |_| {
                let id = self.next_id();
                // A duplicate must be the same request. Only the first session takes permits.
                let (handle, layout) =
                    handles[usize::from(self.current == 0 && id.sequence % 5 < 1)];
                Request::Check(Check {
                    intent: Intent::Charge,
                    form: Form::FULL,
                    tied: false,
                    no_forward: false,
                    handle,
                    layout,
                    id: Some(id),
                    deadline_nanos: None,
                    costs: [][..].into(),
                    values: teams[id.sequence as usize % 2][..].into(),
                })
            };
            let checks: Vec<_> = (0..CHECKS_PER_WRITE).map(check).collect();
            self.seen.extend(call(&mut stream, &checks, |response| match response {
                Response::Check(answer) => Seen::Decided {
                    decision: answer.terse.decision,
                    remaining: answer
                        .numbers
                        .unwrap()
                        .limits
                        .iter()
                        .map(|limit| limit.remaining)
                        .collect(),
                    has_permit: answer.permit.is_some(),
                },
                Response::Error(error) => Seen::Error(error.code),
                other => panic!("{other:?}"),
            }));
        }
    }
}

fn assert_same(found: &[Seen], expected: &[Seen]) {
    assert_eq!(found.len(), expected.len());
    for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
        assert_eq!(found, expected, "check {index}");
    }

    let count = |wanted| {
        let has =
            |seen: &&Seen| matches!(seen, Seen::Decided { decision, .. } if *decision == wanted);
        found.iter().filter(has).count()
    };
    assert!(count(Decision::Allow) > 2 * 700, "the allows include replays");
    assert!(count(Decision::Deny) > 0 && found.contains(&Seen::Error(Code::StaleSequence)));
    assert!(found.iter().any(|seen| matches!(seen, Seen::Decided { has_permit: true, .. })));
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_cluster_deduplicates_within_a_batch_as_the_last_release_does() {
    let Some(old) = last_release_binary() else { return };
    let [found, expected] = [binary(), &old].map(|binary| {
        let mut fleet = Fleet::plan("upgrade-sessions", POLICY, 1).with_long_election_timeout();
        fleet.binaries.fill(binary.to_owned());
        fleet.init(1);
        let mut sender = Sender::new();
        sender.send(fleet.addresses()[0], 40);
        sender.seen
    });
    assert_same(&found, &expected);
}

#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_standalone_node_deduplicates_across_snapshots_as_the_last_release_does() {
    let Some(old) = last_release_binary() else { return };
    let (old, new) = (old.as_str(), binary());
    let [found, expected] = [[old, new, new, old], [old; 4]].map(|binaries| {
        let directory = Directory::new("upgrade-sessions-standalone");
        let policy = directory.write("policy.toml", POLICY);
        let mut sender = Sender::new();
        for binary in binaries {
            let mut serve =
                command_for(binary, ["serve", "--listen=127.0.0.1:0", "--policy", &policy]);
            serve.arg("--data").arg(directory.0.join("data"));
            let daemon = StartingDaemon::spawn(&mut serve).wait_ready();
            sender.send(daemon.address, 10);
            daemon.terminate();
            let (status, log) = daemon.wait();
            assert!(status.success(), "{log}");
        }
        sender.seen
    });
    assert_same(&found, &expected);
}
