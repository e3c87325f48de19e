//! Tests which acknowledged writes a three-node cluster with `--redis-reply early` can lose.
//!
//! Each write appends a unique number to a list, and receives the list's length as its reply. The
//! final list therefore shows which acknowledged writes survived.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use tokio::runtime::Builder;
use tollkeeper_testkit::{Directory, Fleet, WAIT_TIMEOUT, lock_exclusive};

use crate::support::background_load::POLICY;
use crate::support::hung_disks;
use crate::support::link_proxies::{Wire, Wires};

/// With the election timeout of 600 ms, which keeps a busy machine from holding elections.
const LOSS_MAX: Duration = Duration::from_millis(400);

const EARLY: &str = "tollkeeper_cluster_early_replies_total";
const LOST: &str = "tollkeeper_cluster_early_replies_lost_total";

/// Also changes a key of 40 KB that is about to expire.
const SCRIPT: &str = "\
    if redis.call('exists', 'large') == 0 and ARGV[1] % 20 == 0 then \
        redis.call('rpush', 'large', string.rep('.', 40000)) redis.call('pexpire', 'large', 50) \
    elseif redis.call('exists', 'large') == 1 then redis.call('rpush', 'large', ARGV[1]) end \
    redis.call('incr', 'length') return redis.call('rpush', 'writes', ARGV[1])";

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn to(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    /// The first line of the reply. It is empty if the connection has ended.
    fn send(&mut self, command: &str) -> String {
        let _ = self.0.get_mut().write_all(format!("{command}\r\n").as_bytes());
        self.line()
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        let _ = self.0.read_line(&mut line);
        line.trim_end().to_owned()
    }
}

#[derive(Debug)]
struct AcknowledgedWrite {
    number: usize,
    length: usize,
    /// The reply was made between these two.
    sent_at: Instant,
    received_at: Instant,
    is_confirmed: bool,
}

fn plan(name: &str) -> Fleet {
    let flags = ["--resp=127.0.0.1:0", "--redis-reply=early", "--election-timeout=600ms"];
    Fleet::plan(name, POLICY, 3).with_flags(&flags)
}

fn port(fleet: &Fleet, node: usize) -> SocketAddr {
    fleet.node(node).address_for("resp")
}

/// Waits until the leader replies early, and returns it with a connection.
fn early_leader(fleet: &Fleet) -> (usize, Connection) {
    fleet.await_ready();
    fleet.wait_for("an early reply", |fleet| {
        let leader = fleet.leader();
        let (before, mut connection) =
            (fleet.node(leader).metric(EARLY), Connection::to(port(fleet, leader)));
        connection.send("INCR probe");
        (fleet.node(leader).metric(EARLY) > before).then_some((leader, connection))
    })
}

/// Writes until `stops`, or until its connection ends. After `wait_every` writes it sends `WAIT`.
fn write(
    address: SocketAddr,
    wait_every: usize,
    numbers: &AtomicUsize,
    stops: &AtomicBool,
) -> Vec<AcknowledgedWrite> {
    let (mut connection, mut acknowledged) = (Connection::to(address), Vec::new());
    while !stops.load(Ordering::Relaxed) {
        let (number, sent_at) = (numbers.fetch_add(1, Ordering::Relaxed), Instant::now());
        let reply = connection.send(&format!("EVAL \"{SCRIPT}\" 0 {number}"));
        match reply.strip_prefix(':') {
            Some(length) => {
                let length = length.parse().unwrap();
                acknowledged.push(AcknowledgedWrite {
                    number,
                    length,
                    sent_at,
                    received_at: Instant::now(),
                    is_confirmed: false,
                });
            }
            None if reply.is_empty() => break,
            None => assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}"),
        }
        if acknowledged.len() % wait_every == 0 && connection.send("WAIT 1 100") == ":1" {
            acknowledged.iter_mut().for_each(|write| write.is_confirmed = true);
        }
        sleep(Duration::from_millis(2));
    }
    acknowledged
}

