//! The hint that `serve` prints when it runs the example policy: a command to try, and the
//! console's address.

use std::net::{Ipv4Addr, SocketAddr};

use crate::config::LISTEN;
use crate::node::{BoundPort, ReadyNode};

use super::shell::{binary_command, quote};

/// Exceeds the burst of 120, so that the output shows a denial.
const EXAMPLE_CHECK: &str = "check media 'POST /v1/images' team=t1 --count 150";

/// The server cannot know where the client's certificate is, or which host name the client should
/// use.
const TLS_HINT: &str = "Replace CLIENT_DIR with a directory from `tollkeeper cert client`, and \
                        use a host name from the server's certificate.\n";

pub(super) fn next_steps(node: &ReadyNode) -> String {
    let mut text = format!(
        "\nThe example policy allows each team a burst of 120 image posts. Try exceeding it in \
         another terminal:\n\n  {} {EXAMPLE_CHECK}{}\n\n",
        binary_command(),
        connection_flags(&node.binary),
    );
    if node.binary.needs_tls && node.binary.address.socket.is_none() {
        text.push_str(TLS_HINT);
    }

    if let Some(address) = node.admin.address.tcp.map(local_address) {
        let scheme = node.admin.scheme();
        text.push_str(&format!("The console shows who was denied: {scheme}://{address}\n\n"));
    }
    text
}

/// Returns the flags that a client needs to reach `port`, each with a leading space.
fn connection_flags(port: &BoundPort) -> String {
    // A Unix socket never needs a certificate.
    if let Some(path) = &port.address.socket {
        return server_flag(&format!("unix:{}", path.display()));
    }

    let mut flags = String::new();
    if let Some(address) = port.address.tcp.map(local_address)
        && (address != LISTEN || std::env::var_os("TOLLKEEPER_SERVER").is_some())
    {
        flags.push_str(&server_flag(&address.to_string()));
    }
    if port.needs_tls {
        flags.push_str(" --tls CLIENT_DIR");
    }
    flags
}

fn server_flag(address: &str) -> String {
    format!(" --server {}", quote(address))
}

/// Replaces a wildcard address with 127.0.0.1, which both `0.0.0.0` and `[::]` include.
fn local_address(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_lead_to_each_kind_of_port() {
        for (address, needs_tls, flags) in [
            ("0.0.0.0:9", false, " --server 127.0.0.1:9"),
            ("[::1]:9", false, " --server '[::1]:9'"),
            ("[::]:9", true, " --server 127.0.0.1:9 --tls CLIENT_DIR"),
            ("0.0.0.0:9,unix:/run/a.sock", true, " --server unix:/run/a.sock"),
        ] {
            let port = BoundPort { address: address.parse().unwrap(), needs_tls };
            assert_eq!(connection_flags(&port), flags);
        }
    }
}
