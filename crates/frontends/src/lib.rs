//! Sockets. Each folder is one frontend: one protocol by which clients ask. A frontend parses bytes
//! into requests, lets the [`service`](crate::service) decide them, and writes the outcomes. It has
//! no rules of rate limiting. `binary`, `redis` and `envoy` use the same names for the same steps:
//!
//! | name | what it is |
//! | --- | --- |
//! | `connection` | the loop on one socket, with its deadlines |
//! | `session` | the protocol without a socket: bytes in, requests and then replies out |
//! | `parse` | bytes to requests |
//! | `reply` | outcomes to bytes |
//!
//! `Handle::render` in `policy` makes the status, headers and body of an answer. Only forward-auth
//! adds to them, because proxies need that: see `http/api/forward_auth.rs`.
//!
//! To add a frontend, read `authorize` in `http/api/forward_auth.rs` and `redis::open`. Then:
//!
//! 0. Add its address to `cli/serve.rs`, `config/raw.rs` and `config/mod.rs`. Also add it to
//!    `Config::ports` in `config/network.rs`, which makes sure that no port is open to strangers.
//! 1. Add a [`Protocol`](crate::metrics::cells::Protocol) for its metrics, and list it in
//!    `Protocol::ALL`.
//! 2. Write `open`, which calls `Listener::open`, and call it in `node.rs`. Each thread needs one
//!    [`SharedDecider`](crate::service::SharedDecider).
//! 3. For each read of a socket, make a [`Batch::new`](crate::service::Batch::new), and ask
//!    `Client::access` what the client may do.
//! 4. For each request, call [`check`](crate::service::Requests::check) or one of its siblings on
//!    the batch. They return the request's index.
//! 5. Await [`Batch::decide`](crate::service::Batch::decide).
//! 6. For each index, turn its [`outcome`](crate::service::Requests::outcome) into a reply.
//!    [`Batch::render`](crate::service::Batch::render) gives the policy's status, headers and body.
//!
//! `binary` uses `Decider`, `Requests` and `Round` directly, without a `Batch`, because that is faster.

pub mod binary;

pub mod redis;

pub mod envoy;

pub mod http;

mod access;

mod listener;

mod connection_slots;

mod departure;

mod descriptors;

mod own_limits;

mod reporter;

mod socket;

mod frame_scanner;

mod head_end;

mod wakes;

pub use access::Client;
pub use descriptors::Descriptors;
pub use listener::{Listener, PortAccess};