/// Lets a fault hit the leader under load, and returns how many writes are lost.
fn lost_in(fleet: &mut Fleet, fault: impl FnOnce(&mut Fleet, usize)) -> usize {
    let (leader, mut connection) = early_leader(fleet);
    assert_eq!(connection.send("FLUSHALL"), "+OK");
    let (numbers, stops) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    let writers = [(leader, usize::MAX), (leader, usize::MAX), (leader, 7), ((leader + 1) % 3, 1)];
    let acknowledged: Vec<AcknowledgedWrite> = scope(|scope| {
        let threads = writers.map(|(node, wait_every)| {
            let address = port(fleet, node);
            scope.spawn(move || write(address, wait_every, numbers, stops))
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            fleet
                .wait_for("some writes", |_| (numbers.load(Ordering::Relaxed) > 200).then_some(()));
            fault(fleet, leader);
            fleet.await_ready();
        }));
        stops.store(true, Ordering::Relaxed);
        result.unwrap();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });

    let (_, mut connection) = early_leader(fleet);
    let length: usize = connection.send("LRANGE writes 0 -1")[1..].parse().unwrap();
    let list: Vec<usize> =
        (0..length).map(|_| (connection.line(), connection.line()).1.parse().unwrap()).collect();
    assert_eq!(
        connection.send("INCRBY length 0"),
        format!(":{length}"),
        "a script is applied in part"
    );
    let kept = BTreeSet::from_iter(&list);
    assert_eq!(kept.len(), length, "a write is applied twice");

    let (held, lost): (Vec<_>, Vec<_>) =
        acknowledged.iter().partition(|ack| kept.contains(&ack.number));
    assert!(held.iter().all(|ack| list[ack.length - 1] == ack.number));
    for write in &lost {
        assert!(!write.is_confirmed, "{write:?}");
        assert!(lost.iter().all(|other| write.sent_at < other.received_at + LOSS_MAX), "{write:?}");
        // Only the next leader gives its position to another write.
        let is_earlier =
            |other: &&&AcknowledgedWrite| lost.iter().any(|last| other.received_at < last.sent_at);
        assert!(
            held.iter().filter(is_earlier).all(|other| other.length < write.length),
            "{write:?}"
        );
    }
    lost.len()
}

fn others(leader: usize) -> [usize; 2] {
    [(leader + 1) % 3, (leader + 2) % 3]
}

fn await_successor(fleet: &Fleet, leader: usize) {
    let leads = |node| fleet.status(node).is_some_and(|status| status["state"] == "leader");
    fleet.wait_for("an election", |_| others(leader).into_iter().find(|node| leads(*node)));
}

/// Pauses the leader until the others have elected another one.
fn depose(fleet: &Fleet, leader: usize) {
    fleet.node(leader).pause();
    await_successor(fleet, leader);
    fleet.node(leader).signal("CONT");
}

#[test]
#[ignore = "holds several elections; .ci/run runs it"]
fn nothing_is_lost_in_a_short_pause_a_transfer_or_a_graceful_restart() {
    let _exclusive = lock_exclusive();
    let fleet = &mut plan("early-orderly").started(3);
    let stutter = |fleet: &mut Fleet, leader| {
        for _ in 0..5 {
            fleet.node(leader).pause();
            sleep(Duration::from_millis(150));
            fleet.node(leader).signal("CONT");
            sleep(Duration::from_millis(150));
        }
    };
    assert_eq!(lost_in(fleet, stutter), 0);
    assert_eq!(lost_in(fleet, |fleet, leader| fleet.make_leader(others(leader)[1])), 0);
    let restart = |fleet: &mut Fleet, leader| {
        fleet.stop(leader);
        fleet.restart(&[leader]);
    };
    assert_eq!(lost_in(fleet, restart), 0);
    fleet.assert_tables_are_equal();
}

#[test]
#[ignore = "holds several elections; .ci/run runs it"]
fn a_leader_that_fails_loses_only_its_last_writes() {
    let _exclusive = lock_exclusive();
    let fleet = &mut plan("early-faults").started(3);
    lost_in(fleet, |fleet, leader| {
        fleet.kill(leader);
        fleet.restart(&[leader]);
    });
    lost_in(fleet, |fleet, leader| depose(fleet, leader));
    // The leader is isolated for longer than the bound, and the others never get its last entries.
    lost_in(fleet, |fleet, leader| {
        others(leader).into_iter().for_each(|node| fleet.kill(node));
        sleep(3 * LOSS_MAX);
        fleet.kill(leader);
        fleet.restart(&others(leader));
        fleet.restart(&[leader]);
    });
    fleet.assert_tables_are_equal();
}

