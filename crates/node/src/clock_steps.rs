//! Makes a standalone node follow steps of the system clock and suspends of the machine, and logs
//! them.

use tollkeeper_engine::time::{SECOND, WindowOffset};
use tollkeeper_platform::clock::{ClockStep, WINDOW_OFFSET_NANOS_MIN};
use tollkeeper_platform::logging;
use tollkeeper_policy::format_time;
use tollkeeper_service::Service;

/// Compares wall time with the system clock, and handles any step. Must be called about once per
/// second.
pub(super) fn sync_clock(service: &Service) {
    let Some(step) = service.wall_time().follow_system_clock() else { return };
    let (span, description) = match step {
        ClockStep::Suspend(span) => {
            (span, "the machine was suspended; advancing this node's clock by the suspended time")
        }
        ClockStep::Forward(span) => {
            (span, "the system clock jumped forward; advancing this node's clock to match")
        }
        ClockStep::Backward(span) => {
            (span, "the system clock moved backwards; windows are not moved back")
        }
    };

    let seconds = span.get() as f64 / SECOND as f64;
    let now = service.now();
    logging::warn!(seconds, now = format_time(now.utc), "{description}");
    warn_of_window_offset(service);

    if span.get() > WINDOW_OFFSET_NANOS_MIN {
        // Persist how far the windows have advanced, in case of a crash. The snapshotter logs any
        // failure.
        drop(service.snapshots().request());
    }
}

/// Logs a warning if windows run ahead of wall time.
pub(super) fn warn_of_window_offset(service: &Service) {
    if let Some(alarm) =
        service.wall_time().alarm().filter(|_| service.now().window_offset != WindowOffset::NONE)
    {
        logging::warn!("{alarm}");
    }
}
