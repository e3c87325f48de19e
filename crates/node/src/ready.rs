//! What a node reports to its caller once it is serving.

use crate::config::ListenAddress;

/// A description of a node that has started serving.
pub struct ReadyNode {
    /// A human-readable summary of the node. Scripts parse the addresses from this line.
    pub line: String,
    /// The port for the binary protocol.
    pub binary: BoundPort,
    /// The port for the console and the admin API.
    pub admin: BoundPort,
    pub runs_built_in_policy: bool,
}

/// The address of a port after binding, and how to connect to it.
#[derive(Clone)]
pub struct BoundPort {
    /// The bound address, so the port number is never 0.
    pub address: ListenAddress,
    /// Whether TCP clients must use TLS.
    pub needs_tls: bool,
}

impl BoundPort {
    /// Returns the URL scheme for HTTP requests to this port.
    pub fn scheme(&self) -> &'static str {
        if self.needs_tls { "https" } else { "http" }
    }
}
