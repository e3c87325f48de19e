//! The interface between a worker and the protocol that it serves.

use std::any::Any;
use std::pin::Pin;

use tokio::sync::watch;
use tollkeeper_platform::tls::Stream;

use crate::client::Client;

use super::connection_group::Placement;

/// A future that serves one connection. It returns `None` when the connection has closed, or a
/// `Migration` to continue on another worker.
pub(crate) type ConnectionFuture = Pin<Box<dyn Future<Output = Option<Migration>>>>;

/// A protocol's server on one worker. All handlers of a port have the same type.
pub trait ConnectionHandler: Any {
    fn serve(&self, accepted: AcceptedConnection) -> ConnectionFuture;
}

/// A connection that has completed its handshake and fits within the port's limits.
pub struct AcceptedConnection {
    pub(crate) stream: Stream,
    pub(crate) client: Client,
    /// Becomes true at shutdown. The connection must then send its outstanding replies and close.
    pub(crate) stopped: watch::Receiver<bool>,
    pub(crate) placement: Placement,
}

#[cfg(test)]
impl AcceptedConnection {
    pub(crate) fn trusted(stream: tokio::net::TcpStream, stopped: watch::Receiver<bool>) -> Self {
        let client = Client::trusted(tollkeeper_policy::Permissions::ALL);
        Self { stream: Stream::Plain(stream), client, stopped, placement: Placement::default() }
    }
}

/// A connection in transit between two workers. It must have no outstanding replies, so that
/// replies cannot be reordered.
pub struct Migration {
    pub(super) stream: Stream,
    resume: Box<ResumeFn>,
}

type ResumeFn = dyn FnOnce(&dyn Any, Stream, Placement) -> ConnectionFuture + Send;

impl Migration {
    /// Creates a migration. `resume` owns the connection's state, and is called with the
    /// destination worker's handler, which must be of type `H`.
    pub(crate) fn new<H: ConnectionHandler>(
        stream: Stream,
        resume: impl FnOnce(&H, Stream, Placement) -> ConnectionFuture + Send + 'static,
    ) -> Self {
        let resume = Box::new(|handler: &dyn Any, stream, placement| {
            let handler = handler.downcast_ref().expect("a connection stays at its port");
            resume(handler, stream, placement)
        });
        Self { stream, resume }
    }

    pub(super) fn resume(
        self,
        handler: &dyn ConnectionHandler,
        placement: Placement,
    ) -> ConnectionFuture {
        (self.resume)(handler, self.stream, placement)
    }
}

/// Wraps a function as a handler, for protocols whose connections stay on one worker.
pub(crate) fn non_migrating(
    serve: impl Fn(AcceptedConnection) -> ConnectionFuture + 'static,
) -> Box<dyn ConnectionHandler> {
    Box::new(serve)
}

impl<F: Fn(AcceptedConnection) -> ConnectionFuture + 'static> ConnectionHandler for F {
    fn serve(&self, accepted: AcceptedConnection) -> ConnectionFuture {
        self(accepted)
    }
}
