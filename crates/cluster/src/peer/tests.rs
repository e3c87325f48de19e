//! Tests of the transport over real loopback sockets: a cluster with an in-memory store, the
//! handshake, links, and invalid bytes.

mod claims;
mod cluster;
mod guards;
mod handshake;
mod links;
mod node;
mod store;
