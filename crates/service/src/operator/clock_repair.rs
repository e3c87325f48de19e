//! The wall time, as operators see it and repair it. A single node keeps its own. In a cluster the
//! log brings it, and a repair goes through the log too.
//!
//! Windows never go back by themselves. If a machine's clock was a day ahead and is set right,
//! fixed windows stay a day ahead, and calendar windows stand still for a day. A *repair* sets
//! them back.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_platform::clock::{ClockStep, WINDOW_OFFSET_NANOS_MIN, wall_now};
use tollkeeper_policy::format_time;

use crate::{AuditEntry, Author, ClusterError, ClusterStatus, Core, Service};

/// After this time, every batch of checks that has read the old time is done.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// How often a repair looks whether a snapshot has ended. Until then it cannot copy the table.
const COPY_RETRY: Duration = Duration::from_millis(50);

/// How many permit numbers a repair skips. The table's copy lacks the permits that are given while
/// it is made, and their numbers must not be used again.
const SKIPPED_PERMITS: u64 = 1 << 32;

/// Admits one repair at a time.
static REPAIRING: Mutex<()> = Mutex::new(());

/// Compares the time of a single node with the clock of its machine.
#[derive(Clone, Copy)]
pub struct WallTime<'a> {
    pub(super) core: &'a Core,
}

impl WallTime<'_> {
    /// Makes a single node follow a step of its machine's clock, and returns the step.
    pub fn follow_system_clock(self) -> Option<ClockStep> {
        if !self.uses_system_clock() {
            return None;
        }
        self.core.clock.sync_to_system()
    }

    fn uses_system_clock(self) -> bool {
        !self.core.is_in_cluster() && !self.core.clock.is_test_controlled()
    }

    /// What is wrong with the time of a node without a cluster, and what to do.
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
            return Some(format!("the system's clock is {seconds} s ahead of this node: check it"));
        }

        let effect =
            if now.calendar() > now.utc { ", so calendar windows stand still" } else { "" };
        Some(format!(
            "windows are {} s ahead of the system's clock{effect}: check that clock. If it is \
             right, run `tollkeeper cluster clock --repair`",
            ahead_nanos / SECOND
        ))
    }

    /// Sets windows back to the system's clock. Those that then lie in the future become the
    /// current ones, and keep their usage. Returns whether they were ahead. This blocks for some
    /// seconds.
    ///
    /// Checks go on, but the table is replaced by a copy. What they charge during the copy is lost.
    fn rewind_windows(self) -> bool {
        let _repairing = REPAIRING.lock().unwrap_or_else(PoisonError::into_inner);
        if self.core.now().aligned() - wall_now() <= Nanos::from_secs(1) {
            return false;
        }

        // The clock first, so that no check opens a window of the old time in the copy.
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

/// Sets the wall time right, logs that, and returns the new status.
///
/// # Errors
/// If the cluster refuses, or a single node cannot save the result.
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

    // On a thread of its own, the repair also ends if the client leaves.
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
