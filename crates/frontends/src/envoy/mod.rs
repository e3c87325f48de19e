//! The frontend for Envoy, Istio and other proxies: Envoy's rate limit service v3, over gRPC. The
//! domain of a call is an API of the policy, and each descriptor is one request. All descriptors of
//! a call are one check. `docs/guides/envoy-migration.md` is for users who come from another rate
//! limit service.
//!
//! | method | replies |
//! | --- | --- |
//! | `RateLimitService/ShouldRateLimit` | a status for each descriptor, and headers and a body |
//! | Kuadrant's `CheckRateLimit`, `Report` | the same, for one descriptor |
//! | Kuadrant's `Reserve`, `Commit` | the id of a reservation; whether it was still open |
//! | `grpc.health.v1.Health/Check` | whether this node serves |
//! | `grpc.health.v1.Health/Watch` | the same, and again whenever it changes |
//!
//! | file | does |
//! | --- | --- |
//! | `connection` | the loop on one socket: HTTP/2 streams and their deadlines |
//! | `stream` | reads the body of one call, and sends its answer |
//! | `session` | a function of bytes: the path and body of a call in, its reply out |
//! | `kuadrant` | the same for the methods of Kuadrant's service |
//! | `parse` | a decoded message to requests for the service |
//! | `plan` | which of these requests are checked, and in how many checks |
//! | `reply` | outcomes to a message |
//! | `costs` | outcomes to the alarm for limits that drop tokens |
//! | `proto`, `grpc` | the messages in Protobuf, and gRPC's frame and errors around them |
//! | `health` | the health service |
//! | `resets` | finds calls that the client gave up, so that their permits are released |
//! | `authority` | lets calls in whose `:authority` is the name of a cluster, and no host |
//!
//! The frontend uses an HTTP/2 library and no gRPC server. It needs the number of each stream and
//! its reset to release permits, and a gRPC server hides both.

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

/// The most bytes of a message. That is 17 times the headers that Envoy accepts from a client, 60
/// KiB.
pub const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// The most descriptors of a call that are decided. Further ones are left out.
pub const DESCRIPTORS_MAX: usize = 1024;

/// The most entries of a descriptor that are read. Further ones are left out.
pub const ENTRIES_MAX: usize = 64;

/// The most bytes of a call's headers.
pub const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// The most bytes of a connection's bodies that are received and not yet complete.
pub const BUFFERED_BYTES_MAX: u32 = 4 * 1024 * 1024;

/// The most calls at one time on one connection. The client is told this number.
pub const STREAMS_MAX: u32 = 1024;

/// The most calls in progress on one connection, including those that the client gave up.
pub const CALLS_MAX: usize = 2 * STREAMS_MAX as usize;

/// The most calls of one connection that watch this node's health. Such a call has no deadline.
pub const WATCHES_MAX: usize = 16;

/// How often such a call checks for a change.
pub const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The most bytes of an error's message.
pub const MESSAGE_TEXT_BYTES_MAX: usize = 1024;

/// The most characters of a wrong value that an error repeats.
const EXCERPT_CHARS_MAX: usize = 64;

/// How long the first bytes of a connection may take.
pub const PREFACE_TIME_MAX: Duration = Duration::from_secs(10);

/// How long the body of a call may take.
pub const BODY_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a client may go without reading any byte of its replies.
pub const STALL_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a connection lives, give or take a tenth. A proxy would keep its connections for ever,
/// and so never use a node that was added later.
pub const CONNECTION_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// How long the calls in progress have to finish when their connection ends.
pub const CLOSE_TIME_MAX: Duration = Duration::from_secs(2);

/// How often the server sends a PING to find out whether the client is still there.
pub const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long the client has to answer a PING.
pub const PING_TIME_MAX: Duration = Duration::from_secs(10);

const _: () = assert!(MESSAGE_BYTES_MAX < BUFFERED_BYTES_MAX as usize);

/// HTTP/2's types of the frames with which a client is turned away.
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

/// HTTP/2's reason for closing a connection to a client that sends too much.
const ENHANCE_YOUR_CALM: u32 = 11;
/// HTTP/2's reason for closing a connection that is not secure enough.
const INADEQUATE_SECURITY: u32 = 12;

/// Starts `count` threads for `endpoints`. On shutdown open connections have `grace` to end.
///
/// # Errors
/// The operating system cannot start a thread.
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

/// Empty settings, and then GOAWAY with the reason as a number and as text.
fn encode_refusal(reason: ConnectionRefusal) -> Option<Vec<u8>> {
    let (code, text) = match reason {
        ConnectionRefusal::Full => (ENHANCE_YOUR_CALM, ""),
        ConnectionRefusal::NeedsTls => (INADEQUATE_SECURITY, reason.message()),
        // Anybody may ask for this node's health.
        ConnectionRefusal::NeedsCertificate => return None,
    };

    let last_stream = 0_u32;
    let goaway = [&last_stream.to_be_bytes(), &code.to_be_bytes(), text.as_bytes()].concat();
    Some([connection_frame(SETTINGS, &[]), connection_frame(GOAWAY, &goaway)].concat())
}

/// A frame of HTTP/2 that has no flags, and belongs to no stream.
fn connection_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    let flags = 0;
    let stream = 0_u32;
    [&length[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}
