//! What the transport counts, for tests and for metrics.

use std::sync::atomic::AtomicU64;

use crate::stats::LogThrottle;

/// Counts since the start, over all peers.
#[derive(Debug, Default)]
pub struct TransportCounts {
    /// Bytes written to connections, without the overhead of TLS.
    pub bytes_sent: AtomicU64,
    /// Bytes read from connections, without the overhead of TLS.
    pub bytes_received: AtomicU64,
    /// Frames encoded for connections.
    pub frames_sent: AtomicU64,
    /// Complete frames read.
    pub frames_received: AtomicU64,
    /// Connections that this node opened.
    pub dialed: AtomicU64,
    /// Attempts to open a connection that failed.
    pub dial_failures: AtomicU64,
    /// Connections of peers that this node accepted.
    pub accepted: AtomicU64,
    /// Connections that this node refused, or on which no valid hello came.
    pub refused: AtomicU64,
    /// Connections that this node closed because of invalid data.
    pub protocol_errors: AtomicU64,
    /// Snapshots sent completely.
    pub snapshots_sent: AtomicU64,
    /// Snapshots received completely and verified.
    pub snapshots_received: AtomicU64,
    /// Limits the log lines about connections that were refused, or closed because of invalid data.
    pub(super) error_log_throttle: LogThrottle,
}