#[test]
#[ignore = "holds several elections; .ci/run runs it"]
fn a_partitioned_leader_loses_only_its_last_writes() {
    let _exclusive = lock_exclusive();
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let fleet = &mut plan("early-partitions");
    let wires = Wires::in_front_of(fleet, &runtime);
    fleet.init(3);
    let lost = [Wire::Stalled, Wire::Cut].map(|wire| {
        lost_in(fleet, |fleet, leader| {
            wires.around(leader, wire);
            await_successor(fleet, leader);
            wires.around(leader, Wire::Whole);
        })
    });
    assert_ne!(lost, [0, 0], "no reply was early");
    fleet.assert_tables_are_equal();
}

#[test]
#[ignore = "holds several elections; .ci/long runs it"]
fn hung_disks_lose_only_the_last_writes() {
    let _exclusive = lock_exclusive();
    let fleet = &mut plan("early-hung");
    hung_disks::prepare(fleet);
    fleet.init(3);
    for count in [1, 3] {
        lost_in(fleet, |fleet, leader| {
            let hung = (leader..leader + count).map(|node| node % 3);
            hung.clone().for_each(|node| hung_disks::hang(fleet, node));
            sleep(4 * LOSS_MAX);
            hung.clone().for_each(|node| fleet.kill(node));
            hung.clone().for_each(|node| hung_disks::free(fleet, node));
            fleet.restart(&Vec::from_iter(hung));
        });
    }
    fleet.assert_tables_are_equal();
}

#[test]
#[ignore = "fills a log; .ci/long runs it"]
fn a_leader_with_a_full_log_loses_nothing() {
    let _exclusive = lock_exclusive();
    let fleet = &mut plan("early-full");
    if !fleet.mount_small_disks(190) {
        return;
    }
    fleet.init(3);
    let fill = |fleet: &mut Fleet, leader| {
        fleet.fill_disk(leader);
        let mut filler = Connection::to(port(fleet, leader));
        fleet.wait_for("its log is full", |fleet| {
            let fills = |_| {
                filler.send("EVAL \"return redis.call('set', 'f', ('.'):rep(40000))\" 0") == "+OK"
            };
            let is_refused = !(0..100).all(fills);
            let has_alarm = fleet.status(leader)?["alarms"].get("log_full").is_some();
            (is_refused && has_alarm).then_some(())
        });
        await_successor(fleet, leader);
        fleet.clear_disk(leader);
    };
    assert_eq!(lost_in(fleet, fill), 0);
}

#[test]
#[ignore = "holds an election; .ci/run runs it"]
fn status_names_a_leader_that_lacks_the_setting() {
    let mut fleet = Fleet::plan("early-mixed", POLICY, 3)
        .with_flags(&["--resp=127.0.0.1:0"])
        .with_long_election_timeout();
    fleet.environment[1].push(("TOLLKEEPER_REDIS_REPLY".to_owned(), "early".to_owned()));
    fleet.init(3);
    fleet.make_leader(0);
    assert!(
        fleet.await_alarm(1, "no_early_replies").contains("node 1 is the leader and runs without")
    );
    fleet.wait_for("the setting is known", |fleet| {
        (fleet.status(0)?["nodes"][1]["replies_early"] == true).then_some(())
    });
}

