//! Detects that a standalone node has crashed, so that usage totals report a gap.
//!
//! A crash loses the charges since the last snapshot. An empty marker file exists while the node
//! runs, and a graceful shutdown renames it. Finding the marker at startup therefore means that the
//! previous incarnation crashed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::totals::{
    Gap, GapCause, GapScope, Span, TotalsEvent, to_epoch_secs,
};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_platform::logging;
use tollkeeper_service::{Core, Service};

use super::{DIRECTORY, create_directory};

const RUNNING_MARKER: &str = "running";

/// The marker's name after a graceful shutdown. The file is kept because renaming it back needs no
/// space on a full disk.
const STOPPED_MARKER: &str = "stopped";

/// Records a gap if the previous incarnation crashed, and otherwise creates the marker.
pub(crate) fn record_start(data: &Path, service: &Service) {
    match fs::metadata(data.join(DIRECTORY).join(RUNNING_MARKER)) {
        Ok(running) => record_crash_gap(service, running.mtime() as u32),
        Err(_) => mark_running(data),
    }
}

/// Records a gap for the usage that a crash may have lost. If no snapshot contains totals, the gap
/// goes back to `started_at`, in Unix seconds.
fn record_crash_gap(core: &Core, started_at: u32) {
    let state = core.state();
    let now = core.now();
    state.apply_billing(BillingCommand::RecordCrash(now.calendar()));
    if state.totals().head().last_applied_second > 0 {
        return;
    }

    let span = Span::at(started_at).union(Span::at(to_epoch_secs(now.calendar())));
    let gap = Gap { cause: GapCause::Crash, span };
    // `LimitId::INLINE` stands in for limits that have since been removed from the policy.
    let loaded = core.loaded();
    for limit in loaded.policy.limits().iter().map(|limit| limit.id).chain([LimitId::INLINE]) {
        let event = TotalsEvent::Gap(GapScope::all(limit), gap);
        state.apply_billing(BillingCommand::Event(event, now, GrowthBudget::NONE));
    }
}

/// Creates the marker durably. Its modification time records when this incarnation started.
pub(crate) fn mark_running(data: &Path) {
    let directory = data.join(DIRECTORY);
    let running = directory.join(RUNNING_MARKER);
    let result = fs::rename(directory.join(STOPPED_MARKER), &running)
        .or_else(|_| create_directory(&directory))
        .and_then(|()| fs::File::create(&running).map(drop));
    if let Err(error) = result.and_then(|()| fs::File::open(&directory)?.sync_all()) {
        logging::warn!(
            %error,
            "cannot write to {}: a crash would not be recorded as a gap in the usage totals",
            directory.display()
        );
    }
}

/// Clears the marker. Call this only once the final snapshot is on disk.
pub(crate) fn record_clean_stop(data: &Path) {
    let directory = data.join(DIRECTORY);
    let running = directory.join(RUNNING_MARKER);
    // If this fails, the next start merely reports a gap in totals that are in fact complete.
    let _ =
        fs::rename(&running, directory.join(STOPPED_MARKER)).or_else(|_| fs::remove_file(&running));
}
