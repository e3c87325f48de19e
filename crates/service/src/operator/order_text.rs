//! Says in words what orders for [credits] do, for the audit log.
//!
//! [credits]: tollkeeper_engine::billing::credits

use tollkeeper_engine::billing::credits::{Order, Ordered};
use tollkeeper_engine::billing::totals::time_of;
use tollkeeper_policy::{CreditOrders, HASH, format_time, printable_quoted};

use crate::Core;

/// The most orders of one change that the audit log spells out.
const DESCRIBED_MAX: usize = 20;

/// The id of the grant that an order concerns. An order without one gets the empty id, which no
/// grant has.
pub(super) fn id_of(order: &Order) -> &str {
    match order {
        Order::Grant(grant) => &grant.id,
        Order::Revoke(_, id) | Order::RevokePart { id, .. } => id,
        Order::GiveUp(_) | Order::GiveUpSome(..) => "",
    }
}

/// Orders that are about to be made, for the audit log. It names customers by their hashes.
pub(super) fn describe_orders(core: &Core, change: &CreditOrders) -> String {
    let loaded = core.loaded();
    let prepaid = loaded.policy.prepaid_by_series();

    let mut texts = Vec::new();
    for order in change.orders.iter().take(DESCRIBED_MAX) {
        let limit = prepaid.get(&order.series()).map(|prepaid| prepaid.title()).unwrap_or_default();
        let id = printable_quoted(id_of(order));
        let what = match order {
            Order::Grant(grant) => {
                let hash = grant.series.subject_hash(grant.key);
                let expires = grant
                    .expires_at
                    .map_or("never".to_owned(), |second| format_time(time_of(second)));
                let reason = printable_quoted(&grant.reason);
                format!(
                    "grant {id} of {} for {HASH}={hash:016x}, expires {expires}, reason {reason}",
                    grant.amount
                )
            }
            Order::Revoke(..) => format!("revocation of {id}"),
            Order::RevokePart { refunded, .. } => {
                format!("revocation of {refunded} in all of {id}")
            }
            Order::GiveUp(_) => "all balances given up".to_owned(),
            Order::GiveUpSome(_, keys) => format!("{} balances given up", keys.len()),
        };

        let outcome = core.state.credits().peek(order, change.at);
        let note = if matches!(outcome, Ok(Ordered::Done | Ordered::UnknownId)) {
            ""
        } else {
            " (changes nothing)"
        };
        texts.push(format!("{limit}: {what}{note}"));
    }

    if change.orders.len() > DESCRIBED_MAX {
        texts.push(format!("{} more orders", change.orders.len() - DESCRIBED_MAX));
    }
    texts.join("; ")
}
