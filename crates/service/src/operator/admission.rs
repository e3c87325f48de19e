//! Admission control for new records, by count and by memory.
//!
//! The node that receives a change checks the capacity before it applies or proposes the change.
//! Applying a change never checks, because nodes could reach different results.

use tollkeeper_engine::state::headroom::DemandClass;
use tollkeeper_policy::maxima::{IDENTITIES_MAX, OVERRIDES_MAX};

use super::growth::{CapacityError, Growth};
use super::records::ChangeError;
use super::submit::Submitter;

impl Submitter<'_> {
    /// Checks that `growth` fits within the maximum record counts and the memory budget. Reserves
    /// nothing.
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

        let class =
            if growth.overrides > 0 { DemandClass::Override } else { DemandClass::Identity };
        self.memory.admit_records(class, growth.bytes).map_err(CapacityError::RecordMemory)?;
        Ok(())
    }
}
