//! The state of one HTTP connection, shared by the fast path, the slow path and the connection's
//! timers.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use crate::Client;
use crate::connection_slots::ConnectionSlot;

use super::request::{Head, RequestBody};
use super::response::HttpResponse;
use super::router::{self, Port};

pub(super) struct ConnectionContext {
    pub(super) port: Arc<dyn DynPort>,
    pub(super) client: RefCell<Client>,
    pub(super) slot: Rc<ConnectionSlot>,
    /// The number of requests started.
    pub(super) requests: Cell<usize>,
    pub(super) received_bytes: Cell<usize>,
    /// Whether the fast path is waiting for the first byte of a request.
    pub(super) is_idle: Cell<bool>,
    /// Whether to close the connection after the current request. Setting this flag wakes nothing,
    /// so the caller must poll the connection afterwards.
    pub(super) is_closing: Cell<bool>,
}

/// The reason why a connection ended abnormally.
pub(super) enum ConnectionError {
    /// The client sent invalid HTTP. The string describes the problem.
    Malformed(String),
    /// The client disconnected during a request, or before the response.
    Disconnected,
    /// A socket error or a timeout.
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

    /// Counts a request, and returns the new count.
    pub(super) fn begin_request(&self) -> usize {
        self.requests.update(|count| count.wrapping_add(1));
        self.requests.get()
    }
}

pub(super) type ResponseFuture<'e> = Pin<Box<dyn Future<Output = HttpResponse> + 'e>>;

/// A type-erased [`Port`], so that hyper's large generic code is instantiated only once.
pub(super) trait DynPort {
    fn handle_request<'e>(
        &'e self,
        context: &'e ConnectionContext,
        head: Box<Head>,
        body: RequestBody,
    ) -> ResponseFuture<'e>;

    /// Whether the request's route reads the body.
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
