//! The short status of old nodes, which has no readings of their clocks. Pure.

use tollkeeper_engine::time::Now;
use tollkeeper_platform::clock::ClockReport;

/// Works out a node's clock from how far it is ahead of cluster time, which is `now`.
pub(crate) fn clock_report(ahead_nanos: u64, now: Now, raw: u64) -> ClockReport {
    let system = now.time.as_nanos().saturating_add(ahead_nanos);
    ClockReport { system, extrapolated: None, raw }
}
