//! The frontend for Tollkeeper's binary protocol, which `protocol/SPEC.md` specifies.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `worker` | Serves the connections of one thread, and checks their deadlines. |
//! | `worker_state` | The decider, buffers and clock that these connections share. |
//! | `connection`, `deadline` | The I/O loop of one socket, and its timeouts. |
//! | `session` | Turns frames into service requests, and outcomes into replies. No sockets. |
//! | `convert` | Converts between engine types and wire types. |

mod session;

mod convert;

mod session_guard;

mod connection;

mod deadline;

mod worker;

mod worker_state;

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_protocol::status::Code;
use tollkeeper_service::Service;

use super::endpoints::Endpoints;
use super::listener::{ConnectionRefusal, Frontend, Listener, token_aware_refusal};
use super::port_access::PortAccess;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz_codec;

#[cfg(any(test, fuzzing))]
pub(crate) use session::tests::fuzz;

/// Starts serving `endpoints` on `count` worker threads. At shutdown, clients have `grace` to
/// disconnect.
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
    let frontend = Frontend {
        protocol: Protocol::Binary,
        connections: Arc::clone(service.connections(Protocol::Binary)),
        alpn_names: &[],
        encode_refusal: token_aware_refusal(&port_access, service, encode_refusal),
        make_handler: Arc::new({
            let service = Arc::clone(service);
            move |stopped| worker::serve(Arc::clone(&service), grace, stopped)
        }),
    };
    Listener::open(frontend, endpoints, port_access, count, grace)
}

fn encode_refusal(reason: ConnectionRefusal) -> Vec<u8> {
    let code = match reason {
        ConnectionRefusal::Full => Code::Overloaded,
        ConnectionRefusal::NeedsTls | ConnectionRefusal::NeedsCertificate => Code::Unauthenticated,
    };
    let mut message = Vec::new();
    session::write_refusal(code, reason.message(), &mut message);
    message
}
