//! Tests of connection migration, with real workers and sockets and a simulated load.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Mutex;

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::tls::issue::{self, CertificateSubject, Validity};
use tollkeeper_platform::tls::{NodeName, Plain, Stream, Tls, Unix, UnixConnection, peer_dns_name};
use tollkeeper_policy::{Permissions, Principals};
use tollkeeper_service::Service;
use tollkeeper_service::fuzz::{ServiceKind, service};

use crate::{SocketFile, open_binary, open_redis};

use super::*;

const WORKERS: usize = 4;

/// The number of requests that are sent without waiting.
const PART: usize = 30;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Transport {
    Tcp,
    Tls,
    Unix,
}

pub(crate) const TRANSPORTS: [Transport; 3] = [Transport::Tcp, Transport::Tls, Transport::Unix];

/// The clients' side of a port.
struct Port {
    protocol: Protocol,
    transport: Transport,
    service: Arc<Service>,
    address: SocketAddr,
    directory: TempDir,
    tls: Option<Arc<Tls>>,
}

/// The certificates of a node, with which it can connect to itself.
fn certificates(directory: &TempDir) -> Arc<Tls> {
    let validity = Validity { now: Duration::from_nanos(SystemClock::read().wall), days: 1 };
    let ca = issue::generate_ca(validity).unwrap();
    let load = |name: String, node| {
        let own =
            issue::generate_certificate(&CertificateSubject::Server(&[name]), validity, &ca.key)
                .unwrap();
        for (file, text) in
            [("ca.crt", &ca.certificate), ("tls.crt", &own.certificate), ("tls.key", &own.key)]
        {
            std::fs::write(directory.path().join(file), text).unwrap();
        }
        Tls::load(directory.path(), node).unwrap()
    };
    let name = peer_dns_name(&load("any".into(), None).credentials().ca[0], "c", 1);
    Arc::new(load(name, Some(NodeName { cluster: "c".into(), node_id: 1 })))
}

impl Port {
    fn open(protocol: Protocol, transport: Transport, service: Arc<Service>) -> (Self, Listener) {
        let directory = TempDir::new().unwrap();
        let mut endpoints = Endpoints::default();
        let address = endpoints.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        endpoints.attach(SocketFile::open(&directory.path().join("s"), 0o600, None).unwrap());
        let tls = (transport == Transport::Tls).then(|| certificates(&directory));
        let access = PortAccess::new(tls.clone(), true, Permissions::ALL, Principals::default());

        let open = if protocol == Protocol::Resp { open_redis } else { open_binary };
        let count = NonZeroUsize::new(WORKERS).unwrap();
        let listener = open(endpoints, Arc::new(access), count, Duration::from_secs(60), &service);
        (Self { protocol, transport, service, address, directory, tls }, listener.unwrap())
    }