#[test]
#[ignore = "holds an election; .ci/run runs it"]
fn wait_keeps_its_timeout_and_hangs_up_after_a_loss() {
    let _exclusive = lock_exclusive();
    let fleet = &mut plan("early-wait").started(3);
    let lose_a_write = |_| {
        let (leader, mut connection) = early_leader(fleet);
        assert_eq!(connection.send("WAIT 1 -1"), "-ERR timeout is negative");
        fleet.wait_for("the others are known", |_| {
            (connection.send("WAIT 1 0") == ":1").then_some(())
        });
        others(leader).into_iter().for_each(|node| fleet.kill(node));

        // On a busy machine, the leader's lease may be over by now.
        let was_early = connection.send("INCR lost") == ":1";
        assert!(!was_early || connection.send("WAIT 1 20") == ":0");
        fleet.node(leader).pause();
        fleet.restart(&others(leader));
        depose(fleet, leader);
        was_early.then_some((leader, connection))
    };
    let (leader, mut connection) = (0..5).find_map(lose_a_write).unwrap();

    // Its later writes, even early ones, do not make up for the lost one.
    fleet.await_ready();
    fleet.make_leader(leader);
    early_leader(fleet);
    assert_eq!(connection.send("INCR lost"), ":1");
    assert_eq!(connection.send("WAIT 1 0"), "");
    assert_eq!(fleet.node(leader).metric(LOST), 1);
}

#[test]
#[ignore = "takes seconds; .ci/run runs it"]
fn status_says_that_most_commands_come_through_followers() {
    let _exclusive = lock_exclusive();
    let fleet = plan("early-detours").started(3);
    let follower = others(early_leader(&fleet).0)[0];
    let mut pool: Vec<_> = (0..50).map(|_| Connection::to(port(&fleet, follower))).collect();
    for _ in 0..30 {
        pool.iter_mut()
            .for_each(|connection| connection.0.get_mut().write_all(b"INCR a\r\n").unwrap());
        assert!(pool.iter_mut().all(|connection| connection.line().starts_with(':')));
    }
    for node in 0..3 {
        assert!(fleet.await_alarm(node, "no_early_replies").contains("forwarded by followers"));
    }
}

/// Regression: clients stayed on the former leader, and never got an early reply again.
#[test]
#[ignore = "holds an election; .ci/run runs it"]
fn a_former_leader_redirects_each_client_once() {
    let _exclusive = lock_exclusive();
    let fleet = &plan("early-relocation").started(3);
    let old = early_leader(fleet).0;
    let [new, bystander] = others(old);
    let connect = |node, library: &str| {
        let mut connection = Connection::to(port(fleet, node));
        assert_eq!(connection.send(&format!("CLIENT SETINFO LIB-NAME {library}")), "+OK");
        assert!(connection.send(&format!("INCR {library}")).starts_with(':'));
        connection
    };
    // Libraries discover the nodes on a separate connection, to any node.
    for library in ["ioredis", "slots"] {
        assert_eq!(connect(bystander, library).send("CLUSTER SLOTS"), "*1");
    }
    let [mut one_slot, mut two_slots] = [(); 2].map(|()| connect(old, "ioredis"));
    let mut retries_each = connect(old, "slots");
    let mut by_slots = connect(old, "slots");
    let mut fixed = connect(old, "fixed");
    let mut undisturbed = connect(bystander, "slots");
    let mut only_policy = Connection::to(port(fleet, old));
    fleet.make_leader(new);

    let moved = fleet.wait_for("a redirection", |_| {
        Some(by_slots.send("GET foo\r\nINCRBY {foo}bar 0"))
            .filter(|first| first.starts_with('-') || by_slots.line() != ":0")
    });
    assert_eq!(moved, format!("-MOVED 12182 {}", port(fleet, new)));
    assert_eq!(by_slots.line(), moved, "the whole pipeline is redirected");
    // This must not overtake the redirected commands. A slow test finds the connection closed.
    let later = by_slots.send("EXPIRE foo 60");
    assert!(later == moved || later.is_empty(), "{later}");
    fleet.wait_for("a close", |_| by_slots.send("PING").is_empty().then_some(()));

    assert_eq!(one_slot.send("INCR foo\r\nEXPIRE foo 60"), moved);
    assert_eq!(two_slots.send("INCR foo\r\nINCR bar"), "", "ioredis fails on differing errors");
    assert_eq!(retries_each.send("INCR foo\r\nINCR bar"), moved);
    assert_eq!(retries_each.line(), format!("-MOVED 5061 {}", port(fleet, new)));

    assert_eq!([fixed.send("INCR fixed"), fixed.send("INCR fixed")], [":2", ""]);
    let mut fixed = connect(old, "fixed");
    for count in 4..10 {
        assert_eq!(fixed.send("INCR fixed"), format!(":{count}"));
        assert_eq!(undisturbed.send("GET foo"), "$-1");
        assert_eq!(only_policy.send("PING"), "+PONG");
        sleep(Duration::from_millis(250));
    }
}

