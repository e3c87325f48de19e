//! The empty file by which a single node knows that its last run has crashed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tollkeeper_engine::allowance::Allowance;
use tollkeeper_engine::billing::totals::{Cause, Concerned, Gap, Span, seconds_of};
use tollkeeper_engine::charge::LimitId;
use tollkeeper_platform::logging;
use tollkeeper_service::{Core, Service};

use super::{FOLDER, make_folder};

/// Operators filter the events of this file by this name.
const LOG_TARGET: &str = "tollkeeper::node::history";

/// This file is there while a single node runs. If it is there at the start, the node has crashed.
const RUNNING: &str = "running";

/// The name of that file after a clean stop. To rename it takes no space on a full disk.
const STOPPED: &str = "stopped";

/// Notes that a single node runs. If it has not stopped cleanly, its totals lack what it charged
/// after its last snapshot.
pub(crate) fn note_start(data: &Path, service: &Service) {
    match fs::metadata(data.join(FOLDER).join(RUNNING)) {
        Ok(running) => note_crash(service, running.mtime() as u32),
        Err(_) => note_running(data),
    }
}

/// Gives totals the gap of a crash. If no snapshot has them, all since `started_at` is lost.
fn note_crash(core: &Core, started_at: u32) {
    let totals = core.state().totals();
    let now = core.now();
    totals.note_crash(now.calendar());
    if totals.head().reached > 0 {
        return;
    }

    let span = Span::at(started_at).joined(Span::at(seconds_of(now.calendar())));
    let gap = Gap { cause: Cause::Crash, span };
    // The inline limit stands for those that were removed since.
    let loaded = core.loaded();
    for limit in loaded.policy.limits().iter().map(|limit| limit.id).chain([LimitId::INLINE]) {
        totals.note_gap(Concerned::all(limit), gap, now, &Allowance::NONE);
    }
}

/// Leaves the file by which the next start can tell a crash. Its time is that of this start.
pub(crate) fn note_running(data: &Path) {
    let folder = data.join(FOLDER);
    let running = folder.join(RUNNING);
    let made = fs::rename(folder.join(STOPPED), &running)
        .or_else(|_| make_folder(&folder))
        .and_then(|()| fs::File::create(&running).map(drop));
    if let Err(error) = made.and_then(|()| fs::File::open(&folder)?.sync_all()) {
        logging::warn!(target: LOG_TARGET, %error, "cannot write to {}: a crash would not show in totals", folder.display());
    }
}

/// Notes that a single node has written its last snapshot.
pub(crate) fn note_clean_stop(data: &Path) {
    // If the file stays, some totals count as incomplete although they are not.
    let folder = data.join(FOLDER);
    let running = folder.join(RUNNING);
    let _ = fs::rename(&running, folder.join(STOPPED)).or_else(|_| fs::remove_file(&running));
}
