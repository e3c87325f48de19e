//! The capacity that a change needs, and the errors for exceeding a maximum.

use core::ops::AddAssign;

use tollkeeper_policy::maxima::PRINCIPALS_MAX;

use crate::budget::NoMemoryForRecords;

use super::change_queue::NoCapacity;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CapacityError {
    #[error(
        "there may be at most {max} {what}, and there are {count}; remove some to add {additional} \
         more"
    )]
    Records { what: &'static str, count: usize, additional: u64, max: usize },
    #[error(transparent)]
    RecordMemory(NoMemoryForRecords),
    #[error("not enough memory for more grants, which need {bytes} bytes; raise {setting}")]
    GrantMemory { bytes: u64, setting: String },
    #[error("there may be at most {PRINCIPALS_MAX} principals; remove one to add another")]
    Principals,
    #[error(transparent)]
    Queue(NoCapacity),
}

/// The records and memory that a change adds. Removals are not subtracted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    pub identities: u64,
    /// Account records: tiers, attributes and window transitions.
    pub accounts: u64,
    pub overrides: u64,
    /// The increase in [`LoadedPolicy::record_bytes`](crate::LoadedPolicy::record_bytes).
    pub bytes: u64,
}

impl AddAssign for Growth {
    fn add_assign(&mut self, more: Self) {
        self.identities += more.identities;
        self.accounts += more.accounts;
        self.overrides += more.overrides;
        self.bytes += more.bytes;
    }
}
