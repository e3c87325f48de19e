//! The frontend for Tollkeeper's own binary protocol. `protocol/SPEC.md` defines the frames.
//!
//! | file | does |
//! | --- | --- |
//! | `worker` | keeps what the connections of one thread share: buffers, clock, deadlines |
//! | `connection` | the loop on one socket |
//! | `session` | a function of bytes: frames in, requests to the service, replies out |
//! | `convert` | translates between the engine's values and the protocol's |

mod session;

mod convert;

mod open_session;

mod connection;

mod worker;

use std::io;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_protocol::status::Code;
use tollkeeper_service::Service;

use crate::endpoints::Endpoints;
use crate::listener::{ConnectionRefusal, Frontend, Listener, PortAccess};

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz_codec;

#[cfg(any(test, fuzzing))]
pub(crate) use session::tests::fuzz;
pub use session::{Progress, ReplyQueue, Session, Workspace};

/// Starts `count` threads for `endpoints`. On shutdown clients have `grace` to leave.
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
    let connections = Arc::clone(service.connections(Protocol::Binary));
    let asked = Arc::clone(service);
    let service = Arc::clone(service);
    let serve = move |stopped| worker::serve(Arc::clone(&service), grace, stopped);
    let shown = Arc::clone(&port_access);
    let refuse = move |why| match why {
        // The client may show a token in its HELLO.
        ConnectionRefusal::NeedsCertificate if shown.takes_tokens(&asked.loaded().principals) => {
            None
        }
        why => Some(refuse(why)),
    };
    let frontend = Frontend {
        protocol: Protocol::Binary,
        connections,
        protocols: &[],
        refuse: Arc::new(refuse),
        serve: Arc::new(serve),
    };
    Listener::open(frontend, endpoints, port_access, count, grace)
}

fn refuse(why: ConnectionRefusal) -> Vec<u8> {
    let code = match why {
        ConnectionRefusal::Full => Code::Overloaded,
        ConnectionRefusal::NeedsTls | ConnectionRefusal::NeedsCertificate => Code::Unauthenticated,
    };
    let mut message = Vec::new();
    session::refuse(code, why.message(), &mut message);
    message
}
