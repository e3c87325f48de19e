//! Rejects a policy that lacks the limit of an existing prepaid balance, because the customer could
//! no longer spend those credits.

use tollkeeper_engine::state::State;
use tollkeeper_policy::Policy;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the policy would orphan the prepaid balances of `{api}.{limit}` ({customers} in total). Keep \
     that limit with its `per` and its meter; if it is only renamed, give the new limit `was = \
     \"{limit}\"`, or the old limit's `was`. To delete the balances, run `tollkeeper credits \
     give-up {api}.{limit} --yes` while the old policy is active"
)]
pub struct OrphanedBalances {
    api: String,
    limit: String,
    customers: u64,
}

/// Fails if a balance belongs to no prepaid limit of `policy`.
pub fn check_balances(state: &State, policy: &Policy) -> Result<(), OrphanedBalances> {
    let prepaid = policy.prepaid_by_series();
    let counts = state.credits().customers().clone();
    let Some((id, customers)) = counts.into_iter().find(|(id, _)| !prepaid.contains_key(id)) else {
        return Ok(());
    };

    // The names are stored with the totals, and can be missing after a crash if no snapshot had
    // them. The message then shows the placeholder `API.OLD`.
    let head = state.totals().lock_head();
    let series = head.series.get(&id);
    let api = series.map_or("API", |series| series.api.as_str());
    let limit = series.and_then(|series| series.limit.split('.').next()).unwrap_or("OLD");
    Err(OrphanedBalances { api: api.to_owned(), limit: limit.to_owned(), customers })
}
