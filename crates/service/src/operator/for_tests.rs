//! Lets users' test suites advance the clock and reset the state of a server that was started with
//! `--for-tests`.

use tollkeeper_engine::time::{Nanos, SECOND, UtcTime};
use tollkeeper_platform::clock::WALL_NANOS_MAX;
use tollkeeper_policy::OperatorRecords;

use crate::Core;
use crate::headroom::configure_billing;

use super::records::Records;

const MINUTE: u64 = 60 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForTestsError {
    #[error("only a server that was started with --for-tests allows this")]
    Forbidden,
    /// Calendar windows are not supported beyond that time.
    #[error("the clock cannot go past the year 2099")]
    TooLate,
}

/// A handle for advancing the clock and resetting the state.
#[derive(Clone, Copy)]
pub struct TestControls<'a> {
    pub(super) core: &'a Core,
    pub(super) records: Records<'a>,
}

impl TestControls<'_> {
    /// Advances the clock by `span`, and returns the new wall time.
    pub fn advance(self, span: Nanos) -> Result<UtcTime, ForTestsError> {
        if !self.core.clock.is_test_controlled() {
            return Err(ForTestsError::Forbidden);
        }
        if self.core.now().utc.after(span).as_nanos() > WALL_NANOS_MAX {
            return Err(ForTestsError::TooLate);
        }

        let now = self.core.clock.advance(span);
        // The next request must see the new time in the table and in the totals.
        self.core.state.expire(&mut self.core.clock.decision_clock());
        Ok(now.utc)
    }

    /// Clears all counters and records, and returns the new wall time.
    ///
    /// The clock advances to the start of the next minute, so that a test does not cross a window
    /// boundary by chance.
    pub fn reset(self) -> Result<UtcTime, ForTestsError> {
        let now = self.advance(Nanos::new(MINUTE - self.core.now().utc.as_nanos() % MINUTE))?;

        let mut empty = self.core.state.empty_contents();
        // Clients may still hold permits and sessions, so new ones must not reuse their ids.
        let unused = self.core.now().time.as_nanos();
        empty.saved.next_permit = unused;
        empty.saved.sessions_opened = unused;
        self.core.state.restore(empty);

        configure_billing(&self.core.state, &self.core.loaded().policy, now, |_| false);
        self.records.restore(OperatorRecords::default());
        Ok(now)
    }
}
