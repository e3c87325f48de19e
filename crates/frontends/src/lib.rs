//! Sockets. Each folder is one frontend: one protocol by which clients ask. A frontend parses bytes
//! into requests, lets the [`service`](tollkeeper_service) decide them, and writes the outcomes. It
//! has no rules of rate limiting. `binary`, `redis` and `envoy` use the same names for the same
//! steps:
//!
//! | name | what it is |
//! | --- | --- |
//! | `connection` | the loop on one socket, with its deadlines |
//! | `session` | the protocol without a socket: bytes in, requests and then replies out |
//! | `parse` | bytes to requests |
//! | `reply` | outcomes to bytes |
//!
//! [`Handle::render`](tollkeeper_policy::Handle::render) makes the status, headers and body of an
//! answer. Only forward-auth adds to them, because proxies need that.
//!
//! To add a frontend, first read two examples: [`redis::open`], and `authorize` in
//! `crates/frontends/src/http/api/forward_auth.rs`. Paths here begin at the repository's root.
//!
//! 0. Add a setting for its address to `settings.rs` in `crates/node/src/config/`.
//!    `Config::ports`, in `network.rs` of that folder, must list the port too, so that the node
//!    makes sure that it is not open to strangers.
//! 1. Add a [`Protocol`](tollkeeper_platform::metrics::cells::Protocol) for its metrics, and list
//!    it in `Protocol::ALL`.
//! 2. In a new folder of this crate, write a function `open` that calls [`Listener::open`]. Call it
//!    in `crates/node/src/ports.rs`. Each thread needs one
//!    [`SharedDecider`](tollkeeper_service::SharedDecider).
//! 3. For each read of a socket, make a [`Batch::new`](tollkeeper_service::Batch::new), and ask
//!    `Client::access` what the client may do.
//! 4. For each request, call [`check`](tollkeeper_service::Requests::check) or one of its siblings on
//!    the batch. They return the request's index.
//! 5. Await [`Batch::decide`](tollkeeper_service::Batch::decide).
//! 6. For each index, turn its [`outcome`](tollkeeper_service::ItemView::outcome) into a reply.
//!    [`Batch::render`](tollkeeper_service::Batch::render) gives the policy's status, headers and body.
//!
//! `binary` uses [`Decider`](tollkeeper_service::Decider),
//! [`Requests`](tollkeeper_service::Requests) and [`Round`](tollkeeper_service::Round) directly,
//! without a `Batch`, because that is faster.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

pub mod binary;

pub mod redis;

pub mod envoy;

pub mod http;

mod access;

mod client;

mod listener;

mod port_access;

mod endpoints;

mod socket_file;

mod connection_slots;

mod disconnect;

mod file_descriptors;

mod caller_limits;

pub mod effects;

mod reporter;

mod detected_protocol;

mod buffer_memory;

mod socket;

mod frame_scanner;

mod head_scanner;

mod wakes;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

pub use access::Access;
pub use client::Client;
pub use connection_slots::ConnectionSlot;
pub use endpoints::Endpoints;
pub use file_descriptors::FileDescriptors;
pub use listener::{ConnectionRefusal, Frontend, Listener};
pub use port_access::PortAccess;
pub use socket_file::{SocketFile, SocketFileError};

// The listener knows no frontend, but its tests move real connections.
#[cfg(test)]
use {binary::open as open_binary, redis::open as open_redis};
