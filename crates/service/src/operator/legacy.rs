//! The replay rule for a change of records that is not in a batch. Every release refuses such a
//! change if a node of data format 3 would. That format has no account tiers, and allows fewer
//! records.

use tollkeeper_policy::maxima::{FORMAT_3_IDENTITIES_MAX, FORMAT_3_OVERRIDES_MAX};
use tollkeeper_policy::{Identity, OperatorChange};

use crate::LoadedPolicy;

/// Returns whether `change` must be refused unless it is in a batch.
pub(super) fn needs_batch(loaded: &LoadedPolicy, change: &OperatorChange) -> bool {
    match change {
        _ if change.is_account_change() => true,
        OperatorChange::PutIdentity(Identity { api, attribute, value, .. }) => {
            let is_full = loaded.identities.count() >= FORMAT_3_IDENTITIES_MAX;
            loaded.policy.find_handle(api, None).is_some_and(|api| !api.reads_account())
                || is_full && loaded.identities.get(api, attribute, value).is_none()
        }
        OperatorChange::SetOverride(record) => {
            let records = loaded.overrides().records();
            // Count only unexpired overrides, because nodes remove expired ones at different times.
            let is_full = records.active_count(record.set_at) >= FORMAT_3_OVERRIDES_MAX;
            is_full && records.get(record.id()).is_none()
        }
        _ => false,
    }
}
