//! Concurrency limits, which bound the units held by live permits.
//!
//! A permit expires unless it is renewed, so a client that disappears does not leak units. The
//! permits themselves are in `table/permits.rs`.

use crate::time::Nanos;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Concurrent {
    units: u64,
    lease_ns: u64,
}

impl Concurrent {
    /// Expects parameters that `Quota::concurrent` has validated.
    pub(crate) const fn new(units: u64, lease: Nanos) -> Self {
        Self { units, lease_ns: lease.get() }
    }

    pub const fn units(&self) -> u64 {
        self.units
    }

    /// Returns how long a permit lasts unless it is renewed or released.
    pub const fn lease(&self) -> Nanos {
        Nanos::new(self.lease_ns)
    }

    #[inline]
    pub(super) fn fits(&self, used: u64, cost: u64) -> bool {
        used.saturating_add(cost) <= self.units
    }
}
