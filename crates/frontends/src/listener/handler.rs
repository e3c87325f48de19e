//! What a frontend gets for a connection, and how the connection moves to another worker.

use std::any::Any;
use std::pin::Pin;

use tokio::sync::watch;
use tollkeeper_platform::tls::Stream;

use crate::client::Client;

use super::connection_group::Placement;

/// Runs until a connection has ended, or leaves its worker.
pub(crate) type ConnectionFuture = Pin<Box<dyn Future<Output = Option<Migration>>>>;

/// Serves connections. Each worker has one of these, and all of a port have the same type.
pub trait ConnectionHandler: Any {
    /// Begins to serve a connection.
    fn serve(&self, accepted: AcceptedConnection) -> ConnectionFuture;
}

/// An open connection, and the client at its other end.
pub struct AcceptedConnection {
    pub(crate) stream: Stream,
    pub(crate) client: Client,
    /// Becomes true when the frontend shuts down. The connection then sends the replies that it
    /// owes, and ends.
    pub(crate) stopped: watch::Receiver<bool>,
    pub(crate) placement: Placement,
}

#[cfg(test)]
impl AcceptedConnection {
    /// A connection without TLS, whose client may do everything.
    pub(crate) fn trusted(stream: tokio::net::TcpStream, stopped: watch::Receiver<bool>) -> Self {
        let client = Client::trusted(tollkeeper_policy::Permissions::ALL);
        Self { stream: Stream::Plain(stream), client, stopped, placement: Placement::default() }
    }
}

/// A connection on its way to another worker. It owes no reply, so none can be overtaken.
pub struct Migration {
    pub(super) stream: Stream,
    resume: Box<ResumeFn>,
}

type ResumeFn = dyn FnOnce(&dyn Any, Stream, Placement) -> ConnectionFuture + Send;

impl Migration {
    /// `resume` owns all that the connection remembers. It gets the handler of the next worker.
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

/// The handler of a frontend whose connections never move.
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
