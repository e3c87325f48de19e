//! Tests TLS between peers: rejection of unauthenticated clients, and enabling TLS in a running
//! cluster.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tollkeeper::tls::peer_dns_name;
use tollkeeper_protocol::client::tls::{self, Credentials};
use tollkeeper_testkit::http::read_to_end;
use tollkeeper_testkit::{Fleet, WAIT_TIMEOUT, lock_exclusive};

use crate::security::tls::{Certificates, block_on};
use crate::support::background_load::{self, Traffic};

const POLICY: &str = "schema = 1\n[api.shop.limit]\n\
                      buy = { on = 'POST /buy', per = ['user'], bucket = '1/day burst 1000' }\n";

/// The name of each cluster of `Fleet`.
const CLUSTER: &str = "test";

/// The first frame of a node that connects, as `cluster/formats/wire` defines it.
fn hello(cluster: &str, from: u64, to: u64) -> Vec<u8> {
    let mut body = b"TKPEER\r\n\x02\0\x02\0".to_vec();
    body.extend([9; 16]);
    body.extend([from.to_le_bytes(), to.to_le_bytes()].concat());
    body.extend([4, cluster.len() as u8]);
    body.extend(cluster.as_bytes());
    let mut frame = (body.len() as u32).to_le_bytes().to_vec();
    frame.extend([1, 1, 0, 0]);
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&frame), &body);
    frame.extend(checksum.to_le_bytes());
    frame.extend(body);
    frame
}

/// Says hello to a peer port with the certificates in a directory, and returns the answer.
async fn greet(port: SocketAddr, certificates: &str, node: &str, hello: &[u8]) -> Vec<u8> {
    let config = Credentials::read(certificates.as_ref()).unwrap().client_config().unwrap();
    let stream = tokio::net::TcpStream::connect(port).await.unwrap();
    let mut stream = tls::connect(Arc::new(config), node, stream).await.unwrap();
    let presented = stream.get_ref().1.peer_certificates().unwrap()[0].to_vec();
    let cluster = CLUSTER.as_bytes();
    assert!(!presented.windows(cluster.len()).any(|part| part == cluster), "it names the cluster");
    let _ = stream.write_all(hello).await;
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer).await;
    answer
}

/// Regression: whoever reached a peer port was told the cluster's name and id, and could replace the
/// policy of all nodes.
#[test]
fn unauthenticated_clients_at_a_peer_port_learn_nothing_and_change_nothing() {
    let certs = Certificates::new("peer-tls-strangers");
    certs.generate(&["node", "--cluster", CLUSTER, "1=127.0.0.1", "2=127.0.0.1", "3=127.0.0.1"]);
    let mut fleet = Fleet::plan("peer-tls", POLICY, 3);
    for (node, environment) in fleet.environment[..3].iter_mut().enumerate() {
        let certificates = certs.path(&format!("node-{}", node + 1));
        environment.push(("TOLLKEEPER_TLS".to_owned(), certificates));
    }
    fleet.init(3);
    let port = fleet.node_addresses[0].peers;
    let plain = |bytes: &[u8]| {
        let mut stream = TcpStream::connect(port).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let _ = stream.write_all(bytes);
        read_to_end(&mut stream)
    };
    assert_eq!(plain(&hello(CLUSTER, 2, 1)), b"");
    assert_eq!(plain(&[7; 300]), b"");
    // Peers address node 1 by this name. An unauthenticated client does not know the name, and uses
    // the address.
    let credentials = Credentials::read(certs.path("node").as_ref()).unwrap();
    let node_1 = peer_dns_name(&credentials.ca[0], CLUSTER, 1);
    let handshake = |certificates: &str, name: &str| {
        block_on(greet(port, &certs.path(certificates), name, &hello(CLUSTER, 2, 1)))
    };
    // A client of the cluster, and a server without a number in it.
    assert_eq!(handshake("ada", "127.0.0.1"), b"");
    assert_eq!(handshake("node", "127.0.0.1"), b"");
    // Another node of the cluster, and a node of another cluster with the same CA.
    assert_eq!(handshake("node-3", &node_1), b"");
    let others = Certificates::with_ca("peer-tls-others", &certs);
    others.generate(&["node", "--cluster", "other", "2=127.0.0.1"]);
    let (foreign, hello) = (others.path("node-2"), hello(CLUSTER, 2, 1));
    assert_eq!(block_on(greet(port, &foreign, &node_1, &hello)), b"");
    // Node 2 itself is answered. The answer is a refusal, because the id of the cluster is wrong.
    assert!(
        String::from_utf8_lossy(&handshake("node-2", &node_1))
            .contains("the log of the refusing node")
    );
    // Hundreds of unfinished handshakes must not keep a node from connecting.
    let _held: Vec<TcpStream> = (0..300)
        .map(|_| {
            let mut stream = TcpStream::connect(port).unwrap();
            stream.write_all(&[0x16, 3, 1, 2, 0]).unwrap();
            stream
        })
        .collect();
    fleet.kill(1);
    fleet.restart(&[1]);
    fleet.await_ready();
    let output = fleet.node(1).client_command(&["check", "shop", "POST /buy", "user=u"]);
    assert_eq!(output.code, 0, "{output:?}");
}

/// Each node is restarted twice, once to accept TLS and once to require it, and the cluster goes on
/// counting.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn a_running_cluster_moves_to_tls_node_by_node() {
    let _exclusive = lock_exclusive();
    let certs = Certificates::new("peer-tls-move");
    certs.generate(&["node", "--cluster", CLUSTER, "1=127.0.0.1", "2=127.0.0.1", "3=127.0.0.1"]);
    let mut fleet = Fleet::plan("peer-move", background_load::POLICY, 3).started(3);
    let traffic = Traffic::start(&fleet);
    for peer_tls in ["accept", "require"] {
        for node in 0..3 {
            let certificates = certs.path(&format!("node-{}", node + 1));
            fleet.environment[node] = vec![
                ("TOLLKEEPER_TLS".to_owned(), certificates),
                ("TOLLKEEPER_PEER_TLS".to_owned(), peer_tls.to_owned()),
            ];
            fleet.stop(node);
            fleet.restart(&[node]);
            fleet.await_ready();
        }
    }
    traffic.finish(&fleet);
    for addresses in &fleet.node_addresses {
        let mut stream = TcpStream::connect(addresses.peers).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.write_all(&hello(CLUSTER, 2, 1)).unwrap();
        assert!(!matches!(stream.read(&mut [0; 64]), Ok(1..)), "a node still answers without TLS");
    }
}
