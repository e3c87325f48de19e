//! Decides whether the node has capacity for more identities, accounts and overrides.
//!
//! Every change that adds records is admitted here, by the node that was asked, before it is made
//! or proposed. Applying a change never tests the capacity, because nodes could differ in that.
//!
//! An *identity* maps a value, such as an API key, to an account. An *override* changes a limit for
//! some keys or all. Both are *records*.
//!
//! In the doc of an error, `Caller:` or `Operator:` says who must act on it.

use core::ops::AddAssign;

use tollkeeper_policy::maxima::{IDENTITIES_MAX, OVERRIDES_MAX, PRINCIPALS_MAX};

use crate::Service;
use crate::budget::NoMemoryForRecords;

use super::change_queue::NoCapacity;
use super::operator_changes::ChangeError;

/// Operator: the maximum that a change would exceed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum CapacityError {
    #[error(
        "there may be at most {max} {what}, and there are {count}; remove some to add {more} \
         more"
    )]
    Records { what: &'static str, count: usize, more: u64, max: usize },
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
    /// What the new records add to [`Service::record_bytes`].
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

impl Service {
    /// The most memory that identities, accounts and overrides take. Nodes with the same records
    /// compute the same number.
    pub fn record_bytes(&self) -> u64 {
        let loaded = self.policy.load();
        loaded.identities.bytes() + loaded.overrides().bytes()
    }

    /// Tests whether there is capacity for `growth`.
    ///
    /// # Errors
    /// If `growth` would exceed a maximum, or the memory for records.
    pub fn admit_records(&self, growth: Growth) -> Result<(), ChangeError> {
        let loaded = self.policy.load();
        for (what, count, more, max) in [
            ("identities", loaded.identities.count(), growth.identities, IDENTITIES_MAX),
            (
                "tiers and attributes of accounts",
                loaded.identities.accounts(),
                growth.accounts,
                IDENTITIES_MAX,
            ),
            ("overrides", loaded.overrides().records().count(), growth.overrides, OVERRIDES_MAX),
        ] {
            if more > max.saturating_sub(count) as u64 {
                return Err(CapacityError::Records { what, count, more, max }.into());
            }
        }

        self.has_memory_for_records(growth.bytes).map_err(CapacityError::RecordMemory)?;
        Ok(())
    }
}
