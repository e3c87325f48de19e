//! Decides when the next check may be sent, for all connections together.
//!
//! In an *open loop*, a [`Schedule`] fixes when each check is due, however slowly the server
//! responds: at 1,000 per second, one is due every millisecond. A *closed loop* has no schedule,
//! and a connection sends whenever it has capacity.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::StopCondition;
use super::schedule::Schedule;

/// How long overdue checks may still be sent after a timed schedule ends.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

pub(super) struct Pacer {
    started_at: Instant,
    stop_condition: StopCondition,
    /// `None` in a closed loop.
    schedule: Option<Schedule>,
    /// One permit for each check that is due and unsent, so a backlog uses no memory. Waiting
    /// connections are served in FIFO order. Closed once there are no more checks to send.
    due: Semaphore,
    sent: Cell<u64>,
}

impl Pacer {
    pub(super) fn new(
        started_at: Instant,
        stop_condition: StopCondition,
        schedule: Option<Schedule>,
    ) -> Self {
        let due = Semaphore::new(0);
        if schedule.is_none_or(|schedule| schedule.checks() == 0) {
            due.close();
        }
        Self { started_at, stop_condition, schedule, due, sent: Cell::new(0) }
    }

    pub(super) fn sent(&self) -> u64 {
        self.sent.get()
    }

    /// Claims the oldest check that may be sent now, and returns when it was due.
    pub(super) fn try_acquire(&self, now: Instant) -> Option<Instant> {
        if let Some(schedule) = self.schedule {
            self.due.try_acquire().ok()?.forget();
            return Some(self.record_sent(schedule));
        }

        let has_ended = match self.stop_condition {
            StopCondition::Requests(checks) => self.sent() >= checks,
            StopCondition::Elapsed(elapsed) => now - self.started_at >= elapsed,
        };
        if has_ended {
            return None;
        }
        self.sent.set(self.sent() + 1);
        Some(now)
    }

    /// Waits for a scheduled check, and returns when it was due. Returns `None` if no more are
    /// scheduled, as in a closed loop.
    pub(super) async fn acquire(&self) -> Option<Instant> {
        let schedule = self.schedule?;
        self.due.acquire().await.ok()?.forget();
        Some(self.record_sent(schedule))
    }

    fn record_sent(&self, schedule: Schedule) -> Instant {
        let check = self.sent.replace(self.sent() + 1);
        if self.sent() == schedule.checks() {
            self.due.close();
        }
        self.started_at + schedule.due_after(check)
    }

    /// Releases checks as they become due.
    ///
    /// With a request count, every check is sent, however late. With a duration, checks still
    /// unsent `CATCH_UP_MAX` after the end are abandoned.
    pub(super) async fn run(
        &self,
        schedule: Schedule,
        mut sleep: impl AsyncFnMut(Duration) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut released = 0;
        while released < schedule.checks() {
            sleep(schedule.due_after(released).saturating_sub(self.started_at.elapsed())).await?;
            let due = schedule.due_within(self.started_at.elapsed());
            self.due.add_permits((due - released) as usize);
            released = due;
        }

        if let StopCondition::Elapsed(_) = self.stop_condition {
            sleep(CATCH_UP_MAX).await?;
            self.due.close();
        }
        Ok(())
    }
}
