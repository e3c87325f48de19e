//! Tests the deadlines of requests just before they are charged outside the log.

use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;

use super::request::Item;

/// How many consecutive items test their deadlines against one reading of the clock.
const RUN_MAX: u8 = 16;

/// Decides when to read the clock. The process may have been paused since a request arrived, so each
/// short run of requests reads the clock again.
#[derive(Default)]
pub(super) struct DeadlineClock {
    /// How many more deadlines may be tested before the clock is read.
    run_left: u8,
}

impl DeadlineClock {
    #[inline(always)]
    pub(super) fn has_expired<F: FnMut() -> Now>(
        &mut self,
        item: &Item,
        clock: &mut DecisionClock<F>,
    ) -> bool {
        let Some(deadline) = item.deadline() else { return false };
        if self.run_left == 0 {
            core::hint::cold_path();
            self.run_left = RUN_MAX;
            clock.refresh();
        }
        self.run_left -= 1;
        clock.now().time >= deadline
    }
}
