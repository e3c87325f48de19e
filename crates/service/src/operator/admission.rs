//! Decides whether the node has capacity for more identities, accounts and overrides.
//!
//! Every change that adds [records] is admitted here, by the node that was asked, before it is made
//! or proposed. Applying a change never tests the capacity, because nodes could differ in that.
//!
//! [records]: crate::operator::Records

use tollkeeper_engine::state::headroom::OperatorRecord;
use tollkeeper_policy::maxima::{IDENTITIES_MAX, OVERRIDES_MAX};

use super::growth::{CapacityError, Growth};
use super::records::ChangeError;
use super::submit::Submitter;

impl Submitter<'_> {
    /// Tests whether there is capacity for `growth`.
    ///
    /// # Errors
    /// If `growth` would exceed a maximum, or the memory for records.
    pub fn admit_records(self, growth: Growth) -> Result<(), ChangeError> {
        let loaded = self.core.policy.load();
        for (record_kind, count, additional, max) in [
            ("identities", loaded.identities.count(), growth.identities, IDENTITIES_MAX),
            (
                "tiers and attributes of accounts",
                loaded.identities.account_record_count(),
                growth.accounts,
                IDENTITIES_MAX,
            ),
            ("overrides", loaded.overrides().records().count(), growth.overrides, OVERRIDES_MAX),
        ] {
            if additional > max.saturating_sub(count) as u64 {
                return Err(
                    CapacityError::Records { what: record_kind, count, additional, max }.into()
                );
            }
        }

        let kind =
            if growth.overrides > 0 { OperatorRecord::Override } else { OperatorRecord::Identity };
        self.memory
            .check_record_capacity(kind, growth.bytes)
            .map_err(CapacityError::RecordMemory)?;
        Ok(())
    }
}
