//! The wall time of a node without a cluster, as operators see it and repair it. A cluster does both
//! through its log.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::clock::{LEAD_NANOS_MIN, wall_now};
use crate::engine::time::{Nanos, SECOND};
use crate::service::Service;

/// After this time, every batch of checks that has read the old time is done.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// How often a repair looks whether a snapshot has ended. It cannot copy the table before.
const COPY_RETRY: Duration = Duration::from_millis(50);

/// Permits that are given during the copy are not in it. Their numbers must not be used again.
const SKIPPED_PERMITS: u64 = 1 << 32;

/// Held during a repair.
static REPAIRING: Mutex<()> = Mutex::new(());

impl Service {
    /// What is wrong with the time of a node without a cluster, and what to do.
    pub fn clock_alarm(&self) -> Option<String> {
        let (now, wall) = (self.clock.now(), wall_now());
        let (ahead, behind) = ((now.aligned() - wall).get(), (wall - now.utc).get());
        if self.cluster_control.get().is_some() || ahead.max(behind) <= LEAD_NANOS_MIN {
            return None;
        }
        if behind > ahead {
            let seconds = behind / SECOND;
            return Some(format!("the system's clock is {seconds} s ahead of this node: check it"));
        }
        let effect =
            if now.calendar() > now.utc { ", so calendar windows stand still" } else { "" };
        Some(format!(
            "windows are {} s ahead of the system's clock{effect}: check that clock. If it is \
             right, run `tollkeeper cluster clock --repair`",
            ahead / SECOND
        ))
    }

    /// Sets windows back to the system's clock. Those that then lie in the future become the current
    /// ones, and keep their usage. Returns whether they were ahead. This blocks for some seconds.
    ///
    /// Checks go on, but the table is replaced by a copy. What they charge during the copy is lost.
    pub fn repair_clock(&self) -> bool {
        let _only = REPAIRING.lock().unwrap_or_else(PoisonError::into_inner);
        if self.clock.now().aligned() - wall_now() <= Nanos::from_secs(1) {
            return false;
        }
        // The clock first, so that no check opens a window of the old time in the copy.
        self.clock.set_back();
        std::thread::sleep(BATCH_TIME_MAX);
        loop {
            let now = self.clock.now();
            if let Some(table) = self.state.table_for_clock(now, now.utc) {
                table.skip_permits(SKIPPED_PERMITS);
                self.state.set_clock(table);
                return true;
            }
            std::thread::sleep(COPY_RETRY);
        }
    }
}
