//! Cap: a limit on a single request. It has no counter.

/// The quota of a cap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cap {
    units: u64,
}

impl Cap {
    /// `Quota::cap` has checked that `units` is in `1..=UNITS_MAX`.
    pub(crate) const fn new(units: u64) -> Self {
        Self { units }
    }

    /// The most units of one request.
    pub const fn units(&self) -> u64 {
        self.units
    }
}
