//! Request counts by outcome.

use core::ops::AddAssign;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    pub allowed: u64,
    pub denied: u64,
    pub undecided: u64,
}

impl OutcomeCounts {
    /// Returns the increase in each count since `earlier`, or 0 for a count that has decreased.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            allowed: self.allowed.saturating_sub(earlier.allowed),
            denied: self.denied.saturating_sub(earlier.denied),
            undecided: self.undecided.saturating_sub(earlier.undecided),
        }
    }
}

impl AddAssign for OutcomeCounts {
    fn add_assign(&mut self, more: Self) {
        self.allowed += more.allowed;
        self.denied += more.denied;
        self.undecided += more.undecided;
    }
}
