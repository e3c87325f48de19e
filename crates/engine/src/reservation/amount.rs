//! Meters, and the amounts that a reservation requests of them.

use crate::sip::Sip;

/// A quantity that limits count, such as requests or tokens.
///
/// A meter is identified by the hash of its name, because the policy may change before a
/// reservation is settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meter(pub u64);

impl Meter {
    pub fn from_name(name: &[u8]) -> Self {
        Self(Sip::new([0; 16]).hash(name).0)
    }
}

/// A requested or used amount of one meter, such as 4,000 tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amount {
    pub meter: Meter,
    pub amount: u64,
    /// The smallest acceptable amount. If `amount` does not fit, the caller gets what is left, down
    /// to this minimum.
    pub at_least: u64,
}

impl Amount {
    /// Creates an amount that is granted in full or not at all.
    pub const fn exactly(meter: Meter, amount: u64) -> Self {
        Self { meter, amount, at_least: amount }
    }
}