    async fn connect(&self) -> Stream {
        if self.transport == Transport::Unix {
            let stream = tokio::net::UnixStream::connect(self.directory.path().join("s")).await;
            return Unix(UnixConnection::new(stream.unwrap().into_std().unwrap()).unwrap());
        }
        let stream = TcpStream::connect(self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        match &self.tls {
            Some(tls) => tls.connect_to_peer(1, stream).await.unwrap(),
            None => Plain(stream),
        }
    }

    /// How many requests each worker has answered.
    fn requests(&self) -> Vec<u64> {
        let counts = RefCell::new(Vec::new());
        self.service.cells().sum_for_protocol(self.protocol, |worker| {
            counts.borrow_mut().push(worker.requests.count());
            &worker.requests
        });
        counts.into_inner()
    }

    /// How many workers have answered a request since they had these counts.
    fn workers_since(&self, before: &[u64]) -> usize {
        let before = before.iter().chain(std::iter::repeat(&0));
        self.requests().iter().zip(before).filter(|(now, before)| now > before).count()
    }
}

/// Sends `requests` in random pieces while the connection's lane changes its worker all the time.
/// Returns all that comes back.
pub(crate) async fn replies_while_moving(
    protocol: Protocol,
    transport: Transport,
    service: Arc<Service>,
    requests: &[Vec<u8>],
) -> Vec<u8> {
    let (port, mut listener) = Port::open(protocol, transport, service);
    listener.is_balanced = false;
    let connection_groups = listener.balancer.groups().to_vec();
    let mut random = TestRng::deterministic_rng(RngAlgorithm::default());
    let mut replies = Vec::with_capacity(1 << 20);

    let before = port.requests();
    let client = async {
        let mut stream = port.connect().await;
        for (index, part) in requests.chunks(PART).enumerate() {
            let mut part = &part.concat()[..];
            while !part.is_empty() {
                let length = part.len().min(1 + random.next_u32() as usize % 400);
                stream.write_all(part.split_off(..length).unwrap()).await.unwrap();
                let worker = random.next_u32() as usize % WORKERS;
                connection_groups
                    .iter()
                    .for_each(|connection_group| connection_group.assign_to(worker));
            }
            stream.flush().await.unwrap();
            // It goes on once the server has begun with this part, so moves meet requests at every
            // stage.
            let begun = before.iter().sum::<u64>() + (index * PART) as u64;
            while port.requests().iter().sum::<u64>() <= begun {
                assert!(stream.read_buf(&mut replies).await.unwrap() > 0);
            }
        }
        stream.shutdown().await.unwrap();
        // TLS takes an end without its own last message for an error.
        let _ = stream.read_to_end(&mut replies).await;
    };
    listener.serve(client).await;
    assert_eq!(port.workers_since(&before), WORKERS, "{transport:?}");
    assert_eq!(port.service.connections(protocol).open(), 0);
    replies
}

#[tokio::test]
async fn a_redis_client_notices_no_move() {
    let mut requests = "SELECT 3\r\nCLIENT SETNAME ada\r\n".to_owned();
    let mut expected = "+OK\r\n+OK\r\n".to_owned();
    for count in 1..=700 {
        requests += "INCR a\r\nWATCH a\r\nMULTI\r\nINCR b\r\nDECR c\r\nEXEC\r\nCLIENT GETNAME\r\n";
        expected += &format!(
            ":{count}\r\n+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:{count}\r\n:-{count}\r\n$3\r\nada\r\n"
        );
    }
    let mut requests: Vec<Vec<u8>> = requests.split_inclusive('\n').map(Vec::from).collect();
    // A command this long is executed in parts.
    requests.push(
        format!("*9003\r\n$3\r\nDEL\r\n$1\r\na\r\n{}$1\r\nb\r\n", "$1\r\nx\r\n".repeat(9000))
            .into(),
    );
    expected += ":2\r\n";

    for transport in TRANSPORTS {
        let service = service(ServiceKind::default(), 100);
        let replies = replies_while_moving(Protocol::Resp, transport, service, &requests).await;
        assert!(replies == expected.as_bytes(), "{transport:?}");
    }
}

/// How many workers serve a pool, once each connection has had a request to move after.
async fn workers_of(port: &Port, pool: &mut [Stream]) -> usize {
    let mut before = Vec::new();
    for _ in 0..2 {
        before = port.requests();
        for stream in &mut *pool {
            stream.write_all(b"PING\r\n").await.unwrap();
            stream.read_exact(&mut [0; b"+PONG\r\n".len()]).await.unwrap();
        }
    }
    port.workers_since(&before)
}

#[tokio::test(start_paused = true)]
async fn a_pool_that_connected_in_quiet_follows_the_load() {
    // While this runs, time passes only when the test says so.
    let (_holds_time, held) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || held.recv());

    for transport in TRANSPORTS {
        let (port, mut listener) =
            Port::open(Protocol::Resp, transport, service(ServiceKind::default(), 100));
        let demand = Arc::new(Mutex::new(0.0));
        let (signal, connection_groups) =
            (Arc::clone(&demand), listener.balancer.groups().to_vec());
        listener.measure_load = Box::new(move || {
            let mut utilization = vec![0.0; WORKERS];
            for connection_group in &connection_groups {
                utilization[connection_group.worker()] += *signal.lock().unwrap() / WORKERS as f64;
            }
            LoadSample { utilization, workers_max: WORKERS }
        });

        let client = async {
            let mut pool = Vec::new();
            for _ in 0..8 {
                pool.push(port.connect().await);
            }
            for (load, seconds, workers) in
                [(0.7, 0, 1), (1.2, 1, 2), (3.0, 1, 4), (1.5, 0, 4), (0.3, 3, 1)]
            {
                *demand.lock().unwrap() = load;
                for step in 1..=40 {
                    tokio::time::advance(INTERVAL + Duration::from_millis(1)).await;
                    tokio::task::yield_now().await;
                    let found = workers_of(&port, &mut pool).await;
                    let shown = port.service.connections(Protocol::Resp).workers() as usize;
                    if step * INTERVAL >= Duration::from_secs(seconds) {
                        assert_eq!([found, shown], [workers; 2], "{transport:?} {load} {step}");
                    }
                }
            }
        };
        listener.serve(client).await;
    }
}
