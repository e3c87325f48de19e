//! Support for peers whose status has no clock report.

use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::ClockReport;

/// Reconstructs a peer's clock report from how far its system clock is ahead of the cluster time
/// `now`.
pub(crate) fn clock_report(ahead_nanos: u64, now: Now, received_at_raw: u64) -> ClockReport {
    let system = now.time.as_nanos().saturating_add(ahead_nanos);
    ClockReport { system, extrapolated: None, received_at_raw }
}
