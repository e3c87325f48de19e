//! Starts nodes with TLS at the addresses that the examples use: 127.0.0.1, 127.0.0.2 and
//! 127.0.0.3.

use std::net::SocketAddr;

use tollkeeper_testkit::{Daemon, Fleet, reserve};

use crate::security::tls::Certificates;

const FORWARD_AUTH: [&str; 4] = ["--http-trusted", "127.0.0.1", "--http-headers", "team=X-Team"];

thread_local! {
    /// Each test has a thread of its own, so its certificates are removed when it ends.
    static CERTIFICATES: Certificates = {
        let test = std::thread::current().name().unwrap().replace(':', "-");
        let made = Certificates::new(&test);
        let nodes = ["1=127.0.0.1", "2=127.0.0.2", "3=127.0.0.3"];
        made.generate(&[&["node", "--cluster", "test"], &nodes[..]].concat());
        made.generate(&["client", "gateway"]);
        made
    };
}

/// Returns the certificate directory for `gateway`, or for a node such as `node-1`.
pub(super) fn certificates(name: &str) -> String {
    CERTIFICATES.with(|certs| certs.path(name))
}

/// Starts only the first node, without a cluster. `policy` is a path.
pub(super) fn daemon(policy: &str) -> Daemon {
    let ports = ["--http", "127.0.0.1:0", "--rls", "127.0.0.1:0"];
    let rest = ["--tls", &certificates("node-1"), "--policy", policy];
    Daemon::start_with(&[ports, rest, FORWARD_AUTH].concat())
}

/// Starts a cluster. `policy` is a text.
pub(super) fn cluster(name: &str, policy: &str) -> Fleet {
    let mut fleet = plan(name, policy);
    // The counts are exact only while there is a leader, which a stall of the machine must not depose.
    fleet.flags.push("--election-timeout=500ms".to_owned());
    fleet.init(3);
    fleet
}

/// Plans a cluster whose nodes have the same ports for clients.
pub(super) fn plan(name: &str, policy: &str) -> Fleet {
    let mut fleet = Fleet::plan(&format!("nodes-{name}"), policy, 3);
    fleet.flags = FORWARD_AUTH.map(str::to_owned).to_vec();
    let ports = reserve(3);
    for node in 0..3 {
        let at = |port: usize| SocketAddr::from(([127, 0, 0, node as u8 + 1], ports[port].port()));
        fleet.node_addresses[node].clients = at(0);
        fleet.environment[node] = vec![
            ("TOLLKEEPER_HTTP".to_owned(), at(1).to_string()),
            ("TOLLKEEPER_RLS".to_owned(), at(2).to_string()),
            ("TOLLKEEPER_TLS".to_owned(), certificates(&format!("node-{}", node + 1))),
        ];
    }
    fleet
}
