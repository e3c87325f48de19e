//! Describes credit changes for the audit log.

use tollkeeper_engine::billing::credits::{CreditChange, CreditChangeOutcome};
use tollkeeper_engine::billing::totals::from_epoch_secs;
use tollkeeper_policy::{CreditChanges, HASH, format_time, printable_quoted};

use crate::Core;

/// Changes beyond this number are only counted.
const DESCRIBED_MAX: usize = 20;

/// Returns the id of the affected grant. For a deletion, returns `""`, which is never a grant's id.
pub(super) fn grant_id(change: &CreditChange) -> &str {
    match change {
        CreditChange::Grant(grant) => &grant.id,
        CreditChange::Revoke(_, id) | CreditChange::RevokePart { id, .. } => id,
        CreditChange::DeleteBalances(_) | CreditChange::DeleteSomeBalances(..) => "",
    }
}

/// Describes `change`, which must not have been applied yet. Customers appear only as hashes.
pub(super) fn describe_credit_changes(core: &Core, change: &CreditChanges) -> String {
    let loaded = core.loaded();
    let prepaid = loaded.policy.prepaid_by_series();

    let mut texts = Vec::new();
    for credit_change in change.changes.iter().take(DESCRIBED_MAX) {
        let limit = prepaid
            .get(&credit_change.series())
            .map(|prepaid| prepaid.qualified_name())
            .unwrap_or_default();
        let id = printable_quoted(grant_id(credit_change));
        let what = match credit_change {
            CreditChange::Grant(grant) => {
                let hash = grant.series.subject_hash(grant.key);
                let expires = grant
                    .expires_at
                    .map_or("never".to_owned(), |second| format_time(from_epoch_secs(second)));
                let reason = printable_quoted(&grant.reason);
                format!(
                    "grant {id} of {} for {HASH}={hash:016x}, expires {expires}, reason {reason}",
                    grant.amount
                )
            }
            CreditChange::Revoke(..) => format!("revocation of {id}"),
            CreditChange::RevokePart { refunded, .. } => {
                format!("revocation of {refunded} in all of {id}")
            }
            CreditChange::DeleteBalances(_) => "all balances given up".to_owned(),
            CreditChange::DeleteSomeBalances(_, keys) => {
                format!("{} balances given up", keys.len())
            }
        };

        let outcome = core.state.credits().peek(credit_change, change.at);
        let suffix =
            if matches!(outcome, Ok(CreditChangeOutcome::Applied | CreditChangeOutcome::UnknownId))
            {
                ""
            } else {
                " (changes nothing)"
            };
        texts.push(format!("{limit}: {what}{suffix}"));
    }

    if change.changes.len() > DESCRIBED_MAX {
        texts.push(format!("{} more orders", change.changes.len() - DESCRIBED_MAX));
    }
    texts.join("; ")
}
