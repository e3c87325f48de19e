//! The `credits.low` webhook event, which reports that a prepaid balance has dropped to its limit's
//! `low` threshold.

use serde_json::{Map, Value, json};
use tollkeeper_engine::billing::credits::LowBalanceEvent;
use tollkeeper_engine::billing::totals::from_epoch_secs;
use tollkeeper_policy::{format_time, name_attributes};
use tollkeeper_service::Service;

/// Returns `None` if the limit or the balance no longer exists.
pub(super) fn body(service: &Service, event: &LowBalanceEvent) -> Option<Value> {
    let loaded = service.loaded();
    let prepaid =
        loaded.policy.prepaid_limits().find(|prepaid| prepaid.limit.series() == event.series)?;
    let name = name_attributes(&service.state().credits().balance(event.key)?.name);
    let attributes: Map<String, Value> =
        name.into_iter().map(|(name, value)| (name, value.into())).collect();
    Some(json!({
        "id": format!("{:032x}", service.low_balances().event_id(event)),
        "type": "credits.low",
        "timestamp": format_time(from_epoch_secs(event.at)),
        "data": {
            "api": prepaid.api.api(),
            "limit": prepaid.limit.name,
            "attributes": attributes,
            "hash": format!("{:016x}", event.series.subject_hash(event.key)),
            "low": prepaid.limit.alerts.low_balance_threshold,
            "balance": event.balance,
        },
    }))
}