/// Regression: a client of a Unix socket was taken for a cluster client on the loopback address.
#[test]
#[ignore = "holds an election; .ci/run runs it"]
fn a_client_of_a_unix_socket_is_not_redirected() {
    let _exclusive = lock_exclusive();
    // The path of a socket must be short.
    let sockets = Directory(format!("/tmp/tollkeeper-early-{}", std::process::id()).into());
    std::fs::create_dir_all(&sockets.0).unwrap();
    let path = |node: usize| format!("{}/{node}.sock", sockets.0.display());
    let flags = ["--redis-reply=early", "--election-timeout=600ms"];
    let mut fleet = Fleet::plan("early-unix", POLICY, 3).with_flags(&flags);
    for (node, environment) in fleet.environment.iter_mut().enumerate() {
        environment.push(("TOLLKEEPER_RESP".into(), format!("127.0.0.1:0,unix:{}", path(node))));
    }
    let fleet = &fleet.started(3);
    let (old, mut by_tcp) = early_leader(fleet);

    let mut socket = BufReader::new(UnixStream::connect(path(old)).unwrap());
    let mut send = |command: &str| {
        socket.get_mut().write_all(format!("{command}\r\n").as_bytes()).unwrap();
        (&mut socket).lines().next().unwrap().unwrap()
    };
    assert_eq!(send("INCR unix"), ":1");
    fleet.make_leader(others(old)[0]);
    fleet.wait_for("a close", |_| by_tcp.send("PING").is_empty().then_some(()));
    assert_eq!([send("INCR unix"), send("INCR unix")], [":2", ":3"]);
}

/// Regression: followers named a hung leader until the election, although any node would do.
#[test]
#[ignore = "waits for a query to time out; .ci/run runs it"]
fn without_early_replies_a_hung_leader_is_not_named_as_the_master() {
    let _exclusive = lock_exclusive();
    let flags = ["--resp=127.0.0.1:0", "--election-timeout=8s"];
    let fleet = &Fleet::plan("hung-master", POLICY, 3).with_flags(&flags).started(3);
    let leader = fleet.leader();
    let follower = others(leader)[0];
    let await_master = |node| {
        let expected = port(fleet, node).port().to_string();
        fleet.wait_for("the master", |fleet| {
            let mut connection = Connection::to(port(fleet, follower));
            assert_eq!(connection.send("SENTINEL GET-MASTER-ADDR-BY-NAME tollkeeper"), "*2");
            let [.., named_port] = [(); 4].map(|()| connection.line());
            (named_port == expected).then_some(())
        });
    };
    await_master(leader);
    fleet.node(leader).pause();
    await_master(follower);
    assert_eq!(fleet.status(follower).unwrap()["leader"], leader + 1);
    fleet.node(leader).signal("CONT");
}

/// Regression: during an election, each node named itself as the master.
#[test]
#[ignore = "waits for the loss of a leader; .ci/run runs it"]
fn no_node_is_named_as_the_master_without_a_leader() {
    let _exclusive = lock_exclusive();
    let fleet = &mut plan("early-election").started(3);
    let leader = early_leader(fleet).0;
    let [survivor, other] = others(leader);
    let mut connection = Connection::to(port(fleet, survivor));
    fleet.kill(other);
    fleet.kill(leader);
    fleet.wait_for("no leader", |fleet| fleet.status(survivor)?["leader"].is_null().then_some(()));
    for query in ["CLUSTER SLOTS", "SENTINEL MASTERS"] {
        let reply = connection.send(&format!("{query}\r\nPING"));
        assert!(reply.starts_with("-CLUSTERDOWN this node knows no leader"), "{reply}");
        assert_eq!(connection.line(), "+PONG");
    }
}
