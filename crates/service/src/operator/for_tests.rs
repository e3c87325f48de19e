//! What the tests of an application may do to a server that was started with `--for-tests`.

use tollkeeper_engine::time::{Nanos, SECOND, UtcTime};
use tollkeeper_platform::clock::WALL_NANOS_MAX;
use tollkeeper_policy::OperatorRecords;

use crate::Core;
use crate::headroom::configure_totals;

use super::records::Records;

const MINUTE: u64 = 60 * SECOND;

/// Why a test cannot do what it asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForTestsError {
    /// This is an ordinary server.
    #[error("only a server that was started with --for-tests allows this")]
    Forbidden,
    /// Calendar windows would end.
    #[error("the clock cannot go past the year 2099")]
    TooLate,
}

/// Moves the clock and forgets the state, if the server allows that.
#[derive(Clone, Copy)]
pub struct TestControls<'a> {
    pub(super) core: &'a Core,
    pub(super) records: Records<'a>,
}

impl TestControls<'_> {
    /// Moves the clock forward, and returns the new time.
    ///
    /// # Errors
    /// See [`ForTestsError`].
    pub fn advance(self, span: Nanos) -> Result<UtcTime, ForTestsError> {
        if !self.core.clock.is_test_controlled() {
            return Err(ForTestsError::Forbidden);
        }
        if self.core.now().utc.after(span).as_nanos() > WALL_NANOS_MAX {
            return Err(ForTestsError::TooLate);
        }

        let now = self.core.clock.advance(span);
        // Otherwise a peek right after a jump of years would be refused.
        self.core.state.table().advance_to(now);
        Ok(now.utc)
    }

    /// Forgets all counters and records. The clock goes to the start of the next minute, so that no
    /// test meets the end of a window by chance. Returns that time.
    ///
    /// # Errors
    /// See [`ForTestsError`].
    pub fn reset(self) -> Result<UtcTime, ForTestsError> {
        let now = self.advance(Nanos::new(MINUTE - self.core.now().utc.as_nanos() % MINUTE))?;

        let mut empty = self.core.state.empty_contents();
        // Clients may still have permits and sessions. New ones must get other numbers.
        let unused = self.core.now().time.as_nanos();
        empty.saved.next_permit = unused;
        empty.saved.sessions_opened = unused;
        self.core.state.restore(empty);

        configure_totals(&self.core.state, &self.core.loaded().policy, now, |_| false);
        self.records.restore(OperatorRecords::default());
        Ok(now)
    }
}
