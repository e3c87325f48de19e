//! What the requests of one connection share, whether the [short way](super::fast_path) or hyper
//! reads them.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use crate::Client;
use crate::connection_slots::ConnectionSlot;

use super::request::{Head, RequestBody};
use super::response::HttpResponse;
use super::router::{self, Port};

/// One client's dealings with a port.
pub(super) struct ConnectionContext {
    pub(super) port: Arc<dyn DynPort>,
    pub(super) client: RefCell<Client>,
    pub(super) slot: Rc<ConnectionSlot>,
    /// How many requests have begun.
    pub(super) requests: Cell<usize>,
    /// How many bytes have arrived.
    pub(super) received_bytes: Cell<usize>,
    /// Whether the short way waits for the first byte of a request.
    pub(super) is_idle: Cell<bool>,
    /// Whether the connection ends after the request that it has begun. Whoever sets it must poll
    /// the connection.
    pub(super) is_closing: Cell<bool>,
}

/// Why a connection has ended abnormally.
pub(super) enum ConnectionError {
    /// The client does not speak HTTP. The text says what is wrong.
    Malformed(String),
    /// The client has left in the middle of a request, or before its answer.
    Disconnected,
    /// The socket has failed, or a deadline has passed.
    Other,
}

impl From<std::io::Error> for ConnectionError {
    fn from(_: std::io::Error) -> Self {
        Self::Other
    }
}

impl ConnectionContext {
    pub(super) fn new(port: Arc<dyn DynPort>, client: Client, slot: Rc<ConnectionSlot>) -> Self {
        Self {
            port,
            client: RefCell::new(client),
            slot,
            requests: Cell::new(0),
            received_bytes: Cell::new(0),
            is_idle: Cell::new(false),
            is_closing: Cell::new(false),
        }
    }

    /// Counts a request, and returns its number.
    pub(super) fn begin_request(&self) -> usize {
        self.requests.update(|count| count.wrapping_add(1));
        self.requests.get()
    }
}

/// Resolves to the response to a request.
pub(super) type ResponseFuture<'e> = Pin<Box<dyn Future<Output = HttpResponse> + 'e>>;

/// A [`Port`] without its type. hyper's code is large, and this way it is compiled only once.
pub(super) trait DynPort {
    fn handle_request<'e>(
        &'e self,
        context: &'e ConnectionContext,
        head: Box<Head>,
        body: RequestBody,
    ) -> ResponseFuture<'e>;

    /// Whether the answer to this request depends on its body.
    fn reads_body(&self, head: &Head) -> bool;

    fn record_dropped(&self);
}

impl<P: Port> DynPort for P {
    fn handle_request<'e>(
        &'e self,
        context: &'e ConnectionContext,
        head: Box<Head>,
        body: RequestBody,
    ) -> ResponseFuture<'e> {
        Box::pin(router::handle_request(self, &context.client, &context.slot, head, body))
    }

    fn reads_body(&self, head: &Head) -> bool {
        router::reads_body::<P>(head)
    }

    fn record_dropped(&self) {
        self.record_dropped();
    }
}
