//! Finds where the attributes and meters of a policy get their values in a replay.
//!
//! A [`Handle`] expects each attribute at a position, called its slot, and the [`Log`] has an order
//! of its own. If `user` has slot 2 and is value 4 of each logged request, then `slots[2]` is 4.

use crate::policy::{Handle, Identities, Origin};

use super::log::Log;

/// Maps the slots and meters of one API to the values of a logged request.
pub(super) struct ValueSources {
    /// For each slot, the index of its value.
    pub(super) slots: Vec<usize>,
    /// For each slot, whether neither the logs nor the identities have it for any request.
    pub(super) is_missing: Vec<bool>,
    /// For each meter, the indexes of the amounts that add up to it.
    pub(super) meters: Vec<Vec<usize>>,
    /// The meters of which a gateway knows the amount only when it reports.
    pub(super) reported_meters: Vec<usize>,
}

impl ValueSources {
    pub(super) fn new(handle: &Handle, log: &Log, identities: &Identities) -> Self {
        let knows_accounts = knows_accounts(handle, log, identities);

        let mut slots = Vec::new();
        let mut is_missing = Vec::new();
        for slot in handle.slots() {
            let is_recorded =
                knows_accounts && is_derived_from_account(handle, identities, &slot.name);
            slots.extend(log.attribute_indexes(&slot.name).next());
            is_missing.push(!is_in_log(handle, log, &slot.name) && !is_recorded);
        }

        let mut meters = Vec::new();
        let mut reported_meters = Vec::new();
        for (index, name) in handle.meters().iter().enumerate() {
            meters.push(log.meter_indexes(name).collect());

            let mut limits =
                handle.limits().iter().filter(|limit| limit.pricing.reads_meter(index));
            if limits.all(|limit| limit.charging.counts_reports()) {
                reported_meters.push(index);
            }
        }

        Self { slots, is_missing, meters, reported_meters }
    }
}

/// Whether the logs have an attribute itself, or the header or query that it is taken from.
fn is_in_log(handle: &Handle, log: &Log, name: &str) -> bool {
    let origin = handle.slot(name).and_then(|slot| handle.slots().origin(slot));
    let has_carrier =
        origin.and_then(Origin::carrier).is_some_and(|carrier| log.has_attribute(carrier));
    let has_query = matches!(origin, Some(Origin::Query(_))) && log.stats.has_queries;
    log.has_attribute(name) || has_carrier || has_query
}

/// Whether the logs name accounts, or keys whose accounts are known.
fn knows_accounts(handle: &Handle, log: &Log, identities: &Identities) -> bool {
    let mut logged_keys = handle.identities().filter(|name| is_in_log(handle, log, name));
    is_in_log(handle, log, "account")
        || logged_keys.any(|name| identities.has_identity_index(handle.api(), name))
}

/// Whether a request whose account is known can do without this attribute in its line.
fn is_derived_from_account(handle: &Handle, identities: &Identities, name: &str) -> bool {
    match name {
        "account" => true,
        "tier" => !identities.is_empty(),
        _ if handle.identities().any(|known| known == name) => true,
        _ => handle.account_attributes().any(|known| known == name) && !identities.is_empty(),
    }
}
