//! Checks the webhook thresholds of split [chains](tollkeeper_engine::chain) against booked units
//! only.
//!
//! A hold is an estimate that may be cancelled, so it must not trigger an event. With a threshold
//! of 80%, reserving 90 of 100 units sends no event, but settling at 85 does.

use tollkeeper_engine::charge::{Charge, Effect};
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::reservation::{PaidLink, Receipt};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Limit, Subject};

use crate::{Core, LoadedPolicy, WebhookEvents};

/// Returns the reading `shown` without the units of open holds.
pub(in crate::check) fn booked_reading(
    state: &State,
    limit: &Limit,
    charge: &Charge,
    shown: &Reading,
    now: Now,
) -> Reading {
    if !limit.chain.is_split || limit.alerts.notify.is_empty() {
        return *shown;
    }
    let booked = state.table().pin().read(charge, now).ok();
    let Some(fill) = booked.filter(|fill| fill.used() < shown.fill.used()) else {
        return *shown;
    };
    Reading { fill, fits: true, effect: charge.effect, ..*shown }
}

/// Queues the webhook events that a settlement triggers. A settlement has no attributes, so the
/// customer's name comes from the totals.
pub(in crate::check) fn notify_on_settlement(
    core: &Core,
    webhook_events: &WebhookEvents,
    receipt: &Receipt,
    loaded: &LoadedPolicy,
) {
    for &PaidLink { limit: id, key, units, reading, .. } in &receipt.paid {
        let Some(reading) = reading.filter(|reading| reading.effect == Effect::Enforce) else {
            continue;
        };
        let api =
            loaded.policy.limit(id).and_then(|info| loaded.policy.find_handle(&info.api, None));
        let Some(limit) = api.and_then(|api| api.limit(id)) else { continue };
        if limit.alerts.notify.is_empty() {
            continue;
        }

        let charge = Charge::new(key, reading.quota, units, id);
        let reading = Reading { fits: true, ..reading };
        webhook_events.check_thresholds(
            &limit.alerts.notify,
            &charge,
            &reading,
            core.now(),
            &|| {
                let name = core.state.totals().with_customer(key, |customer| customer.name.clone());
                Subject::from_customer(limit, key, &name.unwrap_or_default())
            },
        );
    }
}
