//! The network frontends: the binary protocol, Redis, Envoy's rate limit service and HTTP.
//!
//! A frontend parses requests, passes them to the [service](tollkeeper_service) and encodes the
//! outcomes. It has no rate-limiting rules of its own. Each protocol has its own directory. The
//! other modules hold what the protocols share: accepting connections, authentication, and
//! accounting for memory and file descriptors.
//!
//! `binary`, `redis` and `envoy` use the same names for the same steps:
//!
//! | name | purpose |
//! | --- | --- |
//! | `connection` | the I/O loop of one socket, with its timeouts |
//! | `session` | the protocol's state machine, without I/O |
//! | `parse` | decodes bytes into requests |
//! | `reply` | encodes outcomes as bytes |
//!
//! [`Handle::render`](tollkeeper_policy::Handle::render) produces a response's status, headers and
//! body. Only forward-auth adds to them, as proxies require.
//!
//! # Adding a frontend
//!
//! Start by reading [`redis::open`], and `authorize` in
//! `crates/frontends/src/http/api/forward_auth.rs`. Paths are relative to the repository root.
//!
//! 1. Add an address setting to `crates/node/src/config/settings.rs`. List the port in
//!    `Config::ports` (`network.rs`), so that the node checks that the port is not exposed to
//!    unauthenticated clients.
//! 2. Add a [`Protocol`](tollkeeper_platform::metrics::cells::Protocol) for the metrics, and list
//!    it in `Protocol::ALL`.
//! 3. In a new directory, write an `open` function that calls [`Listener::open`], and call it from
//!    `crates/node/src/ports.rs`. Each worker needs its own
//!    [`SharedDecider`](tollkeeper_service::SharedDecider).
//! 4. For each socket read, create a [`RequestBatch`](tollkeeper_service::RequestBatch), and get
//!    the client's permissions from `Client::access`.
//! 5. Add each request to the batch with [`check`](tollkeeper_service::Requests::check) or a
//!    similar method, which returns the request's index.
//! 6. Await [`decide`](tollkeeper_service::RequestBatch::decide).
//! 7. Encode each index's [`outcome`](tollkeeper_service::ItemView::outcome) as a reply.
//!    [`render`](tollkeeper_service::RequestBatch::render) gives the status, headers and body that
//!    the policy defines.
//!
//! A `binary` connection has several batches in the log at once, so it polls them in
//! [`PendingReads`](tollkeeper_service::PendingReads) instead.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds compile the unit tests' helpers, but use only some of them.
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

mod limit_report;

mod reporter;

mod error_subject;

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

// The listener does not depend on any frontend, but its tests migrate real connections.
#[cfg(test)]
use {binary::open as open_binary, redis::open as open_redis};
