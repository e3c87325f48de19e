//! Counters of the peer transport, for metrics and tests.

use std::sync::atomic::AtomicU64;

use crate::stats::LogThrottle;

/// Totals over all peer connections since the process started.
#[derive(Debug, Default)]
pub struct TransportCounts {
    /// Excludes TLS overhead.
    pub bytes_sent: AtomicU64,
    /// Excludes TLS overhead.
    pub bytes_received: AtomicU64,
    /// Counted when a frame is encoded, not when it is written.
    pub frames_sent: AtomicU64,
    pub frames_received: AtomicU64,
    /// Connections that this node opened successfully.
    pub dialed: AtomicU64,
    pub dial_failures: AtomicU64,
    pub accepted: AtomicU64,
    /// Incoming connections that were refused or sent no valid hello.
    pub refused: AtomicU64,
    /// Connections that this node closed because of invalid data.
    pub protocol_errors: AtomicU64,
    /// Counts only completed transfers.
    pub snapshots_sent: AtomicU64,
    /// Counts only complete, verified snapshots.
    pub snapshots_received: AtomicU64,
    /// Rate-limits the log lines about refused connections and protocol errors.
    pub(super) error_log_throttle: LogThrottle,
}
