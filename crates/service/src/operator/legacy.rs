//! Rejects changes that a node of data format 3 would not apply. Such nodes have no account tiers,
//! and allow fewer records.

use tollkeeper_policy::maxima::{FORMAT_3_IDENTITIES_MAX, FORMAT_3_OVERRIDES_MAX};
use tollkeeper_policy::{Identity, OperatorChange};

use crate::LoadedPolicy;

/// The reason why an older node could not apply a change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NeedsUpgrade {
    #[error("an account can have a tier of its own only when all nodes are upgraded")]
    AccountTier,
    #[error(
        "API `{api}` does not use `account`, so it can have identities only when all nodes are \
         upgraded"
    )]
    UnusedAccount { api: String },
    #[error(
        "there may be at most {FORMAT_3_IDENTITIES_MAX} identities until all nodes are upgraded"
    )]
    TooManyIdentities,
    #[error("there may be at most {FORMAT_3_OVERRIDES_MAX} overrides until all nodes are upgraded")]
    TooManyOverrides,
}

/// Checks that a format 3 node would accept `change`, even if `others` more records were added
/// first.
///
/// Every change outside a batch must pass this check, because such nodes may apply the same log.
pub(super) fn check_for_older_nodes(
    loaded: &LoadedPolicy,
    change: &OperatorChange,
    others: usize,
) -> Result<(), NeedsUpgrade> {
    if change.is_account_change() {
        return Err(NeedsUpgrade::AccountTier);
    }

    match change {
        OperatorChange::PutIdentity(Identity { api, attribute, value, .. }) => {
            if loaded.policy.find_handle(api, None).is_some_and(|api| !api.reads_account()) {
                return Err(NeedsUpgrade::UnusedAccount { api: api.to_string() });
            }
            let is_full = loaded.identities.count() + others >= FORMAT_3_IDENTITIES_MAX;
            if is_full && loaded.identities.get(api, attribute, value).is_none() {
                return Err(NeedsUpgrade::TooManyIdentities);
            }
        }
        OperatorChange::SetOverride(record) => {
            let records = loaded.overrides().records();
            // Count only unexpired overrides, because nodes remove expired ones at different times.
            let is_full = records.active_count(record.set_at) + others >= FORMAT_3_OVERRIDES_MAX;
            if is_full && records.get(record.id()).is_none() {
                return Err(NeedsUpgrade::TooManyOverrides);
            }
        }
        _ => {}
    }
    Ok(())
}
