//! The progress of a check that may wait for a permit.

/// Which attempt of a check that may wait an item is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) enum WaitStage {
    /// The check has just arrived, and may still fall back like any other.
    First,
    /// The check is waiting, and must not overtake other waiters.
    Queued,
    /// The check is waiting, and the queue has set permits aside for it.
    Turn,
    /// The wait is over, so this attempt decides.
    Last,
}

/// When a check with a provisional denial is decided again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) enum NextAttempt {
    WhenPermitIsFree,
    /// The check cannot wait, but its costs with `charge = "always"` have yet to be charged.
    Now,
}
