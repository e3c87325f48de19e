//! The numbers that a response reports for a counter.

use crate::time::Nanos;

/// When a counter's remaining units next increase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextUnit {
    /// All units are already available.
    All,
    /// After this time, provided that nothing is charged meanwhile.
    After(Nanos),
    /// Time alone frees no units.
    Unknown,
}

/// All the numbers that a response reports for a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Numbers {
    pub limit: u64,
    pub remaining: u64,
    pub next_unit: NextUnit,
    pub refilled_after: Option<Nanos>,
}
