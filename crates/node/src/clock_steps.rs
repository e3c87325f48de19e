//! Makes a node without a cluster follow steps of its machine's clock, and logs them.

use tollkeeper_engine::time::{SECOND, WindowOffset};
use tollkeeper_platform::clock::{ClockStep, WINDOW_OFFSET_NANOS_MIN};
use tollkeeper_platform::logging;
use tollkeeper_policy::format_time;
use tollkeeper_service::Service;

/// Must be called about once a second.
pub(super) fn sync_clock(service: &Service) {
    let Some(step) = service.wall_time().follow_system_clock() else { return };
    let (span, description) = match step {
        ClockStep::Suspend(span) => {
            (span, "the machine was suspended, and this node's clock skips that time")
        }
        ClockStep::Forward(span) => {
            (span, "the system's clock has jumped ahead, and this node follows it")
        }
        ClockStep::Backward(span) => {
            (span, "the system's clock has gone back, but no window goes back with it")
        }
    };

    let seconds = span.get() as f64 / SECOND as f64;
    let now = service.now();
    logging::warn!(seconds, now = format_time(now.utc), "{description}");
    warn_of_window_offset(service);

    if span.get() > WINDOW_OFFSET_NANOS_MIN {
        // So that the node knows after a crash how far its windows have come. A failure is logged.
        drop(service.snapshots().request());
    }
}

/// Logs what to do if windows are ahead of the system's clock.
pub(super) fn warn_of_window_offset(service: &Service) {
    if let Some(alarm) =
        service.wall_time().alarm().filter(|_| service.now().window_offset != WindowOffset::NONE)
    {
        logging::warn!("{alarm}");
    }
}
