//! Caps, which limit the cost of a single request and need no counter.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cap {
    units: u64,
}

impl Cap {
    pub(crate) const fn new(units: u64) -> Self {
        Self { units }
    }

    pub const fn units(&self) -> u64 {
        self.units
    }
}
