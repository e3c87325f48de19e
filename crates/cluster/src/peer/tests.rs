//! Tests of the peer transport, with openraft over loopback TCP.

mod claims;
mod cluster;
mod guards;
mod handshake;
mod links;
mod node;
mod store;
