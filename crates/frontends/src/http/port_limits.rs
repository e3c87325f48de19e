//! The size and time limits that differ between HTTP ports.

use std::time::Duration;

/// The limits that apply to the connections of one port.
pub struct PortLimits {
    /// The maximum size of a request head.
    pub head_bytes: usize,
    /// The maximum number of headers in a request.
    pub headers: usize,
    /// The timeout for receiving a request head, which is also the idle timeout. The timer restarts
    /// when hyper takes over from the fast path.
    pub head_timeout: Duration,
    /// The maximum age of a connection. A request in progress is still served, however long that
    /// takes.
    pub connection_lifetime: Duration,
    /// The time that the client of a closing connection has for its last request and response.
    /// During shutdown, this bounds the server's time too. It is also how long the rest of a
    /// rejected request is drained.
    pub close_timeout: Duration,
    /// A connection yields to the other connections of its thread after this many requests.
    pub requests_per_yield: usize,
    /// Whether clients may use HTTP/2, and so multiplex requests on one connection.
    pub http2: bool,
    /// Whether typical requests bypass hyper. If so, `head_bytes` and `headers` must allow the
    /// largest request that `fast_codec` accepts.
    pub fast_path: bool,
    /// The maximum number of connections per thread, beyond which a new connection evicts an
    /// existing one. With `None`, only the listener limits connections.
    pub slots: Option<usize>,
}
