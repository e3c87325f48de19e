//! The notice that a prepaid balance has fallen to the `low` of its limit.

use serde_json::{Map, Value, json};
use tollkeeper_engine::billing::credits::Fall;
use tollkeeper_engine::billing::totals::time_of;
use tollkeeper_policy::{format_time, name_attributes};
use tollkeeper_service::Service;

/// What the receiver gets. `None`: the balance was given up.
pub(super) fn body(service: &Service, fall: &Fall) -> Option<Value> {
    let loaded = service.loaded();
    let prepaid =
        loaded.policy.prepaid_limits().find(|prepaid| prepaid.limit.series() == fall.series)?;
    let name = name_attributes(&service.state().credits().balance(fall.key)?.name);
    let attributes: Map<String, Value> =
        name.into_iter().map(|(name, value)| (name, value.into())).collect();
    Some(json!({
        "id": format!("{:032x}", service.low_balances().notice_id(fall)),
        "type": "credits.low",
        "timestamp": format_time(time_of(fall.at)),
        "data": {
            "api": prepaid.api.api(),
            "limit": prepaid.limit.name,
            "attributes": attributes,
            "hash": format!("{:016x}", fall.series.subject_hash(fall.key)),
            "low": prepaid.limit.alerts.low,
            "balance": fall.balance,
        },
    }))
}
