//! The frontend for Envoy's rate limit service v3 over gRPC, which Istio and other proxies also
//! use.
//!
//! A call's domain names an API of the policy, and each descriptor is one request. The descriptors
//! of a call form one check. See `docs/guides/envoy-migration.md` for migrating from other
//! services.
//!
//! | Method | Response |
//! | --- | --- |
//! | `RateLimitService/ShouldRateLimit` | A status per descriptor, headers and a body |
//! | Kuadrant's `CheckRateLimit`, `Report` | The same, for one descriptor |
//! | Kuadrant's `Reserve`, `Commit` | A reservation id; whether the reservation was still open |
//! | `grpc.health.v1.Health/Check` | Whether this node is serving |
//! | `grpc.health.v1.Health/Watch` | The same, and again on each change |
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `connection` | The I/O loop of one socket: HTTP/2 streams and timeouts. |
//! | `stream` | Reads a call's body and sends its response. |
//! | `session` | Turns a call's path and body into its response. |
//! | `kuadrant` | Does the same for Kuadrant's methods. |
//! | `parse` | Turns a decoded message into requests. |
//! | `plan` | Selects the requests to check, and groups them into checks. |
//! | `reply` | Turns outcomes into a message. |
//! | `costs` | Feeds the alarm for limits that drop costs. |
//! | `proto`, `grpc` | The Protobuf messages, and gRPC's framing and errors. |
//! | `health` | The health service. |
//! | `resets` | Tracks cancelled calls, so that their permits are released. |
//! | `authority` | Accepts an `:authority` that is a cluster name rather than a host. |
//!
//! The frontend uses `h2` directly. Releasing permits requires stream ids and resets, and a gRPC
//! server library hides both.

mod connection;
mod extract;

mod stream;

mod session;

mod kuadrant;

mod parse;

mod plan;

mod reply;

mod costs;

mod proto;

mod grpc;

mod tail;

mod health;

mod resets;

mod authority;

#[cfg(test)]
mod tests;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::{Service, SharedDecider};

use super::endpoints::Endpoints;
use super::listener::{ConnectionRefusal, Frontend, Listener};
use super::port_access::PortAccess;

/// The maximum size of a request message: 17 times the 60 KiB of headers that Envoy accepts from a
/// client.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// Further descriptors of a call are ignored.
pub const DESCRIPTORS_MAX: usize = 1024;

/// Further entries of a descriptor are ignored.
pub const ENTRIES_MAX: usize = 64;

/// The maximum total size of a call's headers.
pub const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// The flow-control window of a connection, which bounds its partially received bodies.
pub const BUFFERED_BYTES_MAX: u32 = 4 * 1024 * 1024;

/// The maximum number of concurrent streams per connection.
pub const STREAMS_MAX: u32 = 1024;

/// The maximum number of running calls per connection. A call can outlive a stream that was reset.
pub const CALLS_MAX: usize = 2 * STREAMS_MAX as usize;

/// The maximum number of health watches per connection. A watch has no timeout.
pub const WATCHES_MAX: usize = 16;

/// How often a health watch polls the status.
pub const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The length at which `grpc-message` is truncated.
pub const MESSAGE_TEXT_BYTES_MAX: usize = 1024;

/// How much of a client's value an error message quotes.
const EXCERPT_CHARS_MAX: usize = 64;

/// The timeout for the HTTP/2 handshake.
pub const PREFACE_TIME_MAX: Duration = Duration::from_secs(10);

/// The timeout for receiving a request body.
pub const BODY_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a client may go without reading any byte of its responses.
pub const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// The time until a connection is shut down gracefully, with 10% jitter. A proxy would otherwise
/// keep its connections forever, and never use a node that was added later.
pub const CONNECTION_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// How long open calls have to finish after GOAWAY.
pub const CLOSE_TIME_MAX: Duration = Duration::from_secs(2);

pub const PING_INTERVAL: Duration = Duration::from_secs(30);
pub const PING_TIME_MAX: Duration = Duration::from_secs(10);

const _: () = assert!(MESSAGE_BYTES_MAX < BUFFERED_BYTES_MAX as usize);

// HTTP/2 frame types and error codes, from RFC 9113.
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

const ENHANCE_YOUR_CALM: u32 = 11;
const INADEQUATE_SECURITY: u32 = 12;

/// Starts serving `endpoints` on `count` worker threads. At shutdown, connections have `grace` to
/// finish.
///
/// # Errors
///
/// Fails if a thread cannot be spawned.
pub fn open(
    endpoints: Endpoints,
    port_access: Arc<PortAccess>,
    count: NonZeroUsize,
    grace: Duration,
    service: &Arc<Service>,
) -> io::Result<Listener> {
    let connections = Arc::clone(service.connections(Protocol::Envoy));
    let service = Arc::clone(service);
    let serve = move |_| {
        connection::serve(SharedDecider::new(Protocol::Envoy, &service), CONNECTION_LIFETIME)
    };
    let frontend = Frontend {
        protocol: Protocol::Envoy,
        connections,
        alpn_names: &["h2"],
        encode_refusal: Arc::new(encode_refusal),
        make_handler: Arc::new(serve),
    };
    Listener::open(frontend, endpoints, port_access, count, grace)
}

/// Encodes a refusal as GOAWAY, after the SETTINGS frame that a server must send first.
fn encode_refusal(reason: ConnectionRefusal) -> Option<Vec<u8>> {
    let (code, text) = match reason {
        ConnectionRefusal::Full => (ENHANCE_YOUR_CALM, ""),
        ConnectionRefusal::NeedsTls => (INADEQUATE_SECURITY, reason.message()),
        // Accept the connection, because health checks need no credentials.
        ConnectionRefusal::NeedsCertificate => return None,
    };

    let last_stream = 0_u32;
    let goaway = [&last_stream.to_be_bytes(), &code.to_be_bytes(), text.as_bytes()].concat();
    Some([connection_frame(SETTINGS, &[]), connection_frame(GOAWAY, &goaway)].concat())
}

/// Encodes an HTTP/2 frame on stream 0.
fn connection_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    let flags = 0;
    let stream = 0_u32;
    [&length[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}
