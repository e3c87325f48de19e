//! The wall time, as operators see it and repair it. A single node keeps its own. In a cluster the
//! log brings it, and a repair goes through the log too.
//!
//! Windows never go back by themselves. If a machine's clock was a day ahead and is set right,
//! fixed windows stay a day ahead, and calendar windows stand still for a day. A *repair* sets
//! them back.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tollkeeper_engine::time::{Nanos, SECOND};
use tollkeeper_platform::clock::{ClockStep, LEAD_NANOS_MIN, wall_now};
use tollkeeper_policy::format_time;

use crate::{Author, Changed, ClusterError, ClusterStatus, Service};

/// After this time, every batch of checks that has read the old time is done.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// How often a repair looks whether a snapshot has ended. Until then it cannot copy the table.
const COPY_RETRY: Duration = Duration::from_millis(50);

/// How many permit numbers a repair skips. The table's copy lacks the permits that are given while
/// it is made, and their numbers must not be used again.
const SKIPPED_PERMITS: u64 = 1 << 32;

/// Admits one repair at a time.
static REPAIRING: Mutex<()> = Mutex::new(());

impl Service {
    /// Makes a single node follow a step of its machine's clock, and returns the step.
    pub fn follow_system_clock(&self) -> Option<ClockStep> {
        if !self.follows_own_machine() {
            return None;
        }
        self.clock.follow_system()
    }

    fn follows_own_machine(&self) -> bool {
        !self.is_in_cluster() && !self.clock.is_for_tests()
    }

    /// What is wrong with the time of a node without a cluster, and what to do.
    pub fn clock_alarm(&self) -> Option<String> {
        let now = self.now();
        let wall = wall_now();
        let ahead_nanos = (now.aligned() - wall).get();
        let behind_nanos = (wall - now.utc).get();
        if !self.follows_own_machine() || ahead_nanos.max(behind_nanos) <= LEAD_NANOS_MIN {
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

    /// Sets the wall time right, logs that, and returns the new status.
    ///
    /// # Errors
    /// If the cluster refuses, or a single node cannot save the result.
    pub async fn repair_clock(self: &Arc<Self>, by: Author) -> Result<ClusterStatus, ClusterError> {
        let service = Arc::clone(self);
        let before = format_time(self.now().aligned());
        let log = move |service: &Self, what: &str| {
            let after = format_time(service.now().aligned());
            service.audit().push(Changed { by, what: what.to_owned(), before, after });
        };

        if let Ok(cluster) = self.cluster_control() {
            cluster.repair_clock().await?;
            log(self, "clock of the cluster");
            return cluster.status().await;
        }

        // On a thread of its own, the repair also ends if the client leaves.
        let repair = tokio::task::spawn_blocking(move || {
            if !service.set_windows_back() {
                return None;
            }
            log(&service, "clock of the node");
            service.request_snapshot()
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

        let now = self.now();
        Ok(ClusterStatus {
            state: "alone".to_owned(),
            alarms: self.clock_alarm().into_iter().map(|text| ("clock".to_owned(), text)).collect(),
            cluster_time_ns: now.time.as_nanos(),
            wall_time: format_time(now.utc),
            calendar_time: format_time(now.calendar()),
            ..ClusterStatus::default()
        })
    }

    /// Sets windows back to the system's clock. Those that then lie in the future become the
    /// current ones, and keep their usage. Returns whether they were ahead. This blocks for some
    /// seconds.
    ///
    /// Checks go on, but the table is replaced by a copy. What they charge during the copy is lost.
    fn set_windows_back(&self) -> bool {
        let _repairing = REPAIRING.lock().unwrap_or_else(PoisonError::into_inner);
        if self.now().aligned() - wall_now() <= Nanos::from_secs(1) {
            return false;
        }

        // The clock first, so that no check opens a window of the old time in the copy.
        self.clock.set_back();
        std::thread::sleep(BATCH_TIME_MAX);

        loop {
            let now = self.now();
            if let Some(table) = self.state.table_for_clock(now, now.utc) {
                table.skip_permits(SKIPPED_PERMITS);
                self.state.set_clock(table);
                return true;
            }
            std::thread::sleep(COPY_RETRY);
        }
    }
}
