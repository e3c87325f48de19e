//! What a node tells its caller once it serves.

use crate::config::PortAddress;

/// A node whose ports are all open.
pub struct ReadyNode {
    /// One line for people. Scripts read the addresses from it.
    pub line: String,
    /// The port of the binary protocol.
    pub binary: BoundPort,
    /// The port of the console and the admin API.
    pub admin: BoundPort,
    /// Whether the built-in policy is in force, and no file or applied policy.
    pub runs_built_in_policy: bool,
}

/// A port on which a node listens.
#[derive(Clone)]
pub struct BoundPort {
    /// The address that it has taken, so never with the port number 0.
    pub address: PortAddress,
    /// Whether clients on TCP must speak TLS.
    pub needs_tls: bool,
}

impl BoundPort {
    /// The scheme of its URLs, if it speaks HTTP.
    pub fn scheme(&self) -> &'static str {
        if self.needs_tls { "https" } else { "http" }
    }
}
