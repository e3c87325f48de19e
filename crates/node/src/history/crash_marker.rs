//! The empty file by which a single node knows that its last run has crashed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tollkeeper_engine::billing::totals::{Gap, GapCause, GapScope, Span, to_epoch_secs};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_platform::logging;
use tollkeeper_service::{Core, Service};

use super::{DIRECTORY, create_directory};

/// Operators filter the events of this file by this name.
const LOG_TARGET: &str = "tollkeeper::node::history";

/// This file is there while a single node runs. If it is there at the start, the node has crashed.
const RUNNING_MARKER: &str = "running";

/// The name of that file after a clean stop. To rename it takes no space on a full disk.
const STOPPED_MARKER: &str = "stopped";

/// Notes that a single node runs. If it has not stopped cleanly, its totals lack what it charged
/// after its last snapshot.
pub(crate) fn record_start(data: &Path, service: &Service) {
    match fs::metadata(data.join(DIRECTORY).join(RUNNING_MARKER)) {
        Ok(running) => record_crash_gap(service, running.mtime() as u32),
        Err(_) => mark_running(data),
    }
}

/// Gives totals the gap of a crash. If no snapshot has them, all since `started_at` is lost.
fn record_crash_gap(core: &Core, started_at: u32) {
    let limit_counts = core.state().totals();
    let now = core.now();
    limit_counts.record_crash(now.calendar());
    if limit_counts.head().last_applied_second > 0 {
        return;
    }

    let span = Span::at(started_at).union(Span::at(to_epoch_secs(now.calendar())));
    let gap = Gap { cause: GapCause::Crash, span };
    // The inline limit stands for those that were removed since.
    let loaded = core.loaded();
    for limit in loaded.policy.limits().iter().map(|limit| limit.id).chain([LimitId::INLINE]) {
        limit_counts.record_gap(GapScope::all(limit), gap, now, &GrowthBudget::NONE);
    }
}

/// Leaves the file by which the next start can tell a crash. Its time is that of this start.
pub(crate) fn mark_running(data: &Path) {
    let directory = data.join(DIRECTORY);
    let running = directory.join(RUNNING_MARKER);
    let result = fs::rename(directory.join(STOPPED_MARKER), &running)
        .or_else(|_| create_directory(&directory))
        .and_then(|()| fs::File::create(&running).map(drop));
    if let Err(error) = result.and_then(|()| fs::File::open(&directory)?.sync_all()) {
        logging::warn!(target: LOG_TARGET, %error, "cannot write to {}: a crash would not show in totals", directory.display());
    }
}

/// Notes that a single node has written its last snapshot.
pub(crate) fn record_clean_stop(data: &Path) {
    // If the file stays, some totals count as incomplete although they are not.
    let directory = data.join(DIRECTORY);
    let running = directory.join(RUNNING_MARKER);
    let _ =
        fs::rename(&running, directory.join(STOPPED_MARKER)).or_else(|_| fs::remove_file(&running));
}
