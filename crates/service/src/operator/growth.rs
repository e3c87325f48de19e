//! What a change adds to the records of operators, and the maxima that it may exceed.
//! `admission.rs` compares the two.

use core::ops::AddAssign;

use tollkeeper_policy::maxima::PRINCIPALS_MAX;

use crate::budget::NoMemoryForRecords;

use super::change_queue::NoCapacity;

/// The maximum that a change would exceed. The operator must act on it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CapacityError {
    #[error(
        "there may be at most {max} {what}, and there are {count}; remove some to add {additional} \
         more"
    )]
    Records { what: &'static str, count: usize, additional: u64, max: usize },
    #[error(transparent)]
    RecordMemory(NoMemoryForRecords),
    #[error("there is no memory for more grants, which need {bytes} bytes; raise {setting}")]
    GrantMemory { bytes: u64, setting: String },
    #[error("there may be at most {PRINCIPALS_MAX} principals; remove one to add another")]
    Principals,
    #[error(transparent)]
    Queue(NoCapacity),
}

/// What changes add to the records. What they remove is not subtracted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// New identities.
    pub identities: u64,
    /// New tiers and other attributes of accounts.
    pub accounts: u64,
    /// New overrides.
    pub overrides: u64,
    /// What the new records add to
    /// [`LoadedPolicy::record_bytes`](crate::LoadedPolicy::record_bytes).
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
