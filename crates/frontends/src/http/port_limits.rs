//! The limits of size and time at a port.

use std::time::Duration;

/// What the connections of one port may do.
pub struct PortLimits {
    /// The most bytes of a request's head.
    pub head_bytes: usize,
    /// The most headers of a request.
    pub headers: usize,
    /// How long a request's head may take. A connection that is idle for so long ends too. The time
    /// begins again when hyper takes over from the short way.
    pub head_timeout: Duration,
    /// How long a connection lives. It still answers the request that it has begun, however long
    /// that takes.
    pub connection_lifetime: Duration,
    /// How long the client may take with that last request and its answer, and the server too if it
    /// stops. Also how long the rest of a refused request is read.
    pub close_timeout: Duration,
    /// After this many requests of a connection, the other connections of its thread go first.
    pub requests_per_yield: usize,
    /// Whether clients may speak HTTP/2, which lets one connection send many requests at a time.
    pub http2: bool,
    /// Whether usual requests take the short way, on which they are read and answered without
    /// hyper. If so, `head_bytes` and `headers` must allow the largest request that
    /// `usual_request.rs` reads.
    pub fast_path: bool,
    /// The most connections of a thread. One more takes the slot of another. `None`: only the
    /// listener limits them.
    pub slots: Option<usize>,
}
