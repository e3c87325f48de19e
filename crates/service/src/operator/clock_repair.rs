//! Keeps a standalone node's wall time in line with its system clock, and implements
//! `cluster clock --repair`.
//!
//! A standalone node follows forward steps of the system clock. Windows cannot follow a backward
//! step, because they would grant their quotas again. If a clock that was a day ahead is corrected,
//! fixed windows stay a day ahead and calendar windows pause for a day. A *repair* moves the
//! windows back.
//!
//! In a cluster, both wall time and repairs go through the log.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_platform::clock::{ClockStep, WINDOW_OFFSET_NANOS_MIN, wall_now};
use tollkeeper_policy::format_time;

use crate::{AuditEntry, Author, ClusterError, ClusterStatus, Core, Service};

/// How long to wait for in-flight requests that read the time before the repair.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// The interval between attempts to copy the table, which fail while a snapshot is in progress.
const COPY_RETRY: Duration = Duration::from_millis(50);

/// Permit ids to skip, so that ids issued by the old table during the copy are not reused.
const SKIPPED_PERMITS: u64 = 1 << 32;

/// Serializes repairs.
static REPAIRING: Mutex<()> = Mutex::new(());

/// A handle for monitoring and correcting a standalone node's wall time.
#[derive(Clone, Copy)]
pub struct WallTime<'a> {
    pub(super) core: &'a Core,
}

impl WallTime<'_> {
    /// Synchronizes with the system clock, and returns the step if the clock has jumped. Does
    /// nothing in a cluster or under test control.
    pub fn follow_system_clock(self) -> Option<ClockStep> {
        if !self.uses_system_clock() {
            return None;
        }
        self.core.clock.sync_to_system()
    }

    fn uses_system_clock(self) -> bool {
        !self.core.is_in_cluster() && !self.core.clock.is_test_controlled()
    }

    /// Returns a warning if a standalone node's time is far from the system clock.
    pub fn alarm(self) -> Option<String> {
        let now = self.core.now();
        let wall = wall_now();
        let ahead_nanos = (now.aligned() - wall).get();
        let behind_nanos = (wall - now.utc).get();
        if !self.uses_system_clock() || ahead_nanos.max(behind_nanos) <= WINDOW_OFFSET_NANOS_MIN {
            return None;
        }

        if behind_nanos > ahead_nanos {
            let seconds = behind_nanos / SECOND;
            return Some(format!(
                "the system clock is {seconds} s ahead of this node's wall time: \
                check the system clock"
            ));
        }

        let effect = if now.calendar() > now.utc { ", so calendar windows are paused" } else { "" };
        Some(format!(
            "windows are {} s ahead of the system clock{effect}: check the system clock. If it is \
             correct, run `tollkeeper cluster clock --repair`",
            ahead_nanos / SECOND
        ))
    }

    /// Moves the windows back to the system clock's time. Future windows become the current ones,
    /// and keep their usage. Returns `false` if the windows are at most a second ahead.
    ///
    /// Blocks for a few seconds. Checks continue, but the table is replaced by a copy, so charges
    /// made during the copy are lost.
    fn rewind_windows(self) -> bool {
        let _repairing = REPAIRING.lock().unwrap_or_else(PoisonError::into_inner);
        if self.core.now().aligned() - wall_now() <= Nanos::from_secs(1) {
            return false;
        }

        // Reset the clock first, so that no check opens a window at the old time in the copy.
        self.core.clock.reset_to_system();
        std::thread::sleep(BATCH_TIME_MAX);

        loop {
            let now = self.core.now();
            if let Some(table) = self.core.state.table_for_clock(now, now.utc) {
                table.skip_permits(SKIPPED_PERMITS);
                self.core.state.set_clock(table);
                return true;
            }
            std::thread::sleep(COPY_RETRY);
        }
    }
}

/// Repairs the clock of the cluster or of this standalone node, and returns the resulting status.
pub async fn repair_clock(
    service: &Arc<Service>,
    author: Author,
) -> Result<ClusterStatus, ClusterError> {
    let before = format_time(service.now().aligned());
    let audit = move |service: &Service, what: &str| {
        let after = format_time(service.now().aligned());
        service.audit().push(AuditEntry { author, what: what.to_owned(), before, after });
    };

    if let Ok(cluster) = service.cluster_control() {
        cluster.repair_clock().await?;
        audit(service, "clock of the cluster");
        return cluster.status().await;
    }

    // A blocking task runs to completion even if the client disconnects.
    let owned = Arc::clone(service);
    let repair = tokio::task::spawn_blocking(move || {
        if !owned.wall_time().rewind_windows() {
            return None;
        }
        audit(&owned, "clock of the node");
        owned.snapshots().request()
    });
    let snapshot = repair.await.map_err(|error| ClusterError::Refused(error.to_string()))?;
    if let Some(saved) = snapshot
        && let Ok(Err(error)) = saved.await
    {
        return Err(ClusterError::Refused(format!(
            "the clock is repaired, but a restart would undo that: {error}; run `tollkeeper \
                 snapshot now`"
        )));
    }

    let now = service.now();
    let alarm = service.wall_time().alarm();
    Ok(ClusterStatus {
        state: "alone".to_owned(),
        alarms: alarm.into_iter().map(|text| ("clock".to_owned(), text)).collect(),
        cluster_time_ns: now.time.as_nanos(),
        wall_time: format_time(now.utc),
        calendar_time: format_time(now.calendar()),
        ..ClusterStatus::default()
    })
}
