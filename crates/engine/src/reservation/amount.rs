//! Meters, and amounts of them.

use crate::sip::Sip;

/// What a limit counts, such as requests or tokens.
///
/// This is a hash of its name. So it does not depend on the policy, which may change before a
/// reservation is settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meter(pub u64);

impl Meter {
    /// The meter with this name.
    pub fn from_name(name: &[u8]) -> Self {
        Self(Sip::new([0; 16]).hash(name).0)
    }
}

/// An amount of a meter, such as 4,000 tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Amount {
    /// The meter.
    pub meter: Meter,
    /// How much the client wants, or has used.
    pub amount: u64,
    /// The least that the client accepts. If less than `amount` is left, it takes what is left.
    pub at_least: u64,
}

impl Amount {
    /// An amount that is granted whole or not at all.
    pub const fn exactly(meter: Meter, amount: u64) -> Self {
        Self { meter, amount, at_least: amount }
    }
}
