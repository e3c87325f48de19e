//! Hands the checks of a load to its connections, when they are due, until the load ends.
//!
//! In an *open loop*, a [`Schedule`] says when checks are due: at 1,000 a second, one each
//! millisecond, however slowly the server answers. In a *closed loop* there is no schedule, and a
//! connection sends whenever it has room.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::StopCondition;
use super::schedule::Schedule;

/// How long an open loop goes on sending late checks after its time is over.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

pub(super) struct Pacer {
    started_at: Instant,
    stop_condition: StopCondition,
    /// `None` in a closed loop, where a check is due whenever a connection has room.
    schedule: Option<Schedule>,
    /// A permit for each check that is due and not sent, so a backlog takes no memory. Connections
    /// get them in turn. It is closed when no more checks will become available.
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

    /// Takes the oldest check that is due, if there is one. Returns when it was due.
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

    /// Waits for the next check of the schedule, and takes it. `None` if there will be none.
    pub(super) async fn acquire(&self) -> Option<Instant> {
        let schedule = self.schedule?;
        self.due.acquire().await.ok()?.forget();
        Some(self.record_sent(schedule))
    }

    /// Counts the next check of the schedule as sent, and returns when it was due.
    fn record_sent(&self, schedule: Schedule) -> Instant {
        let check = self.sent.replace(self.sent() + 1);
        if self.sent() == schedule.checks() {
            self.due.close();
        }
        self.started_at + schedule.due_after(check)
    }

    /// Makes checks available when they are due. A load of so many checks sends all of them,
    /// however late. A load of some time gives up on the rest.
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
